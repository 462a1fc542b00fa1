"""The promises about where a put goes, and what the directory does when there is no space."""

from __future__ import annotations

from collections import Counter
from typing import Any

from pinfold.core import answers, commands
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records.capacity import effective_capacity
from pinfold.core.directory.state import DirectoryState, Node
from pinfold.core.events import Tick
from pinfold.core.ids import AUTHORITATIVE, FREEING, INCOMING, LOCAL, WRITING, NodeName, Tier
from pinfold.core.reports import Report
from pinfold.verify.promises.step import Step, is_held, list_readable, require


def _list_open_nodes(state: DirectoryState, slots: int) -> list[Node]:
    """Return the healthy nodes that accept a group of this size, whether or not they are full."""
    return [
        node
        for node in state.nodes.values()
        if node.alive
        and not node.draining
        and slots <= min(node.capacity, node.group_slots or slots)
        if (link := state.links[node.name]).ready and not link.symptoms
        if not any(fill.quarantined + fill.short + fill.overhead for fill in link.tiers)
        if 2 * len(state.copies_at.get(node.name, ())) < (node.copies_max or 10**9)
    ]


def check_placement(step: Step) -> None:
    """CAP-2: a put avoids the nodes that its caller cannot reach, and a refusal starts eviction."""
    body, answer, before, after = step.event, step.answer, step.before, step.after
    if type(answer) is answers.Created and not body.wait:
        slots, shunned = body.spec.slots, (body.avoid, *body.unreachable)
        roomy = [
            node.name
            for node in _list_open_nodes(before, slots)
            if node.name not in shunned and before.used.get(node.name, 0) + slots <= node.capacity
        ]
        require(answer.node not in shunned or not roomy, "CAP-2", f"{body} goes to {answer.node}")
    if type(answer) is answers.Created:
        has_ticket = (body.spec.key.tenant, answer.group) in after.tickets
        require(
            after.last_placed == answer.node and not has_ticket, "LIMIT-1", "a put is not noted"
        )
    if type(answer) is answers.Joined:
        group = before.groups[answer.group]
        nodes = [copy.node for copy in before.copies[group.id] if copy.id == group.target]
        is_dropped = (
            group.state is WRITING and group.writer == step.session and nodes == [body.avoid]
        )
        is_kept = after.groups[group.id].target == group.target
        require(is_dropped != is_kept, "ANSWER-1", "a put that avoids a node keeps its write there")
    if type(answer) is answers.Refused and answer.refusal.reason == "NoSpace":
        spec = getattr(body, "spec", None) or before.groups[body.group].spec
        asked = after.quota_pressure.get(spec.key.tenant, 0) * (answer.refusal.check == "quota")
        if answer.refusal.check == "has_room":
            wanted = [node.name for node in _list_open_nodes(before, spec.slots)]
            wanted = wanted if type(body) is commands.Create else [body.target] * bool(body.target)
            requests = [slots for nodes, slots in after.pressure.items() if {*wanted} <= {*nodes}]
            asked = max(requests, default=0) if wanted else spec.slots
        is_paced = answer.refusal.check not in ("quota", "has_room")
        require(is_paced or asked >= spec.slots, "CAP-2", f"{answer} starts no eviction")
    for name in "pressure", "quota_pressure":
        old, new = getattr(before, name), getattr(after, name)
        is_kept = all(new.get(key, -1) >= slots for key, slots in old.items() if key)
        require(is_kept, "CAP-2", f"a command lowers the {name} from {old} to {new}")


