"""Distinct values under small numbers, so that a world state is a tuple of numbers.

A machine is deterministic. So what it does depends on its own state and the event alone, and has to
be computed once for each pair, however many states of the world that pair is part of. That is where
the explorer's speed comes from: the real machines run once per distinct (state, event), and the
world's states are combined from numbers.

Two values are the same if 128-bit blake2b digests of their canonical keys are. The odds that any
two of `n` different ones meet are below n**2 / 2**129 and printed with each verdict; a world state
itself is kept exactly, as the numbers of its parts.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from hashlib import blake2b
from typing import Final, Generic, TypeVar

from pinfold.core.errors import WorldError

T = TypeVar("T")


def digest_of(key: object) -> bytes:
    """The digest of a canonical key: nested tuples of int, str, bytes, bool and None, whose `repr`
    is unambiguous.
    """
    return blake2b(repr(key).encode(), digest_size=16).digest()


class PoolFull(WorldError):
    """A world has more distinct values of one kind than a packed state can encode."""


class Pool(Generic[T]):
    """Values in the order in which they were found, at most `2**bits` of them."""

    def __init__(self, bits: int = 32) -> None:
        self.bits = bits
        self.items: list[T] = []
        self._numbers: dict[bytes, int] = {}

    def __len__(self) -> int:
        return len(self.items)

    def find(self, digest: bytes) -> int | None:
        """The number of the value with this digest."""
        return self._numbers.get(digest)

    def put(self, digest: bytes, item: T) -> int:
        """The number of the value with this digest; `item` becomes it if there is none yet."""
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
    """An upper bound of the odds that two of so many different values have the same 128-bit
    digest.
    """
    return values * values / 2.0**129


DIRECTORY_BITS: Final = 22
STORE_BITS: Final = 14
NODE_BITS: Final = 18
CLIENT_BITS: Final = 16


class Fields:
    """Where each part stands.

    `top`: from where on the number of the messages under way stands, which has no bound.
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
        """The number of these parts, with nothing under way."""
        return sum([number << shift for number, shift in zip(parts, self.shifts, strict=True)])

    def unpack(self, state: int) -> tuple[int, ...]:
        """The parts of a state, without its messages."""
        return tuple(
            [(state & mask) >> shift for mask, shift in zip(self.masks, self.shifts, strict=True)]
        )

    def mask(self, places: Iterable[int]) -> int:
        """The mask of some parts."""
        return sum([self.masks[place] for place in places])


class UnderWay:
    """Numbers of sorted tuples of messages: those that are under way, and those that are sent
    together.

    `mask_of(message)`: which parts of a state it meets. Numbers of messages stand at `top`, in
    front of the parts.
    """

    def __init__(self, top: int, mask_of: Callable[[int], int]) -> None:
        self.top = top
        self.mask_of = mask_of
        self.items: list[tuple[int, ...]] = [()]
        self._numbers: dict[tuple[int, ...], int] = {(): 0}
        self._others: dict[int, list[tuple[int, int, int]]] = {}
        self._grown: dict[tuple[int, int], int] = {}

    def number(self, messages: Iterable[int]) -> int:
        """The number of these messages together."""
        key = tuple(sorted(messages))
        number = self._numbers.setdefault(key, len(self.items))
        if number == len(self.items):
            self.items.append(key)
        return number

    def grown(self, these: int, more: int) -> int:
        """What is added to a state with these messages under way when more are sent."""
        key = (these, more)
        added = self._grown.get(key)
        if added is None:
            number = self.number((*self.items[these], *self.items[more]))
            added = self._grown[key] = number - these << self.top
        return added

    def each(self, these: int) -> list[tuple[int, int, int]]:
        """`(message at `top`, mask of what it meets, number of the others)` of each different
        message.
        """
        found = self._others.get(these)
        if found is None:
            found = self._others[these] = []
            messages = self.items[these]
            for at, number in enumerate(messages):
                if not at or messages[at - 1] != number:
                    others = self.number((*messages[:at], *messages[at + 1 :]))
                    found.append((number << self.top, self.mask_of(number), others))
        return found
