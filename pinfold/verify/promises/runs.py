"""The promises about runs that need the directory's records: their length and their heads."""

from __future__ import annotations

from functools import partial
from typing import Any

from pinfold.core import answers, commands
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.handlers.runs import find_existing_group
from pinfold.core.directory.records.capacity import can_accept_copies
from pinfold.core.directory.records.members import resolve_chunk
from pinfold.core.evolve import evolve
from pinfold.core.ids import SLOT_BYTES
from pinfold.core.limits import limits_of
from pinfold.verify.promises.step import Step, require
from pinfold.verify.reference.runs import widen_answer, widen_request


def widen_step(step: Step, answer: Any) -> Step:
    """Return a step whose request and response name whole groups, which the model has checked."""
    if not step.before.runs_of:
        return evolve(step, answer=answer)
    wide = widen_request(step.event, partial(resolve_chunk, step.before), step.knows_runs)
    if type(wide) is commands.Create and step.knows_runs:
        group = find_existing_group(step.before, wide.spec.group) or wide.spec.group
        wide = evolve(wide, spec=evolve(wide.spec, group=group))
    return evolve(
        step, event=wide, answer=widen_answer(answer, step.event, wide, step.after.groups)
    )


def check_length(step: Step) -> None:
    """RUN-3: a run is split exactly if it exceeds a limit of a node or of its tenant."""
    put, state, refusal = step.event, step.before, getattr(step.answer, "refusal", None)
    if type(put) is not commands.Create or not put.spec.members:
        return
    ctx, tenant = StepContext(state, step.config, step.now), put.spec.key.tenant
    nodes = [name for name in state.nodes if can_accept_copies(ctx, name)]
    nodes = [put.node] if put.node in nodes and put.copies < 2 else nodes
    limits = [put.spec.slots, *[state.links[name].run_slots for name in nodes]]
    if quota := step.find_quota(tenant):
        limits.append(quota * step.config.high // (1_000 * max(4, put.copies)))
    if rate := limits_of(state.tenants, tenant).write_bytes_per_s:
        limits.append(rate // SLOT_BYTES)
    if state.has_older_standby or state.draining_runs is not None:
        limits.append(0)
    count = len(put.spec.members)
    fitting = min(limits) // (put.spec.slots // count or 1)
    if refusal is None or refusal.check == "run_length":
        told = int(refusal.holder) if refusal else count
        is_right = told == fitting and bool(refusal) == (fitting < count)
        require(is_right, "RUN-3", f"{fitting} of {count} chunks fit a run, not {told}")


def check_head_request(step: Step, answer: Any) -> None:
    """EVICT-2: a prompt that first branches off in a run's first half gets its head copied."""
    if not isinstance(answer, answers.Located | answers.PrefixPinned):
        return
    lookup, state, routes = step.event, step.before, answer.routes
    if head := answer.head:
        chunks = state.groups[head.run].spec.members
        is_right = chunks != head.spec.members == chunks[: len(head.spec.members)]
        is_right &= head.copies == state.groups[head.run].wanted_copies
        require(is_right and head.run in [each.run for each in routes], "EVICT-2", "a wrong head")
    elif routes and routes[-1].run and lookup.chain and getattr(lookup, "touch", True):
        run, rest = state.groups[routes[-1].run], lookup.groups[len(routes) :]
        is_due = (
            lookup.prefix
            and rest
            and rest[0] not in (*run.spec.members, *state.groups, *state.runs_of)
            and routes[-1].group in run.spec.members[: len(run.spec.members) // 2]
            and len({*lookup.groups}) == len(lookup.groups)
        )
        is_excused = run.id in state.partial_hits or run.leaving or state.restored
        require(not is_due or is_excused or not state.may_add_runs, "EVICT-2", "a dead tail stays")
