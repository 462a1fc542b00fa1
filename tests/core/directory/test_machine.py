"""What the directory does at its start and around each event: clocks, alarms and checks."""

from __future__ import annotations

import pytest
from attrs import evolve

from pinfold.core import effects
from pinfold.core.answers import Answered, CommandCancelled
from pinfold.core.commands import Batch, Cancel, Create, Evict, OpenSession, Status
from pinfold.core.directory import Directory, invariants, machine
from pinfold.core.directory.state import SELF_KEY, DirectoryConfig, Mark, Meta
from pinfold.core.errors import InvariantViolation, WorldError
from pinfold.core.events import ForTenant
from pinfold.core.ids import GroupId, SessionId
from tests.support.bare_directory import NOW
from tests.support.directory_harness import CLIENT, N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory, sized_spec, summarize

G = GroupId(b"g")
QUERY = Status(CLIENT, "q")


def test_blank_store_starts_at_time_one() -> None:
    assert Directory.blank("s").meta == Meta("s", 0, 1, 0, 0, 1)
    assert Directory.blank("s", 4_095).meta == Meta("s", 4_095, 4_096, 0, 0, 1)


def test_damaged_store_and_unknown_event_are_rejected() -> None:
    state = Directory.blank("s")
    orphan = Answered(0, 1, SessionId(1), 1, CommandCancelled(1))
    with pytest.raises(WorldError, match="no meta record"):
        Directory.load({})
    with pytest.raises(WorldError, match="unknown session 1"):
        Directory.load(
            {effects.META: {effects.META: state.meta}, effects.ANSWERS: {(1, 1): orphan}}
        )
    with pytest.raises(TypeError, match="cannot handle Cancel"):
        Directory(DirectoryConfig(), state).step(Cancel(), 0)


def test_start_claims_the_next_term_and_keeps_the_first_cluster_id() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s", 1))
    ready = directory.start(7, 4, "c")
    meta = Meta("s", 1, 2, 5, 0, 1)
    assert ready.persist == (
        (effects.MARKS, SELF_KEY, Mark("c")),
        (effects.META, effects.META, meta),
    )
    assert (ready.alarm, directory.state.alarm_at, directory.state.started_at) == (7, 1, 1)
    assert directory.start(8, 2, "d").persist == (
        (effects.META, effects.META, evolve(meta, term=6)),
    )
    directory.step(QUERY, 10)
    assert directory.state.meta.clock_ms == 3


def test_restore_continues_beyond_the_bound_and_persists_it_last() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s", 1))
    ready = directory.restore(7, 500, cluster="c")
    meta = directory.state.meta
    assert (evolve(meta, revision=0), meta.revision >= 500) == (Meta("s", 1, 2, 501, 0, 1), True)
    assert (ready.persist[-1], ready.alarm) == ((effects.META, effects.META, meta), 7)
    assert (directory.state.cluster, SELF_KEY in directory.state.restored) == ("c", True)


def test_start_finds_shrunk_locations_and_broken_chains() -> None:
    d = StagedDirectory(N1, N2, N3, stores=9)
    d.add("a", slots=2, parent=G)
    d.add("b", N2, slots=2, parent=d.ids["a"])
    d.change_node(N1, capacity=1)
    d.change_node(N2, capacity=2)
    d.change_node(N3, capacity=0, alive=False)
    d.state.used[STORE] = 10
    d.state.membership.links = {}
    d.state.chains.chain_checks = {}
    d.directory.start(0)
    assert (list(d.state.membership.shrunk), list(d.state.membership.links)) == (
        [N1, STORE],
        [N1, N2],
    )
    assert d.state.chains.chain_checks == {d.ids["a"]: False}


def test_clock_of_a_loaded_state_starts_with_its_first_step() -> None:
    directory = Directory(DirectoryConfig(), Directory.blank("s"))
    clocks = []
    for now in (500, 501, 400, 501, 503, 9_000):
        directory.step(QUERY, now)
        clocks.append(directory.state.meta.clock_ms)
    assert clocks == [1, 2, 2, 2, 4, 1_004]


