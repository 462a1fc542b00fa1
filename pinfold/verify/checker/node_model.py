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
from pinfold.core.node.state import NO_SPEC, CopyJob, NodeState, ReleaseRetry
from pinfold.core.plain import pack
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.verify.checker import properties, storage_model
from pinfold.verify.checker.keys import Key, node_key
from pinfold.verify.checker.participants import NOW, Participants
from pinfold.verify.checker.storage_model import (
    CORRUPTED,
    DIRTY,
    Cells,
    clear_cells,
    compute_manifest,
    file_cells,
    fill_cells,
    instance_cells,
    read_cells,
)

ANY_TIME: Final = "free"
"""The trigger condition of an action that can run at any time, without using a fault budget."""
WHEN_IDLE: Final = "quiet"
"""The trigger condition of an action that normally runs only when nothing is in flight.

At any other time, the action uses the budget of the fault `early`.
"""
FOR_REPAIR: Final = "beat"
"""The trigger condition of a heartbeat, inventory or scan that corrects an inconsistency.

Such an action normally runs only when nothing is in flight and something needs repair. At any other
time, it uses the budget of the fault `beat`.
"""


@define
class NodeModel:
    """One state of a node process and its storage. Treat it as immutable.

    `machine` is None while the process is down. `had_io_fault` means that an injected fault hit
    this node's storage I/O, so copies may have been lost.
    """

    index: int
    boot: int
    machine: Node | None
    operations: tuple[Transfer, ...]
    cells: Cells
    files: Files
    had_io_fault: bool = False

    @property
    def key(self) -> Key:
        return (
            self.index,
            self.boot,
            None if self.machine is None else node_key(self.machine.state),
            tuple([_operation_key(operation) for operation in self.operations]),
            tuple(sorted(self.cells.items())),
            tuple(
                sorted(
                    [(place, *copy, *contents) for (place, copy), contents in self.files.items()]
                )
            ),
            self.had_io_fault,
        )


def _operation_key(operation: Transfer) -> Key:
    if isinstance(operation, effects.ReleaseInstance | effects.ListStore):
        return (type(operation).__name__, *pack(operation))
    return (type(operation).__name__, *pack(evolve(operation, spec=NO_SPEC)))


@define
class NodeResult:
    """A node after one step. `store` is the contents of the shared stores after that step."""

    model: NodeModel
    store: Cells
    ready: Ready


@define
class NodeAction:
    """A step that a node can take without receiving a message.

    `dead_client` is the index of a client that must have died first, or -1.
    """

    label: tuple[Any, ...]
    trigger: str
    execute: Callable[[], NodeResult]
    dead_client: int = -1
    cached_step: Any = None
    """The cached `step_cache.NodeStep`, or None until the action is first executed."""


def step_node(participants: Participants, model: NodeModel, store: Cells, event: Any) -> NodeResult:
    """Apply one event to a copy of the node, and check the step's properties."""
    machine = model.machine
    assert machine is not None
    after = machine.copy()
    ready = after.step(event, NOW)
    properties.check_node_step(machine, after, event, ready)
    cells = apply_io_start(model.cells, ready.transfer)
    next_model = NodeModel(
        model.index,
        model.boot,
        after,
        (*model.operations, *ready.transfer),
        cells,
        model.files,
        model.had_io_fault,
    )
    properties.check_stored_data(next_model.machine, next_model.cells, next_model.had_io_fault)
    return NodeResult(next_model, store, ready)


def node_actions(
    participants: Participants, model: NodeModel, store: Cells
) -> Iterator[NodeAction]:
    """Yield the node's internal actions: I/O completions, timers, reader exits, crashes, restarts.

    Each action's label is available without executing the action.
    """
    if model.machine is None:
        if participants.file.restarts:
            yield from _restart_actions(participants, model, store)
        return
    name = participants.nodes[model.index]
    for index, operation in enumerate(model.operations):
        yield from _completion_actions(participants, model, store, index, operation)
    yield from _timer_actions(participants, model, store)
    owners = {guard.owner for guard in model.machine.state.guards.values()}
    for client_index, client in enumerate(participants.clients):
        owner = f"process:{client}"
        if owner in owners:
            label = ("exit", name, client)
            yield NodeAction(
                label,
                ANY_TIME,
                partial(step_node, participants, model, store, events.ProcessExited(owner)),
                client_index,
            )
    if model.machine.state.fenced:
        yield NodeAction(("ends", name), ANY_TIME, lambda: crash_node(model, store, io_lands=False))
    if participants.file.budget("crash_node"):
        yield NodeAction(
            ("crash", name), "crash_node", lambda: crash_node(model, store, io_lands=False)
        )
        late = crash_node(model, store, io_lands=True)
        if (late.model.files, late.store) != (model.files, store):
            yield NodeAction(
                ("crash", name, "its last byte work lands"), "crash_node", lambda: late
            )
        if model.machine.state.links[0].registered:
            yield NodeAction(("ends", name), "crash_node", lambda: _stop_node(model, store))


