"""Decides which of a trace's identifiers name conversations.

Sticky routing trusts them. An identifier that many conversations share would overload one engine,
and one that changes with each request would scatter a conversation. Both inflate the saving.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Sequence
from itertools import pairwise
from typing import Final, NamedTuple

from attrs import evolve

from pinfold.workloads.plan.engine_caches import IMBALANCE_RATIO
from pinfold.workloads.traces.reader import TraceRequest

_FEW_REQUESTS: Final = 16
"""An identifier with at most this many requests is too small to judge by their prompts."""


class Sessions(NamedTuple):
    requests: list[TraceRequest]
    """The requests, without the identifiers that are not sessions."""
    found: int
    notes: list[str]


def find_sessions(
    requests: Sequence[TraceRequest], fields: Sequence[str], engines: int
) -> Sessions:
    """Judge the identifiers, which came from `fields`. `requests` are in order of arrival."""
    turns: dict[int, list[TraceRequest]] = defaultdict(list)
    for request in requests:
        if request.session is not None:
            turns[request.session].append(request)
    dominant = {name for name in turns if _is_dominant(turns[name], len(requests), engines)}
    single = {name for name in turns if len(turns[name]) == 1} - dominant
    others = sum(len(turns[name]) for name in turns.keys() - dominant)
    if len(single) <= others / 2:
        single.clear()  # some conversations end after one turn
    rejected = dominant | single
    kept = [evolve(each, session=None) if each.session in rejected else each for each in requests]
    found = len(turns) - len(rejected)
    source = " or ".join(fields)
    notes = ["Sessions found: 0."]
    if found:
        covered = sum(request.session is not None for request in kept) / len(requests)
        notes = [f"Sessions found: {found:,}, by {source}, with {covered:.1%} of the requests."]
    if dominant:
        share = sum(len(turns[name]) for name in dominant) / len(requests)
        notes.append(
            f"Dominant values of {source}, which do not count as sessions: {len(dominant):,}, "
            f"with {share:.1%} of the requests."
        )
    if single:
        notes.append(
            f"Values of {source} that occur once, which do not count as sessions: {len(single):,}."
        )
    return Sessions(kept, found, notes)


def _is_dominant(turns: Sequence[TraceRequest], requests: int, engines: int) -> bool:
    """Return whether it has most requests, or overloads an engine with mixed conversations."""
    if len(turns) > requests / 2:
        return True
    if len(turns) <= max(_FEW_REQUESTS, IMBALANCE_RATIO * requests / engines):
        return False
    return sum(_continues(*pair) for pair in pairwise(turns)) < len(turns) / 2


def _continues(earlier: TraceRequest, later: TraceRequest) -> bool:
    # The last block may be partial, or contain the template's opening of the reply.
    shared = earlier.hash_ids[:-1]
    return later.hash_ids[: len(shared)] == shared
