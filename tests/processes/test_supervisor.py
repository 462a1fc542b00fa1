"""`pinfold up` restarts exited processes with exponential backoff, a limited number of times."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from pinfold.cli.serve import RESTART_DELAY_S, RESTARTS_MAX, STABLE_S, Supervisor
from pinfold.processes.cluster import ClusterProcess


class Cluster:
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


def keeper_of(cluster: Any, said: list[str]) -> Supervisor:
    return Supervisor(cluster, lambda event, **_: said.append(event))


def test_a_member_that_has_ended_is_started_again_after_a_pause() -> None:
    cluster, said = Cluster(), list[str]()
    keeper = keeper_of(cluster, said)
    assert keeper.restart_exited(100.0)
    cluster.runs = False
    assert keeper.restart_exited(100.0)
    assert keeper.restart_exited(100.0 + RESTART_DELAY_S / 2)
    assert (cluster.starts, len(said)) == (0, 1)
    assert keeper.restart_exited(100.0 + RESTART_DELAY_S)
    assert (cluster.starts, len(said)) == (1, 1)


def test_pauses_grow_and_there_is_an_end_to_it_unless_it_has_lasted() -> None:
    """A process that has run for `STABLE_S` starts again with the shortest delay."""
    cluster, said = Cluster(), list[str]()
    keeper, now = keeper_of(cluster, said), 100.0
    for life in [*range(RESTARTS_MAX), 0, *range(1, RESTARTS_MAX)]:
        now += STABLE_S if life == 0 else 0.0
        cluster.runs = False
        assert keeper.restart_exited(now)
        now += RESTART_DELAY_S * 2**life
        starts = cluster.starts
        assert keeper.restart_exited(now - 0.01)
        assert cluster.starts == starts
        assert keeper.restart_exited(now)
        assert cluster.starts == starts + 1
    cluster.runs = False
    assert not keeper.restart_exited(now)
    assert "keeps exiting" in said[-1]
