"""Builds a directory with registered nodes, and their heartbeats."""

from attrs import evolve

from pinfold.core.directory.state import NodeLink
from pinfold.core.ids import Tier
from pinfold.core.reports import Heartbeat, TierFill
from tests.support.bare_directory import NOW, add_node, make_context
from tests.support.directory_harness import N1, N3

DISK = (TierFill(Tier.DRAM, 8), TierFill(Tier.SSD, 8))
HEARTBEAT = Heartbeat(N1, 3, 2, 5)


def make_directory(n1=None, **config):
    """Return a step of shard 4 in term 2. Node n1 exists if its changed fields are given."""
    ctx = make_context(**config)
    ctx.state.meta = evolve(ctx.state.meta, shard=4, term=2)
    ctx.state.drains.futile_visits[N3] = 1
    if n1 is not None:
        add_node(ctx, N1, **n1)
        ctx.state.membership.links[N1] = NodeLink(5, 1, True)
        ctx.state.membership.numbers[N1] = 5
        ctx.state.leases.node_due[N1] = NOW + 70
    return ctx
