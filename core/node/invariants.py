"""Invariant checks on a node's state, which tests and checkers run after each step.

Each raises `InvariantViolation` with its invariant ID. `NODE_INVARIANTS` maps IDs to checks, and
`core/invariants.py` lists all invariants. `check_links_monotonic` compares two states (FENCE-1), so
it is only for callers that keep the previous state.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, Tier, manifest_hash
from pinfold.core.node.allocator import count_of, new_slots, page_slots, split
from pinfold.core.node.state import Kind, NodeConfig, NodeState, Stage
from pinfold.core.reports import Condition

Check = Callable[[NodeState, NodeConfig], None]


def _must(true: bool, invariant: str, what: str) -> None:
    if not true:
        raise InvariantViolation(invariant, what)


def guards_are_recounted(state: NodeState, _config: NodeConfig) -> None:
    """USE-1: check that guarded instances exist, and that their guard counts match a recount."""
    touched: dict[tuple[CopyId, Tier], int] = {}
    for guard in state.guards.values():
        touched[(guard.copy, guard.tier)] = touched.get((guard.copy, guard.tier), 0) + 1
    for work in state.works.values():
        for key in work.touches:
            touched[key] = touched.get(key, 0) + 1
    _must(
        touched == state.touched,
        "USE-1",
        f"guard counts are {state.touched}, but a recount gives {touched}",
    )
    there = {
        (copy.id, place.instance.tier) for copy in state.copies.values() for place in copy.places
    }
    _must(
        touched.keys() <= there,
        "USE-1",
        f"guards on missing instances: {sorted(touched.keys() - there)}",
    )


def nothing_in_use_is_released(state: NodeState, _config: NodeConfig) -> None:
    """USE-1: check that no guarded instance is being released.

    Exactly the RELEASING instances must have a running or scheduled release, and a RETIRING
    instance must still be guarded.
    """
    releases = {(w.copy, w.tier) for w in state.works.values() if w.kind is Kind.RELEASE}
    for copy in state.copies.values():
        for place in copy.places:
            key = (copy.id, place.instance.tier)
            if place.stage is Stage.RELEASING:
                _must(
                    key not in state.touched,
                    "USE-1",
                    f"{copy.id} is released under {state.touched.get(key)} guards",
                )
                _must(
                    key in releases or key in state.unreleased,
                    "USE-1",
                    f"no release is running for {copy.id}",
                )
            else:
                _must(
                    key not in releases,
                    "USE-1",
                    f"{copy.id} is released in stage {place.stage.name}",
                )
            if place.stage is Stage.RETIRING:
                _must(
                    key in state.touched,
                    "USE-1",
                    f"{copy.id} retires without guards and is not released",
                )


def slots_have_one_user(state: NodeState, _config: NodeConfig) -> None:
    """USE-1: check that each slot is exactly one of free, quarantined or in one instance."""
    taken = {tier: [0] * len(slots.free) for tier, slots in state.slots.items()}
    users = [
        (copy.id, place.instance.tier, place.slots)
        for copy in state.copies.values()
        for place in copy.places
    ]
    users += [
        (copy, tier, slots) for copy, parts in state.quarantine.items() for tier, slots in parts
    ]
    for copy_id, tier, runs in users:
        for page, bits in split(runs, page_slots(state.slots[tier].capacity)) if runs else ():
            _must(
                not taken[tier][page] & bits,
                "USE-1",
                f"a slot among {runs} of {tier.name} has a second user {copy_id}",
            )
            taken[tier][page] |= bits
    for tier, slots in state.slots.items():
        for used, free, all_of_it in zip(
            taken[tier], slots.free, new_slots(slots.capacity).free, strict=True
        ):
            _must(not used & free, "USE-1", f"a free slot of {tier.name} is in use")
            _must(used | free == all_of_it, "CAP-1", f"a slot of {tier.name} has leaked")


def used_is_recount(state: NodeState, _config: NodeConfig) -> None:
    """CAP-1: check each tier's `used` and `quarantined` counters against a recount."""
    for tier, slots in state.slots.items():
        free = sum([page.bit_count() for page in slots.free])
        _must(
            slots.used == slots.capacity - free,
            "CAP-1",
            f"{tier.name}: used {slots.used}, {free} free",
        )
        held = sum(
            count_of(n)
            for parts in state.quarantine.values()
            for where, n in parts
            if where == tier
        )
        _must(
            slots.quarantined == held,
            "CAP-1",
            f"{tier.name}: quarantined {slots.quarantined}, found {held}",
        )


