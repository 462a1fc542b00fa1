"""The phases of a purge, one pass at a time."""

from __future__ import annotations

from hashlib import blake2b
from typing import Any

import pytest

from pinfold.core import effects
from pinfold.core.answers import PendingPurge, PurgeAccepted
from pinfold.core.commands import Purge
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers import purging
from pinfold.core.directory.handlers.purging import PASS_START, make_purge_id
from pinfold.core.directory.state import (
    SELF_KEY,
    Mark,
    NodeLink,
    OrderedScan,
    Purged,
    Restored,
    StoreSpec,
)
from pinfold.core.ids import RETIRING, NodeName, Reason
from tests.support.bare_directory import NOW, add_node, make_context
from tests.support.directory_harness import N1, N2, N3, STORE, make_spec
from tests.support.staged_directory import StagedDirectory, summarize

T = make_purge_id("t", "")
S2 = NodeName("s2")


def add_purge(ctx: StepContext, name: str, tenant: str = "t", **fields: Any) -> None:
    ctx.state.purges[name] = Purged(tenant, "", **fields)
    if not fields.get("gone"):
        ctx.state.purge_passes[name] = PASS_START, False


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
    assert (list(state.purges), state.purge_passes[name]) == (
        ["running", "new", name],
        (PASS_START, False),
    )
    assert (state.repair_at, state.alarm_at, state.counters) == (NOW, NOW, {"purges": 1})
    assert purging.restart_purge_passes(state) == dict.fromkeys(
        ["running", name], (PASS_START, False)
    )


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
    assert d.state.purge_passes["0"] == (sorted(d.ids.values())[examined - 1], tenant == "t")
    assert d.get_counter("evictions_asked") == (examined if tenant == "t" else 0)


def test_only_a_started_pass_continues_between_repair_intervals() -> None:
    d = StagedDirectory()
    a = d.add("a")
    ctx = d.context()
    for name in ("waiting", "found", "clean", "started"):
        add_purge(ctx, name, "u", last=1)
    d.state.purge_passes |= {"found": (a, True), "clean": (a, False), "started": (b"\0", True)}
    purging.advance_purges(ctx, may_start=False)
    assert d.state.purge_passes == {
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
        state.links[N1] = NodeLink(ready=True, erased=erased)
        purging._finish_purge_pass(ctx, T, found=False)
        assert (ctx.revision, state.erasures.get(T), state.purges[T]) == (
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
    add_purge(ctx, T, last=7)
    state.clean_scans = dict.fromkeys(stores if clean else (), clean)
    state.marks = dict.fromkeys(stores if marked else (), Mark("c"))
    state.scans = {} if steward is None else dict.fromkeys(stores, OrderedScan(steward, 1, 1, 5))
    purging._finish_purge_pass(ctx, T, found=False)
    assert state.purges[T].gone is gone
    assert [scan.due for scan in state.scans.values()] == ([due] * 2 if due else [])


def test_blocker_names_the_nodes_and_stores_that_are_awaited() -> None:
    ctx = make_context()
    state = ctx.state
    assert purging.describe_purge_blocker(state).startswith("holds and writes")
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
        state.links |= {name: link} if link else {}
    state.marks = dict.fromkeys([SELF_KEY, N3, STORE], Mark("c"))
    state.restored = dict.fromkeys([SELF_KEY, N3], Restored(1))
    assert (
        purging.describe_purge_blocker(state)
        == "an inventory from dead, unlinked, new, unclean, s1"
    )
    state.erasures = {"p": 1, "q": 4}
    assert purging.describe_purge_blocker(state).startswith("dead, new to erase")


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
