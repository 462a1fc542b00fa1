"""Detect mutants by comparing the implementation with the TLA+ model.

In each small configuration, called a slice, the implementation must reach the same states as TLC
reaches in the model.
"""

from __future__ import annotations

import hashlib
import sys
from functools import cache
from pathlib import Path
from typing import Any

from pinfold.core.errors import InvariantViolation
from pinfold.verify.mutants.declaration import Mutant
from tests.mutants.kills import CRASH, ROOT, Kill, format_failure, identify_oracle_that_raised

BIND = ROOT / "specs" / "bind"
CACHE = ROOT / "build" / "mutants" / "tlc"
SLICES: dict[str, tuple[int, int, int, dict[str, int], int, int]] = {
    "tiny": (1, 1, 1, {"create": 1, "twist": 1}, 1, 1),
    "ends": (1, 1, 1, {"create": 1, "close": 1}, 1, 1),
    "late": (1, 1, 1, {"create": 1, "tell": 1, "hear": 1}, 0, 0),
    "returns": (1, 1, 1, {"create": 1, "lapse": 1, "register": 1}, 0, 0),
    "starts": (1, 1, 1, {"create": 1, "restart": 1}, 0, 0),
    "moves": (2, 1, 2, {"create": 1, "move": 1}, 0, 0),
}
"""The small configurations in which implementation and TLA+ model are compared.

Each has the `nodes`, `sessions`, `copies`, `budget`, `pins` and `touch` of a `ModelConfiguration`
in specs/bind/slices.py. Each can be explored within the time limit for one mutant.
"""
DRIVER = "slices"
ORACLE = "specs/pinfold.tla"


def import_tla_binding_modules() -> Any:
    """Import and return the modules of specs/bind, which is not a package."""
    if str(BIND) not in sys.path:
        sys.path.insert(0, str(BIND))
    import equality
    import slices
    import tlc
    import values

    return equality, slices, tlc, values


def make_tla_config(name: str) -> Any:
    _, slices, _, _ = import_tla_binding_modules()
    nodes, sessions, copies, budget, pins, touch = SLICES[name]
    return slices.ModelConfiguration(
        name, "of the kill matrix", nodes, sessions, copies, budget, pins, touch
    )


def list_tla_configs() -> list[str]:
    """Return the names of the TLA+ configurations, or an empty list if Java or TLC is missing."""
    _, _, tlc, _ = import_tla_binding_modules()
    try:
        tlc.find_java()
        tlc.find_tlc_jar()
    except tlc.MissingTool:
        return []
    return list(SLICES)


@cache
def get_tlc_state_cache_folder(name: str) -> Path:
    """Return the folder that caches the states that TLC reaches in one configuration.

    Its name includes a hash of the model. The hash is computed once, so that a whole run uses one
    version of the model.
    """
    model_slice = make_tla_config(name)
    text = (
        model_slice.format_tla_module()
        + model_slice.format_tlc_config()
        + "".join(path.read_text() for path in sorted((ROOT / "specs").glob("pinfold*.tla")))
    )
    return CACHE / f"{name}-{hashlib.sha256(text.encode()).hexdigest()[:12]}"


def cache_model_states() -> None:
    """Run TLC on each configuration whose states are not cached yet."""
    equality, _, tlc, _ = import_tla_binding_modules()
    for name in list_tla_configs():
        folder, model_slice = get_tlc_state_cache_folder(name), make_tla_config(name)
        if not (folder / "states.dump").exists():
            settings = model_slice.format_tlc_config("INVARIANT Safe", equality.ACTION_PROPERTIES)
            tlc.write_model_files(
                folder,
                **{f"{name}__tla": model_slice.format_tla_module(), f"{name}__cfg": settings},
            )
            tlc.run_tlc(folder, name, "-dump", "part")
            (folder / "part.dump").rename(folder / "states.dump")


def compare_with_tla_model(check_input: str, mutant: Mutant) -> Kill | None:
    equality, _, tlc, values = import_tla_binding_modules()
    states = values.StatePool()
    try:
        enumerated = equality.enumerate_implementation_states(make_tla_config(check_input), states)
    # If the implementation raises in a step that the model allows, the mutant is detected.
    except Exception as error:  # noqa: BLE001
        oracle = (
            identify_oracle_that_raised(error) if isinstance(error, InvariantViolation) else CRASH
        )
        return Kill("TLC", DRIVER, check_input, oracle, format_failure(error))
    reached = {
        equality.parse_model_state(states, text): None
        for text in tlc.read_state_dump(get_tlc_state_cache_folder(check_input) / "states.dump")
    }
    differences = [
        *enumerated.differences,
        *equality.describe_differences(states, "state", enumerated.states, reached),
    ]
    if not differences:
        return None
    return Kill("TLC", DRIVER, check_input, ORACLE, " ".join(differences[0].split())[:160])
