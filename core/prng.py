"""Chance from a given seed.

`random` keeps its state in the module; this is one integer of state, the same on every machine.
"""

from __future__ import annotations

from typing import Final

GAMMA: Final = 0x9E3779B97F4A7C15
_MASK: Final = (1 << 64) - 1


def splitmix64(number: int) -> int:
    """64 well-mixed bits of `number` (Steele, Lea, Flood: Fast splittable pseudorandom number
    generators, 2014).
    """
    z = (number + GAMMA) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


def below(seed: int, limit: int) -> tuple[int, int]:
    """`(next seed, a number in [0, limit))`; the bias of the multiplication is under limit /
    2**64.
    """
    return (seed + GAMMA) & _MASK, (splitmix64(seed) * limit) >> 64
