"""Worlds that are generated from two features and a fault, and named `FIRST-SECOND-FAULT`.

The client starts both features, finishes both, and then reads the group that they share.
"""

from __future__ import annotations

import re
from functools import cache, reduce
from itertools import combinations, permutations
from typing import Any, Final

from pinfold.core.selection import MODEL_LABEL
from pinfold.verify.checker.features import (
    ANY_CALL,
    AWAY,
    FAULT_REFUSALS,
    FEATURES,
    FINAL_READ,
    GROUPS,
    KEY,
    LABEL,
    Feature,
)

NODE_SLOTS: Final = 4
COSTLY_FAULTS: Final = ("lapse", "crash_node")
"""The faults with the most states. The fast tier pairs each feature only with reads under them."""


@cache
def list_generated_names() -> tuple[str, ...]:
    """Return the name of every generated world."""
    return tuple(
        "-".join((*pair, fault)) for pair in permutations(FEATURES, 2) for fault in FAULT_REFUSALS
    )


@cache
def list_fast_generated_names() -> tuple[str, ...]:
    """Return a selection with every pair of features, and every feature under every fault."""
    names = [f"{first}-{second}-{AWAY}" for first, second in combinations(FEATURES, 2)]
    half = len(FEATURES) // 2
    early = list(FEATURES)[:half]
    late = list(FEATURES)[half:]
    for offset, fault in enumerate(FAULT_REFUSALS):
        if fault in COSTLY_FAULTS:
            names += [f"{first}-read-{fault}" for first in FEATURES if first != "read"]
        elif fault != AWAY:
            names += [
                f"{early[(index + offset) % half]}-{second}-{fault}"
                for index, second in enumerate(late)
            ]
    return tuple(names)


def generate_world(name: str) -> dict[str, Any]:
    """Return a generated world as the contents of a world file."""
    first_name, second_name, fault = name.split("-")
    first, second = FEATURES[first_name], FEATURES[second_name]
    places = {"g": "n1"} | first.groups | second.groups
    groups = [group for group in GROUPS if group in places]
    keys = {group: KEY | GROUPS[group] for group in groups}
    script = [
        *_resolve_refusals(first.start, fault),
        *_resolve_refusals(second.start, fault, first),
        *_resolve_refusals((*first.finish, *second.finish, FINAL_READ), fault, first, second),
    ]
    base: dict[str, Any] = {
        "about": f"The features {first_name} and {second_name} meet the fault {fault}.",
        "tier": "fast" if name in list_fast_generated_names() else "deep",
        "quick_exit": True,
        "ordered": True,
        "setup": [line for group in groups for line in _store_group(group, places[group])],
        "nodes": {"n1": {}, "n2": {}},
        "groups": {group: {"parent": keys[group].get("root", "")} for group in groups},
        "clients": {"a": script},
        "faults": {"lapse" if fault == AWAY else fault: 1},
        "fault_first": fault == AWAY,
        "overrides": {"key": f"evolve(it, **{keys}[it.prefix])"},
    }
    world = reduce(_merge_tables, (first.world, second.world), base)
    world["nodes"] = {node: {"dram": NODE_SLOTS} for node in world["nodes"]}
    world["overrides"] |= {
        group: {"request": MODEL_LABEL + LABEL}
        for group in groups
        if keys[group]["model"] == KEY["model"]
    }
    return world


def _store_group(group: str, place: str) -> list[str]:
    """Return the setup lines that store a group on a node or in a shared store."""
    node = place if place.startswith("n") else "n1"
    lines = [f"create {group} at {node} unpinned", f"write {group} whole"]
    return [*lines, *[f"move {group} to {place}"] * (place != node)] if place else []


def _merge_tables(base: dict[str, Any], added: dict[str, Any]) -> dict[str, Any]:
    return base | {
        key: _merge_tables(base.get(key, {}), value) if isinstance(value, dict) else value
        for key, value in added.items()
    }


def _resolve_refusals(lines: tuple[str, ...], fault: str, *started: Feature) -> list[str]:
    """Turn a feature's lines into a script, with the refusals that have a cause in this world."""
    caused = {reason: f" ?{reason}" for reason in FAULT_REFUSALS[fault].split()} | {
        reason: f" {reason}" for feature in started for reason in feature.causes.split()
    }
    return [
        re.sub(
            r" (\??)\?(\w+)",
            lambda match: caused.get(match[2], match[1] and f" ?{match[2]}"),
            line.replace("call ", "then call ").replace("-> ok", f"-> ok {ANY_CALL}"),
        )
        for line in lines
    ]
