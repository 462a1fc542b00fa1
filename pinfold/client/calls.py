"""Request builders shared by the synchronous and asyncio connections.

Each `Request` pairs an operation of the client state machine with the conversion of its result.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import partial
from itertools import cycle, islice
from operator import attrgetter, index, is_
from typing import Any, Generic, TypeVar

from attrs import define

from pinfold.backends.checksums import compute_checksums
from pinfold.client.buffers import ReadTarget
from pinfold.client.device import LocalDevice, choose_checksum, prepare_payload
from pinfold.core import answers, commands
from pinfold.core.client.calls import (
    Ask,
    AskNode,
    Do,
    Done,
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
    Tier,
    group_id,
)
from pinfold.core.requests import NodeStat, NodeStatus
from pinfold.loops.client.future import CallFailed
from pinfold.loops.reads import VerifiedPayload
from pinfold.settings.units import parse_rate, parse_size_bytes
from pinfold.transport.base import LIMITS
from pinfold.transport.buffers import copy_blocks

T = TypeVar("T")
Group = Key | GroupId | bytes
"""A group's key, or its 16-byte ID."""
CLIENT_PLACEHOLDER = Peer("")
"""A placeholder for the client address in a query. The client state machine fills in its own."""
STAGED_BYTES_MAX = 16 << 20
_get_owner = attrgetter("obj")
"""Returns the object whose memory a view shows."""
KEY_LISTENERS: list[Callable[[GroupId, Key], None]] = []
"""Callbacks that receive every cache key that is converted to a group ID.

A connection registers one if it needs the key's model or layers to choose a cell.
"""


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
    reads_data: bool = False
    target: ReadTarget | None = None

    def convert(self, done: Done) -> T:
        return self.finish(done.value)


def list_blocks(items: Iterable[T]) -> tuple[T, ...]:
    """Collect one item per block. Raises CallFailed if no message could list them all."""
    listed = tuple(islice(items, LIMITS.head_bytes_max + 1))
    if len(listed) > LIMITS.head_bytes_max:
        detail = "the number of blocks is far above the directory's `group_blocks_max`"
        raise CallFailed(Failed(Refusal("TooLarge", detail), definite=True))
    return listed


def to_group_id(group: Group) -> GroupId:
    """Return the ID of a group given by key or ID. Raises TypeError for any other value."""
    if type(group) is bytes:  # each shard of a long lookup
        return GroupId(group)
    if isinstance(group, Key):
        key_id = group_id(group)
        for listener in KEY_LISTENERS:
            listener(key_id, group)
        return key_id
    if not isinstance(group, bytes | bytearray | memoryview):
        raise TypeError(f"expected a `pinfold.Key` or a 16-byte group ID, got {group!r}")
    return GroupId(bytes(group))


def _make_result_type_check(kind: type[T]) -> Callable[[Any], T]:
    """Return a function that narrows a result to the type `kind`.

    This is for the type checker: the directory and the client state machine have already checked
    that the response matches the request.
    """

    def check_result_type(value: Any) -> T:
        if not isinstance(value, kind):
            raise TypeError(f"expected {kind.__name__}, got {type(value).__name__}")
        return value

    return check_result_type


def make_command_request(body: commands.Body, kind: type[T]) -> Request[T]:
    return Request(Do(body), _make_result_type_check(kind))


def make_transfer_request(body: commands.Move | commands.Replicate, kind: type[T]) -> Request[T]:
    return Request(Do(body, wait_for_space=True), _make_result_type_check(kind))


def make_query_request(query: commands.Query, kind: type[T]) -> Request[T]:
    return Request(Ask(query), _make_result_type_check(kind))


def make_put_request(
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
    run: int = 1,
    device: LocalDevice | None = None,
) -> Request[PutDone]:
    if not isinstance(key, Key):
        raise TypeError(f"a put requires a `pinfold.Key`, got {key!r}")
    if not 1 <= index(copies) <= COPIES_MAX:
        raise ValueError(f"copies must be 1 to {COPIES_MAX}, got {copies}")
    check_run_length(run)
    group = group_id(key)
    checksum = checksum or choose_checksum(device, group, tier)
    data, sums = prepare_payload(device, blocks, key.layout, checksum)
    if len(data) != key.blocks:
        raise ValueError(f"the key specifies {key.blocks} blocks, but {len(data)} were given")
    sizes = tuple(len(buffer) for buffer in data)
    spec = commands.Spec(
        group,
        key,
        sizes,
        tuple(block_ids),
        request,
        sequence,
        None if parent is None else to_group_id(parent),
        priority,
        recompute_cost,
        ttl_ms,
        checksum,
    )
    op = PutGroup(spec, sums, data, NodeName(node), tier, request, keep_pin)
    op.copies = index(copies)
    op.run = index(run)
    return Request(op, _make_result_type_check(PutDone))


