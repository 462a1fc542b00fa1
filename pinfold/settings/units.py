"""Parsing and formatting of durations and sizes.

Kubernetes, Go and everyday spellings are accepted: `1h30m`, `5 min`, `4Gi`, `3.84TB`, `129e6`. A
duration is an `int` of milliseconds and a size an `int` of bytes. Letter case does not matter.
"""

from __future__ import annotations

import re
from collections.abc import Collection
from fractions import Fraction
from typing import Final

DURATIONS: Final[dict[str, int]] = {
    "ms": 1,
    "s": 1_000,
    "m": 60_000,
    "h": 3_600_000,
    "d": 86_400_000,
}
"""Milliseconds per duration unit."""

SIZES: Final[dict[str, int]] = {
    "B": 1,
    "kB": 10**3,
    "MB": 10**6,
    "GB": 10**9,
    "TB": 10**12,
    "PB": 10**15,
    "EB": 10**18,
    "KiB": 2**10,
    "MiB": 2**20,
    "GiB": 2**30,
    "TiB": 2**40,
    "PiB": 2**50,
    "EiB": 2**60,
}
"""Bytes per size unit."""

DURATION_HINT: Final = 'a duration such as "200ms", "1s" or "5m"'
SIZE_HINT: Final = 'a size such as "4KiB", "64MiB" or "1GB"'

BARE_BYTES_MIN: Final = 10**6
"""The smallest size that may be written without a unit. It then means bytes, as in Kubernetes.

Smaller numbers without a unit are refused, because a user who writes `64` probably means 64 GiB.
"""

_TERM: Final = re.compile(r"(\d+(?:_\d+)*(?:\.\d*)?|\.\d+)(e[+-]?\d\d?)?\s*([a-zµμ]*)\s*")
_BYTES_PER_UNIT: Final = {
    name: size for unit, size in SIZES.items() for name in (unit.lower(), unit.lower()[:-1])
} | {"bytes": 1}
_DURATION_ALIASES: Final = {
    "msec": "ms",
    "sec": "s",
    "second": "s",
    "min": "m",
    "minute": "m",
    "hr": "h",
    "hour": "h",
    "day": "d",
}
_MS_PER_UNIT: Final[dict[str, int | Fraction]] = {
    **DURATIONS,
    **{
        name + plural: DURATIONS[unit]
        for name, unit in _DURATION_ALIASES.items()
        for plural in ("", "s")
    },
    **dict.fromkeys(("us", "µs", "μs"), Fraction(1, 10**3)),
    "ns": Fraction(1, 10**6),
    "": 0,
}


class ParseError(ValueError):
    """A value cannot be parsed.

    `cause` holds only the reason, for callers that write their own message.
    """

    def __init__(self, text: str, expected: str, cause: str = "") -> None:
        self.cause = cause and f": {cause}"
        super().__init__(f"{text[:80]!r} is not {expected}{self.cause}")


def _split_numbers_and_units(
    text: str, units: Collection[str], hint: str
) -> list[tuple[Fraction, str]]:
    normalized = text.strip().lower().removeprefix("+")
    if "," in normalized:
        raise ParseError(
            text, hint, "a comma is ambiguous; use a decimal point and no thousands separator"
        )
    if not 0 < len(normalized) <= 64 or _TERM.sub("", normalized):
        raise ParseError(text, hint)
    terms = [
        (Fraction(number + exponent), unit) for number, exponent, unit in _TERM.findall(normalized)
    ]
    for _, unit in terms:
        if unit not in units:
            raise ParseError(text, hint, f"unknown unit {unit!r}")
    return terms


def parse_duration_ms(text: str) -> int:
    """Parse a duration into milliseconds. Raises ValueError with a user-facing message."""
    terms = _split_numbers_and_units(text, _MS_PER_UNIT, DURATION_HINT)
    if any(not unit and (number or len(terms) > 1) for number, unit in terms):
        raise ParseError(text, DURATION_HINT, "the unit is missing")
    if re.search(r"[\d.][eE]", text):
        raise ParseError(text, DURATION_HINT, "a duration has no exponent")
    ms = sum(number * _MS_PER_UNIT[unit] for number, unit in terms)
    if ms % 1 or ms > 2**53:
        raise ParseError(
            text,
            DURATION_HINT,
            "it is not a whole number of milliseconds" if ms % 1 else "it is too long",
        )
    return int(ms)


def parse_size_bytes(text: str) -> int:
    """Parse a size into bytes, rounding down.

    `G` and `GB` are 10^9, `Gi` and `GiB` 2^30. Raises ValueError with a user-facing message.
    """
    (number, unit), *extra_terms = _split_numbers_and_units(text, _BYTES_PER_UNIT, SIZE_HINT)
    size = number * _BYTES_PER_UNIT[unit]
    if extra_terms or size >= 2**63:
        raise ParseError(
            text, SIZE_HINT, "it has more than one number" if extra_terms else "it is too large"
        )
    if not unit and 0 < size < BARE_BYTES_MIN:
        raise ParseError(text, SIZE_HINT, "the unit is missing")
    if size % 1 and (size < 1 or _BYTES_PER_UNIT[unit] == 1):
        raise ParseError(text, SIZE_HINT, "it is not a whole number of bytes")
    return int(size)


def parse_rate(text: str) -> int:
    """Parse a size with an optional `/s` into bytes per second. Raises ValueError."""
    amount = re.sub(r"(?i)\s*(/\s*s(ec)?|ps)$", "", text.strip())
    if re.search("[KMGTkmgt]b$", amount):
        raise ParseError(
            text, "a rate such as 200MiB/s", "a lowercase b usually means bits; write B for bytes"
        )
    return parse_size_bytes(amount)


def format_duration(ms: int) -> str:
    """Format a duration in the largest unit that divides it: `1500ms` for 1500, `1m` for 60000."""
    for unit in ("d", "h", "m", "s"):
        if ms and ms % DURATIONS[unit] == 0:
            return f"{ms // DURATIONS[unit]}{unit}"
    return f"{ms}ms"


def format_rounded_size(size: float) -> str:
    """Format a size rounded for display: `32.7MiB` for 34254848."""
    for unit in ("B", "KiB", "MiB", "GiB", "TiB"):
        if size < 1_024:
            return f"{size:.1f}{unit}".replace(".0", "")
        size /= 1_024
    return f"{size:.1f}PiB"


def format_rounded_time(us: float) -> str:
    """Format microseconds rounded for display: `1.23ms` for 1234."""
    for unit, size in (("us", 1_000), ("ms", 1_000)):
        if us < size:
            return f"{us:.3g}{unit}"
        us /= size
    return f"{us:.3g}s"


def format_size(size: int) -> str:
    """Format a size in the largest binary unit that divides it: `4KiB` for 4096, `1000B` for
    1000.
    """
    for unit in ("EiB", "PiB", "TiB", "GiB", "MiB", "KiB"):
        if size and size % SIZES[unit] == 0:
            return f"{size // SIZES[unit]}{unit}"
    return f"{size}B"


def format_count(count: int, singular: str, plural: str = "") -> str:
    """Return a number with its noun, as in `1 group`. By default, the plural adds an s."""
    return f"{count} {singular if count == 1 else plural or f'{singular}s'}"
