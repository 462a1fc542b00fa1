"""`python -m benchmarks.usable_hits` runs drawn cells beside a release."""

import pytest

from benchmarks import drawn_cells, peers, usable_hits
from benchmarks.drawn_cells import SeedResult


def test_seed_keeps_its_meaning_on_an_earlier_release():
    try:
        result = usable_hits.run_released_seed("memory", 4, "0.9")
    except peers.NotInstalledError as error:
        pytest.skip(str(error))
    assert result == SeedResult(4, "drain", "chats", 5, 1_052, 1_045)


def test_only_seeds_over_a_tenth_worse_than_the_release_fail(monkeypatch, capsys):
    def make_result(seed, recomputed):
        return SeedResult(seed, "crash", "agents", 2, recomputed, 100)

    monkeypatch.setattr(drawn_cells, "run_seed", lambda _, seed: make_result(seed, 100 + seed))
    monkeypatch.setattr(
        usable_hits, "run_released_seed", lambda _, seed, __: make_result(seed, 100)
    )
    comparisons = usable_hits.compare_seeds("memory", range(9, 13), "0.9")
    assert [each.current.seed for each in comparisons if each.is_regression] == [11, 12]
    assert usable_hits.main(["--seeds", "9..10", "--beside", "0.9"]) == 0
    assert usable_hits.main(["--seeds", "9..11", "--beside", "0.9"]) == 1
    assert capsys.readouterr().out.endswith("1 seeds are over 10% worse than 0.9: [11]\n")