def check_waiting_puts(step: Step, answer: Any) -> None:
    """CAP-2, EVICT-2: a put that may wait evicts for itself, and its parent is kept meanwhile."""
    before, after, body = step.before, step.after, getattr(step.event, "body", None)
    parents = Counter([parent for each in after.deferred.values() for parent in each.parents])
    require(after.extending == parents, "EVICT-2", "a waiting put's parent is not protected")
    _check_ends_of_waits(step)
    if (
        type(step.event) is not commands.Command
        or type(body) is not commands.Create
        or not body.wait
    ):
        return
    spec, waiting = body.spec, after.deferred.get(step.event.session)
    if any(before.hints.get(c.id, c.tier) < Tier.SSD for c in list_readable(before, spec.group)):
        is_same = before.copies == after.copies and before.claimed == after.claimed
        require(is_same, "EVICT-1", "a put of a cached group makes space")
    elif type(answer) is answers.Refused and answer.refusal.reason in (
        "BadRequest",
        "Forbidden",
        "TooLarge",
        "LayoutMismatch",
    ):
        is_late = answer.refusal.check == "chain_fits"  # it depends on the next victim
        require(is_late or before.copies == after.copies, "REFUSE-1", "an invalid put makes space")
    if waiting and step.event.session not in before.deferred:
        is_right = waiting.parents == (spec.parent,) * (spec.parent in before.groups)
        is_right &= [slots for _, slots in waiting.claims] == [
            spec.slots
        ] and waiting.due > step.now
        require(is_right and waiting.claims[0][0] in after.freeing, "CAP-2", f"{waiting} is wrong")
    if (
        type(answer) is answers.Refused
        and answer.refusal.check == "has_room"
        and not before.deferred
    ):
        for node in _list_open_nodes(before, spec.slots):
            is_excused = node.name in (
                *before.slow_to_free,
                *before.shrunk,
                body.avoid,
                *body.unreachable,
            )
            is_excused |= bool(step.find_quota(spec.key.tenant) or spec.group in before.groups)
            kept = _count_unevictable_slots(before, node.name, spec)
            is_full = kept + spec.slots > node.capacity
            require(
                is_excused or is_full,
                "CAP-2",
                f"{node.name} could make space for {spec.key.prefix}",
            )


def _check_ends_of_waits(step: Step) -> None:
    """CAP-2: a put waits only while its node frees space, and later puts avoid a slow node."""
    before, after = step.before, step.after

    def is_awaited(state: DirectoryState, node: NodeName, slots: int) -> bool:
        limit = effective_capacity(StepContext(state, step.config, 0), node)
        return node in state.freeing and state.used[node] + slots > limit

    if len(before.deferred) != 1 or not isinstance(step.event, Tick | Report):
        return
    ((session, wait),) = before.deferred.items()
    if after.deferred.get(session) == wait:
        is_right = wait.due > step.now and any(is_awaited(after, *each) for each in wait.claims)
        require(is_right and session in after.sessions, "CAP-2", "a put waits for nothing")
    elif session in after.sessions and type(wait.commands[0].body) is not commands.Cancel:
        for node, slots in wait.claims:
            is_same = before.copies_at.get(node, {}).keys() <= after.copies_at.get(node, {}).keys()
            if is_same and is_awaited(before, node, slots) and after.nodes[node].alive:
                is_right = wait.due <= step.now and node in after.slow_to_free
                require(is_right, "CAP-2", f"a put stops waiting for {node}")


def _count_unevictable_slots(state: DirectoryState, node: NodeName, spec: commands.Spec) -> int:
    return sum(
        copy.slots
        for key, group in state.groups.items()
        for copy in state.copies[key]
        if copy.node == node
        if is_held(state, key)
        or group.state is not LOCAL
        or len(state.copies[key]) > 1
        or group.spec.priority > spec.priority
    )


def check_eviction_inputs(step: Step) -> None:
    """EVICT-2, CAP-2: eviction knows which children have left their nodes, and what is stuck."""
    before, after = step.before, step.after
    offloaded = Counter(
        group.spec.parent
        for key, group in after.groups.items()
        if group.spec.parent
        if any(
            (c.store or c.absent) and (c.role is AUTHORITATIVE or c.id == group.target)
            for c in after.copies[key]
        )
    )
    require(after.offloaded == offloaded, "EVICT-2", "a spilled child protects its parent")
    objects = {
        c.id for each in after.copies.values() for c in each if c.store and c.role is FREEING
    }
    pending = {key for each in after.unfreed.values() for key in each}
    require(objects == pending, "ORDER-1", "the deletion of an object would not be repeated")
    abandoned = Counter[NodeName]()
    for old, new in step.iter_transitions():
        coming = [copy.id for copy in old.copies if copy.role is INCOMING] if old else []
        for copy in new.copies:
            if (
                copy.role is FREEING
                and copy.id in coming
                and copy.id in after.group_of
                and not copy.store
            ):
                abandoned[copy.node] += copy.slots
    for name, slots in abandoned.items():
        require(
            after.stuck_freeing.get(name, 0) >= slots, "CAP-2", "an abandoned copy counts as free"
        )
    for name in before.stuck_freeing.keys() | after.stuck_freeing:
        is_bounded = after.stuck_freeing.get(name, 0) <= after.freeing.get(name, 0)
        require(is_bounded, "CAP-2", "freed slots count as stuck")
