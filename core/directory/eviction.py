"""Eviction: frees capacity at nodes and stores, and enforces quotas and the record limit (rule 11)."""

from __future__ import annotations

from itertools import islice
from typing import Final

from ..ids import Cause, CopyId, GroupId, NodeName, Reason, Role, State
from . import moving, policies, quotas
from .capacity import IN_VAIN, capacity_of, has_room, is_store, withheld
from .ledger import copy_in, happen, read_off
from .policies import Candidate, Watermarks
from .rows import is_readable
from .state import UNUSED, Copy, DirectoryState, Group
from .table import On
from .turn import Turn

WEIGHTS = policies.Weights()


def places(turn: Turn) -> list[NodeName]:
    """Alive nodes by name, then stores as configured."""
    nodes = sorted(name for name, node in turn.state.nodes.items() if node.alive)
    return [*nodes, *(store.name for store in turn.config.stores)]


def _excess(turn: Turn, place: NodeName, wish: int = 0) -> int:
    """Slots to free at `place`, beyond those that are on their way out already."""
    state, config = turn.state, turn.config
    used, capacity = state.used.get(place, 0), max(0, capacity_of(turn, place) - withheld(state, place))
    high = config.low if place in state.easing else config.high
    wanted = policies.to_free(used, capacity, wish, Watermarks(high, config.low))
    return wanted - state.leaving.get(place, 0) if wanted else 0


def make_room(turn: Turn) -> None:
    """Go down to the low mark wherever the high one is passed, then make room for what was refused.

    A Tick takes a bite: at a place in `easing` the next one goes on at once. Where holds are in the way, `short_of_room` stays
    set: the next hold that ends asks for another look. Without a change nobody looks at the same copies again (`in_vain`).
    """
    state = turn.state
    for tenant in tuple(islice(state.crowding, TENANTS_A_TICK)):
        make_room_of(turn, tenant, state.crowding[tenant])
    for place in places(turn):
        _make_room_at(turn, place, 0)
    for where, slots in state.pressure.items():
        if not any(_make_room_at(turn, place, slots) for place in where) and where:
            turn.count(IN_VAIN)
    if () in state.pressure:
        _thin_out(turn)
    state.pressure.clear()
    state.short_of_room = any(_excess(turn, place) > 0 for place in places(turn) if place not in state.easing)


TENANTS_A_TICK: Final = 4
"""The others have their turn in the next one, which comes at once."""


def make_room_of(turn: Turn, tenant: str, wish: int) -> None:
    """Let a bite of a tenant's longest unused groups go. What is held goes to the back."""
    state, config = turn.state, turn.config
    queue, bite = state.queues.get(tenant, {}), config.housekeeping_items
    candidates = []
    for group_id in tuple(islice(queue, LOOK * bite)):
        group, copies = state.groups[group_id], state.copies[group_id]
        if _may_go(state, group, copies):
            candidates.append(_candidate(state, group, copies))
        else:
            queue[group_id] = queue.pop(group_id)
    excess = quotas.excess(state, config, tenant, wish)
    if len(queue) <= LOOK * bite and sum([one.size for one in candidates]) < excess:  # all that may go would not be enough
        if wish:
            turn.count(IN_VAIN)
        wish, excess = 0, quotas.excess(state, config, tenant)
    victims = policies.pick_victims(candidates, excess, policies.POLICIES[config.eviction], WEIGHTS, turn.now)
    has_let_go = _let_go(turn, victims[:bite], spilling=False, spills=0, missing=0)
    if not has_let_go or not quotas.excess(state, config, tenant, wish):
        del state.crowding[tenant]


