"""The promises about where a put goes, and what the directory does when there is no space."""

from __future__ import annotations

from collections import Counter
from typing import Any

from pinfold.core import answers, commands
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy.placement import is_shared_prefix
from pinfold.core.directory.records.capacity import effective_capacity
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.records.quotas import exceeds_quota
from pinfold.core.directory.state import Copy, DirectoryState, Node
from pinfold.core.events import Tick
from pinfold.core.ids import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    LOCAL,
    NO_COPY,
    REMOTE,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    NodeName,
    Tier,
)
from pinfold.core.reports import Report
from pinfold.verify.promises.step import Step, is_held, list_readable, require


def _list_open_nodes(state: DirectoryState, spec: commands.Spec) -> list[Node]:
    """Return the healthy nodes that accept a group, whether or not they are full."""
    slots = spec.slots
    return [
        node
        for node in state.nodes.values()
        if node.alive
        and not node.draining
        and slots <= min(node.capacity, node.group_slots or slots)
        if (link := state.links[node.name]).ready and not (link.symptoms or link.evicted[0])
        if link.run_slots or not spec.members
        if not any(fill.quarantined + fill.short + fill.overhead for fill in link.tiers)
        if 2 * len(state.copies_at.get(node.name, ())) < (node.copies_max or 10**9)
    ]


def _rate_fill(state: DirectoryState, node: NodeName) -> int:
    return state.used.get(node, 0) * 1000 // max(1, state.nodes[node].capacity)


def check_placement(step: Step) -> None:
    """CAP-2: a put avoids the nodes that its caller cannot reach, and a refusal starts eviction."""
    body, answer, before, after = step.event, step.answer, step.before, step.after
    if type(answer) is answers.Created and not body.wait:
        slots, shunned = body.spec.slots, (body.avoid, *body.unreachable)
        roomy = [
            node.name
            for node in _list_open_nodes(before, body.spec)
            if node.name not in shunned and before.used.get(node.name, 0) + slots <= node.capacity
        ]
        require(answer.node not in shunned or not roomy, "CAP-2", f"{body} goes to {answer.node}")
    if type(answer) is answers.Created:
        _check_locality(step)
        parent = after.groups[answer.group].spec.parent
        if parent and parent not in before.shared_prefixes:
            is_shared = len(
                after.copies.get(find_chain_group(after, parent), ())
            ) == 1 and is_shared_prefix(after, parent)
            require(
                is_shared == (parent in after.shared_prefixes), "HOT-1", "a shared prefix is missed"
            )
        has_ticket = (body.spec.key.tenant, answer.group) in after.tickets
        require(
            after.last_placed == answer.node and not has_ticket, "LIMIT-1", "a put is not noted"
        )
    if type(answer) is answers.ReplicaAccepted and not (body.target or body.copies):
        _check_replica_node(step)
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
            wanted = [node.name for node in _list_open_nodes(before, spec)]
            wanted = wanted if type(body) is commands.Create else [body.target] * bool(body.target)
            requests = [slots for nodes, slots in after.pressure.items() if {*wanted} <= {*nodes}]
            asked = max(requests, default=0) if wanted else spec.slots
            for names in (
                after.pressure.keys() - before.pressure if type(body) is commands.Create else ()
            ):
                order = [(name != body.node, _rate_fill(before, name)) for name in names]
                require(order == sorted(order), "CAP-2", f"eviction tries {names} in this order")
        is_paced = answer.refusal.check not in ("quota", "has_room")
        require(is_paced or asked >= spec.slots, "CAP-2", f"{answer} starts no eviction")
    for name in "pressure", "quota_pressure":
        old, new = getattr(before, name), getattr(after, name)
        is_kept = all(new.get(key, -1) >= slots for key, slots in old.items() if key)
        require(is_kept, "CAP-2", f"a command lowers the {name} from {old} to {new}")


