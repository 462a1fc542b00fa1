"""The call model (pinfold/verify/simulator/calls) under Hypothesis, and against real processes."""

from contextlib import ExitStack, closing, nullcontext, suppress

import pytest
from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, rule

from benchmarks.clusters import RemoteClientWire
from pinfold import CallFailed, Connection, connect
from pinfold.core.client.rpc import STREAMED_BYTES_MIN
from pinfold.core.errors import InvariantViolation
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.verify.simulator.calls import expiry, prompts, puts, queries, steps
from pinfold.verify.simulator.calls.callers import Callers
from pinfold.verify.simulator.calls.execution import (
    check_execution,
    check_runs_keep_as_much,
    draw_script,
    start_callers,
)
from pinfold.verify.simulator.calls.model import CallModel, Entry, Fault, Value
from pinfold.verify.simulator.calls.prompts import NODES, draw_key
from pinfold.verify.simulator.config import Rng
from tests.support.awaiting import connect_awaiting
from tests.support.waiting import wait_until

DICE = st.integers(0, 2**32)
STEPS = st.sampled_from([step for step, weight in steps.WEIGHTS.items() for _ in range(weight)])


class CallMachine(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.stack = ExitStack()

    @initialize(seed=DICE)
    def start(self, seed):
        self.callers = self.stack.enter_context(start_callers(seed))

    @rule(step=STEPS, dice=DICE)
    def take_step(self, step, dice):
        with self.stack:  # a failure skips the final audit, which would hide it
            steps.run_step(self.callers, step, dice)
            self.stack = self.stack.pop_all()

    def teardown(self):
        self.stack.close()


TestCalls = CallMachine.TestCase
TestCalls.settings = settings(max_examples=settings().max_examples // 5, stateful_step_count=30)


@pytest.mark.nightly
@pytest.mark.parametrize("first", range(0, 500, 100))
def test_seeded_executions(first):
    for seed in range(first, first + 100):
        check_execution(seed)


def drop_priority(store, cache, *arguments, **options):
    return store(cache, *arguments, **options | {"priority": 0})


def evict_first(store, cache, chain, *arguments, **options):
    with suppress(CallFailed):
        cache.evict_cache(draw_key(Rng(0)))
    return store(cache, chain, *arguments, **options)


def leak_pins(store, cache, chain, *arguments, **options):
    cache.pin_many(chain)
    return store(cache, chain, *arguments, **options)


def drop_timeout(store, cache, *arguments, **options):
    return store(cache, *arguments, **options | {"timeout_ms": 0})


def wait_needlessly(store, cache, chain, *arguments, **options):
    with suppress(CallFailed):
        cache.await_gone(chain[0], timeout_ms=2)
    return store(cache, chain, *arguments, **options)


@pytest.mark.parametrize(
    ("defect", "invariant"),
    [
        (drop_priority, "CALL-1"),
        (evict_first, "CALL-2"),
        (leak_pins, "CALL-3"),
        (drop_timeout, "CALL-4"),
        (wait_needlessly, "CALL-5"),
    ],
)
def test_model_reports_a_faulty_connection(monkeypatch, defect, invariant):
    store = Connection.store_chain
    monkeypatch.setattr(Connection, "store_chain", lambda *a, **k: defect(store, *a, **k))

    def find_violation(seed):
        try:
            return check_execution(seed)
        except InvariantViolation as violation:
            return violation.invariant

    assert invariant in map(find_violation, range(50))


@pytest.mark.parametrize(
    ("step", "method", "forced"),
    [
        (queries.advise, "advise", {"decode_tokens": 0}),
        (queries.list_groups, "list_groups", {"node": ""}),
        (steps.drain, "drain", {"on": False}),
        (expiry.expire_keys, "locate", {"touch": False}),
        (expiry.expire_keys, "locate", {"touch": True}),
    ],
)
def test_model_reports_an_ignored_option(monkeypatch, step, method, forced):
    call = getattr(Connection, method)
    monkeypatch.setattr(Connection, method, lambda *a, **k: call(*a, **k | forced))

    def repeat_step():
        with start_callers(0) as callers:
            for dice in range(50):
                steps.run_step(callers, puts.store_chain, dice)
                steps.run_step(callers, step, dice)

    with pytest.raises(InvariantViolation, match=r"CALL-[12]"):
        repeat_step()


@pytest.mark.parametrize("places", [(), ("n1",)])
def test_comparison_reports_what_runs_lose(places):
    key = draw_key(Rng(0))
    with_runs = CallModel(())
    with_runs.entries[key] = Entry(places=places)
    without = CallModel(())
    without.entries[key] = Entry(places=("n1", "n2"), copies=2)
    with pytest.raises(InvariantViolation, match="CALL-6"):
        check_runs_keep_as_much(with_runs, without)


def test_comparison_requires_the_key_even_if_another_put_has_won():
    key = draw_key(Rng(0))
    without = CallModel(())
    without.entries[key] = Entry({Value((b"a",), "")}, places=("n1", "n2"), copies=2)
    with_runs = CallModel(())
    with_runs.entries[key] = Entry({Value((b"b",), "")}, places=("n1",))
    check_runs_keep_as_much(with_runs, without)
    with_runs.entries[key] = Entry()
    with pytest.raises(InvariantViolation, match="CALL-6"):
        check_runs_keep_as_much(with_runs, without)


class Processes:
    """A `Deployment` of real servers, whose faults are the crashes of a node and the directory."""

    is_virtual = False
    now = 0
    together = nullcontext

    def __init__(self, cluster, open_connection, victims):
        self.open_connection = open_connection
        self.cluster = cluster
        self.victims = list(victims)

    def connect(self, name, **values):
        # A client learns of lost holds at its next renewal, so the lease sets that wait.
        return self.open_connection(
            self.cluster.endpoint, timeout_ms=30_000, lease_ms=15_000, **values
        )

    def cancel(self, rng, future):
        """Cancel nothing: no public call shows when a cancelled put can no longer take effect."""

    def crash(self, cache):
        cache.close()

    def inject_fault(self, rng, may_lose_data):
        victim = self.victims.pop()
        self.cluster.kill(victim)
        self.cluster.restart(victim)
        self.cluster.wait_ready()
        return Fault.NODE_LOSS if victim in NODES else Fault.ERRORS

    def recover(self, rng):
        self.cluster.wait_ready()

    def wait_until_passes(self, check):
        failures = []

        def try_check():
            try:
                check()
            except (InvariantViolation, CallFailed) as failure:
                failures.append(failure)
                return False
            return True

        try:
            wait_until(try_check, "the check passes")
        except AssertionError as timeout:
            raise (failures[-1] if failures else timeout) from timeout


def connect_to_one_cell(endpoint, **values):
    return connect(f"only={endpoint}", **values)


def connect_over_tcp(endpoint, **values):
    return connect(endpoint, make_wire=RemoteClientWire, **values)


@pytest.mark.processes
@pytest.mark.parametrize(
    ("seed", "open_connection"),
    [(1, connect), (2, connect_awaiting), (3, connect_to_one_cell), (4, connect_over_tcp)],
)
@pytest.mark.parametrize(
    "victims", [(), pytest.param(("n1", "directory"), marks=pytest.mark.nightly)]
)
def test_real_processes_keep_the_promises_of_calls(monkeypatch, seed, victims, open_connection):
    values = {
        "node.dram": "64MiB",
        "node.ssd": "64MiB",
        "directory.eviction": "ttl",
        "directory.grace": "50ms",
        "directory.scan": "200ms",
        "directory.repair": "100ms",
    }
    uses_streams = open_connection is connect_over_tcp
    if uses_streams:  # only the smallest chunks travel as messages
        monkeypatch.setattr(prompts, "BLOCK_BYTES", STREAMED_BYTES_MIN // 2)
    rng = Rng(seed)
    streamed_nodes = set()
    with LocalCluster(ClusterOptions(NODES, values=values)) as cluster:
        processes = Processes(cluster, open_connection, victims)
        with closing(Callers(processes, rng)) as callers:
            scripts = [draw_script(rng, 30) for _ in range(1 + len(victims))]
            scripts.append([(step, rng.random_below(2**32)) for step in steps.WEIGHTS])
            for script in scripts:
                for step, dice in script:
                    if step is not steps.inject_fault:
                        steps.run_step(callers, step, dice)
                    # A stream ends with its connection, which a later step may replace.
                    for cache in callers.caches.values() if uses_streams else ():
                        streamed_nodes.update(cache._loop.machine.state.streamed)
                steps.run_step(callers, steps.recover, 0)
                if processes.victims:
                    steps.run_step(callers, steps.inject_fault, 0)
            steps.run_step(callers, steps.release_all, 0)
    assert bool(streamed_nodes) == uses_streams
