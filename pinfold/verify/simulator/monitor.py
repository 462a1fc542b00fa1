"""Tracing and invariant checks for every state machine step in a simulated cluster."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from pinfold.core.client import Client
from pinfold.core.client.state import audit
from pinfold.core.directory import Directory
from pinfold.core.directory.invariants import check_progress
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Ready
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.node.invariants import check_node, links_never_fall
from pinfold.verify.simulator.checks import (
    answers_are_kept,
    copies_are_there,
    decisions_have_reasons,
    renewals_come_first,
    whole_copies_are_taken_in,
    whole_state,
)

if TYPE_CHECKING:
    from pinfold.verify.simulator.process import Member
    from pinfold.verify.simulator.world import World


class Watched:
    """A state machine wrapper that traces each step and checks the invariants after it."""

    def __init__(self, world: World, member: Member, machine: Any) -> None:
        self._world = world
        self._member = member
        self._machine = machine

    def step(self, event: Any, now: int) -> Ready:
        world, member = self._world, self._member
        world.count_step()
        kind = type(member.machine)
        before: Any = None if kind is Client else member.machine.state.copy()
        ready: Ready = self._machine.step(event, now)
        after = member.machine.state
        if member is world.deposed:
            world.trace.event(world.now, f"{member.address} (deposed)", event, ready)
            check_progress(before, after)
            if ready.send or ready.reply:
                world.counts.note("words of a deposed directory")
            return ready
        world.trace.event(world.now, member.address, event, ready)
        if kind is Directory:
            _after_a_decision(world, member, event, before, after)
            if world.shape.memory:
                whole_copies_are_taken_in(world, before, after, ready)
        elif kind is Client:
            if wrong := audit(after, member.machine.config):
                raise InvariantViolation("ANSWER-1", f"{member.address}: {'; '.join(wrong)}")
        else:
            check_node(after, member.machine.config)
            links_never_fall(before, after)
        copies_are_there(world)
        answers_are_kept(world)
        for check in world.checks:
            check()
        if world.steps % world.WHOLE_EVERY == 0:
            whole_state(world)
        return ready


def _after_a_decision(
    world: World, member: Member, event: Any, before: DirectoryState, after: DirectoryState
) -> None:
    check_progress(before, after)
    for name, was in before.nodes.items():
        if (
            not was.alive
            and (now := after.nodes.get(name)) is not None
            and now.alive
            and now.boot == was.boot
        ):
            world.counts.note("lapses and returns in one boot")
    decisions_have_reasons(world, event, before, after)
    if type(event) is Tick:
        renewals_come_first(member.loop, before, after)
    if after.halted:
        raise InvariantViolation("DUR-1", f"the directory has stopped: {after.halted}")
