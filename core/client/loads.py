"""`GetChunks`: read many chunks with one read per run, and return a result for each chunk.

The call, a *load*, waits while internal calls do its work:

    chunks without a route --> one lookup --.
    chunks with a route --------------------+--> one read per run --> a result per chunk
                                                        '--fails--> a `GetGroup` per chunk

A run's read makes one attempt. The chunks that it does not deliver continue alone, as if their own
reads had failed, so retries and degradation exist only in `get.py`.
"""

from __future__ import annotations

from typing import cast

from pinfold.core.answers import Located, Route
from pinfold.core.client import get, replica_choice, routes, rpc
from pinfold.core.client.call_lifecycle import extract_refusal, finish_call, make_failure
from pinfold.core.client.calls import Ask, Done, Failed, GetChunks, GetGroup, GotGroup, Op
from pinfold.core.client.rpc import DIRECTORY, Completion, StepContext
from pinfold.core.client.state import CallRecord, ClientState, Degradation
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import manifest_hash
from pinfold.core.requests import Payload
from pinfold.core.runs import find_stretches, split_route

RoutesByPosition = dict[int, Route]
"""The routes of some chunks, by their positions in `GetChunks.groups`."""


def _get_op(load: CallRecord) -> GetChunks:
    return cast(GetChunks, load.op)


def start_load(ctx: StepContext, load: CallRecord) -> None:
    op = _get_op(load)
    load.step = "run"
    near = op.near or ctx.config.near
    for hint in op.hints:
        routes.cache_hint(ctx, hint)
    may_degrade = ctx.config.degradation is Degradation.LOCAL_ONLY
    is_degraded = may_degrade and rpc.is_breaker_open(ctx, DIRECTORY)
    routed: RoutesByPosition = {}
    unrouted: list[int] = []
    for position, group in enumerate(op.groups):
        route = routes.find_usable_route(ctx.state, group, near)
        if route is None and not (op.cached_route_only or may_degrade):
            unrouted.append(position)
        elif route is None or is_degraded or replica_choice.is_out_of_reach(ctx, route):
            get.start_get(ctx, _add_read(ctx, load, position))
        else:
            get.count_use_of_cached_route(ctx, group)
            routed[position] = route
    _start_reads(ctx, load, routed)
    for start in range(0, len(unrouted), ctx.config.locate_max):
        _start_lookup(ctx, load, tuple(unrouted[start : start + ctx.config.locate_max]))
    _finish_if_complete(ctx, load)


def _add_call(ctx: StepContext, load: CallRecord, op: Op, positions: tuple[int, ...]) -> CallRecord:
    record = CallRecord(f"load/{ctx.new_token()}", op, ctx.now, load.deadline)
    record.is_internal = True
    record.load = load.call
    record.positions = positions
    record.rank = (*load.rank, positions[0])
    ctx.state.calls[record.call] = record
    return record


def _add_read(ctx: StepContext, load: CallRecord, *positions: int) -> CallRecord:
    op = _get_op(load)
    read = GetGroup(op.groups[positions[0]], near=op.near, cached_route_only=op.cached_route_only)
    return _add_call(ctx, load, read, positions)


def list_buffers_by_chunk(state: ClientState, read: CallRecord) -> list[Payload]:
    """Return the caller's buffers for each chunk of any read (see `GetGroup.buffers`)."""
    if not read.positions:
        return [read.op.buffers if isinstance(read.op, GetGroup) else ()]
    buffers = _get_op(state.calls[read.load]).buffers
    return [buffers[position] if position < len(buffers) else () for position in read.positions]


def _start_lookup(ctx: StepContext, load: CallRecord, positions: tuple[int, ...]) -> None:
    op = _get_op(load)
    if refusal := rpc.find_breaker_refusal(ctx, DIRECTORY):
        load.results |= dict.fromkeys(positions, _make_failure(ctx, load, refusal))
        return
    groups = tuple(dict.fromkeys([op.groups[position] for position in positions]))
    query = routes.make_read_lookup(ctx, groups, op.near or ctx.config.near)
    lookup = _add_call(ctx, load, Ask(query), positions)
    lookup.step = "seek"
    rpc.send_request(ctx, lookup.call, "ask", DIRECTORY, query)