def two_places_are_few(state: NodeState, config: NodeConfig) -> None:
    """CAP-1: check that only moving copies occupy two tiers, within the `local_moves_max` limit."""
    chosen = sum(not move.extra for move in state.moves.values())
    _must(chosen <= config.local_moves_max, "CAP-1", f"{chosen} local moves")
    if state.started:
        for copy in state.copies.values():
            twice = len([place for place in copy.places if place.slots]) > 1
            _must(
                not twice or copy.id in state.moves,
                "CAP-1",
                f"{copy.id} occupies two tiers but is not moving",
            )


def spares_are_in_nobodys_way(state: NodeState, _config: NodeConfig) -> None:
    """CAP-1: check that spares own no slots, are listed, and fit in their tier's free space."""
    found: dict[Tier, dict[CopyId, int]] = {tier: {} for tier in state.spares}
    for copy in state.copies.values():
        for place in copy.places:
            if place.stage is Stage.SPARE:
                _must(not place.slots, "CAP-1", f"the spare of {copy.id} takes slots")
                found[place.instance.tier][copy.id] = copy.spec.slots
    for tier, spares in state.spares.items():
        slots = state.slots[tier]
        _must(
            set(spares) == set(found[tier]),
            "CAP-1",
            f"the listed spares of {tier.name} differ from its spare instances",
        )
        _must(
            slots.spare == sum(found[tier].values()),
            "CAP-1",
            f"{tier.name}: spare {slots.spare}, found {found[tier]}",
        )
        _must(
            slots.spare <= slots.room,
            "CAP-1",
            f"{tier.name}: {slots.spare} spare slots in {slots.room} free ones",
        )


def readable_is_verified(state: NodeState, _config: NodeConfig) -> None:
    """COPY-1: check that only copies verified against a manifest have a readable instance."""
    for copy in state.copies.values():
        if copy.condition is Condition.VERIFIED:
            _must(copy.manifest != b"", "COPY-1", f"{copy.id} is verified without a manifest")
            _must(
                not copy.failed and copy.ending is None,
                "COPY-1",
                f"{copy.id} is verified, but has failed or has a pending seal",
            )
        else:
            ready = any(place.stage in (Stage.VERIFIED, Stage.SPARE) for place in copy.places)
            _must(
                not ready,
                "COPY-1",
                f"{copy.id} is {copy.condition.name} and has a readable instance",
            )


def verified_has_a_place(state: NodeState, _config: NodeConfig) -> None:
    """COPY-2: check that each verified copy has a verified instance.

    The LRU lists must contain exactly the verified instances.
    """
    for copy in state.copies.values():
        if copy.condition is Condition.VERIFIED:
            ready = any(place.stage is Stage.VERIFIED for place in copy.places)
            _must(ready, "COPY-2", f"{copy.id} is verified but has no verified instance")
    for tier, warmth in state.warmth.items():
        there = {
            copy.id
            for copy in state.copies.values()
            for place in copy.places
            if place.stage is Stage.VERIFIED and place.instance.tier == tier
        }
        _must(
            there == set(warmth),
            "COPY-2",
            f"the LRU list of {tier.name} differs from its verified copies",
        )


def freeing_is_final(state: NodeState, _config: NodeConfig) -> None:
    """COPY-3: check that a FREEING copy has no copy job, pending seal or usable instance."""
    for copy in state.copies.values():
        if copy.condition is Condition.FREEING:
            _must(
                copy.id not in state.jobs and copy.ending is None,
                "COPY-3",
                f"{copy.id} is FREEING but has a copy job or pending seal",
            )
            for place in copy.places:
                _must(
                    place.stage >= Stage.RETIRING,
                    "COPY-3",
                    f"{copy.id} is FREEING but has a {place.stage.name} instance",
                )


