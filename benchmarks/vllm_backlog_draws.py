"""The workloads of `vllm_backlogs`: batches and overloads of questions about documents.

Lengths are in chunks, each of which stands for 256 tokens.
"""

from __future__ import annotations

import random
from itertools import accumulate
from math import exp, log
from typing import NamedTuple

CHUNK_S = 0.015
"""The prefill of one chunk."""
REQUESTS_MIN = 100
REQUESTS_MAX = 2_000
DOCUMENT_CHUNKS_MAX = 125
QUESTION_CHUNKS_MAX = 16
TOTAL_CHUNKS_MAX = 40_000
"""Bounds a seed's CPU time, so the longest queues have shorter prompts."""


class Question(NamedTuple):
    """A request, whose prompt is the common prefix, a document and chunks of its own."""

    arrival_s: float
    document: int
    chunks: int
    output_tokens: int = 1
    priority: int = 0


class Event(NamedTuple):
    time_s: float
    document: int
    is_eviction: bool
    """Otherwise, another engine stores the document."""


class Backlog(NamedTuple):
    name: str
    step_chunks: int
    max_num_seqs: int
    device_prompts: int
    """How many of the longest prompts the device's KV cache holds."""
    prefix_chunks: int
    document_chunks: list[int]
    cached_documents: list[int]
    questions: list[Question]
    events: list[Event]
    steps_max: int | None = None

    def count_prompt_chunks(self, question: Question) -> int:
        return self.prefix_chunks + self.document_chunks[question.document] + question.chunks


def _draw_length(rng: random.Random, shortest: int, longest: int) -> int:
    return round(exp(rng.uniform(log(shortest), log(longest))))


def draw_backlog(seed: int) -> Backlog:
    """A change to these draws gives every seed another meaning."""
    rng = random.Random(f"backlog {seed}")
    requests = _draw_length(rng, REQUESTS_MIN, REQUESTS_MAX)
    longest = _draw_length(rng, 1, min(DOCUMENT_CHUNKS_MAX, TOTAL_CHUNKS_MAX // requests))
    longest_question = _draw_length(rng, 1, QUESTION_CHUNKS_MAX)
    documents = range(requests // rng.choice([1, 2, 4, 8]))
    lengths = [rng.randint(-(-longest // 2), longest) for _ in documents]
    asked = [number % len(documents) for number in range(requests)]
    # Questions about one document are neighbors, a few dozen requests apart, or anywhere.
    spread = rng.choice([0, 10, len(documents)])
    asked.sort(key=lambda document: document + rng.uniform(0, spread))
    own_chunks = [rng.randint(0, longest_question) for _ in asked]
    prefill_s = CHUNK_S * (sum(lengths) + sum(own_chunks))

    is_batch = rng.random() < 0.5
    rate = rng.uniform(2, 6) * requests / prefill_s
    arrivals_s = accumulate(0 if is_batch else rng.expovariate(rate) for _ in asked)
    output_tokens_max = rng.choice([1, 16, 128])
    priorities = rng.choice([1, 1, 1, 3])
    questions = [
        Question(
            arrival_s=arrival_s,
            document=document,
            chunks=chunks,
            output_tokens=rng.randint(1, output_tokens_max),
            priority=rng.randrange(priorities),
        )
        for arrival_s, document, chunks in zip(arrivals_s, asked, own_chunks, strict=True)
    ]

    def draw_documents(*shares: float) -> list[int]:
        return rng.sample(documents, round(rng.choice(shares) * len(documents)))

    cached = draw_documents(0, 0.3, 0.7, 1)
    events = [
        Event(rng.uniform(0, prefill_s / 2), document, is_eviction)
        for is_eviction, shares in ((False, (0, 0.3, 1)), (True, (0, 0.1, 0.4)))
        for document in draw_documents(*shares)
    ]
    return Backlog(
        name=f"seed {seed}, {'batch' if is_batch else 'overload'}",
        step_chunks=rng.choice([8, 32, 64]),
        max_num_seqs=rng.choice([32, 64, 128]),
        device_prompts=_draw_length(rng, 4, 400),
        prefix_chunks=rng.choice([0, 1, 4]),
        document_chunks=lengths,
        cached_documents=cached,
        questions=questions,
        events=sorted(events),
    )


def make_deep_backlog(requests: int) -> Backlog:
    """Return a batch whose hits have long new parts. It ends while the queue is still as deep."""
    cached = range(80)
    questions = [
        Question(0, number % len(cached) if number % 3 else len(cached) + number, 3, 4)
        for number in range(requests)
    ]
    return Backlog(
        name=f"{requests:,} waiting",
        step_chunks=8,
        max_num_seqs=64,
        device_prompts=12,
        prefix_chunks=4,
        document_chunks=[4] * (len(cached) + requests),
        cached_documents=list(cached),
        questions=questions,
        events=[],
        steps_max=70,
    )
