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
from pinfold.verify.checker.keys import Key, make_node_key
from pinfold.verify.checker.participants import NOW, Participants
from pinfold.verify.checker.storage_model import (
    CORRUPTED,
    DIRTY,
    StoredBlocks,
    compute_manifest,
    fill_blocks,
    list_block_addresses,
    list_file_block_addresses,
    read_block_checksums,
    remove_blocks,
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
    tier_data: StoredBlocks
    files: Files
    had_io_fault: bool = False

    @property
    def key(self) -> Key:
        return (
            self.index,
            self.boot,
            None if self.machine is None else make_node_key(self.machine.state),
            tuple([_make_operation_key(operation) for operation in self.operations]),
            tuple(sorted(self.tier_data.items())),
            tuple(
                sorted(
                    [(place, *copy, *contents) for (place, copy), contents in self.files.items()]
                )
            ),
            self.had_io_fault,
            # Snapshot numbers separate the parts of split inventories.
            self.machine
            and self.machine.config.inventory_part == 1
            and self.machine.state.links[0].snapshot,
        )


def _make_operation_key(operation: Transfer) -> Key:
    if isinstance(operation, effects.ReleaseInstance | effects.ListStore):
        return (type(operation).__name__, *pack(operation))
    return (type(operation).__name__, *pack(evolve(operation, spec=NO_SPEC)))


@define
class NodeResult:
    """A node after one step. `store` is the contents of the shared stores after that step."""

    model: NodeModel
    store: StoredBlocks
    ready: Ready


@define(eq=False)
class NodeAction:
    """A step that a node can take without receiving a message.

    `dead_client` is the index of a client that must have died first, or -1.
    """

    label: tuple[Any, ...]
    trigger: str
    execute: Callable[[], NodeResult]
    dead_client: int = -1


def step_node(
    participants: Participants, model: NodeModel, store: StoredBlocks, event: Any
) -> NodeResult:
    """Apply one event to a copy of the node, and check the step's properties."""
    machine = model.machine
    assert machine is not None
    after = machine.copy()
    ready = after.step(event, NOW)
    properties.check_node_step_invariants(machine, after, event, ready)
    tier_data = apply_io_start(model.tier_data, ready.transfer)
    next_model = NodeModel(
        model.index,
        model.boot,
        after,
        (*model.operations, *ready.transfer),
        tier_data,
        model.files,
        model.had_io_fault or type(event) is events.TierWithdrawn,
    )
    participants.expressions.check(
        "node", before=machine.state, state=after.state, model=next_model, event=event, ready=ready
    )
    properties.check_stored_data_matches_manifests(
        next_model.machine, next_model.tier_data, next_model.had_io_fault
    )
    return NodeResult(next_model, store, ready)


def iter_node_actions(
    participants: Participants, model: NodeModel, store: StoredBlocks
) -> Iterator[NodeAction]:
    """Yield the node's internal actions: I/O completions, timers, reader exits, crashes, restarts.

    Each action's label is available without executing the action.
    """
    name = participants.nodes[model.index]
    if model.machine is None:
        if participants.file.restarts:
            restart = partial(start_node, participants, model, store)
            yield NodeAction(("restart", name), ANY_TIME, restart)
        return
    for index, operation in enumerate(model.operations):
        yield from _iter_completion_actions(participants, model, store, index, operation)
    yield from _iter_timer_actions(participants, model, store)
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
        yield NodeAction(
            ("ends", name), ANY_TIME, lambda: crash_node(model, store, io_completes=False)
        )
    if participants.file.get_fault_budget("crash_node"):
        yield NodeAction(
            ("crash", name), "crash_node", lambda: crash_node(model, store, io_completes=False)
        )
        late = crash_node(model, store, io_completes=True)
        if (late.model.files, late.store) != (model.files, store):
            yield NodeAction(
                ("crash", name, "its last byte work lands"), "crash_node", lambda: late
            )
        if model.machine.state.links[0].registered:
            yield NodeAction(("ends", name), "crash_node", lambda: _stop_node(model, store))


def start_node(participants: Participants, model: NodeModel, store: StoredBlocks) -> NodeResult:
    """Boot a node: deliver the files found on its disk, then a Tick that registers it."""
    boot = model.boot + 1
    config, override = participants.node_configs[model.index], participants.expressions.override
    config = override(config.name, config, boot=boot)
    booted = evolve(model, boot=boot, machine=Node(config, f"{config.name}-{boot}"))
    for (place, copy), (group, manifest) in sorted(model.files.items()):
        event = events.InstanceFound(copy, participants.specs[group], manifest, Tier[place])
        for found in override("found", (event,)):
            booted = step_node(participants, booted, store, found).model
    return step_node(participants, booted, store, events.Tick())


def crash_node(model: NodeModel, store: StoredBlocks, *, io_completes: bool) -> NodeResult:
    """Return the node after a crash, which loses everything volatile.

    `io_completes` chooses whether I/O in flight on files and shared stores still takes effect.
    """
    tier_data, files = model.tier_data, model.files
    if io_completes:
        for operation in model.operations:
            tier_data, files, store = apply_orphaned_io(operation, tier_data, files, store)
    kept = {(place, copy.revision, copy.ordinal) for place, copy in files}
    tier_data = {address: value for address, value in tier_data.items() if address[:3] in kept}
    return NodeResult(
        NodeModel(model.index, model.boot, None, (), tier_data, files, model.had_io_fault),
        store,
        effects.NOTHING,
    )


def _stop_node(model: NodeModel, store: StoredBlocks) -> NodeResult:
    """Stop the node as `crash_node` does, but send a final message to the directory."""
    assert model.machine is not None
    return evolve(crash_node(model, store, io_completes=False), ready=model.machine.end(NOW))


def _iter_completion_actions(
    participants: Participants,
    model: NodeModel,
    store: StoredBlocks,
    index: int,
    operation: Transfer,
) -> Iterator[NodeAction]:
    name = participants.nodes[model.index]
    kind = type(operation).__name__
    variants = [("", ANY_TIME)]
    if participants.file.get_fault_budget("fail"):
        variants.append(("fails", "fail"))
    if participants.file.get_fault_budget("rot") and isinstance(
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


def _describe_requested_objects(
    participants: Participants, operation: ListStore, store: StoredBlocks
) -> tuple[InventoryEntry, ...]:
    """Return inventory entries for the requested objects that are complete in the shared store.

    An object's group is derived from its block checksums (see `Participants.block_checksums`).
    """
    entries = []
    for copy in operation.sought:
        values = (
            read_block_checksums(store, list_file_block_addresses(store, operation.store, copy))
            or ()
        )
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
    store: StoredBlocks,
    index: int,
    operation: Transfer,
    failure: str,
) -> NodeResult:
    done = complete_io(
        operation,
        failure,
        model.tier_data,
        model.files,
        store,
        participants.group_index,
        model.had_io_fault,
    )
    if isinstance(operation, ListStore) and isinstance(done.event, events.StoreListed):
        done.event = evolve(
            done.event, found=_describe_requested_objects(participants, operation, store)
        )
    operations = (*model.operations[:index], *model.operations[index + 1 :])
    had_io_fault = model.had_io_fault or failure != ""
    before = NodeModel(
        model.index, model.boot, model.machine, operations, done.tier_data, done.files, had_io_fault
    )
    event = participants.expressions.override("io", done.event, operation=operation)
    return step_node(participants, before, done.store, event)


def _iter_timer_actions(
    participants: Participants, model: NodeModel, store: StoredBlocks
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
            return step_node(participants, evolve(model, machine=advanced), store, events.Tick())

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
    yield make_timer_action(("scrub",), "scrub", _expire_scrub_timers)
    for copy, job in state.jobs.items():
        yield make_timer_action(
            ("deadline", str(copy)),
            WHEN_IDLE,
            partial(_set_transfer_job_in_state, evolve(job, deadline=NOW)),
        )
        if job.retry_at > NOW:
            yield make_timer_action(
                ("ask again", str(copy)),
                WHEN_IDLE,
                partial(_set_transfer_job_in_state, evolve(job, retry_at=NOW)),
            )
    for key, unreleased in state.release_retries.items():
        if not any(
            isinstance(operation, effects.ReleaseInstance) and operation.instance.copy == key[0]
            for operation in model.operations
        ):
            yield make_timer_action(
                ("release again", str(key[0])),
                WHEN_IDLE,
                partial(_set_release_retry_in_state, key, evolve(unreleased, at=NOW)),
            )


def _expire_scrub_timers(state: NodeState) -> None:
    state.scrub_at = state.scrub_read_at = NOW


def _set_transfer_job_in_state(job: CopyJob, state: NodeState) -> None:
    state.jobs[job.copy] = job


def _set_release_retry_in_state(
    key: tuple[CopyId, Tier], retry: ReleaseRetry, state: NodeState
) -> None:
    state.release_retries[key] = retry


Files = dict[tuple[str, CopyId], tuple[int, bytes]]
"""Complete files in tiers that survive a restart: `(tier, copy)` -> `(group, manifest)`."""

DURABLE_TIER = Tier.SSD


@define
class IoResult:
    """The completion event of a storage operation, and the storage contents after it."""

    event: events.Completion
    tier_data: StoredBlocks
    files: Files
    store: StoredBlocks


def apply_io_start(tier_data: StoredBlocks, operations: Iterable[Transfer]) -> StoredBlocks:
    """Return the tiers' contents after the given storage operations have started.

    A write sets its blocks to `DIRTY`, and a release removes its blocks.
    """
    for operation in operations:
        if isinstance(operation, StoreBlocks):
            target_addresses = list_block_addresses(operation.instance, len(operation.spec.sizes))
            tier_data = fill_blocks(
                tier_data, [target_addresses[block] for block in operation.blocks], DIRTY
            )
        elif isinstance(operation, CloneInstance) and not operation.target.place:
            tier_data = fill_blocks(
                tier_data, list_block_addresses(operation.target, len(operation.spec.sizes)), DIRTY
            )
        elif isinstance(operation, ReleaseInstance) and operation.instance.slots:
            tier_data = remove_blocks(tier_data, list_block_addresses(operation.instance, 0))
    return tier_data


def complete_io(
    operation: Transfer,
    failure: str,
    tier_data: StoredBlocks,
    files: Files,
    store: StoredBlocks,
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
        return IoResult(
            events.WorkFailed(operation.job, copy, Reason.FAILED), tier_data, files, store
        )
    if isinstance(operation, StoreBlocks):
        target_addresses = list_block_addresses(operation.instance, len(operation.spec.sizes))
        after = dict(tier_data)
        for block, checksum in zip(operation.blocks, operation.checksums, strict=True):
            after[target_addresses[block]] = CORRUPTED if failure else checksum
        return IoResult(events.BlocksStored(operation.job, copy), after, files, store)
    if isinstance(operation, VerifyInstance):
        return _complete_verify(operation, tier_data, files, store, group_at)
    if isinstance(operation, LoadBlocks):
        return _complete_load(operation, failure, tier_data, files, store, had_io_fault)
    if isinstance(operation, CloneInstance):
        return _complete_copy_between_tiers(
            operation, tier_data, files, store, group_at, had_io_fault
        )
    if isinstance(operation, ReleaseInstance):
        return _complete_release(operation, tier_data, files, store)
    assert isinstance(operation, ListStore)
    objects = sorted(
        {
            CopyId(0, revision, ordinal)
            for place, revision, ordinal, _ in store
            if place == operation.store
        }
    )
    return IoResult(
        events.StoreListed(operation.job, operation.store, tuple(objects)), tier_data, files, store
    )


def _publish_file(files: Files, instance: Instance, group: int, manifest: bytes) -> Files:
    if instance.tier is not DURABLE_TIER:
        return files
    return {**files, (instance.tier.name, instance.copy): (group, manifest)}


def _complete_verify(
    operation: VerifyInstance,
    tier_data: StoredBlocks,
    files: Files,
    store: StoredBlocks,
    group_at: Mapping[GroupId, int],
) -> IoResult:
    values = read_block_checksums(
        tier_data, list_block_addresses(operation.instance, len(operation.spec.sizes))
    )
    copy = operation.instance.copy
    if (
        values is None
        or storage_model.compute_manifest(operation.spec, values) != operation.manifest
    ):
        return IoResult(
            events.WorkFailed(operation.job, copy, Reason.CORRUPT), tier_data, files, store
        )
    files = _publish_file(
        files, operation.instance, group_at[operation.spec.group], operation.manifest
    )
    return IoResult(
        events.InstanceVerified(operation.job, copy, operation.manifest), tier_data, files, store
    )


def _complete_load(
    operation: LoadBlocks,
    failure: str,
    tier_data: StoredBlocks,
    files: Files,
    store: StoredBlocks,
    had_io_fault: bool,
) -> IoResult:
    source_addresses = list_block_addresses(operation.instance, len(operation.spec.sizes))
    wanted = [source_addresses[block] for block in operation.blocks]
    if failure:
        tier_data = fill_blocks(tier_data, wanted, CORRUPTED)
    values = read_block_checksums(tier_data, wanted)
    if values is None or (DIRTY in values and not had_io_fault):
        raise InvariantViolation("USE-1", f"{operation.instance.copy} was freed during a read")
    return IoResult(
        events.BlocksLoaded(operation.job, operation.instance.copy, values), tier_data, files, store
    )


def _complete_copy_between_tiers(
    operation: CloneInstance,
    tier_data: StoredBlocks,
    files: Files,
    store: StoredBlocks,
    group_at: Mapping[GroupId, int],
    had_io_fault: bool,
) -> IoResult:
    blocks = len(operation.spec.sizes)
    copy = operation.target.copy
    values = read_block_checksums(
        store if operation.source.place else tier_data,
        list_block_addresses(operation.source, blocks),
    )
    if values is None:
        if not operation.source.place and not had_io_fault:
            raise InvariantViolation("USE-1", f"{operation.source.copy} was freed during a clone")
        return IoResult(
            events.WorkFailed(operation.job, copy, Reason.LOST), tier_data, files, store
        )
    tier_data, store = _write_clone_target(operation, values, tier_data, store)
    if storage_model.compute_manifest(operation.spec, values) != operation.manifest:
        return IoResult(
            events.WorkFailed(operation.job, copy, Reason.CORRUPT), tier_data, files, store
        )
    if not operation.target.place:
        files = _publish_file(
            files, operation.target, group_at[operation.spec.group], operation.manifest
        )
    return IoResult(
        events.InstanceCloned(operation.job, copy, operation.manifest), tier_data, files, store
    )


def _write_clone_target(
    operation: CloneInstance, values: tuple[int, ...], tier_data: StoredBlocks, store: StoredBlocks
) -> tuple[StoredBlocks, StoredBlocks]:
    target_addresses = list_block_addresses(operation.target, len(values))
    after = dict(store if operation.target.place else tier_data)
    after.update(zip(target_addresses, values, strict=True))
    return (tier_data, after) if operation.target.place else (after, store)


def _complete_release(
    operation: ReleaseInstance, tier_data: StoredBlocks, files: Files, store: StoredBlocks
) -> IoResult:
    instance = operation.instance
    copy = instance.copy
    if instance.place:
        store = remove_blocks(store, list_file_block_addresses(store, str(instance.place), copy))
    elif instance.slots:
        tier_data = remove_blocks(tier_data, list_block_addresses(instance, 0))
    else:
        tier_data = remove_blocks(
            tier_data, list_file_block_addresses(tier_data, instance.tier.name, copy)
        )
        files = {
            key: contents for key, contents in files.items() if key != (instance.tier.name, copy)
        }
    return IoResult(events.InstanceReleased(operation.job, copy), tier_data, files, store)


def apply_orphaned_io(
    operation: Transfer, tier_data: StoredBlocks, files: Files, store: StoredBlocks
) -> tuple[StoredBlocks, Files, StoredBlocks]:
    """Apply I/O that can take effect after its process died: an upload, or a file's deletion."""
    if isinstance(operation, ReleaseInstance) and not operation.instance.slots:
        done = _complete_release(operation, tier_data, files, store)
        return done.tier_data, done.files, done.store
    if isinstance(operation, CloneInstance) and operation.target.place:
        values = read_block_checksums(
            tier_data, list_block_addresses(operation.source, len(operation.spec.sizes))
        )
        if values is not None:
            return tier_data, files, _write_clone_target(operation, values, tier_data, store)[1]
    return tier_data, files, store
