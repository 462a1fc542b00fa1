"""The CPU time per page of an embedded cache (docs/embedding.md), without a network or a disk."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from itertools import pairwise
from statistics import median

from benchmarks.measure import FULL, RunSize, SectionResult, Table
from pinfold import embed

PROMPTS = 20
PAGES = 64
PAGE_TOKENS = 16
PAGE_BYTES = 4_096
Chain = list[embed.Key]
Client = embed.BlockingClientEndpoint


@contextmanager
def start_endpoints() -> Iterator[tuple[Client, embed.NodeEndpoint]]:
    node = embed.NodeEndpoint("w1", bytearray(64 << 20))
    cache = Client()
    peers = {each.address: each for each in (embed.DirectoryEndpoint(), node, cache)}
    with ExitStack() as stack:
        for each in peers.values():
            thread = embed.ServingThread(each, lambda address, data: peers[address].receive(data))
            stack.callback(thread.stop)
        stack.enter_context(cache)
        cache.wait_for_nodes("w1")
        yield cache, node


def store_prompt(cache: Client, chain: Chain) -> None:
    cache.store_chain(chain, [[bytes(PAGE_BYTES)]] * PAGES, run=32)


def load_prompt(cache: Client, chain: Chain) -> None:
    assert len(cache.load_prefix(chain[: cache.find_prefix(chain)])) == PAGES


def view_prompt(cache: Client, node: embed.NodeEndpoint, chain: Chain) -> None:
    node.view(cache.pin_prefix(chain, request="r")).release()
    cache.release_request("r")


def fill_prompt(cache: Client, node: embed.NodeEndpoint, chain: Chain) -> None:
    for parent, key in pairwise([None, *chain]):
        cache.reserve(node, key, PAGE_BYTES, parent=parent).seal()


def measure_page_us(operation: Callable[[Chain], None], model: str) -> float:
    prompts = [range(first, first + PAGES * PAGE_TOKENS) for first in range(PROMPTS)]
    chains = [
        embed.chain_keys(tokens, (model, "r1"), embed.Layout(), 1, chunk_tokens=PAGE_TOKENS)
        for tokens in prompts
    ]
    started_s = time.process_time()
    for chain in chains:
        operation(chain)
    return (time.process_time() - started_s) / (PROMPTS * PAGES) * 1e6


def measure_round() -> dict[str, float]:
    with start_endpoints() as (cache, node):
        operations = {
            "Store a prompt: `store_chain(run=32)`": (partial(store_prompt, cache), "copied"),
            "Find and copy a prefix": (partial(load_prompt, cache), "copied"),
            "Pin, view and release a prefix": (partial(view_prompt, cache, node), "copied"),
            "Fill in place: `reserve` and `seal`": (partial(fill_prompt, cache, node), "filled"),
        }
        return {name: measure_page_us(*each) for name, each in operations.items()}


def run(size: RunSize) -> SectionResult:
    rounds = [measure_round() for _ in range(3 if size is FULL else 1)]
    rows = [(name, int(round(median(each[name] for each in rounds), -1))) for name in rounds[0]]
    return SectionResult(
        f"Pages of 4 KiB in prompts of {PAGES}, without a metadata store or a network; medians of "
        f"{len(rounds)} rounds.",
        tables=[Table("CPU time of all three endpoints", ("Operation", "µs per page"), rows)],
    )
