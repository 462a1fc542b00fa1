"""A directory with a copy in each role, for tests that call single handlers on it."""

from __future__ import annotations

from functools import cache
from typing import Any

from attrs import evolve

from pinfold.core import commands, orders
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records.ledger import find_copy
from pinfold.core.directory.state import Copy
from pinfold.core.ids import CopyId, NodeName, Role
from tests.support.bare_directory import NO_ALARM
from tests.support.directory_harness import N1, N2, N3, STORE, DirectoryHarness, group_id_of

LAST_ORDER = 20
REVISION = 500


@cache
def _build() -> tuple[DirectoryHarness, dict[str, CopyId]]:
    world = DirectoryHarness(N1, N2, N3, stores=10)
    ids = {}
    for name in ("stored", "loading"):
        source = world.put(name)
        ids[name] = world.move_and_commit(name, STORE)
        world.advance(600)
        world.report_freed(source)
    ids["load_source"], ids["loading"] = ids["loading"], world.start_move("loading", N2)
    ids["owner"] = world.put("owner")
    ids["replica"] = world.add_replica("owner")
    ids["move_source"] = world.put("moving")
    ids["moving"] = world.start_move("moving")
    ids["spill_source"] = world.put("spilling")
    ids["spilling"] = world.start_move("spilling", STORE)
    ids["writing"] = world.create("writing").copy
    ids["freeing"] = world.put("freeing")
    world.execute(commands.Evict(group_id_of("freeing")))
    world.advance(600)
    return world, ids


def make_scene(**config: Any) -> tuple[StepContext, dict[str, CopyId]]:
    """Return a step at `REVISION` of term 2, and the IDs of its copies by name.

    - n1 has `owner`, `move_source`, `spill_source`, `writing` and `freeing`.
    - n2 has `replica`, and is receiving `moving` from n1 and `loading` from the store.
    - The store has `stored` and `load_source`, and is receiving `spilling` from n1.
    - n3 has nothing.

    The last order to each node, and about each copy, has the number `LAST_ORDER`.
    """
    world, ids = _build()
    state = world.state.copy()
    state.meta = evolve(state.meta, term=2, revision=REVISION)
    state.counters = {}
    state.store_watch.scans = {}
    state.loader.transfer_windows = {}
    state.alarm_at = NO_ALARM
    state.membership.numbers = dict.fromkeys(state.nodes, LAST_ORDER)
    state.ordered = dict.fromkeys(ids.values(), LAST_ORDER)
    return StepContext(state, evolve(world.config, **config), state.meta.clock_ms, REVISION), ids


def get_copy(ctx: StepContext, copy_id: CopyId) -> Copy | None:
    return find_copy(ctx.state.copies.get(ctx.state.group_of.get(copy_id), ()), copy_id)


def get_role(ctx: StepContext, copy_id: CopyId) -> Role | None:
    """Return a copy's role, or None if it is not recorded."""
    copy = get_copy(ctx, copy_id)
    return copy and copy.role


def list_orders(ctx: StepContext) -> list[tuple[NodeName, Any]]:
    """Return the node and body of each order in the step."""
    return [
        (NodeName(send.target.removeprefix("node/")), send.message.body)
        for send in ctx.send
        if isinstance(send.message, orders.Order)
    ]
