"""Servers run with Python's cycle collector off, so their loops must not create reference
cycles.
"""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import pytest

from pinfold.core.driver import Driver
from pinfold.core.ids import Peer
from pinfold.loops.logs import make_log
from pinfold.processes.serving import run_server
from pinfold.transport.zmq import ClientWire, ServerWire
from pinfold.verify.simulator.process import SimProcess
from pinfold.verify.simulator.run import (
    PROFILES,
    Run,
    build_profile_table,
    generate_steps,
    run_steps,
)
from tests.support.zmq_harness import let_go, stat


@contextmanager
def cycles() -> Iterator[list[Any]]:
    """Yield a list that is filled, on exit, with the objects that only the collector could free."""
    found: list[Any] = []
    gc.collect()
    was_on = gc.isenabled()
    gc.disable()
    try:
        yield found
        gc.set_debug(gc.DEBUG_SAVEALL)
        gc.collect()
        found += gc.garbage
    finally:
        gc.set_debug(0)
        gc.garbage.clear()
        if was_on:
            gc.enable()


def beyond(found: list[Any], roots: tuple[type, ...]) -> list[Any]:
    """Return the objects in `found` that no instance of `roots` can reach.

    The simulator's dead processes form cycles of their own, which do not count.
    """
    left = {id(one): one for one in found}
    look = [one for one in found if isinstance(one, roots)]
    while look:
        one = look.pop()
        if left.pop(id(one), None) is not None:
            look += gc.get_referents(one)
    return list(left.values())


@pytest.mark.parametrize("profile", ["calm", "storm"])
def test_the_loops_of_directory_node_and_client_make_no_cycles(profile: str) -> None:
    with cycles() as found:
        run = run_steps(1, generate_steps(1, 100, build_profile_table(1, PROFILES[profile])))
    assert isinstance(run, Run)
    assert beyond(found, (SimProcess,)) == []


def test_a_cycle_in_a_loop_is_seen(monkeypatch: pytest.MonkeyPatch) -> None:
    flush: Callable[[Driver], None] = Driver.flush

    def tied(driver: Driver) -> None:
        knot: list[Any] = []
        knot.append(knot)
        flush(driver)

    monkeypatch.setattr(Driver, "flush", tied)
    with cycles() as found:
        run_steps(1, generate_steps(1, 5, build_profile_table(1, PROFILES["calm"])))
    assert beyond(found, (SimProcess,))


def test_the_wire_makes_no_cycles() -> None:
    with ServerWire() as server, ClientWire("client/x") as client, cycles() as found:
        for number in range(50):
            client.send(server.address, stat(number))
            answered = False
            while not answered:
                for source, _ in server.poll(1):
                    server.send(Peer(source), let_go(number))
                answered = bool(client.poll(1))
    assert found == []


def test_a_process_serves_without_the_collector() -> None:
    was_on = gc.isenabled()
    try:
        assert run_server(make_log("test"), lambda: int(gc.isenabled())) == 0
    finally:
        gc.unfreeze()
        if was_on:
            gc.enable()