def _check_locality(step: Step) -> None:
    """CHAIN-1: while there is space, a chunk joins its predecessor, or else its writer's host."""
    body, state, config = step.event, step.before, step.config
    if body.node or config.placement != "affinity" or state.claimed:
        return
    roomy = [
        node.name
        for node in _list_open_nodes(state, body.spec)
        if node.name not in (body.avoid, *body.unreachable)
        if (state.used.get(node.name, 0) + body.spec.slots) * 1000
        <= min(config.low, 850) * node.capacity
    ]
    previous = state.groups.get(
        find_chain_group(state, predecessor := body.spec.parent or body.beside)
    )
    if previous is None:
        is_near = any(state.nodes[name].host == body.host != "" for name in roomy)
        require(
            not is_near or state.nodes[step.answer.node].host == body.host,
            "CHAIN-1",
            "a put leaves its host",
        )
    elif predecessor not in state.children and step.after.groups[body.spec.group].spec == body.spec:
        homes = [copy.node for copy in state.copies[previous.id]]
        if previous.state in (WRITING, LOCAL) and len(homes) == 1 and homes[0] in roomy:
            require(step.answer.node == homes[0], "CHAIN-1", "a chunk leaves its chain's node")


def _check_replica_node(step: Step) -> None:
    """CAP-2: a replica without a target goes to the least full node that can fetch it."""
    state, copies = step.before, step.after.copies[step.event.group]
    source = next(copy.node for copy in copies if copy.role is AUTHORITATIVE)
    subject = state.nodes[source].address if source in state.nodes else source
    is_cut_off = any(each.subject == subject for each in state.links[copies[-1].node].symptoms)
    for node in _list_open_nodes(state, state.groups[step.event.group].spec):
        if all(c.node != node.name and (not c.store or c.node in node.stores) for c in copies):
            is_right = (
                _rate_fill(state, copies[-1].node) <= _rate_fill(state, node.name)
                and not is_cut_off
            )
            require(is_right, "CAP-2", f"a replica passes over the emptier {node.name}")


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
    if not before.deferred and spec.group not in before.groups:
        _check_eviction_for_put(step, spec, answer)
    if waiting and step.event.session not in before.deferred:
        is_right = waiting.parents == (spec.parent,) * (
            spec.parent in {*before.groups, *before.runs_of}
        )
        is_right &= [slots for _, slots in waiting.claims] == [
            spec.slots
        ] and waiting.due > step.now
        require(is_right and waiting.claims[0][0] in after.freeing, "CAP-2", f"{waiting} is wrong")
    if (
        type(answer) is answers.Refused
        and answer.refusal.check == "has_room"
        and not before.deferred
    ):
        for node in _list_open_nodes(before, spec):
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


