"""Test the transition preconditions on every combination of record, variation and event.

Each function in `SHAPES` brings one group's record into a state of the transition table, through
real commands and reports. Each function in `VARIATIONS` then changes one condition, such as adding
a pin. Finally, each event that concerns the group is applied to a separate copy of the directory. A
refusal must change nothing.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from pinfold.core import commands as commands
from pinfold.core import reports
from pinfold.core.answers import Answered, Refused
from pinfold.core.directory.invariants import check_all, check_state_never_regresses
from pinfold.core.directory.state import DURABLE, LEASES, StoreSpec
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import MovePolicy, NodeName, Reason, Role, Tier
from pinfold.core.reports import Condition
from tests.support.directory_harness import (
    MANIFEST,
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)

OTHER_STORE: Final = NodeName("s2")
A: Final = group_id_of("A")
GRACE_MS: Final = 3_400
BACKOFF_MS: Final = 10


def set_up_group_stored_on_node(harness: DirectoryHarness) -> None:
    harness.put("A")


def set_up_group_being_written(harness: DirectoryHarness) -> None:
    harness.create("A")


def set_up_rewritten_group(harness: DirectoryHarness) -> None:
    """Write the group again while a pinned old copy still exists."""
    harness.put("A")
    harness.pin("A")
    harness.expire_node_lease(N1)
    harness.create("A", N2)


def set_up_replicated_group(harness: DirectoryHarness) -> None:
    harness.put("A")
    harness.add_replica("A", N2)


def set_up_unreachable_authoritative_copy(harness: DirectoryHarness) -> None:
    """Make a replica the only readable copy of a referenced group."""
    set_up_replicated_group(harness)
    harness.ref("A")
    harness.expire_node_lease(N1)


def set_up_move_between_nodes(harness: DirectoryHarness) -> None:
    harness.put("A")
    harness.start_move("A", N2)


def set_up_move_with_replica(harness: DirectoryHarness) -> None:
    set_up_replicated_group(harness)
    harness.execute(commands.Move(A, N3))


def set_up_moved_group(harness: DirectoryHarness) -> None:
    """Complete a move, which leaves the source RETIRING."""
    harness.put("A")
    harness.move_and_commit("A", N2)


def set_up_group_moved_while_pinned(harness: DirectoryHarness) -> None:
    harness.put("A")
    harness.pin("A")
    harness.move_and_commit("A", N2, allow_pinned=True)


def set_up_group_moved_to_store(harness: DirectoryHarness) -> None:
    """Move the group to the shared store, which leaves the source RETIRING."""
    harness.put("A")
    harness.move_and_commit("A", STORE)


def set_up_group_only_in_store(harness: DirectoryHarness) -> None:
    set_up_group_moved_to_store(harness)
    source = harness.state.copies[A][0].id
    harness.advance(GRACE_MS + 500)
    harness.report_freed(source)


def set_up_group_in_store_with_replica(harness: DirectoryHarness) -> None:
    set_up_group_only_in_store(harness)
    harness.add_replica("A", N2)


def set_up_move_from_store(harness: DirectoryHarness) -> None:
    set_up_group_only_in_store(harness)
    harness.start_move("A", N3)


def set_up_move_from_store_with_replica(harness: DirectoryHarness) -> None:
    set_up_group_in_store_with_replica(harness)
    harness.start_move("A", N3)


def set_up_move_before_old_source_is_freed(harness: DirectoryHarness) -> None:
    """Start a move to a third node while the first source is still RETIRING."""
    set_up_moved_group(harness)
    harness.now += BACKOFF_MS
    harness.start_move("A", N3)


def set_up_move_source_on_rejoined_node(harness: DirectoryHarness) -> None:
    """Leave a move's RETIRING source on a node that rejoins after the authoritative copy is lost.

    The authoritative copy is in the shared store, and is lost while the group is moving to a node.
    """
    set_up_group_moved_to_store(harness)
    harness.expire_node_lease(N1)
    harness.start_move("A", N3)
    harness.send_node_report(
        N2,
        reports.CopyLost(
            next(copy.id for copy in harness.state.copies[A] if copy.store), Reason.LOST
        ),
    )
    harness.register(N1)


def set_up_move_from_store_with_lost_source(harness: DirectoryHarness) -> None:
    """Lose the source during a move from the store, then complete a pending replica."""
    set_up_move_from_store_with_pending_replica(harness)
    lose_authoritative_copy(harness)
    harness.report_copy_done(next(copy.id for copy in harness.state.copies[A] if copy.node == N2))


def set_up_move_from_node_with_lost_source(harness: DirectoryHarness) -> None:
    set_up_move_from_node_with_pending_replica(harness)
    lose_authoritative_copy(harness)
    harness.report_copy_done(next(copy.id for copy in harness.state.copies[A] if copy.node == N2))


def set_up_pending_replica(harness: DirectoryHarness) -> None:
    harness.put("A")
    harness.execute(commands.Replicate(A, N2))


def set_up_group_in_store_with_pending_replica(harness: DirectoryHarness) -> None:
    set_up_group_only_in_store(harness)
    harness.execute(commands.Replicate(A, N2))


def set_up_move_from_node_with_pending_replica(harness: DirectoryHarness) -> None:
    set_up_pending_replica(harness)
    harness.execute(commands.Move(A, N3))


def set_up_move_from_store_with_pending_replica(harness: DirectoryHarness) -> None:
    set_up_group_in_store_with_pending_replica(harness)
    harness.execute(commands.Move(A, N3))


def set_up_group_being_evicted(harness: DirectoryHarness) -> None:
    harness.put("A")
    harness.execute(commands.Evict(A))


def set_up_eviction_with_pinned_move_source(harness: DirectoryHarness) -> None:
    """Evict the group while a move's source is RETIRING and pinned."""
    set_up_group_moved_while_pinned(harness)
    harness.execute(commands.Evict(A))


