"""Each check of a node's invariants accepts a valid state and rejects a corrupted one."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from attrs import evolve

from pinfold.core.effects import Instance
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.node import invariants
from pinfold.core.node.allocator import SlotPool
from pinfold.core.node.state import (
    Copy,
    CopyJob,
    Guard,
    LocalMove,
    MovePurpose,
    NodeState,
    OpKind,
    PendingSeal,
    Place,
    QueuedOrder,
    ReleaseRetry,
    Stage,
    StorageOp,
    make_node_state,
)
from pinfold.core.reports import Condition
from tests.support.node_harness import (
    C9,
    READER,
    STORE,
    WRITER,
    checksums_of,
    make_config,
    make_copy_id,
    make_fetch,
    make_spec,
    make_write,
    manifest_of,
)

DRAM = Tier.DRAM
SSD = Tier.SSD
READ, MOVED, SEALED, FETCHED, RETIRED, RELEASED, QUEUED, SPILLED = map(make_copy_id, range(1, 9))
CONFIG = make_config(13, 7, guards_max=3, jobs_max=1, writes_max=2, local_moves_max=1)
SEAL = PendingSeal(WRITER, "end", manifest_of("A"))
WAITING_JOB = {C9: (make_fetch("A", C9), 9)}
Change = Callable[[NodeState], object]


def make_place(copy: CopyId, tier: Tier, stage: Stage, first: int | None = None) -> Place:
    slots = () if first is None else ((first, 2),)
    return Place(Instance(copy, tier, slots), slots, stage)


def make_busy_state() -> NodeState:
    """Return a valid state with a copy in each stage, which is exactly at each limit."""
    state = make_node_state(CONFIG)
    for copy_id, condition, *places in (
        (READ, Condition.VERIFIED, (DRAM, Stage.VERIFIED, 0), (SSD, Stage.SPARE)),
        (MOVED, Condition.VERIFIED, (DRAM, Stage.VERIFIED, 2), (SSD, Stage.FILLING, 0)),
        (SEALED, Condition.RESERVED, (DRAM, Stage.FILLING, 4)),
        (FETCHED, Condition.RESERVED, (DRAM, Stage.FILLING, 6)),
        (RETIRED, Condition.FREEING, (DRAM, Stage.RETIRING, 8)),
        (RELEASED, Condition.FREEING, (SSD, Stage.RELEASING, 2)),
        (QUEUED, Condition.RESERVED),
        (SPILLED, Condition.RESERVED, (Tier.REMOTE_SSD, Stage.FILLING)),
    ):
        instances = tuple(make_place(copy_id, *place) for place in places)
        manifest = manifest_of("A") if condition is Condition.VERIFIED else b""
        state.copies[copy_id] = Copy(copy_id, make_spec("A"), condition, instances, manifest)
    change(state.copies, READ, checksums=checksums_of("A"))
    change(state.copies, SEALED, checksums=(1, 2), pending_seal=SEAL)
    change(state.copies, SPILLED, store=STORE)
    state.sorted_ids = [[READ, MOVED, SEALED], [FETCHED, RETIRED, RELEASED, QUEUED]]
    state.slots = {DRAM: SlotPool(13, (1 << 12,), 12, 2), SSD: SlotPool(7, (0b11 << 5,), 5, 1, 2)}
    state.quarantine = {C9: ((DRAM, ((10, 2),)), (SSD, ((4, 1),)))}
    state.lru[DRAM].update({READ: None, MOVED: None})
    state.spares[SSD][READ] = None
    for number, copy_id in enumerate((READ, READ, RETIRED)):
        state.guards[number] = Guard(number, copy_id, DRAM, "", READER, "", False, False, 0)
        state.guard_by_token[READER, str(number)] = number
    state.ops = {
        4: StorageOp(4, OpKind.CLONE, MOVED, SSD, 0, ((MOVED, DRAM), (READ, DRAM))),
        5: StorageOp(5, OpKind.VERIFY, SEALED, DRAM, 0),
        6: StorageOp(6, OpKind.RELEASE, RELEASED, SSD, 0),
    }
    state.guard_counts = {(READ, DRAM): 3, (MOVED, DRAM): 1, (RETIRED, DRAM): 1}
    state.moves = {
        MOVED: LocalMove(MOVED, DRAM, SSD),
        READ: LocalMove(READ, SSD, DRAM, MovePurpose.RECOVERY),
    }
    state.jobs = {
        FETCHED: CopyJob(FETCHED, b"m", 9, C9, token="fetch", retry_at=1),
        SPILLED: CopyJob(SPILLED, b"m", 9, READ, storing_mask=1),
    }
    state.fetch_tokens = {"fetch": FETCHED}
    state.queued_jobs = (WAITING_JOB, WAITING_JOB)
    writes = (make_write(QUEUED, "A"),) * 2
    state.admission_queue = {QUEUED: QueuedOrder(make_fetch("A", QUEUED), writes)}
    state.started = True
    return state


def change(table: dict[Any, Any], key: Any, **fields: Any) -> None:
    table[key] = evolve(table[key], **fields)


def edit_link(**fields: Any) -> Change:
    return lambda state: setattr(state, "link", evolve(state.link, **fields))


def edit(table: str, key: Any, **fields: Any) -> Change:
    return lambda state: change(getattr(state, table), key, **fields)


def put(table: str, key: Any, value: Any) -> Change:
    return lambda state: getattr(state, table).update({key: value})


def drop(table: str, key: Any) -> Change:
    return lambda state: getattr(state, table).pop(key)


def assign(name: str, value: Any) -> Change:
    return lambda state: setattr(state, name, value)


def place_copy(copy: CopyId, *places: tuple[Any, ...]) -> Change:
    return edit("copies", copy, places=tuple(make_place(copy, *place) for place in places))


# Per check: (invariant ID, message pattern, changes that corrupt the state).
CORRUPTIONS: dict[invariants.NodeCheck, list[tuple[Any, ...]]] = {
    invariants.check_guard_counts: [
        ("USE-1", "recount", put("guard_counts", (READ, DRAM), 2)),
        ("USE-1", "missing instances", drop("copies", RETIRED)),
    ],
    invariants.check_no_guarded_instance_is_released: [
        ("USE-1", "under 1 guards", put("guard_counts", (RELEASED, SSD), 1)),
        ("USE-1", "no release is running", drop("ops", 6)),
        ("USE-1", "in stage FILLING", edit("ops", 5, kind=OpKind.RELEASE)),
        ("USE-1", "retires without guards", drop("guard_counts", (RETIRED, DRAM))),
    ],
    invariants.check_slot_ownership: [
        ("USE-1", "second user", place_copy(FETCHED, (DRAM, Stage.FILLING, 1))),
        ("USE-1", "second user", put("quarantine", QUEUED, ((SSD, ((0, 1),)),))),
        ("USE-1", "free slot of SSD", edit("slots", SSD, free_bitmap=(0b111 << 4,))),
        ("CAP-1", "DRAM has leaked", drop("quarantine", C9)),
        ("CAP-1", "SSD: used 4, 5 held", edit("slots", SSD, free_bitmap=(), used=4)),
    ],
    invariants.check_slot_counters: [
        ("CAP-1", "SSD: used 4, 2 free", edit("slots", SSD, used=4)),
        ("CAP-1", "DRAM: quarantined 1, found 2", edit("slots", DRAM, quarantined=1)),
    ],
    invariants.check_tier_moves_within_limit: [
        ("CAP-1", "2 local moves", edit("moves", READ, purpose=MovePurpose.TIERING)),
        ("CAP-1", "two tiers", drop("moves", MOVED)),
    ],
    invariants.check_spare_instances_fit_free_space: [
        ("CAP-1", "takes slots", place_copy(READ, (SSD, Stage.SPARE, 5))),
        ("CAP-1", "listed spares", put("spares", SSD, {})),
        ("CAP-1", "spare 1, found", edit("slots", SSD, spare=1)),
        ("CAP-1", "2 spare slots in 1", edit("slots", SSD, used=6)),
    ],
    invariants.check_readable_is_verified: [
        ("COPY-1", "without a manifest", edit("copies", MOVED, manifest=b"")),
        ("COPY-1", "has failed", edit("copies", MOVED, failed=Reason.FAILED)),
        ("COPY-1", "pending seal", edit("copies", MOVED, pending_seal=SEAL)),
        ("COPY-1", "readable instance", place_copy(SEALED, (DRAM, Stage.VERIFIED))),
        ("COPY-1", "readable instance", place_copy(RETIRED, (SSD, Stage.SPARE))),
    ],
    invariants.check_verified_copies_match_lru_lists: [
        ("COPY-2", "no verified instance", place_copy(READ, (SSD, Stage.SPARE))),
        ("COPY-2", "LRU list of DRAM", put("lru", DRAM, {READ: None})),
        ("COPY-2", "LRU list of SSD", put("lru", SSD, {READ: None})),
    ],
    invariants.check_inventory_index: [
        ("INV-1", "sorted IDs", edit("copies", QUEUED, store=STORE)),
        ("INV-1", "sorted IDs", lambda state: state.sorted_ids.reverse()),
    ],
    invariants.check_freeing_is_final: [
        ("COPY-3", "copy job", put("jobs", RETIRED, CopyJob(RETIRED, b"m", 9, C9))),
        ("COPY-3", "pending seal", edit("copies", RETIRED, pending_seal=SEAL)),
        ("COPY-3", "SPARE instance", place_copy(RETIRED, (SSD, Stage.SPARE))),
    ],
    invariants.check_checksums_match_manifest: [
        ("BYTES-1", "do not match", edit("copies", READ, checksums=checksums_of("B"))),
    ],
    invariants.check_no_order_before_registration: [
        ("FENCE-1", "before the registration", edit_link(number=1)),
        ("FENCE-1", "before the registration", edit_link(term=1)),
    ],
    invariants.check_pending_operations_can_finish: [
        ("ANSWER-1", "guards above", lambda state: state.guards.update({3: state.guards[0]})),
        ("ANSWER-1", "jobs above", edit("jobs", FETCHED, token="")),
        ("ANSWER-1", "jobs wait", drop("jobs", FETCHED)),
        ("ANSWER-1", "jobs wait", drop("jobs", SPILLED), assign("queued_jobs", (WAITING_JOB, {}))),
        ("ANSWER-1", "token index", drop("guard_by_token", (READER, "1"))),
        ("ANSWER-1", "names no job", put("fetch_tokens", "other", FETCHED)),
        ("ANSWER-1", "names no job", put("fetch_tokens", "other", READ)),
        ("ANSWER-1", "copy job of c0.4.0", edit("jobs", FETCHED, retry_at=0)),
        ("ANSWER-1", "copy job of c0.8.0", edit("jobs", SPILLED, storing_mask=0)),
        ("ANSWER-1", "pending seal", drop("ops", 5)),
    ],
    invariants.check_admission_queue: [
        ("ANSWER-1", "no local move", assign("moves", {})),
        ("ANSWER-1", "queue differs", drop("admission_queue", QUEUED)),
        ("ANSWER-1", "queue differs", edit("copies", QUEUED, failed=Reason.NO_SPACE)),
        ("ANSWER-1", "parked writes", edit("admission_queue", QUEUED, writes=(None,) * 3)),
    ],
}


@pytest.mark.parametrize("check", CORRUPTIONS)
def test_corrupted_node_state_violates_its_invariant(check: invariants.NodeCheck) -> None:
    assert check in invariants.NODE_INVARIANTS[CORRUPTIONS[check][0][0]]
    for invariant, pattern, *changes in CORRUPTIONS[check]:
        state = make_busy_state()
        for apply in changes:
            apply(state)
        with pytest.raises(InvariantViolation, match=pattern) as caught:
            check(state, CONFIG)
        assert caught.value.invariant == invariant
        with pytest.raises(InvariantViolation):
            invariants.check_node(state, CONFIG)


def test_empty_node_is_valid() -> None:
    state = make_node_state(CONFIG)
    invariants.check_node(state, CONFIG)
    assert state == make_node_state(CONFIG)


def test_every_node_check_has_a_corruption() -> None:
    checks = {check for checks in invariants.NODE_INVARIANTS.values() for check in checks}
    assert checks == set(CORRUPTIONS)


VALID_CHANGES: dict[str, tuple[Change, ...]] = {
    "none": (),
    "release awaits its retry": (
        drop("ops", 6),
        put("release_retries", (RELEASED, SSD), ReleaseRetry(5, 1)),
    ),
    "recovered in two tiers": (assign("started", False), drop("moves", MOVED)),
    "spare without a move": (drop("moves", READ),),
    "registered": (edit_link(incarnation=1, term=1, number=1),),
    "job waits for storage": (
        edit("jobs", FETCHED, retry_at=0),
        put("ops", 7, StorageOp(7, OpKind.VERIFY, FETCHED, DRAM, 0)),
    ),
    "no job": (assign("jobs", {}), assign("fetch_tokens", {}), assign("queued_jobs", ({}, {}))),
    "failed before admission": (
        drop("admission_queue", QUEUED),
        edit("copies", QUEUED, failed=Reason.NO_SPACE),
    ),
}


@pytest.mark.parametrize("name", VALID_CHANGES)
def test_valid_node_state_passes_unchanged(name: str) -> None:
    state = make_busy_state()
    for apply in VALID_CHANGES[name]:
        apply(state)
    before = state.copy()
    invariants.check_node(state, CONFIG)
    assert state == before


@pytest.mark.parametrize(
    ("link", "fenced", "invariant"),
    [
        ({}, (False, False), ""),
        ({}, (False, True), ""),
        ({}, (True, True), ""),
        ({}, (True, False), "FENCE-1"),
        ({"number": 6}, (False, False), ""),
        ({"number": 4}, (False, False), "FENCE-1"),
        ({"term": 6, "number": 0}, (False, False), ""),
        ({"incarnation": 6, "number": 0}, (False, False), ""),
        ({"term": 4, "incarnation": 6}, (False, False), "EPOCH-1"),
        ({"term": 6, "incarnation": 4}, (False, False), "EPOCH-1"),
    ],
)
def test_fencing_tokens_may_only_advance(
    link: dict[str, int], fenced: tuple[bool, bool], invariant: str
) -> None:
    before = make_node_state(CONFIG)
    before.link = evolve(before.link, term=5, incarnation=5, number=5)
    after = before.copy()
    after.link = evolve(after.link, **link)
    before.fenced, after.fenced = fenced
    violated = ""
    try:
        invariants.check_fencing_tokens_monotonic(before, after)
    except InvariantViolation as violation:
        violated = violation.invariant
    assert violated == invariant
