"""The steps of an execution: those of the other modules, releases, removals, moves and faults."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Final

from pinfold.client.bringing import Brought
from pinfold.core.answers import CopyLine
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import (
    AUTHORITATIVE,
    INCOMING,
    NO_COPY,
    RETIRING,
    SLOT_BYTES,
    CopyId,
    GroupId,
    HoldKind,
    Key,
    group_id,
)
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import list_readable, require
from pinfold.verify.simulator.calls import expiry, puts, queries, reads, tasks
from pinfold.verify.simulator.calls.callers import (
    BACKGROUND_MS,
    CLIENTS,
    NAMED_CLIENT,
    Callers,
    list_places,
    strip_cell,
)
from pinfold.verify.simulator.calls.model import Fault, Hold, get_reason
from pinfold.verify.simulator.calls.prompts import (
    MODELS,
    NODES,
    STORE,
    TENANT,
    draw_keys,
    draw_prompt,
)
from pinfold.verify.simulator.config import Rng

Step = Callable[[Callers, Rng, str], None]
WRONG_EPOCH: Final = 2**60
LOGGED_LINES: Final = 60


def _release_hold(callers: Callers, hold: Hold, timeout_ms: int = 0) -> None:
    if hold.id is None:
        _release_request(callers, hold.client, hold.request, timeout_ms)
        return
    method = "unpin_cache" if hold.kind is HoldKind.PIN else "unref"
    result = callers.call(hold.client, method, hold.id, timeout_ms=timeout_ms)
    if isinstance(result, CallFailed):
        callers.model.check_failure(hold.key, result, ())
    # A release that has timed out continues in the background.
    callers.model.holds.remove(hold)


def _release_request(callers: Callers, client: str, request: str, timeout_ms: int = 0) -> None:
    model = callers.model
    result = callers.call(client, "release_request", request, timeout_ms=timeout_ms)
    if isinstance(result, CallFailed):
        require(model.faults, "CALL-1", f"a release fails without a cause: {result}")
        model.faults.append(Fault.EXPIRY)
        model.failed_releases.add((client, request))
    else:
        model.failed_releases.discard((client, request))
        model.holds = [h for h in model.holds if (h.client, h.request) != (client, request)]
        model.lookups.discard((client, request))


def release_all(callers: Callers, *_: object) -> None:
    for hold in list(callers.model.holds):
        if hold in callers.model.holds:
            _release_hold(callers, hold)
    for client, request in sorted(callers.model.lookups):
        _release_request(callers, client, request)


def release_hold(callers: Callers, rng: Rng, client: str) -> None:
    if holds := [hold for hold in callers.model.holds if hold.client == client]:
        _release_hold(callers, rng.pick(holds), callers.draw_timeout(rng))


def release_request(callers: Callers, rng: Rng, client: str) -> None:
    request = rng.pick([*filter(None, puts.REQUESTS), *reads.LOOKUP_REQUESTS])
    _release_request(callers, client, request, callers.draw_timeout(rng))


def _list_causes(callers: Callers, key: Key, expected_epoch: int) -> list[str]:
    """Return the reasons for which an eviction or a transfer may be refused."""
    causes = callers.model.list_miss_reasons(key)
    if causes and callers.model.faults:  # an evicted key may not have been freed yet
        causes.append("AlreadyEvicting")
    if callers.model.may_be_held(key):
        causes += ["Pinned", "Referenced"]
    if expected_epoch:
        causes.append("StaleEpoch")
    return causes


def _cache_routes(callers: Callers, prompt: list[Key], key: Key) -> list[Key]:
    """Give all clients routes that are about to be stale. Return the keys in the copy of `key`."""
    if callers.model.faults:
        return []
    copies: dict[GroupId, CopyId] = {}
    for client in CLIENTS:
        located = callers.call(client, "locate", prompt, prefix=False)
        copies = {route.group: route.copy for route in located.routes}
    copy = copies.get(group_id(key), NO_COPY)
    return [other for other in prompt if copies.get(group_id(other)) == copy]


def evict_cache(callers: Callers, rng: Rng, client: str) -> None:
    model = callers.model
    prompt = draw_prompt(rng)
    key = rng.pick(prompt)
    stored_with = _cache_routes(callers, prompt, key)
    epoch = rng.mostly(0, WRONG_EPOCH)
    wait = rng.flip_coin() and not model.faults
    timeout_ms = callers.draw_timeout(rng)
    result = callers.call(
        client, "evict_cache", key, expected_epoch=epoch, wait=wait, timeout_ms=timeout_ms
    )
    if isinstance(result, CallFailed):
        causes = _list_causes(callers, key, epoch)
        model.check_failure(key, result, set(causes) - {"Pinned", "Referenced"} if wait else causes)
        if not result.definite:
            model.faults.append(Fault.EVICTION)
        return
    require(not epoch, "CALL-1", "an eviction ignores expected_epoch")
    if result.waiting:
        require(wait and model.may_be_held(key), "CALL-1", "an eviction waits without a cause")
        release_all(callers)
    model.on_evicted(client, key)
    callers.touch([key])
    if not model.faults:
        callers.audit()
        for other in stored_with:  # a client does not read what it has evicted
            model.entries[other].routed[client] = set()
        reads.read_keys(callers, rng, client, prompt, {})


def purge(callers: Callers, rng: Rng, client: str) -> None:
    """Remove a model's keys, so that later puts create them again."""
    recover(callers, rng)
    release_all(callers)
    name = rng.pick(MODELS)
    revision = rng.pick(("", "", "1", "1", "unused"))
    timeout_ms = callers.draw_timeout(rng)
    accepted = callers.call(client, "purge", TENANT, name, revision=revision, timeout_ms=timeout_ms)
    outcome = callers.caches[client].await_purged(accepted.purge, timeout_ms=BACKGROUND_MS).outcome
    require(outcome == "purged", "CALL-1", f"a purge ends with {outcome}")
    for key in list(callers.model.entries):
        if key.model == name and revision in ("", key.model_revision):
            callers.model.on_purged(key)


