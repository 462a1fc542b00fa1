"""Request builders for prefix chains and batches, shared by both kinds of connection.

A chain is the keys of a prompt's chunks, in order. An engine can use a chain only up to its first
missing chunk.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Sequence
from contextlib import closing
from functools import partial
from itertools import islice
from typing import Any, Final

from pinfold.client import calls
from pinfold.client.calls import Group, Request
from pinfold.client.put_rounds import stage_puts
from pinfold.core import commands
from pinfold.core.answers import Route
from pinfold.core.client.calls import Ask, Do, GotGroup, PutDone, PutGroup
from pinfold.core.ids import GroupId, Key, NodeName, group_id
from pinfold.loops.client.future import CallFailed

LOOKUP_MAX: Final = 4_096
"""Maximum groups per message: the default of `directory.locate_groups_max`."""
Routes = list[Route | None]
Lookup = commands.Locate | commands.PinPrefix


def make_lookup_requests(
    chain: Sequence[Group],
    request: str,
    new_request: bool,
    *,
    needs_window: bool = False,
    correction: tuple[int, ...] = (),
) -> list[Request[Routes]]:
    """Return a request for each part of a chain. Each must end before the next one starts."""
    ids = tuple(map(calls.to_group_id, chain))
    parts = [ids[first : first + LOOKUP_MAX] for first in range(0, len(ids), LOOKUP_MAX)]
    lookups = [_make_lookup(part, request, new_request, needs_window) for part in parts]
    if correction and isinstance(first_lookup := lookups[0], commands.Locate):
        first_lookup.correction = tuple(correction)
    return [
        Request(
            Ask(lookup) if isinstance(lookup, commands.Locate) else Do(lookup),
            partial(_arrange_routes, lookup.groups, lookups[number + 1 :]),
        )
        for number, lookup in enumerate(lookups)
    ]


def _make_lookup(
    ids: tuple[GroupId, ...], request: str, new_request: bool, needs_window: bool
) -> Lookup:
    if request:
        return commands.PinPrefix(ids, request, prefix=False, chain=new_request)
    return commands.Locate(
        calls.CLIENT_PLACEHOLDER,
        "",
        ids,
        prefix=False,
        chain=new_request,
        needs_window=needs_window,
    )


def _arrange_routes(ids: tuple[GroupId, ...], later: list[Lookup], answer: Any) -> Routes:
    """Return a part's routes in the order of the chain, and tell the later parts of a miss."""
    routes = list(map({route.group: route for route in answer.routes}.get, ids))
    if not all(routes):
        for lookup in later:
            lookup.after_miss = True
    return routes


def make_prefetch_requests(groups: Sequence[Group], near: str) -> list[Request[int]]:
    ids = tuple(map(calls.to_group_id, groups))
    parts = [ids[first : first + LOOKUP_MAX] for first in range(0, len(ids), LOOKUP_MAX)]
    queries = [
        commands.Locate(
            calls.CLIENT_PLACEHOLDER, "", part, prefix=False, near=NodeName(near), prefetch=True
        )
        for part in parts
    ]
    return [Request(Ask(query), lambda answer: len(answer.routes)) for query in queries]


def count_cached_prefix(routes: Routes) -> int:
    return next((position for position, route in enumerate(routes) if route is None), len(routes))


def make_load_requests(
    chain: Sequence[Group], buffers: Sequence[Any] | None
) -> list[Request[GotGroup]]:
    if buffers is None:
        return list(map(calls.make_get_request, chain))
    if len(buffers) < len(chain):
        raise ValueError(f"{len(chain)} chunks need as many buffers, got {len(buffers)}")
    return [
        calls.make_get_into_request(group, buffers[position], "")
        for position, group in enumerate(chain)
    ]


def take_loaded_prefix(results: list[GotGroup | CallFailed]) -> list[GotGroup]:
    loaded = []
    for result in results:
        if isinstance(result, CallFailed):
            break
        loaded.append(result)
    return loaded


def assign_keys_and_parents(
    chain: Sequence[Key], chunks: Sequence[Sequence[Any]], start: int
) -> tuple[list[tuple[Key, Sequence[Any]]], list[Key | None]]:
    """Return the `(key, chunk)` pairs from position `start`, and each chunk's parent key."""
    end = start + len(chunks)
    if start < 0 or end > len(chain):
        raise ValueError(
            f"{len(chunks)} chunks from position {start} do not fit a chain of {len(chain)} keys"
        )
    return list(zip(chain[start:end], chunks, strict=True)), [
        chain[position - 1] if position else None for position in range(start, end)
    ]


def make_put_requests(
    groups: Iterable[tuple[Key, Sequence[Any]]],
    parents: Sequence[Group | None] | None,
    previous: GroupId | None = None,
    **options: Any,
) -> list[Request[PutDone]]:
    """Build one put request per group.

    A group without a parent is placed on the same node as the previous group in `groups`, if
    possible. `previous` stands before the first.
    """
    groups = list(groups)
    _check_parent_count(groups, parents)
    # Hash the first groups last, so that they are still in the CPU's cache when they are sent.
    requests = [
        calls.make_put_request(
            key, blocks, parent=parents[position] if parents else None, **options
        )
        for position, (key, blocks) in reversed(list(enumerate(groups)))
    ][::-1]
    for op in [request.op for request in requests]:
        assert isinstance(op, PutGroup)
        op.beside = None if op.spec.parent else previous
        previous = op.spec.group
    return requests


def iter_put_rounds(
    groups: Iterable[tuple[Key, Sequence[Any]]],
    parents: Sequence[Group | None] | None,
    **options: Any,
) -> Generator[list[Request[PutDone]], None, None]:
    """Like `make_put_requests`, in the rounds of `stage_puts`."""
    groups = list(groups)
    _check_parent_count(groups, parents)
    calls.check_run_length(options["run"])
    done = 0
    with closing(stage_puts(groups, options["run"])) as rounds:
        for puts in rounds:
            own_parents = list(islice(parents, done, done + len(puts))) if parents else None
            previous = group_id(groups[done - 1][0]) if done else None
            yield make_put_requests(puts, own_parents, previous, **options)
            done += len(puts)


def _check_parent_count(groups: Sequence[object], parents: Sequence[object] | None) -> None:
    if parents is not None and len(parents) != len(groups):
        raise ValueError(f"{len(groups)} groups need as many parents, got {len(parents)}")
