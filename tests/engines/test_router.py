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
from pinfold.workloads.trace import TraceRequest, read_trace
from tests.engines.helpers import SLOW, ask, needs, routed, serving
from tests.support.processes import until

pytestmark = [*needs("vllm"), SLOW]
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


def conversations(trace: Path) -> list[TraceRequest]:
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
def tokens_of(block: int, salt: str) -> list[int]:
    dice = Random(f"{salt} {block}")
    return [dice.randrange(3, 1_000) for _ in range(BLOCK_TOKENS)]


def prompt_of(request: TraceRequest, salt: str) -> list[int]:
    """Return the tokens of a request. A new `salt` gives tokens that no cache has yet."""
    return [token for block in request.hash_ids for token in tokens_of(block, salt)]


def counted(urls: Sequence[str]) -> dict[str, float]:
    """Return the engines' metrics, summed over all engines."""
    found = dict.fromkeys(SEEN.values(), 0.0)
    for url in urls:
        with urlopen(f"{url}/metrics", timeout=10) as answer:
            for name, value in re.findall(
                r"^(\S+?)(?:\{.*\})? (\S+)$", answer.read().decode(), re.MULTILINE
            ):
                if name in SEEN:
                    found[SEEN[name]] += float(value)
    return found


def test_the_router_sends_conversations_back_and_outlives_an_engine(
    cluster: LocalCluster, model: Path, traces: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    servers = serving(model, cluster.endpoint, "--skip-tokenizer-init", "--block-size=32")
    requests = conversations(traces / "conversation_trace.jsonl")
    assert len(requests) == REQUESTS
    found = {}
    with servers as [(one, _), (other, process)], ThreadPoolExecutor(4) as pool:
        engines = one, other
        for policy in ("round_robin", "cost"):
            before = counted(engines)
            with routed(engines, policy=policy) as url:
                # Send requests sequentially. Under queueing the least busy engine is the best
                # choice, because every engine can load the prefix from pinfold.
                answers = [ask(url, model, prompt_of(request, policy), 1) for request in requests]
            assert all(answer["choices"] for answer in answers)
            found[policy] = {name: value - before[name] for name, value in counted(engines).items()}
        with capsys.disabled():
            print(
                "\n",
                {
                    "prompt tokens": sum(len(request.hash_ids) for request in requests)
                    * BLOCK_TOKENS
                },
                found,
            )
        assert found["cost"]["own"] > 1.2 * found["round_robin"]["own"]
        with routed(engines) as url:
            asked = [
                pool.submit(ask, url, model, prompt_of(request, "killed"), 1)
                for request in requests[:60]
            ]
            until(
                lambda: sum(one.done() for one in asked) >= 20,
                "20 requests have completed",
                wait_s=300,
            )
            process.kill()
            assert all(one.result()["choices"] for one in asked)
