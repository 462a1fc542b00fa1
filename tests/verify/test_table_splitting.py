"""A world and some swarm seeds run the state machines on split tables."""

import pytest

from pinfold.core.directory import Directory
from pinfold.core.node import Node
from pinfold.core.split_tables import LinkedTable, SplitTable
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.simulator import format_failure, simulate
from pinfold.verify.simulator.run import PROFILES
from pinfold.verify.simulator.swarm import SPLIT_TABLES

TABLES = {
    Directory: {
        "groups": lambda state: [state.groups],
        "copies_at": lambda state: state.copies_at.values(),
    },
    Node: {"copies": lambda state: [state.copies], "lru": lambda state: state.lru.values()},
}
ALL_TABLES = {name for tables in TABLES.values() for name in tables}


@pytest.fixture
def split(monkeypatch):
    """Return the names of the tables that were already split when some step began."""
    names = set()

    def watch(kind):
        step = kind.step

        def record_and_step(machine, event, now):
            for name, list_tables in TABLES[kind].items():
                if {SplitTable, LinkedTable} & set(map(type, list_tables(machine.state))):
                    names.add(name)
            return step(machine, event, now)

        monkeypatch.setattr(kind, "step", record_and_step)

    for kind in TABLES:
        watch(kind)
    return names


def test_world_splits_the_tables(split):
    assert check_world(load_world("split_tables")).outcome == "FINE"
    assert split == ALL_TABLES


def test_some_swarm_seeds_split_the_tables(split):
    seeds = [
        seed
        for seed in range(60, 130)
        if SPLIT_TABLES.items() <= PROFILES["swarm"].make_shape(seed).settings["constants"].items()
    ]
    assert 2 < len(seeds) < 20
    for seed in seeds:
        outcome = simulate(seed, steps=40, profile="swarm")
        assert outcome.verdict == "fine", "\n".join(format_failure(outcome))
        if split == ALL_TABLES:
            break
    assert split == ALL_TABLES
