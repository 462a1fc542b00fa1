"""Node states built by hand, for tests of single handlers without the work that ends a step."""

from __future__ import annotations

from typing import Any

from attrs import evolve

from pinfold.core import events, orders
from pinfold.core.effects import Instance, Reply
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, Peer, Reason, Tier
from pinfold.core.node.context import StepContext
from pinfold.core.node.machine import HANDLERS
from pinfold.core.node.state import Copy, Place, Stage, make_node_state
from pinfold.core.reports import Condition, Report
from pinfold.core.requests import NodeRefused
from tests.support.node_harness import (
    WRITER,
    checksums_of,
    make_config,
    make_copy_id,
    make_spec,
    manifest_of,
)

NOW = 100_000
HBM = Tier.HBM
DRAM = Tier.DRAM
SSD = Tier.SSD
FILLING, VERIFIED, SPARE, RETIRING, RELEASING = Stage
C1, C2, C3, C4, C5 = map(make_copy_id, range(1, 6))
SPEC = make_spec("g")
MANIFEST = manifest_of("g")
SUMS = checksums_of("g")


def make_context(**config: Any) -> StepContext:
    """Return a step of an empty node that has accepted order 5 of term 2 as incarnation 3."""
    node_config = make_config(**config)
    ctx = StepContext(make_node_state(node_config), node_config, "b1", NOW)
    change_link(ctx, term=2, incarnation=3, number=5, registered=True)
    change_link(ctx, heartbeat_at=NOW + 500, inventory_at=NOW + 9_000)
    return ctx


def change_link(ctx: StepContext, **fields: Any) -> None:
    ctx.state.link = evolve(ctx.state.link, **fields)


def starts_inventory(ctx: StepContext) -> bool:
    return ctx.is_inventory_due and ctx.inventory_to_continue is None


def add_copy(
    ctx: StepContext,
    copy_id: CopyId,
    stages: Tier | dict[Tier, Stage] = DRAM,
    blocks: int = 2,
    **fields: Any,
) -> Copy:
    """Add a verified copy of group "g", one slot per block, with these instances."""
    spec = make_spec("g", blocks)
    copy = Copy(copy_id, spec, Condition.VERIFIED, (), manifest_of("g", blocks))
    copy = ctx.set_copy_record(evolve(copy, **{"checksums": checksums_of("g", blocks), **fields}))
    for tier, stage in ({stages: VERIFIED} if isinstance(stages, Tier) else stages).items():
        if stage is SPARE:
            place = Place(Instance(copy_id, tier), (), stage)
        else:
            place = evolve(ctx.allocate_instance(copy_id, spec, tier), stage=stage)
        copy = ctx.replace_copy_instance_in_tier(evolve(copy, places=(*copy.places, place)), place)
    return copy


def add_reservation(ctx: StepContext, copy_id: CopyId, tier: Tier = DRAM, **fields: Any) -> Copy:
    """Add a copy that `WRITER` has yet to write."""
    empty = {"condition": Condition.RESERVED, "manifest": b"", "checksums": (), "writer": WRITER}
    return add_copy(ctx, copy_id, {tier: FILLING}, **{**empty, **fields})


def get_stages(ctx: StepContext, copy_id: CopyId) -> dict[Tier, Stage]:
    return {place.instance.tier: place.stage for place in ctx.state.copies[copy_id].places}


def make_instance(copy_id: CopyId, first: int = 0, count: int = 2) -> Instance:
    return Instance(copy_id, DRAM, ((first, count),))


def take_outputs(ctx: StepContext) -> list[Any]:
    """Remove and return the step's `Send`s, facts, I/O requests and `Reply`s, in this order."""
    ctx.send_queued_reports_to_directory()
    ready = ctx.build_outputs(None)
    outputs = []
    for send in ready.send:
        outputs += send.message.facts if isinstance(send.message, Report) else [send]
    for queue in (ctx._sends, ctx._transfers, ctx._replies):
        queue.clear()
    return [*outputs, *ready.transfer, *ready.reply]


def handle(ctx: StepContext, event: Any) -> list[Any]:
    """Run only the handler of an event, or of an order's body, and return its outputs."""
    if isinstance(event, orders.Instruction):
        event = orders.Order(0, 2, 3, ctx.state.link.number + 1, event)
    ctx.no_op = False
    HANDLERS[type(event)](ctx, event)
    return take_outputs(ctx)


def fail_op(ctx: StepContext, job: int, reason: Reason = Reason.FAILED) -> list[Any]:
    return handle(ctx, events.WorkFailed(job, ctx.state.ops[job].copy, reason, "EIO"))


def make_refusal(client: Peer, token: str, copy: CopyId, *args: Any, **fields: Any) -> Reply:
    return Reply(client, NodeRefused("n1", token, copy, Refusal(*args, **fields)))


def assert_ignored(ctx: StepContext, event: Any) -> None:
    before = ctx.state.copy()
    assert (handle(ctx, event), ctx.no_op, ctx.state) == ([], True, before)


def assert_refused(ctx: StepContext, request: Any, reason: str, check: str, **fields: Any) -> None:
    """Assert that a request gets this refusal, with any detail, and changes nothing."""
    before = ctx.state.copy()
    (reply,) = handle(ctx, request)
    copy = getattr(request, "copy", NO_COPY)
    detail = reply.message.refusal.detail
    assert reply == make_refusal(
        request.client, request.token, copy, reason, detail, check=check, **fields
    )
    assert (ctx.no_op, ctx.state) == (True, before)
