"""A put to a full node is deferred at the directory until the node has freed space."""

from __future__ import annotations

from typing import Any

import pytest
from attrs import evolve

from pinfold.core import commands, orders
from pinfold.core.answers import CommandCancelled, Created, Pinned, Refused
from pinfold.core.commands import Batch, Cancel, Create, Evict, Ref
from pinfold.core.directory.handlers import admission
from pinfold.core.directory.handlers.admission import WAIT_MS
from pinfold.core.directory.state import DeferredCommands
from pinfold.core.events import ForTenant
from pinfold.core.ids import NodeName, Reason, SessionId, State, Tier, group_id
from pinfold.core.limits import TenantLimits
from pinfold.core.reports import Part
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import (
    BLOCK,
    CLIENT,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, sized_spec

PUT = commands.Create(make_spec("C"), wait=True)

A = make_spec("a")
ANY = NodeName("")


@pytest.fixture(name="world")
def directory_harness_fixture():
    world = DirectoryHarness(N1, capacity=2, high=1000, low=1000)
    world.put("A")
    world.put("B")
    return world


def make_command(world, sequence_offset, body):
    """Build a command whose sequence number is `ahead` beyond the session's next one."""
    first = world.sequences[world.session] + 1
    return commands.Command(CLIENT, world.session, first + sequence_offset, first, body)


def list_response_types(world):
    return [type(reply.message.answer) for reply in world.ready.reply]


def report_evicted_copy_freed(world):
    [order] = world.sent_orders(orders.Free)
    world.report_freed(order.copy)


def test_commands_waiting_for_space_apply_once_and_in_order(world):
    for ahead, body in ((0, PUT), (1, commands.Pin(group_id_of("B"))), (0, PUT)):
        assert world.step(make_command(world, ahead, body)).reply == ()
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [Created, Pinned]
    assert world.state.admission.deferred == world.state.admission.claimed == {}


def test_put_waiting_for_space_can_be_cancelled(world):
    world.step(make_command(world, 0, PUT))
    world.step(make_command(world, 0, commands.Cancel()))
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [CommandCancelled]
    assert group_id_of("C") not in world.state.groups


def test_later_puts_fail_at_once_after_wait_for_space_times_out(world):
    world.tick()
    world.step(make_command(world, 0, PUT))
    world.tick(WAIT_MS)
    assert list_response_types(world) == [Refused]
    world.step(make_command(world, 1, PUT))
    assert list_response_types(world) == [Refused]
    assert world.is_in_state("B", State.LOCAL)


def test_command_that_a_tick_resumes_gets_the_tick_that_it_asks_for():
    world = DirectoryHarness(N1, "n2", capacity=2, high=1000, low=1000)
    world.put("A", node=N1)
    world.put("B", node=N1)
    world.tick()
    world.step(make_command(world, 0, evolve(PUT, node=N1)))
    world.step(make_command(world, 1, commands.Drain("n2")))
    world.step(make_command(world, 0, commands.Cancel()))
    world.tick()
    assert world.state.nodes["n2"].draining
    assert world.state.alarm_at == world.state.meta.clock_ms


def test_commands_waiting_for_space_stay_restricted_to_their_tenant(world):
    key = evolve(PUT.spec.key, tenant="other")
    world.step(
        ForTenant(
            "other",
            make_command(world, 0, evolve(PUT, spec=commands.Spec(group_id(key), key, (1,)))),
        )
    )
    world.step(ForTenant("other", make_command(world, 1, commands.Pin(group_id_of("B")))))
    report_evicted_copy_freed(world)
    assert list_response_types(world) == [Created, Refused]


def test_refused_put_evicts_nothing(world):
    world.expect_refusal(evolve(PUT, spec=evolve(PUT.spec, group=group_id_of("D"))), "BadRequest")
    world.pin("A")
    world.expect_refusal(commands.Create(make_spec("E", 2), wait=True), "NoSpace")
    world.tick()
    assert world.sent_orders(orders.Free) == []


def admit(d: StagedDirectory, *items: Any, tenant: str = "", **config: Any) -> Any:
    """Return the nodes that admission chooses for a batch, or None if it defers the batch."""
    placed = admission.place_or_defer_puts(
        d.context(tenant, **config), d.next_command(Batch(items))
    )
    return placed and [getattr(item, "node", None) for item in placed.body.items]


def waiting(name: str, slots: int = 1, node: NodeName = ANY, **spec: Any) -> Create:
    return Create(sized_spec(name, slots, **spec), node, wait=True)


def test_only_puts_that_will_reserve_space_are_placed() -> None:
    d = StagedDirectory(N1)
    old = d.add("a")
    d.create("w")
    d.execute(Evict(d.add("e")))
    d.state.tenants["u"] = TenantLimits("u", write_bytes_per_s=1)
    d.state.pacer.paced["u"] = 10**15
    skipped = (
        waiting("a"),
        waiting("w"),
        waiting("b"),
        waiting("c", 0),
        waiting("d", tenant="u"),
        Create(sized_spec("f")),
    )
    assert admit(d, Ref(old), waiting("b"), waiting("e"), *skipped) == [None, N1, N1, *[ANY] * 6]
    assert (d.state.admission.claimed, d.state.admission.deferred, d.state.alarm_at) == (
        {},
        {},
        NO_ALARM,
    )
    assert admit(d, waiting("b"), batch_items=1) == [N1]
    assert admit(d, waiting("b"), waiting("c")) == [ANY, ANY]


def test_batch_keeps_a_chain_together_and_spreads_the_rest() -> None:
    d = StagedDirectory()
    assert admit(d, waiting("a", 5, N2), waiting("b", parent=A.group), waiting("c")) == [N2, N2, N1]
    assert admit(d, *map(waiting, "abc"), placement="round_robin") == [N1, N2, N1]


def test_deferred_batch_claims_space_and_protects_its_parents() -> None:
    d = StagedDirectory(N1, capacity=4, high=1_000)
    d.fill("pxyz")
    parent = d.ids["p"]
    items = waiting("a", 2, parent=parent), waiting("b", parent=A.group)
    assert admit(d, *items, tenant="t") is None
    command = d.next_command(Batch(tuple(evolve(item, node=N1) for item in items)))
    deferral = DeferredCommands((command,), ((N1, 3),), "t", NOW + 200, (parent,))
    assert (d.state.admission.deferred, d.evicted()) == ({d.session: deferral}, "xyz")
    assert (
        d.state.admission.claimed,
        d.state.admission.extending,
        d.get_counter("puts_deferred"),
    ) == (
        {N1: 3},
        {parent: 1},
        2,
    )
    ctx = d.context()
    ctx.now += 200
    assert list(admission.pop_resumable_commands(ctx)) == [deferral]
    assert (d.state.admission.claimed, d.state.admission.extending, d.state.ranking.unranked) == (
        {},
        {},
        {parent: None},
    )


@pytest.mark.parametrize(("slots", "nodes", "alarm"), [(1, [N1], NO_ALARM), (2, None, NOW + 200)])
def test_put_waits_only_if_it_needs_the_space_being_freed(
    slots: int, nodes: Any, alarm: int
) -> None:
    d = StagedDirectory(N1, capacity=2, high=1_000)
    d.execute(Evict(d.add("x")))
    assert (admit(d, waiting("a", slots)), d.state.alarm_at) == (nodes, alarm)


@pytest.mark.parametrize(
    ("quota", "records", "sizes", "nodes", "evicted"),
    [
        (6, 9, (1, 2), [N1, N1], ""),
        (5, 9, (1, 2), [N1, N1], "x"),
        (9, 5, (1, 1), [N1, N1], ""),
        (9, 4, (1, 1, 1), [N1] * 3, "xy"),
        (3, 9, (3, 1), [N1, ANY], "xyz"),
        (3, 9, (4,), [ANY], ""),
        (2, 9, (1,), [ANY], ""),
    ],
)
def test_batch_books_its_tenants_quota(
    quota: int, records: int, sizes: tuple[int, ...], nodes: list[NodeName], evicted: str
) -> None:
    d = StagedDirectory(N1, high=1_000)
    d.fill("xyz")
    d.state.tenants["t"] = TenantLimits("t", quota_bytes=quota * BLOCK, records=records)
    assert (admit(d, *map(waiting, "abc", sizes)), d.evicted()) == (nodes, evicted)


@pytest.mark.parametrize(
    ("held", "node", "reason"), [(False, N2, Reason.EVICTED), (True, ANY, Reason.NONE)]
)
def test_put_replaces_an_unheld_group_on_a_failing_disk(
    held: bool, node: NodeName, reason: Reason
) -> None:
    d = StagedDirectory()
    d.add("a")
    if held:
        d.pin("a")
    d.change_copy("a", 0, tier=Tier.SSD)
    d.fail(N1, Part.DISK, unreadable=True)
    assert (admit(d, waiting("a")), d.get_group("a").reason) == ([node], reason)


def test_put_that_exceeds_its_quota_keeps_the_group_on_a_failing_disk() -> None:
    d = StagedDirectory()
    d.add("a")
    d.change_copy("a", 0, tier=Tier.SSD)
    d.fail(N1, Part.DISK, unreadable=True)
    d.state.tenants["t"] = TenantLimits("t", quota_bytes=BLOCK)
    assert (admit(d, waiting("a")), d.get_group("a").reason) == ([ANY], Reason.NONE)


def test_queue_is_ordered_drops_duplicates_and_takes_cancellations() -> None:
    d = StagedDirectory()
    first, second, third = [d.next_command(Ref(A.group), sequence=number) for number in (1, 2, 3)]
    d.state.admission.deferred[d.session] = DeferredCommands((first,), (), "", NOW, ())
    ctx = d.context()
    for command in (third, second, evolve(first, body=Evict(A.group))):
        admission.enqueue_behind_deferred_command(ctx, command)
    assert (d.state.admission.deferred[d.session].commands, d.state.alarm_at) == (
        (first, second, third),
        NO_ALARM,
    )
    cancel = evolve(second, body=Cancel())
    admission.enqueue_behind_deferred_command(ctx, cancel)
    assert (d.state.admission.deferred[d.session].commands, d.state.alarm_at) == (
        (first, cancel, third),
        NOW,
    )


@pytest.mark.parametrize(
    ("due", "body", "is_open", "resumes"),
    [
        (NOW + 1, Ref(A.group), True, False),
        (NOW, Ref(A.group), True, True),
        (NOW + 1, Cancel(), True, True),
        (NOW + 1, Ref(A.group), False, True),
    ],
)
def test_wait_for_space_ends(due: int, body: Any, is_open: bool, resumes: bool) -> None:
    d = StagedDirectory(capacity=2)
    d.execute(Evict(d.add("x")))
    full = DeferredCommands((d.next_command(body),), ((N1, 2), (N2, 9)), "", due, ())
    fitting = DeferredCommands((d.next_command(Ref(A.group)),), ((N1, 1),), "", NOW + 1, ())
    d.state.admission.deferred = {
        d.session if is_open else SessionId(99): full,
        d.open_session(): fitting,
    }
    assert list(admission.pop_resumable_commands(d.context())) == [full] * resumes + [fitting]
    assert list(d.state.admission.slow_to_free) == [N1] * (due == NOW)
