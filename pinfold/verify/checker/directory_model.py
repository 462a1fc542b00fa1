"""The directory in a world: the real state machine, its durable tables and its pending outputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from attrs import define

from pinfold.core.commands import Command
from pinfold.core.directory import Directory
from pinfold.core.directory.records.indexes import refresh_group_background_work
from pinfold.core.directory.records.ledger import find_copy
from pinfold.core.directory.recovery import adoption, restoration
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Ready
from pinfold.core.events import ForTenant, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, NodeName, Role, SessionId
from pinfold.core.reports import Heartbeat
from pinfold.verify.checker import properties
from pinfold.verify.checker.expressions import Restart
from pinfold.verify.checker.keys import (
    Key,
    make_durable_state_key,
    make_message_key,
    make_state_key,
)
from pinfold.verify.checker.node_model import ANY_TIME, FOR_REPAIR, WHEN_IDLE
from pinfold.verify.checker.participants import NOW, Participants, outgoing_messages
from pinfold.verify.promises import check_directory_step, observe
from pinfold.verify.promises.records import list_copies_at
from pinfold.verify.reference import Reference

Tables = dict[str, dict[Any, Any]]

DEPOSED_MESSAGES_MAX = 1
LONG_AGO = -(10**9)


@define
class DirectoryModel:
    """One state of a directory process. Treat it as immutable.

    - `machine`: None while the process is down. `durable_state` is then what a restart would load.
    - `uncommitted`: steps whose outputs wait until their writes are committed.
    - `deposed`: a newer directory has taken over the metadata store, so every commit of this
      directory fails.
    - `reference`: the reference model after the latest step, and `durable_reference` as of
      `tables` while there are uncommitted steps.
    """

    machine: Directory | None
    tables: Tables
    uncommitted: tuple[Ready, ...] = ()
    deposed: bool = False
    messages_left: int = 0
    """How many more messages this directory accepts after a newer directory has superseded it.

    A superseded directory eventually learns that it was replaced, and the limit keeps worlds
    bounded.
    """
    durable_state: DirectoryState | None = None
    reference: Reference | None = None
    durable_reference: Reference | None = None

    @property
    def key(self) -> Key:
        references = self.reference, self.durable_reference
        return self._make_machine_key(), [each and repr(each.key) for each in references]

    def _make_machine_key(self) -> Key:
        if self.machine is None:
            return (
                "down",
                None if self.durable_state is None else make_durable_state_key(self.durable_state),
            )
        running = make_state_key(self.machine.state)
        if not self.uncommitted:
            return (self.deposed, self.messages_left, running)
        durable = make_durable_state_key(Directory.load(self.tables))
        return (
            self.deposed,
            running,
            durable,
            tuple([_fingerprint_messages_and_writes(ready) for ready in self.uncommitted]),
        )


def _fingerprint_messages_and_writes(ready: Ready) -> Key:
    return (
        [make_message_key(output.target, output.message) for output in outgoing_messages(ready)],
        [(table, key) for table, key, _ in ready.persist],
    )


@define
class DirectoryResult:
    """A directory after one step. `readies` lists the step outputs that may be sent now."""

    model: DirectoryModel
    readies: tuple[Ready, ...]
    persisted: bool


@define(eq=False)
class DirectoryAction:
    """A step that a directory can take without receiving a message.

    `subject` is "session", "node", "repair", "scan" or "". `subject_id` is the session's ID or the
    node's index, or -1.
    """

    label: tuple[Any, ...]
    trigger: str
    execute: Callable[[], DirectoryResult]
    subject: str = ""
    subject_id: int = -1


NO_DIRECTORY = DirectoryModel(None, {})
"""The placeholder in a world state that has no superseded (deposed) directory."""


def apply_writes(tables: Tables, *readies: Ready) -> Tables:
    """Return the tables after one commit, without modifying `tables`."""
    after = dict(tables)
    copied: set[str] = set()
    for table, key, record in [write for ready in readies for write in ready.persist]:
        if table not in copied:
            copied.add(table)
            after[table] = dict(after.get(table, {}))
        if record is None:
            after[table].pop(key, None)
        else:
            after[table][key] = record
    return after


def step_directory(
    participants: Participants, model: DirectoryModel, event: Any, prepared: Directory | None = None
) -> DirectoryResult:
    """Apply one event to a copy of the directory, and check the step's properties.

    Without pipelining, the writes are committed and the outputs released immediately.
    """
    machine = model.machine
    assert machine is not None
    if type(event) is Restart:
        return restart_directory(participants, model, event)
    before = prepared or machine
    if type(event) is Heartbeat:
        before = _backdate_last_heartbeat(before, event)
    after = before.copy()
    reference = model.reference and model.reference.copy()
    # With one copy per page, a small world reaches the adoption of several pages.
    page_max, adoption.IDENTIFY_PAGE_MAX = adoption.IDENTIFY_PAGE_MAX, 1  # type: ignore[misc]
    try:
        ready = after.step(event, NOW)
        properties.check_directory_step_invariants(before, after, event, ready)
        check_directory_step(
            after.config,
            before.state,
            after.state,
            event,
            ready,
            reference,
            is_overdue=bool(prepared),
            protocol=participants.file.protocol_checks,
        )
    finally:
        adoption.IDENTIFY_PAGE_MAX = page_max  # type: ignore[misc]
    after.config = machine.config
    inner = event.event if type(event) is ForTenant else event
    participants.expressions.check(
        "directory",
        before=before.state,
        state=after.state,
        event=inner.body if type(inner) is Command else inner,
        tenant=getattr(event, "tenant", ""),
        answers=properties.list_new_answers(before.state, ready),
        ready=ready,
    )
    stepped = evolve(model, machine=after, reference=reference)
    if model.deposed:
        if ready.persist:
            # The commit is refused because the term has ended, so no output is sent.
            return DirectoryResult(NO_DIRECTORY, (), False)
        left = model.messages_left - (type(event) is not Tick)
        return DirectoryResult(evolve(stepped, messages_left=left), (ready,), False)
    if participants.file.pipelined:
        held = (
            (*model.uncommitted, ready)
            if ready.persist or ready.send or ready.reply
            else model.uncommitted
        )
        durable = (model.durable_reference or model.reference) if held else None
        stepped = evolve(stepped, uncommitted=held, durable_reference=durable)
        return DirectoryResult(stepped, (), bool(ready.persist))
    tables = apply_writes(model.tables, ready) if ready.persist else model.tables
    properties.check_durable_before_send(after, tables, (ready,))
    return DirectoryResult(evolve(stepped, tables=tables), (ready,), bool(ready.persist))


def _backdate_last_heartbeat(machine: Directory, event: Heartbeat) -> Directory:
    """Return a directory whose last message from the heartbeat's node is one repair interval old.

    The directory then treats an order as lost if this heartbeat does not acknowledge it.
    """
    link = machine.state.membership.links.get(event.node)
    if link is None:
        return machine
    backdated = machine.copy()
    backdated.state.membership.links[event.node] = evolve(
        link, seen_at=machine.state.meta.clock_ms - machine.config.repair_ms
    )
    return backdated


def commit_pending_steps(participants: Participants, model: DirectoryModel) -> DirectoryResult:
    """Commit the writes of all uncommitted steps, and release their outputs in order."""
    tables = apply_writes(model.tables, *model.uncommitted)
    assert model.machine is not None
    properties.check_durable_before_send(model.machine, tables, model.uncommitted)
    committed = DirectoryModel(model.machine, tables, reference=model.reference)
    return DirectoryResult(committed, model.uncommitted, False)


def crash_directory(model: DirectoryModel, *, committed: bool) -> DirectoryModel:
    """Return the directory after its process has crashed.

    `committed` chooses whether a commit in flight reached the metadata store. The other
    participants cannot tell.
    """
    tables = apply_writes(model.tables, *model.uncommitted) if committed else model.tables
    ordered = {
        table: {key: records[key] for key in sorted(records)}
        for table, records in sorted(tables.items())
    }
    reference = (not committed and model.durable_reference) or model.reference
    return DirectoryModel(None, ordered, durable_state=Directory.load(ordered), reference=reference)


def restart_directory(
    participants: Participants, model: DirectoryModel, restart: Restart | None = None
) -> DirectoryResult:
    """Start a new term from the durable tables, or from those that `restart` selects."""
    restart = restart or Restart()
    sources = {"current": (model.tables, model.reference), "backup": participants.backup}
    tables, recorded = sources.get(restart.source, ({}, None))
    state = Directory.load(tables) if tables else Directory.blank("world")
    before = state.copy()
    machine = Directory(participants.directory_config, state)
    cluster = restart.cluster or participants.file.cluster
    term = (model.machine.state if model.machine else state).meta.term
    if restart.restore:
        # The wall clock has advanced by a second since any earlier restore.
        beyond = restoration.revision_upper_bound_for_time(
            1 + term // restoration.REVISIONS_PER_SECOND
        )
        ready = machine.restore(NOW, beyond, cluster=cluster, adopt=restart.adopt)
    else:
        # The wall clock advances by 10 ms per term, and is not rolled back with the tables.
        floor = restoration.starting_revision_for_time(term * 10**7) if state.cluster else 0
        ready = machine.start(NOW, cluster=cluster, floor=floor)
        properties.check_restart_keeps_state_in_new_term(before, machine)
    tables = apply_writes(tables, ready)
    properties.check_durable_before_send(machine, tables, (ready,))
    view = observe(machine.config, machine.state)
    if restart.restore and model.reference:
        reference = model.reference.copy()
        reference.restore(recorded, view, adopt=restart.adopt)
    else:
        reference = (recorded or Reference(machine.config, view, participants.offers)).copy()
        reference.restart(view)
    return DirectoryResult(DirectoryModel(machine, tables, reference=reference), (ready,), True)


def make_superseded_directory(model: DirectoryModel) -> DirectoryModel:
    return DirectoryModel(
        model.machine, model.tables, (), True, DEPOSED_MESSAGES_MAX, reference=model.reference
    )


def iter_directory_actions(
    participants: Participants, model: DirectoryModel
) -> Iterator[DirectoryAction]:
    """Yield the directory's internal actions: a commit, a plain tick, and one tick per timer."""
    machine = model.machine
    if machine is None:
        return
    if model.uncommitted:
        yield DirectoryAction(
            ("commit",), ANY_TIME, lambda: commit_pending_steps(participants, model)
        )
    if machine.state.halted:
        return
    yield DirectoryAction(("tick",), ANY_TIME, lambda: step_directory(participants, model, Tick()))
    state = machine.state
    timer = partial(_make_timer_action, participants, model)
    for session in state.leases.session_due:
        expire = partial(_expire_session, session)
        yield timer(("session over", session), "expire", expire, "session", session)
    for name in state.leases.node_due:
        expire = partial(_expire_node_lease, name)
        yield timer(("lease over", name), "lapse", expire, "node", participants.node_index[name])
    for copy_id, group in sorted(
        [entry for copies in state.timed.values() for entry in copies.items()]
    ):
        copy = find_copy(state.copies[group], copy_id)
        if copy is None or copy.due <= state.meta.clock_ms:
            continue
        if copy.absent:
            label = ("absent too long", str(copy_id))
            trigger = WHEN_IDLE
        elif copy.role is Role.INCOMING:
            label = ("deadline", str(copy_id))
            trigger = WHEN_IDLE
        else:
            label = ("grace over", str(copy_id))
            trigger = ANY_TIME
        yield timer(label, trigger, partial(_expire_copy_deadline, group, copy_id))
    for name, due in state.membership.absence_due.items():
        if due > state.meta.clock_ms and _has_unrecorded_absence(state, name):
            yield timer(("absent too long", name), WHEN_IDLE, partial(_expire_absence, name))
    for session in state.admission.deferred:
        yield timer(("wait over", session), ANY_TIME, partial(_expire_deferred_command, session))
    if any(group.move_after > state.meta.clock_ms for group in state.groups.values()):
        yield DirectoryAction(
            ("due", "backoff over"), WHEN_IDLE, partial(_end_backoffs, participants, model)
        )
    # While deletions are pending, only the timer "repair" resends them, which bounds their numbers.
    if participants.file.background and not state.unfreed:
        yield DirectoryAction(
            ("due", "background"), WHEN_IDLE, partial(_run_background_work, participants, model)
        )
    if participants.stores:
        yield timer(("repair",), FOR_REPAIR, _expire_repair_timer, "repair")
        yield timer(("scan",), FOR_REPAIR, _expire_scan_timers, "scan")


