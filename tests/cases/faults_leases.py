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
from tests.cases.switches import declare_case_mutant, everywhere, wrapped, wrapped_method


@declare_case_mutant(
    "C52",
    "lease expiry",
    "Directory restart and restore; Paused directory; HOLD-2",
    "session leases from before a directory restart never expire",
)
def leases_end_with_the_term(patch: pytest.MonkeyPatch) -> None:

    def start(whole: Any, *given: Any, **more: Any) -> Any:
        ready = whole(*given, **more)
        given[0].state.session_due.clear()
        return ready

    wrapped_method(patch, Directory, "start", start)


@declare_case_mutant(
    "C52",
    "lease expiry",
    "Directory restart and restore; Paused directory; DUR-1",
    "every directory restart resets each lease to its full length",
)
def starts_forget_what_starts_have_given(patch: pytest.MonkeyPatch) -> None:

    def fix(whole: Any, state: Any, config: Any) -> Any:
        state.session_leases.clear()
        state.node_leases.clear()
        return whole(state, config)

    wrapped(patch, leases.persist_lease_expiries, fix)


@declare_case_mutant(
    "C52",
    "durability order",
    "Directory restart and restore; Paused directory; DUR-1",
    "the clock is not saved while a persisted lease runs, so a restart loses the elapsed time",
)
def time_of_waits_is_not_kept(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, leases.needs_clock_save, lambda turn: False)


@declare_case_mutant(
    "C54",
    "tier",
    "Migration; BYTES-1",
    "a node serves loaded blocks without comparing their checksums",
)
def checked_before_the_copy_only(patch: pytest.MonkeyPatch) -> None:

    def blocks_loaded(whole: Any, turn: Any, work: Any, event: Any) -> None:
        known = turn.state.copies[work.copy].checksums
        believed = tuple(known[block] for block in work.loaded) if known else event.checksums
        whole(turn, work, evolve(event, checksums=believed))

    kind, whole = node.COMPLETION_HANDLERS[events.BlocksLoaded]
    patch.setitem(
        node.COMPLETION_HANDLERS,
        events.BlocksLoaded,
        (kind, lambda turn, work, event: blocks_loaded(whole, turn, work, event)),
    )
    assert whole is node_io.on_blocks_loaded


@declare_case_mutant(
    "C55",
    "guards",
    "Guards; Paused reader; COPY-1",
    "a node grants reads and guards on any known copy, even an unverified or freeing one",
)
def one_way_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(
        guards,
        "read_refusal",
        lambda copy: ("", "") if copy is not None else ("StaleCopy", "copy_known"),
    )


@declare_case_mutant(
    "C57",
    "client",
    "Reads; ROUTE-1",
    "a get reports success although the node refused its stale route",
)
def stale_is_a_success(patch: pytest.MonkeyPatch) -> None:

    def stale(turn: Any, record: Any, refusal: Any) -> None:
        route = record.route
        got = GotGroup(route.group, route, (), "", (), route.tier, None)
        client_get.finish_call(turn, record, Done(got))

    everywhere(patch, client_get.on_stale_route, stale)


@declare_case_mutant(
    "C59",
    "move",
    "Fencing; Paused directory",
    "a deadline is sent as a time on the directory's clock instead of a duration",
    tests=("test_a_deadline_travels_as_the_time_that_is_left",),
)
def deadline_is_absolute_time(patch: pytest.MonkeyPatch) -> None:

    def order_making(whole: Any, turn: Any, g: Any, copy: Any) -> None:
        before = len(turn.send)
        whole(turn, g, copy)
        for number in range(before, len(turn.send)):
            send = turn.send[number]
            if isinstance(send.message.body, orders.Fetch):
                body = evolve(send.message.body, deadline_ms=1_000_000 + copy.due)
                turn.send[number] = effects.Send(send.target, evolve(send.message, body=body))

    wrapped(patch, ledger.order_copy_creation, order_making)


@declare_case_mutant(
    "C56",
    "durability order",
    "Directory restart and restore; DUR-1",
    "a directory restart erases the groups that have no hold",
)
def restart_drops_unheld_groups(patch: pytest.MonkeyPatch) -> None:

    def load(tables: Any) -> Any:
        held = {hold.group for hold in tables.get(effects.HOLDS, {}).values()}
        groups = {
            key: record for key, record in tables.get(effects.GROUPS, {}).items() if key in held
        }
        return whole({**tables, effects.GROUPS: groups})

    whole = Directory.load
    patch.setattr(Directory, "load", staticmethod(load))


@declare_case_mutant(
    "C61",
    "fencing",
    "Node leases and rejoining; Brief outage; FENCE-1",
    "any registration takes over a node's name, even from a live node",
)
def the_last_word_has_the_name(patch: pytest.MonkeyPatch) -> None:

    def register(turn: Any, event: Any) -> None:
        known = turn.state.nodes.get(event.node)
        if known is not None and known.boot != event.boot:
            event = evolve(event, over=known.incarnation)
            if known.alive:
                membership.expire_node_lease(turn, known)
        membership.on_register(turn, event)

    patch.setitem(directory._EVENT_HANDLERS, reports.Register, register)