def transfer(callers: Callers, rng: Rng, client: str) -> None:
    """Move or replicate a key. Under a fault, later calls meet the unfinished transfer."""
    model = callers.model
    prompt = draw_prompt(rng)
    key = rng.pick(prompt)
    _cache_routes(callers, prompt, key)
    target = rng.pick((*NODES, STORE))
    method = "move_cache" if target == STORE else rng.pick(("move_cache", "replicate"))
    options = {"deadline_ms": rng.pick((0, 20_000)), "timeout_ms": callers.draw_timeout(rng)}
    if method == "move_cache":
        options |= {"allow_pinned": rng.flip_coin(), "expected_epoch": rng.mostly(0, WRONG_EPOCH)}
    epoch = options.get("expected_epoch", 0)
    result = callers.call(client, method, key, target, **options)
    callers.touch([key])

    def check_arrival() -> None:
        places = list_places(callers.auditor.describe(key))
        require(target in places, "CALL-1", f"a transfer does not reach {target}")

    if model.faults:
        # Some policies refuse to read during a move, and a pin on its source keeps no key cached.
        model.faults.append(Fault.EXPIRY)
    elif isinstance(result, CallFailed):
        causes = [*_list_causes(callers, key, epoch), "AlreadyThere", "MoveTooSoon"]
        model.check_failure(key, result, causes)
    else:
        require(not epoch, "CALL-1", "a move ignores expected_epoch")
        if method == "move_cache":
            callers.call(
                client, "await_settled", key, result.move, timeout_ms=options["timeout_ms"]
            )
        callers.cluster.wait_until_passes(check_arrival)
        _wait_for_old_copies(callers)
        reads.read_keys(callers, rng, rng.pick(CLIENTS), prompt, {})


