"""The calls that change nothing: routing advice, listings and waits, with drawn options."""

from __future__ import annotations

from typing import Any, Final

from pinfold.client.advice import POLICIES, Advice, Costs, Worker
from pinfold.core.answers import Described
from pinfold.core.ids import GroupId, Key, group_id
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import Callers, strip_cell
from pinfold.verify.simulator.calls.prompts import (
    MODELS,
    NODES,
    STORE,
    TENANT,
    draw_key,
    draw_prompt,
)
from pinfold.verify.simulator.calls.puts import REQUESTS
from pinfold.verify.simulator.config import Rng

FILTERS: Final = {
    "tenant": (TENANT, "unused"),
    "model": MODELS,
    "revision": ("1", "unused"),
    "node": (*NODES, STORE),
    "request": REQUESTS,
    "block": ("d0.0", "d1.0", "d2.1"),
}


def advise(callers: Callers, rng: Rng, client: str) -> None:
    chain = draw_prompt(rng)
    workers = {
        node: Worker(
            node,
            node,
            has=list(map(group_id, chain[: rng.pick((0, 0, 2))])),
            waiting_ms=rng.pick((0, 40)),
            token_ms=rng.pick((1, 2)),
        )
        for node in NODES
    }
    options: dict[str, Any] = {
        "policy": rng.pick(("cost", rng.pick(list(POLICIES)))),
        "costs": Costs(compute=rng.pick((30, 50))),
        "number": rng.random_below(len(workers)),
        "decode_tokens": rng.pick((0, 10)),
        "current": rng.pick(("", *workers)),
        "timeout_ms": callers.draw_timeout(rng),
    }
    ranked = callers.call(client, "advise", chain, list(workers.values()), **options)
    if isinstance(ranked, CallFailed):
        callers.model.check_failure(chain[0], ranked, ())
        return
    names = [advice.worker for advice in ranked]
    require(sorted(names) == sorted(workers), "CALL-1", "advice does not name each worker once")
    for advice in ranked:
        _check_advice(callers, chain, workers[advice.worker], advice, options)
    if options["policy"] == "cost":
        totals = [advice.total_ms for advice in ranked]
        require(totals == sorted(totals), "CALL-1", "advice is not ranked by latency")
    elif options["policy"] == "round_robin":
        first = options["current"] or NODES[options["number"]]
        require(names[0] == first, "CALL-1", "a tie goes to the wrong worker")


def _check_advice(
    callers: Callers, chain: list[Key], worker: Worker, advice: Advice, options: dict[str, Any]
) -> None:
    """CALL-1: a worker computes from the first chunk that neither it nor the cache has."""
    usable = len(chain) - advice.computed
    require(usable >= len(worker.has), "CALL-1", "a worker would compute what it has")
    for position, key in enumerate(chain[: usable + 1]):
        if group_id(key) not in worker.has:
            callers.model.on_lookup(key, is_found=position < usable)
    expected_ms = worker.waiting_ms + advice.move_ms
    expected_ms += advice.computed * options["costs"].compute
    expected_ms += options["decode_tokens"] * worker.token_ms
    require(advice.total_ms == expected_ms, "CALL-1", "advice leaves out a cost")
    action = "run" if options["current"] in ("", worker.name) else "move"
    require(advice.action == action, "CALL-1", f"the advice is to {advice.action}")


def list_groups(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-1: the pages of a listing have each matching group once, in the order of their IDs."""
    if callers.model.faults:
        return
    filters = {name: rng.pick(values) for name, values in FILTERS.items() if rng.one_in(4)}
    options = filters | {"limit": rng.pick((1, 3, 100)), "timeout_ms": callers.draw_timeout(rng)}

    def check_pages() -> None:
        listed = _list_pages(callers, client, options)
        matching = [each.spec.group for each in callers.describe_all() if _matches(each, filters)]
        require(listed == sorted(matching), "CALL-1", f"the listing of {filters} is wrong")

    callers.cluster.wait_until_passes(check_pages)


def _list_pages(callers: Callers, client: str, options: dict[str, Any]) -> list[GroupId]:
    listed: list[GroupId] = []
    after = b""
    while True:
        page = callers.call(client, "list_groups", after=after, **options)
        require(not isinstance(page, CallFailed), "CALL-1", "a listing fails without a cause")
        require(len(page.groups) <= options["limit"], "CALL-1", "a page exceeds its limit")
        listed += [line.group for line in page.groups]
        if not page.more:
            return listed
        require(page.last > after, "CALL-1", "a listing never ends")
        after = page.last


def _matches(described: Described, filters: dict[str, str]) -> bool:
    spec = described.spec
    values = {
        "tenant": [spec.key.tenant],
        "model": [spec.key.model],
        "revision": [spec.key.model_revision],
        "node": [strip_cell(copy.node) for copy in described.copies],
        "request": [spec.request],
        "block": list(spec.block_ids),
    }
    return all(wanted in ("", *values[name]) for name, wanted in filters.items())


def await_readable(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-1: the wait for a key that no client is writing ends at once."""
    if not callers.model.faults:
        key = draw_key(rng)
        awaited = callers.call(client, "await_readable", key, timeout_ms=callers.draw_timeout(rng))
        require(not isinstance(awaited, CallFailed), "CALL-1", "a wait fails without a cause")
        callers.model.on_lookup(key, is_found=awaited.outcome == "readable")
