"""A new seed that fails must be diagnosed. Neither another draw nor another run replaces that."""

from pathlib import Path
from types import SimpleNamespace

import pytest
from attrs import define, field

from tests.verify import seeds
from tests.verify.seeds import Seed


@define
class Release:
    """Runs the tool on a simulator in which only the seeds in `failing` fail."""

    failing: set[Seed] = field(factory=set)
    ran: list[Seed] = field(factory=list)
    interrupted_at: Seed | None = None

    def run_all(self, plans, jobs, on_result) -> None:
        for plan in plans:
            seed = Seed(plan.profile.name, plan.seed)
            if seed == self.interrupted_at:
                raise KeyboardInterrupt
            self.ran.append(seed)
            result = SimpleNamespace(profile=seed.profile, seed=seed.number, invariant="")
            result.verdict = "violated" if seed in self.failing else "fine"
            on_result(result)

    def check(self, which: str = "new") -> int:
        self.ran.clear()
        return seeds.main([which])


@pytest.fixture
def release(monkeypatch, tmp_path: Path) -> Release:
    release = Release()
    monkeypatch.setattr(seeds, "FIXED_SEEDS", tmp_path / "fixed.txt")
    monkeypatch.setattr(seeds, "VERDICTS_FOLDER", tmp_path / "build")
    monkeypatch.setattr(seeds, "NEW_SEED_COUNTS", {"calls": 2, "swarm": 2})
    monkeypatch.setattr("pinfold.__version__", "1.0")
    monkeypatch.setattr(seeds.simulator, "run_all", release.run_all)
    monkeypatch.setattr(seeds.simulator, "format_failure", lambda _: [])
    monkeypatch.setattr(seeds.simulator, "format_result", str)
    seeds.FIXED_SEEDS.write_text("# no newline follows")
    return release


@pytest.fixture
def failed(release: Release) -> Seed:
    """Return a seed that has failed in a first run of the new seeds."""
    seed = seeds.select_new_seeds("1.0")[1]
    release.failing.add(seed)
    assert release.check() == 1
    assert release.ran == seeds.select_new_seeds("1.0")
    return seed


def test_each_version_selects_its_own_seeds() -> None:
    selected = seeds.select_new_seeds("0.7.0")
    assert len(set(selected)) == 600
    assert selected[-1] == Seed("swarm", 2_966_103_916_199)
    assert set(selected).isdisjoint(seeds.select_new_seeds("0.7.1"))


def test_interrupted_run_resumes(release: Release) -> None:
    selected = seeds.select_new_seeds("1.0")
    release.interrupted_at = selected[2]
    with pytest.raises(KeyboardInterrupt):
        release.check()
    release.interrupted_at = None
    assert release.check() == 0
    assert release.ran == selected[2:]


def test_diagnosed_seed_must_pass_and_alone_runs_again(release: Release, failed: Seed) -> None:
    seeds.FIXED_SEEDS.write_text(f"{failed} false alarm: the rule forgot drains\n")
    for which in ("new", "fixed"):
        release.failing = {failed}
        assert release.check(which) == 1
        release.failing = set()
        assert release.check(which) == 0
        assert release.ran == [failed]


@pytest.mark.parametrize("evasion", ["run again", "delete build", "delete line", "raise version"])
def test_failure_needs_a_diagnosis_even_if_it_is_gone(
    release: Release, failed: Seed, evasion: str, monkeypatch, capsys
) -> None:
    release.failing.clear()
    if evasion == "delete build":
        (seeds.VERDICTS_FOLDER / "1.0").unlink()
    elif evasion == "delete line":
        seeds.FIXED_SEEDS.write_text("")
    elif evasion == "raise version":
        monkeypatch.setattr("pinfold.__version__", "1.1")
    capsys.readouterr()
    assert release.check() == 1
    assert f"{failed} has failed: replace `undiagnosed" in capsys.readouterr().err
    assert release.check("fixed") == 1
    assert seeds.read_fixed_seeds() == {failed: "undiagnosed"}


@pytest.mark.parametrize("line", ["swarm 1", "swarm 1 bug:", "swarm 1 flaky: x", "hail 1 bug: x"])
def test_invalid_line_is_refused(release: Release, line: str) -> None:
    seeds.FIXED_SEEDS.write_text(line)
    assert release.check("fixed") == 2


def test_every_fixed_seed_has_a_diagnosis() -> None:
    assert set(seeds.read_fixed_seeds().values()) <= {"bug", "false alarm"}
