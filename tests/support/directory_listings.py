"""Builds a restored directory, and sends it the listings of a shared store."""

from attrs import evolve

from pinfold.core.directory.recovery import reconcile
from pinfold.core.directory.state import SELF_KEY, OrderedScan, Restored
from pinfold.core.ids import CopyId, Tier
from pinfold.core.reports import Condition, InventoryEntry, StoreScanned
from tests.support.directory_harness import MANIFEST, N1, STORE, make_spec
from tests.support.directory_scene import LAST_ORDER, make_scene

U1, U2, U3, LATE = (CopyId(0, revision, 0) for revision in (448, 449, 450, 451))
RESTORE = Restored(450)
SCAN = OrderedScan(N1, LAST_ORDER, 450, 9_000)
LISTING = StoreScanned(STORE, 2, LAST_ORDER, ())
ENTRY = InventoryEntry(U3, Condition.VERIFIED, MANIFEST, Tier.SSD, 1, make_spec("new"))


def make_restored_scene():
    ctx, ids = make_scene()
    ctx.state.restored[SELF_KEY] = RESTORE
    return ctx, ids


def report_listing(ctx, *objects, node=N1, **fields):
    reconcile._on_store_scanned(
        ctx, ctx.state.nodes[node], evolve(LISTING, objects=objects, **fields)
    )
