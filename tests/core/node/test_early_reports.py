"""A node tells the directory early which space an eviction would not free."""

import pytest
from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.node import freeing
from pinfold.core.reports import TierChanged
from pinfold.core.requests import Acquire, Let
from tests.support.bare_node import (
    C1,
    NOW,
    SSD,
    add_copy,
    change_link,
    handle,
    make_context,
    starts_inventory,
)
from tests.support.node_harness import READER
from tests.support.node_links import SEEN

LATER = NOW + 500
DISK_FAILED = events.WritabilityChanged(SSD, is_writable=False)


def guard_copy(stay):
    ctx = make_context()
    add_copy(ctx, C1)
    (granted,) = handle(ctx, Acquire(READER, "g", "process:1/1", C1, stay=stay))
    return ctx, granted.message.guard


@pytest.mark.parametrize("is_view", [False, True])
@pytest.mark.parametrize("change", ["acquired", "released", "freed"])
def test_change_of_a_view_brings_the_heartbeat_forward(change, is_view):
    ctx, guard = guard_copy(stay=is_view)
    if change != "acquired":
        change_link(ctx, heartbeat_at=LATER)
        handle(ctx, Let(READER, "l", guard) if change == "released" else orders.Free(C1))
    assert ctx.state.link.heartbeat_at == (NOW if is_view else LATER)


@pytest.mark.parametrize("obstacle", ["", "view", "disk"])
def test_new_term_learns_of_views_and_a_failed_disk_before_the_inventory(obstacle):
    ctx, _ = guard_copy(stay=obstacle == "view")
    ctx.state.unwritable_tiers = (SSD,) if obstacle == "disk" else ()
    handle(ctx, evolve(SEEN, term=3))
    assert (ctx.heartbeat_due, starts_inventory(ctx)) == (bool(obstacle), True)


def test_freed_copy_whose_file_has_to_stay_is_reported_on_disk():
    ctx = make_context()
    add_copy(ctx, C1, SSD)
    handle(ctx, orders.Free(C1))
    assert handle(ctx, DISK_FAILED) == [TierChanged(C1, SSD)]
    assert not ctx.is_inventory_due


def test_backlog_of_deletions_on_a_failed_disk_is_reported_by_an_inventory(monkeypatch):
    monkeypatch.setattr(freeing, "RUNNING_DELETIONS_MAX", 0)
    ctx = make_context()
    add_copy(ctx, C1, SSD)
    handle(ctx, orders.Free(C1))
    assert (handle(ctx, DISK_FAILED), starts_inventory(ctx)) == ([], True)
