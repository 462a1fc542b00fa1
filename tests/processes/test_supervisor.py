"""`pinfold up` restarts exited processes with exponential backoff, a limited number of times."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pinfold.cli.serve import RESTART_DELAY_S, RESTARTS_MAX, STABLE_S, Supervisor
from pinfold.processes.cluster import ClusterProcess


class FakeCluster:
    """A fake cluster with one process. The test controls whether the process is running."""

    def __init__(self) -> None:
        self.member = ClusterProcess("n1", (), Path())
        self.runs = True
        self.starts = 0

    def ended(self) -> list[ClusterProcess]:
        return [] if self.runs else [self.member]

    def start_again(self, name: str) -> None:
        assert name == "n1"
        self.starts += 1
        self.runs = True


def make_supervisor(cluster: Any, events: list[str]) -> Supervisor:
    return Supervisor(cluster, lambda event, **_: events.append(event))


def test_exited_process_is_restarted_after_a_delay() -> None:
    cluster = FakeCluster()
    events = list[str]()
    supervisor = make_supervisor(cluster, events)
    assert supervisor.restart_exited_processes(100.0)
    cluster.runs = False
    assert supervisor.restart_exited_processes(100.0)
    assert supervisor.restart_exited_processes(100.0 + RESTART_DELAY_S / 2)
    assert (cluster.starts, len(events)) == (0, 1)
    assert supervisor.restart_exited_processes(100.0 + RESTART_DELAY_S)
    assert (cluster.starts, len(events)) == (1, 1)


def test_restart_delay_grows_until_the_supervisor_gives_up() -> None:
    """A process that has run for `STABLE_S` starts again with the shortest delay."""
    cluster = FakeCluster()
    events = list[str]()
    supervisor = make_supervisor(cluster, events)
    now = 100.0
    for attempt in [*range(RESTARTS_MAX), 0, *range(1, RESTARTS_MAX)]:
        now += STABLE_S if attempt == 0 else 0.0
        cluster.runs = False
        assert supervisor.restart_exited_processes(now)
        now += RESTART_DELAY_S * 2**attempt
        starts = cluster.starts
        assert supervisor.restart_exited_processes(now - 0.01)
        assert cluster.starts == starts
        assert supervisor.restart_exited_processes(now)
        assert cluster.starts == starts + 1
    cluster.runs = False
    assert not supervisor.restart_exited_processes(now)
    assert "keeps exiting" in events[-1]
