"""A purge permanently removes all groups of a tenant or model, even held or unfinished ones."""

import pytest

from pinfold.core import commands as c
from pinfold.core import effects, orders
from pinfold.core.answers import Awaited, Created, PurgeAccepted, Refused
from pinfold.core.directory.handlers import purging
from pinfold.core.events import ForTenant
from pinfold.core.ids import CopyId, NodeName, State, Tier
from pinfold.core.reports import Condition, InventoryEntry, StoreScanned
from tests.support.directory_harness import CLIENT, MANIFEST, N1, N2, STORE, World, id_of, spec_of


def purge(world: World) -> str:
    answer = world.do(c.Purge("t"))
    assert isinstance(answer, PurgeAccepted)
    return answer.purge


def outcome(world: World, purge: str) -> str:
    answer = world.ask(c.Await(CLIENT, "w", "purged", node=NodeName(purge)))
    assert isinstance(answer, Awaited)
    return answer.outcome


def test_what_is_free_goes_at_once_and_what_is_written_or_held_when_that_ends() -> None:
    world = World()
    for name in "AB":
        world.put(name)
    pin, writing = world.pin("A"), world.create("C")
    name = purge(world)
    assert outcome(world, name) == "timeout"
    world.advance(1_000)
    assert world.is_in("B", State.EVICTING)
    assert [world.state.groups[id_of(one)].leaving for one in "AC"] == [True, True]
    world.do(c.Unpin(pin))
    world.sealed(writing.copy)
    world.do(c.Unpin(writing.hold))
    world.advance(1_000)
    assert outcome(world, name) == "timeout", "the nodes have not reported the copies freed yet"
    for copy in list(world.state.group_of):
        world.freed(copy)
    world.advance(3_000)
    assert world.state.groups == {}
    assert world.state.counters["evictions_asked"] == 3
    assert outcome(world, name) == "purged"


def test_whoever_waits_is_told_of_the_end() -> None:
    world = World()
    world.put("A")
    name = purge(world)
    world.changes_nothing(c.Await(CLIENT, "w", "purged", node=NodeName(name), timeout_ms=30_000))
    world.advance(1_000)
    (copy,) = world.state.group_of
    world.freed(copy)
    told = []
    while not told:
        told = [reply.message.answer for reply in world.tick(500).reply]
    assert [answer.outcome for answer in told] == ["purged"]


def test_nobody_begins_a_new_group_until_all_old_ones_are_given_up_and_then_it_stays() -> None:
    """Groups that are created after the pass survive the purge."""
    world = World()
    world.put("A")
    name = purge(world)
    for new in "AB":
        assert world.refused(c.Create(spec_of(new)), "Leaving").check == "purged"
    world.advance(1_000)
    for new in "AB":
        assert isinstance(world.do(c.Create(spec_of(new))), Created)
    old = [copy for copy in world.state.group_of if copy.revision <= world.state.purges[name].last]
    assert len(old) == 1
    world.freed(old[0])
    world.advance(3_000)
    assert outcome(world, name) == "purged"
    assert len(world.state.groups) == 2


def test_other_models_and_tenants_are_left_alone() -> None:
    world = World()
    world.put("A")
    for body in (c.Purge("t", "another"), c.Purge("another")):
        name = world.do(body).purge
        world.advance(3_000)
        assert outcome(world, name) == "purged"
    assert world.is_in("A", State.LOCAL)


def test_what_a_node_has_that_was_away_goes_when_it_is_back() -> None:
    world = World()
    copy = world.put("A")
    node = world.copy(copy).node
    world.beat(node, last=True)
    name = purge(world)
    world.advance(5_000)
    assert outcome(world, name) == "timeout"
    world.register(node, boot=world.boots[node], ready=False)
    there = [InventoryEntry(copy, Condition.VERIFIED, MANIFEST, Tier.DRAM, 1)]
    for entries, said in ((there, "timeout"), ([], "purged")):
        world.inventory(node, entries)
        world.advance(3_000)
        assert outcome(world, name) == said
    assert orders.Free(copy) in [
        message.body for _, message in world.sent if isinstance(message, orders.Order)
    ]


@pytest.mark.parametrize("is_over", [False, True])
def test_a_restart_remembers_it(is_over: bool) -> None:
    world = World()
    world.put("A")
    name = purge(world)
    if is_over:
        world.advance(1_000)
    world.restart()
    world.advance(2_000)
    assert world.is_in("A", State.EVICTING)
    for copy in list(world.state.group_of):
        world.freed(copy)
    world.inventory(N1)
    world.inventory(N2)
    world.advance(3_000)
    world.restart()
    assert outcome(world, name) == "purged"
    assert world.state.purge_passes == {}


@pytest.mark.parametrize("is_over", [False, True])
def test_a_directory_that_takes_in_what_nodes_have_frees_what_was_purged(is_over: bool) -> None:
    world = World()
    copy = world.put("A")
    node = world.copy(copy).node
    purge(world)
    if is_over:
        world.advance(1_000)
    kept = {
        table: records
        for table, records in world.store.load().items()
        if table in (effects.META, effects.PURGES)
    }
    world.restore(kept)
    world.register(node, boot="b2", ready=False)
    told = InventoryEntry(copy, Condition.VERIFIED, MANIFEST, Tier.DRAM, 1, spec_of("A"))
    for _ in range(3):
        world.inventory(node, [told])
    assert world.state.groups == {}
    assert orders.Free(copy) in [
        message.body for _, message in world.sent if isinstance(message, orders.Order)
    ]


