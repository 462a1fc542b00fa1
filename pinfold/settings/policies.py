"""The custom eviction and placement policies that settings name as `module:function`.

Only a process that configures a directory imports them. Each is called once on an example, because
a wrong one would otherwise stop the directory when the cache first fills.
"""

from __future__ import annotations

import pkgutil
import re
from collections.abc import Callable
from typing import Any, Final

from pinfold.core.directory.policy.policies import (
    PLACEMENTS,
    POLICIES,
    Candidate,
    CandidateNode,
    Placement,
    Policy,
    Weights,
)
from pinfold.core.ids import GroupId, NodeName
from pinfold.settings.errors import ConfigError

FUNCTION_FORM: Final = "MODULE:FUNCTION"


def is_function_name(name: str) -> bool:
    return re.fullmatch(r"\w+(\.\w+)*:\w+(\.\w+)*", name) is not None


def load_eviction_policy(name: str, setting: str = "directory.eviction") -> Policy:
    """Return a policy, and add it to `POLICIES` if it is new. Raises ConfigError."""
    return _load_policy(setting, name, POLICIES, _try_eviction_policy)


def load_placement_policy(name: str) -> Placement:
    """Return a policy, and add it to `PLACEMENTS` if it is new. Raises ConfigError."""
    return _load_policy("directory.placement", name, PLACEMENTS, _try_placement_policy)


def _load_policy(
    setting: str, name: str, registry: dict[str, Any], try_out: Callable[[Any], None]
) -> Callable[..., Any]:
    if name not in registry:
        if not is_function_name(name):
            choices = ", ".join([*registry, FUNCTION_FORM])
            raise ConfigError(f"{setting} must be one of {choices}, not {name!r}")
        try:
            policy = pkgutil.resolve_name(name)
        except Exception as error:  # an import runs the user's code
            raise ConfigError(f"{setting} = {name}: cannot import it: {error!r}") from error
        try:
            try_out(policy)
        except Exception as error:
            raise ConfigError(f"{setting} = {name}: it fails on an example: {error!r}") from error
        registry[name] = policy
    loaded: Callable[..., Any] = registry[name]
    return loaded


def _try_eviction_policy(policy: Callable[..., object]) -> None:
    group = Candidate(GroupId(bytes(16)), size=1, last_touch=1, last_access_ms=1, accesses=1)
    score = policy(group, 2, Weights())
    if not isinstance(score, tuple | list | int | float):
        raise TypeError(f"expected a score, such as a tuple of integers, got {score!r}")


def _try_placement_policy(policy: Callable[..., object]) -> None:
    views = [CandidateNode(NodeName(name), capacity=100, used=10) for name in ("n1", "n2")]
    chosen = policy(list(views), 1, ())
    if chosen not in views:
        raise TypeError(f"expected one of the views, got {chosen!r}")
