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
from hashlib import blake2b
from typing import Final, Generic, TypeVar

from pinfold.core.errors import WorldError

T = TypeVar("T")


def digest_of(key: object) -> bytes:
    """Return the 128-bit digest of a canonical key.

    A key consists of nested tuples of int, str, bytes, bool and None, whose `repr` is unambiguous.
    """
    return blake2b(repr(key).encode(), digest_size=16).digest()


class PoolFull(WorldError):
    """A world has more distinct values of one kind than a packed state can encode."""


class Pool(Generic[T]):
    """Up to `2**bits` distinct values, with IDs in the order of their discovery."""

    def __init__(self, bits: int = 32) -> None:
        self.bits = bits
        self.items: list[T] = []
        self._numbers: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self.items)

    def find(self, digest: bytes) -> int | None:
        """Return the ID of the value with this digest, or None if there is none."""
        return self._numbers.get(digest)

    def put(self, digest: bytes, item: T) -> int:
        """Return the ID of the value with this digest, adding `item` if the digest is new."""
        number = self._numbers.setdefault(digest, len(self.items))
        if number == len(self.items):
            if number >> self.bits:
                raise PoolFull(
                    f"a world has more than {number:,} {type(item).__name__}s, which a packed "
                    "state cannot encode"
                )
            self.items.append(item)
        return number


def collision_odds(values: int) -> float:
    """Return an upper bound on the probability that two of `values` 128-bit digests collide."""
    return values * values / 2.0**129


DIRECTORY_BITS: Final = 22
STORE_BITS: Final = 14
NODE_BITS: Final = 18
CLIENT_BITS: Final = 16


class Fields:
    """The bit field of each part of a packed state.

    The bits from `top` upward hold the ID of the messages in flight, which has no upper bound.
    """

    def __init__(self, widths: Sequence[int]) -> None:
        self.widths = tuple(widths)
        shifts, shift = [], 0
        for width in self.widths:
            shifts.append(shift)
            shift += width
        self.shifts = tuple(shifts)
        self.masks = tuple(
            [(1 << width) - 1 << at for width, at in zip(self.widths, shifts, strict=True)]
        )
        self.top: Final = shift
        self.low: Final = (1 << shift) - 1

    def pack(self, parts: Iterable[int]) -> int:
        """Pack the IDs of a state's parts into one integer, with no messages in flight."""
        return sum([number << shift for number, shift in zip(parts, self.shifts, strict=True)])

    def unpack(self, state: int) -> tuple[int, ...]:
        """Return the IDs of a packed state's parts, without its messages."""
        return tuple(
            [(state & mask) >> shift for mask, shift in zip(self.masks, self.shifts, strict=True)]
        )

    def mask(self, places: Iterable[int]) -> int:
        """Return the bit mask of the parts at these positions."""
        return sum([self.masks[place] for place in places])


class UnderWay:
    """Interned multisets of messages: those in flight, and those that one step sends.

    `mask_of(message)` returns the mask of the state parts that the message's delivery depends on.
    Message IDs are shifted left by `top`, above the parts.
    """

    def __init__(self, top: int, mask_of: Callable[[int], int]) -> None:
        self.top = top
        self.mask_of = mask_of
        self.items: list[tuple[int, ...]] = [()]
        self._numbers: dict[tuple[int, ...], int] = {(): 0}
        self._others: dict[int, list[tuple[int, int, int]]] = {}
        self._grown: dict[tuple[int, int], int] = {}

    def number(self, messages: Iterable[int]) -> int:
        """Return the ID of this multiset of messages."""
        key = tuple(sorted(messages))
        number = self._numbers.setdefault(key, len(self.items))
        if number == len(self.items):
            self.items.append(key)
        return number

    def grown(self, these: int, more: int) -> int:
        """Return the change of a packed state when the set `sent` joins the set `current`."""
        key = (these, more)
        added = self._grown.get(key)
        if added is None:
            number = self.number((*self.items[these], *self.items[more]))
            added = self._grown[key] = number - these << self.top
        return added

    def each(self, these: int) -> list[tuple[int, int, int]]:
        """Return `(message ID << top, mask, ID of the remaining set)` per distinct message."""
        found = self._others.get(these)
        if found is None:
            found = self._others[these] = []
            messages = self.items[these]
            for at, number in enumerate(messages):
                if not at or messages[at - 1] != number:
                    others = self.number((*messages[:at], *messages[at + 1 :]))
                    found.append((number << self.top, self.mask_of(number), others))
        return found