def _check_eviction_for_put(step: Step, spec: commands.Spec, answer: Any) -> None:
    """EVICT-1, QUOTA-1: a put evicts what it needs, and beyond that at most its own size."""
    before, after, tenant = step.before, step.after, spec.key.tenant
    if quota := step.find_quota(tenant):
        if type(answer) is answers.Refused and (answer.refusal.reason, answer.refusal.check) == (
            "NoSpace",
            "quota",
        ):
            own = [
                g
                for g in before.groups.values()
                if g.spec.key.tenant == tenant and (not g.reason or is_held(before, g.id))
            ]
            is_plain = all(
                g.state is LOCAL
                and not is_held(before, g.id)
                and len(list_readable(before, g.id)) == len(before.copies[g.id]) == 1
                for g in own
            )
            is_plain &= not (
                before.recounting is not None
                or step.event.body.avoid
                or step.event.body.unreachable
            )
            is_over = exceeds_quota(before, step.config, tenant, 0, 0)
            require(
                is_over or not is_plain, "QUOTA-1", f"a put does not evict within {quota} slots"
            )
        evicted = [g for g in before.groups.values() if after.groups[g.id].reason != g.reason]
        has_room = all(
            before.used.get(name, 0) + spec.slots
            <= step.config.high
            * effective_capacity(StepContext(before, step.config, 0), name, spec.slots)
            // 1000
            for name in before.nodes
        )
        if evicted and has_room:
            is_short = exceeds_quota(before, step.config, tenant, spec.slots, 1)
            is_short |= exceeds_quota(before, step.config, tenant, 0, 0, step.config.high)
            require(is_short, "EVICT-1", "a put that fits its quota evicts")
        return
    victims = [
        before.copies[g.id] for g in before.groups.values() if after.groups[g.id].reason != g.reason
    ]
    if victims and all(len(each) == 1 for each in victims):
        node, sizes = victims[0][0].node, [each[0].slots for each in victims]
        limit = effective_capacity(StepContext(before, step.config, 0), node, spec.slots)
        staying = sum(
            c.slots
            for each in before.copies.values()
            for c in each
            if c.node == node and c.role is not FREEING
        )
        staying += spec.slots + before.stuck_freeing.get(node, 0) * bool(
            before.links[node].symptoms
        )
        needed = max(staying - limit, min(spec.slots, staying - step.config.high * limit // 1000))
        require(
            sum(sizes) - max(sizes) < needed, "EVICT-1", f"a put evicts {sizes} for {needed} slots"
        )


def _check_ends_of_waits(step: Step) -> None:
    """CAP-2: a put waits only while its node frees space, and later puts avoid a slow node."""
    before, after = step.before, step.after

    def is_awaited(state: DirectoryState, node: NodeName, slots: int) -> bool:
        limit = effective_capacity(StepContext(state, step.config, 0), node)
        return node in state.freeing and state.used[node] + slots > limit

    if isinstance(step.event, Tick | Report):
        is_late = any(wait.due <= step.now for wait in after.deferred.values())
        require(not is_late, "CAP-2", "a put waits beyond its limit")
        for wait in list(after.deferred.values())[-1:] if before.deferred == after.deferred else ():
            is_right = any(is_awaited(after, *each) for each in wait.claims)
            require(is_right, "CAP-2", "a put waits behind another session")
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
    _check_pending_space(after)
    abandoned = Counter[NodeName]()
    for old, new in step.iter_transitions():
        coming = [copy.id for copy in old.copies if copy.role is INCOMING] if old else []
        if (
            old
            and old.group.state is REMOTE
            and any(c.id in coming and c.role is REPLICA for c in new.copies)
        ):
            require(after.fresh.get(new.group.id) == step.now, "EVICT-2", "a load is not protected")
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


def _check_pending_space(state: DirectoryState) -> None:
    """CAP-2: eviction and loads count on exactly the space that is about to be freed or filled."""
    leaving, loading, kept = dict[str, int](), dict[str, int](), list[Copy]()
    for key, group in state.groups.items():
        is_spilling = group.cause is Cause.PRESSURE and group.source != NO_COPY
        for copy in state.copies[key]:
            goes = copy.role is FREEING or copy.id == group.source
            goes |= copy.role is REPLICA and is_spilling and group.wanted_copies > 1
            if copy.role is RETIRING:
                is_intact = not group.reason and copy.id.content_revision >= group.created
                is_needed = copy.id in state.pinned or (is_intact and not list_readable(state, key))
                goes = copy.absent or not is_needed
                kept += [] if goes else [copy]
            if goes:
                leaving[copy.node] = leaving.get(copy.node, 0) + copy.slots
            elif copy.role is INCOMING and group.state is REMOTE:
                loading[copy.node] = loading.get(copy.node, 0) + copy.slots
    for copy in kept:
        is_spared = state.leaving.get(copy.node, 0) <= leaving.get(copy.node, 0)
        if copy.id in state.pinned:
            require(is_spared, "USE-1", "{} is pinned, but is going to be freed", copy.id)
        require(is_spared, "MOVE-2", "the last intact copy is going to be freed")
    require(
        (state.leaving, state.loading) == (leaving, loading), "CAP-2", "pending space is miscounted"
    )
