"""Admission of new copies: a queue of `Reserve` and `Fetch` orders that wait for space.

An order that does not fit its preferred tier waits while local moves free space. Waiting keeps a
burst of puts in DRAM, and lets local moves borrow any free slot: an order fails with NO_SPACE only
when no remaining move will release slots. Orders are served in arrival order.
"""

from __future__ import annotations

from pinfold.core.evolve import evolve
from pinfold.core.node import copy_jobs, io, tiering
from pinfold.core.node.context import Turn
from pinfold.core.node.state import Copy, Waiting
from pinfold.core.orders import Fetch, Order, Reserve
from pinfold.core.reports import Condition


def take(turn: Turn, _order: Order, body: Reserve | Fetch) -> None:
    """Start a `Reserve` or `Fetch`, or queue it until space is free.

    A queued copy is RESERVED and has no instance yet.
    """
    state = turn.state
    if copy_jobs.is_known(turn, body.copy):
        return
    if len(state.copies) >= turn.config.copies_max or body.spec.slots > turn.config.group_slots:
        copy_jobs.start(turn, body, None)
    elif not state.waiting and turn.fits(body.spec, body.tier):
        copy_jobs.start(turn, body, body.tier)
    else:
        copy = Copy(body.copy, body.spec, Condition.RESERVED, ())
        turn.put(evolve(copy, writer=body.writer) if isinstance(body, Reserve) else copy)
        state.waiting[body.copy] = Waiting(
            body, demand=body.spec.slots if tiering.can_hold(turn, body.spec, body.tier) else 0
        )


def admit(turn: Turn) -> None:
    """Start the queued orders that no longer need to wait, and replay their parked writes."""
    state = turn.state
    while state.waiting:
        waiting = next(iter(state.waiting.values()))
        body = waiting.order
        if waiting.demand and not turn.fits(body.spec, body.tier):
            # Start demotions only if none is running. The end of the step starts any further ones.
            if not tiering.is_draining(state, body.tier):
                tiering.demote(turn)
            if tiering.is_draining(state, body.tier):
                return
        tier = next(
            (tier for tier in (body.tier, *state.slots) if turn.fits(body.spec, tier)), None
        )
        if tier is None and state.moves:
            return
        del state.waiting[body.copy]
        copy_jobs.start(turn, body, tier)
        for request in waiting.writes:
            io.write(turn, request)
