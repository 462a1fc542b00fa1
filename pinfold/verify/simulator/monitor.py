"""Tracing and invariant checks for every state machine step in a simulated cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pinfold.core.client import Client
from pinfold.core.client.state import audit_client_state
from pinfold.core.commands import Command, Drain
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_state_never_regresses
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.node.invariants import check_fencing_tokens_monotonic, check_node
from pinfold.core.reports import Inventory
from pinfold.verify.promises import check_client_step, check_directory_step, check_node_step
from pinfold.verify.simulator.checks import (
    check_all_cluster_invariants,
    check_losses_are_real,
    check_no_lease_expires_with_renewal_queued,
    check_nodes_hold_their_recorded_copies,
    check_responses_retained,
    check_sole_copies_kept,
)

if TYPE_CHECKING:
    from pinfold.verify.simulator.process import SimProcess
    from pinfold.verify.simulator.world import World


class MonitoredMachine:
    """A state machine wrapper that traces each step and checks the invariants after it."""

    def __init__(self, world: World, process: SimProcess, machine: Any) -> None:
        self._world = world
        self._process = process
        self._machine = machine

    def step(self, event: Any, now: int) -> Ready:
        world, process = self._world, self._process
        world.count_step()
        kind = type(process.machine)
        before = process.machine.state.copy()
        ready: Ready = self._machine.step(event, now)
        after = process.machine.state
        if process is world.deposed:
            world.trace.record_event(world.now, f"{process.address} (deposed)", event, ready)
            check_state_never_regresses(before, after)
            check_directory_step(process.machine.config, before, after, event, ready)
            if ready.send or ready.reply:
                world.counts.increment("words of a deposed directory")
            return ready
        world.trace.record_event(world.now, process.address, event, ready)
        if kind is Directory:
            _check_directory_step_invariants(world, process, event, before, after)
            check_directory_step(process.machine.config, before, after, event, ready)
            if world.shape.memory:
                check_sole_copies_kept(world, before, after, ready)
        elif kind is Client:
            if problems := audit_client_state(after, process.machine.config):
                raise InvariantViolation("ANSWER-1", f"{process.address}: {'; '.join(problems)}")
            check_client_step(before, after, event, ready)
        else:
            check_node(after, process.machine.config)
            check_fencing_tokens_monotonic(before, after)
            check_node_step(before, after, event, ready)
            if sum(type(send.message) is Inventory for send in ready.send) > 2:
                raise InvariantViolation("LIVE-1", "a node stalls reads to send its inventory")
        check_nodes_hold_their_recorded_copies(world)
        check_responses_retained(world)
        for check in world.checks:
            check()
        if world.steps % world.FULL_CHECK_INTERVAL == 0:
            check_all_cluster_invariants(world)
        return ready


def _check_directory_step_invariants(
    world: World, process: SimProcess, event: Any, before: DirectoryState, after: DirectoryState
) -> None:
    check_state_never_regresses(before, after)
    for name, previous in before.nodes.items():
        if (
            not previous.alive
            and (current := after.nodes.get(name)) is not None
            and current.alive
            and current.boot == previous.boot
        ):
            world.counts.increment("lapses and returns in one boot")
    if isinstance(event, Command) and isinstance(event.body, Drain) and event.body.on:
        if (node := after.nodes.get(event.body.node)) and not node.alive:
            world.abandoned.add(node.name)
    check_losses_are_real(world, before, after)
    if type(event) is Tick:
        check_no_lease_expires_with_renewal_queued(process.loop, before, after)
    if after.halted:
        raise InvariantViolation("DUR-1", f"the directory has stopped: {after.halted}")
