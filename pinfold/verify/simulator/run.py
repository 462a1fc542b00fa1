"""Fault profiles, and the generation, execution and shrinking of a seed's actions."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from math import inf
from time import monotonic
from typing import Any, Final

from attrs import define, evolve, field

from pinfold.core.errors import PinfoldError
from pinfold.transport.inproc import Faults
from pinfold.verify.simulator import fault_actions as t
from pinfold.verify.simulator.actions import (
    CALLS,
    Action,
    arguments,
    drain,
    evict,
    get,
    hot_spot,
    purge,
    put,
    release,
)
from pinfold.verify.simulator.config import STORMS, Chance, Shape, shape_of
from pinfold.verify.simulator.fault_actions import ACTIONS, CUT, LATE, LOST, REPEATED, SHOWS
from pinfold.verify.simulator.model import GROUPS, Run
from pinfold.verify.simulator.quiescence import finish


@define(frozen=True)
class Profile:
    """A named mix of faults and cluster settings.

    - `faults`: the weight of each fault. The weights of client actions add up to about 150.
    - `shape`: fields of `ClusterShape` that override the seed's choice.
    - `by_seed`: whether the seed selects a factor for the fault weights from `FAULT_FACTORS`. Every
      fourth seed then has only the transport's background faults.
    """

    name: str
    about: str
    faults: Mapping[Action, int] = field(factory=dict)
    shape: Mapping[str, Any] = field(factory=dict)
    by_seed: bool = False

    @property
    def promises(self) -> tuple[str, ...]:
        """The fault counters that must be nonzero after a run. Empty if `by_seed` is set."""
        shown = () if self.by_seed else (name for action in self.faults for name in t.SHOWS[action])
        return tuple(dict.fromkeys(shown))


_QUIET: Final = Faults(delay_ms=(0, 2))
_NETWORK: Final[dict[Action, int]] = {
    t.storm: 3,
    t.cut: 6,
    t.cut_one_way: 6,
    t.cut_client: 3,
    t.hold: 4,
}
_CRASHES: Final[dict[Action, int]] = {
    t.crash_node: 5,
    t.crash_directory: 3,
    t.depose: 4,
    t.client_dies: 3,
    t.dies_speaking: 10,
    t.twin: 8,
    t.stop_node: 4,
    t.power_cut: 1,
    t.shell: 6,
}
_PAUSES: Final[dict[Action, int]] = {t.pause_node: 6, t.pause_other: 4, t.clock_jumps: 4}
_STORE: Final[dict[Action, int]] = {
    t.commit_fault: 12,
    t.store_is_full: 2,
    t.slow_commits: 3,
    t.crash_directory: 2,
    t.burst: 4,
    t.metadata_lost: 4,
}
_MEMORY: Final[dict[Action, int]] = {
    t.crash_directory: 8,
    t.dies_speaking: 4,
    t.depose: 2,
    t.store_is_full: 4,
    t.slow_commits: 3,
    t.crash_node: 2,
}
_TIERS: Final[dict[Action, int]] = {
    t.tier_fails: 16,
    t.damage: 8,
    t.slow_work: 3,
    t.uncertain: 2,
    t.crash_node: 2,
    t.unmounted: 6,
    t.other_disk: 3,
}

_PURGES: Final[dict[Action, int]] = {
    purge: 1,
    t.crash_directory: 1,
    t.pause_node: 3,
    t.cut: 1,
    t.crash_node: 1,
}

_DEVICES: Final[dict[Action, int]] = {
    t.device_fails: 8,
    t.slow_work: 3,
    t.tier_fails: 4,
    t.crash_node: 2,
}

_HOT: Final[dict[Action, int]] = {hot_spot: 6, t.crash_directory: 1, t.crash_node: 2, t.cut: 2}
_HOT_SHAPE: Final = {"nodes": 3, "dram": 16, "quota": 60, "balance_mib_per_s": 1}

PROFILES: Final[dict[str, Profile]] = {
    each.name: each
    for each in (
        Profile("calm", "no faults", {}, {"wire": _QUIET, "bite": 1}),
        Profile(
            "network",
            "message loss, duplication, reordering and partitions",
            _NETWORK,
            {"wire": STORMS[1]},
        ),
        Profile(
            "crashes",
            "crashes (also between outputs), restarts and name clashes",
            _CRASHES,
            {"wire": _QUIET},
        ),
        Profile(
            "pauses",
            "process pauses, clock drift and clock jumps",
            _PAUSES,
            {"wire": _QUIET, "drift": True},
        ),
        Profile(
            "store",
            "failed, slow or uncertain commits; a full metadata store",
            _STORE,
            {"wire": _QUIET},
        ),
        Profile(
            "memory",
            "crashes of a directory with in-memory metadata",
            _MEMORY,
            {"wire": _QUIET, "memory": True},
        ),
        Profile(
            "tiers",
            "failed or slow I/O, full tiers, corruption, data loss",
            _TIERS,
            {"wire": _QUIET, "bite": 1},
        ),
        Profile(
            "devices", "exhausted, slow or lost device memory", _DEVICES, {"wire": _QUIET, "hbm": 6}
        ),
        Profile(
            "purges",
            "purges, with diskless nodes and directory",
            _PURGES,
            {"wire": _QUIET, "memory": True, "ssd": 0},
        ),
        Profile("hot", "hot spots, with crashes and partitions", _HOT, _HOT_SHAPE),
        Profile(
            "storm", "all faults except device faults", t.FAULTS, {"wire": STORMS[1], "drift": True}
        ),
        Profile(
            "shipped",
            "all faults, with default settings",
            t.FAULTS,
            {"wire": STORMS[1], "shipped": True},
        ),
        Profile(
            "mixed",
            "chosen by the seed: network faults only, a few of every kind, or many",
            t.FAULTS,
            by_seed=True,
        ),
    )
}


Step = tuple[str, tuple[int, ...]]
Wheel = list[tuple[str, dict[str, range]]]
"""Actions with their argument ranges, each repeated according to its weight."""

TROUBLE: Final = (0, 1, 2, 6)
"""The factors for the fault weights, from which the seed selects if a profile has `by_seed`."""

FIRST: Final = 7
"""The number of initial actions, which put the run's groups and then wait."""

