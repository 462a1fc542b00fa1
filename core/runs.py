"""Runs: groups that store several consecutive chunks of one chain (see Runs in protocol.md).

A run's spec has the key of its first chunk and the blocks of all chunks. Its ID is a hash of the
chunks' IDs and contents, so a run never changes. That ID does not match the key, so a directory
that predates runs refuses the spec instead of storing it as one large chunk.
"""

from __future__ import annotations

from collections.abc import Sequence
from hashlib import blake2b
from typing import Final

from pinfold.core.answers import Route
from pinfold.core.commands import Spec
from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId

RECOMMENDED_RUN: Final = 32
"""The run length that the engine adapters use (docs/performance.md)."""
RUNS_IN_MEMORY: Final = 16
"""A run takes at most 1/N of a node's memory."""
MANIFEST_BYTES: Final = 16
TOO_LONG: Final = "run_length"
"""The check of a `SplitRun` refusal whose `holder` is the greatest length that would fit."""
OVERLAPS: Final = "run_overlap"
"""The check of a `SplitRun` refusal whose `holder` has a digit per chunk: 1 if it is cached."""
MIXED_REUSE: Final = "run_reuse"
"""Likewise, with digits that alternate between 0 and 2 where the expected reuse changes."""


def compute_run_id(members: Sequence[GroupId], manifests: bytes) -> GroupId:
    """Return the ID of a run, in the shard of its first chunk."""
    digest = blake2b(b"".join(members) + manifests, digest_size=14, person=b"pinfold-run-1")
    return GroupId(members[0][:2] + digest.digest())


def make_run_spec(first: Spec, members: tuple[GroupId, ...], manifests: bytes) -> Spec:
    """Return the spec of a run whose chunks all have the block sizes and options of the first."""
    return evolve(
        first,
        group=compute_run_id(members, manifests),
        sizes=first.sizes[: first.key.blocks] * len(members),
        members=members,
        manifests=manifests,
    )


def make_head_spec(run: Spec, length: int) -> Spec:
    """Return the spec of a run that repeats the first `length` chunks of `run`."""
    return make_run_spec(run, run.members[:length], run.manifests[: length * MANIFEST_BYTES])


def get_chunk_manifest(run: Spec, position: int) -> bytes:
    return run.manifests[position * MANIFEST_BYTES : (position + 1) * MANIFEST_BYTES]


def narrow_route(route: Route, run: Spec, chunk: GroupId) -> Route:
    """Return the route to one chunk, given the route to its run."""
    position = run.members.index(chunk)
    blocks = run.key.blocks
    return evolve(
        route,
        group=chunk,
        manifest=get_chunk_manifest(run, position),
        blocks=blocks,
        size_bytes=route.size_bytes // len(run.members),
        run=run.group,
        first_block=position * blocks,
    )
