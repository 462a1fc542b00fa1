"""Chain lookups that omit the inner chunks of runs (see Abridged lookups in protocol.md).

An engine needs no routes to the prefix that it holds itself, so it names only one chunk of each
run there. The records of those runs supply the others.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import NamedTuple

from pinfold.core.answers import Route
from pinfold.core.commands import Locate, PinPrefix
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import GroupId


class Omission(NamedTuple):
    """The chunks of `run` that a lookup has left out before the one at `position`."""

    position: int
    run: GroupId
    chunks: tuple[GroupId, ...]


def count_omitted_chunks(lookup: Locate | PinPrefix) -> int:
    """Return by how many chunks a lookup's chain is longer than its list."""
    correction = lookup.correction if isinstance(lookup, Locate) else ()
    return max(0, correction[0]) if correction else 0


def find_omissions(
    state: DirectoryState, lookup: Locate | PinPrefix, routes: Iterable[Route], chunks_max: int
) -> list[Omission] | None:
    """Return what a lookup has omitted, or None unless its usable prefix has exactly that much."""
    named = lookup.groups
    remaining = count_omitted_chunks(lookup)
    if len(named) + remaining > chunks_max:
        return None
    omissions = []
    position = 0
    for route in routes:
        if remaining <= 0 or route.group != named[position]:
            break
        if position and route.first_block:
            spec = state.groups[route.run].spec
            chunks = spec.members[: route.first_block // spec.key.blocks]
            if (previous := named[position - 1]) in chunks:
                chunks = chunks[chunks.index(previous) + 1 :]
            omissions.append(Omission(position, route.run, chunks))
            remaining -= len(chunks)
        position += route.chunks
    return None if remaining else omissions


def restore_chunks(named: Sequence[GroupId], omissions: Sequence[Omission]) -> list[GroupId]:
    chain = list(named)
    for position, _, chunks in reversed(omissions):
        chain[position:position] = chunks
    return chain


def restore_groups(named: Sequence[GroupId], omissions: Sequence[Omission]) -> list[GroupId]:
    """Like `restore_chunks`, for the group of each chunk."""
    groups = list(named)
    for position, run, chunks in reversed(omissions):
        groups[position:position] = [run] * len(chunks)
    return groups
