"""Finds the attributes of a model's modules that its configuration does not explain.

A program can assign a norm's epsilon or a layer's window. That changes the KV, but neither a weight
nor the configuration.
"""

from __future__ import annotations

from copy import deepcopy
from functools import partial
from types import BuiltinFunctionType, FunctionType
from typing import Any, Final

import torch

from pinfold.engines.transformers.models import Uncacheable

NEUTRAL: Final = frozenset({"training", "name_or_path", "gradient_checkpointing", "rope_deltas"})
"""Attributes that do not affect the KV of a call that is cached."""
SCALARS: Final = (bool, int, float, str, type(None), torch.dtype)

Attributes = dict[str, dict[str, object]]
"""Plain values, by the name of the module and of the attribute."""


def read_default_attributes(model: Any) -> Attributes:
    """Return the attributes of a new model of this class and configuration, without weights."""
    try:
        # Some constructors draw random numbers, which would change the caller's samples.
        with torch.random.fork_rng(devices=[]), torch.device("meta"):
            return _read_attributes(type(model)(deepcopy(model.config)))
    except Exception as error:
        raise Uncacheable(f"the model's configuration does not describe it: {error!r}") from error


def find_edited_attributes(model: Any, defaults: Attributes) -> dict[str, object]:
    """Return the attributes that differ from `defaults`, and all those of added modules."""
    edited = {}
    for path, attributes in _read_attributes(model).items():
        default = defaults.get(path, {})
        is_added = default.get("class") != attributes["class"]
        for name, value in attributes.items():
            # An attribute that the constructor does not set is a note of a loader or a trainer,
            # unless it takes the place of a submodule, as a function can.
            replaces_module = f"{path}.{name}".removeprefix(".") in defaults
            if is_added or replaces_module or default.get(name, value) != value:
                edited[f"{path}.{name}"] = value
    return edited


def _read_attributes(model: Any) -> Attributes:
    modules: Attributes = {}
    for path, module in model.named_modules(remove_duplicate=False):
        modules[path] = {
            name: _describe_value(value)
            for name, value in vars(module).copy().items()
            if not name.startswith("_") and name not in NEUTRAL
        }
        modules[path]["class"] = type(module).__name__
    return modules


def _describe_value(value: object) -> object:
    if isinstance(value, SCALARS):
        return value
    if isinstance(value, list | tuple):
        return list(map(_describe_value, value))
    # A wrapper, as accelerate makes for `forward`, is bound to its module.
    if isinstance(value, partial) and not hasattr(value, "__wrapped__"):
        return _describe_value([value.func, value.args, sorted(value.keywords.items())])
    if isinstance(value, FunctionType | BuiltinFunctionType):
        return value.__name__
    return type(value).__name__
