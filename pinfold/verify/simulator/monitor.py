"""Tracing and invariant checks for every state machine step in a simulated cluster."""

from __future__ import annotations

from typing import Any

from pinfold.core.client import Client
from pinfold.core.client.state import audit_client_state
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_state_never_regresses
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import GROUPS, Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Completion, ForTenant, Tick
from pinfold.core.node.invariants import check_fencing_tokens_monotonic, check_node
from pinfold.core.reports import Inventory
from pinfold.verify import promises
from pinfold.verify.reference import Reference
from pinfold.verify.reference.calls import record_followers
from pinfold.verify.simulator import checks
from pinfold.verify.simulator.cluster import Cluster
from pinfold.verify.simulator.process import SimProcess

FULL_CHECK_INTERVAL = 200
"""The number of steps between checks of the whole cluster, including unchanged state."""


def follow_term(model: Reference, directory: Directory) -> None:
    """Tell the model if the directory has started a term, which is not a step."""
    if model.view.term != directory.state.meta.term:
        model.restart(promises.observe(directory.config, directory.state))


class MonitoredMachine:
    """A state machine wrapper that traces each step and checks the invariants after it."""

    def __init__(self, world: Cluster, process: SimProcess, machine: Any) -> None:
        self._world = world
        self._process = process
        self._machine = machine
        self._model = world.stale_model if process is world.deposed else world.model

    def step(self, event: Any, now: int) -> Ready:
        world = self._world
        process = self._process
        machine = self._process.machine
        world.count_step()
        model = self._model if getattr(process.loop, "has_term", False) else None
        if model:
            follow_term(model, machine)
        elif self._model:  # a directory without a term still serves queries
            record_followers(self._model, event.event if type(event) is ForTenant else event)
        before = machine.state.copy()
        ready: Ready = self._machine.step(event, now)
        after = machine.state
        is_deposed = process is world.deposed
        world.trace.record_event(
            world.now, process.address + " (deposed)" * is_deposed, event, ready
        )
        if type(machine) is Directory:
            check_state_never_regresses(before, after)
            promises.check_directory_step(
                machine.config, before, after, event, ready, model, damaged=world.damaged
            )
            if is_deposed:
                world.counts.increment(
                    "words of a deposed directory", bool(ready.send or ready.reply)
                )
                return ready
            self._check_active_directory(event, before, after)
            for table, key, _ in ready.persist:
                if world.prober and model and table == GROUPS and key in after.groups:
                    world.prober.probe_group(machine, model, key)
        elif type(machine) is Client:
            if problems := audit_client_state(after, machine.config):
                raise InvariantViolation("ANSWER-1", f"{process.address}: {'; '.join(problems)}")
            promises.check_client_step(before, after, event, ready)
        else:
            check_node(after, machine.config)
            check_fencing_tokens_monotonic(before, after)
            promises.check_node_step(before, machine, event, ready)
            promises.check_node_protocol(before, machine, event, ready, now)
            if sum(type(send.message) is Inventory for send in ready.send) > 2:
                raise InvariantViolation("LIVE-1", "a node stalls reads to send its inventory")
        if ready.persist or isinstance(event, Completion):
            checks.check_stored_bytes(world)
        checks.check_responses_retained(world)
        for check in world.checks:
            check()
        if world.steps % FULL_CHECK_INTERVAL == 0:
            checks.check_all_cluster_invariants(world)
        return ready

    def _check_active_directory(
        self, event: Any, before: DirectoryState, after: DirectoryState
    ) -> None:
        for name, old in before.nodes.items():
            new = after.nodes.get(name)
            if new and new.alive and not old.alive and new.boot == old.boot:
                self._world.counts.increment("lapses and returns in one boot")
                is_early = name in before.membership.expiring_nodes
                self._world.counts.increment("returns before all copies are absent", is_early)
        if type(event) is Tick:
            checks.check_no_lease_expires_with_renewal_queued(self._process.loop, before, after)
        if after.halted:
            raise InvariantViolation("DUR-1", f"the directory has stopped: {after.halted}")