EXTRA_MAX: Final = 3_000
"""The most extra actions that a run takes to trigger the faults that its profile requires."""


def wheel_of(weights: Mapping[Action, int], **pools: range) -> Wheel:
    """Build an action table from weights. `pools` narrows argument ranges by parameter name."""
    wheel: Wheel = []
    for action, weight in weights.items():
        known = {name: pools.get(name, pool) for name, pool in arguments(action).items()}
        wheel += [(action.__name__, known)] * weight
    return wheel


def wheel_for(seed: int, profile: Profile) -> Wheel:
    """Build the action table of the client actions and the profile's faults."""
    times = TROUBLE[seed % len(TROUBLE)] if profile.by_seed else 1
    return wheel_of(CALLS | {action: weight * times for action, weight in profile.faults.items()})


def wheel_towards(names: Sequence[str]) -> Wheel:
    """Build an action table that favors the faults with a counter in `names`.

    Puts and gets are frequent, so that faults take effect and are detected. No drain is started,
    and existing drains are canceled.
    """
    calls: dict[Action, int] = CALLS | {put: 30, get: 30, evict: 15, release: 25, drain: 0}
    faults = {action: 20 for action, shown in SHOWS.items() if not set(shown).isdisjoint(names)}
    return wheel_of(calls | faults) + wheel_of({drain: 4}, flag=range(1))


@define
class Dice:
    """A seeded generator of random actions."""

    chance: Chance
    wheel: Wheel

    def step(self) -> Step:
        name, pools = self.chance.pick(self.wheel)
        return name, tuple(pool.start + self.chance.below(len(pool)) for pool in pools.values())


def first_steps() -> list[Step]:
    """Return the actions that start every run: a put of each group, then a wait."""
    steps: list[Step] = [("put", (group % 2, group, 3, 0, 3)) for group in range(GROUPS)]
    return [*steps, ("wait", (300,))]


def steps_of(seed: int, count: int, wheel: Wheel | None = None) -> list[Step]:
    """Return a seed's first `count` actions, drawn from `table` or else the profile `mixed`."""
    dice = Dice(Chance(seed), wheel or wheel_for(seed, PROFILES["mixed"]))
    return [*first_steps(), *(dice.step() for _ in range(count - FIRST))]


@define
class Failure:
    """A failed run. `steps` lists the actions up to the failure."""

    seed: int
    steps: list[Step]
    error: Exception
    run: Run

    @property
    def kind(self) -> str:
        return f"{type(self.error).__name__} {getattr(self.error, 'invariant', '')}"


def play(seed: int, steps: Sequence[Step], **changes: Any) -> Run | Failure:
    """Run `steps` and then quiesce. `changes` overrides fields of the seed's cluster shape."""
    return drive(seed, evolve(shape_of(seed), **changes), lambda run: iter(steps))


