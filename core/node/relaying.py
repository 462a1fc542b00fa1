"""Serves parts of runs from shared stores, without a replica (see Reads in protocol.md).

The node does not own these objects, so it neither guards them nor reports their loss. A client
whose reads keep failing asks for a replica, and that transfer tells the directory of a loss.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.effects import Instance, LoadBlocks
from pinfold.core.events import BlocksLoaded, WorkFailed
from pinfold.core.ids import Reason, Tier, manifest_hash
from pinfold.core.node.context import StepContext
from pinfold.core.node.read_counts import count_chunks_read
from pinfold.core.node.state import OpKind, StorageOp
from pinfold.core.orders import Relay
from pinfold.core.requests import Blocks, Read
from pinfold.core.runs import count_chunk_starts

RELAYS_MAX: Final = 4_096
"""How many notices a node remembers. The directory repeats one for each read."""
REFUSALS: Final = {Reason.CORRUPT: "Corrupt", Reason.LOST: "StaleCopy"}


def on_relay_notice(ctx: StepContext, notice: Relay) -> None:
    ctx.no_op = True
    relays = ctx.state.relays
    relays.pop(notice.copy, None)
    relays[notice.copy] = notice
    if len(relays) > RELAYS_MAX:
        del relays[next(iter(relays))]


def start_relayed_read(ctx: StepContext, relay: Relay, read: Read) -> None:
    instance = Instance(relay.copy, Tier.REMOTE_SSD, (), relay.store)
    job = ctx.begin_storage_op(
        OpKind.RELAY,
        relay.copy,
        instance.tier,
        client=read.client,
        token=read.token,
        blocks=read.blocks,
        loaded=read.blocks,
        store=relay.store,
    )
    ctx.submit_io(LoadBlocks(job, instance, relay.spec, read.blocks))


def on_relayed_blocks_loaded(ctx: StepContext, op: StorageOp, event: BlocksLoaded) -> None:
    """Respond with blocks that belong to the manifest hash which the directory has recorded."""
    relay = ctx.state.relays.get(op.copy)
    if relay is None or not event.sealed_checksums:
        ctx.send_refusal(op.client, op.token, op.copy, "StaleCopy", "cannot verify the blocks")
    elif not _is_intact(relay, op.blocks, event):
        ctx.send_refusal(op.client, op.token, op.copy, "Corrupt", "the manifest does not match")
    else:
        spec = relay.spec
        sizes = tuple([spec.sizes[block] for block in op.blocks])
        response = Blocks(
            ctx.config.name,
            op.token,
            op.copy,
            op.blocks,
            sizes,
            spec.checksum,
            event.checksums,
            op.tier,
            event.data,
        )
        ctx.reply(op.client, response, op.copy)
        count_chunks_read(ctx, op.copy, count_chunk_starts(spec, op.blocks))


def _is_intact(relay: Relay, blocks: tuple[int, ...], event: BlocksLoaded) -> bool:
    sealed = event.sealed_checksums
    return (
        max(blocks) < len(sealed) == len(relay.spec.sizes)
        and manifest_hash(relay.spec.checksum, relay.spec.sizes, sealed) == relay.manifest
        and event.checksums == tuple([sealed[block] for block in blocks])
    )


def on_relayed_read_failed(ctx: StepContext, op: StorageOp, event: WorkFailed) -> None:
    reason = REFUSALS.get(event.reason, "TierFailed")
    ctx.send_refusal(op.client, op.token, op.copy, reason, event.detail)