def check_run_length(run: int) -> None:
    if not hasattr(run, "__index__") or run < 1:
        raise ValueError(f"run must be a whole number of at least 1, got {run!r}")


def _check_near(near: str) -> NodeName:
    """Raise TypeError unless `near` is a string, because lookups are batched by their `near`."""
    if not isinstance(near, str):
        raise TypeError(f"`near` must be the name of one node, got {near!r}")
    return NodeName(near)


def make_get_request(
    group: Group,
    *,
    policy: MovePolicy = MovePolicy.SOURCE,
    near: str = "",
    blocks: Sequence[int] = (),
    request: str = "",
    keep_pin: bool = False,
) -> Request[GotGroup]:
    op = GetGroup(
        to_group_id(group),
        policy,
        _check_near(near),
        list_blocks(map(index, blocks)),
        request,
        keep_pin,
    )
    return Request(op, verify_checksums, reads_data=True)


def make_limits_command(
    tenant: str,
    read: float | str | None,
    write: float | str | None,
    requests: int | None,
    priority: str | None,
    quota: float | str | None,
    records: int | None,
) -> commands.SetLimits:
    """Build a `SetLimits` command.

    Sizes and rates are whole numbers, or strings with a unit. Raises ValueError for other values.
    """

    def parse_limit(value: float | str | None, parse: Callable[[str], int] = int) -> int | None:
        if isinstance(value, str):
            return parse(value)
        if value is not None and value % 1:
            raise ValueError(f"a limit must be a whole number, got {value!r}")
        return None if value is None else int(value)

    rates = parse_limit(read, parse_rate), parse_limit(write, parse_rate), parse_limit(requests)
    return commands.SetLimits(
        tenant, *rates, priority, parse_limit(quota, parse_size_bytes), parse_limit(records)
    )


def make_get_into_request(group: Group, buffer: Any, near: str) -> Request[GotGroup]:
    """Build a read request that puts the verified blocks into `buffer` (see `ReadTarget`).

    The result's `data` are views of `buffer`.
    """
    target = (
        ReadTarget(buffer, group.layout, group.blocks)
        if isinstance(group, Key)
        else ReadTarget(buffer, None)
    )
    op = GetGroup(to_group_id(group), near=_check_near(near), buffers=target.views)
    return Request(op, partial(_copy_to_target, target), reads_data=True, target=target)


def _copy_to_target(target: ReadTarget, got: GotGroup) -> GotGroup:
    verify_checksums(got)
    data = [memoryview(block) for block in got.data]
    sizes = list(map(len, data))
    if not target.has_views_of(sizes) and (mismatch := target.describe_size_mismatch(sizes)):
        raise ValueError(mismatch)
    owners = cycle(map(_get_owner, target.views))
    if target.views and all(map(is_, map(_get_owner, data), owners)):
        return got  # received in place
    views = target.make_views(sizes)
    for block, view in zip(data, views, strict=True):
        copy_blocks([block], view)
    return evolve(got, data=target.flush_staging(views))


def split_by_staged_bytes(requests: Sequence[Request[T]]) -> list[list[Request[T]]]:
    """Split a batch, so that few of its bytes wait for a copy into the caller's buffers.

    Strided and GPU buffers cannot be filled while the bytes arrive.
    """
    batches: list[list[Request[T]]] = []
    staged = 0
    for request in requests:
        target = request.target
        size = sum([block.size for block in target.blocks]) if target and not target.views else 0
        if not batches or (size and staged and staged + size > STAGED_BYTES_MAX):
            batches.append([])
            staged = 0
        batches[-1].append(request)
        staged += size
    return batches