def set_up_evicted_group(harness: DirectoryHarness) -> None:
    set_up_group_being_evicted(harness)
    harness.report_freed(harness.state.copies[A][0].id)


SHAPES: Final[tuple[Callable[[DirectoryHarness], None], ...]] = (
    set_up_group_stored_on_node,
    set_up_group_being_written,
    set_up_rewritten_group,
    set_up_replicated_group,
    set_up_unreachable_authoritative_copy,
    set_up_move_between_nodes,
    set_up_move_with_replica,
    set_up_moved_group,
    set_up_group_moved_while_pinned,
    set_up_group_moved_to_store,
    set_up_group_only_in_store,
    set_up_group_in_store_with_replica,
    set_up_move_from_store,
    set_up_move_from_store_with_replica,
    set_up_pending_replica,
    set_up_group_in_store_with_pending_replica,
    set_up_move_from_node_with_pending_replica,
    set_up_move_from_store_with_pending_replica,
    set_up_move_before_old_source_is_freed,
    set_up_move_source_on_rejoined_node,
    set_up_move_from_store_with_lost_source,
    set_up_move_from_node_with_lost_source,
    set_up_group_being_evicted,
    set_up_eviction_with_pinned_move_source,
    set_up_evicted_group,
)


def leave_unchanged(harness: DirectoryHarness) -> None:
    pass


def add_pin(harness: DirectoryHarness) -> None:
    harness.execute(commands.Pin(A))


def add_ref(harness: DirectoryHarness) -> None:
    harness.execute(commands.Ref(A))


def defer_eviction(harness: DirectoryHarness) -> None:
    """Request an eviction that must wait for a ref."""
    harness.execute(commands.Ref(A))
    harness.execute(commands.Evict(A, wait=True))


def fill_nodes(harness: DirectoryHarness) -> None:
    """Use up the capacity of every live node."""
    for name in (N1, N2, N3):
        for index in range(
            harness.state.nodes[name].capacity - harness.state.used.get(name, 0)
            if harness.state.nodes[name].alive
            else 0
        ):
            harness.execute(commands.Create(make_spec(f"{name}-{index}"), name))


def _make_lease_expirer(name: NodeName) -> Callable[[DirectoryHarness], None]:
    def expire_lease(harness: DirectoryHarness) -> None:
        if harness.state.nodes[name].alive:
            harness.expire_node_lease(name)

    expire_lease.__name__ = f"{name}_away"
    return expire_lease


def fail_incoming_copies(harness: DirectoryHarness) -> None:
    """Fail every incoming copy, so that the next move is subject to backoff."""
    for copy in harness.state.copies.get(A, ()):
        if copy.role is Role.INCOMING:
            harness.report_copy_failed(copy.id)


def lose_authoritative_copy(harness: DirectoryHarness) -> None:
    for copy in harness.state.copies.get(A, ()):
        if copy.role is Role.AUTHORITATIVE:
            harness.report_copy_lost(copy.id)


