"""Hypothesis strategies derived from types, which cover new messages and records automatically."""

from collections.abc import Callable, Sequence
from enum import IntEnum
from types import UnionType
from typing import Any, Union, get_args, get_origin, get_type_hints

from hypothesis import strategies as st

from pinfold.core.plain import INT_MAX, serialized_fields


def make_strategy_for_type(
    hint: Any, list_preferred_values: Callable[[Any], Sequence[Any]] = lambda _: ()
) -> st.SearchStrategy[Any]:
    """Return a Hypothesis strategy for values of type `hint`, without payload buffers.

    `meaningful(type)` returns values that matter to the test. These are drawn more often than
    others.
    """
    found = list_preferred_values(hint)
    value = _derive_strategy(hint, list_preferred_values)
    return st.one_of(st.sampled_from(found), st.sampled_from(found), value) if found else value


def _derive_strategy(
    hint: Any, list_preferred_values: Callable[[Any], Sequence[Any]]
) -> st.SearchStrategy[Any]:
    while hasattr(hint, "__supertype__"):
        hint = hint.__supertype__
    plain: dict[Any, st.SearchStrategy[Any]] = {
        int: st.integers(-INT_MAX, INT_MAX),
        str: st.text(max_size=8),
        bytes: st.binary(max_size=20),
        bool: st.booleans(),
        float: st.floats(allow_nan=False),
        type(None): st.none(),
    }
    if hint in plain:
        return plain[hint]
    if get_origin(hint) in (Union, UnionType):
        return st.one_of(
            [make_strategy_for_type(member, list_preferred_values) for member in get_args(hint)]
        )
    if isinstance(hint, type) and issubclass(hint, IntEnum):
        return st.sampled_from(list(hint))
    if isinstance(hint, type) and issubclass(hint, tuple):
        return st.builds(
            hint,
            *[
                make_strategy_for_type(part, list_preferred_values)
                for part in get_type_hints(hint).values()
            ],
        )
    if get_origin(hint) is tuple:
        parts = get_args(hint)
        if parts[1:] == (...,):
            return st.lists(
                make_strategy_for_type(parts[0], list_preferred_values), max_size=3
            ).map(tuple)
        return st.tuples(*[make_strategy_for_type(part, list_preferred_values) for part in parts])
    fields = {
        name.lstrip("_"): make_strategy_for_type(part, list_preferred_values)
        for name, part in serialized_fields(hint)
    }
    return st.builds(hint, **fields)
