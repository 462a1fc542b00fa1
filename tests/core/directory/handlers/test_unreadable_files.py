"""Purges and drains of a node that could not read a file when it started.

The tests judge by the files of a simulated disk, and not by the directory's records.
"""

import pytest

from pinfold.core import commands, orders
from pinfold.core.reports import Condition
from tests.support.directory_harness import (
    CLIENT,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
)


class Cell(DirectoryHarness):
    """n1 deletes a file only on an order, and lists its files only on request."""

    def __init__(self, others=0, **config):
        super().__init__(N1, N2, absent_limit_ms=20_000, **config)
        names = "a", *[f"other{number}" for number in range(others)]
        self.files = {self.put(name, N1) for name in names}
        self.send_heartbeat(N1, last=True)
        while self.state.membership.expiring_nodes:
            self.tick()
        self.register(N1, "b2", ready=False)
        self.can_delete = True
        self.list_files()
        self.inventories = 0

    def list_files(self):
        if self.can_delete:
            self.files -= {order.copy for order in self.sent_orders(orders.Free)}
        entries = [make_inventory_entry(copy, Condition.RESERVED) for copy in sorted(self.files)]
        self.send_inventory(N1, entries)

    def await_outcome(self, want, name, within_ms=30_000):
        query = commands.Await(CLIENT, "w", want, node=name, timeout_ms=0)
        for _ in range(within_ms // 1_000):
            self.advance(1_000)
            if self.send_request(query).outcome == want:
                return True
            if self.send_heartbeat(N1).inventory:
                self.inventories += 1
                self.list_files()
        return False

    def purge(self, tenant):
        return self.await_outcome("purged", self.execute(commands.Purge(tenant)).purge, 20_000)


DROPS = {
    "nothing": lambda cell: None,
    "eviction": lambda cell: cell.execute(commands.Evict(group_id_of("a"))),
    "new put": lambda cell: cell.report_copy_lost(cell.put("a", N2)),
    "absent limit": lambda cell: cell.advance(21_000),
}


@pytest.mark.parametrize("earlier_drop", DROPS)
def test_purge_ends_only_once_the_file_is_deleted(earlier_drop):
    cell = Cell()
    DROPS[earlier_drop](cell)
    assert cell.purge("t")
    assert not cell.files


def test_purge_waits_for_a_file_that_cannot_be_deleted():
    cell = Cell()
    cell.can_delete = False
    assert not cell.purge("t")


@pytest.mark.parametrize("earlier_drop", DROPS)
def test_another_tenants_file_delays_no_purge(earlier_drop):
    cell = Cell()
    cell.can_delete = False
    DROPS[earlier_drop](cell)
    assert cell.purge("another tenant")
    assert cell.inventories == 0


@pytest.mark.parametrize("drop", DROPS)
def test_drain_ends_only_once_the_file_is_deleted(drop):
    cell = Cell()
    cell.execute(commands.Drain(N1))
    DROPS[drop](cell)
    assert cell.await_outcome("drained", N1)
    assert not cell.files
    cell.send_heartbeat(N1, last=True)
    assert not cell.state.nodes[N1].is_missing


def test_inventory_that_lacks_the_file_ends_the_drain():
    cell = Cell()
    cell.execute(commands.Drain(N1))
    cell.send_inventory(N1, [])
    assert cell.state.nodes[N1].retired


@pytest.mark.parametrize("ticks", range(4))
def test_file_that_is_dropped_during_a_comparison_is_deleted(ticks):
    cell = Cell(others=3, housekeeping_items=1)
    while cell.state.inventories.comparing:
        cell.tick()
    cell.list_files()
    for _ in range(ticks):
        cell.tick()
    for name in "other2", "a":
        cell.execute(commands.Evict(group_id_of(name)))
    assert cell.purge("t")
    assert not cell.files


def test_node_that_stops_before_that_inventory_is_missing():
    cell = Cell()
    cell.execute(commands.Drain(N1))
    DROPS["eviction"](cell)
    cell.send_heartbeat(N1, last=True)
    assert cell.state.nodes[N1].is_missing


@pytest.mark.parametrize(
    "end",
    [
        lambda cell: cell.send_inventory(N1, []),
        lambda cell: cell.execute(commands.Drain(N1, False)),
    ],
    ids=["inventory", "undrain"],
)
def test_pending_wait_for_the_drain_gets_its_response_at_once(end):
    cell = Cell()
    cell.execute(commands.Drain(N1))
    DROPS["eviction"](cell)
    cell.step(commands.Await(CLIENT, "w", "drained", node=N1, timeout_ms=10_000))
    assert cell.state.waits.waiters
    end(cell)
    assert not cell.state.waits.waiters