def make_read_request(route: answers.Route, blocks: Sequence[int]) -> Request[GotGroup]:
    """Build a request that reads a pinned copy through its `route`.

    Raises TypeError unless `route` is a `Route`.
    """
    if not isinstance(route, answers.Route):
        raise TypeError(f"expected the `route` of a pin result, got {route!r}")
    return Request(
        ReadRoute(route, list_blocks(map(index, blocks))), verify_checksums, reads_data=True
    )


def make_stale_view_error(got: GotGroup) -> CallFailed:
    refusal = Refusal(
        "StaleCopy", f"{got.route.copy} left the memory of {got.route.node} while the view was open"
    )
    return CallFailed(Failed(refusal, definite=True))


def verify_checksums(got: GotGroup) -> GotGroup:
    """Verify each block of a `GotGroup` against its checksum, and return the group.

    If all blocks were read, the state machine has already compared the checksums with the manifest
    hash (BYTES-1). Raises CallFailed (`Corrupt`) on a mismatch, and TierRefused for a checksum
    algorithm that is not available here.
    """
    if not got.data or type(got.data) is VerifiedPayload:
        return got
    sums = compute_checksums(got.checksum, got.data)
    for block, actual, expected in zip(got.blocks, sums, got.checksums, strict=False):
        if actual != expected:
            detail = f"checksum mismatch in block {block} of {got.route.copy} from {got.route.node}"
            raise CallFailed(Failed(Refusal("Corrupt", detail), definite=True))
    return got


def make_pin_request(
    group: Group, copy: CopyId, policy: MovePolicy, request: str, near: str
) -> Request[answers.Pinned]:
    return make_command_request(
        commands.Pin(to_group_id(group), copy, policy, request, NodeName(near)), answers.Pinned
    )


def make_locate_many_request(
    groups: Sequence[Group], near: str
) -> Request[list[answers.Route | answers.Missing]]:
    ids = tuple(map(to_group_id, groups))

    def arrange_in_request_order(value: Any) -> list[answers.Route | answers.Missing]:
        located = _make_result_type_check(answers.Located)(value)
        by_group: dict[GroupId, answers.Route | answers.Missing] = {
            route.group: route for route in located.routes
        }
        by_group |= {missing.group: missing for missing in located.missing}
        return [by_group[group] for group in ids]

    return Request(
        Ask(commands.Locate(CLIENT_PLACEHOLDER, "", ids, prefix=False, near=NodeName(near))),
        arrange_in_request_order,
    )


def make_locate_request(
    groups: Sequence[Group], prefix: bool, touch: bool, near: str
) -> Request[answers.Located]:
    return make_query_request(
        commands.Locate(
            CLIENT_PLACEHOLDER, "", tuple(map(to_group_id, groups)), prefix, touch, NodeName(near)
        ),
        answers.Located,
    )


def make_long_poll_request(
    want: str, *, group: Group = b"", copy: CopyId = NO_COPY, node: str = ""
) -> Request[answers.Awaited]:
    return make_query_request(
        commands.Await(CLIENT_PLACEHOLDER, "", want, to_group_id(group), copy, NodeName(node)),
        answers.Awaited,
    )


def make_describe_request(group: Group) -> Request[answers.Described]:
    query = commands.Describe(CLIENT_PLACEHOLDER, "", to_group_id(group))
    return make_query_request(query, answers.Described)


def make_node_status_request(address: str) -> Request[NodeStatus]:
    """Build a node status request. Raises TypeError unless `address` is a string."""
    if not isinstance(address, str):
        raise TypeError(
            f"expected a node address from `status`, got {address!r}; for a group, use `describe`"
        )
    return Request(
        AskNode(Peer(address), NodeStat(CLIENT_PLACEHOLDER, "")),
        _make_result_type_check(NodeStatus),
    )


def make_batch_request(bodies: Sequence[commands.Body]) -> Request[tuple[answers.ItemAnswer, ...]]:
    return Request(
        Do(commands.Batch(tuple(bodies))),
        lambda value: _make_result_type_check(answers.BatchAnswer)(value).items,
    )


def make_release_request(
    hold: HoldId, body: type[commands.Unpin] | type[commands.Unref]
) -> Request[answers.Released]:
    """Build an `Unpin` or `Unref` request. Raises TypeError unless `hold` is a `HoldId`."""
    if not isinstance(hold, HoldId):
        raise TypeError(f"expected the `hold` of a pin or ref result, got {hold!r}")
    return make_command_request(body(hold), answers.Released)
