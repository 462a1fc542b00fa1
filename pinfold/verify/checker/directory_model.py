"""The directory in a world: the real state machine, its durable tables and its pending outputs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any

from attrs import define

from pinfold.core.directory import Directory
from pinfold.core.directory.records.indexes import settle
from pinfold.core.directory.records.ledger import copy_in
from pinfold.core.directory.recovery import restoration
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Ready, Write
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, NodeName, Role, SessionId
from pinfold.core.reports import Heartbeat
from pinfold.verify.checker import properties
from pinfold.verify.checker.keys import Key, directory_key, facts_key, message_key
from pinfold.verify.checker.node_model import BEAT, FREE, QUIET
from pinfold.verify.checker.participants import NOW, Cast, said

Tables = dict[str, dict[Any, Any]]

PATIENCE = 1


@define
class DirectorySite:
    """One state of a directory process. Treat it as immutable.

    - `machine`: None while the process is down. `durable_state` is then what a restart would load.
    - `held`: steps whose outputs wait until their writes are committed.
    - `deposed`: a later term owns the metadata store, so every commit of this directory fails.
    """

    machine: Directory | None
    tables: Tables
    held: tuple[Ready, ...] = ()
    deposed: bool = False
    patience: int = 0
    """How many more messages a deposed directory accepts.

    A deposed directory eventually learns that it was replaced, and the limit keeps worlds bounded.
    """
    asleep: DirectoryState | None = None

    @property
    def key(self) -> Key:
        if self.machine is None:
            return ("down", None if self.asleep is None else facts_key(self.asleep))
        running = directory_key(self.machine.state)
        if not self.held:
            return (self.deposed, self.patience, running)
        durable = facts_key(Directory.load(self.tables))
        return (self.deposed, running, durable, tuple([_ready_key(ready) for ready in self.held]))


def _ready_key(ready: Ready) -> Key:
    return (
        tuple([message_key(one.target, one.message) for one in said(ready)]),
        tuple(
            [
                (table, key if not isinstance(key, tuple) else tuple(key))
                for table, key, _ in ready.persist
            ]
        ),
    )


@define
class Step:
    """A directory after one step. `readies` holds the outputs that are released now."""

    site: DirectorySite
    readies: tuple[Ready, ...]
    persisted: bool


@define
class Move:
    """A step that a directory can take without receiving a message.

    `subject` is "session", "node", "repair", "scan" or "". `subject_id` is the session's ID or the
    node's index, or -1.
    """

    label: tuple[Any, ...]
    when: str
    take: Callable[[], Step]
    about: str = ""
    who: int = -1
    done: Any = None
    """The cached `step_cache.DirectoryStep`, or None until the action is first executed."""


NOBODY = DirectorySite(None, {})
"""The placeholder for the deposed directory while there is none."""


def written(tables: Tables, writes: tuple[Write, ...]) -> Tables:
    """Return the tables after one commit, without modifying `tables`."""
    after = dict(tables)
    fresh: set[str] = set()
    for table, key, record in writes:
        if table not in fresh:
            fresh.add(table)
            after[table] = dict(after.get(table, {}))
        if record is None:
            after[table].pop(key, None)
        else:
            after[table][key] = record
    return after


def takes(cast: Cast, site: DirectorySite, event: Any, prepared: Directory | None = None) -> Step:
    """Apply one event to a copy of the directory, and check the step's properties.

    Without pipelining, the writes are committed and the outputs released immediately.
    """
    machine = site.machine
    assert machine is not None
    before = prepared or machine
    if type(event) is Heartbeat:
        before = _since_long(before, event)
    after = before.copy()
    ready = after.step(event, NOW)
    properties.after_directory_step(before, after, event, ready)
    if site.deposed:
        if ready.persist:
            # The commit is refused because the term has ended, so no output is sent.
            return Step(NOBODY, (), False)
        return Step(
            DirectorySite(after, site.tables, (), True, site.patience - (type(event) is not Tick)),
            (ready,),
            False,
        )
    if cast.file.pipelined:
        held = (*site.held, ready) if ready.persist or ready.send or ready.reply else site.held
        return Step(DirectorySite(after, site.tables, held), (), bool(ready.persist))
    tables = written(site.tables, ready.persist) if ready.persist else site.tables
    properties.durable_before_said(after, tables, (ready,))
    return Step(DirectorySite(after, tables), (ready,), bool(ready.persist))


def _since_long(machine: Directory, event: Heartbeat) -> Directory:
    """Return a directory that last heard from the heartbeat's node one repair interval ago.

    An order that the node has not acknowledged by this heartbeat then counts as lost.
    """
    link = machine.state.links.get(event.node)
    if link is None:
        return machine
    later = machine.copy()
    later.state.links[event.node] = evolve(
        link, seen_at=machine.state.meta.clock_ms - machine.config.repair_ms
    )
    return later


def flushed(cast: Cast, site: DirectorySite) -> Step:
    """Commit the writes of all held steps, and release their outputs in order."""
    writes = tuple([write for ready in site.held for write in ready.persist])
    tables = written(site.tables, writes)
    assert site.machine is not None
    properties.durable_before_said(site.machine, tables, site.held)
    return Step(DirectorySite(site.machine, tables), site.held, False)


def born(cast: Cast) -> DirectorySite:
    """Return a directory in its first term, with an empty metadata store."""
    machine = Directory(cast.directory_config, Directory.blank("world"))
    tables = written({}, machine.start(NOW).persist)
    return DirectorySite(machine, tables)


def restored(cast: Cast) -> DirectorySite:
    """Return a directory that replaces one whose metadata was lost. Nodes and stores survive."""
    machine = Directory(cast.directory_config, Directory.blank("world"))
    return DirectorySite(machine, written({}, machine.restore(NOW, restoration.beyond(1)).persist))


def crashed(site: DirectorySite, *, committed: bool) -> DirectorySite:
    """Return the directory after its process has crashed.

    `committed` chooses whether a commit in flight reached the metadata store. The other
    participants cannot tell.
    """
    tables = site.tables
    if committed and site.held:
        tables = written(tables, tuple([write for ready in site.held for write in ready.persist]))
    ordered = {
        table: {key: rows[key] for key in sorted(rows)} for table, rows in sorted(tables.items())
    }
    return DirectorySite(None, ordered, asleep=Directory.load(ordered))


def restarted(cast: Cast, site: DirectorySite) -> Step:
    """Start a new term from the durable tables."""
    state = Directory.load(site.tables)
    before = state.copy()
    machine = Directory(cast.directory_config, state)
    ready = machine.start(NOW)
    properties.after_restart(before, machine)
    return Step(DirectorySite(machine, written(site.tables, ready.persist)), (ready,), True)


def deposed(site: DirectorySite) -> DirectorySite:
    return DirectorySite(site.machine, site.tables, (), True, PATIENCE)


def moves(cast: Cast, site: DirectorySite) -> Iterator[Move]:
    """Yield the directory's internal actions: a commit, a plain tick, and one tick per timer."""
    machine = site.machine
    if machine is None:
        return
    if site.held:
        yield Move(("commit",), FREE, lambda: flushed(cast, site))
    if machine.state.halted:
        return
    yield Move(("tick",), FREE, lambda: takes(cast, site, Tick()))
    state = machine.state
    for session in state.session_due:
        yield _due(
            cast,
            site,
            ("session over", session),
            "expire",
            partial(_session_due, session),
            "session",
            session,
        )
    for name in state.node_due:
        at = cast.node_at[name]
        yield _due(cast, site, ("lease over", name), "lapse", partial(_lease_due, name), "node", at)
    for copy_id, group in sorted(
        [one for copies in state.timed.values() for one in copies.items()]
    ):
        copy = copy_in(state.copies[group], copy_id)
        if copy is None or copy.due <= state.meta.clock_ms:
            continue
        if copy.absent:
            label, when = ("absent too long", str(copy_id)), QUIET
        elif copy.role is Role.INCOMING:
            label, when = ("deadline", str(copy_id)), QUIET
        else:
            label, when = ("grace over", str(copy_id)), FREE
        yield _due(cast, site, label, when, partial(_copy_due, group, copy_id))
    for session in state.deferred:
        yield _due(cast, site, ("wait over", session), FREE, partial(_wait_due, session))
    if cast.stores:
        yield _due(cast, site, ("repair",), BEAT, _repair_due, "repair")
        yield _due(cast, site, ("scan",), BEAT, _scan_due, "scan")


