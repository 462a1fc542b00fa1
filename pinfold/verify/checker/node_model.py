"""A node in a world: the real state machine, its pending storage I/O and its tiers' contents."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from typing import Any, Final

from attrs import define

from pinfold.core import effects, events
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, GroupId, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NO_SPEC, CopyJob, NodeState, Unreleased
from pinfold.core.plain import pack
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.verify.checker import properties, storage_model
from pinfold.verify.checker.keys import Key, node_key
from pinfold.verify.checker.participants import NOW, Cast
from pinfold.verify.checker.storage_model import (
    ROTTEN,
    SOILED,
    Cells,
    cells_of,
    cells_of_file,
    found,
    manifest_of,
    put,
    without,
)

FREE: Final = "free"
"""The trigger of an action that can run at any time, without using a fault budget."""
QUIET: Final = "quiet"
"""The trigger of an action that runs when nothing is in flight, or earlier as an `early` fault."""
BEAT: Final = "beat"
"""The trigger of an action that runs when nothing is in flight and something needs repair.

At any other time, the action counts as a `beat` fault.
"""


@define
class NodeSite:
    """One state of a node process and its storage. Treat it as immutable.

    `machine` is None while the process is down. `had_io_fault` means that an injected fault hit
    this node's storage I/O, so copies may have been lost.
    """

    at: int
    boot: int
    machine: Node | None
    works: tuple[Transfer, ...]
    cells: Cells
    files: Files
    injured: bool = False

    @property
    def key(self) -> Key:
        return (
            self.at,
            self.boot,
            None if self.machine is None else node_key(self.machine.state),
            tuple([_work_key(work) for work in self.works]),
            tuple(sorted(self.cells.items())),
            tuple(sorted([(place, *copy, *what) for (place, copy), what in self.files.items()])),
            self.injured,
        )


def _work_key(work: Transfer) -> Key:
    if isinstance(work, effects.ReleaseInstance | effects.ListStore):
        return (type(work).__name__, *pack(work))
    return (type(work).__name__, *pack(evolve(work, spec=NO_SPEC)))


@define
class Step:
    """A node after one step. `store` holds the contents of the shared stores after that step."""

    site: NodeSite
    store: Cells
    ready: Ready


@define
class Move:
    """A step that a node can take without receiving a message.

    `dead_client` is the index of a client that must have died first, or -1.
    """

    label: tuple[Any, ...]
    when: str
    take: Callable[[], Step]
    who: int = -1
    done: Any = None
    """The cached `step_cache.NodeStep`, or None until the action is first executed."""


def takes(cast: Cast, site: NodeSite, store: Cells, event: Any) -> Step:
    """Apply one event to a copy of the node, and check the step's properties."""
    machine = site.machine
    assert machine is not None
    after = machine.copy()
    ready = after.step(event, NOW)
    properties.after_node_step(machine, after, event, ready)
    cells = begun(site.cells, ready.transfer)
    next_site = NodeSite(
        site.at, site.boot, after, (*site.works, *ready.transfer), cells, site.files, site.injured
    )
    properties.bytes_are_there(next_site.machine, next_site.cells, next_site.injured)
    return Step(next_site, store, ready)


def moves(cast: Cast, site: NodeSite, store: Cells) -> Iterator[Move]:
    """Yield the node's internal actions: I/O completions, timers, reader exits, crashes, restarts.

    Each action's label is available without executing the action.
    """
    if site.machine is None:
        if cast.file.restarts:
            yield from _restart(cast, site, store)
        return
    name = cast.nodes[site.at]
    for at, work in enumerate(site.works):
        yield from _completions(cast, site, store, at, work)
    yield from _timers(cast, site, store)
    owners = {guard.owner for guard in site.machine.state.guards.values()}
    for who, client in enumerate(cast.clients):
        owner = f"process:{client}"
        if owner in owners:
            label = ("exit", name, client)
            yield Move(
                label, FREE, partial(takes, cast, site, store, events.ProcessExited(owner)), who
            )
    if site.machine.state.fenced:
        yield Move(("ends", name), FREE, lambda: crashed(site, store, done=False))
    if cast.file.budget("crash_node"):
        yield Move(("crash", name), "crash_node", lambda: crashed(site, store, done=False))
        late = crashed(site, store, done=True)
        if (late.site.files, late.store) != (site.files, store):
            yield Move(("crash", name, "its last byte work lands"), "crash_node", lambda: late)
        if site.machine.state.links[0].registered:
            yield Move(("ends", name), "crash_node", lambda: _ended(site, store))


