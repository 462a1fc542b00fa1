"""The rules about the storage operations that a node starts."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from pinfold.core import effects, requests
from pinfold.core.node.state import Copy, StorageOp
from pinfold.verify.promises.node_step import (
    NodeStep,
    find_tier,
    list_blocks,
    on_active_node,
    on_node_protocol,
)
from pinfold.verify.promises.records import list_differing_fields, list_wrong_fields
from pinfold.verify.promises.rules import require


def _iter_copy_io(step: NodeStep) -> Iterator[tuple[Any, StorageOp]]:
    """Yield each request for I/O on one of the node's copies, with the node's record of it."""
    for io in step.ready.transfer:
        is_relayed = step.relay_of_read and type(io) is effects.LoadBlocks
        if type(io) is not effects.ListStore and not is_relayed:
            yield io, step.after.ops[io.job]


@on_node_protocol()
def check_node_awaits_its_io(step: NodeStep) -> None:
    """USE-1, LIVE-1: a node waits for exactly the I/O that it starts."""
    started = [io.job for io in step.ready.transfer]
    for job in started:
        require(job in step.after.ops, "USE-1", "a node can reuse slots before their I/O has ended")
    awaited = [job for job in step.after.ops if job not in step.before.ops]
    require(awaited == started, "LIVE-1", "a node waits for I/O that it has not started")


@on_node_protocol()
def check_io_is_guarded(step: NodeStep) -> None:
    """USE-1: each read, write and verification guards its instance."""
    for io, op in _iter_copy_io(step):
        if type(io) is not effects.ReleaseInstance:
            is_guarded = (op.copy, op.tier) in op.guarded
            require(is_guarded, "USE-1", "{} can be freed during a {}", op.copy, op.kind.name)


@on_node_protocol()
def check_io_addresses_its_copy(step: NodeStep) -> None:
    """BYTES-1: I/O goes to an instance of its own copy, with that copy's layout."""
    for io, op in _iter_copy_io(step):
        copy = step.after.copies[op.copy]
        instance = io.target if type(io) is effects.CloneInstance else io.instance
        wrong = list_wrong_fields(instance, copy=op.copy, tier=op.tier, place=copy.store)
        is_allocated = instance in [place.instance for place in copy.places]
        require(is_allocated and not wrong, "BYTES-1", "{} has the wrong instance", io)
        if type(io) is not effects.ReleaseInstance:
            require(io.spec == copy.spec, "BYTES-1", "{} has the wrong spec", io)
        elif not copy.store:
            require(io.term == 0, "BYTES-1", "{} is local, but can be fenced off", io)


@on_node_protocol()
def check_io_verifies_expected_content(step: NodeStep) -> None:
    """BYTES-1: a clone or verification has the hash and source of its transfer, seal or copy."""
    for io, op in _iter_copy_io(step):
        copy = step.after.copies[op.copy]
        job = step.after.jobs.get(op.copy)
        if type(io) in (effects.CloneInstance, effects.VerifyInstance):
            manifest = (job or copy.pending_seal or copy).manifest
            require(io.manifest == manifest, "BYTES-1", "{} has the wrong hash", io)
        if type(io) is effects.CloneInstance:
            source = job.source_copy if job else op.copy
            require(io.source.copy == source, "BYTES-1", "{} has the wrong source", io)


@on_node_protocol(requests.Read)
def check_read_loads_its_blocks(step: NodeStep) -> None:
    """BYTES-1: a read loads its blocks from the fastest tier, or all if no checksums are known."""
    read = step.event
    if step.relay_of_read:
        return
    for load in step.list_io(effects.LoadBlocks):
        copy = step.before.copies[read.copy]
        blocks = read.blocks if copy.checksums else tuple(range(len(copy.spec.sizes)))
        wrong = list_wrong_fields(load, blocks=blocks, unverified=read.unverified)
        wrong += list_wrong_fields(load.instance, tier=find_tier(copy))
        wrong += list_wrong_fields(
            step.after.ops[load.job], blocks=read.blocks, low_priority=read.patient
        )
        require(not wrong, "BYTES-1", "{} starts a wrong load: {}", read, wrong)


@on_node_protocol(requests.Write)
def check_write_stores_its_blocks(step: NodeStep) -> None:
    """BYTES-1: a write stores exactly what its client has sent."""
    write = step.event
    for store in step.list_io(effects.StoreBlocks):
        op = step.after.ops[store.job]
        if op.token == write.token:
            wrong = list_differing_fields(store, write, ("blocks", "checksums", "data"))
            require(not wrong, "BYTES-1", "a write stores other {}", wrong)
            require(op.manifest == write.manifest, "BYTES-1", "a write ends with another hash")


@on_active_node(requests.Blocks)
def check_fetch_stores_new_blocks(step: NodeStep) -> None:
    """BYTES-1: a fetch stores exactly the blocks of a valid response that it still lacks."""
    job = step.find_fetch()
    if job is None:
        return
    copy = step.before.copies[job.copy]
    expected = []
    if step.event.copy == job.source_copy and _is_well_formed(step.event, copy):
        received = list_blocks(copy.stored_mask | job.storing_mask)
        expected = [block for block in _split_blocks(step.event) if block.number not in received]
    stores = [io for io in step.list_io(effects.StoreBlocks) if io.instance.copy == job.copy]
    stored = [block for io in stores for block in _split_blocks(io)]
    require(stored == expected, "BYTES-1", "{} stores {}", step.event, stored)


class Block(NamedTuple):
    number: int
    checksum: int
    data: object


def _split_blocks(message: requests.Blocks | effects.StoreBlocks) -> list[Block]:
    data = message.data or [None] * len(message.blocks)
    return list(map(Block, message.blocks, message.checksums, data))


def _is_well_formed(response: requests.Blocks, copy: Copy) -> bool:
    distinct = set(response.blocks) & set(range(len(copy.spec.sizes)))
    return len(distinct) == len(response.blocks) == len(response.checksums)
