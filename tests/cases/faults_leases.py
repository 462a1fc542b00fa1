"""Seeded faults of leases, clocks and restarts."""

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
    "lapse and return",
    "Directory restart and restore; Paused directory; HOLD-2",
    "leases that were granted before a restart are not counted after it",
)
def leases_end_with_the_term(patch: pytest.MonkeyPatch) -> None:
    """After a restart nobody counts the leases that were granted before."""

    def start(whole: Any, *given: Any, **more: Any) -> Any:
        ready = whole(*given, **more)
        given[0].state.session_due.clear()
        return ready

    wrapped_method(patch, Directory, "start", start)


@declare_case_mutant(
    "C52",
    "lapse and return",
    "Directory restart and restore; Paused directory; DUR-1",
    "deadlines are reset on recovery",
)
def starts_forget_what_starts_have_given(patch: pytest.MonkeyPatch) -> None:
    """Deadlines are reset on recovery: each start gives each lease its full length."""

    def fix(whole: Any, state: Any, config: Any) -> Any:
        state.session_leases.clear()
        state.node_leases.clear()
        return whole(state, config)

    wrapped(patch, leases.persist_lease_expiries, fix)


@declare_case_mutant(
    "C52",
    "durability order",
    "Directory restart and restore; Paused directory; DUR-1",
    "the time that a dead holder's lease counts by is not kept",
)
def time_of_waits_is_not_kept(patch: pytest.MonkeyPatch) -> None:
    """The checkpoint is lost: time that only a dead holder's lease counts by dies with the
    directory.
    """
    everywhere(patch, leases.needs_clock_save, lambda turn: False)


@declare_case_mutant(
    "C54", "tier", "Migration; BYTES-1", "what was read is not compared after it was read"
)
def checked_before_the_copy_only(patch: pytest.MonkeyPatch) -> None:
    """What was read is given out as it is."""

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
    "C55", "guards", "Guards; Paused reader; COPY-1", "one way of reading is not checked"
)
def one_way_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    """A guard for mapped memory asks for nothing."""
    patch.setattr(
        guards,
        "read_refusal",
        lambda copy: ("", "") if copy is not None else ("StaleCopy", "copy_known"),
    )


@declare_case_mutant(
    "C57", "client", "Reads; ROUTE-1", "a node's no is logged and the call succeeds"
)
def stale_is_a_success(patch: pytest.MonkeyPatch) -> None:
    """A node's no is logged, and the call goes on."""

    def stale(turn: Any, record: Any, refusal: Any) -> None:
        route = record.route
        got = GotGroup(route.group, route, (), "", (), route.tier, None)
        client_get.finish_call(turn, record, Done(got))

    everywhere(patch, client_get.on_stale_route, stale)


@declare_case_mutant(
    "C59",
    "move",
    "Fencing; Paused directory",
    "a deadline travels as an instant of the sender's clock",
    tests=("test_a_deadline_travels_as_the_time_that_is_left",),
)
def instants_travel(patch: pytest.MonkeyPatch) -> None:
    """A deadline leaves as an instant of the directory's clock."""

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
    "recovery erases what has no live lease",
)
def recovery_sweeps(patch: pytest.MonkeyPatch) -> None:
    """What has no live lease when it is read back is erased."""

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
    "any registration takes over the node name",
)
def the_last_word_has_the_name(patch: pytest.MonkeyPatch) -> None:
    """A registration replaces another boot, though that one may live, and without saying that it
    means to.
    """

    def register(turn: Any, event: Any) -> None:
        known = turn.state.nodes.get(event.node)
        if known is not None and known.boot != event.boot:
            event = evolve(event, over=known.incarnation)
            if known.alive:
                membership.expire_node_lease(turn, known)
        membership.on_register(turn, event)

    patch.setitem(directory._EVENT_HANDLERS, reports.Register, register)
