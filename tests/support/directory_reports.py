"""Sends a node's facts and inventories to the directory."""

from attrs import evolve

from pinfold.core.directory.recovery import reconcile
from pinfold.core.directory.state import Restored
from pinfold.core.ids import CopyId
from pinfold.core.reports import Inventory
from tests.support.directory_harness import N3
from tests.support.directory_scene import LAST_ORDER

U1, U2, U3 = (CopyId(0, 400 + number, 0) for number in (1, 2, 3))
RESTORE = Restored(450)


def apply_fact(ctx, node, fact):
    refusal = reconcile._apply_node_report_item(ctx, ctx.state.nodes[node], fact)
    return refusal and (refusal.reason, refusal.check)


def send_inventory(ctx, *entries, node=N3, **fields):
    inventory = Inventory(node, ctx.state.nodes[node].incarnation, 2, LAST_ORDER, 7, 0, 1, entries)
    reconcile.on_inventory(ctx, evolve(inventory, **fields))
