"""The name of the cell that owns a metadata store, which keeps other cells out of it."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Final

from pinfold.backends.base import StoreForeign

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd_client import EtcdClient

CELL_KEY: Final = b"k/cell"


def check_cell(store: str, owner: str, cell: str, setting: str) -> None:
    """Raise StoreForeign unless the store has no `owner`, or belongs to `cell`."""
    if owner not in ("", cell):
        raise StoreForeign(
            f"the store {store} belongs to cell {owner}: pass --cell {owner} if that is meant, or "
            f"give each cell its own {setting}"
        )


def claim_etcd_store(etcd: EtcdClient, cell: str, directories: Collection[str]) -> None:
    """Record `cell` as the owner of a store that has none. Raises StoreForeign.

    `directories` are the `HOST:PORT` addresses of the cell. If directories run on the store, one of
    them must be among these.
    """
    from pinfold.backends.metadata.election import LEADER, STANDBYS
    from pinfold.backends.metadata.etcd_journal import CONTROL

    if cell and CELL_KEY not in etcd.read_prefix_snapshot(CELL_KEY):
        view = etcd.read_prefix_snapshot(CONTROL)
        names = [key.removeprefix(STANDBYS) for key in view if key.startswith(STANDBYS)]
        running = [name.decode() for name in names + view[LEADER].value.split()[2:3]]
        if running and set(running).isdisjoint(directories):
            raise StoreForeign(
                f"the store {etcd.name} is used by {', '.join(running)}, which the endpoints of "
                f"cell {cell} do not list: add it, or give each cell its own etcd.prefix"
            )
        etcd.run_transaction(
            [etcd.make_revision_condition(CELL_KEY, 0)], [etcd.make_put(CELL_KEY, cell.encode())]
        )
    check_cell(etcd.name, read_etcd_owner(etcd), cell, "etcd.prefix")


def read_etcd_owner(etcd: EtcdClient) -> str:
    return str(etcd.read_prefix_snapshot(CELL_KEY)[CELL_KEY].value.decode())
