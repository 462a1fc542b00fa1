"""The cost of a step does not grow with the number of groups; large tasks run in batches."""

from __future__ import annotations

import sys
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import pytest
from attrs import evolve
from hypothesis import given
from hypothesis import strategies as st

from pinfold.core import commands as commands
from pinfold.core import long_passes, split_tables
from pinfold.core.answers import Refused
from pinfold.core.directory import Directory
from pinfold.core.directory.policy import ranking
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.directory.records import large_tables
from pinfold.core.directory.records.large_tables import split_large_tables
from pinfold.core.directory.state import StoreSpec
from pinfold.core.events import Tick
from pinfold.core.ids import Peer, State
from pinfold.core.reports import Heartbeat, Inventory, Register, Report, Sealed
from pinfold.verify.simulator.model import Run
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_inventory_entry,
    make_spec,
)
from tests.support.simulated_runs import generate_steps, run_steps
from tests.support.state_parts import read_all_fields

NAMES = "ABCDE"
FEW = 60
MANY = 240


class FullNodeHarness(DirectoryHarness):
    """A directory harness whose node n1 is full with `count` groups, each pinned if `held`.

    Invariant checks are off, as in production.
    """

    def __init__(self, count: int, *, held: bool = False, **config: Any) -> None:
        super().__init__(
            N1, N2, capacity=count, housekeeping_items=2, list_look_max=8, checks=False, **config
        )
        for number in range(count):
            self.step_without_invariant_checks(
                self.make_sequenced_command(commands.Create(make_spec(f"g{number}"), N1))
            )
            (copy,) = self.state.copies[group_id_of(f"g{number}")]
            self.step_without_invariant_checks(
                Report(N1, self.incarnation_of(N1), (Sealed(copy.id, MANIFEST),))
            )
        if not held:
            for hold in tuple(self.state.holds):
                self.step_without_invariant_checks(
                    self.make_sequenced_command(commands.Unpin(hold))
                )

    def step_without_invariant_checks(self, event: Any) -> Any:
        return self.directory.step(event, self.now)

    def make_sequenced_command(self, body: commands.Body) -> commands.Command:
        self.sequences[self.session] += 1
        return commands.Command(
            CLIENT, self.session, self.sequences[self.session], self.sequences[self.session], body
        )


def count_executed_lines(run: Callable[[], object]) -> int:
    """Count the Python lines that `run` executes, as a measure of cost that needs no clock."""
    count = 0

    def trace_line(frame: Any, event: str, _: Any) -> Any:
        nonlocal count
        count += event == "line"
        return trace_line

    before = sys.gettrace()
    sys.settrace(trace_line)
    try:
        run()
    finally:
        sys.settrace(before)
    return count


STEPS: dict[str, tuple[bool, Callable[[FullNodeHarness], Any]]] = {
    # Case name -> (whether all groups are pinned, function that builds the event).
    "a refused evict": (
        True,
        lambda w: w.make_sequenced_command(commands.Evict(group_id_of("g3"))),
    ),
    "explain": (
        False,
        lambda w: commands.Explain(CLIENT, "", w.session, commands.Evict(group_id_of("g3"))),
    ),
    "describe": (True, lambda w: commands.Describe(CLIENT, "", group_id_of("g3"))),
    "status": (True, lambda w: commands.Status(CLIENT, "")),
    "a page": (False, lambda w: commands.ListGroups(CLIENT, "", limit=3)),
    "a page of a node": (False, lambda w: commands.ListGroups(CLIENT, "", limit=3, node=N1)),
    "a page of nobody": (
        False,
        lambda w: commands.ListGroups(CLIENT, "", limit=3, tenant="nobody"),
    ),
    "the end of a session with many holds": (
        True,
        lambda w: commands.CloseSession(CLIENT, "", w.session),
    ),
    "the end of a node with many copies": (
        False,
        lambda w: Heartbeat(N1, w.incarnation_of(N1), 1, 0, last=True),
    ),
    "an empty inventory": (
        False,
        lambda w: Inventory(N1, w.incarnation_of(N1), 1, 10**6, 99, 0, 1, ()),
    ),
    "a drain": (False, lambda w: w.make_sequenced_command(commands.Drain(N1))),
    "a Tick at rest": (True, lambda w: Tick()),
}


