"""Temporary values for the core's constants, with which a small cluster reaches their limits."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from contextlib import ExitStack, contextmanager
from importlib import import_module
from typing import Any


@contextmanager
def replace_constants(constants: Mapping[str, Any]) -> Iterator[None]:
    """Set constants, which are named by their path below `pinfold.core`."""
    with ExitStack() as stack:
        for name, value in constants.items():
            path, _, constant = name.rpartition(".")
            module = import_module(f"pinfold.core.{path}")
            stack.callback(setattr, module, constant, getattr(module, constant))
            setattr(module, constant, value)
        yield
