"""Request builders shared by the synchronous and asyncio connections.

Each `Request` pairs an operation of the client state machine with the conversion of its result.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from operator import index
from typing import Any, Generic, TypeVar

from attrs import define

from pinfold.backends.checksums import checksums
from pinfold.client.buffers import Target
from pinfold.client.device import LocalDevice, choose_checksum, payload
from pinfold.client.loop import CallFailed
from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import (
    Ask,
    AskNode,
    Do,
    Failed,
    GetGroup,
    GotGroup,
    Op,
    PutDone,
    PutGroup,
    ReadRoute,
)
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    COPIES_MAX,
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    Key,
    MovePolicy,
    NodeName,
    Peer,
    SessionId,
    Tier,
    group_id,
)
from pinfold.core.requests import NodeStat, NodeStatus
from pinfold.settings.units import parse_rate, parse_size_bytes

T = TypeVar("T")
Group = Key | GroupId | bytes
"""A group's key, or its 16-byte ID."""
NOBODY = Peer("")
"""A placeholder that the client state machine replaces with its own address."""
KEY_LISTENERS: list[Callable[[GroupId, Key], None]] = []
"""Callbacks of the open connections that choose a cell by fields of the cache key."""


class AskEveryCell(Ask):
    """A `Locate` that returns a group's route in every cell that has it."""


@define
class Request(Generic[T]):
    """One operation, and the function `finish` that converts its value to the caller's result.

    `reads_data` is true if `finish` processes block data. `target` is the destination of a read
    into the caller's buffers.
    """

    op: Op
    finish: Callable[[Any], T]
    heavy: bool = False
    target: Target | None = None


def id_of(group: Group) -> GroupId:
    """Return the ID of a group given by key or ID. Raises TypeError for any other value."""
    if isinstance(group, Key):
        found = group_id(group)
        for listener in KEY_LISTENERS:
            listener(found, group)
        return found
    if not isinstance(group, bytes | bytearray | memoryview):
        raise TypeError(f"expected a `pinfold.Key` or a 16-byte group ID, got {group!r}")
    return GroupId(bytes(group))


def _as(kind: type[T]) -> Callable[[Any], T]:
    """Return a function that narrows a result to the type `kind`.

    This is for the type checker: the directory and the client state machine have already checked
    that the response matches the request.
    """

    def finish(value: Any) -> T:
        if not isinstance(value, kind):
            raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
        return value

    return finish


def do(body: c.Body, kind: type[T]) -> Request[T]:
    return Request(Do(body), _as(kind))


def ask(query: c.Query, kind: type[T]) -> Request[T]:
    return Request(Ask(query), _as(kind))


def put(
    key: Key,
    blocks: Sequence[Any],
    *,
    node: str = "",
    tier: Tier = Tier.DRAM,
    request: str = "",
    sequence: str = "",
    keep_pin: bool = False,
    block_ids: Sequence[str] = (),
    parent: Group | None = None,
    priority: int = 0,
    recompute_cost: int = 0,
    ttl_ms: int = 0,
    checksum: str = "",
    copies: int = 1,
    device: LocalDevice | None = None,
) -> Request[PutDone]:
    if not isinstance(key, Key):
        raise TypeError(f"a put requires a `pinfold.Key`, got {key!r}")
    if not 1 <= index(copies) <= COPIES_MAX:
        raise ValueError(f"copies must be 1 to {COPIES_MAX}, got {copies}")
    group = group_id(key)
    checksum = checksum or choose_checksum(device, group, tier)
    data, sums = payload(device, blocks, key.layout, checksum)
    if len(data) != key.blocks:
        raise ValueError(f"the key specifies {key.blocks} blocks, but {len(data)} were given")
    sizes = tuple(len(buffer) for buffer in data)
    spec = c.Spec(
        group,
        key,
        sizes,
        tuple(block_ids),
        request,
        sequence,
        None if parent is None else id_of(parent),
        priority,
        recompute_cost,
        ttl_ms,
        checksum,
    )
    return Request(
        PutGroup(spec, sums, data, NodeName(node), tier, request, keep_pin, copies=index(copies)),
        _as(PutDone),
    )


def get(
    group: Group,
    *,
    policy: MovePolicy = MovePolicy.SOURCE,
    near: str = "",
    blocks: Sequence[int] = (),
    request: str = "",
    keep_pin: bool = False,
) -> Request[GotGroup]:
    """Build a read request.

    Raises TypeError unless `near` is a string, because the state machine groups lookups by it.
    """
    if not isinstance(near, str):
        raise TypeError(f"`near` must be the name of one node, got {near!r}")
    wanted = GetGroup(
        id_of(group), policy, NodeName(near), tuple(map(index, blocks)), request, keep_pin
    )
    return Request(wanted, verified, heavy=True)


def limits(
    tenant: str,
    read: float | str | None,
    write: float | str | None,
    requests: int | None,
    priority: str | None,
    quota: float | str | None,
    records: int | None,
) -> c.SetLimits:
    """Build a `SetLimits` command.

    Sizes and rates are whole numbers, or strings with a unit. Raises ValueError for other values.
    """

    def whole(value: float | str | None, parse: Callable[[str], int] = int) -> int | None:
        if isinstance(value, str):
            return parse(value)
        if value is not None and value % 1:
            raise ValueError(f"a limit must be a whole number, got {value!r}")
        return None if value is None else int(value)

    rates = whole(read, parse_rate), whole(write, parse_rate), whole(requests)
    return c.SetLimits(tenant, *rates, priority, whole(quota, parse_size_bytes), whole(records))


