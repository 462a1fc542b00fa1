"""The calls that look up, read and hold keys, with drawn options."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from itertools import zip_longest
from typing import Any, Final

from pinfold.core.answers import Route
from pinfold.core.client.state import Degradation
from pinfold.core.ids import NO_COPY, HoldKind, Key, MovePolicy, group_id
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import Callers
from pinfold.verify.simulator.calls.model import MISSES, Hold, Value, get_reason
from pinfold.verify.simulator.calls.prompts import (
    NODES,
    draw_key,
    draw_keys,
    draw_prompt,
    format_key,
    list_sizes,
)
from pinfold.verify.simulator.calls.puts import REQUESTS, store_prompt
from pinfold.verify.simulator.config import Rng

LOOKUP_REQUESTS: Final = ("lookup1", "lookup2")
"""Other calls do not use these, so that releasing a lookup's pins hides none of their leaks."""
ADVICE: Final = {Degradation.RECOMPUTE: "recompute", Degradation.REFUSE: "refuse"}
Options = dict[str, Any]
Target = bytearray | list[bytearray]


def _draw_options(callers: Callers, rng: Rng) -> Options:
    return {"near": rng.pick(("", "", *NODES)), "timeout_ms": callers.draw_timeout(rng)}


def _draw_blocks(rng: Rng, key: Key) -> list[int]:
    blocks = sorted(range(key.blocks), key=lambda _: rng.random_below(9))
    return blocks[: rng.random_below(key.blocks + 1)]


def _draw_target(rng: Rng, key: Key) -> Target:
    sizes = list_sizes(key)
    return bytearray(sum(sizes)) if rng.flip_coin() else list(map(bytearray, sizes))


def _pair(keys: Sequence[Key], results: Sequence[Any]) -> list[tuple[Key, Any]]:
    require(len(results) == len(keys), "CALL-1", "a batch lacks a result for each item")
    return list(zip(keys, results, strict=True))


def _check_route(callers: Callers, client: str, key: Key, route: Route, options: Options) -> None:
    """CALL-1: a route is that of its key, and a new one leads to `near` if that has a copy."""
    name = format_key(key)
    is_own = route.group == group_id(key) and route.size_bytes == sum(list_sizes(key))
    require(is_own, "CALL-1", f"{name} gets the route of something else")
    near = options.get("near", "")
    is_new = (client, key, near) not in callers.preferences
    callers.preferences.add((client, key, near))
    is_exact = callers.cluster.is_virtual and not callers.model.faults
    if is_new and is_exact and near in callers.model.entries[key].places:
        # If a cached route leads to an earlier copy on `near`, the read goes on without that node.
        is_passed_over = near in [replica.node for replica in route.replicas]
        require(not is_passed_over, "CALL-1", f"{name} is served by {route.node}, not {near}")
    callers.touch([key])


def _check_read(
    callers: Callers, client: str, key: Key, got: Any, options: Options, into: Target | None = None
) -> None:
    if got is None or isinstance(got, CallFailed):
        callers.preferences.add((client, key, options.get("near", "")))
        if got is not None:
            _check_failed_read(callers, client, key, got)
        return
    blocks = tuple(options.get("blocks") or range(key.blocks))
    data = tuple(map(bytes, got.data))
    callers.model.on_read(client, key, blocks, data)
    callers.model.on_kept_pin(client, key, options, got)
    is_labelled = got.group == group_id(key) and got.blocks == blocks
    require(is_labelled, "CALL-1", f"the read of {format_key(key)} names other blocks")
    _check_route(callers, client, key, got.route, options)
    if into is not None:
        filled = b"".join(into) if isinstance(into, list) else bytes(into)
        require(filled == b"".join(data), "CALL-1", f"{format_key(key)} is not in its buffer")


def _check_failed_read(callers: Callers, client: str, key: Key, failure: CallFailed) -> None:
    callers.model.on_miss(key, failure)
    if get_reason(failure) in MISSES:
        advice = ADVICE.get(callers.caches[client].config.degradation, "")
        require(failure.action == advice, "CALL-1", f"a miss advises {failure.action!r}")


def get_cache(callers: Callers, rng: Rng, client: str) -> None:
    key = draw_key(rng)
    options = _draw_options(callers, rng) | {
        "policy": rng.pick((MovePolicy.SOURCE, rng.pick(list(MovePolicy)))),
        "blocks": _draw_blocks(rng, key),
        "request": rng.pick(REQUESTS),
        "keep_pin": rng.one_in(3),
    }
    if rng.one_in(10):
        options["blocks"] = [rng.pick((-1, key.blocks))]
        got = callers.call(client, "get_cache", key, **options)
        require(isinstance(got, CallFailed), "CALL-1", "a block outside the key is read")
        _check_read(callers, client, key, None, options)
    else:
        got = callers.call(client, "get_cache", rng.pick((key, group_id(key))), **options)
        _check_read(callers, client, key, got, options)


