"""`pinfold status` over several cells."""

from itertools import dropwhile

from attrs import evolve

from pinfold.cli.status import _estimate_hit_rates_by_cell, _format_status
from pinfold.client.cells import merging
from pinfold.core.answers import Awaited, StatusReport
from pinfold.core.ids import Reason
from pinfold.core.reports import Leftover


def make_report(counters):
    return StatusReport(
        (), 0, 0, 0, 0, "store", tuple((counters | {"etcd.bytes.quota": 100}).items())
    )


def make_estimate(chunks, misses, *sizes):
    return make_report(
        {f"process.estimate_chunks.{size}": chunks for size in sizes}
        | {f"process.estimate_misses.{size}": misses for size in sizes}
    )


def test_total_estimate_has_only_sizes_of_all_cells():
    cells = {"old": make_estimate(300, 0, "0.5"), "new": make_estimate(100, 100, "0.5", "1")}
    rates = _estimate_hit_rates_by_cell(merging.merge_status(cells), None)
    assert rates == {"": {"0.5": 0.75}, "old": {"0.5": 1}, "new": {"0.5": 0, "1": 0}}


def test_estimate_covers_only_the_interval():
    before = make_estimate(100, 100, "1")
    after = make_estimate(200, 125, "1", "2")
    assert _estimate_hit_rates_by_cell(after, before) == {"": {"1": 0.75}}


def test_healthy_cell_does_not_hide_failover_warnings():
    healthy = make_report({"etcd.leader.a": 1, "etcd.lag_ms.b": 0, "etcd.bytes.used": 1})
    at_risk = make_report({"etcd.leader.c": 1, "etcd.bytes.used": 90})
    lines = _format_status(merging.merge_status({"c1": healthy, "c2": at_risk, "c3": None}), [])
    lines = list(dropwhile(lambda line: not line.startswith("store"), lines))
    assert [line.split()[0] for line in lines[1:9]] == [
        "c1",
        "leader",
        "standby",
        "etcd",
        "c2",
        "leader",
        "etcd",
        "c3",
    ]
    assert [
        at for at, line in enumerate(lines) if "no standby" in line or "near its quota" in line
    ] == [6, 7]


def test_purge_result_names_the_nodes_of_every_cell():
    for outcome, field in ("purged", "skipped_disks"), ("timeout", "missing_nodes"):
        results = {
            cell: Awaited(b"", outcome, -1, 0, Reason.NONE, **{field: (f"{cell}/n1",)})
            for cell in ("c1", "c2")
        }
        assert getattr(merging.merge_await_responses(results), field) == ("c1/n1", "c2/n1")


def test_purge_result_has_the_leftovers_of_every_cell():
    leftovers = tuple(Leftover(f"{cell}/cold", "versioned", True) for cell in ("c1", "c2"))
    results = {
        each.store: Awaited(b"", "purged", -1, 0, Reason.NONE, leftovers=(each,))
        for each in leftovers
    }
    assert merging.merge_await_responses(results).leftovers == leftovers


def test_purge_result_adds_the_counts_of_the_cells():
    def merge(*counts):
        blank = Awaited(b"", "purged", -1, 0, Reason.NONE)
        results = [evolve(blank, evicted_groups=n, is_count_complete=n >= 0) for n in counts]
        merged = merging.merge_await_responses(dict(zip("ab", results, strict=True)))
        return merged.evicted_groups, merged.is_count_complete

    assert [merge(0, 0), merge(2, 3), merge(2, -1)] == [(0, True), (5, True), (2, False)]
    assert merge(-1, -1) == (-1, False), "older directories count nothing"