def first(cast: Cast, at: int) -> NodeSite:
    """Return a node that has never been started."""
    return NodeSite(at, 0, None, (), {}, {})


def start(cast: Cast, site: NodeSite, store: Cells) -> Step:
    """Boot a node: deliver the files found on its disk, then a Tick that registers it."""
    boot = site.boot + 1
    config = cast.node_configs[site.at]
    born = NodeSite(
        site.at,
        boot,
        Node(config, f"{config.name}-{boot}"),
        (),
        site.cells,
        site.files,
        site.injured,
    )
    for (place, copy), (group, manifest) in sorted(site.files.items()):
        found = events.InstanceFound(copy, cast.specs[group], manifest, Tier[place])
        born = takes(cast, born, store, found).site
    return takes(cast, born, store, events.Tick())


def _restart(cast: Cast, site: NodeSite, store: Cells) -> Iterator[Move]:
    yield Move(("restart", cast.nodes[site.at]), FREE, lambda: start(cast, site, store))


def crashed(site: NodeSite, store: Cells, *, done: bool) -> Step:
    """Return the node after a crash, which loses everything volatile.

    `io_lands` chooses whether I/O in flight on files and shared stores still takes effect.
    """
    cells, files = site.cells, site.files
    if done:
        for work in site.works:
            cells, files, store = landed(work, cells, files, store)
    kept = {(place, copy.revision, copy.ordinal) for place, copy in files}
    cells = {cell: value for cell, value in cells.items() if cell[:3] in kept}
    return Step(
        NodeSite(site.at, site.boot, None, (), cells, files, site.injured), store, effects.NOTHING
    )


def _ended(site: NodeSite, store: Cells) -> Step:
    """Stop the node as `crash_node` does, but send a final message to the directory."""
    assert site.machine is not None
    return evolve(crashed(site, store, done=False), ready=site.machine.end(NOW))


def _completions(
    cast: Cast, site: NodeSite, store: Cells, at: int, work: Transfer
) -> Iterator[Move]:
    name = cast.nodes[site.at]
    kind = type(work).__name__
    ways = [("", FREE)]
    if cast.file.budget("fail"):
        ways.append(("fails", "fail"))
    if cast.file.budget("rot") and isinstance(work, effects.StoreBlocks | effects.LoadBlocks):
        ways.append(("rots", "rot"))
    for way, when in ways:
        label = ("work", name, kind, work.job, way)
        yield Move(label, when, partial(_finish, cast, site, store, at, work, way))


