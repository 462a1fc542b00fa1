"""Rules for the reads that a node relays from shared stores."""

from __future__ import annotations

from pinfold.core import effects, events, orders, requests
from pinfold.core.ids import manifest_hash
from pinfold.core.node.state import OpKind
from pinfold.verify.promises.node_step import NodeStep, on_active_node
from pinfold.verify.promises.records import list_wrong_fields
from pinfold.verify.promises.rules import require


@on_active_node(orders.Relay)
def check_relay_notice_reads_nothing(step: NodeStep) -> None:
    """TIER-1: a node notes a run that it is to relay, and reads nothing until a client does."""
    notice = step.event
    require(step.after.relays.get(notice.copy) == notice, "TIER-1", "{} is not noted", notice)
    require(not step.ready.transfer, "TIER-1", "{} starts I/O", notice)


@on_active_node(requests.Read)
def check_relay_loads_only_requested_blocks(step: NodeStep) -> None:
    """BYTES-1: a relayed read loads and hashes exactly its blocks, from the notice's object."""
    if relay := step.relay_of_read:
        for load in step.list_io(effects.LoadBlocks):
            wrong = list_wrong_fields(
                load, blocks=step.event.blocks, spec=relay.spec, unverified=False
            )
            wrong += list_wrong_fields(load.instance, copy=relay.copy, place=relay.store)
            require(not wrong, "BYTES-1", "{} starts a wrong load: {}", step.event, wrong)


@on_active_node(events.BlocksLoaded)
def check_only_intact_blocks_are_relayed(step: NodeStep) -> None:
    """BYTES-1: blocks are relayed exactly if they complete the manifest of the directory."""
    op = step.op
    if op is None or op.kind is not OpKind.RELAY:
        return
    relay = step.before.relays[op.copy]
    sealed = step.event.sealed_checksums
    loaded = dict(zip(op.blocks, step.event.checksums, strict=True))
    with_loaded = tuple([loaded.get(block, checksum) for block, checksum in enumerate(sealed)])
    is_intact = bool(sealed) and all(
        manifest_hash(relay.spec.checksum, relay.spec.sizes, checksums) == relay.manifest
        for checksums in (sealed, with_loaded)
    )
    is_served = bool(step.list_replies(requests.Blocks))
    require(is_served == is_intact, "BYTES-1", "{} is served: {}", step.event, is_served)
