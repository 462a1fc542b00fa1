"""Every transition is reached through `step()` by real events, without constructing its state."""

from __future__ import annotations

from collections.abc import Callable

import pytest

from pinfold.core import commands as commands
from pinfold.core import reports
from pinfold.core.directory.records.table import MOVING, READABLE, TRANSITIONS, On, Transition
from pinfold.core.directory.state import SELF_KEY, Group
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, NodeName, Reason, Role, State
from pinfold.verify.coverage import record_coverage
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
from tests.support.growing_records import GrowingHarness

N4 = NodeName("n4")
N5 = NodeName("n5")
N6 = NodeName("n6")


class TransitionSetup:
    """A world with group A in a given state, and further copies in each role that the state allows.

    These are a replica at n3, a pinned RETIRING copy at n4, a FREEING copy, and an incoming replica
    at n5.
    """

    def __init__(self, state: State, harness: type[DirectoryHarness] = DirectoryHarness) -> None:
        self.world = world = harness(N1, N2, N3, N4, N5, N6, stores=50)
        self.state = state
        self.first = world.put("A", N1)
        self.retiring, self.pin = self._add_dropped_replica(pinned=True)
        self.freeing, _ = self._add_dropped_replica(pinned=False)
        self.replica = self.incoming_replica = CopyId(0, 0, 0)
        self.move = CopyId(0, 0, 0)
        {
            State.EVICTED: self._set_up_evicted_group,
            State.EVICTING: self._set_up_evicting_group,
            State.WRITING: self._set_up_group_being_written,
        }.get(state, self._set_up_readable_group)()
        assert world.get_group("A").state is state

    def _add_dropped_replica(self, pinned: bool) -> tuple[CopyId, HoldId]:
        """Add and drop a replica, leaving it RETIRING at n4 if pinned, else FREEING at n3."""
        world = self.world
        copy = world.add_replica("A", N4 if pinned else N3)
        hold = world.execute(commands.Pin(group_id_of("A"), copy)).hold
        world.execute(commands.DropReplica(group_id_of("A"), copy))
        if not pinned:
            world.execute(commands.Unpin(hold))
            world.advance(600)
        assert world.role_of(copy) is (Role.RETIRING if pinned else Role.FREEING)
        return copy, hold

    def _set_up_readable_group(self) -> None:
        world = self.world
        if self.state in (State.REMOTE, State.MIGRATING_IN):
            self.first, old = world.move_and_commit("A", STORE, allow_pinned=True), self.first
            world.advance(600)
            world.report_freed(old)
        self.replica = world.add_replica("A", N3)
        self.incoming_replica = world.execute(commands.Replicate(group_id_of("A"), N5)).copy
        if self.state in (State.MIGRATING_OUT, State.MIGRATING_IN):
            self.move = world.start_move("A", N2, allow_pinned=True)

    def _set_up_evicting_group(self) -> None:
        self.world.execute(commands.Evict(group_id_of("A")))
        self.world.report_freed(self.first)

    def _set_up_evicted_group(self) -> None:
        self._set_up_evicting_group()
        self.world.execute(commands.Unpin(self.pin))
        self.world.tick(1)
        self.world.report_freed(self.retiring)
        self.world.report_freed(self.freeing)

    def _set_up_group_being_written(self) -> None:
        self._set_up_evicting_group()
        self.move = self.world.create("A", N2).copy

    def get_copy_with_role(self, role: Role | None) -> CopyId:
        return {
            Role.REPLICA: self.replica,
            Role.RETIRING: self.retiring,
            Role.FREEING: self.freeing,
        }.get(role, self.first)

    def get_incoming_copy(self, role: Role | None) -> CopyId:
        """Return the copy that a COPY_DONE or ENDED event concerns: the new replica or the move's
        target.
        """
        return self.incoming_replica if role is Role.REPLICA else self.move

    def expire_node_lease(self, transition: Transition) -> None:
        self.world.expire_node_lease(
            self.world.get_copy(self.get_copy_with_role(transition.role)).node
        )

    def rejoin_node(self, transition: Transition) -> None:
        self.expire_node_lease(transition)
        self.world.register(self.world.get_copy(self.get_copy_with_role(transition.role)).node)

    def recreate_group(self, transition: Transition) -> None:
        if transition.state in READABLE:
            for name in (N1, N3):
                self.world.expire_node_lease(name)
        self.world.create("A", N2)

    def delete_record(self, transition: Transition) -> None:
        self.world.tick()

    def end_grace_period(self, transition: Transition) -> None:
        self.world.execute(commands.Unpin(self.pin))
        self.world.advance(600)

    def report_copy_gone(self, transition: Transition) -> None:
        copy = self.get_copy_with_role(transition.role)
        node = N1 if self.world.get_copy(copy).store else self.world.get_copy(copy).node
        fact = (
            reports.Freed(copy)
            if transition.role is Role.FREEING
            else reports.CopyLost(copy, Reason.LOST)
        )
        self.world.send_node_report(node, fact)

    def report_unrecorded_copy(self, transition: Transition) -> None:
        """Restore the directory, and let n2 report an unrecorded copy.

        In some states n1 first reports an older copy, which rebuilds the group's record.
        """
        world = self.world
        world.restore()
        newest = world.state.restored[SELF_KEY].revision
        if transition.state in (State.LOCAL, State.MIGRATING_OUT, State.EVICTING):
            self._send_inventory(N1, CopyId(0, newest - 1, 0), MANIFEST)
        if transition.state is State.EVICTING:
            world.execute(commands.Evict(group_id_of("A")))
        if transition.state in MOVING:
            world.register(N6)
            world.advance(300)
            world.start_move("A", N6)
        self._send_inventory(
            N2,
            CopyId(0, newest, 0),
            MANIFEST if transition.role is Role.REPLICA else OTHER_MANIFEST,
        )

    def _send_inventory(self, node: NodeName, copy: CopyId, manifest: bytes) -> None:
        self.world.register(node, ready=False)
        self.world.send_inventory(
            node, [evolve(make_inventory_entry(copy, manifest=manifest), spec=make_spec("A"))]
        )

    def promise_two_copies(self, transition: Transition) -> None:
        assert self.world.execute(
            commands.Replicate(group_id_of("A"), NodeName(""), copies=2)
        ).enough

    def move_onto_promised_replica(self, transition: Transition) -> None:
        self.promise_two_copies(transition)
        self.world.execute(commands.Move(group_id_of("A"), N3, allow_pinned=True))

    def defer_eviction(self, transition: Transition) -> None:
        if transition.state is not State.WRITING:
            self.world.ref("A")
        assert self.world.execute(commands.Evict(group_id_of("A"), wait=True)).waiting


