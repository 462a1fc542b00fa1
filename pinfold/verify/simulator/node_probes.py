"""Lookahead on a node: what a stale event, an exit or larger tiers would lead to."""

from __future__ import annotations

from typing import Any

from pinfold.core import events, orders, reports, requests
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, SLOT_BYTES, NodeName, Reason, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import NO_SPEC, NodeConfig
from pinfold.verify.promises.rules import require
from pinfold.verify.simulator.probes import PROBE


def check_ignored(node: Node, stale: list[Any], now: int) -> None:
    """FENCE-1: a refused, late or duplicate event has no effect, even while other work is due."""
    after = node.copy()
    for event in stale:
        ready = after.step(event, now)
        is_ignored = not (ready.send or ready.transfer) and after.state == node.state
        require(is_ignored, "FENCE-1", "{} has an effect", event)


def list_stale_events(node: Node) -> list[Any]:
    """Return events about a past incarnation, another process, or something unknown."""
    link = node.state.link
    name = node.config.name
    peer = NodeName("unknown")
    old = (0, link.term, link.incarnation - 1)
    other = (0, link.term, name, "other")
    return [
        orders.Order(*old, link.number + 1, orders.Free(NO_COPY)),
        orders.HeartbeatSeen(*old, True),
        orders.RegisterAgain(*old),
        orders.FencedOff(*old, "other"),
        orders.Registered(*other, link.incarnation + 1, 1_000),
        *[
            orders.Registered(0, link.term, name, node.boot, link.incarnation - age, 1_000)
            for age in ((0, 1) if link.registered else (1,))
        ],
        orders.NameTaken(*other, link.incarnation + 1),
        orders.OtherCluster(*other, "other"),
        orders.PeerGone(0, link.term, peer, 1),
        requests.Read(PROBE, "", NO_COPY, (0,)),
        requests.HaveRead(PROBE, ((NO_COPY, 1),)),
        requests.Blocks(peer, "", NO_COPY, (), (), "", (), Tier.DRAM),
        requests.NodeRefused(peer, "", NO_COPY, Refusal("StaleCopy")),
        events.BlocksStored(0, NO_COPY),
        events.WorkFailed(0, NO_COPY, Reason.LOST),
        events.ProcessExited("process:unknown"),
        events.PeerUnreachable(PROBE),
        events.WriterUncertain(NO_COPY),
        events.QuarantineLifted(NO_COPY),
        events.TierWithdrawn(Tier.REMOTE_DRAM),
        events.InstanceUnread(NO_COPY, Tier.SSD, True),
        events.InstanceFound(NO_COPY, NO_SPEC, b"?", Tier.REMOTE_DRAM),
    ]


def check_exit(node: Node, now: int) -> None:
    """LEASE-2: a node that exits gives up its lease, unless it has none."""
    ready = node.copy().end(now)
    state = node.state
    sent = [(type(each.message), getattr(each.message, "last", None)) for each in ready.send]
    expected = [(reports.Heartbeat, True)] * (state.link.registered and not state.fenced)
    require(sent == expected and ready.alarm is None, "LEASE-2", f"an exit sends {sent}")


def check_capacity(config: NodeConfig, scale: int) -> None:
    """CAP-1: a node withholds one group per smaller tier, by default a sixteenth of its space."""
    tiers = tuple([evolve(room, slots=room.slots * scale) for room in config.tiers])
    config = evolve(config, tiers=tiers, group_slots=0)
    sizes = sorted(t.slots for t in tiers)
    group = min(sizes[-1], 2**29 // SLOT_BYTES, max(8, sum(sizes) // 16) if sizes[1:] else sizes[0])
    capacity = sizes[-1] + sum(max(0, size - group) for size in sizes[:-1])
    is_right = (config.group_slots, config.capacity) == (group, capacity)
    require(is_right, "CAP-1", f"tiers of {sizes} slots offer {config.capacity}")