def _thin_out(turn: Turn) -> None:
    """Evict some groups for the sake of their records, where most copies are that may go."""
    state, config = turn.state, turn.config
    bite = max(1, min(config.housekeeping_items, config.groups_max // 100))
    if len(state.ending) >= bite:
        return
    for place in sorted(state.copies_at, key=lambda name: -len(state.copies_at[name])):
        _, candidates = _idle(turn, place, LOOK * bite)
        everything = sum([one.size for one in candidates])
        victims = policies.pick_victims(candidates, everything, policies.POLICIES[config.eviction], WEIGHTS, turn.now)
        if _let_go(turn, victims[:bite], spilling=False, spills=0, missing=0):
            return


def _make_room_at(turn: Turn, place: NodeName, wish: int) -> bool:
    """Free what is above the marks of `place`, and `wish` slots for somebody who waits. False: there is not enough to give, and
    nothing goes."""
    state, config = turn.state, turn.config
    excess, missing = _excess(turn, place, wish), _missing(turn, place, wish)
    if excess <= 0:
        state.easing.pop(place, None)
        return missing <= 0
    spilling = config.spill and place in state.nodes and any(is_store(turn, store) for store in state.nodes[place].stores)
    spills = config.spill_moves_max - len(state.moves.get(place, ())) if spilling else 0
    if spilling and missing <= 0 and spills < max(1, config.spill_moves_max // 2):
        if place in state.easing:
            state.easing[place] = False
        return True
    state.easing.pop(place, None)
    there = len(state.copies_at.get(place, ()))
    seen = state.in_vain.get(place, 0)
    if seen >= there:
        return False
    bite = min(excess, max(missing, config.housekeeping_items))
    look = LOOK * max(bite, config.housekeeping_items)
    spare, candidates = _idle(turn, place, look)
    found = sum([copy.slots for _, copy in spare]) + sum([one.size for one in candidates])
    if (found < excess and seen + look < there) or (bite < min(excess, found) and not spilling):
        state.easing[place] = True
    if found < max(missing, 1):
        state.in_vain[place] = seen + look
        return False
    dropped = _drop_replicas(turn, spare, bite)
    victims = policies.pick_victims(candidates, bite - dropped, policies.POLICIES[config.eviction], WEIGHTS, turn.now)
    if not _let_go(turn, victims, spilling, spills, missing - dropped) and not dropped:
        state.easing.pop(place, None)  # a store that is full, say: a Tick at once would find the same
    return True


def _missing(turn: Turn, place: NodeName, wish: int) -> int:
    """Slots that a refused `Create` or move will still lack when all leaving copies have gone."""
    state = turn.state
    if not wish:
        return 0
    taken = state.used.get(place, 0) + withheld(state, place) + wish - capacity_of(turn, place)
    return taken - state.leaving.get(place, 0) if taken > 0 else 0


def _drop_replicas(turn: Turn, spare: list[tuple[Group, Copy]], slots: int) -> int:
    """Give up replicas, the longest unused first, until `slots` are free. Returns how many are."""
    freed = 0
    for group, copy in spare:
        if freed >= slots:
            break
        if happen(turn, group, On.DROP_REPLICA, copy, read_off(turn, group, copy)) is None:
            turn.count("replicas_given_up")
            freed += copy.slots
    return freed


def _let_go(turn: Turn, victims: list[GroupId], spilling: bool, spills: int, missing: int) -> bool:
    """Spill victims while their node has moves to spare. The others are evicted, if nothing spills here or somebody waits. Has
    any gone?"""
    gone = False
    for group_id in victims:
        group = turn.state.groups[group_id]
        if spills > 0 and _spill(turn, group):
            spills -= 1
            gone = True
        elif spilling and missing <= 0:
            if spills <= 0:
                break
            continue
        elif moving.evict(turn, group, Reason.EVICTED) is None:
            turn.count("evictions")
            gone = True
        missing -= group.spec.slots
    return gone


LOOK: Final = 4
"""Copies that are looked at for each one that may have to go: the policy chooses among so many of the longest unused."""


def _idle(turn: Turn, place: NodeName, look: int) -> tuple[list[tuple[Group, Copy]], list[Candidate]]:
    """Of the `look` longest unused copies at `place`, those that may go: replicas, and groups that are owned there.

    If there is more behind them, what is held goes to the back of the order: it is in use, and the next look finds others.
    """
    state = turn.state
    here = state.copies_at.get(place, {})
    spare: list[tuple[Group, Copy]] = []
    found: list[Candidate] = []
    held: list[CopyId] = []
    for copy_id, group_id in islice(here.items(), look):
        group, copies = state.groups[group_id], state.copies[group_id]
        copy = copy_in(copies, copy_id)
        if copy is None or copy.absent or copy_id in state.pinned:
            held.append(copy_id)
        elif copy.role is Role.REPLICA and any(is_readable(other) for other in copies if other is not copy):
            spare.append((group, copy))
        elif copy.role is Role.AUTHORITATIVE and _may_go(state, group, copies):
            found.append(_candidate(state, group, copies))
        else:
            held.append(copy_id)
    if len(here) > look:
        for copy_id in held:
            here[copy_id] = here.pop(copy_id)
    return spare, found


def _may_go(state: DirectoryState, group: Group, copies: tuple[Copy, ...]) -> bool:
    if group.id in state.referred or (group.state is not State.LOCAL and group.state is not State.REMOTE):
        return False
    return not any(is_readable(copy) and copy.id in state.pinned for copy in copies)


def _candidate(state: DirectoryState, group: Group, copies: tuple[Copy, ...]) -> Candidate:
    spec = group.spec
    touch, last_ms, count = state.access.get(group.id, UNUSED)
    return Candidate(
        group.id, spec.slots, touch, last_ms, count, group.created, spec.ttl_ms, spec.recompute_cost, spec.priority,
        0, len(copies) - 1, state.children.get(group.id, 0), spec.parent,
    )  # fmt: skip


def _spill(turn: Turn, group: Group) -> bool:
    """Move a victim to a remote store with room, if configured. False: it has to be evicted."""
    if group.state is not State.LOCAL:
        return False
    slots = group.spec.slots
    for store in turn.config.stores:
        if has_room(turn, store.name, slots) and moving.begin(turn, group, store.name, cause=Cause.PRESSURE) is None:
            turn.count("spills")
            return True
    return False
