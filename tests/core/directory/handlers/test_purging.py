"""A purge permanently removes all groups of a tenant or model, even held or unfinished ones."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

import pytest

from pinfold.core import commands, effects, orders
from pinfold.core.answers import Awaited, Created, PendingPurge, PurgeAccepted, Refused
from pinfold.core.commands import Purge
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import purging
from pinfold.core.directory.handlers.purging import PASS_START, make_purge_id
from pinfold.core.directory.records import absence
from pinfold.core.directory.state import (
    SELF_KEY,
    Mark,
    NodeLink,
    OrderedScan,
    Purged,
    Restored,
    StoreSpec,
)
from pinfold.core.events import ForTenant
from pinfold.core.ids import RETIRING, CopyId, NodeName, Reason, Role, State, Tier
from pinfold.core.reports import (
    Condition,
    InventoryEntry,
    Leftover,
    Part,
    StoreScanned,
    Symptom,
    TierFill,
)
from tests.support.bare_directory import NOW, add_node, make_context
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    N3,
    STORE,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.staged_directory import StagedDirectory, summarize

T = make_purge_id("t", "")
S2 = NodeName("s2")


def start_purge(world: DirectoryHarness) -> str:
    answer = world.execute(commands.Purge("t"))
    assert isinstance(answer, PurgeAccepted)
    return answer.purge


def query_purge_outcome(world: DirectoryHarness, purge_id: str) -> str:
    answer = world.send_request(commands.Await(CLIENT, "w", "purged", node=NodeName(purge_id)))
    assert isinstance(answer, Awaited)
    return answer.outcome


def test_purge_evicts_idle_groups_and_defers_busy_ones() -> None:
    world = DirectoryHarness()
    for name in "AB":
        world.put(name)
    pin = world.pin("A")
    writing = world.create("C")
    name = start_purge(world)
    assert query_purge_outcome(world, name) == "timeout"
    world.advance(1_000)
    assert world.is_in_state("B", State.EVICTING)
    assert [world.state.groups[group_id_of(letter)].leaving for letter in "AC"] == [True, True]
    world.execute(commands.Unpin(pin))
    world.report_write_verified(writing.copy)
    world.execute(commands.Unpin(writing.hold))
    world.advance(1_000)
    assert query_purge_outcome(world, name) == "timeout", (
        "the nodes have not reported the copies freed yet"
    )
    for copy in list(world.state.group_of):
        world.report_freed(copy)
    world.advance(3_000)
    assert world.state.groups == {}
    assert world.state.counters["evictions_asked"] == 3
    assert query_purge_outcome(world, name) == "purged"


def test_waiter_is_notified_when_purge_completes() -> None:
    world = DirectoryHarness()
    world.put("A")
    name = start_purge(world)
    world.expect_no_change(
        commands.Await(CLIENT, "w", "purged", node=NodeName(name), timeout_ms=30_000)
    )
    world.advance(1_000)
    (copy,) = world.state.group_of
    world.report_freed(copy)
    responses = []
    while not responses:
        responses = [reply.message.answer for reply in world.tick(500).reply]
    assert [answer.outcome for answer in responses] == ["purged"]


def test_purge_refuses_creates_only_while_it_is_evicting_groups() -> None:
    """Groups that are created after the purge has visited all existing groups are kept."""
    world = DirectoryHarness()
    world.put("A")
    name = start_purge(world)
    for new in "AB":
        assert world.expect_refusal(commands.Create(make_spec(new)), "Leaving").check == "purged"
    world.advance(1_000)
    for new in "AB":
        assert isinstance(world.execute(commands.Create(make_spec(new))), Created)
    old = [copy for copy in world.state.group_of if copy.revision <= world.state.purges[name].last]
    assert len(old) == 1
    world.report_freed(old[0])
    world.advance(3_000)
    assert query_purge_outcome(world, name) == "purged"
    assert len(world.state.groups) == 2


def test_purge_does_not_affect_other_models_and_tenants() -> None:
    world = DirectoryHarness()
    world.put("A")
    for body in (commands.Purge("t", "another"), commands.Purge("another")):
        name = world.execute(body).purge
        world.advance(3_000)
        assert query_purge_outcome(world, name) == "purged"
    assert world.is_in_state("A", State.LOCAL)


def test_purge_frees_copies_of_returning_node() -> None:
    world = DirectoryHarness()
    copy = world.put("A")
    node = world.get_copy(copy).node
    world.send_heartbeat(node, last=True)
    name = start_purge(world)
    world.advance(5_000)
    assert query_purge_outcome(world, name) == "timeout"
    world.register(node, boot=world.boots[node], ready=False)
    inventory = [InventoryEntry(copy, Condition.VERIFIED, MANIFEST, Tier.DRAM, 1)]
    for entries, expected in ((inventory, "timeout"), ([], "purged")):
        world.send_inventory(node, entries)
        world.advance(3_000)
        assert query_purge_outcome(world, name) == expected
    assert orders.Free(copy) in [
        message.body for _, message in world.sent if isinstance(message, orders.Order)
    ]


@pytest.mark.parametrize("is_over", [False, True])
def test_purge_survives_restart(is_over: bool) -> None:
    world = DirectoryHarness()
    world.put("A")
    name = start_purge(world)
    if is_over:
        world.advance(1_000)
    world.restart()
    world.advance(2_000)
    assert world.is_in_state("A", State.EVICTING)
    for copy in list(world.state.group_of):
        world.report_freed(copy)
    world.send_inventory(N1)
    world.send_inventory(N2)
    world.advance(3_000)
    world.restart()
    assert query_purge_outcome(world, name) == "purged"
    assert world.state.purger.purge_passes == {}


@pytest.mark.parametrize("is_over", [False, True])
def test_adoption_frees_purged_copies(is_over: bool) -> None:
    world = DirectoryHarness()
    copy = world.put("A")
    node = world.get_copy(copy).node
    start_purge(world)
    if is_over:
        world.advance(1_000)
    kept = {
        table: records
        for table, records in world.store.load().items()
        if table in (effects.META, effects.PURGES)
    }
    world.restore(kept)
    world.register(node, boot="b2", ready=False)
    identified = InventoryEntry(copy, Condition.VERIFIED, MANIFEST, Tier.DRAM, 1, make_spec("A"))
    for _ in range(3):
        world.send_inventory(node, [identified])
    assert world.state.groups == {}
    assert orders.Free(copy) in [
        message.body for _, message in world.sent if isinstance(message, orders.Order)
    ]


def make_world_after_metadata_loss() -> DirectoryHarness:
    """Build a world with two diskless nodes and a directory restarted without its records."""
    world = DirectoryHarness(node_forget_ms=60_000)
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


def test_purge_after_metadata_loss_waits_for_nodes_to_register() -> None:
    world = make_world_after_metadata_loss()
    name = start_purge(world)
    for node in (N1, N2):
        world.advance(3_000)
        assert query_purge_outcome(world, name) == "timeout"
        world.register(node, boot="b2", cluster="c1")
    world.advance(3_000)
    assert query_purge_outcome(world, name) == "purged"


def test_purge_stops_waiting_for_missing_node_after_timeout() -> None:
    world = make_world_after_metadata_loss()
    name = start_purge(world)
    world.advance(world.config.node_forget_ms + 5_000)
    assert query_purge_outcome(world, name) == "purged"


def test_await_of_unknown_purge_is_refused() -> None:
    world = DirectoryHarness()
    answer = world.send_request(commands.Await(CLIENT, "w", "purged", node=NodeName("x")))
    assert isinstance(answer, Refused)
    assert answer.refusal.check == "known_purge"


def test_tenant_cannot_purge_other_tenant() -> None:
    world = DirectoryHarness()
    session = world.session
    for number, (tenant, reason) in enumerate((("x", "Forbidden"), ("t", "")), 1):
        answer = (
            world.step(
                ForTenant(
                    tenant, commands.Command(CLIENT, session, number, number, commands.Purge("t"))
                )
            )
            .reply[0]
            .message.answer
        )
        assert reason == (answer.refusal.reason if isinstance(answer, Refused) else "")


def test_concurrent_model_purges_are_limited_per_tenant() -> None:
    world = DirectoryHarness()
    models = [*map(str, range(purging.TENANT_PURGES_MAX)), "one more", "0", ""]
    response_types = []
    for number, model in enumerate(models, 1):
        command = commands.Command(
            CLIENT, world.session, number, number, commands.Purge("t", model)
        )
        response_types.append(type(world.step(ForTenant("t", command)).reply[0].message.answer))
    assert response_types == [
        *[PurgeAccepted] * purging.TENANT_PURGES_MAX,
        Refused,
        PurgeAccepted,
        PurgeAccepted,
    ]


def test_purge_id_has_fixed_length_for_long_unicode_names() -> None:
    world = DirectoryHarness()
    assert len(world.execute(commands.Purge("\U0001f511" * 500, "m" * 500)).purge) == 32


def test_purge_requires_tenant_and_respects_purges_max() -> None:
    world = DirectoryHarness(purges_max=1)
    assert world.expect_refusal(commands.Purge(""), "BadRequest").check == "tenant"
    start_purge(world)
    start_purge(world)  # a repeated purge needs no second record
    assert world.expect_refusal(commands.Purge("another"), "TooManyRecords").check == "purges_max"
    world.advance(3_000)
    purged = world.execute(commands.Purge("another"))
    assert list(world.state.purges) == [purged.purge], "a new purge replaces a completed one"


def test_all_purges_share_one_work_budget_per_tick(monkeypatch: pytest.MonkeyPatch) -> None:
    world = DirectoryHarness(housekeeping_items=1)
    for name in "ABCDEFGH":
        world.put(name)
    for model in "abcdefgh":
        world.execute(commands.Purge("t", model))
    examined: list[object] = []
    monkeypatch.setattr(purging, "_purge_group", lambda *args: examined.append(args))
    world.tick(1_000)
    assert len(examined) == purging.BATCHES_PER_TICK


def test_purge_waits_until_unrecorded_store_objects_are_freed() -> None:
    world = DirectoryHarness(N1, stores=10, scan_ms=60_000)
    world.advance(1_000)
    name = start_purge(world)
    stray = CopyId(0, 1, 0)

    def report_scan(*objects: CopyId) -> None:
        world.send_node_report(
            N1,
            StoreScanned(
                STORE, world.state.meta.term, world.state.store_watch.scans[STORE].number, objects
            ),
        )
        world.advance(4_000)

    report_scan(stray)
    assert world.sent_orders(orders.FreeObject) == [orders.FreeObject(stray, STORE)]
    assert query_purge_outcome(world, name) == "timeout"
    report_scan()
    assert query_purge_outcome(world, name) == "purged"


def test_purge_of_model_revision_affects_only_that_revision():
    world = DirectoryHarness()
    world.put("A")
    world.execute(commands.Purge("t", revision="another"))
    world.put("B")
    world.advance(1_000)
    assert world.is_in_state("A", State.LOCAL)
    world.execute(commands.Purge("t", revision=make_spec("A").key.model_revision))
    assert world.expect_refusal(commands.Create(make_spec("C")), "Leaving").check == "purged"
    world.advance(1_000)
    assert world.is_in_state("A", State.EVICTING)


@pytest.mark.parametrize("is_empty", [True, False])
def test_purge_waits_for_stopped_node_unless_drained_empty(is_empty):
    world = DirectoryHarness()
    if not is_empty:
        # Lease expiry drops this unsealed copy.
        world.execute(commands.Unpin(world.create("A", N2).hold))
    world.execute(commands.Drain(N2))
    world.expire_node_lease(N2)
    name = start_purge(world)
    world.advance(4_000)
    answer = world.send_request(commands.Await(CLIENT, "w", "purged", node=NodeName(name)))
    assert (answer.outcome, answer.waiting_for) == (
        ("purged", "") if is_empty else ("timeout", "an inventory from n2")
    )


def test_purge_keeps_pinned_copy_of_unreachable_node() -> None:
    world = DirectoryHarness()
    copy = world.put("A")
    world.pin("A")
    world.expire_node_lease(N1)
    start_purge(world)
    world.advance(3 * world.config.repair_ms)
    assert world.is_in_state("A", State.EVICTING)
    assert copy in world.state.pinned


def test_purge_asks_for_the_inventory_that_it_waits_for() -> None:
    world = DirectoryHarness()
    world.put("A")
    unknown = InventoryEntry(CopyId(0, 1, 9), Condition.VERIFIED, MANIFEST, Tier.SSD, 1)
    world.send_inventory(N2, [unknown])
    assert not world.send_heartbeat(N2).inventory
    start_purge(world)
    assert world.send_heartbeat(N2).inventory
    assert not world.send_heartbeat(N1).inventory
    world.send_inventory(N2, [])
    assert not world.send_heartbeat(N2).inventory


def add_purge(ctx: StepContext, name: str, tenant: str = "t", **fields: Any) -> None:
    ctx.state.purges[name] = Purged(tenant, "", **fields)
    if not fields.get("gone"):
        ctx.state.purger.purge_passes[name] = PASS_START, False


@pytest.mark.parametrize(
    ("revision", "text"), [("", rb"('\xe9', 'm')"), ("1", rb"('\xe9', 'm', '1')")]
)
def test_stored_purge_id_is_the_hash_of_its_selection(revision: str, text: bytes) -> None:
    expected = blake2b(text, digest_size=16, person=b"pinfold-purge-1").hexdigest()
    assert make_purge_id("é", "m", revision) == expected


def test_purge_replaces_the_oldest_completed_one_and_starts_at_once() -> None:
    ctx = make_context(purges_max=3)
    add_purge(ctx, "running")
    add_purge(ctx, "old", gone=True)
    add_purge(ctx, "new", gone=True)
    name = make_purge_id("t", "m", "1")
    state = ctx.state
    assert purging.handle_purge(ctx, Purge("t", "m", "1")) == PurgeAccepted(name, 51)
    assert ctx.persist == [
        (effects.PURGES, "old", None),
        (effects.PURGES, name, Purged("t", "m", revision="1")),
    ]
    assert (list(state.purges), state.purger.purge_passes[name]) == (
        ["running", "new", name],
        (PASS_START, False),
    )
    assert (state.repair_at, state.alarm_at, state.counters) == (NOW, NOW, {"purges": 1})
    state.purger.purge_passes.clear()
    purging.restart_purge_passes(state)
    assert state.purger.purge_passes == dict.fromkeys(["running", name], (PASS_START, False))


@pytest.mark.parametrize(
    ("caller", "body", "purges_max", "reason", "check"),
    [
        ("u", Purge("t"), 99, "Forbidden", "own_tenant"),
        ("", Purge(""), 99, "BadRequest", "tenant"),
        ("", Purge("t", "mm", "1"), 99, "", ""),
        ("", Purge("t", "mm", "11"), 99, "BadRequest", "tenant"),
        ("t", Purge("t", "m"), 99, "TooManyRecords", "of_tenant"),
        ("t", Purge("t", "", "1"), 99, "TooManyRecords", "of_tenant"),
        ("t", Purge("t"), 17, "", ""),
        ("t", Purge("t"), 16, "TooManyRecords", "purges_max"),
        ("t", Purge("t", "0"), 16, "", ""),
        ("u", Purge("u", "m"), 99, "", ""),
    ],
)
def test_purge_is_refused_at_its_limits(
    caller: str, body: Purge, purges_max: int, reason: str, check: str
) -> None:
    ctx = make_context(key_chars_max=4, purges_max=purges_max)
    ctx.tenant = caller
    for index in range(16):
        add_purge(ctx, make_purge_id("t", str(index)))
    assert summarize(purging.handle_purge(ctx, body)) == ((reason, check, 0) if reason else None)


@pytest.mark.parametrize(("last", "purged"), [(0, [True, True]), (7, [True, False])])
def test_purge_covers_copies_up_to_its_revision(last: int, purged: list[bool]) -> None:
    ctx = make_context()
    add_purge(ctx, T, last=last)
    assert [purging.is_copy_purged(ctx.state, make_spec("a"), each) for each in (7, 8)] == purged
    assert purging.is_create_blocked_by_purge(ctx.state, make_spec("a")) is (last == 0)


@pytest.mark.parametrize(
    ("tenant", "items", "purges", "examined"),
    [("u", 1, 1, 16), ("u", 1, 3, 5), ("u", 1, 17, 1), ("t", 1, 2, 4), ("t", 3, 2, 6)],
)
def test_batch_ends_at_its_size_or_after_a_quarter_is_evicted(
    tenant: str, items: int, purges: int, examined: int
) -> None:
    d = StagedDirectory(housekeeping_items=items)
    d.fill("abcdefghijklmnopq")
    ctx = d.context()
    for index in range(purges):
        add_purge(ctx, str(index), "u" if index else tenant)
    purging.advance_purges(ctx, may_start=True)
    assert d.state.purger.purge_passes["0"] == (sorted(d.ids.values())[examined - 1], tenant == "t")
    assert d.get_counter("evictions_asked") == (examined if tenant == "t" else 0)


def test_only_a_started_pass_continues_between_repair_intervals() -> None:
    d = StagedDirectory()
    a = d.add("a")
    ctx = d.context()
    for name in ("waiting", "found", "clean", "started"):
        add_purge(ctx, name, "u", last=1)
    d.state.purger.purge_passes |= {
        "found": (a, True),
        "clean": (a, False),
        "started": (b"\0", True),
    }
    purging.advance_purges(ctx, may_start=False)
    assert d.state.purger.purge_passes == {
        "waiting": (PASS_START, False),
        "found": (PASS_START, False),
        "started": (a, True),
    }
    assert ctx.persist == [(effects.PURGES, "clean", Purged("u", "", 1, True))]
    assert ctx.emptied == ["clean"]


@pytest.mark.parametrize("purged", [0, 1, 2])
def test_later_pass_finds_purged_copies_and_drops_absent_ones(purged: int) -> None:
    d = StagedDirectory()
    a = d.add("a", N1, N2)
    d.change_copy("a", 1, role=RETIRING, absent=True, due=NOW)
    owner, old = [copy.id for copy in d.state.copies[a]]
    last = (owner.revision - 1, owner.revision, old.revision)[purged]
    assert purging._purge_group(d.context(), d.get_group("a"), Purged("t", "", last)) is (
        purged > 0
    )
    assert (d.role_of(old) is RETIRING, d.evicted()) == (purged < 2, "")


def test_purge_completes_after_nodes_erase_past_a_durable_revision() -> None:
    ctx = make_context()
    state = ctx.state
    add_node(ctx, N1)
    add_purge(ctx, T)
    for erased, revision, erasure, gone in (
        (0, 51, None, False),
        (51, 52, 52, False),
        (51, 52, 52, False),
        (52, 52, None, True),
    ):
        state.membership.links[N1] = NodeLink(ready=True, erased=erased)
        purging._finish_purge_pass(ctx, T, found=False)
        assert (ctx.revision, state.purger.erasures.get(T), state.purges[T]) == (
            revision,
            erasure,
            Purged("t", "", 51, gone),
        )
    assert [record.gone for _, _, record in ctx.persist] == [False, False, True]


@pytest.mark.parametrize(
    ("clean", "steward", "marked", "gone", "due"),
    [
        (7, "", True, True, 5),
        (6, "", False, False, NOW),
        (6, N1, False, False, 5),
        (0, None, True, False, 0),
        (0, None, False, True, 0),
    ],
)
def test_purge_waits_for_a_clean_scan_of_every_store(
    clean: int, steward: Any, marked: bool, gone: bool, due: int
) -> None:
    ctx = make_context(stores=(StoreSpec(STORE, 1), StoreSpec(S2, 1)))
    state = ctx.state
    stores = (STORE, S2)
    add_purge(ctx, T, last=3)
    ctx.revision = 7
    state.store_watch.clean_scans = dict.fromkeys(stores if clean else (), clean)
    state.marks = dict.fromkeys(stores if marked else (), Mark("c"))
    state.store_watch.scans = (
        {} if steward is None else dict.fromkeys(stores, OrderedScan(steward, 1, 1, 5))
    )
    purging._finish_purge_pass(ctx, T, found=False)
    assert state.purges[T].gone is gone
    assert [scan.due for scan in state.store_watch.scans.values()] == ([due] * 2 if due else [])


def test_blocker_names_the_nodes_and_stores_that_are_awaited() -> None:
    ctx = make_context()
    state = ctx.state
    assert purging.describe_purge_blocker(ctx).startswith("holds and writes")
    ready = NodeLink(ready=True, erased=0)
    for name, node, link in (
        ("fine", {}, NodeLink(ready=True)),
        ("retired", {"alive": False, "retired": True}, None),
        ("dead", {"alive": False}, ready),
        ("unlinked", {}, None),
        ("new", {}, NodeLink(erased=3)),
        ("unclean", {}, NodeLink(ready=True, has_unknown_copies=True, erased=4)),
    ):
        add_node(ctx, name, **node)
        state.membership.links |= {name: link} if link else {}
    state.marks = dict.fromkeys([SELF_KEY, N3, STORE], Mark("c"))
    state.restored = dict.fromkeys([SELF_KEY, N3], Restored(1))
    assert (
        purging.describe_purge_blocker(ctx) == "an inventory from dead, unlinked, new, unclean, s1"
    )
    state.purger.erasures = {"p": 1, "q": 4}
    assert purging.describe_purge_blocker(ctx).startswith("dead, new to erase")


@pytest.mark.parametrize(("caller", "tenants"), [("", "t" * 100), ("u", "u"), ("v", "")])
def test_status_lists_a_hundred_visible_purges(caller: str, tenants: str) -> None:
    ctx = make_context()
    ctx.tenant = caller
    add_node(ctx, N1)
    for index, tenant in enumerate("t" * 100 + "u"):
        add_purge(ctx, str(index), tenant, revision="1")
    expected = [PendingPurge(tenant, "", "1", "an inventory from n1") for tenant in tenants]
    assert list(purging.list_pending_purges(ctx)) == expected


def test_first_pass_evicts_idle_groups_and_defers_held_ones_once() -> None:
    d = StagedDirectory()
    d.fill("ab")
    d.pin("b")
    ctx = d.context()
    for name in "abb":
        assert purging._purge_group(ctx, d.get_group(name), Purged("t", "m", revision="1"))
    assert (d.get_group("a").reason, d.get_group("b").leaving) == (Reason.EVICTED, True)
    assert (len(ctx.persist), d.state.counters) == (2, {"evictions_asked": 1})


def test_only_a_disk_that_was_left_out_counts_as_skipped() -> None:
    ctx = make_context()
    state = ctx.state
    memory = TierFill(Tier.DRAM, 1, 0)
    for name, cluster, tiers in (
        ("left out", "c", (memory,)),
        ("in use", "c", (memory, TierFill(Tier.SSD, 1, 0))),
        ("never had one", "", (memory,)),
        ("not heard from", "c", ()),
    ):
        add_node(ctx, name)
        state.marks[name] = Mark(cluster)
        state.membership.links[name] = NodeLink(tiers=tiers)
    assert absence.list_unseen_disks(ctx) == ("left out",)


def test_blocker_points_to_a_failing_disk() -> None:
    ctx = make_context()
    for name, part in (N1, Part.LATENCY), (N2, Part.DISK):
        add_node(ctx, name)
        ctx.state.membership.links[name] = NodeLink(ready=True, symptoms=(Symptom(part, "", ""),))
    assert purging.describe_purge_blocker(ctx).endswith("(check the disk of n2)")


def await_purge(world: DirectoryHarness, purge_id: str) -> Awaited:
    return world.send_request(commands.Await(CLIENT, "w", "purged", node=NodeName(purge_id)))


def report_scan(world: DirectoryHarness, **fields: Any) -> None:
    """Answer the running scan with an empty listing, and let the purge notice."""
    scan = world.state.store_watch.scans[STORE]
    assert scan.node, "no scan runs"
    fact = StoreScanned(STORE, world.state.meta.term, scan.number, (), page=1, **fields)
    world.send_node_report(scan.node, fact)
    world.advance(3_000)


def test_purge_waits_for_the_upload_of_a_copy_that_was_recorded() -> None:
    """A scan that is otherwise clean sees the upload before its copy is freed."""
    world = DirectoryHarness(N1, N2, stores=10, scan_ms=5_000, repair_ms=1_000)
    source = world.put("A")
    target = world.start_move("A", STORE)
    name = start_purge(world)
    world.advance(3_000)
    report_scan(world, uploads=(target,))
    world.advance(3_000)
    assert world.state.store_watch.scans[STORE].revision >= world.state.purges[name].last
    for copy in source, target:
        world.report_freed(copy)
    freed = len(world.sent_orders(orders.FreeObject))
    report_scan(world)  # it has listed the uploads before the node began this one
    assert query_purge_outcome(world, name) == "timeout"
    report_scan(world, uploads=(target,))
    assert world.sent_orders(orders.FreeObject)[freed:] == [orders.FreeObject(target, STORE)]
    assert query_purge_outcome(world, name) == "timeout"
    report_scan(world)
    assert query_purge_outcome(world, name) == "purged"


def test_result_keeps_its_leftovers_until_the_next_purge() -> None:
    world = DirectoryHarness(N1, stores=10, repair_ms=1_000)
    for leftovers in (Leftover(STORE, "versioned", True),), ():
        name = start_purge(world)
        world.advance(3_000)
        while query_purge_outcome(world, name) == "timeout":
            report_scan(world, leftovers=leftovers)
        assert await_purge(world, name).leftovers == leftovers
    name = start_purge(world)
    world.advance(3_000)
    report_scan(world, leftovers=(leftover := Leftover(STORE, "unlisted", False),))
    world.restart()
    assert await_purge(world, name).leftovers == (leftover,)


def finish_purge(world: DirectoryHarness, purge_id: str) -> tuple[int, bool]:
    """Free all copies, and return the purge's count and whether that is complete."""
    world.advance(1_000)
    for copy in list(world.state.group_of):
        if world.role_of(copy) is Role.FREEING:
            world.report_freed(copy)
    world.advance(3_000)
    result = await_purge(world, purge_id)
    assert result.outcome == "purged"
    return result.evicted_groups, result.is_count_complete


