"""The failure model's table has a row for each event that `make alerts` causes."""

import inspect
import re

from pinfold.testing import ChaosCluster
from pinfold.testing.chaos.cluster import RESOURCES
from pinfold.workloads.soak import fault_soak
from tests.alerts import faults
from tests.alerts.faults import EVENTS, ROUTINE_WORK
from tests.alerts.health_checks import read_table


def test_table_has_exactly_the_events_that_are_run():
    assert sorted(read_table()) == sorted(EVENTS)


def test_each_fault_of_the_chaos_kit_has_a_row():
    kinds = {"kill", "pause"} | {
        name
        for name, method in vars(ChaosCluster).items()
        if inspect.isfunction(method) and not name.startswith("_")
        if method.__annotations__.get("return") == "InjectedFault"
    }
    sources = "".join(map(inspect.getsource, (faults, fault_soak)))
    assert len(kinds) > 8
    assert {name for name in kinds if not re.search(rf"[cC]luster\.{name}\b", sources)} == set()
    assert all(f'"n1", "{resource}"' in sources for resource in RESOURCES)


def test_routine_work_leaves_every_check_green():
    for name in ROUTINE_WORK:
        row = read_table()[name]
        assert (row.status.word, row.doctor.word) == ("passes", "passes")
        assert not row.unready | row.alerts
