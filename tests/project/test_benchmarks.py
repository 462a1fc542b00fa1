"""Each part of `make bench` at a tiny size, without third-party servers.

pinfold's results must be reported, and each missing peer must be named.
"""

from __future__ import annotations

import json
import sys
from importlib import import_module

import pytest

from benchmarks import engine_load, full_cache, peers, show
from benchmarks.measure import Found, Side, Size, Slice, compare

TINY = Size(rounds=2, slice_s=0.01, cycles=64, transfers=1, groups=2_000, churn=200)


def side(name: str, rates: list[int], turns: list[str]) -> Side:
    """Return a benchmark side whose slices take one second and report `rates` in order."""
    left = iter(rates)

    def work() -> Slice:
        turns.append(name)
        return Slice(next(left), 1.0, [1_000])

    return Side(name, "nothing", work)


def test_two_sides_take_turns_and_the_ratio_is_that_of_neighbours() -> None:
    turns: list[str] = []
    line = compare(
        "x",
        side("ours", [9, 10, 40, 30], turns),
        side("peer", [9, 20, 40, 90], turns),
        rounds=3,
        bar=0.5,
    )
    assert turns == ["ours", "peer", "peer", "ours", "ours", "peer", "peer", "ours"]
    told = line.told()
    assert told["ratio"] == {"min": 0.3333, "median": 0.5, "max": 1.0}
    assert told["met"] is True
    assert told["ours"]["per_s"] == 30


def test_without_a_peer_our_figures_stand_alone() -> None:
    line = compare("x", side("ours", [1, 2, 3], []), None, rounds=2, bar=0.5)
    assert (line.told()["peer"], line.told()["met"], line.told()["ours"]["per_s"]) == (
        None,
        None,
        2.5,
    )
    assert "|x|2.5|-|-|" in "".join(show.text("x", Found("", [line]))).replace(" ", "")


@pytest.mark.processes
def test_the_engine_workload_counts_every_chunk_of_a_full_cache():
    chains = [[0, *range(8 * number + 1, 8 * number + 8)] for number in range(20)]
    empty, full = engine_load.replay(engine_load.TCP, 128 << 10, 64, chains, 1, 60)
    assert (empty.counts["stored"], empty.counts["loaded"]) == (50, 6)
    assert (full.counts["stored"], full.counts["loaded"], full.counts["lost"]) == (77, 11, 0)
    assert full.cpu_per_gb > 0 < full.per_store(*full_cache.COMMITS)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("section", "missing"),
    [
        ("cache_rate", "redis"),
        ("metadata_rate", "etcd"),
        ("step_rate", "vLLM"),
        ("wire_rate", ""),
        ("growth", ""),
    ],
)
def test_each_section_gives_our_figures_and_says_how_to_get_what_is_not_here(
    section: str, missing: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(peers.shutil, "which", lambda _: None)
    monkeypatch.setitem(sys.modules, "vllm", None)
    found: Found = import_module(f"benchmarks.{section}").run(TINY)
    assert len(found.missing) == bool(missing)
    assert all(missing in sentence and "install" in sentence for sentence in found.missing)
    assert all(rate > 0 for line in found.lines for rate in line.ours.rates)
    text, raw = "\n".join(show.text(section, found)), json.dumps(found.told())
    page = show.page({section: found}, raw)
    for name in [line.name for line in found.lines] + [table.title for table in found.tables]:
        assert all(name in told for told in (text, raw, page))