def _due(
    cast: Cast,
    site: DirectorySite,
    label: tuple[Any, ...],
    when: str,
    change: Callable[[DirectoryState], None],
    about: str = "",
    who: int = -1,
) -> Move:
    def take() -> Step:
        assert site.machine is not None
        later = site.machine.copy()
        change(later.state)
        return takes(cast, site, Tick(), later)

    return Move(("due", *label), when, take, about, who)


def _session_due(session: SessionId, state: DirectoryState) -> None:
    state.session_due[session] = state.meta.clock_ms


def _wait_due(session: SessionId, state: DirectoryState) -> None:
    state.deferred[session] = evolve(state.deferred[session], due=state.meta.clock_ms)


def _lease_due(node: NodeName, state: DirectoryState) -> None:
    state.node_due[node] = state.meta.clock_ms


def _copy_due(group: GroupId, copy_id: CopyId, state: DirectoryState) -> None:
    """Make a copy's deadline expire now.

    The Tick that follows changes the copy, so no stored state keeps this timestamp.
    """
    state.copies[group] = tuple(
        [
            evolve(copy, due=state.meta.clock_ms) if copy.id == copy_id else copy
            for copy in state.copies[group]
        ]
    )
    settle(state, group)


def _repair_due(state: DirectoryState) -> None:
    state.repair_at = state.meta.clock_ms


def _scan_due(state: DirectoryState) -> None:
    _repair_due(state)
    for name, note in list(state.scans.items()):
        state.scans[name] = evolve(note, due=state.meta.clock_ms)