def bring_chain(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-1: each chunk is on the node when the call returns, and a repetition changes nothing."""
    model = callers.model
    keys = rng.mostly(draw_prompt(rng), draw_keys(rng))
    node = rng.pick(NODES)
    move = rng.flip_coin()
    timeout_ms = callers.draw_timeout(rng)
    had_faults = bool(model.faults)
    # See `transfer`. Without a fault, the call may still wait for the backoff between moves.
    model.faults.append(Fault.EXPIRY if had_faults else Fault.DELAY)
    results = callers.call(client, "bring_chain", keys, node, move=move, timeout_ms=timeout_ms)
    callers.touch(keys)
    require(len(results) == len(keys), "CALL-1", "a chain lacks a result for each chunk")
    if had_faults:
        return
    model.faults.pop()
    arrived = []
    for key, result in zip(keys, results, strict=True):
        if not isinstance(result, CallFailed):
            _check_arrival(callers, key, result, node, move)
            arrived.append(key)
        elif timeout_ms and get_reason(result) in ("MoveTooSoon", "DeadlineReached"):
            continue
        else:
            is_held = move and model.may_be_held(key)
            model.check_failure(key, result, model.list_miss_reasons(key) + ["Pinned"] * is_held)
    for again in callers.call(client, "bring_chain", arrived, node, move=move):
        is_idle = isinstance(again, Brought) and not again.transferred
        require(is_idle, "CALL-1", f"a repeated bring_chain gives {again}")
    _wait_for_old_copies(callers)


def _check_arrival(callers: Callers, key: Key, result: Brought, node: str, move: bool) -> None:
    require(result.group == group_id(key), "CALL-1", "a result names another key")
    callers.model.on_lookup(key, True)
    groups = [group for group in callers.describe_all() if result.group in group.spec.chunks]
    has_arrived = any(
        strip_cell(copy.node) == node and (copy.role is AUTHORITATIVE or not move)
        for group in groups
        for copy in list_readable(group)
    )
    require(has_arrived, "CALL-1", f"a chunk is reported on {node}, but is not there")


def _wait_for_old_copies(callers: Callers) -> None:
    """Let replaced copies be freed, because a new copy on the same node would wait for that."""

    def list_old_copies() -> list[CopyLine]:
        copies = [copy for group in callers.describe_all() for copy in group.copies]
        return [copy for copy in copies if copy.role in (RETIRING, INCOMING)]

    def check_freed() -> None:
        require(not list_old_copies(), "CALL-3", "a transfer never ends, or its source stays")

    if old := list_old_copies():
        if any(copy.pins for copy in old):
            release_all(callers)
        callers.cluster.wait_until_passes(check_freed)


def drain(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-2: a drain empties a node and loses no key, and a running node is not forgotten."""
    if callers.model.faults:
        return
    node = rng.pick(NODES)
    request_drain = partial(
        callers.call, client, "drain", node, timeout_ms=callers.draw_timeout(rng)
    )
    if rng.one_in(4):
        result = request_drain(forget=True)
        require(isinstance(result, CallFailed), "CALL-1", "a running node is forgotten")
        return
    release_all(callers)
    request_drain()
    try:
        outcome = callers.caches[client].await_drained(node, timeout_ms=BACKGROUND_MS).outcome
    except CallFailed as failure:
        outcome = str(failure)
    require(outcome == "drained", "CALL-1", f"a drain ends with {outcome}")
    left = callers.auditor.list_groups(node=node).groups
    require(not left, "CALL-1", f"a drained node has {len(left)} groups")
    request_drain(on=False)
    _wait_for_old_copies(callers)
    callers.touch(callers.model.entries)


def reconnect(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-3: a client's holds end with it, unless its successor inherits them by name."""
    recover(callers, rng)
    model = callers.model
    is_crash = rng.one_in(3)
    if is_crash:
        callers.cluster.crash(callers.caches[client])
    else:
        callers.caches[client].close()
    cache = callers.caches[client] = callers.connect(client, rng)
    if client == NAMED_CLIENT:
        callers.call(client, "release_request", "")
        found = {None, *[line.hold for line in cache.found_holds]}
        owned = {hold.id for hold in model.holds if hold.client == client}
        require(owned <= found, "CALL-3", "a named session does not find its holds")
    else:
        model.holds = [hold for hold in model.holds if hold.client != client]
        model.lookups = {(owner, request) for owner, request in model.lookups if owner != client}
        if callers.cluster.is_virtual and not is_crash:
            callers.audit_holds()  # without waiting for the lease


def inject_fault(callers: Callers, rng: Rng, *_: object) -> None:
    if rng.one_in(3):  # the model can require more of a call under a single fault
        recover(callers, rng)
    if callers.may_lose_data and callers.cluster.is_virtual and rng.one_in(12):
        callers.auditor.set_limits(TENANT, quota_bytes=rng.pick((16, 48)) * SLOT_BYTES)
        fault = Fault.EVICTION
    else:
        fault = callers.cluster.inject_fault(rng, callers.may_lose_data)
    callers.log.append(f"fault: {fault.value}")
    callers.model.faults.append(fault)


def _check_lost_holds(callers: Callers) -> None:
    """CALL-3: a hold that was not released either remains, or is in `lost_holds`."""
    remaining = {line.hold for group in callers.describe_all() for line in group.holds}
    for hold in callers.model.holds:
        if hold.id is not None:
            is_reported = hold.id in callers.caches[hold.client].lost_holds
            require(
                is_reported != (hold.id in remaining), "CALL-3", f"lost_holds errs on {hold.id}"
            )


def recover(callers: Callers, rng: Rng, *_: object) -> None:
    """End the faults, and audit every key."""
    model = callers.model
    recovery_rng = Rng(rng.random_below(2**32))  # later draws must not depend on the faults
    if not model.faults:
        return
    callers.log.append("the faults end")
    if Fault.EVICTION in model.faults:
        callers.auditor.set_limits(TENANT, quota_bytes=0)
    callers.cluster.recover(recovery_rng)
    for cache in callers.caches.values():
        # An open circuit breaker admits one call, whose response closes it.
        for node in cache.status().nodes:
            if not node.store:
                cache.stat(node.address)
    for client, request in sorted(model.failed_releases):
        _release_request(callers, client, request)
    if model.may_lose_holds:
        callers.cluster.wait_until_passes(partial(_check_lost_holds, callers))
        release_all(callers)
    _wait_for_old_copies(callers)
    model.end_faults()
    callers.touch(model.entries)
    callers.audit()


WEIGHTS: Final[dict[Step, int]] = {
    puts.store_chain: 8,
    puts.put_many: 2,
    puts.put_cache: 2,
    puts.submit_puts: 6,
    puts.write_in_layers: 3,
    reads.get_cache: 4,
    reads.get_into: 1,
    reads.view: 1,
    reads.get_many: 4,
    reads.submit_gets: 2,
    reads.load_prefix: 6,
    reads.find_prefix: 8,
    reads.serve_prompt: 8,
    reads.locate: 3,
    reads.prefetch: 1,
    reads.pin_and_read: 2,
    reads.pin_many: 1,
    reads.pin_prefix: 1,
    reads.ref: 1,
    queries.advise: 1,
    queries.list_groups: 2,
    queries.await_readable: 1,
    expiry.expire_keys: 1,
    release_hold: 2,
    release_request: 2,
    release_all: 3,
    evict_cache: 4,
    purge: 2,
    transfer: 3,
    bring_chain: 2,
    drain: 1,
    reconnect: 1,
    tasks.cancel_task_and_retry: 2,
    inject_fault: 7,
    recover: 3,
}


def run_step(callers: Callers, step: Step, dice: int) -> None:
    """Run a step whose arguments `dice` selects. A violation names the calls that led to it."""
    rng = Rng(dice)
    try:
        step(callers, rng, rng.pick(CLIENTS))
        if not callers.model.faults:
            callers.audit()
    except InvariantViolation as violation:
        violation.add_note("\n".join(callers.log[-LOGGED_LINES:]))
        raise
