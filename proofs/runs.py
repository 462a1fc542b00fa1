"""Contracts about the chunks inside a run: `python -m proofs.runs` proves them with CrossHair.

No transition reads a spec's members, so the proofs of the table hold for runs as for any group.
"""

from __future__ import annotations

import sys
from typing import Final

from pinfold.core.answers import Route
from pinfold.core.commands import Spec
from pinfold.core.directory import Directory
from pinfold.core.directory.records import members
from pinfold.core.ids import NO_COPY, GroupId, Key, Layout, NodeName, Peer, Tier
from pinfold.core.runs import RECOMMENDED_RUN, narrow_route
from proofs.obligations import Contract
from proofs.run import analyze_contract

CHUNKS: Final = tuple([GroupId(bytes([at]) * 16) for at in range(RECOMMENDED_RUN)])
"""Each chunk's ID is also its manifest hash."""


def _make_run(name: bytes, start: int, end: int, blocks: int = 1) -> Spec:
    key = Key("t", "m", "r", Layout(), "p", 1)
    object.__setattr__(key, "blocks", blocks)  # the validation would make the number concrete
    chunks = tuple([chunk for at, chunk in enumerate(CHUNKS) if start <= at < end])
    return Spec(GroupId(name), key, (), members=chunks, manifests=b"".join(chunks))


def routes_partition_the_run(length: int, blocks: int, chunk_bytes: int) -> bool:
    """BYTES-1: the chunks' routes cover the run in order, without overlap, for any chunk size.

    pre: 1 <= length <= len(CHUNKS) and blocks >= 1 and chunk_bytes >= 1
    post: __return__
    """
    run = _make_run(b"run", 0, length, blocks)
    end = 0
    count = len(run.members)
    whole = Route(
        group=run.group,
        copy=NO_COPY,
        node=NodeName(""),
        address=Peer(""),
        tier=Tier.DRAM,
        epoch=1,
        manifest=b"",
        blocks=count * blocks,
        size_bytes=count * chunk_bytes,
    )
    for chunk in run.members:
        route = narrow_route(whole, run, chunk)
        if route.first_block != end or route.manifest != chunk or route.size_bytes != chunk_bytes:
            return False
        end += route.blocks
    return end == whole.blocks


def index_lists_exactly_the_runs(start: int, end: int, other_start: int, other_end: int) -> bool:
    """RUN-1: however two runs overlap, the index lists both, and then the one that is left.

    pre: 0 <= start < end <= 4 and 0 <= other_start < other_end <= 4
    post: __return__
    """
    state = Directory.blank("proof")
    runs = [_make_run(b"a", start, end), _make_run(b"b", other_start, other_end)]
    for run in reversed(runs):
        members.index_run(state, run)
    while runs:
        for chunk in CHUNKS[:5]:
            expected = tuple([run.group for run in runs if chunk in run.members])
            if members.list_groups_with_chunk(state, chunk) != expected:
                return False
        members.unindex_run(state, runs.pop(0))
    return not (state.runs_of or state.run_count or state.extra_chunks)


def main() -> int:
    verdicts = set()
    for function in routes_partition_the_run, index_lists_exactly_the_runs:
        result = analyze_contract(Contract(function.__name__, "", ""), module=__name__)
        print(f"{function.__name__}: {result.message} ({result.paths} paths)")
        verdicts.add(result.verdict)
    return int(verdicts != {"confirmed"})


if __name__ == "__main__":
    sys.exit(main())
