"""Run mutants against the worlds and seeds that reach them (specs/mutants.md).

The inputs are traced in rounds. After each round, every live mutant spends a further part of its
CPU time on its most promising inputs. Tracing ends early when no mutant is left.
"""

from __future__ import annotations

import resource
import signal
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from hashlib import blake2b
from math import log2
from typing import Any

from attrs import define, evolve, field

from tests.mutants.edits import ROOT, Edit
from tests.mutants.forked import Job, JobResult, SendMessage, run_jobs_in_forked_processes
from tests.mutation.differences import HITS, Change, add_probes, locate_change
from tests.mutation.fresh import import_again_with_sources
from tests.mutation.inputs import (
    CRASHED,
    KILLED,
    PARTIAL,
    PASSED,
    TIMED_OUT,
    import_checkers,
    is_world,
    run_input,
)
from tests.mutation.mutants import Mutant
from tests.mutation.trial import find_function_objects, install_mutant

SURVIVED = "survived"
UNREACHED = "unreached"
ROUNDS = 8
TRACED_STATES = 3_000
WHOLE = " (whole)"
"""The suffix of a world that is searched beyond the traced states."""
TRACE_CPU_S_MAX = 3_600
MEMORY_BYTES_MAX = 4 << 30


@define
class Trace:
    """One input's run without a mutant."""

    outcome: str
    fingerprint: str
    seconds: float
    hits: dict[str, list[float] | None]
    """For each probed mutant: its differences, and the seconds until the first (-1 at import)."""


@define
class Verdict:
    """What is known of one mutant. `outcome` is "" until it is final."""

    outcome: str = ""
    by: str = ""
    detail: str = ""
    module: str = ""
    tried: dict[str, float] = field(factory=dict)
    """The CPU seconds of each input that ran."""
    changed: list[str] = field(factory=list)
    """The inputs that passed, but with another trace digest or number of states."""
    timed_out: list[str] = field(factory=list)


class OutOfTime(BaseException):
    """Not an `Exception`, which the simulator would report as a crash."""


