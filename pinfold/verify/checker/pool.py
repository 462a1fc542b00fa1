"""Interning of values as small integer IDs, so that a world state is a tuple of integers.

A state machine is deterministic, so each (state, event) pair needs to be computed only once,
however many world states contain it. This makes the model checker fast: the real state machines run
once per distinct pair, and world states are combined from IDs.

Two values are equal if the 128-bit BLAKE2b digests of their canonical keys are equal. The
probability of a collision among `n` different values is below n**2 / 2**129, and is reported with
each verdict. World states are not hashed: each is stored exactly, as the IDs of its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from functools import cache, cached_property, partial
from hashlib import blake2b
from itertools import accumulate
from typing import Any, Concatenate, Final, Generic, ParamSpec, TypeVar

from pinfold.core.errors import WorldError

T = TypeVar("T")
P = ParamSpec("P")


def cached_method(method: Callable[Concatenate[Any, P], T]) -> cached_property[Callable[P, T]]:
    """Like `functools.cache`, but per instance, so that the results are freed with their world."""
    return cached_property[Any](lambda self: cache(partial(method, self)))


def compute_key_digest(key: object) -> bytes:
    """Return the 128-bit digest of a canonical key.

    A key nests tuples and lists of int, str, bytes, bool and None, whose `repr` is unambiguous.
    """
    return blake2b(repr(key).encode(), digest_size=16).digest()


class PoolFull(WorldError):
    """A world has more distinct values of one kind than a packed state can encode."""


class Pool(Generic[T]):
    """Up to `2**bits` distinct values, with IDs in the order of their discovery."""

    def __init__(self, bits: int = 32) -> None:
        self.bits = bits
        self.items: list[T] = []
        self._ids: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self.items)

    def find(self, digest: bytes) -> int | None:
        return self._ids.get(digest)

    def intern(self, digest: bytes, item: T) -> int:
        """Return the ID of the value with this digest, adding `item` if the digest is new."""
        number = self._ids.setdefault(digest, len(self.items))
        if number == len(self.items):
            if number >> self.bits:
                raise PoolFull(
                    f"a world has more than {number:,} {type(item).__name__}s, which a packed "
                    "state cannot encode"
                )
            self.items.append(item)
        return number


def compute_collision_probability(values: int) -> float:
    """Return an upper bound on the probability that two of `values` 128-bit digests collide."""
    return values * values / 2.0**129


DIRECTORY_BITS: Final = 22
STORE_BITS: Final = 14
NODE_BITS: Final = 18
CLIENT_BITS: Final = 16


class BitLayout:
    """The layout of a world state packed into one integer, with one bit field per participant.

    The shared stores and the fault budgets also have a field each. The bits from `top` upward store
    the ID of the set of messages in flight, which has no upper bound.
    """

    def __init__(self, widths: Sequence[int]) -> None:
        *self.shifts, self.top = accumulate(widths, initial=0)
        self.masks = [(1 << width) - 1 << at for width, at in zip(widths, self.shifts, strict=True)]
        self.low: Final = (1 << self.top) - 1

    def pack(self, parts: Iterable[int]) -> int:
        """Pack a world state's component IDs into one integer, with no messages in flight."""
        return sum([number << shift for number, shift in zip(parts, self.shifts, strict=True)])

    def unpack(self, state: int) -> tuple[int, ...]:
        """Return the component IDs (directory, nodes, clients and so on) of a packed world state.

        The messages in flight are not included.
        """
        return tuple(
            [(state & mask) >> shift for mask, shift in zip(self.masks, self.shifts, strict=True)]
        )

    def mask_for_fields(self, positions: Iterable[int]) -> int:
        """Return the bit mask that selects the fields at `positions` in a packed world state."""
        return sum([self.masks[position] for position in positions])


class MessageSets:
    """Interned multisets of messages: those in flight, and those that one step sends.

    `mask_of(message)` returns the bit mask of the packed state's fields that the message's delivery
    depends on. Message IDs are shifted left by `top`, so that they do not overlap those fields.
    """

    def __init__(self, top: int, mask_of: Callable[[int], int]) -> None:
        self.top = top
        self.mask_of = mask_of
        self.items: list[tuple[int, ...]] = [()]
        self._ids: dict[tuple[int, ...], int] = {(): 0}

    def intern_set(self, messages: Iterable[int]) -> int:
        key = tuple(sorted(messages))
        number = self._ids.setdefault(key, len(self.items))
        if number == len(self.items):
            self.items.append(key)
        return number

    @cached_method
    def compute_state_delta_for_sent_messages(self, current: int, sent: int) -> int:
        """Return the amount to add to a packed state to put more messages in flight.

        `current` is the ID of the set of messages already in flight, and `sent` the ID of the set
        to add.
        """
        return self.intern_set((*self.items[current], *self.items[sent])) - current << self.top

    @cached_method
    def list_deliverable_messages(self, set_id: int) -> list[tuple[int, int, int]]:
        """Return one tuple for each distinct message of a set that could be delivered next.

        The tuple is `(message ID << top, mask_of(message ID), ID of the set without that message)`.
        """
        choices = []
        messages = self.items[set_id]
        for index, message_id in enumerate(messages):
            if not index or messages[index - 1] != message_id:
                remaining = self.intern_set((*messages[:index], *messages[index + 1 :]))
                choices.append((message_id << self.top, self.mask_of(message_id), remaining))
        return choices
