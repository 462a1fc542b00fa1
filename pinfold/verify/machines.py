"""Model checking of a user's state machine (`docs/learn/own_machine.md`)."""

from __future__ import annotations

import dis
import os
import re
import runpy
import sys
import traceback
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from importlib import import_module
from typing import Any, Final

from attrs import define

from pinfold.core.errors import InvariantViolation
from pinfold.verify.checker.search import NOTHING, CheckOutcome, Key, Label, explore
from pinfold.verify.machine_states import BadMachine, Models, describe_change, freeze, is_machine

STATES_MAX: Final = 100_000
DEPTH_MAX: Final = 2_000
"""The length of the longest path. It bounds the memory of states that grow with each step."""
REPEATED_STATES: Final = 100
"""How many of the first states are expanded twice, to detect a nondeterministic machine."""
NONDETERMINISTIC: Final = (
    "the same state gave different steps: remove randomness, time and data outside the state"
)


@define(frozen=True)
class MachineResult:
    """The verdict of `check_machine`. It is true only if `passed`, and prints as a transcript."""

    outcome: str
    """FINE, SAFETY (an invariant failed or the code raised) or INCOMPLETE (a limit was reached)."""
    what: str
    states: int
    steps: list[str]
    """The labels of the steps of the shortest counterexample."""
    trace: list[Any]
    """The counterexample's initial state, and the state after each step that did not raise."""

    @property
    def passed(self) -> bool:
        """Whether all reachable states were checked, and none violates an invariant."""
        return self.outcome == CheckOutcome.FINE.name

    @property
    def diagram(self) -> str:
        """The counterexample as a Mermaid state diagram, or "" if there is none."""
        lines, source = [], "[*]"
        for number, (step, change) in enumerate(self._list_changes()):
            lines.append(f"    s{number}: {_escape(change)}")
            lines.append(f"    {source} --> s{number}: {_escape(step)}")
            source = f"s{number}"
        return "\n".join(["stateDiagram-v2", *lines]) if lines else ""

    def _list_changes(self) -> Iterator[tuple[str, str]]:
        changes = [*map(describe_change, [{}, *self.trace], self.trace), "exception"]
        return zip(["start", *self.steps] if self.trace else [], changes, strict=False)

    def __bool__(self) -> bool:
        return self.passed

    def __str__(self) -> str:
        lines = [
            f"{n:3}  {step}: {change}" for n, (step, change) in enumerate(self._list_changes())
        ]
        return "\n".join([*lines, f"{self.outcome}: {self.what}"])


def _escape(text: str) -> str:
    return re.sub(r"[^\w ,.=()']", lambda match: f"#{ord(match[0])};", text)


def check_machine(
    initial: Any,
    successors: Callable[[Any], Iterable[tuple[str, Any]]] | None = None,
    invariants: Iterable[Callable[[Any], bool | None]] = (),
    *,
    max_states: int = STATES_MAX,
) -> MachineResult:
    """Check every reachable state of your own state machine, and find the shortest counterexample.

    `successors(state)` yields `(label, next state)` for each possible step. Alternatively,
    `initial` is a `transitions.Machine`, and the invariants receive its model. An invariant fails
    by returning False or by raising. Raises `BadMachine` if the arguments cannot be checked.
    """
    if is_machine(initial) and successors is not None and not invariants:
        raise BadMachine("pass a transitions.Machine's invariants by keyword: `invariants=[...]`")
    if is_machine(initial) == callable(successors):
        raise BadMachine("pass an initial state and `successors`, or only a transitions.Machine")
    checks = list(invariants) if isinstance(invariants, list | tuple | Iterator) else []
    if not checks or not all(map(callable, checks)):
        raise BadMachine("`invariants` must be a list of one or more functions")
    world = _UserWorld(initial, successors, checks, max_states)
    try:
        found = explore(world, states_max=max_states, depth_max=DEPTH_MAX)
    except StopIteration:  # the search could not repeat a step of the counterexample
        raise BadMachine(NONDETERMINISTIC) from None
    finally:
        if world.models:
            world.models.install(world.states[world.first])
    what, labels = f"no violation in all {found.states:,} states", []
    if found.outcome is CheckOutcome.SAFETY:
        what = found.what
        labels = [(("start",), world.first), *(label for _, label in found.path if label[0])]
    elif found.outcome is CheckOutcome.INCOMPLETE:
        latest = describe_change({}, next(reversed(world.states.values())))
        what = f"stopped at {found.limit}; bound any value that grows. Last state: {latest:.200}"
    steps = [text for (text,), _ in labels[1:]]
    trace = [world.states[key] for _, key in labels if key is not None]
    return MachineResult(found.outcome.name, what, found.states, steps, trace)


