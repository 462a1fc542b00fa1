"""Servers run with Python's cycle collector off, so their loops must not create reference
cycles.
"""

from __future__ import annotations

import gc
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.core.driver import Driver
from pinfold.core.ids import Peer
from pinfold.loops.logs import make_log
from pinfold.processes.serving import run_server
from pinfold.transport.zmq import ClientWire, ServerWire
from pinfold.verify.simulator.process import SimProcess
from pinfold.verify.simulator.run import PROFILES, Run, build_action_table_for_profile
from tests.support.measuring import capture_reference_cycles
from tests.support.simulated_runs import generate_steps, run_steps
from tests.support.zmq_harness import make_guard_released_response, make_node_stat_request

pytestmark = pytest.mark.own_process


def exclude_objects_reachable_from_roots(objects: list[Any], roots: tuple[type, ...]) -> list[Any]:
    """Return the objects in `found` that no instance of `roots` can reach.

    The simulator's dead processes form cycles of their own, which do not count.
    """
    unreached = {id(item): item for item in objects}
    pending = [item for item in objects if isinstance(item, roots)]
    while pending:
        item = pending.pop()
        if unreached.pop(id(item), None) is not None:
            pending += gc.get_referents(item)
    return list(unreached.values())


@pytest.mark.parametrize("profile", ["calm", "storm"])
def test_directory_node_and_client_loops_create_no_cycles(profile: str) -> None:
    with capture_reference_cycles() as found:
        run = run_steps(
            1, generate_steps(1, 100, build_action_table_for_profile(1, PROFILES[profile]))
        )
    assert isinstance(run, Run)
    assert exclude_objects_reachable_from_roots(found, (SimProcess,)) == []


def test_injected_reference_cycle_is_detected(monkeypatch: pytest.MonkeyPatch) -> None:
    flush: Callable[[Driver], None] = Driver.flush

    def flush_with_cycle(driver: Driver) -> None:
        cycle: list[Any] = []
        cycle.append(cycle)
        flush(driver)

    monkeypatch.setattr(Driver, "flush", flush_with_cycle)
    with capture_reference_cycles() as found:
        run_steps(1, generate_steps(1, 5, build_action_table_for_profile(1, PROFILES["calm"])))
    assert exclude_objects_reachable_from_roots(found, (SimProcess,))


def test_transport_creates_no_reference_cycles() -> None:
    with (
        ServerWire() as server,
        ClientWire("client/x") as client,
        capture_reference_cycles() as found,
    ):
        for number in range(50):
            client.send(server.address, make_node_stat_request(number))
            answered = False
            while not answered:
                for source, _ in server.poll(1):
                    server.send(Peer(source), make_guard_released_response(number))
                answered = bool(client.poll(1))
    assert found == []


def test_server_runs_with_garbage_collection_disabled() -> None:
    assert run_server(make_log("test"), lambda: int(gc.isenabled())) == 0
