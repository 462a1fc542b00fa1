"""Admission of new copies: a queue of `Reserve` and `Fetch` orders that wait for space.

An order that does not fit its preferred tier waits while moves between the node's tiers free space.
So a burst of puts still goes to DRAM. Such moves may also use any free slot temporarily, because an
order fails with NO_SPACE only when no running move will release slots. Orders are served in arrival
order.
"""

from __future__ import annotations

from pinfold.core.evolve import evolve
from pinfold.core.node import copy_jobs, io, tiering
from pinfold.core.node.context import StepContext
from pinfold.core.node.state import Copy, QueuedOrder
from pinfold.core.orders import Fetch, Order, Reserve
from pinfold.core.reports import Condition


def on_reserve_or_fetch(ctx: StepContext, _order: Order, body: Reserve | Fetch) -> None:
    """Start a `Reserve` or `Fetch`, or queue it until space is free.

    A queued copy is RESERVED and has no instance yet.
    """
    state = ctx.state
    if copy_jobs.resend_result_if_order_is_duplicate(ctx, body.copy):
        return
    if copy_jobs.is_at_copy_limit(ctx) or body.spec.slots > ctx.config.group_slots:
        copy_jobs.start_copy(ctx, body, None)
    elif not state.admission_queue and ctx.can_allocate(body.spec, body.tier):
        copy_jobs.start_copy(ctx, body, body.tier)
    else:
        copy = Copy(body.copy, body.spec, Condition.RESERVED, ())
        ctx.set_copy_record(evolve(copy, writer=body.writer) if isinstance(body, Reserve) else copy)
        state.admission_queue[body.copy] = QueuedOrder(
            body, demand=body.spec.slots if tiering.can_make_space(ctx, body.spec, body.tier) else 0
        )


def admit_queued_orders(ctx: StepContext) -> None:
    """Start the queued orders that no longer need to wait, and run their queued writes."""
    state = ctx.state
    while state.admission_queue:
        queued = next(iter(state.admission_queue.values()))
        body = queued.order
        if queued.demand and not ctx.can_allocate(body.spec, body.tier):
            if not tiering.has_outgoing_move(state, body.tier):
                tiering.rebalance_tiers(ctx, is_admitting=True)
            if tiering.has_outgoing_move(state, body.tier):
                return
        tier = next(
            (tier for tier in (body.tier, *state.slots) if ctx.can_allocate(body.spec, tier)), None
        )
        if tier is None and any(tiering.can_finish(state, move) for move in state.moves.values()):
            return
        del state.admission_queue[body.copy]
        copy_jobs.start_copy(ctx, body, tier)
        for request in queued.writes:
            io.on_write(ctx, request)