def check_module(target: str, max_states: int = STATES_MAX) -> MachineResult:
    """Check `MODULE:NAME`, with that module's `successors` and `invariants`."""
    module, _, name = target.rpartition(":")
    is_file = module.endswith(".py")
    folder = os.path.abspath(os.path.dirname(module) if is_file else "")
    if folder not in sys.path:
        sys.path.insert(0, folder)
    try:
        names = runpy.run_path(module) if is_file else vars(import_module(module))
        local = os.path.abspath(module)
        if os.path.isfile(f"{local}.py") and not str(names.get("__file__")).startswith(local):
            names = runpy.run_path(f"{local}.py")  # another module, such as `queue`, shadows it
    except (Exception, SystemExit) as error:
        raise BadMachine(f"cannot load {module}: {type(error).__name__}: {error}") from error
    needed = [name, "invariants", *([] if is_machine(names.get(name)) else ["successors"])]
    if missing := [each for each in needed if each not in names]:
        raise BadMachine(f"{module} does not define {missing[0]!r}")
    successors = names["successors"] if "successors" in needed else None
    return check_machine(names[name], successors, names["invariants"], max_states=max_states)


class _UserWorld:
    """The `Explorable` of a user's machine. A label is `((text,), key of the next state)`."""

    def __init__(self, initial: Any, step: Any, invariants: list[Any], steps_max: int) -> None:
        self.trying = NOTHING
        self.states: dict[Key, Any] = {}
        self._step, self._invariants, self._steps_max = step, invariants, steps_max
        self.models = Models(initial, self._announce_step) if step is None else None
        self._freeze = partial(freeze, shared=self.models.shared if self.models else {})
        if self.models:
            initial, self._step = self.models.save(), self.models.fire_triggers
        self.first = self._add_state(initial)

    def _announce_step(self, text: str) -> None:
        self.trying = ((text,), None)

    def _add_state(self, state: Any) -> Key:
        key = self._freeze(state)
        self.states.setdefault(key, state)
        return key

    @contextmanager
    def _run_user_code(self, name: str, key: Key) -> Iterator[Any]:
        """Yield a state. Turn exceptions into violations, and refuse changes to the state."""
        try:
            yield self.states[key]
        except BadMachine:
            raise
        except Exception as error:
            frame = traceback.extract_tb(error.__traceback__)[-1]
            raise InvariantViolation(
                name, f"{error!r} at {frame.filename}, line {frame.lineno}"
            ) from error
        if self._freeze(self.states[key]) != key:
            raise BadMachine(f"{name} changed a state in place: change a deep copy instead")

    def initial(self) -> Key:
        return self.first

    def successors(self, key: Key) -> list[tuple[Key, bool, Label]]:
        steps = self._expand(key)
        if len(self.states) <= REPEATED_STATES and self._expand(key) != steps:
            raise BadMachine(NONDETERMINISTIC)
        return steps

    def _expand(self, key: Key) -> list[tuple[Key, bool, Label]]:
        steps: list[tuple[Key, bool, Label]] = []
        with self._run_user_code("successors", key) as state:
            pairs = self._step(state)
            for pair in pairs if isinstance(pairs, Iterable) else [pairs]:
                if type(pair) is not tuple or len(pair) != 2 or not isinstance(pair[0], str):
                    raise BadMachine(f"successors must yield (label, state), not {pair!r:.80}")
                if len(steps) > max(self._steps_max, STATES_MAX):
                    raise BadMachine("successors yields steps without end")
                after = self._add_state(pair[1])
                # Each step counts as a fault, so that the search skips its liveness checks.
                steps.append((after, True, ((pair[0],), after)))
        return steps

    def check(self, key: Key) -> None:
        for invariant in self._invariants:
            name = getattr(invariant, "__name__", "invariant")
            with self._run_user_code(name, key) as state:
                verdict = invariant(self.models.restore(state) if self.models else state)
            if verdict is None and _has_assertion(invariant):
                continue
            if verdict not in (True, False):
                raise BadMachine(f"{name} must return True or False, not {verdict!r:.80}")
            if not verdict:
                raise InvariantViolation(name, "returned False")

    def why_not_quiescent(self, key: Key) -> str:
        return ""

    def shown(self, key: Key) -> tuple[int, ...]:
        return ()

    def told(self, label: Label) -> str:
        return str(label[0][0])


def _has_assertion(function: Any) -> bool:
    """Return whether a function can fail by `assert` or `raise`, and so needs no return value."""
    code = getattr(function, "__code__", None)
    return code is not None and any(op.opname == "RAISE_VARARGS" for op in dis.Bytecode(code))
