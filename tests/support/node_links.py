"""Builds a node's link to its directory, and checks changes to it."""

from attrs import evolve

from pinfold.core import orders
from pinfold.core.ids import NO_COPY
from pinfold.core.node.state import PartialInventory
from pinfold.core.reports import Inventory, TierFill
from tests.support.bare_node import DRAM, SSD, change_link, handle, make_context

EMPTY = (TierFill(DRAM, 8), TierFill(SSD, 8))
INVENTORY = Inventory("n1", 3, 2, 5, 1, 0, 1, (), run_slots=1)
SENDING = PartialInventory(INVENTORY, (NO_COPY, NO_COPY), frozenset())
SEEN = orders.HeartbeatSeen(0, 2, 3, inventory=False)


def make_linked(link, **config):
    ctx = make_context(**config)
    change_link(ctx, **link)
    return ctx


def check_link_change(ctx, event, outputs, **fields):
    expected = evolve(ctx.state.link, **fields)
    assert (handle(ctx, event), ctx.state.link) == (outputs, expected)
    assert (ctx.no_op, ctx.state.fenced) == (False, False)
