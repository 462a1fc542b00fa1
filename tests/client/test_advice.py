"""Routing advice (which worker should run a request), and the example router that uses it."""

from __future__ import annotations

import json
import sys
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from importlib.util import module_from_spec, spec_from_file_location
from pathlib import Path
from threading import Thread
from typing import Any

import pytest

import pinfold
from pinfold.client.advice import POLICIES, Costs, Worker, advise
from pinfold.core.ids import GroupId, Key, Tier
from tests.support.processes import make_small_cluster

CHAIN = [GroupId(bytes([number]) * 16) for number in range(4)]
COSTS = Costs(compute=10, near=1, far=2, disk=5)


def pick_best_engine(
    workers: list[Worker],
    stored: dict[GroupId, tuple[str, Tier]],
    policy: str = "cost",
    number: int = 0,
) -> str:
    return advise(CHAIN, workers, stored, policy=policy, costs=COSTS, number=number)[0].worker


def test_advice_minimizes_wait_transfer_and_compute_time() -> None:
    a, b = Worker("a", "n1", has=CHAIN[:2]), Worker("b", "n2")
    stored = dict.fromkeys(CHAIN[:3], ("n2", Tier.DRAM))
    first, second = advise(CHAIN, [a, b], stored, costs=COSTS)
    assert (first.worker, first.move_ms, first.compute_ms, first.computed) == ("a", 2, 10, 1)
    assert (second.worker, second.move_ms, second.compute_ms, second.total_ms) == ("b", 3, 10, 13)
    assert pick_best_engine([Worker("a", "n1", has=CHAIN[:2], waiting_ms=5), b], stored) == "b"
    assert (
        pick_best_engine([Worker("a", "n1", has=CHAIN[:2], waiting_ms=5), b], stored, "locality")
        == "a"
    )
    assert (
        pick_best_engine([Worker("a", "n1", has=CHAIN, waiting_ms=5), b], stored, "least_loaded")
        == "b"
    )
    on_disk = dict.fromkeys(CHAIN, ("n2", Tier.SSD))
    assert advise(CHAIN, [b], on_disk, costs=COSTS)[0].move_ms == 20


def test_advice_assumes_chunks_after_a_missing_one_are_recomputed() -> None:
    (found,) = advise(
        CHAIN, [Worker("a", has=[CHAIN[0], CHAIN[2]])], {CHAIN[3]: ("n1", Tier.DRAM)}, costs=COSTS
    )
    assert (found.computed, found.move_ms) == (3, 0)


@pytest.mark.parametrize("policy", POLICIES)
def test_every_routing_policy_rotates_among_equally_good_engines(policy: str) -> None:
    workers = [Worker(name) for name in "abc"]
    assert {pick_best_engine(workers, {}, policy, number) for number in range(9)} == set("abc")
    assert {advice.worker for advice in advise(CHAIN, workers, {}, policy=policy, number=4)} == set(
        "abc"
    )


def test_power_of_two_choices_never_picks_the_busiest_engine() -> None:
    workers = [Worker(str(busy), waiting_ms=busy) for busy in range(8)]
    chosen = [int(pick_best_engine(workers, {}, "power_of_two", number)) for number in range(200)]
    assert set(chosen) == set(range(7)), "never the busiest, but not always the least busy"


def test_unknown_advice_policy_lists_the_choices() -> None:
    with pytest.raises(ValueError, match="unknown policy 'fastest': choose one of cost, locality"):
        advise(CHAIN, [], {}, policy="fastest")


@pytest.mark.processes
def test_connection_advice_uses_group_locations(connection_type) -> None:
    keys = [Key("t", "m", "r", pinfold.Layout(), str(number), 1) for number in range(3)]
    with (
        make_small_cluster("n1", "n2") as cluster,
        connection_type.connect(cluster.endpoint) as cache,
    ):
        for key in keys[:2]:
            cache.put_cache(key, [b"x"], node="n2")
        first, second = cache.advise(keys, [Worker("a", "n1"), Worker("b", "n2")], costs=COSTS)
        assert (first.worker, first.total_ms, second.worker, second.total_ms) == ("b", 12, "a", 14)


class FakeEngineHandler(BaseHTTPRequestHandler):
    """A fake engine that counts how many characters of each prompt it has seen before."""

    def do_POST(self) -> None:
        prompt = json.loads(self.rfile.read(int(self.headers["Content-Length"])))["prompt"]
        seen: set[str] = self.server.seen  # type: ignore[attr-defined]
        cached_length = next(
            (end for end in range(len(prompt), 0, -256) if prompt[:end] in seen), 0
        )
        self.server.cached += cached_length  # type: ignore[attr-defined]
        seen.update(prompt[:end] for end in range(256, len(prompt) + 1, 256))
        self.send_response(200)
        self.end_headers()
        self.wfile.write(b"data: [DONE]")

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def serve_in_thread(server: ThreadingHTTPServer) -> Iterator[str]:
    thread = Thread(target=server.serve_forever, args=(0.02,))
    thread.start()
    try:
        yield f"http://127.0.0.1:{server.server_port}"
    finally:
        server.shutdown()
        server.server_close()
        thread.join()