def _make_timer_action(
    participants: Participants,
    model: DirectoryModel,
    label: tuple[Any, ...],
    trigger: str,
    expire_timer: Callable[[DirectoryState], None],
    subject: str = "",
    subject_id: int = -1,
) -> DirectoryAction:
    def fire_timer() -> DirectoryResult:
        assert model.machine is not None
        advanced = model.machine.copy()
        expire_timer(advanced.state)
        return step_directory(participants, model, Tick(), advanced)

    return DirectoryAction(("due", *label), trigger, fire_timer, subject, subject_id)


def _run_background_work(participants: Participants, model: DirectoryModel) -> DirectoryResult:
    """Tick as if a long time had passed without reads, while all leases were renewed."""
    assert model.machine is not None
    state = model.machine.state.copy()
    state.repair_at = state.balancer.balance_at = LONG_AGO
    if state.under_replicated:
        state.started_at = LONG_AGO
    state.balancer.read_rates.clear()
    state.loader.fresh = dict.fromkeys(state.loader.fresh, LONG_AGO)
    state.balancer.hot = {
        group: evolve(hot, warm_at=LONG_AGO) for group, hot in state.balancer.hot.items()
    }
    # In these two cases, a client would poll forever instead of timing out.
    if not (participants.file.ordered or state.purger.erasures):
        state.waits.waiters = {
            key: evolve(waiter, due=NOW) for key, waiter in state.waits.waiters.items()
        }
    state.store_watch.scans |= {
        name: evolve(scan, due=NOW) for name, scan in state.store_watch.scans.items() if scan.node
    }
    # A repair waits for an absent copy for a multiple of the lease.
    config = evolve(model.machine.config, node_lease_ms=0)
    return step_directory(participants, model, Tick(), Directory(config, state))


