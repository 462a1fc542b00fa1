"""REFUSE-2: a refusal describes its real cause, and a limit refuses only when it is reached."""

from __future__ import annotations

from typing import Any

from pinfold.core import answers, commands
from pinfold.core.errors import Refusal
from pinfold.core.ids import SLOT_BYTES, Tier
from pinfold.verify.promises.step import Step, list_readable, require


def check_details(step: Step, refusal: Refusal) -> None:
    """Check that a refusal has the values that its caller needs for a remedy."""
    state, body, reason, words = step.before, step.event, refusal.reason, list[str]()
    group = state.groups.get(getattr(getattr(body, "spec", body), "group", None))  # type: ignore[arg-type]
    spec: Any = getattr(body, "spec", group and group.spec)
    node = state.nodes.get(getattr(body, "target", ""))  # type: ignore[arg-type]
    if refusal.check == "group_slots":
        nodes = [node] if node else state.nodes.values()
        largest = max(min(each.capacity, each.group_slots or each.capacity) for each in nodes)
        words = [f" {spec.slots * SLOT_BYTES}:", node.name if node else ""]
        words += [f" {largest * SLOT_BYTES} "] * bool(node or type(body) is commands.Create)
    elif refusal.check == "quota" and not getattr(body, "copies", 0):
        words = [repr(spec.key.tenant), f" {step.find_quota(spec.key.tenant) * SLOT_BYTES} "]
    elif refusal.check == "has_room" and refusal.row:
        is_closed = "no node" in refusal.detail and type(body) is commands.Create
        words = [] if is_closed else [f" {spec.slots} slots"]
    elif (
        reason == "Unreadable"
        and group
        and type(body) is not commands.CancelMove
        and refusal.check != "head_of"
    ):
        words = [group.reason.name if group.reason else "unreachable"]
    elif refusal.check == "usable" and node:
        link = state.links.get(node.name)
        cause = "unreachable" if not node.alive else "drained" if node.draining else "inventory"
        if link and link.symptoms:
            cause = "degraded" if link.ready and not node.draining else ""
        words = [node.name, "stopping" if link and link.evicted[0] else cause]
    elif (
        reason == "TooLarge"
        and refusal.check.endswith("_max")
        and "block_ids" not in refusal.detail
    ):
        words = [f" {getattr(step.config, refusal.check)} "]
    is_right = type(refusal.detail) is str and all(word in refusal.detail for word in words)
    if reason in ("UnknownHold", "AlreadyDone", "HoldLost"):
        is_right &= refusal.holder == str(step.event.hold)
    elif reason not in ("Pinned", "Referenced", "MoveInProgress", "WrongShard", "SplitRun"):
        is_right &= not refusal.holder
    # The eviction of a chunk can be refused for any group that contains it.
    if refusal.row and group and not (state.runs_of and type(body) is commands.Evict):
        is_right &= refusal.row.startswith(f"{group.state.name}/")
        if refusal.check != "legal" and isinstance(body, commands.Move | commands.Replicate):
            is_right &= refusal.row.endswith(("/INCOMING", "/ADOPT"))
    require(is_right, "REFUSE-2", "{} misstates its cause {}", refusal, words)


def check_waiter_limit(step: Step, answer: Any) -> None:
    """Check that waits are refused at `waiters_max`, and loads leave an eighth of it for others."""
    event, waiters = step.event, step.before.waiters
    reason = answer.refusal.reason if type(answer) is answers.Refused else ""
    limit = step.config.waiters_max * (7 / 8 if event.want == "loaded" else 1)
    is_full = len(waiters) >= limit and (event.client, event.token) not in waiters
    require(reason if is_full else reason != "Overloaded", "LIMIT-1", "a wrong limit on waits")


def check_skipped_groups(step: Step, answer: answers.PrefixPinned) -> None:
    """Check the reason that a prefix pin gives for each group that it skips."""
    state = step.after
    for key, reason in answer.others:
        group = None if step.is_foreign(key) else state.groups.get(key)
        readable = list_readable(state, key)
        causes = {
            "UnknownGroup": not group,
            "Unreadable": group
            and all(state.hints.get(c.id, c.tier) >= Tier.SSD for c in readable),
            "Leaving": group and group.leaving,
            "TooManyHolds": group
            and readable
            and step.config.session_holds_max in state.holding.values(),
        }
        require(causes.get(reason), "REFUSE-2", f"a prefix pin skips a group as {reason}")