def test_purge_counts_each_group_that_it_deletes_once() -> None:
    world = DirectoryHarness(purges_max=1)
    for name in "ABC":
        world.put(name)
    assert finish_purge(world, world.execute(commands.Purge("misspelled")).purge) == (0, True)
    world.execute(commands.Evict(group_id_of("C")))
    pin = world.pin("A")
    start_purge(world)
    world.advance(1_000)
    start_purge(world)  # as after an interrupted command
    world.advance(1_000)
    world.execute(commands.Unpin(pin))
    assert finish_purge(world, T) == (2, True)
    assert finish_purge(world, start_purge(world)) == (0, True)
    assert list(world.state.purger.purge_counts) == [T]


def test_count_is_incomplete_after_a_restart_or_during_an_adoption() -> None:
    world = DirectoryHarness(N1)
    world.put("A")
    start_purge(world)
    world.restart()
    world.send_inventory(N1)
    assert finish_purge(world, T) == (1, False)
    world.restore()
    start_purge(world)
    world.register(N1, "b2")
    assert finish_purge(world, T) == (0, False)
    assert finish_purge(world, start_purge(world)) == (0, True)


def test_purge_names_a_store_that_is_not_listed() -> None:
    world = DirectoryHarness(N1, stores=10, repair_ms=1_000)
    name = start_purge(world)
    world.advance(3_000)
    assert await_purge(world, name).waiting_for == "a complete listing of s1"
    symptoms = Symptom(Part.DISK, "", "disk is slow"), Symptom(Part.STORE, STORE, "it fails")
    world.state.membership.links[N1].symptoms = symptoms
    assert await_purge(world, name).waiting_for == "a complete listing of s1 (n1: it fails)"
