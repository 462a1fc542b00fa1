"""Runs: which group a call about a chunk acts on, and the same call about that whole group.

The other rules know only groups, so each request and response is widened before they see it.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import Any

from attrs import evolve

from pinfold.core import answers, commands
from pinfold.core.answers import Described
from pinfold.core.ids import NO_COPY, NO_RUN, WRITING, CopyId, GroupId, group_id
from pinfold.core.runs import compute_run_id
from pinfold.verify.reference.model import Reference
from pinfold.verify.reference.view import View, list_readable, map_contents, require


def is_loadable(model: Reference, group: Described) -> bool:
    return any(map(model.can_load, list_readable(group)))


def resolve_chunk(model: Reference, chunk: GroupId, copy: CopyId = NO_COPY) -> GroupId:
    """Return the group with `copy`, or else the shortest of the most usable ones with the chunk."""

    def rank(group: Described) -> tuple[Any, ...]:
        lacks_copy = all(each.copy != copy for each in group.copies)
        use = group.leaving if is_loadable(model, group) else 2
        state = -1 if list_readable(group) else group.state
        return lacks_copy, use, state, len(group.spec.members), group.spec.group

    groups = model.view.list_containing(chunk)
    return min(groups, key=rank).spec.group if groups else chunk


def find_existing_group(model: Reference, chunk: GroupId) -> GroupId | None:
    """Return the group in which a put finds a chunk, or whose write it joins."""
    groups = model.view.list_containing(chunk)
    if any(is_loadable(model, group) for group in groups):
        return resolve_chunk(model, chunk)
    writing = [(bool(g.spec.members), g.spec.group) for g in groups if g.state is WRITING]
    return min(writing)[1] if writing else None


def has_right_ids(put: commands.Create) -> bool:
    spec = put.spec
    if not spec.members:
        return spec.group == group_id(spec.key) and not spec.manifests
    keys = [evolve(spec.key, prefix=p, tokens=t, root=r) for p, t, r in put.names]
    return (
        (put.head_of is not None or spec.members == tuple(map(group_id, keys)))
        and spec.members[0] == group_id(spec.key)
        and 16 * len({*spec.members}) == 16 * len(spec.members) == len(spec.manifests)
        and spec.sizes == spec.sizes[: spec.key.blocks] * len(spec.members)
        and spec.group == compute_run_id(spec.members, spec.manifests)
    )


def is_head_of_staying_run(model: Reference, put: Any) -> bool:
    run, spec = model.view.groups.get(put.head_of), put.spec
    if run is None or run.leaving or not is_loadable(model, run):
        return False
    whole = run.spec
    parts = {name: getattr(whole, name) for name in ("sizes", "members", "manifests")}
    return evolve(spec, group=whole.group, **parts) == whole and all(
        part != getattr(spec, name) == part[: len(getattr(spec, name))]
        for name, part in parts.items()
    )


def widen_request(request: Any, resolve: Callable[..., GroupId], knows_runs: bool) -> Any:
    """Replace each chunk by its group. The pins and lookups of an older client find no run."""
    if hasattr(request, "groups") and getattr(request, "knows_runs", knows_runs):
        return evolve(request, groups=tuple(map(resolve, request.groups)))
    is_blind = type(request) is commands.Pin and not knows_runs
    if hasattr(request, "group") and type(request) is not commands.Await and not is_blind:
        copy = getattr(request, "copy", getattr(request, "move", NO_COPY))
        return evolve(request, group=resolve(request.group, copy))
    return request


def widen_answer(answer: Any, request: Any, wide: Any, groups: Mapping[GroupId, Any]) -> Any:
    """Check that a response names the chunks of `request`, and return that to `wide`."""
    if hasattr(answer, "routes"):
        group_of, rest = dict(zip(request.groups, wide.groups, strict=True)), iter(request.groups)
        is_ordered = all(route.group in rest for route in answer.routes)
        require(is_ordered, "PREFIX-1", "a lookup returns other chunks than it names")
        answer = evolve(answer, routes=tuple([_widen_route(r, groups) for r in answer.routes]))
        if type(answer) is answers.Located:
            missing = [evolve(m, group=group_of.get(m.group, NO_RUN)) for m in answer.missing]
            return evolve(answer, missing=tuple(missing))
        return evolve(
            answer, others=tuple([(group_of.get(k, NO_RUN), v) for k, v in answer.others])
        )
    named = getattr(answer, "route", answer)
    if not getattr(named, "run", None):
        return answer
    is_right = answer.group == named.group == getattr(request, "spec", request).group
    require(is_right, "ANSWER-1", "a response names another chunk")
    if named is not answer:
        answer = evolve(answer, route=_widen_route(named, groups))
    return evolve(answer, group=named.run)


def _widen_route(route: answers.Route, groups: Mapping[GroupId, Any]) -> answers.Route:
    """BYTES-1: check that a route leads to exactly its chunk's blocks, and return its run's."""
    if not route.run:
        require(not route.first_block, "BYTES-1", "a route skips blocks")
        return route
    run = groups[route.run]
    spec, count = run.spec, run.spec.key.blocks
    require(
        route.manifest == map_contents(run).get(route.group)
        and (route.first_block, route.blocks) == (spec.members.index(route.group) * count, count)
        and route.size_bytes == sum(spec.sizes[:count]),
        "BYTES-1",
        f"{route} leads to another chunk",
    )
    whole = {"manifest": run.manifest, "blocks": len(spec.sizes), "size_bytes": spec.size_bytes}
    return evolve(route, group=route.run, run=NO_RUN, first_block=0, **whole)


def record_evictions(model: Reference, request: Any, answer: Any, view: View) -> None:
    """RUN-2: an eviction reaches every group with its chunk, and a drain of runs any run."""

    def is_going(key: GroupId) -> bool:
        return not view.is_live(key) or view.groups[key].leaving

    if type(answer) is answers.EvictAccepted:
        keys = [group.spec.group for group in model.view.list_containing(request.group)]
        require(all(map(is_going, keys)), "RUN-2", "an evicted chunk stays in another group")
        require(answer.waiting == any(map(view.is_live, keys)), "ANSWER-1", f"{answer} is wrong")
        model.expect_removal(keys)
    elif type(request) is commands.DrainRuns and type(answer) is answers.DrainAccepted:
        model.is_draining_runs = request.on
        require(answer.copies == len(view.runs), "ANSWER-1", "a drain miscounts the runs")
        model.expect_removal(filter(is_going, view.runs) if request.on else ())