@pytest.mark.parametrize("name", STEPS)
def test_step_cost_is_independent_of_group_count(name: str) -> None:
    held, event = STEPS[name]
    line_counts = []
    for count in (FEW, MANY):
        world = FullNodeHarness(count, held=held, high=1000, low=1000)
        world.step_without_invariant_checks(Tick())
        step = event(world)
        line_counts.append(
            count_executed_lines(
                lambda world=world, step=step: [
                    world.step_without_invariant_checks(step),
                    world.step_without_invariant_checks(Tick()),
                ]
            )
        )  # type: ignore[misc]
    assert line_counts[1] <= 1.2 * line_counts[0], line_counts


@pytest.mark.parametrize("policy", POLICIES)
def test_eviction_batch_cost_is_independent_of_node_size(policy: str) -> None:
    line_counts = []
    for count in (FEW, MANY):
        world = FullNodeHarness(count, high=500, low=100, eviction=policy)
        assert len(world.state.ranking.unranked) <= 8
        # Rank all groups now, so that neither size has more ranking work pending.
        ranking.rebuild_ranks(world.state, world.config)
        line_counts.append(
            max(
                count_executed_lines(
                    lambda world=world: world.step_without_invariant_checks(Tick())
                )
                for _ in range(5)
            )
        )  # type: ignore[misc]
        assert world.get_counter("evictions") == 10
    assert line_counts[1] <= 1.2 * line_counts[0], line_counts


def test_large_inventory_is_reconciled_in_batches() -> None:
    """A node with many copies does not block the directory, and is ready after the last batch.

    If a copy changes between two batches, the now outdated inventory does not undo the change.
    """
    world = DirectoryHarness(N1, N2, housekeeping_items=2)
    names = "ABCDEFGH"
    copies = {name: world.put(name, N1) for name in names}
    for name in names:
        world.ref(name)  # the record of an unheld group would not change
    world.expire_node_lease(N1)
    while world.state.membership.expiring_nodes:
        world.tick()
    world.step(Register(N1, "b1", Peer("node/n1"), 100))
    entries = [make_inventory_entry(copies[name]) for name in names if name not in "CH"]
    world.send_inventory(N1, entries, number=0)
    present_counts = []
    while world.state.inventories.comparing:
        present_counts.append(
            sum(
                not world.get_copy(copy).absent
                for copy in copies.values()
                if world.role_of(copy) is not None
            )
        )
        assert not world.state.membership.links[N1].ready
        assert world.ready.alarm == world.now
        if len(present_counts) == 2:
            world.report_copy_lost(copies["G"])
        world.tick()
    assert present_counts == [2, 3, 5]
    assert "".join(name for name in names if world.role_of(copies[name]) is not None) == "ABDEF"
    assert world.state.membership.links[N1].ready


def test_new_process_cannot_register_until_lease_expiry_is_processed() -> None:
    world = DirectoryHarness(N1, N2, housekeeping_items=2)
    copies = [world.put(name, N1) for name in "ABCDE"]
    for name in "ABCDE":
        world.ref(name)  # the record of an unheld group would not change
    world.expire_node_lease(N1)
    assert [world.get_copy(copy).absent for copy in copies] == [True, True, False, False, False]
    world.restart()
    new_process = Register(N1, "b2", Peer("node/n1"), 100, over=world.incarnation_of(N1))
    world.step(new_process)
    assert not world.state.nodes[N1].alive
    while world.state.membership.expiring_nodes:
        world.tick()
    assert all(world.get_copy(copy).absent for copy in copies)
    world.step(new_process)
    assert world.state.nodes[N1].alive