VARIATIONS: Final[tuple[Callable[[DirectoryHarness], None], ...]] = (
    leave_unchanged,
    add_pin,
    add_ref,
    defer_eviction,
    fill_nodes,
    _make_lease_expirer(N1),
    _make_lease_expirer(N2),
    _make_lease_expirer(N3),
    fail_incoming_copies,
    lose_authoritative_copy,
)


def generate_commands(harness: DirectoryHarness) -> Iterator[commands.Body]:
    """Yield a command of every kind that concerns the group."""
    for target in (N1, N2, N3, STORE, OTHER_STORE):
        yield commands.Move(A, target)
        yield commands.Move(A, target, True)
        yield commands.Move(A, target, expected_epoch=1)
        yield commands.Replicate(A, target)
    for policy in MovePolicy:
        for near in (N1, N2, STORE):
            yield commands.Pin(A, near=near, policy=policy)
    yield commands.Ref(A)
    yield commands.Create(make_spec("A"), N1)
    for wait in (False, True):
        yield commands.Evict(A, wait=wait)
        yield commands.Evict(A, 1, wait)
    for copy in harness.state.copies.get(A, ()):
        yield commands.Pin(A, copy=copy.id)
        yield commands.DropReplica(A, copy.id)
        yield commands.CancelMove(A, copy.id)


def generate_possible_node_reports(
    harness: DirectoryHarness,
) -> Iterator[tuple[NodeName, reports.Fact]]:
    """Yield every fact, true or false, that a node could report about the group's copies."""
    for copy in harness.state.copies.get(A, ()):
        reporter = N1 if copy.store else copy.node
        for manifest in (MANIFEST, OTHER_MANIFEST, b""):
            yield reporter, reports.Sealed(copy.id, manifest)
            yield reporter, reports.CopyDone(copy.id, manifest)
        yield reporter, reports.CopyFailed(copy.id, Reason.FAILED)
        yield reporter, reports.Freed(copy.id)
        yield reporter, reports.CopyLost(copy.id, Reason.LOST)
        yield reporter, reports.TierChanged(copy.id, Tier.SSD)


def generate_events(harness: DirectoryHarness) -> Iterator[tuple[Any, int]]:
    """Yield the events to try, each as `(event, delay in ms)`."""
    for body in generate_commands(harness):
        yield harness.next_command(body), 0
    for name, fact in generate_possible_node_reports(harness):
        yield reports.Report(name, harness.state.nodes[name].incarnation, (fact,)), 0
    number = max(harness.state.membership.numbers.values(), default=0)
    for name, node in harness.state.nodes.items():
        for condition in (Condition.VERIFIED, Condition.RESERVED, Condition.FREEING, None):
            listed = harness.state.copies_at.get(name, {})
            entries = (
                ()
                if condition is None
                else tuple([make_inventory_entry(copy, condition) for copy in listed])
            )
            yield (
                reports.Inventory(
                    name, node.incarnation, harness.state.meta.term, number, 1_000, 0, 1, entries
                ),
                0,
            )
    for late in (0, 1_000):
        yield Tick(), late


def check_all_state_and_event_combinations() -> int:
    """Try every combination of `SHAPES`, `VARIATIONS` and events, and return the number of steps.

    After each step, check all invariants, that no version or counter regresses, and that a refusal
    changes no record.
    """
    steps = 0
    for shape in SHAPES:
        for vary in VARIATIONS:
            harness = DirectoryHarness(
                N1,
                N2,
                N3,
                capacity=3,
                stores=3,
                grace_ms=GRACE_MS,
                backoff_ms=BACKOFF_MS,
                absent_limit_ms=10_000,
            )
            harness.config = harness.directory.config = evolve(
                harness.config, stores=(*harness.config.stores, StoreSpec(OTHER_STORE, 3))
            )
            shape(harness)
            vary(harness)
            steps += _check_every_event_keeps_invariants(harness)
    return steps


def _check_every_event_keeps_invariants(harness: DirectoryHarness) -> int:
    steps = 0
    for event, delay_ms in generate_events(harness):
        directory = harness.directory.copy()
        ready = directory.step(event, harness.now + delay_ms)
        check_all(directory.state, harness.config)
        check_state_never_regresses(harness.state, directory.state)
        steps += 1
        for reply in ready.reply:
            if isinstance(reply.message, Answered) and isinstance(reply.message.answer, Refused):
                for name in set(DURABLE) - {"answers", *LEASES}:
                    assert getattr(directory.state, name) == getattr(harness.state, name), (
                        f"REFUSE-1: {event} changed {name}"
                    )
    return steps
