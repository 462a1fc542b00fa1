"""Branch-free Boolean operators for symbolic execution.

`a and b` evaluates the truth of `a`, which forks a symbolic executor's path. `a & b` yields a
single value, symbolic or concrete, so a whole condition needs one solver query. Constants that a
transition fixes are folded here without a query. They are recognized by `id`, because `a is True`
also forks when `a` is symbolic.
"""

from __future__ import annotations

from typing import Final

_TRUE: Final = id(True)
_FALSE: Final = id(False)


def negate(a: bool) -> bool:
    """Return `not a`, without branching on a symbolic value."""
    if id(a) == _TRUE:
        return False
    if id(a) == _FALSE:
        return True
    return a ^ True


def implies(a: bool, b: bool) -> bool:
    """Return `not a or b`, without branching on a symbolic value."""
    if id(a) == _TRUE:
        return b
    if id(a) == _FALSE or id(b) == _TRUE:
        return True
    if id(b) == _FALSE:
        return a ^ True
    return (a ^ True) | b


def all_of(*parts: bool) -> bool:
    """Return the conjunction of `parts`, without branching on a symbolic value."""
    result = True
    for part in parts:
        if id(part) == _FALSE:
            return False
        if id(part) != _TRUE:
            result = part if id(result) == _TRUE else result & part
    return result


def any_of(*parts: bool) -> bool:
    """Return the disjunction of `parts`, without branching on a symbolic value."""
    result = False
    for part in parts:
        if id(part) == _TRUE:
            return True
        if id(part) != _FALSE:
            result = part if id(result) == _FALSE else result | part
    return result


def at_most_one(*parts: bool) -> bool:
    """Return whether at most one of `parts` is true, without branching on a symbolic value."""
    exclusions = []
    for i, first in enumerate(parts):
        exclusions += [negate(all_of(first, second)) for second in parts[i + 1 :]]
    return all_of(*exclusions)