def make_unstarted_node(participants: Participants, index: int) -> NodeModel:
    """Return a node that has never been started."""
    return NodeModel(index, 0, None, (), {}, {})


def start_node(participants: Participants, model: NodeModel, store: Cells) -> NodeResult:
    """Boot a node: deliver the files found on its disk, then a Tick that registers it."""
    boot = model.boot + 1
    config = participants.node_configs[model.index]
    booted = NodeModel(
        model.index,
        boot,
        Node(config, f"{config.name}-{boot}"),
        (),
        model.cells,
        model.files,
        model.had_io_fault,
    )
    for (place, copy), (group, manifest) in sorted(model.files.items()):
        event = events.InstanceFound(copy, participants.specs[group], manifest, Tier[place])
        booted = step_node(participants, booted, store, event).model
    return step_node(participants, booted, store, events.Tick())


def _restart_actions(
    participants: Participants, model: NodeModel, store: Cells
) -> Iterator[NodeAction]:
    yield NodeAction(
        ("restart", participants.nodes[model.index]),
        ANY_TIME,
        lambda: start_node(participants, model, store),
    )


def crash_node(model: NodeModel, store: Cells, *, io_lands: bool) -> NodeResult:
    """Return the node after a crash, which loses everything volatile.

    `io_lands` chooses whether I/O in flight on files and shared stores still takes effect.
    """
    cells, files = model.cells, model.files
    if io_lands:
        for operation in model.operations:
            cells, files, store = apply_orphaned_io(operation, cells, files, store)
    kept = {(place, copy.revision, copy.ordinal) for place, copy in files}
    cells = {cell: value for cell, value in cells.items() if cell[:3] in kept}
    return NodeResult(
        NodeModel(model.index, model.boot, None, (), cells, files, model.had_io_fault),
        store,
        effects.NOTHING,
    )


def _stop_node(model: NodeModel, store: Cells) -> NodeResult:
    """Stop the node as `crash_node` does, but send a final message to the directory."""
    assert model.machine is not None
    return evolve(crash_node(model, store, io_lands=False), ready=model.machine.end(NOW))


def _completion_actions(
    participants: Participants, model: NodeModel, store: Cells, index: int, operation: Transfer
) -> Iterator[NodeAction]:
    name = participants.nodes[model.index]
    kind = type(operation).__name__
    variants = [("", ANY_TIME)]
    if participants.file.budget("fail"):
        variants.append(("fails", "fail"))
    if participants.file.budget("rot") and isinstance(
        operation, effects.StoreBlocks | effects.LoadBlocks
    ):
        variants.append(("rots", "rot"))
    for failure, trigger in variants:
        label = ("work", name, kind, operation.job, failure)
        yield NodeAction(
            label,
            trigger,
            partial(_deliver_completion, participants, model, store, index, operation, failure),
        )


