"""Worlds that are generated from two features and a fault, and named `FIRST-SECOND-FAULT`.

The client starts both features, finishes both, and then reads the group that they share.
A sequence, `FIRST-SECOND-THIRD-FAULT`, does the same with three conditions and recoveries.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from functools import cache, reduce
from itertools import combinations, permutations, product
from typing import Any, Final

from pinfold.core.selection import MODEL_LABEL
from pinfold.verify.checker.features import (
    ANY_CALL,
    AWAY,
    CONDITIONS,
    FAULT_REFUSALS,
    FEATURES,
    FINAL_READ,
    GROUPS,
    KEY,
    LABEL,
    NO_FAULT,
    RECOVERIES,
    Feature,
)

NODE_SLOTS: Final = 4
COSTLY_FAULTS: Final = ("lapse", "crash_node")
"""The faults with the most states. The fast tier pairs each feature only with reads under them."""
NODE_FAULTS: Final = (AWAY, *COSTLY_FAULTS)


@cache
def list_generated_names() -> tuple[str, ...]:
    """Return the name of every generated world."""
    pairs = product(permutations(FEATURES, 2), FAULT_REFUSALS)
    sequences = product(permutations(CONDITIONS | RECOVERIES, 3), (NO_FAULT, *FAULT_REFUSALS))
    return tuple("-".join((*features, fault)) for features, fault in (*pairs, *sequences))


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
    return (*names, *_list_fast_sequences())


def _list_fast_sequences() -> list[str]:
    """Return each recovery after any two conditions, and any two recoveries after a run."""
    sequences = [(*pair, last) for pair in combinations(CONDITIONS, 2) for last in RECOVERIES]
    sequences += [("run", *pair) for pair in permutations(RECOVERIES, 2)]
    return ["-".join((*sequence, NO_FAULT)) for sequence in sequences]


def generate_world(name: str) -> dict[str, Any]:
    """Return a generated world as the contents of a world file."""
    *names, fault = name.split("-")
    features = [(FEATURES | CONDITIONS | RECOVERIES)[each] for each in names]
    places = {"g": "n1"}
    script = []
    ending: list[str] = []
    for index, feature in enumerate(features):
        places |= feature.groups
        start = _resolve_refusals(feature.start, fault, *features[:index])
        if feature.needs_node_loss and fault not in NODE_FAULTS:
            start = _declare_intended(start, feature.needs_node_loss)
        script += start
        # A feature that is meant to be refused has nothing to finish.
        may_not_start = any(" !" in line for line in start)
        ending += _declare_intended(feature.finish, "skipped") if may_not_start else feature.finish
    script += _resolve_refusals((*ending, FINAL_READ), fault, *features)
    groups = [group for group in GROUPS if group in places]
    keys = {group: KEY | GROUPS[group] for group in groups}
    cause = "each other" if fault == NO_FAULT else f"the fault {fault}"
    budget = "lapse" if fault == AWAY else fault
    base: dict[str, Any] = {
        "about": f"The features {' and '.join(names)} meet {cause}.",
        "tier": "fast" if name in list_fast_generated_names() else "deep",
        "quick_exit": True,
        "ordered": True,
        "setup": [line for group in groups for line in _store_group(group, places[group])],
        "nodes": {"n1": {}, "n2": {}},
        "groups": {group: {"parent": keys[group].get("root", "")} for group in groups},
        "clients": {"a": script},
        "faults": {} if fault == NO_FAULT else {budget: 1},
        "fault_first": fault == AWAY,
        "overrides": {"key": f"evolve(it, **{keys}[it.prefix])"},
    }
    world = reduce(_merge_tables, [feature.world for feature in features], base)
    world["nodes"] = {node: {"dram": NODE_SLOTS} | tiers for node, tiers in world["nodes"].items()}
    world["overrides"] |= {
        group: {"request": MODEL_LABEL + LABEL}
        for group in groups
        if keys[group]["model"] == KEY["model"]
    }
    return world


def _declare_intended(lines: Iterable[str], outcome: str) -> list[str]:
    return [line.replace("-> ok", f"-> ok !{outcome}") for line in lines]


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
    outcomes = [f"?{reason}" for reason in FAULT_REFUSALS.get(fault, "").split()]
    outcomes += [outcome for feature in started for outcome in feature.causes.split()]
    # The last one wins: an intended refusal, or else one that needs no fault.
    outcomes.sort(key=lambda outcome: (outcome.startswith("!"), not outcome.startswith("?")))
    caused = {outcome.lstrip("?!"): f" {outcome}" for outcome in outcomes}

    def resolve(match: re.Match[str]) -> str:
        prefix, reason = match.groups()
        outcome = caused.get(reason, "")
        if prefix == "!":
            needs_no_fault = outcome and "?" not in outcome
            return f" !{reason}" if needs_no_fault else outcome
        return outcome or (prefix and f" ?{reason}")

    script = [line.replace("call ", "then call ") for line in lines]
    script = [line.replace("-> ok", f"-> ok {ANY_CALL}") for line in script]
    return [re.sub(r" ([?!]?)\?(\w+)", resolve, line) for line in script]
