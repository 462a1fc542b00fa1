"""The fault soak's check for memory that keeps growing."""

import sys
from collections.abc import Callable
from itertools import count
from subprocess import PIPE, Popen

import pytest

from pinfold.workloads.demo import WorkloadOptions
from pinfold.workloads.soak import memory_growth
from pinfold.workloads.soak.fault_soak import SCENARIOS, FaultSoak
from pinfold.workloads.soak.memory_growth import MemoryHistory, read_allocated_bytes

MIB = 1 << 20


def make_soak(kinds=tuple(SCENARIOS)) -> FaultSoak:
    return FaultSoak(WorkloadOptions("soak", requests=1, minutes=60), print, kinds)


def find_problems(monkeypatch, *lives: tuple[int, Callable[[float], float]]) -> list[str]:
    """Check successive processes of n1, each given as its minutes and its MiB by age."""
    soak = make_soak()
    readings = []
    monkeypatch.setattr(memory_growth, "read_allocated_bytes", lambda _: readings.pop())
    clock_s = count(5_000, 30)
    for pid, (minutes, mib_at) in enumerate(lives):
        for sample in range(2 * minutes + 1):
            readings.append(int(mib_at(sample / 2) * MIB))
            soak._memory.sample_processes({"n1": pid}, next(clock_s))
    soak._check_memory_growth()
    return soak.report.problems


LEAKS = {
    "smallest in the specification": lambda age: 100 + 0.5 * age,
    "with each repeat of one fault": lambda age: 100 + 15 * (age // 11),
    "under bursts": lambda age: 100 + 0.6 * age + 40 * (age % 3 == 2),
}
HEALTHY = {
    "level": lambda age: 100,
    "a tier fills": lambda age: 100 + 20 * min(age, 13),
    "the first scan is late": lambda age: 100 + 0.3 * age + 22 * (age > 25),
    "long bursts": lambda age: 100 + 10 * (age % 7.5) * (age < 39),
    "a burst at the end": lambda age: 100 + 100 * max(0, age - 39),
    "shrinking": lambda age: 100 - age,
}


@pytest.mark.parametrize("name", LEAKS)
def test_leak_fails_the_soak_despite_kills(monkeypatch, name):
    (problem,) = find_problems(monkeypatch, (9, LEAKS[name]), (11, LEAKS[name]), (40, LEAKS[name]))
    assert problem.startswith("memory keeps growing: n1 gained")


@pytest.mark.parametrize("name", HEALTHY)
def test_bounded_growth_passes(monkeypatch, name):
    assert find_problems(monkeypatch, (20, HEALTHY[name]), (40, HEALTHY[name])) == []


def test_each_long_life_is_judged_alone(monkeypatch):
    def leak(age):
        return 100 + 2 * age

    (problem,) = find_problems(monkeypatch, (30, leak), (29, leak), (40, HEALTHY["level"]))
    assert "n1 gained 37.0 MiB in 20 minutes after its warm-up, and may gain 12 MiB" in problem


MAPPER = """
import mmap, sys
input("ready\\n")
with open(sys.argv[1], "rb") as file:
    mapped = mmap.mmap(file.fileno(), 0, prot=mmap.PROT_READ)
mapped.find(b"x")
shared = mmap.mmap(-1, 16 << 20, mmap.MAP_SHARED | mmap.MAP_POPULATE)
private = mmap.mmap(-1, 32 << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE)
input("mapped\\n")
"""


def test_memory_includes_shared_pages_but_no_files(tmp_path):
    (tmp_path / "file").write_bytes(bytes(16 * MIB))
    command = [sys.executable, "-I", "-S", "-c", MAPPER, tmp_path / "file"]
    with Popen(command, stdin=PIPE, stdout=PIPE, bufsize=0) as child:
        assert child.stdout.readline() == b"ready\n"
        before = read_allocated_bytes(child.pid)
        child.stdin.write(b"\n")
        assert child.stdout.readline() == b"mapped\n"
        gained = read_allocated_bytes(child.pid) - before
        child.stdin.write(b"\n")
    assert gained == pytest.approx(48 * MIB, abs=4 * MIB)


def test_process_that_has_exited_is_skipped():
    history = MemoryHistory()
    history.sample_processes({"n1": 0}, 0)
    assert history.list_growth() == []


def list_faults(monkeypatch, kinds, fault_count) -> list[str]:
    """Return the kinds that a soak injects if it has time for `fault_count` faults."""
    soak = make_soak(kinds)
    injected = []
    monkeypatch.setattr(soak, "_fraction_done", lambda: len(injected) / fault_count)
    for kind, _ in soak._shuffle_scenarios():
        injected.append(kind)  # the list is also the clock
    return injected


def test_servers_are_killed_only_in_the_first_third(monkeypatch):
    injected = list_faults(monkeypatch, SCENARIOS, 150)
    assert len(injected) == 150
    assert injected[:50].count("kill") >= 4
    assert set(SCENARIOS) - set(injected[50:]) == {"kill", "slow-dns"}


def test_short_soak_still_injects_each_fault(monkeypatch):
    assert set(list_faults(monkeypatch, SCENARIOS, 1)) == set(SCENARIOS)


def test_soak_of_only_kills_kills_until_its_end(monkeypatch):
    assert list_faults(monkeypatch, ["kill"], 30) == ["kill"] * 30


def test_growth_within_the_limit_is_logged(monkeypatch, capsys):
    find_problems(monkeypatch, (30, HEALTHY["level"]))
    assert "n1 gained 0.0 MiB in 20 minutes" in capsys.readouterr().out
