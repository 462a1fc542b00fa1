"""Finds the contexts that change what torch computes, and that a model's identity would miss."""

from __future__ import annotations

from typing import Any, Final

import torch
from torch.overrides import _get_current_function_mode_stack
from torch.utils._python_dispatch import _get_current_dispatch_mode_stack

OWN_MODES: Final = ("torch.", "transformers.", "pinfold.")
"""Their modes choose a default device, count operations or save memory."""


def find_foreign_mode() -> str:
    """Return the name of a program's active `TorchFunctionMode` or `TorchDispatchMode`, or ""."""
    function_modes: Any = _get_current_function_mode_stack
    kinds = map(type, [*function_modes(), *_get_current_dispatch_mode_stack()])
    return next((each.__name__ for each in kinds if not each.__module__.startswith(OWN_MODES)), "")


def has_autocast_decorator(model: Any) -> bool:
    """Return whether autocast begins inside the model, where the identity cannot read it."""
    modules = list(model.modules())
    for name in ("forward", "generate"):
        if any(_list_autocasts(vars(each)[name]) for each in modules if name in vars(each)):
            return True
        # transformers itself turns autocast off for some layers.
        for kind in set(map(type, modules)):
            if any(each._enabled for each in _list_autocasts(getattr(kind, name, None))):
                return True
    return False


def _list_autocasts(function: Any) -> list[Any]:
    """Return the contexts in the chain of a function's decorators."""
    found = []
    while function is not None:
        if getattr(function, "__globals__", {}).get("__name__") == torch.autocast.__module__:
            values = [cell.cell_contents for cell in function.__closure__ or ()]
            found += [each for each in values if isinstance(each, torch.autocast)]
        function = getattr(function, "__wrapped__", None)
    return found
