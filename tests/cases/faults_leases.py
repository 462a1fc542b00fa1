"""Mutants of leases, clocks, restarts and read checks."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core import effects, events, node, orders, reports
from pinfold.core.client import get as client_get
from pinfold.core.client.calls import Done, GotGroup
from pinfold.core.directory import Directory
from pinfold.core.directory import machine as directory
from pinfold.core.directory.handlers import membership
from pinfold.core.directory.records import leases, ledger
from pinfold.core.evolve import evolve
from pinfold.core.node import guards
from pinfold.core.node import io as node_io
from tests.cases.switches import (
    declare_mutant_for_known_bug,
    replace_everywhere,
    wrap_function,
    wrap_method,
)


@declare_mutant_for_known_bug(
    "C52",
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "session leases from before a directory restart never expire",
)
def inject_bug_restart_forgets_session_leases(patch: pytest.MonkeyPatch) -> None:

    def start_without_session_leases(original: Any, *args: Any, **kwargs: Any) -> Any:
        ready = original(*args, **kwargs)
        args[0].state.session_due.clear()
        return ready

    wrap_method(patch, Directory, "start", start_without_session_leases)


@declare_mutant_for_known_bug(
    "C52",
    "lease expiry",
    "Directory restart and restore; Paused directory; DUR-1",
    "every directory restart resets each lease to its full length",
)
def inject_bug_every_restart_renews_leases(patch: pytest.MonkeyPatch) -> None:

    def reset_lease_expiries(original: Any, state: Any, config: Any) -> Any:
        state.session_leases.clear()
        state.node_leases.clear()
        return original(state, config)

    wrap_function(patch, leases.persist_lease_expiries, reset_lease_expiries)


@declare_mutant_for_known_bug(
    "C52",
    "durability order",
    "Directory restart and restore; Paused directory; DUR-1",
    "the clock is not saved while a persisted lease runs, so a restart loses the elapsed time",
)
def inject_bug_lease_clock_is_not_saved(patch: pytest.MonkeyPatch) -> None:
    replace_everywhere(patch, leases.should_persist_lease_clock, lambda ctx: False)


@declare_mutant_for_known_bug(
    "C54",
    "tier",
    "Migration; BYTES-1",
    "a node serves loaded blocks without comparing their checksums",
)
def inject_bug_loaded_blocks_skip_checksums(patch: pytest.MonkeyPatch) -> None:

    def trust_loaded_blocks(original: Any, ctx: Any, operation: Any, event: Any) -> None:
        expected = ctx.state.copies[operation.copy].checksums
        checksums = (
            tuple(expected[block] for block in operation.loaded) if expected else event.checksums
        )
        original(ctx, operation, evolve(event, checksums=checksums))

    kind, original = node.COMPLETION_HANDLERS[events.BlocksLoaded]
    patch.setitem(
        node.COMPLETION_HANDLERS,
        events.BlocksLoaded,
        (kind, lambda ctx, operation, event: trust_loaded_blocks(original, ctx, operation, event)),
    )
    assert original is node_io.on_blocks_loaded


@declare_mutant_for_known_bug(
    "C55",
    "guards",
    "Guards; Paused reader; COPY-1",
    "a node grants reads and guards on any known copy, even an unverified or freeing one",
)
def inject_bug_unreadable_copies_are_served(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        guards,
        "find_read_refusal",
        lambda copy: ("", "") if copy is not None else ("StaleCopy", "copy_known"),
    )


@declare_mutant_for_known_bug(
    "C57",
    "client",
    "Reads; ROUTE-1",
    "a get reports success although the node refused its stale route",
)
def inject_bug_refused_read_reports_success(patch: pytest.MonkeyPatch) -> None:

    def finish_get_as_success(ctx: Any, record: Any, refusal: Any) -> None:
        route = record.route
        got = GotGroup(route.group, route, (), "", (), route.tier, None)
        client_get.finish_call(ctx, record, Done(got))

    replace_everywhere(patch, client_get.on_stale_route, finish_get_as_success)


@declare_mutant_for_known_bug(
    "C59",
    "move",
    "Fencing; Paused directory",
    "a deadline is sent as a time on the directory's clock instead of a duration",
    tests=("test_fetch_order_carries_remaining_time",),
)
def inject_bug_deadline_is_absolute_time(patch: pytest.MonkeyPatch) -> None:

    def send_order_with_absolute_deadline(original: Any, ctx: Any, group: Any, copy: Any) -> None:
        before = len(ctx.send)
        original(ctx, group, copy)
        for number in range(before, len(ctx.send)):
            send = ctx.send[number]
            if isinstance(send.message.body, orders.Fetch):
                body = evolve(send.message.body, deadline_ms=1_000_000 + copy.due)
                ctx.send[number] = effects.Send(send.target, evolve(send.message, body=body))

    wrap_function(patch, ledger.order_copy_creation, send_order_with_absolute_deadline)


@declare_mutant_for_known_bug(
    "C56",
    "durability order",
    "Directory restart and restore; DUR-1",
    "a directory restart erases the groups that have no hold",
)
def inject_bug_restart_drops_unheld_groups(patch: pytest.MonkeyPatch) -> None:

    def load_only_held_groups(tables: Any) -> Any:
        held = {hold.group for hold in tables.get(effects.HOLDS, {}).values()}
        groups = {
            key: record for key, record in tables.get(effects.GROUPS, {}).items() if key in held
        }
        return original({**tables, effects.GROUPS: groups})

    original = Directory.load
    patch.setattr(Directory, "load", staticmethod(load_only_held_groups))


@declare_mutant_for_known_bug(
    "C61",
    "fencing",
    "Node leases and rejoining; Brief outage; FENCE-1",
    "any registration takes over a node's name, even from a live node",
)
def inject_bug_new_process_takes_name_of_live_node(patch: pytest.MonkeyPatch) -> None:

    def register_and_replace_live_node(ctx: Any, event: Any) -> None:
        current = ctx.state.nodes.get(event.node)
        if current is not None and current.boot != event.boot:
            event = evolve(event, over=current.incarnation)
            if current.alive:
                membership.expire_node_lease(ctx, current)
        membership.on_register(ctx, event)

    patch.setitem(directory._EVENT_HANDLERS, reports.Register, register_and_replace_live_node)