def drive(
    seed: int, shape: Shape, actions: Callable[[Run], Any], tail: int | None = 400
) -> Run | Failure:
    """Start a cluster, execute the actions and then quiesce.

    `actions(run)` yields the actions. Each is requested only after the previous one has run.
    """
    run = Run(shape, tail)
    done: list[Step] = []
    try:
        run.start()
        for name, args in actions(run):
            done.append((name, args))
            run.world.trace.event(run.world.now, "*", f"{name} {' '.join(map(str, args))}")
            ACTIONS[name](run, *args)
        run.faults = faults_of(run)
        finish(run)
    # Any exception becomes a `Failure`, so that the run can be reproduced.
    except Exception as error:  # noqa: BLE001
        run.faults = run.faults or faults_of(run)
        return Failure(seed, done, error, run)
    return run


def faults_of(run: Run) -> dict[str, int]:
    """Return how often each fault has occurred so far, by name."""
    wire = run.world.wire
    met = {
        LOST: wire.counters.lost,
        REPEATED: wire.counters.duplicated,
        LATE: wire.held_back,
        CUT: wire.counters.cut,
    }
    return {
        **{name: count for name, count in met.items() if count},
        **dict(sorted(run.world.counts.by_name.items())),
    }


def missing(run: Run, profile: Profile) -> list[str]:
    """Return the profile's required faults that have not occurred yet."""
    met = faults_of(run)
    return [name for name in profile.promises if name not in met]


def shrink(
    failure: Failure, again: Callable[[Sequence[Step]], Run | Failure], seconds: float = inf
) -> Failure:
    """Shrink a failure by removing slices of its actions, large slices first.

    `rerun` executes a list of actions. A shorter list is kept if it fails in the same way. After
    `seconds`, the shortest failure so far is returned.
    """
    best, deadline = failure, monotonic() + seconds
    size = max(1, len(best.steps) // 2)
    while size:
        at = 0
        while at < len(best.steps) and monotonic() < deadline:
            outcome = again(best.steps[:at] + best.steps[at + size :])
            if isinstance(outcome, Failure) and outcome.kind == best.kind:
                best = outcome
            else:
                at += size
        size //= 2
    return best


class BadLine(PinfoldError):
    """A line is not a valid simulator action. Nothing was run."""

    exit_code = 2


def line_of(step: Step) -> str:
    """Format an action as a line of a scenario file."""
    name, numbers = step
    return " ".join(
        [
            name,
            *(
                f"{key}={number}"
                for key, number in zip(arguments(ACTIONS[name]), numbers, strict=True)
            ),
        ]
    )


def step_of(words: Sequence[str]) -> Step:
    """Parse the tokens of a scenario line into an action. Raises `BadLine`."""
    action = ACTIONS.get(words[0])
    if action is None:
        raise BadLine(f"unknown simulator action {words[0]!r}")
    pools = arguments(action)
    given = dict(word.split("=", 1) for word in words[1:] if "=" in word)
    if len(given) != len(words) - 1 or given.keys() != pools.keys():
        raise BadLine(
            f"{words[0]} takes {' '.join(f'{key}=N' for key in pools) or 'nothing'}, not "
            f"{' '.join(words[1:])}"
        )
    for key, pool in pools.items():
        if not given[key].isdecimal() or int(given[key]) not in pool:
            raise BadLine(
                f"{words[0]}: {key} must be {pool.start} to {pool.stop - 1}, not {given[key]}"
            )
    return words[0], tuple(int(given[key]) for key in pools)


class SimPlay:
    """A simulated run that executes a scenario line by line, and raises on a violated invariant.

    `lines` holds the output since the caller last cleared it. Only `rest` produces output, but
    every event is still checked, and every response is compared with the reference model.
    """

    def __init__(self, seed: int, profile: str) -> None:
        if profile not in PROFILES:
            raise BadLine(f"unknown profile {profile!r}: choose one of {', '.join(PROFILES)}")
        self.lines: list[str] = []
        self.run = Run(evolve(shape_of(seed), **PROFILES[profile].shape))
        self.run.start()

    def do(self, words: Sequence[str]) -> None:
        """Execute one line: an action, or `rest` to quiesce the cluster."""
        if list(words) == ["rest"]:
            finish(self.run)
            self.lines.append("at rest")
            return
        name, numbers = step_of(words)
        ACTIONS[name](self.run, *numbers)


def scenario(seed: int, profile: str, steps: Iterable[Step], found: Sequence[str]) -> str:
    """Format a run as a scenario file, whose replay fails at the same point or completes.

    `notes` describes the failure. The first line of each note becomes a comment.
    """
    about = [f"# {text.splitlines()[0]}" for text in found]
    blocks = [
        about,
        [f"simulate {seed} {profile}"],
        [*map(line_of, steps), "rest", "----", "at rest"],
    ]
    return "\n\n".join("\n".join(block) for block in blocks) + "\n"
