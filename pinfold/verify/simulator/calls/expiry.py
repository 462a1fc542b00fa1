"""The expiry of TTLs. Its keys last for one step, so other calls never meet them."""

from __future__ import annotations

from typing import Final

from pinfold.core.ids import Key, Layout
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import BACKGROUND_MS, Callers
from pinfold.verify.simulator.calls.prompts import TENANT, make_content
from pinfold.verify.simulator.config import Rng

CHAIN: Final = [Key(TENANT, "expiring", "1", Layout(), f"e{position}", 1) for position in range(3)]
REQUEST: Final = "expiring"
TTL_MS: Final = 400


def expire_keys(callers: Callers, rng: Rng, client: str) -> None:
    """CALL-2: a key that is not held expires one TTL after its last use, and no earlier."""
    if callers.model.faults:
        return
    is_held = rng.one_in(3)
    results = callers.call(
        client,
        "store_chain",
        CHAIN,
        [make_content(key, version=0) for key in CHAIN],
        run=rng.pick((1, 2, 32)),
        ttl_ms=TTL_MS,
        keep_pin=is_held,
        request=REQUEST,
    )
    for result in results:
        require(not isinstance(result, CallFailed), "CALL-1", f"a put with a TTL fails: {result}")
    if callers.cluster.is_virtual:
        is_used = rng.flip_coin()
        _check_shortly_before_a_ttl(callers, len(CHAIN))
        callers.call(client, "locate", CHAIN, touch=is_used)
        _check_shortly_before_a_ttl(callers, len(CHAIN) if is_used or is_held else 0)
    callers.call(client, "release_request", REQUEST)
    for key in CHAIN:
        outcome = callers.caches[client].await_gone(key, timeout_ms=BACKGROUND_MS).outcome
        require(outcome == "gone", "CALL-2", "a key never expires")


def _check_shortly_before_a_ttl(callers: Callers, expected: int) -> None:
    callers.cluster.advance(TTL_MS - 1)
    cached = len(callers.auditor.locate(CHAIN, prefix=False, touch=False).routes)
    require(cached == expected, "CALL-2", f"{cached} keys with a TTL are left, not {expected}")
