"""Mutants of the node's state machine."""

from __future__ import annotations

from typing import Any

from pinfold.core import node, requests
from pinfold.core.effects import Instance, ReleaseInstance
from pinfold.core.events import InstanceReleased
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId
from pinfold.core.node import copy_jobs, freeing, guards
from pinfold.core.node import io as node_io
from pinfold.core.node import registration as node_links
from pinfold.core.node.context import StepContext
from pinfold.core.node.state import Copy, OpKind, Stage, StorageOp
from pinfold.core.orders import Order
from pinfold.core.reports import Condition, CopyDone, Freed, Sealed
from pinfold.verify.mutants.declaration import declare_mutant
from pinfold.verify.mutants.patching import Planting


def _take(turn: StepContext, order: Order) -> bool:
    link = turn.state.links[order.shard]
    if (order.term, order.incarnation) > (link.term, link.incarnation):
        node_links.adopt_registration(turn, link, order.term, order.incarnation)
    turn.state.links[order.shard] = evolve(turn.state.links[order.shard], number=order.number)
    return True


@declare_mutant(
    "fencing", "Fencing; Delayed inventory; FENCE-1", "a node accepts duplicate and delayed orders"
)
def orders_under_any_number(p: Planting) -> None:
    def passes(turn: StepContext, order: Order) -> bool:
        link = turn.state.links[order.shard]
        return (
            not turn.state.fenced and order.incarnation == link.incarnation and _take(turn, order)
        )

    p.function(node_links.try_accept_order, passes)


@declare_mutant("fencing", "Fencing; FENCE-1", "a node accepts orders for another incarnation")
def orders_of_any_incarnation(p: Planting) -> None:
    def passes(turn: StepContext, order: Order) -> bool:
        link = turn.state.links[order.shard]
        fresh = (order.term, order.number) > (link.term, link.number)
        return not turn.state.fenced and fresh and link.incarnation > 0 and _take(turn, order)

    p.function(node_links.try_accept_order, passes)


@declare_mutant(
    "fencing", "Fencing; LIVE-1", "after a directory restart, a node drops the new term's orders"
)
def orders_compared_without_term(p: Planting) -> None:
    def passes(turn: StepContext, order: Order) -> bool:
        link = turn.state.links[order.shard]
        if (
            turn.state.fenced
            or order.incarnation != link.incarnation
            or order.number <= link.number
        ):
            return False
        turn.state.links[order.shard] = evolve(link, number=order.number)
        return True

    def adopt(turn: StepContext, link: Any, term: int, incarnation: int) -> None:
        if (term, incarnation) != (link.term, link.incarnation):
            turn.state.links[link.shard] = evolve(link, term=term, incarnation=incarnation)
            turn.inventories_due[link.shard] = None

    p.function(node_links.try_accept_order, passes)
    p.function(node_links.adopt_registration, adopt)


@declare_mutant(
    "guards",
    "Guards; Paused reader; USE-1",
    "a node frees a copy that still has a guard",
    case="C21",
)
def free_ignores_guards(p: Planting) -> None:
    def settle(turn: StepContext, copy_id: CopyId) -> None:
        copy = turn.state.copies.get(copy_id)
        if copy is None:
            return
        for place in copy.places:
            if place.stage is Stage.RETIRING:
                copy = turn.update_place(copy, evolve(place, stage=Stage.RELEASING))
                freeing.submit_release(turn, copy_id, place.instance)
        if not copy.places and copy.condition is Condition.FREEING:
            del turn.state.copies[copy_id]
            turn.report_fact(Freed(copy_id), copy_id.shard)

    p.function(freeing.reclaim_unguarded, settle)


@declare_mutant(
    "guards", "Guards; Paused reader; USE-1", "a node drops its guards when its lease expires"
)
def guards_end_with_the_lease(p: Planting) -> None:
    register_again = node_links.on_register_again

    def again(turn: StepContext, event: Any) -> None:
        register_again(turn, event)
        for guard in list(turn.state.guards.values()):
            guards.release_guard(turn, guard)

    p.function(register_again, again)


@declare_mutant("guards", "Guards; LIVE-1", "a node keeps the guards of a process that has exited")
def exits_are_not_noticed(p: Planting) -> None:
    p.function(guards.on_owner_gone, lambda turn, event: turn.ignore_event())


@declare_mutant("guards", "Guards; ANSWER-1", "a repeated Acquire gets a second guard")
def acquires_are_not_remembered(p: Planting) -> None:
    def acquire(turn: StepContext, request: requests.Acquire) -> None:
        turn.state.guard_by_token.pop((request.client, request.token), None)
        guards.on_acquire(turn, request)

    p.entry(node.HANDLERS, requests.Acquire, acquire)


@declare_mutant(
    "guards",
    "Guards; Freed source; USE-1",
    "a read in progress takes no guard, so its copy can be freed",
)
def loads_are_no_guards(p: Planting) -> None:
    begin = StepContext.begin_op

    def begun(self: StepContext, kind: OpKind, *arguments: Any, **more: Any) -> int:
        return (
            begin(self, kind, *arguments[:2], **more)
            if kind is OpKind.LOAD
            else begin(self, kind, *arguments, **more)
        )

    p.method(StepContext, "begin_op", begun)


@declare_mutant(
    "writing",
    "Writes; Incomplete write; COPY-1",
    "a write is sealed without verification",
    case="C29",
)
def seals_without_looking(p: Planting) -> None:
    verify = node_io.start_verification

    def sealed(turn: StepContext, copy: Copy, manifest: bytes) -> None:
        if copy.pending_seal is None:
            verify(turn, copy, manifest)
            return
        ending = copy.pending_seal
        node_io.mark_verified(turn, copy, manifest)
        turn.report_fact(Sealed(copy.id, manifest), copy.id.shard)
        turn.reply(
            ending.client,
            requests.WriteEnded(turn.config.name, ending.token, copy.id, manifest),
            copy.id,
        )

    p.function(verify, sealed)


@declare_mutant(
    "move", "Migration; COPY-1", "a fetch completes without verifying the stored blocks"
)
def done_without_looking(p: Planting) -> None:
    verify = node_io.start_verification

    def done(turn: StepContext, copy: Copy, manifest: bytes) -> None:
        job = turn.state.jobs.get(copy.id)
        if job is None:
            verify(turn, copy, manifest)
            return
        node_io.mark_verified(turn, copy, manifest)
        copy_jobs._complete_copy_job(turn, job)

    p.function(verify, done)


@declare_mutant(
    "store",
    "Migration; Leaked objects; COPY-2",
    "a spill is reported complete before its object is written",
)
def spill_done_at_once(p: Planting) -> None:
    take_spill = copy_jobs.on_spill

    def taken(turn: StepContext, order: Order, body: Any) -> None:
        take_spill(turn, order, body)
        turn.report_fact(CopyDone(body.copy, body.manifest), order.shard)

    p.function(take_spill, taken)


@declare_mutant(
    "capacity",
    "Guards; Paused reader; USE-1",
    "a node reuses slots before their release has completed",
)
def slots_back_before_release(p: Planting) -> None:
    release = freeing.submit_release

    def released(turn: StepContext, copy_id: CopyId, instance: Instance) -> None:
        job = turn.begin_op(OpKind.RELEASE, copy_id, instance.tier)
        turn.submit_io(ReleaseInstance(job, instance))
        work = turn.state.ops.pop(job)
        freeing.on_instance_released(
            turn,
            StorageOp(job, work.kind, copy_id, instance.tier, 0),
            InstanceReleased(job, copy_id),
        )

    p.function(release, released)
