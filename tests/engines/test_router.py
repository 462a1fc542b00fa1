"""`examples/router.py` in front of two `vllm serve`, on the conversation trace (`make engines`)."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from pathlib import Path
from random import Random
from urllib.request import urlopen

import pytest

from pinfold.processes.cluster import LocalCluster
from pinfold.workloads.traces.reader import TraceRequest, read_trace
from tests.engines.helpers import (
    SLOW,
    request_completion,
    require_engine,
    run_router,
    run_vllm_servers,
)
from tests.support.waiting import wait_until

pytestmark = [*require_engine("vllm"), SLOW]
REQUESTS = 300
BLOCKS_MAX = 60
BLOCK_TOKENS = 32
"""Tokens per block, scaled down from the trace's 512. Prompts then average 740 tokens, with a
maximum of 1,920.
"""
LOOKED_AT = 6_000
SEEN = {
    "vllm:prefix_cache_hits_total": "own",
    "vllm:external_prefix_cache_hits_total": "shared",
    "vllm:time_to_first_token_seconds_sum": "waited_s",
}


def read_conversations(trace: Path) -> list[TraceRequest]:
    """Return the trace's first requests that belong to multi-turn conversations, in trace order."""
    short = [
        request
        for request in read_trace(trace, LOOKED_AT)
        if 2 < len(request.hash_ids) <= BLOCKS_MAX
    ]
    turns = defaultdict(list)
    for request in short:
        turns[request.hash_ids[2]].append(request)
    return [request for request in short if len(turns[request.hash_ids[2]]) > 1][:REQUESTS]


@cache
def block_token_ids(block: int, salt: str) -> list[int]:
    rng = Random(f"{salt} {block}")
    return [rng.randrange(3, 1_000) for _ in range(BLOCK_TOKENS)]


def prompt_token_ids(request: TraceRequest, salt: str) -> list[int]:
    """Return the tokens of a request. A new `salt` gives tokens that no cache has yet."""
    return [token for block in request.hash_ids for token in block_token_ids(block, salt)]


def sum_engine_metrics(urls: Sequence[str]) -> dict[str, float]:
    """Return the engines' metrics, summed over all engines."""
    totals = dict.fromkeys(SEEN.values(), 0.0)
    for url in urls:
        with urlopen(f"{url}/metrics", timeout=10) as response:
            for name, value in re.findall(
                r"^(\S+?)(?:\{.*\})? (\S+)$", response.read().decode(), re.MULTILINE
            ):
                if name in SEEN:
                    totals[SEEN[name]] += float(value)
    return totals


def test_router_keeps_affinity_and_survives_engine_crash(
    cluster: LocalCluster, model: Path, traces: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    servers = run_vllm_servers(model, cluster.endpoint, "--skip-tokenizer-init", "--block-size=32")
    requests = read_conversations(traces / "conversation_trace.jsonl")
    assert len(requests) == REQUESTS
    metrics = {}
    with servers as [(one, _), (other, process)], ThreadPoolExecutor(4) as pool:
        engines = one, other
        for policy in ("round_robin", "cost"):
            before = sum_engine_metrics(engines)
            with run_router(engines, policy=policy) as url:
                # Send requests sequentially. Under queueing the least busy engine is the best
                # choice, because every engine can load the prefix from pinfold.
                responses = [
                    request_completion(url, model, prompt_token_ids(request, policy), 1)
                    for request in requests
                ]
            assert all(response["choices"] for response in responses)
            metrics[policy] = {
                name: value - before[name] for name, value in sum_engine_metrics(engines).items()
            }
        with capsys.disabled():
            print(
                "\n",
                {
                    "prompt tokens": sum(len(request.hash_ids) for request in requests)
                    * BLOCK_TOKENS
                },
                metrics,
            )
        assert metrics["cost"]["own"] > 1.2 * metrics["round_robin"]["own"]
        with run_router(engines) as url:
            futures = [
                pool.submit(request_completion, url, model, prompt_token_ids(request, "killed"), 1)
                for request in requests[:60]
            ]
            wait_until(
                lambda: sum(one.done() for one in futures) >= 20,
                "20 requests have completed",
                wait_s=300,
            )
            process.kill()
            assert all(one.result()["choices"] for one in futures)
