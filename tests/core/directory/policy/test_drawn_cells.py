"""A few seeds of `benchmarks/drawn_cells.py`: a full cell stays near an exact LRU in an outage."""

import pytest

from benchmarks import drawn_cells
from pinfold.core.directory.invariants import check_all

LRU_RATIO_MAX = 1.2


def compute_lru_ratio(family, seed):
    result = drawn_cells.run_seed(family, seed)
    return result.event, result.recomputed / result.recomputed_by_lru


def test_agents_keep_their_hits_after_a_new_node_is_lost():
    event, ratio = compute_lru_ratio("memory", 7)
    assert event == "lost newcomer"
    assert ratio <= LRU_RATIO_MAX


@pytest.mark.parametrize(("seed", "expected"), [(5, "rolling restart"), (7, "shared store")])
def test_cell_with_disks_keeps_its_hits(monkeypatch, seed, expected):
    for name, requests in ("BEFORE", 80), ("SETTLING", 60), ("COUNTED", 60):
        monkeypatch.setattr(drawn_cells, name, requests)
    event, ratio = compute_lru_ratio("disks", seed)
    assert event == expected
    assert ratio <= LRU_RATIO_MAX


@pytest.mark.parametrize(("stop", "recomputed"), [("stop_node", 0), ("crash_node", 8)])
def test_drawn_node_returns_with_what_it_has_flushed(stop, recomputed):
    cell = drawn_cells.Cell({"n0": 200}, has_disks=True)
    prompt = list("abcdefgh")
    assert cell.serve(prompt) == 8
    getattr(cell, stop)("n0")
    cell.advance(drawn_cells.DETECTION_MS)
    cell.start_node("n0")
    cell.advance(1_000)
    assert cell.serve(prompt) == recomputed
    check_all(cell.state, cell.config.directory)
