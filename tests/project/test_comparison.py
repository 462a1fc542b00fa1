"""The comparison with the last release lists each worse seed, until it has a diagnosis."""

from contextlib import nullcontext
from pathlib import Path

import pytest
from attrs import define, field

from benchmarks import comparison, peers
from benchmarks.comparison import THIS_CHECKOUT, Family
from tests.verify import seeds

USUAL = {"recomputed": 100, "wait": 100, "CPU": 100}


@define
class Sides:
    """Every seed has the usual figures, except those in `figures`."""

    source: Path
    figures: dict = field(factory=dict)
    ran: list = field(factory=list)

    def start(self, release):
        def measure(seed):
            self.ran.append((release, seed))
            return USUAL | self.figures.get((release, seed), {})

        return nullcontext(measure)

    def check(self, *arguments):
        self.ran.clear()
        return comparison.main(["--last", "0.9", *arguments])

    def make_worse(self):
        seed = comparison.select_seeds("1.0")[1]
        self.figures[THIS_CHECKOUT, seed.number] = {"wait": 120}
        return seed


@pytest.fixture
def sides(monkeypatch, tmp_path):
    sides = Sides(tmp_path / "core/policy.py")
    sides.source.parent.mkdir()
    sides.source.write_text("")
    monkeypatch.setattr(comparison, "ROOT", tmp_path)
    monkeypatch.setattr(comparison, "DIAGNOSES", tmp_path / "compared.txt")
    monkeypatch.setattr(comparison, "VERDICTS_FOLDER", tmp_path / "build")
    monkeypatch.setattr(comparison, "FAMILIES", {"drawn": Family(3, sides.start)})
    monkeypatch.setattr("pinfold.__version__", "1.0")
    comparison.DIAGNOSES.write_text("")
    return sides


@pytest.mark.parametrize(
    ("figures", "verdict"),
    [
        ({"recomputed": 110, "wait": 110, "CPU": 150}, "fine"),
        ({"recomputed": 111, "wait": 10}, "recomputed 1.11"),
        ({"wait": 111, "CPU": 151}, "wait 1.11, CPU 1.51"),
    ],
)
def test_seed_is_listed_beyond_any_limit(figures, verdict):
    assert comparison.judge(USUAL | figures, USUAL) == verdict


def test_both_sides_run_the_seeds_of_the_version(sides):
    numbers = [seed.number for seed in comparison.select_seeds("1.0")]
    assert sides.check() == 0
    assert sorted(sides.ran) == [
        (side, seed) for side in (THIS_CHECKOUT, "0.9") for seed in numbers
    ]
    assert set(numbers).isdisjoint(seed.number for seed in comparison.select_seeds("1.1"))


@pytest.mark.parametrize(("kind", "code"), [("chance", 0), ("price", 0), ("bug", 1), ("luck", 2)])
def test_diagnosis_needs_no_second_run(sides, kind, code):
    seed = sides.make_worse()
    assert sides.check() == 1
    assert comparison.DIAGNOSES.read_text() == f"{seed} undiagnosed: wait 1.20 of release 0.9\n"
    comparison.DIAGNOSES.write_text(f"{seed} {kind}: a cause\n")
    assert (sides.check(), sides.ran) == (code, [])


def test_fix_repeats_all_seeds_and_still_needs_its_diagnosis(sides):
    seed = sides.make_worse()
    sides.check()
    sides.figures.clear()
    sides.source.write_text("is_fixed = True")
    assert (sides.check(), len(sides.ran)) == (1, 6)
    comparison.DIAGNOSES.write_text(f"{seed} bug: a cause\n")
    assert sides.check() == 0


def test_change_to_the_engine_of_the_workloads_repeats_all_seeds(sides):
    engine = comparison.ROOT / "tests/engines/modelless.py"
    engine.parent.mkdir(parents=True)
    engine.write_text("")
    sides.check()
    engine.write_text("is_fixed = True")
    assert (sides.check(), len(sides.ran)) == (0, 6)


def test_deleted_line_returns(sides):
    seed = sides.make_worse()
    sides.check()
    comparison.DIAGNOSES.write_text("")
    assert sides.check() == 1
    assert comparison.DIAGNOSES.read_text().startswith(f"{seed} undiagnosed")


def test_two_releases_are_compared_without_diagnoses(sides, capsys):
    seed = comparison.select_seeds("0.10")[2]
    sides.figures["0.10", seed.number] = {"CPU": 1_600}
    assert sides.check("--new", "0.10") == 1
    assert capsys.readouterr().err == f"listed: {seed}: CPU 16.00\n"
    assert comparison.DIAGNOSES.read_text() == ""


def test_every_listed_seed_has_a_diagnosis():
    assert seeds.list_missing_diagnoses(comparison.DIAGNOSES, comparison.KINDS) == []


@pytest.mark.slow
def test_regression_of_a_release_is_listed():
    """In 0.10, the chunks of a crashed node kept finished conversations in the cache."""
    seed = seeds.Seed("memory", 7)
    try:
        [(_, verdict)] = comparison.compare([seed], "0.10", "0.9")
    except peers.NotInstalledError as error:
        pytest.skip(str(error))
    assert verdict.startswith("recomputed")
    assert list(comparison.compare([seed], THIS_CHECKOUT, "0.9")) == [(seed, "fine")]
