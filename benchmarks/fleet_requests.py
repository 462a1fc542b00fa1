"""The requests of the benchmark `fleet`: recorded conversations, routed to eight engines."""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Callable
from itertools import chain
from math import hypot
from pathlib import Path
from random import Random
from statistics import mean
from typing import NamedTuple

ENGINES = 8
CHUNK_TOKENS = 256
BLOCK_TOKENS = 512
"""The tokens of one ID in a trace."""
SYSTEM_PROMPT = list(range(-round(12_000 / CHUNK_TOKENS), 0))
COLD_SHARE = 0.1
SAMPLED_CONVERSATIONS = 64
Prompt = list[int]
Conversation = list[tuple[int, Prompt]]
"""The time and the chunks of each turn."""


class Request(NamedTuple):
    conversation: int
    engine: int
    prompt: Prompt
    is_cold: bool
    """Whether the engine has lost all that it held of the prompt."""


def read_conversations(trace: Path, system_prompt: Prompt) -> list[Conversation]:
    parts = BLOCK_TOKENS // CHUNK_TOKENS
    conversations = defaultdict[int, Conversation](list)
    for line in map(json.loads, trace.read_text().splitlines()):
        if blocks := line["hash_ids"][: line["input_length"] // BLOCK_TOKENS]:
            chunks = [parts * block + part for block in blocks for part in range(parts)]
            # The chat trace names no sessions, and all its prompts have the same first block.
            name = line.get("session_id", line["hash_ids"][:2][-1])
            conversations[name].append((line["timestamp"], system_prompt + chunks))
    return list(conversations.values())


def select_typical(conversations: list[Conversation]) -> list[Conversation]:
    """Return one for each engine: those nearest to the mean in turns, new and requested chunks."""
    measures: list[Callable[[Conversation], int]] = [len, _count_chunks, _count_requested_chunks]
    means = {measure: mean(map(measure, conversations)) for measure in measures}

    def measure_distance(each: Conversation) -> float:
        return hypot(*[measure(each) / means[measure] - 1 for measure in measures])

    return sorted(conversations, key=measure_distance)[:ENGINES]


def select_evenly(conversations: list[Conversation]) -> list[Conversation]:
    return conversations[:: max(1, len(conversations) // SAMPLED_CONVERSATIONS)]


def _count_chunks(conversation: Conversation) -> int:
    return len(set(chain.from_iterable(prompt for _, prompt in conversation)))


def _count_requested_chunks(conversation: Conversation) -> int:
    return sum(len(prompt) for _, prompt in conversation)


def _estimate_work(conversation: Conversation) -> int:
    """A turn costs a directory about as much as storing 30 chunks."""
    return _count_chunks(conversation) + 30 * len(conversation)


def route_requests(conversations: list[Conversation], *, is_sticky: bool) -> list[Request]:
    """Return all turns in the order of their times. Sticky routing balances the engines."""
    rng = Random(1)
    work = [0] * ENGINES
    timed = []
    for number, turns in enumerate(sorted(conversations, key=_estimate_work, reverse=True)):
        own = work.index(min(work))
        work[own] += _estimate_work(turns)
        for time_ms, prompt in turns:
            drawn = rng.randrange(ENGINES)
            is_cold = rng.random() < COLD_SHARE
            timed.append((time_ms, Request(number, own if is_sticky else drawn, prompt, is_cold)))
    return [request for _, request in sorted(timed, key=lambda each: each[0])]


def split_into_waves(requests: list[Request]) -> list[list[Request]]:
    """Group the requests that run together: the next turns of up to eight conversations."""
    waves: list[list[Request]] = []
    next_wave = defaultdict[int, int](int)
    for request in requests:
        number = next_wave[request.conversation]
        while number < len(waves) and len(waves[number]) == ENGINES:
            number += 1
        if number == len(waves):
            waves.append([])
        waves[number].append(request)
        next_wave[request.conversation] = number + 1
    return waves
