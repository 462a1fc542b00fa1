"""A seeded trace generator, the mapping of request blocks to groups, and each block's payload.

All results depend only on the arguments. Random numbers use only splitmix64 and integer arithmetic,
so a seed gives the same workload on every host, Python version and hash seed (DET-1).
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import lru_cache
from hashlib import shake_128
from itertools import count
from typing import Any, TypeVar

from attrs import asdict, define, evolve

from pinfold.client import chains
from pinfold.core.answers import PrefixPinned, Route
from pinfold.core.client.calls import Op, PutGroup
from pinfold.core.ids import GroupId, Key, Layout, group_id
from pinfold.core.prng import GAMMA, splitmix64
from pinfold.workloads.traces.reader import BLOCK_TOKENS, TraceRequest

T = TypeVar("T")


class RandomStream:
    """A seeded random number generator: splitmix64 applied to a counter."""

    def __init__(self, seed: int) -> None:
        self._state = splitmix64(seed)

    def random_below(self, bound: int) -> int:
        """Return a random integer in `range(bound)`, for a positive `bound`.

        The bias is below `bound / 2**64`, which is negligible.
        """
        self._state += GAMMA
        return splitmix64(self._state) * bound >> 64

    def choose(self, items: Sequence[T]) -> T:
        return items[self.random_below(len(items))]

    def random_between(self, low: int, high: int) -> int:
        """Return a random integer from `low` to `high`, inclusive."""
        return low + self.random_below(high - low + 1)

    def random_between_favoring_low(self, low: int, high: int) -> int:
        """Return the smaller of two draws from `random_between`, which favors low values."""
        return min(self.random_between(low, high), self.random_between(low, high))


@define(frozen=True)
class WorkloadShape:
    """The parameters of the built-in workload: growing conversations with shared system prompts.

    `sessions` conversations are open at a time. One that reaches `turns_max` turns or `context_max`
    tokens is replaced by a new one. Lengths are in tokens, and random lengths are skewed toward
    small values. `gap_ms_max` is the longest time between two requests.
    """

    sessions: int = 24
    system_prompts: int = 6
    system_tokens_max: int = 8 * BLOCK_TOKENS
    user_tokens_max: int = 16 * BLOCK_TOKENS
    output_tokens_max: int = 2 * BLOCK_TOKENS
    turns_max: int = 8
    context_max: int = 64 * BLOCK_TOKENS
    gap_ms_max: int = 400

    def __attrs_post_init__(self) -> None:
        for name, value in asdict(self).items():
            if value < 1:
                raise ValueError(f"{name} must be at least 1, got {value}")


@define
class _Conversation:
    """An open conversation. `tokens` is its context length, and `ids` has one ID per full block of
    that context.
    """

    ids: list[int]
    tokens: int
    turns_left: int


def generate_requests(
    seed: int, requests: int, shape: WorkloadShape | None = None
) -> Iterator[TraceRequest]:
    """Yield `requests` conversation requests, each of which repeats its whole earlier context.

    A block gets its ID once it is full. As in real traces, a prompt's partial last block has a
    unique ID that no later prompt repeats. IDs increase in order of first appearance.
    """
    shape = shape or WorkloadShape()
    rng = RandomStream(seed)
    ids = count()
    # System prompts get their block IDs on first use, so that IDs increase through the trace.
    prompts: list[tuple[int, list[int]]] = [
        (rng.random_between(1, shape.system_tokens_max), []) for _ in range(shape.system_prompts)
    ]
    open_sessions: list[_Conversation | None] = [None] * shape.sessions
    now_ms = 0
    for _ in range(requests):
        index = rng.random_below(shape.sessions)
        session = open_sessions[index]
        if session is None:
            tokens, prompt_ids = prompts[
                rng.random_between_favoring_low(0, shape.system_prompts - 1)
            ]
            _assign_ids_to_full_blocks(prompt_ids, tokens, ids)
            session = _Conversation(
                list(prompt_ids), tokens, rng.random_between(1, shape.turns_max)
            )
        user = rng.random_between_favoring_low(1, shape.user_tokens_max)
        output = rng.random_between_favoring_low(1, shape.output_tokens_max)
        session.tokens += user
        _assign_ids_to_full_blocks(session.ids, session.tokens, ids)
        tail = [next(ids)] if session.tokens % BLOCK_TOKENS else []
        yield TraceRequest(now_ms, session.tokens, output, (*session.ids, *tail))
        session.tokens += output
        session.turns_left -= 1
        is_finished = session.turns_left == 0 or session.tokens >= shape.context_max
        open_sessions[index] = None if is_finished else session
        now_ms += rng.random_below(shape.gap_ms_max + 1)


def _assign_ids_to_full_blocks(ids: list[int], tokens: int, unused: Iterator[int]) -> None:
    """Extend `ids` with a new ID for each full block of `tokens` that has none yet."""
    ids.extend(next(unused) for _ in range(tokens // BLOCK_TOKENS - len(ids)))


@define(frozen=True)
class Chunk:
    """Consecutive blocks of one request that form one group.

    `first` is the index of the first block within the request.
    """

    hash_ids: tuple[int, ...]
    first: int = 0

    @property
    def blocks(self) -> int:
        return len(self.hash_ids)

    @property
    def prefix(self) -> tuple[int, int]:
        """The chunk's identity: (last hash ID, block count).

        The last hash ID suffices, because it depends on all earlier blocks of the prompt.
        """
        return (self.hash_ids[-1], len(self.hash_ids))


def split_chunks(hash_ids: tuple[int, ...], group_blocks: int) -> list[Chunk]:
    """Split a request into chunks of `group_blocks` blocks, with a shorter last one if needed.

    The chunks are in order, so each one's parent is its predecessor.
    """
    if group_blocks < 1:
        raise ValueError(f"a group has at least one block, got {group_blocks}")
    return [
        Chunk(hash_ids[first : first + group_blocks], first)
        for first in range(0, len(hash_ids), group_blocks)
    ]


@define(frozen=True)
class GroupTemplate:
    """The tenant, model and block size that all groups of a run share."""

    tenant: str = "demo"
    model: str = "trace"
    model_revision: str = "1"
    block_bytes: int = 4_096

    def make_key(self, chunk: Chunk, root: str = "") -> Key:
        """Build a chunk's cache key from its last hash ID (in decimal) and its token range.

        `root` is the prefix of the first group in the chunk's chain.
        """
        last, blocks = chunk.prefix
        tokens = (chunk.first * BLOCK_TOKENS, (chunk.first + blocks) * BLOCK_TOKENS)
        return Key(
            self.tenant,
            self.model,
            self.model_revision,
            Layout(),
            str(last),
            blocks,
            tokens=tokens,
            root=root,
        )


@define(frozen=True)
class PromptGroup:
    """One group of a request's prompt, with the fields that a `Spec` needs.

    `sizes` gives the bytes of each block. `parent` is None for the root of a chain.
    """

    group: GroupId
    key: Key
    sizes: tuple[int, ...]
    parent: GroupId | None
    hash_ids: tuple[int, ...]


def make_groups(
    request: TraceRequest, group_blocks: int, template: GroupTemplate
) -> list[PromptGroup]:
    """Return the groups of a request's prompt, in prefix order."""
    groups: list[PromptGroup] = []
    parent: GroupId | None = None
    for chunk in split_chunks(request.hash_ids, group_blocks):
        key = template.make_key(chunk, groups[0].key.prefix if groups else "")
        group = group_id(key)
        groups.append(
            PromptGroup(group, key, (template.block_bytes,) * chunk.blocks, parent, chunk.hash_ids)
        )
        parent = group
    return groups