def test_stalled_node_rejoins_at_once_and_its_inventory_settles_the_rest() -> None:
    world = DirectoryHarness(N1, N2, housekeeping_items=2)
    *kept, lost = [world.put(name, N1) for name in "ABCDE"]
    unreached = world.get_group("D")
    world.expire_node_lease(N1)
    world.register(N1, ready=False)
    world.send_inventory(N1, map(make_inventory_entry, kept))
    while world.state.inventories.comparing:
        world.tick()
    assert not any(world.get_copy(copy).absent for copy in kept)
    assert world.role_of(lost) is None
    assert world.get_group("D") == unreached


def test_delayed_registration_of_a_stopped_node_does_not_end_the_pass() -> None:
    world = DirectoryHarness(N1, housekeeping_items=2)
    for name in NAMES:
        world.put(name)
    world.send_heartbeat(N1, last=True)
    world.register(N1, ready=False)
    assert not world.state.nodes[N1].alive


def test_periodic_inventories_do_not_restart_the_first_comparison() -> None:
    world = DirectoryHarness(N1, housekeeping_items=1)
    for number in range(20):
        world.put(f"g{number}")
    world.restart()
    for _ in range(21):  # one step for each copy, and one to finish
        world.send_inventory(N1)
        world.tick()
    assert world.state.membership.links[N1].ready


def test_term_starts_alike_in_pieces_and_reports_progress(monkeypatch) -> None:
    world = DirectoryHarness(N1, N2)
    for number in range(20):
        world.put(f"g{number}", (N1, N2)[number % 2])

    def start_term():
        reports = []
        on_progress = partial(reports.append, None)
        directory = Directory(world.config, Directory.load(world.store.load(), on_progress))
        directory.start(0, on_progress=on_progress)
        return directory.state, len(reports)

    whole, _ = start_term()
    monkeypatch.setattr(long_passes, "SORT_ITEMS", 3)
    monkeypatch.setattr(long_passes, "REPORT_ITEMS", 1)
    in_pieces, report_count = start_term()
    assert in_pieces == whole
    assert report_count > 8 * 20


@given(st.lists(st.integers(0, 9)), st.integers(1, 5))
def test_sort_in_pieces_equals_one_sort(items, piece) -> None:
    with patch.object(long_passes, "SORT_ITEMS", piece):
        assert long_passes.sort_in_pieces(items, long_passes.ignore_progress) == sorted(items)


def test_holds_of_ended_session_are_released_in_batches() -> None:
    """The directory continues to release the holds after it restarts."""
    world = DirectoryHarness(N1, housekeeping_items=2)
    for name in NAMES:
        world.put(name)
    session = world.open_session()
    for name in NAMES:
        world.pin(name, session)
    assert world.send_request(commands.CloseSession(CLIENT, "end", session)).released == 5
    remaining = [len(world.state.holds)]
    world.restart()
    while world.state.leases.orphaned_owners:
        world.tick()
        remaining.append(len(world.state.holds))
    assert remaining == [3, 1, 0]


def test_reused_session_name_inherits_no_orphaned_holds() -> None:
    world = DirectoryHarness(N1, housekeeping_items=1)
    job = world.open_session("job")
    for name in NAMES:
        world.put(name)
        world.pin(name, job)
    world.send_request(commands.CloseSession(CLIENT, "end", job))
    assert world.state.leases.orphaned_owners == {"job": None}
    opened = world.send_request(commands.OpenSession(CLIENT, "again", "job"))
    assert not isinstance(opened, Refused)
    assert (opened.holds, world.state.holds, world.state.leases.orphaned_owners) == ((), {}, {})


def test_split_tables_behave_like_dicts(monkeypatch: pytest.MonkeyPatch) -> None:
    """The simulator checks every step of a run, in which each restart splits the tables."""
    monkeypatch.setattr(split_tables, "SPLIT_SIZE", 0)
    run = run_steps(3, generate_steps(3, 150))
    assert isinstance(run, Run), run
    assert type(run.directory_state.groups) is split_tables.SplitTable