def get_into(group: Group, buffer: Any, near: str) -> Request[GotGroup]:
    """Build a read request that copies the verified blocks into `buffer` (see `ReadTarget`).

    The result's `data` are views of `buffer`.
    """
    target = (
        Target(buffer, group.layout, group.blocks)
        if isinstance(group, Key)
        else Target(buffer, None)
    )
    request = get(group, near=near)

    def finish(value: Any) -> GotGroup:
        got = request.finish(value)
        data = [memoryview(block) for block in got.data]
        if why := target.why_not(list(map(len, data))):
            raise ValueError(why)
        landed = target.land([[block] for block in data])
        target.finish()
        return evolve(got, data=() if target.is_staged else landed)

    return Request(request.op, finish, heavy=True, target=target)


def read(route: a.Route, blocks: Sequence[int]) -> Request[GotGroup]:
    """Build a request to read by a pinned route. Raises TypeError unless `route` is a `Route`."""
    if not isinstance(route, a.Route):
        raise TypeError(f"expected the `route` of a pin result, got {route!r}")
    return Request(ReadRoute(route, tuple(map(index, blocks))), verified, heavy=True)


def stale_view(got: GotGroup) -> CallFailed:
    refusal = Refusal(
        "StaleCopy", f"{got.route.copy} left the memory of {got.route.node} while the view was open"
    )
    return CallFailed(Failed(refusal, definite=True))


def verified(value: Any) -> GotGroup:
    """Verify each block of a `GotGroup` against its checksum, and return the group.

    If all blocks were read, the state machine has already compared the checksums with the manifest
    hash (BYTES-1). Raises CallFailed (`Corrupt`) on a mismatch, and TierRefused for a checksum
    algorithm that is not available here.
    """
    got = _as(GotGroup)(value)
    sums = checksums(got.checksum, got.data) if got.data else ()  # payloads may be omitted
    for block, actual, expected in zip(got.blocks, sums, got.checksums, strict=False):
        if actual != expected:
            detail = f"checksum mismatch in block {block} of {got.route.copy} from {got.route.node}"
            raise CallFailed(Failed(Refusal("Corrupt", detail), definite=True))
    return got


def pin(
    group: Group, copy: CopyId, policy: MovePolicy, request: str, near: str
) -> Request[a.Pinned]:
    return do(c.Pin(id_of(group), copy, policy, request, NodeName(near)), a.Pinned)


def pin_prefix(groups: Sequence[Group], request: str, near: str) -> Request[a.PrefixPinned]:
    return do(c.PinPrefix(tuple(map(id_of, groups)), request, NodeName(near)), a.PrefixPinned)


def locate_many(groups: Sequence[Group], near: str) -> Request[list[a.Route | a.Missing]]:
    wanted = tuple(map(id_of, groups))

    def finish(value: Any) -> list[a.Route | a.Missing]:
        found = _as(a.Located)(value)
        told: dict[GroupId, a.Route | a.Missing] = {route.group: route for route in found.routes}
        told |= {missing.group: missing for missing in found.missing}
        return [told[group] for group in wanted]

    return Request(Ask(c.Locate(NOBODY, "", wanted, prefix=False, near=NodeName(near))), finish)


def locate(groups: Sequence[Group], prefix: bool, touch: bool, near: str) -> Request[a.Located]:
    return ask(
        c.Locate(NOBODY, "", tuple(map(id_of, groups)), prefix, touch, NodeName(near)), a.Located
    )


def await_(
    want: str, *, group: Group = b"", copy: CopyId = NO_COPY, node: str = ""
) -> Request[a.Awaited]:
    return ask(c.Await(NOBODY, "", want, id_of(group), copy, NodeName(node)), a.Awaited)


def list_groups(
    after: Group,
    limit: int,
    tenant: str,
    model: str,
    node: str,
    request: str,
    block: str,
    revision: str = "",
) -> Request[a.Listed]:
    query = c.ListGroups(
        NOBODY, "", id_of(after), limit, tenant, model, NodeName(node), request, block, revision
    )
    return ask(query, a.Listed)


def explain(body: c.Body) -> Request[a.Explained]:
    return ask(c.Explain(NOBODY, "", SessionId(0), body), a.Explained)


def node_status(address: str) -> Request[NodeStatus]:
    """Build a node status request. Raises TypeError unless `address` is a string."""
    if not isinstance(address, str):
        raise TypeError(
            f"expected a node address from `status`, got {address!r}; for a group, use `describe`"
        )
    return Request(AskNode(Peer(address), NodeStat(NOBODY, "")), _as(NodeStatus))


def batch(bodies: Sequence[c.Body]) -> Request[tuple[a.ItemAnswer, ...]]:
    return Request(Do(c.Batch(tuple(bodies))), lambda value: _as(a.BatchAnswer)(value).items)


def release(hold: HoldId, body: type[c.Unpin] | type[c.Unref]) -> Request[a.Released]:
    """Build an `Unpin` or `Unref` request. Raises TypeError unless `hold` is a `HoldId`."""
    if not isinstance(hold, HoldId):
        raise TypeError(f"expected the `hold` of a pin or ref result, got {hold!r}")
    return do(body(hold), a.Released)
