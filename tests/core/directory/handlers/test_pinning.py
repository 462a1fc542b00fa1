"""The routes and side effects of pins and refs."""

from __future__ import annotations

from typing import Any

import pytest

from pinfold.core.answers import Referred, Replica, RequestReleased
from pinfold.core.commands import Batch, Evict, Pin, PinPrefix, Ref, ReleaseRequest
from pinfold.core.directory.handlers import pinning
from pinfold.core.ids import GroupId, MovePolicy, NodeName, Peer, Tier
from pinfold.core.prng import splitmix64
from pinfold.core.reports import Part
from tests.support.bare_directory import NOW
from tests.support.directory_harness import N1, N2, N3, STORE
from tests.support.staged_directory import StagedDirectory, summarize

UNKNOWN = GroupId(b"u" * 16)


@pytest.mark.parametrize(
    ("tier", "rate", "copies", "is_fallback"),
    [
        (Tier.DRAM, 0, 0, False),
        (Tier.SSD, 999, 0, None),
        (Tier.SSD, 1_000, 0, False),
        (Tier.SSD, 999, 2, True),
    ],
)
def test_replica_on_ssd_shares_only_frequent_reads(
    tier: Tier, rate: int, copies: int, is_fallback: Any
) -> None:
    d = StagedDirectory()
    owner, replica = d.state.copies[d.add("a", N1, N2, copies=copies)]
    d.state.hints[replica.id] = tier
    d.set_reads(N1, a=rate)
    route = pinning.build_read_route(d.context(), d.get_group("a"), owner)
    offered = Replica(replica.id, N2, Peer("node/n2"), tier, is_fallback)
    assert route.replicas == (() if is_fallback is None else (offered,))


def test_route_never_mixes_a_store_and_nodes() -> None:
    d = StagedDirectory(stores=1)
    a = d.add("a", N1, N2)
    d.move_and_commit("a", STORE)
    _, replica, stored = d.state.copies[a]
    for copy in (replica, stored):
        assert pinning.build_read_route(d.context(), d.get_group("a"), copy).replicas == ()


@pytest.mark.parametrize(
    ("rate", "near", "spreads"), [(1_000, "", True), (999, "", False), (1_000, N1, False)]
)
def test_pins_of_a_hot_group_spread_over_its_nodes(
    rate: int, near: NodeName, spreads: bool
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2, N3)
    d.set_reads(N1, a=rate)
    ctx = d.context()
    for ctx.revision in range(8):
        expected = (N1, N2, N3)[splitmix64(NOW + ctx.revision) % 3] if spreads else N1
        assert pinning.choose_readable_copy(ctx, a, near).node == expected


def test_group_in_an_unreachable_store_is_missed_and_sought() -> None:
    d = StagedDirectory(N1, stores=1)
    a = d.add("a")
    d.move_and_commit("a", STORE)
    d.report_copy_lost(d.state.copies[a][0].id)
    d.state.store_watch.unreachable_stores[STORE] = NOW
    assert (pinning.choose_readable_copy(d.context(), a, N1).node, d.state.store_watch.sought) == (
        STORE,
        {},
    )
    d.fail(N1, Part.STORE, STORE, unreadable=True)
    assert summarize(d.execute(Pin(a))) == ("Unreadable", "some_copy_readable", 20)
    assert d.execute(PinPrefix((a,), prefix=False)).others == ((a, "Unreadable"),)
    assert (d.state.store_watch.sought, d.get_counter("pins_missed")) == ({a: None}, 2)


def test_only_missing_groups_count_as_missed_pins() -> None:
    d = StagedDirectory()
    a = d.add("a", N1, N2)
    writing = d.create("w").group
    d.context()
    assert summarize(d.execute(Pin(UNKNOWN))) == ("UnknownGroup", "known", 0)
    assert summarize(d.execute(Ref(UNKNOWN))) == ("UnknownGroup", "known", 0)
    d.execute(Pin(writing))
    d.execute(Pin(a))
    assert d.state.counters == {"pins_missed": 1, "refused_UnknownGroup": 2, "refused_NotSealed": 1}


def test_each_hold_takes_a_revision_and_counts_as_a_use() -> None:
    d = StagedDirectory()
    a, b = d.add("a"), d.add("b", N1, N2)
    revision = d.state.meta.revision
    touches = d.state.usage.touches
    batch = d.execute(
        Batch((Pin(a, request="r"), PinPrefix((a, b), "r", N2), Pin(b, request="r"), Ref(a, "r")))
    )
    first, prefix, last, ref = batch.items
    assert [item.revision - revision for item in (first, prefix, last, batch)] == [1, 3, 4, 5]
    assert ref == Referred(a, first.hold._replace(ordinal=4), revision + 5)
    assert ([route.node for route in prefix.routes], d.state.usage.touches) == (
        [N1, N2],
        touches + 5,
    )
    assert d.execute(ReleaseRequest("r")) == RequestReleased("r", 5, revision + 6)
    assert d.execute(ReleaseRequest("r")) == RequestReleased("r", 0, revision + 6)


@pytest.mark.parametrize(
    ("policy", "absent", "cancels"),
    [
        (MovePolicy.CANCEL, False, True),
        (MovePolicy.CANCEL, True, False),
        (MovePolicy.SOURCE, False, False),
    ],
)
def test_pin_cancels_a_move_only_if_its_source_is_readable(
    policy: MovePolicy, absent: bool, cancels: bool
) -> None:
    d = StagedDirectory(N1, N2, N3)
    a = d.add("a", N1, N2)
    d.start_move("a", N3)
    d.change_copy("a", 0, absent=absent)
    route = d.execute(Pin(a, policy=policy)).route
    assert (route.moving, d.get_counter("moves_aborted_cancelled")) == (not cancels, cancels)


@pytest.mark.parametrize(
    ("holds_max", "prefix", "pinned", "skipped", "missed"),
    [
        (9, True, "a", "", 3),
        (9, False, "ab", "Leaving UnknownGroup", 2),
        (2, False, "a", "Leaving UnknownGroup TooManyHolds", 0),
    ],
)
def test_prefix_pin_reports_what_it_skipped(
    holds_max: int, prefix: bool, pinned: str, skipped: str, missed: int
) -> None:
    d = StagedDirectory(session_holds_max=holds_max, locate_groups_max=4)
    a, b, leaving = map(d.add, "abl")
    d.pin("l")
    d.execute(Evict(leaving, wait=True))
    answer = d.execute(PinPrefix((a, leaving, UNKNOWN, b), prefix=prefix))
    assert [route.group for route in answer.routes] == [d.ids[name] for name in pinned]
    assert answer.others == tuple(zip((leaving, UNKNOWN, b), skipped.split(), strict=False))
    assert d.get_counter("pins_missed") == missed
    assert summarize(d.execute(PinPrefix((a,) * 5))) == ("TooLarge", "locate_groups_max", 0)
    full = ("TooManyHolds", "session_holds_max", 0) if holds_max == 2 else None
    assert [summarize(d.execute(body)) for body in (PinPrefix((a,)), Pin(a), Ref(a))] == [full] * 3