def checksums_are_the_manifests(state: NodeState, _config: NodeConfig) -> None:
    """BYTES-1: check that the checksums used to verify reads hash to the sealed manifest."""
    for copy in state.copies.values():
        if copy.condition is Condition.VERIFIED and copy.checksums:
            found = manifest_hash(copy.spec.checksum, copy.spec.sizes, copy.checksums)
            _must(
                found == copy.manifest,
                "BYTES-1",
                f"{copy.id}: the checksums do not match the manifest",
            )


def orders_come_from_registrations(state: NodeState, _config: NodeConfig) -> None:
    """FENCE-1: check that no order was accepted before the node had an incarnation."""
    for link in state.links.values():
        _must(
            link.incarnation > 0 or (link.number, link.term) == (0, 0),
            "FENCE-1",
            f"shard {link.shard}",
        )


def tables_keep_their_limits(state: NodeState, config: NodeConfig) -> None:
    """ANSWER-1: check that pending work is bounded, refers to existing records and can finish."""
    _must(len(state.guards) <= config.guards_max, "ANSWER-1", "guards above their limit")
    _must(len(state.jobs) <= config.jobs_max, "ANSWER-1", "jobs above their limit")
    _must(
        sorted(state.grants.values()) == sorted(state.guards),
        "ANSWER-1",
        "the token index differs from the guards",
    )
    for token, copy_id in state.tokens.items():
        job = state.jobs.get(copy_id)
        _must(job is not None and job.token == token, "ANSWER-1", f"token {token} names no job")
    for job in state.jobs.values():
        waits = (
            job.ask_at > 0 or job.storing or any(w.copy == job.copy for w in state.works.values())
        )
        _must(bool(waits), "ANSWER-1", f"the copy job of {job.copy} cannot make progress")
    for copy in state.copies.values():
        if copy.ending is not None:
            running = any(w.copy == copy.id for w in state.works.values())
            _must(running, "ANSWER-1", f"the pending seal of {copy.id} cannot make progress")


def waiting_ends(state: NodeState, config: NodeConfig) -> None:
    """ANSWER-1: check that the admission queue can make progress.

    Orders may wait only while a local move runs. The queue must hold exactly the copies that have
    no instance and have not failed, and parked writes must be within their limit.
    """
    _must(
        not state.waiting or bool(state.moves),
        "ANSWER-1",
        "orders wait for space, but no local move runs",
    )
    placeless = {copy.id for copy in state.copies.values() if not copy.places and not copy.failed}
    _must(
        placeless == set(state.waiting),
        "ANSWER-1",
        "the admission queue differs from the copies without an instance",
    )
    parked = sum(len(waiting.writes) for waiting in state.waiting.values())
    _must(parked <= config.writes_max, "ANSWER-1", "parked writes above their limit")


def links_never_fall(before: NodeState, after: NodeState) -> None:
    """FENCE-1, EPOCH-1: check that a step decreases no term, incarnation or order number.

    The order number restarts only with a new term or incarnation. A fenced node must stay fenced.
    """
    for shard, old in before.links.items():
        new = after.links[shard]
        _must(
            new.term >= old.term and new.incarnation >= old.incarnation,
            "EPOCH-1",
            f"shard {shard}: term or incarnation decreased",
        )
        if (new.term, new.incarnation) == (old.term, old.incarnation):
            _must(
                new.number >= old.number,
                "FENCE-1",
                f"shard {shard}: number {old.number} -> {new.number}",
            )
    _must(after.fenced or not before.fenced, "FENCE-1", "a fenced node became unfenced")


NODE_INVARIANTS: Final[dict[str, tuple[Check, ...]]] = {
    "USE-1": (guards_are_recounted, nothing_in_use_is_released, slots_have_one_user),
    "CAP-1": (used_is_recount, two_places_are_few, spares_are_in_nobodys_way),
    "COPY-1": (readable_is_verified,),
    "COPY-2": (verified_has_a_place,),
    "COPY-3": (freeing_is_final,),
    "BYTES-1": (checksums_are_the_manifests,),
    "FENCE-1": (orders_come_from_registrations,),
    "ANSWER-1": (tables_keep_their_limits, waiting_ends),
}


def check_node(state: NodeState, config: NodeConfig) -> None:
    """Check all invariants of a node's state. Raises `InvariantViolation`."""
    for checks in NODE_INVARIANTS.values():
        for check in checks:
            check(state, config)