def _on_located(
    ctx: StepContext, load: CallRecord, positions: tuple[int, ...], located: Located
) -> None:
    found = {route.group: route for route in located.routes}
    missing = {each.group: each for each in located.missing}
    routed: RoutesByPosition = {}
    for position in positions:
        group = _get_op(load).groups[position]
        route = found.get(group)
        if route is None:
            load.results[position] = _make_failure(ctx, load, extract_refusal(missing.get(group)))
        else:
            routed[position] = route
    _start_reads(ctx, load, routed)


def _start_reads(ctx: StepContext, load: CallRecord, routed: RoutesByPosition) -> None:
    """Start one read for each stretch of chunks that follow each other in one copy."""
    for positions in find_stretches(routed):
        first = routed[positions[0]]
        whole = evolve(
            first,
            manifest=b"".join([routed[position].manifest for position in positions]),
            blocks=first.blocks * len(positions),
            size_bytes=first.size_bytes * len(positions),
        )
        get.on_route_received(ctx, _add_read(ctx, load, *positions), whole)


def on_completion(ctx: StepContext, load: CallRecord, completion: Completion) -> None:
    """Take the outcome of one of the load's internal calls."""
    ended: CallRecord = completion.message
    outcome: Done | Failed = completion.answer
    if get.is_run_read(ended):
        _on_run_read_ended(ctx, load, ended, outcome)
    elif isinstance(outcome, Failed):
        load.results |= dict.fromkeys(ended.positions, outcome)
    elif isinstance(outcome.value, GotGroup):
        load.results[ended.positions[0]] = outcome.value
    elif isinstance(outcome.value, Located):
        _on_located(ctx, load, ended.positions, outcome.value)
    else:
        failure = _make_failure(ctx, load, extract_refusal(outcome.value))
        load.results |= dict.fromkeys(ended.positions, failure)
    _finish_if_complete(ctx, load)


def _on_run_read_ended(
    ctx: StepContext, load: CallRecord, read: CallRecord, outcome: Done | Failed
) -> None:
    """Deliver the chunks that have arrived whole, even if the read has failed after them."""
    assert read.route is not None
    groups = _get_op(load).groups
    chunk_routes = split_route(
        get.remove_relay(read.route), [groups[position] for position in read.positions]
    )
    arrived = get.join_parts(read.parts)
    sizes = tuple(map(len, arrived.data)) or arrived.sizes
    blocks = tuple(range(chunk_routes[0].blocks))
    end = 0
    for position, route in zip(read.positions, chunk_routes, strict=True):
        own = slice(end, end + len(blocks))
        end = own.stop
        checksums = arrived.checksums[own]
        if isinstance(outcome, Failed) and end > len(sizes):
            _continue_alone(ctx, load, position, route, outcome)
        elif manifest_hash(arrived.checksum, sizes[own], checksums) != route.manifest:
            mismatch = Failed(get.make_manifest_refusal(route), definite=True)
            _continue_alone(ctx, load, position, route, mismatch)
        else:
            data = arrived.data[own]
            load.results[position] = GotGroup(
                route.group, route, blocks, arrived.checksum, checksums, arrived.tier, None, data
            )


def _continue_alone(
    ctx: StepContext, load: CallRecord, position: int, route: Route, failed: Failed
) -> None:
    if not route.address and ctx.now < load.deadline:  # a node may have loaded the run meanwhile
        get.start_get(ctx, _add_read(ctx, load, position))
    elif failed.refusal.reason in get.OTHER_COPY_REASONS:
        read = ctx.update_call(_add_read(ctx, load, position), step="read", route=route)
        get.on_stale_route(ctx, read, failed.refusal)
    elif ctx.now < load.deadline:  # for example, the node accepts only smaller requests
        get.start_read(ctx, _add_read(ctx, load, position), route)
    else:
        load.results[position] = failed


def _make_failure(ctx: StepContext, load: CallRecord, refusal: Refusal) -> Failed:
    return make_failure(ctx, load.op, refusal, refusal.info.definite)


def _finish_if_complete(ctx: StepContext, load: CallRecord) -> None:
    count = len(_get_op(load).groups)
    if len(load.results) < count:
        return
    results = tuple([load.results[position] for position in range(count)])
    for result in results:
        if type(result) is Failed:
            ctx.count_event(f"failed.{result.refusal.reason}")
    finish_call(ctx, load, Done(results, ctx.state.term, ctx.state.revision))
