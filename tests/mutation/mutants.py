"""A mutant, as the complete source of the module that it changes."""

from __future__ import annotations

from attrs import frozen


@frozen
class Mutant:
    """`module` with one change. `function` is the outermost enclosing function, as `Class.name`."""

    module: str
    function: str
    source: str
    key: str
