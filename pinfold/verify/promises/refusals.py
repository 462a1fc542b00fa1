"""The rules about a refusal's effects and details. The reference model checks its reason."""

from __future__ import annotations

from typing import Any

from pinfold.core import answers, commands
from pinfold.core.directory.state import DirectoryState, Group, Node
from pinfold.core.ids import SLOT_BYTES, GroupId, NodeName, Tier
from pinfold.verify.promises.records import (
    RECORD_TABLES,
    get_link,
    get_tier,
    is_stopping,
    list_differing_fields,
    list_readable,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import Step, on_part, on_refusal, on_response

TRANSIENT = (
    "NoSpace",
    "NodeNotReady",
    "Leaving",
    "MoveTooSoon",
    "MoveInProgress",
    "Overloaded",
    "NotSealed",
)
LASTING_CHECKS = ("sessions_max", "client_sessions_max", "enough_nodes", "runs", "drain_continues")
"""The failed checks that a retry alone cannot pass, although their reason is transient."""


@on_part(answers.Refused)
def check_refusal_changes_no_record(step: Step) -> None:
    """REFUSE-1: a refusal changes nothing, except to acknowledge a loss or make way for copies."""
    exception = "NoSpace" if getattr(step.event, "copies", 0) else "HoldLost"
    if step.answer.refusal.reason != exception:
        changed = list_differing_fields(step.before, step.after, RECORD_TABLES)
        require(not changed, "REFUSE-1", "a refusal changed the {}", changed)


@on_refusal()
def check_refusal_says_when_to_retry(step: Step) -> None:
    """REFUSE-2: a transient refusal suggests a delay, which for a move is its remaining pause."""
    refusal = step.answer.refusal
    group = step.before.groups.get(step.named_group)
    if group and refusal.reason == "MoveTooSoon":
        left_ms = max(1, group.move_after - step.now)
        require(refusal.retry_after_ms == left_ms, "REFUSE-2", "{} needs {} ms", refusal, left_ms)
    elif refusal.reason in TRANSIENT and refusal.check not in LASTING_CHECKS:
        has_delay = refusal.retry_after_ms > 0 or not step.config.retry_after_ms
        require(has_delay, "REFUSE-2", "{} suggests no delay", refusal)


@on_refusal()
def check_refusal_states_limit(step: Step) -> None:
    """REFUSE-2: a refusal for a size or a quota gives the values that a remedy needs."""
    refusal = step.answer.refusal
    require(type(refusal.detail) is str, "REFUSE-2", "{} has no text", refusal)
    for word in _list_limit_words(step):
        require(word in refusal.detail, "REFUSE-2", "{} omits {!r}", refusal, word)


def _list_limit_words(step: Step) -> list[str]:
    refusal = step.answer.refusal
    if refusal.check == "group_slots":
        return _list_group_size_words(step)
    if refusal.check == "quota" and not getattr(step.event, "copies", 0):
        tenant = step.named_spec.key.tenant
        return [repr(tenant), f" {step.find_quota(tenant) * SLOT_BYTES} "]
    if refusal.check == "has_room" and refusal.row:
        has_no_node = "no node" in refusal.detail and type(step.event) is commands.Create
        return [] if has_no_node else [f" {step.named_spec.slots} slots"]
    is_setting = refusal.check.endswith("_max") and "block_ids" not in refusal.detail
    if refusal.reason == "TooLarge" and is_setting:
        return [f" {getattr(step.config, refusal.check)} "]
    return []


def _list_group_size_words(step: Step) -> list[str]:
    words = [f" {step.named_spec.slots * SLOT_BYTES}:"]
    if target := _find_target(step):
        words += [target.name, f" {_find_largest_group_bytes(target)} "]
    elif type(step.event) is commands.Create:
        words.append(f" {max(map(_find_largest_group_bytes, step.before.nodes.values()))} ")
    return words


def _find_largest_group_bytes(node: Node) -> int:
    return min(node.capacity, node.group_slots or node.capacity) * SLOT_BYTES


def _find_target(step: Step) -> Node | None:
    return step.before.nodes.get(getattr(step.event, "target", NodeName("")))


@on_refusal()
def check_refusal_explains_unreadable_group(step: Step) -> None:
    """REFUSE-2: `Unreadable` says why the group has ended, or else that it is unreachable."""
    refusal = step.answer.refusal
    if type(step.event) is commands.CancelMove or refusal.check == "head_of":
        return
    if refusal.reason == "Unreadable" and (group := step.before.groups.get(step.named_group)):
        cause = group.reason.name if group.reason else "unreachable"
        require(cause in refusal.detail, "REFUSE-2", "{} omits {!r}", refusal, cause)


@on_refusal()
def check_refusal_explains_unusable_node(step: Step) -> None:
    """REFUSE-2: the refusal of a target names the node, and says why it takes no copies."""
    refusal = step.answer.refusal
    if refusal.check == "usable" and (node := _find_target(step)):
        for word in node.name, _describe_unusable_node(step.before, node):
            require(word in refusal.detail, "REFUSE-2", "{} omits {!r}", refusal, word)


def _describe_unusable_node(state: DirectoryState, node: Node) -> str:
    """Return the word for a node's condition, or "" if several apply."""
    link = get_link(state, node.name)
    if is_stopping(link):
        return "stopping"
    if link.symptoms:
        return "degraded" if link.ready and not node.draining else ""
    if not node.alive:
        return "unreachable"
    return "drained" if node.draining else "inventory"


@on_refusal()
def check_refusal_names_holder(step: Step) -> None:
    """REFUSE-2: a refusal names the hold or move that it is about, and otherwise none."""
    refusal = step.answer.refusal
    if refusal.reason in ("UnknownHold", "AlreadyDone", "HoldLost"):
        require(
            refusal.holder == str(step.event.hold), "REFUSE-2", "{} names another hold", refusal
        )
    elif refusal.reason in ("Pinned", "Referenced", "MoveInProgress"):
        if group := step.before.groups.get(step.named_group):
            names = _list_obstacles(step.before, group, refusal.reason)
            is_named = any(name in refusal.holder for name in names)
            require(is_named, "REFUSE-2", "{} omits {}", refusal, names)
    else:
        require(not refusal.holder, "REFUSE-2", "{} names a holder", refusal)


def _list_obstacles(state: DirectoryState, group: Group, reason: str) -> list[str]:
    if reason == "MoveInProgress":
        return [str(group.target)]
    chunks = set(group.spec.chunks)
    held: list[Any] = [each.id for each in state.groups.values() if chunks & set(each.spec.chunks)]
    if reason == "Pinned":
        held = [copy.id for key in held for copy in state.copies[key]]
    holds = [hold for each in held for hold in state.holders.get(each, ())]
    return [f"{hold.session}.{hold.sequence}." for hold in holds]


@on_refusal()
def check_refusal_names_transition(step: Step) -> None:
    """REFUSE-2: the transition that a refusal cites starts in the group's state."""
    refusal = step.answer.refusal
    group = step.before.groups.get(step.named_group)
    # The eviction of a chunk can be refused for any group that contains it.
    if not (refusal.row and group) or (step.before.runs_of and type(step.event) is commands.Evict):
        return
    require(
        refusal.row.startswith(f"{group.state.name}/"),
        "REFUSE-2",
        "{} cites another state",
        refusal,
    )
    if refusal.check != "legal" and type(step.event) in (commands.Move, commands.Replicate):
        is_transfer = refusal.row.endswith(("/INCOMING", "/ADOPT"))
        require(is_transfer, "REFUSE-2", "{} cites no transfer", refusal)


@on_response(answers.PrefixPinned)
def check_skipped_groups_have_cause(step: Step) -> None:
    """REFUSE-2: the reason for which a prefix pin skips a group applies."""
    for group, reason in step.answer.others:
        require(
            _may_skip(step, group, reason), "REFUSE-2", "a prefix pin skips a group as {}", reason
        )


def _may_skip(step: Step, group: GroupId, reason: str) -> bool:
    state = step.after
    if group not in state.groups or step.is_foreign(group):
        return reason == "UnknownGroup"
    readable = list_readable(state, group)
    match reason:
        case "Unreadable":
            reachable = [copy for copy in readable if copy.node not in step.cut_off]
            return all(get_tier(state, copy) >= Tier.SSD for copy in reachable)
        case "Leaving":
            return state.groups[group].leaving
        case "TooManyHolds":
            return bool(readable) and step.config.session_holds_max in state.holding.values()
    return False
