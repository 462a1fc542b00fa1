"""A random walk of a copy of the directory, which plays its clients and its nodes.

Most steps of a run are ticks and renewals. Nearly every step of a walk is a request, a report or a
fault. Each is checked against a copy of the reference model, so the walk does not affect the run.

The events come from `walk_clients.py`, `walk_nodes.py` and `episodes.py`. Throughout these files, a
choice that is listed several times is that much more likely.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.verify.simulator.config import Rng
from pinfold.verify.simulator.episodes import EPISODES
from pinfold.verify.simulator.model import Run
from pinfold.verify.simulator.probes import explained_by
from pinfold.verify.simulator.recovery_drill import RecoveryDrill
from pinfold.verify.simulator.runs import overlap_runs
from pinfold.verify.simulator.swarm import has_runs, has_stalls
from pinfold.verify.simulator.walk_clients import RandomClients
from pinfold.verify.simulator.walk_nodes import RandomNodes
from pinfold.verify.simulator.walker import Walker

STEPS: Final = 80
SETTINGS: Final = {
    "move_ms": 3_000,
    "unreadable_limit_ms": 0,
    "backoff_ms": 0,
    "repair_ms": 50,
    "housekeeping_items": 1,
    "waiters_max": 8,
    "group_blocks_max": 3,
    "placement": "affinity",
    "client_sessions_max": 3,
    "session_holds_max": 12,
}
"""Settings with which a short walk reaches slow transfers, lost objects, retries and limits."""


def _draw_config(directory: Directory, rng: Rng) -> DirectoryConfig:
    """Return the directory's configuration with about half of `SETTINGS`."""
    settings: dict[str, Any] = {name: value for name, value in SETTINGS.items() if rng.flip_coin()}
    state = directory.state
    if any(group.move_after > state.meta.clock_ms for group in state.groups.values()):
        settings.pop("backoff_ms", None)  # a running backoff would contradict the new setting
    return evolve(directory.config, **settings)


class DirectoryWalk(Walker):
    def __init__(self, run: Run, directory: Directory, rng: Rng) -> None:
        config = _draw_config(directory, rng)
        model = run.world.model.copy()
        model.settings = config
        # Copies of a model share these two, but the walk's puts and lookups must not reach the run.
        model.followers = set(model.followers)
        model.offers = {key: dict(each) for key, each in model.offers.items()}
        super().__init__(Directory(config, directory.state), model, rng)
        self._world = run.world
        self._clients = RandomClients(self, run, model)
        self._nodes = RandomNodes(self)

    def run(self) -> None:
        rng = self.rng
        actions = self._draw_actions()
        with explained_by(self.taken, self._world.trace.describe):
            if has_runs(self._world.shape.seed):
                for _ in range(2):
                    overlap_runs(self)
            self._play_episode()
            if rng.flip_coin():
                self._nodes.shrink()
                actions += [self._clients.put] * 3
            while len(self.taken) < STEPS and not self.state.halted:
                action = rng.pick(actions)
                action()
                if rng.one_in(40):
                    self._play_episode()
            if has_stalls(self._world.shape.seed) and not self.state.halted:
                self._nodes.stall()
            if not self.state.halted:
                if rng.one_in(4):
                    self._drill_recovery()
                self._nodes.ask_for_flush_space()
            self.reload()

    def _draw_actions(self) -> list[Callable[[], None]]:
        clients = self._clients
        nodes = self._nodes
        frequent = [clients.send_commands, nodes.report_copy]
        common = [clients.put, self._tick]
        rare = [
            clients.query,
            clients.manage_session,
            nodes.send_heartbeat,
            nodes.rejoin,
            nodes.list_store,
        ]
        actions = frequent * 5 + common * 2 + rare
        favorite = self.rng.pick(actions)
        return actions + [favorite] * 4

    def _play_episode(self) -> None:
        episode = self.rng.pick(EPISODES)
        episode(self)

    def _drill_recovery(self) -> None:
        drill = RecoveryDrill(self.directory, self.rng)
        drill.taken = self.taken  # so that a violation lists the events of both
        drill.run()

    def _tick(self) -> None:
        """Let some time pass, often exactly until a waiting put or a timer is due."""
        state = self.state
        due = next((each.due for each in state.admission.deferred.values()), state.alarm_at)
        until_due_ms = max(0, due - state.meta.clock_ms)
        short_ms = self.rng.pick((0, 1, 50, 100, min(until_due_ms, 300)))
        self.now += self.rng.mostly(short_ms, 300, 900)
        self.step(Tick())
