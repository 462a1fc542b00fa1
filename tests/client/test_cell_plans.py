"""The requests that a client of several cells sends to each."""

from types import SimpleNamespace

import pytest

from pinfold.client import calls
from pinfold.client.cells.plans import make_failure, plan_op_across_cells
from pinfold.client.cells.routing import Cell, Router
from pinfold.core import commands
from pinfold.core.answers import Located
from pinfold.core.client.calls import Ask, Do, Done, GetGroup, PutGroup
from pinfold.core.commands import Spec
from pinfold.core.ids import HoldId, Key, Layout, group_id, in_cell
from pinfold.engines.outage import KnownChunks
from pinfold.settings import ClientSettings
from pinfold.settings.cells import ROUTINGS
from tests.support.waiting import WAIT_S, Stopwatch

UNREACHABLE = make_failure("Unreachable", "")


def make_router(**settings):
    router = Router(ClientSettings(**settings))
    router.cells = {name: Cell(name, None, None) for name in "ab"}
    return router


@pytest.mark.parametrize("parent_cell", "ab")
def test_put_names_its_parent_only_in_the_same_cell(parent_cell):
    router = make_router(home="a")
    parent = bytes(16)
    key = Key("t", "m", "r", Layout(), "p", 1)
    router.remember_group_cell(parent, router.cells[parent_cell])
    put = PutGroup(Spec(group_id(key), key, (1,), parent=parent), (0,))
    sent = next(plan_op_across_cells(router, put))[router.cells["a"]]
    assert sent.spec.parent == (parent if parent_cell == "a" else None)


@pytest.mark.parametrize("routing", ROUTINGS)
@pytest.mark.parametrize("down", "ab")
def test_one_silent_cell_is_no_outage_for_an_engine(routing, down):
    """During an outage, an engine loads only by cached routes, also from the healthy cells."""
    router = make_router(routing=routing)
    stopwatch = Stopwatch()

    def locate(groups, **_):
        plan = plan_op_across_cells(router, calls.make_locate_request(groups, False, False, "").op)
        outcomes = None
        while True:
            assert stopwatch.elapsed_s < WAIT_S, "the outage does not end"
            try:
                steps = plan.send(outcomes)
            except StopIteration as stop:
                if stop.value is UNREACHABLE:
                    raise UNREACHABLE from None
                return
            outcomes = {
                cell: UNREACHABLE if cell.name == down else Done(Located((), ())) for cell in steps
            }

    known = KnownChunks(SimpleNamespace(locate=locate))
    known.is_directory_down = True
    known._probe_directory()
    assert not known.is_directory_down


G = group_id(Key("t", "m", "1", Layout(), "g", 1))


@pytest.mark.parametrize(
    ("op", "plan"),
    [
        (Do(commands.Create(Spec(G, None, ()))), "single_cell_op"),
        (Do(commands.Unpin(in_cell(HoldId(1, 1, 0), "a"))), "single_cell_op"),
        (Do(commands.Drain("a/n1")), "single_cell_op"),
        (Do(commands.Batch((commands.Evict(G), commands.Ref(G)))), "single_cell_op"),
        (Do(commands.Batch((commands.Evict(G),))), "evict"),
        (Do(commands.Evict(G)), "evict"),
        (Do(commands.PinPrefix((G,))), "lookup"),
        (Do(commands.ReleaseRequest("r")), "release"),
        (Do(commands.Ref(G)), "single_group_op"),
        (Do(commands.SetLimits("t")), "broadcast_op"),
        (GetGroup(G), "single_group_op"),
        (Ask(commands.Status("", "")), "status_query"),
        (Ask(commands.ListGroups("", "")), "broadcast_op"),
        (Ask(commands.Await("", "", "readable", G)), "single_group_op"),
        (Ask(commands.Await("", "", "gone", G)), "broadcast_op"),
        (Ask(commands.Await("", "", "purged", node="p")), "broadcast_op"),
        (Ask(commands.Explain("", "", 0, commands.Evict(G))), "single_group_op"),
        (Ask(commands.Explain("", "", 0, commands.PinPrefix((G,)))), "broadcast_op"),
    ],
)
def test_routing_selects_the_plan(op, plan):
    assert plan_op_across_cells(make_router(), op).__name__.lstrip("_") == f"plan_{plan}"


@pytest.mark.parametrize(
    "body",
    [commands.Drain("n1"), commands.Batch((commands.Ref(G), commands.Purge("t")))],
)
def test_command_without_a_unique_cell_is_refused(body):
    with pytest.raises(StopIteration) as end:
        next(plan_op_across_cells(make_router(), Do(body)))
    assert end.value.value.refusal.reason == "BadRequest"