TRIGGERS: dict[On, Callable[[TransitionSetup, Transition], object]] = {
    On.CREATE: TransitionSetup.recreate_group,
    On.SEALED: lambda setup, transition: setup.world.report_write_verified(setup.move),
    On.PIN: lambda setup, transition: setup.world.pin("A"),
    On.REF: lambda setup, transition: setup.world.ref("A"),
    On.MOVE: lambda setup, transition: setup.world.start_move("A", N2, allow_pinned=True),
    On.ADOPT: lambda setup, transition: setup.world.execute(
        commands.Move(group_id_of("A"), N3, allow_pinned=True)
    ),
    On.COPY_DONE: lambda setup, transition: setup.world.report_copy_done(
        setup.get_incoming_copy(transition.role)
    ),
    On.ENDED: lambda setup, transition: setup.world.report_copy_failed(
        setup.get_incoming_copy(transition.role)
    ),
    On.LEAVE: TransitionSetup.defer_eviction,
    On.EVICT: lambda setup, transition: setup.world.execute(commands.Evict(group_id_of("A"))),
    On.DUE: TransitionSetup.end_grace_period,
    On.GONE: TransitionSetup.report_copy_gone,
    On.FOUND: TransitionSetup.report_unrecorded_copy,
    On.LAPSE: TransitionSetup.expire_node_lease,
    On.RETURN: TransitionSetup.rejoin_node,
    On.REPLICATE: lambda setup, transition: setup.world.execute(
        commands.Replicate(group_id_of("A"), N6)
    ),
    On.DROP_REPLICA: lambda setup, transition: setup.world.execute(
        commands.DropReplica(group_id_of("A"), setup.replica)
    ),
    On.DELETE: TransitionSetup.delete_record,
    On.PROMISE: TransitionSetup.promise_two_copies,
    On.TAKE_OVER: TransitionSetup.move_onto_promised_replica,
}
"""For each event, the commands, reports or passage of time that trigger it."""


def trigger_transition(transition: Transition, harness: type[DirectoryHarness]) -> DirectoryHarness:
    """Reach a transition in a new directory, assert that it was taken, and return the directory."""
    setup = TransitionSetup(transition.state, harness)
    with record_coverage() as coverage:
        TRIGGERS[transition.event](setup, transition)
    assert transition.name in coverage.taken, (
        f"not reached: {transition.name}; reached were {sorted(coverage.taken)}"
    )
    return setup.world


@pytest.mark.parametrize("transition", TRANSITIONS, ids=lambda transition: transition.name)
def test_every_transition_can_be_triggered_by_real_events(transition: Transition) -> None:
    """Each also keeps the fields that a later release has added to the records."""
    assert Group in trigger_transition(transition, GrowingHarness).rewritten
