"""The rules about what a node concludes from the result of a storage operation."""

from __future__ import annotations

from pinfold.core import effects, events, requests
from pinfold.core.ids import Reason, manifest_hash
from pinfold.core.node.flushing import is_flush_complete
from pinfold.core.node.state import Copy, OpKind, StorageOp
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_step import (
    COMPLETIONS,
    NodeStep,
    is_verified,
    list_blocks,
    on_active_node,
)
from pinfold.verify.promises.records import list_differing_fields
from pinfold.verify.promises.rules import require

DAMAGE = (Reason.LOST, Reason.CORRUPT)


def _find_local_op(step: NodeStep, *kinds: OpKind) -> StorageOp | None:
    op = step.op
    return op if op and op.kind in kinds and op.tier in step.after.slots else None


@on_active_node(events.InstanceVerified, events.InstanceCloned)
def check_copy_is_verified_by_its_hash(step: NodeStep) -> None:
    """COPY-1: a write or transfer succeeds exactly if its hash is right, and a move only then."""
    op = step.op
    if op is None or op.copy not in step.before.copies:
        return
    old = step.before.copies[op.copy]
    new = step.after.copies.get(op.copy)
    if awaited := step.before.jobs.get(op.copy) or old.pending_seal:
        has_succeeded = new is None or is_verified(new)  # a finished spill leaves no record
        is_intact = step.event.manifest == awaited.manifest
        require(has_succeeded == is_intact, "COPY-1", "{} leaves {}", step.event, new)
        require(op.copy not in step.after.jobs, "COPY-1", "{} ends no transfer", step.event)
    elif op.kind is OpKind.CLONE and step.event.manifest != old.manifest:
        require(
            op.copy not in step.after.lru.get(op.tier, ()), "COPY-1", "{} is readable", step.event
        )


@on_active_node(events.BlocksLoaded)
def check_only_intact_blocks_are_served(step: NodeStep) -> None:
    """BYTES-1: blocks are served if they match the hash. If not, their instance is dropped."""
    op = step.op
    if op is None or op.kind is not OpKind.LOAD:
        return
    is_served = bool(step.list_replies(requests.Blocks))
    if _is_intact(step.before.copies[op.copy], op.loaded, step.event.checksums):
        require(is_served == bool(op.client), "BYTES-1", "{} is not served", step.event)
        copy = step.after.copies.get(op.copy)
        require(not copy or copy.checksums, "BYTES-1", "verified checksums are forgotten")
    else:
        require(not is_served, "BYTES-1", "{} is corrupt, but served", step.event)
        require(op.copy not in step.after.lru[op.tier], "BYTES-1", "a corrupt instance stays")


def _is_intact(copy: Copy, blocks: tuple[int, ...], checksums: tuple[int, ...]) -> bool:
    if len(blocks) != len(checksums):
        return False
    known = dict(enumerate(copy.checksums)) | dict(zip(blocks, checksums, strict=True))
    return copy.manifest == manifest_hash(
        copy.spec.checksum, copy.spec.sizes, tuple(known.values())
    )


@on_active_node(events.BlocksStored, events.WorkFailed)
def check_only_stored_blocks_count(step: NodeStep) -> None:
    """COPY-1: a write's blocks count as stored exactly if it succeeds, even if they were before."""
    op = _find_local_op(step, OpKind.STORE)
    if not (op and op.client):
        return
    old = step.before.copies[op.copy]
    new = step.after.copies.get(op.copy)
    if new and old.condition is Condition.RESERVED and not old.failed:
        earlier = set(list_blocks(old.stored_mask))
        stored = earlier | set(op.blocks) if step.failure is None else earlier - set(op.blocks)
        require(
            set(list_blocks(new.stored_mask)) == stored, "COPY-1", "{} leaves {}", step.event, new
        )


@on_active_node(events.WorkFailed)
def check_damaged_instance_is_dropped(step: NodeStep) -> None:
    """BYTES-1: an instance that a read or a clone finds missing or corrupt is not read again."""
    op = step.op
    if op and op.kind in (OpKind.LOAD, OpKind.CLONE) and step.failure in DAMAGE:
        (key, tier), *_ = op.guarded  # the source comes first
        require(key not in step.after.lru[tier], "BYTES-1", "{} keeps its source", step.event)


@on_active_node(events.BlocksLoaded, events.WorkFailed)
def check_retried_read_is_the_same(step: NodeStep) -> None:
    """BYTES-1: a read that is retried from another instance keeps its blocks and priority."""
    op = _find_local_op(step, OpKind.LOAD)
    if op and op.client:
        for load in step.list_io(effects.LoadBlocks):
            retry = step.after.ops[load.job]
            if (retry.client, retry.token) == (op.client, op.token):
                changed = list_differing_fields(op, retry, ("blocks", "low_priority"))
                require(not changed, "BYTES-1", "{} is retried as {}", op, retry)


@on_active_node(events.WorkFailed)
def check_unreadable_copy_gets_its_time(step: NodeStep) -> None:
    """COPY-2: a client's failed read drops an instance exactly after `unreadable_limit`."""
    op = _find_local_op(step, OpKind.LOAD)
    if op is None or step.failure is not Reason.FAILED:
        return
    since = min(step.before.unreadable_since.get(each, step.now) for each in (op.copy, op.tier))
    is_kept = op.copy in step.after.lru[op.tier]
    if op.client and step.now - since >= step.config.unreadable_limit_ms:
        require(not is_kept, "COPY-2", "{} keeps an unreadable copy for too long", step.event)
    elif op.copy in step.before.lru[op.tier] and op.copy not in step.after.moves:
        require(is_kept, "COPY-2", "{} drops its copy", step.event)


