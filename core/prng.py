"""A deterministic pseudorandom number generator.

Unlike `random`, which has global state, it uses one explicit integer of state, and gives the same
results on every host.
"""

from __future__ import annotations

from typing import Final

GAMMA: Final = 0x9E3779B97F4A7C15
_MASK: Final = (1 << 64) - 1


def splitmix64(number: int) -> int:
    """Hash `number` to 64 well-mixed bits with SplitMix64.

    See Steele, Lea and Flood, "Fast splittable pseudorandom number generators" (2014).
    """
    z = (number + GAMMA) & _MASK
    z = ((z ^ (z >> 30)) * 0xBF58476D1CE4E5B9) & _MASK
    z = ((z ^ (z >> 27)) * 0x94D049BB133111EB) & _MASK
    return z ^ (z >> 31)


def random_below(seed: int, limit: int) -> tuple[int, int]:
    """Return the next seed and a pseudorandom integer in [0, limit).

    Scaling by multiplication introduces a bias of less than limit / 2**64.
    """
    return (seed + GAMMA) & _MASK, (splitmix64(seed) * limit) >> 64