def get_into(callers: Callers, rng: Rng, client: str) -> None:
    key = draw_key(rng)
    options = _draw_options(callers, rng)
    target = _draw_target(rng, key)
    got = callers.call(client, "get_into", key, target, **options)
    _check_read(callers, client, key, got, options, target)


def view(callers: Callers, rng: Rng, client: str) -> None:
    key = draw_key(rng)
    options = _draw_options(callers, rng)
    context = callers.call(client, "view", key, **options)

    def check_in_view() -> None:
        with context as got:
            _check_read(callers, client, key, got, options)

    failure = callers.run_timed(client, check_in_view, options["timeout_ms"])
    _check_read(callers, client, key, failure, options)


def get_many(callers: Callers, rng: Rng, client: str) -> None:
    read_keys(callers, rng, client, draw_keys(rng), _draw_options(callers, rng))
    if not callers.model.faults:
        _read_without_routes(callers, draw_keys(rng))


def _read_without_routes(callers: Callers, keys: list[Key]) -> None:
    """CALL-1: the directory's own routes lead to each key's bytes, in any order of the keys.

    The callers have most routes from their puts, and so rarely depend on a lookup.
    """
    callers.log.append(f"a new connection reads {', '.join(map(format_key, keys))}")
    cache = callers.cluster.connect("newcomer")
    results = cache.get_many(keys)
    callers.cluster.crash(cache)
    for key, got in _pair(keys, results):
        value = None if isinstance(got, CallFailed) else Value.from_read(got)
        is_allowed = value in callers.model.look_up(key).values
        problem = "is missing" if value is None else "has other bytes"
        require(is_allowed, "CALL-1", f"{format_key(key)} {problem} for a new connection")


def read_keys(callers: Callers, rng: Rng, client: str, keys: list[Key], options: Options) -> None:
    targets = []
    if rng.flip_coin():
        results = callers.call(client, "get_many", keys, **options)
    else:
        targets = [_draw_target(rng, key) for key in keys]
        results = callers.call(client, "get_into_many", _pair(keys, targets), **options)
    for (key, got), target in zip_longest(_pair(keys, results), targets):
        _check_read(callers, client, key, got, options, target)


def submit_gets(callers: Callers, rng: Rng, client: str) -> None:
    """Start reads with different options together, and perhaps cancel one."""
    reads = []
    with callers.cluster.together():
        for key in draw_keys(rng):
            options = _draw_options(callers, rng)
            target = rng.mostly(None, _draw_target(rng, key))
            if target is None:
                call = callers.submit(client, "submit_get", key, **options)
                if rng.one_in(8):
                    callers.cluster.cancel(rng, call.future)
            else:
                call = callers.submit(client, "submit_get_into", key, target, **options)
            reads.append((key, options, target, call))
    for key, options, target, call in reads:
        _check_read(callers, client, key, callers.wait_for_result(call), options, target)


def load_prefix(callers: Callers, rng: Rng, client: str) -> None:
    _load_chain(callers, rng, client, draw_prompt(rng)[rng.mostly(0, 1, 2) : rng.mostly(None, -1)])


def _load_chain(callers: Callers, rng: Rng, client: str, chain: list[Key]) -> None:
    targets = rng.pick((None, [_draw_target(rng, key) for key in chain]))
    timeout_ms = callers.draw_timeout(rng)
    loaded = callers.call(client, "load_prefix", chain, targets, timeout_ms=timeout_ms)
    for position, (key, got) in enumerate(_pair(chain[: len(loaded)], loaded)):
        _check_read(callers, client, key, got, {}, targets[position] if targets else None)
    callers.touch(chain)
    if len(loaded) < len(chain) and not (callers.model.faults and timeout_ms):
        callers.model.on_lookup(chain[len(loaded)], is_found=False)


def _check_prefix(callers: Callers, keys: Sequence[Key], found: int) -> None:
    require(found <= len(keys), "CALL-1", "a prefix is longer than its prompt")
    for position, key in enumerate(keys[: found + 1]):
        callers.model.on_lookup(key, is_found=position < found)


def _look_up(callers: Callers, client: str, method: str, keys: list[Key], options: Options) -> Any:
    """Return a lookup's result, or None if it has failed."""
    callers.touch(keys)
    result = callers.call(client, method, keys, **options)
    if not isinstance(result, CallFailed):
        return result
    callers.model.check_failure(keys[0], result, ())
    callers.preferences.update((client, key, options.get("near", "")) for key in keys)
    return None


def find_prefix(callers: Callers, rng: Rng, client: str) -> None:
    _find_chain(callers, rng, client, draw_prompt(rng))


def serve_prompt(callers: Callers, rng: Rng, client: str) -> None:
    """Look up, load and store one prompt, as an engine does."""
    chain = draw_prompt(rng)
    _find_chain(callers, rng, client, chain)
    _load_chain(callers, rng, client, chain)
    store_prompt(callers, rng, client, chain, start=0)