@on_active_node(events.WorkFailed)
def check_failed_read_starts_outage(step: NodeStep) -> None:
    """QUERY-2: a client's failed read marks its copy and its tier as unreadable."""
    op = _find_local_op(step, OpKind.LOAD)
    if op and op.client and step.failure is Reason.FAILED and op.copy in step.after.lru[op.tier]:
        is_noted = {op.copy, op.tier} <= step.after.unreadable_since.keys()
        require(is_noted, "QUERY-2", "{} is not noted", step.event)


@on_active_node(events.BlocksLoaded, events.InstanceVerified, events.InstanceCloned)
def check_success_ends_outage(step: NodeStep) -> None:
    """COPY-2: a read or a verified write ends its tier's outage, and a read also its copy's."""
    state = step.after
    if op := _find_local_op(step, OpKind.LOAD, OpKind.VERIFY, OpKind.CLONE):
        require(op.tier not in state.unreadable_since, "COPY-2", "a tier stays unreadable")
        if op.kind is OpKind.LOAD and op.copy in state.lru[op.tier]:
            require(op.copy not in state.unreadable_since, "COPY-2", "a read ends no outage")


@on_active_node(events.InstanceReleased, events.WorkFailed)
def check_failed_release_is_retried(step: NodeStep) -> None:
    """CAP-1: a release is retried exactly if its data may still be there."""
    op = step.op
    if op and op.kind is OpKind.RELEASE and op.copy in step.before.copies:
        is_gone = step.failure in (None, Reason.LOST)
        is_retried = (op.copy, op.tier) in step.after.release_retries
        queued = [each for queue in step.after.queued_releases.values() for each in queue]
        is_retried |= any((each.copy, each.tier) == (op.copy, op.tier) for each in queued)
        require(
            is_retried != is_gone, "CAP-1", "{} leaves {}", step.event, step.after.release_retries
        )


@on_active_node()
def check_release_waits_before_retry(step: NodeStep) -> None:
    """TIME-1: a failed release is retried after a pause within the configured range."""
    for instance, retry in step.after.release_retries.items():
        if retry.at and retry != step.before.release_retries.get(instance):
            longest_ms = step.config.release_retry_ms_max
            shortest_ms = min(step.config.release_retry_ms, longest_ms)
            pause_ms = retry.at - step.now
            require(
                shortest_ms <= pause_ms <= longest_ms, "TIME-1", "a release waits {} ms", pause_ms
            )


@on_active_node(events.Tick)
def check_release_is_retried_when_due(step: NodeStep) -> None:
    """TIME-1: after a tick, a failed release is running again exactly if its time has come."""
    running = [(op.copy, op.tier) for op in step.after.ops.values() if op.kind is OpKind.RELEASE]
    for instance, retry in step.before.release_retries.items():
        require(
            (instance in running) == (retry.at <= step.now), "TIME-1", "a release is off schedule"
        )
    for retry in step.after.release_retries.values():
        require(not 0 < retry.at <= step.now, "TIME-1", "a release is overdue")


@on_active_node(events.WorkFailed)
def check_full_device_reduces_capacity(step: NodeStep) -> None:
    """CAP-1: a node whose device is full withholds capacity, but leaves some for that copy."""
    op = _find_local_op(step, *OpKind)
    if op is None or step.failure is not Reason.NO_SPACE or step.before.shortfall:
        return
    config = step.config
    withheld = step.after.shortfall.get(op.tier, 0)
    dispensable = max(0, config.capacity - step.before.copies[op.copy].spec.slots)
    total = sum(room.slots for room in config.tiers)
    require(
        withheld * config.capacity <= dispensable * total,
        "CAP-1",
        "{} slots are withheld",
        withheld,
    )
    # With headers, the files alone can explain a full device.
    if dispensable and not step.get_room(op.tier).header_slots:
        require(withheld > 0, "CAP-1", "{} withholds nothing", step.event)


@on_active_node(*COMPLETIONS)
def check_write_restores_capacity(step: NodeStep) -> None:
    """CAP-1: a successful write gives back the withheld slots that it proves to exist."""
    op = _find_local_op(step, *OpKind)
    if op is None or step.failure is Reason.NO_SPACE:
        return
    withheld = step.before.shortfall.get(op.tier, 0)
    if step.failure is None and op.kind in (OpKind.STORE, OpKind.CLONE):
        pool = step.before.slots[op.tier]
        withheld = min(withheld, max(0, pool.free_slots - pool.spare))
    actual = step.after.shortfall.get(op.tier, 0)
    require(
        actual == withheld, "CAP-1", "{} withholds {} slots, not {}", step.event, actual, withheld
    )


@on_active_node()
def check_withheld_capacity_is_tried_again(step: NodeStep) -> None:
    """CAP-1: without I/O, withheld slots return exactly with a periodic inventory or a flush."""
    link = step.old_link
    starts_flush = type(step.event) is events.EndAsked and step.before.flush_queue is None
    has_flush_ended = step.before.flush_queue is not None and is_flush_complete(step.before)
    retries_flush = type(step.event) is events.FlushRetryDue and has_flush_ended
    starts_inventory = (
        step.is_tick and link.registered and not link.sending and link.inventory_at <= step.now
    )
    if starts_flush or retries_flush or starts_inventory:
        require(not step.after.shortfall, "CAP-1", "{} stay withheld", step.after.shortfall)
    elif step.after.shortfall != step.before.shortfall:
        require(step.op, "CAP-1", "{} changes the capacity", step.event)