def _end_backoffs(participants: Participants, model: DirectoryModel) -> DirectoryResult:
    """Let every group move again, and run the repair pass that resumes a paused drain."""
    assert model.machine is not None
    advanced = model.machine.copy()
    state = advanced.state
    for group in list(state.groups.values()):
        state.groups[group.id] = evolve(group, move_after=0)
    _expire_repair_timer(state)
    # The clock stands still, so the stored times have to change as well.
    stored = model.tables.get("groups", {})
    groups = {
        key: evolve(record, group=evolve(record.group, move_after=0))
        for key, record in stored.items()
    }
    aged = evolve(model, tables=model.tables | {"groups": groups})
    return step_directory(participants, aged, Tick(), advanced)


def _expire_session(session: SessionId, state: DirectoryState) -> None:
    state.leases.session_due[session] = state.meta.clock_ms


def _expire_deferred_command(session: SessionId, state: DirectoryState) -> None:
    state.admission.deferred[session] = evolve(
        state.admission.deferred[session], due=state.meta.clock_ms
    )


def _expire_node_lease(node: NodeName, state: DirectoryState) -> None:
    state.leases.node_due[node] = state.meta.clock_ms


def _has_unrecorded_absence(state: DirectoryState, node: NodeName) -> bool:
    """Return whether a node that is down has a copy without a deadline of its own."""
    is_processed = node not in state.membership.expiring_nodes
    return is_processed and not all(copy.absent for copy in list_copies_at(state, node))


def _expire_absence(node: NodeName, state: DirectoryState) -> None:
    state.membership.absence_due[node] = state.meta.clock_ms


def _expire_copy_deadline(group: GroupId, copy_id: CopyId, state: DirectoryState) -> None:
    """Make a copy's deadline expire now.

    The Tick that follows changes the copy, so no stored state keeps this timestamp.
    """
    state.copies[group] = tuple(
        [
            evolve(copy, due=state.meta.clock_ms) if copy.id == copy_id else copy
            for copy in state.copies[group]
        ]
    )
    refresh_group_background_work(state, group)


def _expire_repair_timer(state: DirectoryState) -> None:
    state.repair_at = state.meta.clock_ms


def _expire_scan_timers(state: DirectoryState) -> None:
    _expire_repair_timer(state)
    for name, scan in list(state.store_watch.scans.items()):
        state.store_watch.scans[name] = evolve(scan, due=state.meta.clock_ms)
