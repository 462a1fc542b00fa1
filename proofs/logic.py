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


def no(a: bool) -> bool:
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


def every(*parts: bool) -> bool:
    """Return the conjunction of `parts`, without branching on a symbolic value."""
    whole = True
    for part in parts:
        if id(part) == _FALSE:
            return False
        if id(part) != _TRUE:
            whole = part if id(whole) == _TRUE else whole & part
    return whole


def some(*parts: bool) -> bool:
    """Return the disjunction of `parts`, without branching on a symbolic value."""
    whole = False
    for part in parts:
        if id(part) == _TRUE:
            return True
        if id(part) != _FALSE:
            whole = part if id(whole) == _FALSE else whole | part
    return whole


def one_of(*parts: bool) -> bool:
    """Return whether at most one of `parts` is true, without branching on a symbolic value."""
    clear = []
    for i, first in enumerate(parts):
        clear += [no(every(first, second)) for second in parts[i + 1 :]]
    return every(*clear)