def make_puts(
    chain: Sequence[PromptGroup], *, with_bytes: bool = True, **options: Any
) -> list[PutGroup]:
    """Build the put operations that `store_chain` would issue for these groups.

    If `with_bytes` is False, the puts carry no data, and use the blocks' hash IDs as fake
    checksums.
    """
    groups = [
        (
            group.key,
            [
                make_payload(group.group, block, size) if with_bytes else b"x"
                for block, size in enumerate(group.sizes)
            ],
        )
        for group in chain
    ]
    ops = []
    for group, request in zip(
        chain,
        chains.make_put_requests(groups, [group.parent for group in chain], **options),
        strict=True,
    ):
        op = request.op
        assert isinstance(op, PutGroup)
        ops.append(
            op
            if with_bytes
            else evolve(
                op, spec=evolve(op.spec, sizes=group.sizes), checksums=group.hash_ids, data=()
            )
        )
    return ops


def find_prefix(
    chain: Sequence[PromptGroup], request: str, call: Callable[[Op], Any]
) -> list[Route]:
    """Run the operations of `find_prefix` through `call`, and return the pinned prefix's routes.

    A refusal ends the prefix.
    """
    routes: chains.Routes = []
    for lookup in chains.make_lookup_requests([group.group for group in chain], request, True):
        response = call(lookup.op)
        if not isinstance(response, PrefixPinned):
            break
        routes += lookup.finish(response)
    return list(filter(None, routes[: chains.count_cached_prefix(routes)]))


_PIECE_BYTES = 1024
_COUNTER_BYTES = 8
_BODY_BYTES = _PIECE_BYTES - _COUNTER_BYTES


def make_payload(group: GroupId, block: int, block_bytes: int) -> bytes:
    """Return the `block_bytes` bytes of one block, derived from its group ID and block index.

    The payload repeats one pseudorandom string, and ends each 1 KiB with a counter. This is much
    cheaper than fully random data, and still detects a wrong group, a wrong block, and reordered or
    shifted data.
    """
    if block < 0 or block_bytes < 0:
        raise ValueError(f"invalid block index {block} or size {block_bytes}")
    seed = shake_128(b"pinfold-bytes-1" + block.to_bytes(8, "big") + group)
    if block_bytes <= _BODY_BYTES:
        return seed.digest(block_bytes)
    return seed.digest(_BODY_BYTES).join(
        _make_per_kib_counter_suffixes(-(-block_bytes // _PIECE_BYTES))
    )[:block_bytes]


@lru_cache(maxsize=16)
def _make_per_kib_counter_suffixes(pieces: int) -> list[bytes]:
    """Return the counters that end each 1 KiB of a payload, preceded by an empty item for
    `bytes.join`.
    """
    return [b"", *(number.to_bytes(_COUNTER_BYTES, "little") for number in range(pieces))]


def is_valid_payload(group: GroupId, block: int, block_bytes: int, data: Any) -> bool:
    """Return whether `data`, any contiguous buffer, exactly equals the block's expected payload."""
    if not isinstance(data, bytes):
        # Copy to `bytes` first, because comparing a memoryview is several times slower than copying
        # it.
        data = bytes(memoryview(data))
    return bool(data == make_payload(group, block, block_bytes))