def test_no_dict_grows_with_the_number_of_groups(monkeypatch: pytest.MonkeyPatch) -> None:
    """Resizing a dict takes time in proportion to its size."""
    monkeypatch.setattr(split_tables, "SPLIT_SIZE", 50)
    world = FullNodeHarness(1_500, held=True, high=1000, low=1000, quotas=(("*", 10**6),))
    world.step_without_invariant_checks(Heartbeat(N1, world.incarnation_of(N1), 1, 0, last=True))
    while world.state.membership.expiring_nodes:
        world.step_without_invariant_checks(Tick())
    tables = list(read_all_fields(world.state).items())
    tables += [
        (name, inner) for name, table in tables if type(table) is dict for inner in table.values()
    ]
    assert [name for name, table in tables if type(table) is dict and len(table) > 1_200] == []


def test_split_table_keeps_its_order_while_others_are_staggered(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(split_tables, "SPLIT_SIZE", 100)
    monkeypatch.setattr(large_tables, "STAGGER_SIZE", 50)
    state = Directory.blank("test")
    state.copies.update(dict.fromkeys(range(100)))
    split_large_tables(state)
    assert (type(state.copies), list(state.copies)) == (split_tables.SplitTable, list(range(100)))


def test_tables_of_equal_size_resize_at_different_insertions() -> None:
    state = DirectoryHarness(N1).state
    tables = [state.groups, state.copies, state.group_of, state.ordered, state.usage.access]
    resizes = Counter()
    for key in range(50_000):
        if key % 500 == 0:
            split_large_tables(state)
        for table in tables:
            size = sys.getsizeof(table)
            table[key] = key
            resizes[key] += key > 30_000 and sys.getsizeof(table) != size
    assert (resizes.total(), max(resizes.values())) == (len(tables), 1)
    assert all(list(table.items()) == [(key, key) for key in range(50_000)] for table in tables)


@pytest.mark.parametrize("limit", ["quota", "node"])
@pytest.mark.parametrize("wait", [False, True])
def test_put_does_not_evict_all_excess_of_a_reduced_limit(limit: str, wait: bool) -> None:
    world = FullNodeHarness(MANY, high=1000, low=1000)
    step = world.step_without_invariant_checks
    step(world.make_sequenced_command(commands.Drain(N2)))
    if limit == "quota":
        step(world.make_sequenced_command(commands.SetLimits("t", quota_bytes=10 * 4096)))
        while world.state.evictor.recounting is not None:
            step(Tick())
    else:
        step(Register(N1, "b1", Peer("node/n1"), 10))
    step(world.make_sequenced_command(commands.Create(make_spec("new"), wait=wait)))
    step(Tick())
    assert 0 < world.get_counter("evictions") <= 6


def test_purge_evicts_a_bounded_batch_per_step() -> None:
    world = FullNodeHarness(MANY, high=1000, low=1000)
    world.step_without_invariant_checks(world.make_sequenced_command(commands.Purge("t")))
    world.step_without_invariant_checks(Tick())
    assert world.get_counter("evictions_asked") == 8


@pytest.mark.parametrize("limit", ["quota", "store"])
def test_reduced_limit_evicts_coldest_first_and_held_groups_last(limit: str) -> None:
    world = DirectoryHarness(N1, stores=100, high=1000, low=1000, eviction="lru")
    for name in "ABCDEF":
        world.put(name)
        world.move_and_commit(name, STORE)
    holds = [world.ref(name) for name in "ABC"]
    world.send_request(commands.Locate(CLIENT, "l", tuple(map(group_id_of, "FED"))))

    def reduce_to(slots: int) -> None:
        if limit == "quota":
            world.execute(commands.SetLimits("t", quota_bytes=slots * 4096, records=100))
        else:
            world.config = evolve(world.config, stores=(StoreSpec(STORE, slots),))
            world.restart()
        world.advance(1_500)

    def list_kept() -> str:
        return "".join(name for name in "ABCDEF" if world.is_in_state(name, State.REMOTE))

    world.advance(1_000)
    reduce_to(5)
    # A restart orders groups that were used at about the same time by their creation.
    assert list_kept() == ("ABCDE" if limit == "quota" else "ABCEF")
    reduce_to(2)
    assert list_kept() == "ABC"
    world.execute(commands.Unref(holds[1]))
    world.advance(1_500)
    assert list_kept() == "AC"