@pytest.mark.parametrize(("delay_ms", "alarm"), [(-5, 0), (0, 0), (1, 1), (1_001, 1_000)])
def test_alarm_is_between_now_and_the_longest_step(delay_ms: int, alarm: int) -> None:
    d = StagedDirectory()
    d.state.alarm_at = NOW + delay_ms
    assert d.step(QUERY).alarm == alarm


@pytest.mark.parametrize(
    ("every", "checks", "failing_step"), [(1, True, 1), (3, True, 3), (0, True, 0), (1, False, 0)]
)
def test_whole_state_is_checked_periodically(every: int, checks: bool, failing_step: int) -> None:
    d = StagedDirectory()
    d.add("a")
    d.state.used[N1] += 1
    directory = Directory(evolve(d.config, checks=checks, check_all_every=every), d.state)
    for step in range(1, 5):
        if failing_step and step % failing_step == 0:
            with pytest.raises(InvariantViolation, match="CAP-1"):
                directory.step(QUERY, 0)
        else:
            assert len(directory.step(QUERY, 0).reply) == 1


def test_each_changed_record_is_checked(monkeypatch: pytest.MonkeyPatch) -> None:
    d = StagedDirectory(checks=True)
    groups = [d.add("a"), d.add("b")]
    checked = []
    monkeypatch.setattr(invariants, "check_group", lambda _, group: checked.append(group))
    d.state.drains.futile_visits[N1] = 1
    d.step(QUERY)
    assert (checked, d.state.drains.futile_visits) == ([], {N1: 1})
    d.execute(Batch(tuple(map(Evict, groups))))
    assert (checked, d.state.drains.futile_visits) == (groups, {})


@pytest.mark.parametrize(("outdated", "remaining"), [(6, 6), (7, 0)])
def test_ranks_are_refreshed_after_two_batches(outdated: int, remaining: int) -> None:
    d = StagedDirectory(housekeeping_items=3)
    d.state.ranking.unranked = dict.fromkeys(GroupId(bytes([index])) for index in range(outdated))
    d.step(QUERY)
    assert len(d.state.ranking.unranked) == remaining


def test_large_tables_are_split_every_1024_revisions(monkeypatch: pytest.MonkeyPatch) -> None:
    d = StagedDirectory()
    splits = []
    monkeypatch.setattr(machine, "split_large_tables", splits.append)
    for revision in (511, 1_022, 1_023, 1_024):
        d.state.meta = evolve(d.state.meta, revision=revision)
        d.open_session()
        assert len(splits) == (revision >= 1_023)


def test_refusals_are_counted_by_reason() -> None:
    d = StagedDirectory(batch_items=2)
    revision = d.state.meta.revision
    d.context()
    batch = d.execute(Batch((Evict(G), Evict(G))))
    assert [each.revision for each in (batch, *batch.items)] == [revision] * 3
    assert d.state.counters == {"refused_UnknownGroup": 2}
    too_large = d.execute(Batch((Cancel(),) * 3))
    assert (summarize(too_large), too_large.revision) == (("TooLarge", "batch_items", 0), revision)


def test_only_named_sessions_get_the_tenants_prefix() -> None:
    d = StagedDirectory()
    for token, name in (("1", ""), ("2", "n")):
        d.step(ForTenant("t", OpenSession(CLIENT, token, name)))
    assert [session.name for session in d.state.sessions.values()] == ["", "", "t/n"]


def test_only_commands_behind_a_resumed_one_may_wait_again() -> None:
    d = StagedDirectory(capacity=1, high=1_000)
    d.add("x")
    d.add("y", N2)
    first, second = [
        d.next_command(Create(sized_spec(name), node, wait=True), sequence=number, low=1)
        for name, node, number in (("a", N1, 3), ("b", N2, 4))
    ]
    assert d.step(first).reply == d.step(second).reply == ()
    assert d.step(evolve(first, sequence=2)).reply[0].message.sequence == 2
    d.state.admission.deferred[d.session] = evolve(
        d.state.admission.deferred[d.session], due=NOW, tenant="t"
    )
    assert d.step(QUERY).reply[1:] == ()
    ctx = d.context()
    machine._resume_deferred_commands(ctx)
    assert [summarize(reply.message.answer) for reply in ctx.reply] == [("NoSpace", "has_room", 20)]
    assert (d.state.admission.deferred[d.session].commands, ctx.tenant) == ((second,), "")