def without_records() -> World:
    """Build a world with two diskless nodes and a directory restarted without its records."""
    world = World(node_forget_ms=60_000)
    world.cluster = "c1"
    world.restart()
    for node in (N1, N2):
        world.register(node, boot="b2", cluster="c1")
    kept = {
        table: records
        for table, records in world.store.load().items()
        if table in (effects.META, effects.MARKS)
    }
    world.restore(kept)
    return world


def test_a_directory_without_records_waits_for_nodes_of_which_it_has_not_heard_yet() -> None:
    world = without_records()
    name = purge(world)
    for node in (N1, N2):
        world.advance(3_000)
        assert outcome(world, name) == "timeout"
        world.register(node, boot="b2", cluster="c1")
    world.advance(3_000)
    assert outcome(world, name) == "purged"


def test_but_not_for_ever() -> None:
    world = without_records()
    name = purge(world)
    world.advance(world.config.node_forget_ms + 5_000)
    assert outcome(world, name) == "purged"


def test_of_a_purge_that_it_does_not_know_a_directory_says_nothing() -> None:
    world = World()
    answer = world.ask(c.Await(CLIENT, "w", "purged", node=NodeName("x")))
    assert isinstance(answer, Refused)
    assert answer.refusal.check == "known_purge"


def test_a_tenant_purges_its_own_groups_alone() -> None:
    world = World()
    session = world.session
    for number, (tenant, reason) in enumerate((("x", "Forbidden"), ("t", "")), 1):
        answer = (
            world.step(ForTenant(tenant, c.Command(CLIENT, session, number, number, c.Purge("t"))))
            .reply[0]
            .message.answer
        )
        assert reason == (answer.refusal.reason if isinstance(answer, Refused) else "")


def test_a_tenant_leaves_room_for_the_purges_of_others() -> None:
    world = World()
    models = [*map(str, range(purging.TENANT_PURGES_MAX)), "one more", "0", ""]
    told = []
    for number, model in enumerate(models, 1):
        command = c.Command(CLIENT, world.session, number, number, c.Purge("t", model))
        told.append(type(world.step(ForTenant("t", command)).reply[0].message.answer))
    assert told == [
        *[PurgeAccepted] * purging.TENANT_PURGES_MAX,
        Refused,
        PurgeAccepted,
        PurgeAccepted,
    ]


def test_a_name_of_any_length_and_letters_fits_the_store() -> None:
    world = World()
    assert len(world.do(c.Purge("\U0001f511" * 500, "m" * 500)).purge) == 32


def test_limits() -> None:
    world = World(purges_max=1)
    assert world.refused(c.Purge(""), "BadRequest").check == "tenant"
    purge(world)
    purge(world)  # a repeated purge needs no second record
    assert world.refused(c.Purge("another"), "TooManyRecords").check == "purges_max"
    world.advance(3_000)
    purged = world.do(c.Purge("another"))
    assert list(world.state.purges) == [purged.purge], "a new purge replaces a completed one"


def test_many_purges_look_at_no_more_groups_in_a_tick_than_one(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    world = World(housekeeping_items=1)
    for name in "ABCDEFGH":
        world.put(name)
    for model in "abcdefgh":
        world.do(c.Purge("t", model))
    looked: list[object] = []
    monkeypatch.setattr(purging, "_purge_group", lambda *asked: looked.append(asked))
    world.tick(1_000)
    assert len(looked) == purging.BATCHES_PER_TICK


def test_what_a_store_has_and_no_record_knows_goes_before_the_end_is_told() -> None:
    world = World(N1, stores=10, scan_ms=60_000)
    world.advance(1_000)
    name = purge(world)
    stray = CopyId(0, 1, 0)

    def scan(*objects: CopyId) -> None:
        world.report(
            N1, StoreScanned(STORE, world.state.meta.term, world.state.scans[STORE].number, objects)
        )
        world.advance(4_000)

    scan(stray)
    assert world.orders(orders.FreeObject) == [orders.FreeObject(stray, STORE)]
    assert outcome(world, name) == "timeout"
    scan()
    assert outcome(world, name) == "purged"


def test_a_purge_of_a_revision_closes_and_evicts_only_that_revision():
    world = World()
    world.put("A")
    world.do(c.Purge("t", revision="another"))
    world.put("B")
    world.advance(1_000)
    assert world.is_in("A", State.LOCAL)
    world.do(c.Purge("t", revision=spec_of("A").key.model_revision))
    assert world.refused(c.Create(spec_of("C")), "Leaving").check == "purged"
    world.advance(1_000)
    assert world.is_in("A", State.EVICTING)


@pytest.mark.parametrize("is_empty", [True, False])
def test_a_purge_waits_for_a_stopped_node_unless_it_was_drained_empty(is_empty):
    world = World()
    if not is_empty:
        world.do(c.Unpin(world.create("A", N2).hold))  # lease expiry drops this unsealed copy
    world.do(c.Drain(N2))
    world.lapse(N2)
    name = purge(world)
    world.advance(4_000)
    answer = world.ask(c.Await(CLIENT, "w", "purged", node=NodeName(name)))
    assert (answer.outcome, answer.waiting_for) == (
        ("purged", "") if is_empty else ("timeout", "an inventory from n2")
    )