def make_engine() -> ThreadingHTTPServer:
    server = ThreadingHTTPServer(("127.0.0.1", 0), FakeEngineHandler)
    server.seen, server.cached = set(), 0  # type: ignore[attr-defined]
    return server


def import_router_example() -> Any:
    spec = spec_from_file_location(
        "router_example", Path(__file__).parents[2] / "examples" / "router.py"
    )
    assert spec is not None
    assert spec.loader is not None
    module = sys.modules[spec.name] = module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def post_completion(url: str, prompt: str) -> bytes:
    with closing(HTTPConnection(url.removeprefix("http://"), timeout=20)) as connection:
        connection.request("POST", "/v1/completions", json.dumps({"prompt": prompt}))
        response = connection.getresponse()
        assert response.status == 200
        return response.read()


def count_prompt_characters_served_from_cache(policy: str) -> int:
    """Route 7 conversations of 6 requests each to two engines, and return how many prompt
    characters were cache hits.
    """
    engine_a, engine_b = make_engine(), make_engine()
    with (
        serve_in_thread(engine_a) as first,
        serve_in_thread(engine_b) as second,
        serve_in_thread(import_router_example().serve([first, second], policy=policy)) as url,
    ):
        for round_number in range(1, 7):
            for conversation in range(7):
                assert (
                    post_completion(url, f"{conversation}" * 512 * round_number) == b"data: [DONE]"
                )
    return int(engine_a.cached + engine_b.cached)  # type: ignore[attr-defined]


def test_router_keeps_a_conversation_on_one_engine() -> None:
    assert count_prompt_characters_served_from_cache(
        "cost"
    ) > 1.2 * count_prompt_characters_served_from_cache("round_robin")


def test_router_fails_over_when_an_engine_is_down() -> None:
    engine_a, engine_b = make_engine(), make_engine()
    with serve_in_thread(engine_b) as second:
        with serve_in_thread(engine_a) as first:
            front = serve_in_thread(import_router_example().serve([first, second]))
            url = front.__enter__()
            assert [post_completion(url, "a" * 600), post_completion(url, "b" * 600)] == [
                b"data: [DONE]"
            ] * 2
        assert [post_completion(url, text * 600) for text in "abab"] == [b"data: [DONE]"] * 4
        front.__exit__(None, None, None)


@pytest.mark.parametrize(
    "policy", ["cost", "locality", "least_loaded", "power_of_two", "round_robin"]
)
def test_advice_is_run_move_shrink_or_refuse_by_free_gpu_memory(policy: str) -> None:
    """The possible actions are run, move, smaller_batch and refuse."""
    chain = [GroupId(b"1"), GroupId(b"2")]
    costs = Costs(group_tokens=10, token_bytes=1)
    workers = [
        Worker("warm", has=chain, free_hbm_bytes=10, hbm_bytes=100),
        Worker("roomy", waiting_ms=5, free_hbm_bytes=50, hbm_bytes=60),
    ]
    found = [
        advise(chain, workers, {}, policy=policy, costs=costs, decode_tokens=n, current="warm")[0]
        for n in (10, 11, 41, 81)
    ]
    assert [(advice.worker, advice.action) for advice in found[:3]] == [
        ("warm", "run"),
        ("roomy", "move"),
        ("warm", "smaller_batch"),
    ]
    assert (found[2].short_bytes, found[3].action) == (31, "refuse")


def test_advice_avoids_engine_with_long_decode_despite_cached_prompt() -> None:
    chain = [GroupId(b"1")]
    workers = [Worker("warm", has=chain, token_ms=11), Worker("fast", token_ms=10)]
    assert [advise(chain, workers, {}, decode_tokens=n)[0].worker for n in (10, 100)] == [
        "warm",
        "fast",
    ]


def test_advise_rejects_worker_object_as_current_argument() -> None:
    worker: Any = Worker("w")
    with pytest.raises(TypeError, match="worker's name"):
        advise([], [worker], {}, current=worker)


@pytest.mark.parametrize("field", ["token_ms", "free_hbm_bytes", "hbm_bytes"])
@pytest.mark.parametrize("value", ["8GiB", -1, float("nan")])
def test_engine_load_description_rejects_invalid_numbers(field, value):
    with pytest.raises(ValueError, match=field):
        Worker("w", **{field: value})