def _whole(cast: Cast, work: ListStore, store: Cells) -> tuple[InventoryEntry, ...]:
    """Return the inventory entries of the sought objects that are complete in the shared store.

    An object's group is derived from its block checksums (see `Participants.block_checksums`).
    """
    told = []
    for copy in work.sought:
        values = found(store, cells_of_file(store, work.store, copy)) or ()
        spec = cast.specs[values[0] // 1_000 - 1] if values else None
        if spec is not None and len(values) == len(spec.sizes):
            manifest = manifest_of(spec, values)
            told.append(
                InventoryEntry(
                    copy, Condition.VERIFIED, manifest, Tier.REMOTE_SSD, len(values), spec
                )
            )
    return tuple(told)


def _finish(cast: Cast, site: NodeSite, store: Cells, at: int, work: Transfer, way: str) -> Step:
    done = finish(work, way, site.cells, site.files, store, cast.group_at, site.injured)
    if isinstance(work, ListStore) and isinstance(done.event, events.StoreListed):
        done.event = evolve(done.event, found=_whole(cast, work, store))
    works = (*site.works[:at], *site.works[at + 1 :])
    injured = site.injured or way != ""
    before = NodeSite(site.at, site.boot, site.machine, works, done.cells, done.files, injured)
    return takes(cast, before, done.store, done.event)


def _timers(cast: Cast, site: NodeSite, store: Cells) -> Iterator[Move]:
    """Yield one action per timer, which makes only that timer due and sends the node a Tick."""
    name = cast.nodes[site.at]
    machine = site.machine
    assert machine is not None
    state = machine.state
    if state.fenced:
        return

    def due(label: tuple[Any, ...], when: str, change: Any) -> Move:
        def take() -> Step:
            later = machine.copy()
            change(later.state)
            woken = NodeSite(
                site.at, site.boot, later, site.works, site.cells, site.files, site.injured
            )
            return takes(cast, woken, store, events.Tick())

        return Move(("due", name, *label), when, take)

    link = state.links[0]
    if not link.registered:
        yield due(
            ("register",), QUIET, lambda s: s.links.update({0: evolve(link, register_at=NOW)})
        )
    else:
        yield due(
            ("heartbeat",), BEAT, lambda s: s.links.update({0: evolve(link, heartbeat_at=NOW)})
        )
        yield due(
            ("inventory",), BEAT, lambda s: s.links.update({0: evolve(link, inventory_at=NOW)})
        )
    for copy, job in state.jobs.items():
        yield due(("deadline", str(copy)), QUIET, partial(_job_due, evolve(job, deadline=NOW)))
        if job.ask_at > NOW:
            yield due(("ask again", str(copy)), QUIET, partial(_job_due, evolve(job, ask_at=NOW)))
    for key, unreleased in state.unreleased.items():
        if not any(
            isinstance(w, effects.ReleaseInstance) and w.instance.copy == key[0] for w in site.works
        ):
            yield due(
                ("release again", str(key[0])),
                QUIET,
                partial(_release_due, key, evolve(unreleased, at=NOW)),
            )


def _job_due(job: CopyJob, state: NodeState) -> None:
    state.jobs[job.copy] = job


def _release_due(key: tuple[CopyId, Tier], unreleased: Unreleased, state: NodeState) -> None:
    state.unreleased[key] = unreleased


Files = dict[tuple[str, CopyId], tuple[int, bytes]]
"""Complete files in tiers that survive a restart: `(tier, copy)` -> `(group, manifest)`."""

LASTING = Tier.SSD


@define
class Done:
    """The completion event of a storage operation, and the storage contents after it."""

    event: events.Completion
    cells: Cells
    files: Files
    store: Cells


def begun(cells: Cells, works: Iterable[Transfer]) -> Cells:
    """Return the cells after the operations start: writes mark them dirty, releases clear them."""
    for work in works:
        if isinstance(work, StoreBlocks):
            where = cells_of(work.instance, len(work.spec.sizes))
            cells = put(cells, [where[block] for block in work.blocks], SOILED)
        elif isinstance(work, CloneInstance) and not work.target.place:
            cells = put(cells, cells_of(work.target, len(work.spec.sizes)), SOILED)
        elif isinstance(work, ReleaseInstance) and work.instance.slots:
            cells = without(cells, cells_of(work.instance, 0))
    return cells


def finish(
    work: Transfer,
    way: str,
    cells: Cells,
    files: Files,
    store: Cells,
    group_at: Mapping[GroupId, int],
    injured: bool,
) -> Done:
    """Complete a storage operation. `failure` is "" (success), "fails" or "rots" (corruption)."""
    copy = NO_COPY
    if isinstance(work, CloneInstance):
        copy = work.target.copy
    elif not isinstance(work, ListStore):
        copy = work.instance.copy
    if way == "fails":
        return Done(events.WorkFailed(work.job, copy, Reason.FAILED), cells, files, store)
    if isinstance(work, StoreBlocks):
        where = cells_of(work.instance, len(work.spec.sizes))
        after = dict(cells)
        for block, checksum in zip(work.blocks, work.checksums, strict=True):
            after[where[block]] = ROTTEN if way else checksum
        return Done(events.BlocksStored(work.job, copy), after, files, store)
    if isinstance(work, VerifyInstance):
        return _verified(work, cells, files, store, group_at)
    if isinstance(work, LoadBlocks):
        return _loaded(work, way, cells, files, store, injured)
    if isinstance(work, CloneInstance):
        return _cloned(work, cells, files, store, group_at, injured)
    if isinstance(work, ReleaseInstance):
        return _released(work, cells, files, store)
    assert isinstance(work, ListStore)
    objects = sorted(
        {
            CopyId(0, revision, ordinal)
            for place, revision, ordinal, _ in store
            if place == work.store
        }
    )
    return Done(events.StoreListed(work.job, work.store, tuple(objects)), cells, files, store)


def _publish(files: Files, instance: Instance, group: int, manifest: bytes) -> Files:
    if instance.tier is not LASTING:
        return files
    return {**files, (instance.tier.name, instance.copy): (group, manifest)}


def _verified(
    work: VerifyInstance, cells: Cells, files: Files, store: Cells, group_at: Mapping[GroupId, int]
) -> Done:
    values = found(cells, cells_of(work.instance, len(work.spec.sizes)))
    copy = work.instance.copy
    if values is None or storage_model.manifest_of(work.spec, values) != work.manifest:
        return Done(events.WorkFailed(work.job, copy, Reason.CORRUPT), cells, files, store)
    files = _publish(files, work.instance, group_at[work.spec.group], work.manifest)
    return Done(events.InstanceVerified(work.job, copy, work.manifest), cells, files, store)


def _loaded(
    work: LoadBlocks, way: str, cells: Cells, files: Files, store: Cells, injured: bool
) -> Done:
    where = cells_of(work.instance, len(work.spec.sizes))
    wanted = [where[block] for block in work.blocks]
    if way:
        cells = put(cells, wanted, ROTTEN)
    values = found(cells, wanted)
    if values is None or (SOILED in values and not injured):
        raise InvariantViolation("USE-1", f"{work.instance.copy} was freed during a read")
    return Done(events.BlocksLoaded(work.job, work.instance.copy, values), cells, files, store)


def _cloned(
    work: CloneInstance,
    cells: Cells,
    files: Files,
    store: Cells,
    group_at: Mapping[GroupId, int],
    injured: bool,
) -> Done:
    blocks = len(work.spec.sizes)
    copy = work.target.copy
    values = found(store if work.source.place else cells, cells_of(work.source, blocks))
    if values is None:
        if not work.source.place and not injured:
            raise InvariantViolation("USE-1", f"{work.source.copy} was freed during a clone")
        return Done(events.WorkFailed(work.job, copy, Reason.LOST), cells, files, store)
    cells, store = _copied(work, values, cells, store)
    if storage_model.manifest_of(work.spec, values) != work.manifest:
        return Done(events.WorkFailed(work.job, copy, Reason.CORRUPT), cells, files, store)
    if not work.target.place:
        files = _publish(files, work.target, group_at[work.spec.group], work.manifest)
    return Done(events.InstanceCloned(work.job, copy, work.manifest), cells, files, store)


def _copied(
    work: CloneInstance, values: tuple[int, ...], cells: Cells, store: Cells
) -> tuple[Cells, Cells]:
    where = cells_of(work.target, len(values))
    after = dict(store if work.target.place else cells)
    after.update(zip(where, values, strict=True))
    return (cells, after) if work.target.place else (after, store)


def _released(work: ReleaseInstance, cells: Cells, files: Files, store: Cells) -> Done:
    instance = work.instance
    copy = instance.copy
    if instance.place:
        store = without(store, cells_of_file(store, str(instance.place), copy))
    elif instance.slots:
        cells = without(cells, cells_of(instance, 0))
    else:
        cells = without(cells, cells_of_file(cells, instance.tier.name, copy))
        files = {key: what for key, what in files.items() if key != (instance.tier.name, copy)}
    return Done(events.InstanceReleased(work.job, copy), cells, files, store)


def landed(work: Transfer, cells: Cells, files: Files, store: Cells) -> tuple[Cells, Files, Cells]:
    """Apply I/O that can take effect after its process died: an upload, or a file's deletion."""
    if isinstance(work, ReleaseInstance) and not work.instance.slots:
        done = _released(work, cells, files, store)
        return done.cells, done.files, done.store
    if isinstance(work, CloneInstance) and work.target.place:
        values = found(cells, cells_of(work.source, len(work.spec.sizes)))
        if values is not None:
            return cells, files, _copied(work, values, cells, store)[1]
    return cells, files, store