@define
class Campaign:
    """The traces and verdicts of one search."""

    inputs: Sequence[str]
    seconds: float
    states: int
    jobs: int = 1
    traces: dict[str, Trace] = field(factory=dict)
    verdicts: dict[str, Verdict] = field(factory=dict)
    _changes: dict[str, Change] = field(factory=dict)
    _functions: dict[str, Any] = field(factory=dict)

    def run(self, mutants: Sequence[Mutant], report: Callable[[str], None]) -> None:
        """Give each mutant a final verdict."""
        import_checkers()
        self._functions = find_function_objects({_path_of(mutant) for mutant in mutants})
        for mutant in mutants:
            verdict = self.verdicts[mutant.key] = Verdict(module=mutant.module)
            try:
                self._changes[mutant.key] = locate_change(ROOT / mutant.module, mutant.source)
            except SyntaxError as error:
                verdict.outcome = CRASHED
                verdict.detail = f"SyntaxError: {error}"
        shuffled = sorted(self.inputs, key=lambda name: blake2b(name.encode()).digest())
        for number in range(ROUNDS):
            if live := self._list_live(mutants):
                report(f"round {number + 1} of {ROUNDS}: {len(live)} mutants are alive")
                self._trace_inputs(shuffled[number::ROUNDS], live, report)
                self._try_mutants(live, (number + 1) / ROUNDS)
        for mutant in self._list_live(mutants):
            self._record_survival(mutant)

    def _record_survival(self, mutant: Mutant) -> None:
        verdict = self.verdicts[mutant.key]
        reaching = sum(bool(self._find_hit(mutant, name)) for name in self.inputs)
        verdict.outcome = SURVIVED if reaching else UNREACHED
        verdict.detail = (
            f"{reaching} of {len(self.inputs)} inputs reach it, "
            f"{len(self._list_differing_inputs(mutant))} may differ, {len(verdict.tried)} ran in "
            f"{sum(verdict.tried.values()):.0f} s; changed: {', '.join(verdict.changed) or 'none'}"
        ) + "".join(f"; {name} timed out" for name in verdict.timed_out)

    def _list_live(self, mutants: Sequence[Mutant]) -> list[Mutant]:
        return [mutant for mutant in mutants if not self.verdicts[mutant.key].outcome]

    def _trace_inputs(
        self, names: Sequence[str], mutants: Sequence[Mutant], report: Callable[[str], None]
    ) -> None:
        def make_job(part: Sequence[str]) -> Job:
            return Job("", lambda send: self._trace_in_child(part, mutants, send), TRACE_CPU_S_MAX)

        parts = [names[index :: self.jobs] for index in range(min(self.jobs, len(names)))]
        for done in run_jobs_in_forked_processes(map(make_job, parts), self.jobs):
            if done.end_reason or isinstance(done.messages[-1], dict):
                raise RuntimeError(f"tracing failed: {done.end_reason or done.messages[-1]}")
            for name, *values in done.messages:
                trace = Trace(*values)
                self.traces[name] = trace
                if trace.outcome not in (PASSED, PARTIAL):
                    report(f"{name} is not used: it fails without a mutant ({trace.fingerprint})")

    def _trace_in_child(
        self, names: Sequence[str], mutants: Sequence[Mutant], send: SendMessage
    ) -> None:
        by_module: dict[str, dict[str, Change]] = {}
        for mutant in mutants:
            if self._changes[mutant.key].function:
                by_module.setdefault(mutant.module, {})[mutant.key] = self._changes[mutant.key]
        import_again_with_sources(
            {module: add_probes(ROOT / module, changes) for module, changes in by_module.items()}
        )
        import_checkers()
        at_import = {key for key, hit in HITS.items() if hit[0]}
        at_import |= {mutant.key for mutant in mutants if not self._changes[mutant.key].function}
        for name in names:
            HITS.clear()
            started = time.process_time()
            outcome, fingerprint = run_input(name, self.states)
            hits: dict[str, Any] = dict.fromkeys(mutant.key for mutant in mutants)
            hits |= {key: [count, max(0, at - started)] for key, (count, at) in HITS.items()}
            hits |= {key: [1, -1] for key in at_import}
            send((name, outcome, fingerprint, time.process_time() - started, hits))

    def _find_hit(self, mutant: Mutant, name: str) -> list[float] | None:
        trace = self.traces.get(name)
        return trace.hits.get(mutant.key) if trace and trace.outcome in (PASSED, PARTIAL) else None

    def _list_differing_inputs(self, mutant: Mutant) -> list[str]:
        return [name for name in self.inputs if (hit := self._find_hit(mutant, name)) and hit[0]]

    def _plan_inputs(self, mutant: Mutant, share: float) -> list[str]:
        """Return the inputs to try next, so that worlds and seeds get equal CPU time."""
        tried = self.verdicts[mutant.key].tried
        kills = Counter[str]()
        for verdict in self.verdicts.values():
            if verdict.outcome == KILLED:
                kills[verdict.by] += 4 if verdict.module == mutant.module else 1

        def estimate_cost_per_kill(name: str) -> float:
            count, first_s = self._find_hit(mutant, name) or (0, 0)
            promise = log2(2 + count) * log2(2 + kills[name])
            return (0.2 + max(0, first_s) + self.traces[name].seconds) / promise

        left = sorted(self._list_differing_inputs(mutant), key=estimate_cost_per_kill)
        left = [name for name in left if name not in tried]
        spent = {True: 0.0, False: 0.0}
        plan = []
        for name, seconds in tried.items():
            spent[is_world(name)] += seconds
        while left and sum(spent.values()) < share * self.seconds:
            name = min(left, key=lambda name: spent[is_world(name)])
            spent[is_world(name)] += self.traces[name].seconds
            left.remove(name)
            plan.append(name)
        if share == 1 and not left:
            reaching = [name for name in self.inputs if self._find_hit(mutant, name)]
            plan += [
                name + WHOLE
                for name in sorted(reaching, key=estimate_cost_per_kill)
                if self.traces[name].outcome == PARTIAL and name + WHOLE not in tried
            ]
        return plan

    def _try_mutants(self, mutants: Sequence[Mutant], share: float) -> None:
        def make_jobs() -> Iterator[Job]:
            for mutant in mutants:
                if plan := self._plan_inputs(mutant, share):
                    yield Job(
                        mutant,
                        lambda send, m=mutant, p=plan: self._try_in_child(m, p, send),
                        4 * self.seconds + 60,
                    )

        for done in run_jobs_in_forked_processes(make_jobs(), self.jobs):
            self._record_trial(done)

    def _try_in_child(self, mutant: Mutant, plan: Sequence[str], send: SendMessage) -> None:
        def stop(*_: object) -> None:
            raise OutOfTime

        resource.setrlimit(resource.RLIMIT_AS, (MEMORY_BYTES_MAX, MEMORY_BYTES_MAX))
        signal.signal(signal.SIGPROF, stop)
        self._install(mutant, plan[0].removesuffix(WHOLE))
        deadline = self.seconds - sum(self.verdicts[mutant.key].tried.values())
        for name in plan:
            started = time.process_time()
            traced = name.removesuffix(WHOLE)
            if started >= deadline:
                return
            limit = 2 + 3 * self.traces[name].seconds if name == traced else deadline - started
            try:
                signal.setitimer(signal.ITIMER_PROF, limit)
                outcome, detail = run_input(traced, self.states if name == traced else 0)
                signal.setitimer(signal.ITIMER_PROF, 0)
            except OutOfTime:
                outcome = TIMED_OUT
                detail = ""
            send((name, outcome, detail[:200], time.process_time() - started))
            if outcome in (KILLED, CRASHED):
                return

    def _install(self, mutant: Mutant, first_input: str) -> None:
        """Swap in the mutated function if that is enough, and otherwise import pinfold again."""
        hit = self._find_hit(mutant, first_input)
        if hit and hit[1] >= 0:
            function = self._changes[mutant.key].function
            try:
                install_mutant(self._functions[_path_of(mutant)], evolve(mutant, function=function))
            except ValueError:
                pass  # the mutant has other closure variables
            else:
                return
        import_again_with_sources({mutant.module: mutant.source})
        import_checkers()

    def _record_trial(self, done: JobResult) -> None:
        verdict = self.verdicts[done.key.key]
        for message in done.messages:
            if isinstance(message, dict):
                verdict.outcome = CRASHED
                verdict.by = "import"
                verdict.detail = message["error"]
                return
            name, outcome, detail, verdict.tried[name] = message
            trace = self.traces.get(name)
            if outcome in (KILLED, CRASHED):
                verdict.outcome = outcome
                verdict.detail = detail
                verdict.by = name.removesuffix(WHOLE)
            elif trace and outcome == TIMED_OUT:
                verdict.timed_out.append(name)
            elif trace and detail != trace.fingerprint:
                verdict.changed.append(name)


def make_mutant_of_edit(edit: Edit) -> Mutant:
    """Convert a hand-written edit of a single file."""
    (source,) = edit.make_sources().values()
    return Mutant(edit.file, "", source, edit.name)


def _path_of(mutant: Mutant) -> str:
    return str((ROOT / mutant.module).resolve())