def _find_chain(callers: Callers, rng: Rng, client: str, chain: list[Key]) -> None:
    request = callers.draw(rng, "keep_pin", ("", "", *LOOKUP_REQUESTS))
    options = {"request": request, "timeout_ms": callers.draw_timeout(rng)}
    found = _look_up(callers, client, "find_prefix", chain, options)
    if found is None:
        return
    _check_prefix(callers, chain, found)
    if request:
        callers.model.lookups.add((client, request))
        for key in chain[:found]:
            callers.model.add_hold(Hold(client, key, None, request))


def locate(callers: Callers, rng: Rng, client: str) -> None:
    """Make one of the lookups that return a route or a miss for each key."""
    method = rng.pick(("locate_chain", "locate_many", "locate"))
    keys = draw_keys(rng)
    options = _draw_options(callers, rng)
    if method == "locate_chain":
        keys = draw_prompt(rng)
        del options["near"]
        options |= {"request": rng.mostly("", *LOOKUP_REQUESTS), "new_request": rng.flip_coin()}
    elif method == "locate":
        options |= {"prefix": rng.flip_coin(), "touch": rng.flip_coin()}
    routes = _look_up(callers, client, method, keys, options)
    if routes is None:
        return
    if options.get("prefix"):
        routes = routes.routes
        _check_prefix(callers, keys, len(routes))
        keys = keys[: len(routes)]
    elif method == "locate":
        by_id = {route.group: route for route in routes.routes}
        routes = [by_id.get(group_id(key)) for key in keys]
    for key, route in _pair(keys, routes):
        callers.model.on_lookup(key, isinstance(route, Route))
        if isinstance(route, Route):
            _check_route(callers, client, key, route, options)
            if request := options.get("request"):
                callers.model.add_hold(Hold(client, key, None, request))


def prefetch(callers: Callers, rng: Rng, client: str) -> None:
    keys = draw_prompt(rng)
    options = _draw_options(callers, rng)
    found = _look_up(callers, client, "prefetch", keys, options)
    callers.preferences.update((client, key, options["near"]) for key in keys)
    if not callers.model.faults:
        cached = sum(any(callers.model.look_up(key).values) for key in keys)
        require(found == cached, "CALL-1", f"a prefetch finds {found} of {cached} keys")


def _check_pin(callers: Callers, client: str, key: Key, pinned: Any, options: Options) -> None:
    if isinstance(pinned, CallFailed):
        callers.model.on_miss(key, pinned)
        callers.preferences.add((client, key, options["near"]))
    else:
        callers.model.on_lookup(key, is_found=True)
        callers.model.add_hold(Hold(client, key, pinned.hold, options["request"]))
        _check_route(callers, client, key, pinned.route, options)


def pin_and_read(callers: Callers, rng: Rng, client: str) -> None:
    """Pin a key, read it by the pin's route, and perhaps pin the same copy again."""
    key = draw_key(rng)
    options = _draw_options(callers, rng)
    options |= {"request": rng.pick(REQUESTS), "policy": rng.pick(list(MovePolicy))}
    pin = partial(callers.call, client, "pin_cache", key)
    pinned = pin(copy=NO_COPY, **options)
    _check_pin(callers, client, key, pinned, options)
    if isinstance(pinned, CallFailed) or not pinned.route.address:
        return
    reading = {"blocks": _draw_blocks(rng, key), "timeout_ms": callers.draw_timeout(rng)}
    got = callers.call(client, "read", pinned.route, **reading)
    _check_read(callers, client, key, got, reading)
    if rng.flip_coin() and not callers.model.faults:
        options["near"] = ""
        again = pin(copy=pinned.route.copy, **options)
        _check_pin(callers, client, key, again, options)
        require(again.route.copy == pinned.route.copy, "CALL-1", "another copy is pinned")


def pin_many(callers: Callers, rng: Rng, client: str) -> None:
    keys = draw_keys(rng)
    options = _draw_options(callers, rng) | {"request": rng.pick(REQUESTS)}
    for key, pinned in _pair(keys, callers.call(client, "pin_many", keys, **options)):
        _check_pin(callers, client, key, pinned, options)


def pin_prefix(callers: Callers, rng: Rng, client: str) -> None:
    keys = draw_keys(rng)
    options = _draw_options(callers, rng) | {"request": rng.pick(REQUESTS)}
    if pinned := _look_up(callers, client, "pin_prefix", keys, options):
        _check_prefix(callers, keys, len(pinned.routes))
        for key, route, hold in zip(keys, pinned.routes, pinned.holds, strict=False):
            _check_route(callers, client, key, route, options)
            callers.model.add_hold(Hold(client, key, hold, options["request"]))


def ref(callers: Callers, rng: Rng, client: str) -> None:
    key = draw_key(rng)
    request = rng.pick(REQUESTS)
    result = callers.call(client, "ref", key, request=request, timeout_ms=callers.draw_timeout(rng))
    if isinstance(result, CallFailed):
        callers.model.on_miss(key, result)
    else:
        callers.model.on_lookup(key, is_found=True)
        callers.model.add_hold(Hold(client, key, result.hold, request, HoldKind.REF))
