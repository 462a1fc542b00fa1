"""A sharing scenario for any two whole engines, and the process control that it needs."""

from __future__ import annotations

import os
import random
import signal
import subprocess
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from typing import Any

from pinfold import connect
from pinfold.processes.cluster import LocalCluster
from tests.support.waiting import wait_until

Generate = Callable[[list[list[int]]], list[tuple[int, list[int]]]]
"""Runs prompts concurrently, and returns each one's cached token count and output tokens."""
BATCH = 4
CACHED_TOKENS = 512
"""The length of a prompt's complete chunks."""
SUFFIX = [3, 4, 5, 6]
"""The end of every prompt. Outputs can therefore differ only because of the cached part."""


@contextmanager
def run_process(command: Sequence[Any], **options: Any) -> Iterator[subprocess.Popen[Any]]:
    """Run a command in its own process group, and stop the whole group on exit."""
    with subprocess.Popen(command, process_group=0, **options) as process:
        try:
            yield process
        finally:
            process.terminate()
            with suppress(subprocess.TimeoutExpired):
                process.wait(30)
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def check_engines_share_cache(
    cluster: LocalCluster, first_engine: Generate, second_engine: Generate, chunk_tokens: int
) -> None:
    """Check that each engine loads the other's prompts, before and after all nodes restart.

    An engine sees each prompt only once, so every hit comes from the cluster.
    """
    rng = random.Random(0)
    computed: list[tuple[list[int], list[int]]] = []

    def compute_batch(engine: Generate) -> None:
        prompts = [rng.choices(range(3, 1_000), k=CACHED_TOKENS) + SUFFIX for _ in range(BATCH)]
        for prompt, (cached, tokens) in zip(prompts, engine(prompts), strict=True):
            assert cached == 0
            computed.append((prompt, tokens))
        wait_for_chunks()

    def load_batch(engine: Generate, number: int) -> None:
        batch = computed[number * BATCH : (number + 1) * BATCH]
        results = engine([prompt for prompt, _ in batch])
        assert results == [(CACHED_TOKENS, tokens) for _, tokens in batch]

    def count_readable_groups() -> int:
        specs = [cache.describe(each.group).spec for each in cache.list_groups().groups]
        groups = list({chunk for spec in specs for chunk in spec.chunks})
        return len(cache.locate(groups, prefix=False, touch=False).routes) if groups else 0

    def wait_for_chunks() -> None:
        expected = len(computed) * CACHED_TOKENS // chunk_tokens
        wait_until(
            lambda: count_readable_groups() == expected,
            f"{expected} chunks are readable",
            wait_s=120,
        )

    with connect(cluster.endpoint) as cache:
        compute_batch(first_engine)
        compute_batch(first_engine)
        load_batch(second_engine, 0)

        for node in cluster.nodes:  # a node flushes its memory to SSD before it exits
            cluster.restart(node)
        cluster.wait_ready()
        wait_for_chunks()
        load_batch(second_engine, 1)
        compute_batch(second_engine)
        load_batch(first_engine, 2)
    assert len({tuple(tokens) for _, tokens in computed}) == len(computed)