def _describe_sought_objects(
    participants: Participants, operation: ListStore, store: Cells
) -> tuple[InventoryEntry, ...]:
    """Return inventory entries for the requested objects that are complete in the shared store.

    An object's group is derived from its block checksums (see `Participants.block_checksums`).
    """
    entries = []
    for copy in operation.sought:
        values = read_cells(store, file_cells(store, operation.store, copy)) or ()
        spec = participants.specs[values[0] // 1_000 - 1] if values else None
        if spec is not None and len(values) == len(spec.sizes):
            manifest = compute_manifest(spec, values)
            entries.append(
                InventoryEntry(
                    copy, Condition.VERIFIED, manifest, Tier.REMOTE_SSD, len(values), spec
                )
            )
    return tuple(entries)


def _deliver_completion(
    participants: Participants,
    model: NodeModel,
    store: Cells,
    index: int,
    operation: Transfer,
    failure: str,
) -> NodeResult:
    done = complete_io(
        operation,
        failure,
        model.cells,
        model.files,
        store,
        participants.group_index,
        model.had_io_fault,
    )
    if isinstance(operation, ListStore) and isinstance(done.event, events.StoreListed):
        done.event = evolve(
            done.event, found=_describe_sought_objects(participants, operation, store)
        )
    operations = (*model.operations[:index], *model.operations[index + 1 :])
    had_io_fault = model.had_io_fault or failure != ""
    before = NodeModel(
        model.index, model.boot, model.machine, operations, done.cells, done.files, had_io_fault
    )
    return step_node(participants, before, done.store, done.event)


def _timer_actions(
    participants: Participants, model: NodeModel, store: Cells
) -> Iterator[NodeAction]:
    """Yield one action per timer, which makes only that timer due and sends the node a Tick."""
    name = participants.nodes[model.index]
    machine = model.machine
    assert machine is not None
    state = machine.state
    if state.fenced:
        return

    def make_timer_action(label: tuple[Any, ...], trigger: str, expire_timer: Any) -> NodeAction:
        def fire_timer() -> NodeResult:
            advanced = machine.copy()
            expire_timer(advanced.state)
            woken = NodeModel(
                model.index,
                model.boot,
                advanced,
                model.operations,
                model.cells,
                model.files,
                model.had_io_fault,
            )
            return step_node(participants, woken, store, events.Tick())

        return NodeAction(("due", name, *label), trigger, fire_timer)

    link = state.links[0]
    if not link.registered:
        yield make_timer_action(
            ("register",),
            WHEN_IDLE,
            lambda node_state: node_state.links.update({0: evolve(link, register_at=NOW)}),
        )
    else:
        yield make_timer_action(
            ("heartbeat",),
            FOR_REPAIR,
            lambda node_state: node_state.links.update({0: evolve(link, heartbeat_at=NOW)}),
        )
        yield make_timer_action(
            ("inventory",),
            FOR_REPAIR,
            lambda node_state: node_state.links.update({0: evolve(link, inventory_at=NOW)}),
        )
    for copy, job in state.jobs.items():
        yield make_timer_action(
            ("deadline", str(copy)), WHEN_IDLE, partial(_replace_job, evolve(job, deadline=NOW))
        )
        if job.retry_at > NOW:
            yield make_timer_action(
                ("ask again", str(copy)),
                WHEN_IDLE,
                partial(_replace_job, evolve(job, retry_at=NOW)),
            )
    for key, unreleased in state.release_retries.items():
        if not any(
            isinstance(operation, effects.ReleaseInstance) and operation.instance.copy == key[0]
            for operation in model.operations
        ):
            yield make_timer_action(
                ("release again", str(key[0])),
                WHEN_IDLE,
                partial(_replace_unreleased, key, evolve(unreleased, at=NOW)),
            )


def _replace_job(job: CopyJob, state: NodeState) -> None:
    state.jobs[job.copy] = job


def _replace_unreleased(
    key: tuple[CopyId, Tier], unreleased: ReleaseRetry, state: NodeState
) -> None:
    state.release_retries[key] = unreleased


Files = dict[tuple[str, CopyId], tuple[int, bytes]]
"""Complete files in tiers that survive a restart: `(tier, copy)` -> `(group, manifest)`."""

DURABLE_TIER = Tier.SSD


@define
class IoResult:
    """The completion event of a storage operation, and the storage contents after it."""

    event: events.Completion
    cells: Cells
    files: Files
    store: Cells


def apply_io_start(cells: Cells, operations: Iterable[Transfer]) -> Cells:
    """Return the tiers' contents after the given storage operations have started.

    A write sets its blocks to `DIRTY`, and a release removes its blocks.
    """
    for operation in operations:
        if isinstance(operation, StoreBlocks):
            target_cells = instance_cells(operation.instance, len(operation.spec.sizes))
            cells = fill_cells(cells, [target_cells[block] for block in operation.blocks], DIRTY)
        elif isinstance(operation, CloneInstance) and not operation.target.place:
            cells = fill_cells(
                cells, instance_cells(operation.target, len(operation.spec.sizes)), DIRTY
            )
        elif isinstance(operation, ReleaseInstance) and operation.instance.slots:
            cells = clear_cells(cells, instance_cells(operation.instance, 0))
    return cells


def complete_io(
    operation: Transfer,
    failure: str,
    cells: Cells,
    files: Files,
    store: Cells,
    group_at: Mapping[GroupId, int],
    had_io_fault: bool,
) -> IoResult:
    """Complete a storage operation. `failure` is "" (success), "fails" or "rots" (corruption)."""
    copy = NO_COPY
    if isinstance(operation, CloneInstance):
        copy = operation.target.copy
    elif not isinstance(operation, ListStore):
        copy = operation.instance.copy
    if failure == "fails":
        return IoResult(events.WorkFailed(operation.job, copy, Reason.FAILED), cells, files, store)
    if isinstance(operation, StoreBlocks):
        target_cells = instance_cells(operation.instance, len(operation.spec.sizes))
        after = dict(cells)
        for block, checksum in zip(operation.blocks, operation.checksums, strict=True):
            after[target_cells[block]] = CORRUPTED if failure else checksum
        return IoResult(events.BlocksStored(operation.job, copy), after, files, store)
    if isinstance(operation, VerifyInstance):
        return _complete_verify(operation, cells, files, store, group_at)
    if isinstance(operation, LoadBlocks):
        return _complete_load(operation, failure, cells, files, store, had_io_fault)
    if isinstance(operation, CloneInstance):
        return _complete_clone(operation, cells, files, store, group_at, had_io_fault)
    if isinstance(operation, ReleaseInstance):
        return _complete_release(operation, cells, files, store)
    assert isinstance(operation, ListStore)
    objects = sorted(
        {
            CopyId(0, revision, ordinal)
            for place, revision, ordinal, _ in store
            if place == operation.store
        }
    )
    return IoResult(
        events.StoreListed(operation.job, operation.store, tuple(objects)), cells, files, store
    )


def _publish_file(files: Files, instance: Instance, group: int, manifest: bytes) -> Files:
    if instance.tier is not DURABLE_TIER:
        return files
    return {**files, (instance.tier.name, instance.copy): (group, manifest)}


def _complete_verify(
    operation: VerifyInstance,
    cells: Cells,
    files: Files,
    store: Cells,
    group_at: Mapping[GroupId, int],
) -> IoResult:
    values = read_cells(cells, instance_cells(operation.instance, len(operation.spec.sizes)))
    copy = operation.instance.copy
    if (
        values is None
        or storage_model.compute_manifest(operation.spec, values) != operation.manifest
    ):
        return IoResult(events.WorkFailed(operation.job, copy, Reason.CORRUPT), cells, files, store)
    files = _publish_file(
        files, operation.instance, group_at[operation.spec.group], operation.manifest
    )
    return IoResult(
        events.InstanceVerified(operation.job, copy, operation.manifest), cells, files, store
    )


def _complete_load(
    operation: LoadBlocks,
    failure: str,
    cells: Cells,
    files: Files,
    store: Cells,
    had_io_fault: bool,
) -> IoResult:
    source_cells = instance_cells(operation.instance, len(operation.spec.sizes))
    wanted = [source_cells[block] for block in operation.blocks]
    if failure:
        cells = fill_cells(cells, wanted, CORRUPTED)
    values = read_cells(cells, wanted)
    if values is None or (DIRTY in values and not had_io_fault):
        raise InvariantViolation("USE-1", f"{operation.instance.copy} was freed during a read")
    return IoResult(
        events.BlocksLoaded(operation.job, operation.instance.copy, values), cells, files, store
    )


def _complete_clone(
    operation: CloneInstance,
    cells: Cells,
    files: Files,
    store: Cells,
    group_at: Mapping[GroupId, int],
    had_io_fault: bool,
) -> IoResult:
    blocks = len(operation.spec.sizes)
    copy = operation.target.copy
    values = read_cells(
        store if operation.source.place else cells, instance_cells(operation.source, blocks)
    )
    if values is None:
        if not operation.source.place and not had_io_fault:
            raise InvariantViolation("USE-1", f"{operation.source.copy} was freed during a clone")
        return IoResult(events.WorkFailed(operation.job, copy, Reason.LOST), cells, files, store)
    cells, store = _write_clone_target(operation, values, cells, store)
    if storage_model.compute_manifest(operation.spec, values) != operation.manifest:
        return IoResult(events.WorkFailed(operation.job, copy, Reason.CORRUPT), cells, files, store)
    if not operation.target.place:
        files = _publish_file(
            files, operation.target, group_at[operation.spec.group], operation.manifest
        )
    return IoResult(
        events.InstanceCloned(operation.job, copy, operation.manifest), cells, files, store
    )


def _write_clone_target(
    operation: CloneInstance, values: tuple[int, ...], cells: Cells, store: Cells
) -> tuple[Cells, Cells]:
    target_cells = instance_cells(operation.target, len(values))
    after = dict(store if operation.target.place else cells)
    after.update(zip(target_cells, values, strict=True))
    return (cells, after) if operation.target.place else (after, store)


def _complete_release(
    operation: ReleaseInstance, cells: Cells, files: Files, store: Cells
) -> IoResult:
    instance = operation.instance
    copy = instance.copy
    if instance.place:
        store = clear_cells(store, file_cells(store, str(instance.place), copy))
    elif instance.slots:
        cells = clear_cells(cells, instance_cells(instance, 0))
    else:
        cells = clear_cells(cells, file_cells(cells, instance.tier.name, copy))
        files = {
            key: contents for key, contents in files.items() if key != (instance.tier.name, copy)
        }
    return IoResult(events.InstanceReleased(operation.job, copy), cells, files, store)


def apply_orphaned_io(
    operation: Transfer, cells: Cells, files: Files, store: Cells
) -> tuple[Cells, Files, Cells]:
    """Apply I/O that can take effect after its process died: an upload, or a file's deletion."""
    if isinstance(operation, ReleaseInstance) and not operation.instance.slots:
        done = _complete_release(operation, cells, files, store)
        return done.cells, done.files, done.store
    if isinstance(operation, CloneInstance) and operation.target.place:
        values = read_cells(cells, instance_cells(operation.source, len(operation.spec.sizes)))
        if values is not None:
            return cells, files, _write_clone_target(operation, values, cells, store)[1]
    return cells, files, store
