"""The node state machine, which manages the data in a node's tiers.

It is driven by `Node.step(event, now) -> Ready`, and guarantees the following:

1. Memory in use is never reused: a slot is free only after all access has ended and its release has
   completed (USE-1).
2. A copy is readable only after this process, or the one that published it, has verified it against
   its manifest (COPY-1). Reads are verified before they are returned (BYTES-1).
3. An order takes effect only in the current incarnation and with a number above the last accepted
   one (FENCE-1).
4. A refused, late or duplicate event changes nothing.

`Ready.persist` is always empty. An instance in a file tier is self-describing (copy ID, layout,
checksums) and is durable before the node reports it (DUR-1). Volatile tiers are lost on restart,
which the directory learns from the new registration. The directory issues incarnations and order
numbers. A restarted node gets a new incarnation and needs no earlier order number.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from pinfold.core import events, orders, requests
from pinfold.core.effects import Instance, Ready
from pinfold.core.evolve import evolve
from pinfold.core.ids import Reason
from pinfold.core.node import admission, copy_jobs, freeing, guards, io, registration, tiering
from pinfold.core.node.context import Turn
from pinfold.core.node.state import (
    NO_SPEC,
    Copy,
    Kind,
    NodeConfig,
    NodeState,
    Place,
    Stage,
    Work,
    new_state,
    place_of,
)
from pinfold.core.reports import Condition, InventoryEntry

Handler = Callable[[Turn, Any], None]


class Node:
    """The state machine of one node process. `boot` identifies the process and is never reused.

    Deliver `InstanceFound` events before the first `Tick`, which starts registration.
    """

    def __init__(self, config: NodeConfig, boot: str, state: NodeState | None = None) -> None:
        self.config = config
        self.boot = boot
        self.state = new_state(config) if state is None else state

    def copy(self) -> Node:
        """Return an independent node in the same state. Cheap, because records are shared."""
        return Node(self.config, self.boot, self.state.copy())

    def inventory(self, shard: int = 0) -> list[InventoryEntry]:
        """Return this node's copies of one shard in ID order, for audits."""
        return registration.inventory_of(self.state, self.config, shard)

    def step(self, event: events.NodeEvent, now: int) -> Ready:
        """Apply one event at `now` (the caller's monotonic clock, in ms).

        Raises `TypeError` for an unsupported event.
        """
        handler = HANDLERS.get(type(event))
        if handler is None:
            raise TypeError(f"a node does not take {type(event).__name__}")
        turn = Turn(self.state, self.config, self.boot, now)
        handler(turn, event)
        if not turn.quiet:
            admission.admit(turn)
            tiering.make_room(turn)
            registration.speak(turn)
        return turn.ready(alarm_of(self.state))

    def end(self, now: int) -> Ready:
        """Return the final messages of a graceful shutdown.

        They make the directory free the node's name and mark its copies absent.
        """
        turn = Turn(self.state, self.config, self.boot, now)
        registration.say_goodbye(turn)
        return turn.ready(None)


def alarm_of(state: NodeState) -> int | None:
    """Return the time of the node's earliest timer, or None if it has none or is fenced."""
    if state.fenced:
        return None
    instants = (
        [unreleased.at for unreleased in state.unreleased.values() if unreleased.at]
        if state.unreleased
        else []
    )
    for link in state.links.values():
        if link.registered:
            instants += [link.heartbeat_at, link.inventory_at]
        else:
            instants.append(link.register_at)
    for job in state.jobs.values():
        instants.append(job.deadline)
        if job.ask_at:
            instants.append(job.ask_at)
    if state.uncompared:
        instants.append(state.read_back_at)
    elif state.scrub_at:
        instants.append(state.scrub_at)
    return min(instants) if instants else None


def tick(turn: Turn, _event: events.Tick) -> None:
    """Run the timers that are due. If none is, the tick has no effect."""
    freeing.retry_releases(turn)
    copy_jobs.drive_jobs(turn)
    if not turn.state.fenced:
        io.read_back(turn)
        registration.drive_links(turn)


def instance_found(turn: Turn, event: events.InstanceFound) -> None:
    """Recover a copy that the startup scan found in a file tier.

    A duplicate, or an instance that no longer fits because the tier was shrunk, is released.
    Otherwise its space would be unaccounted for (CAP-1).
    """
    state = turn.state
    before = state.copies.get(event.copy)
    if before is not None and before.spec == NO_SPEC and before.condition is Condition.RESERVED:
        del state.copies[event.copy]
        before = None
        turn.inventories[event.copy.shard] = None
    elif state.started or event.tier not in state.slots:
        turn.drop()
        return
    if before is not None and place_of(before, event.tier) is not None:
        turn.drop()
        return
    place = turn.allocate(event.copy, event.spec, event.tier)
    if before is not None or place is None:
        extra = Place(
            Instance(event.copy, event.tier), () if place is None else place.slots, Stage.RETIRING
        )
        places = (extra,) if before is None else (*before.places, extra)
        copy = before or Copy(event.copy, event.spec, Condition.FREEING, ())
        turn.put(evolve(copy, places=places))
        freeing.settle(turn, event.copy)
        return
    copy = turn.put(
        Copy(
            event.copy,
            event.spec,
            Condition.VERIFIED,
            (place,),
            event.manifest,
            checksums=event.checksums,
        )
    )
    turn.set_place(copy, evolve(place, stage=Stage.VERIFIED))
    if not event.compared:
        state.uncompared[copy.id] = bool(event.checksums)


def instance_unread(turn: Turn, event: events.InstanceUnread) -> None:
    """Record a copy that the startup scan could not read.

    It is reported as RESERVED, which proves neither presence nor absence. The directory therefore
    waits for it as for an absent copy, and frees it when it is no longer needed.
    """
    if turn.state.started or event.copy in turn.state.copies:
        turn.drop()
    else:
        place = Place(Instance(event.copy, event.tier), (), Stage.FILLING)
        turn.put(Copy(event.copy, NO_SPEC, Condition.RESERVED, (place,)))


ORDERS: Final[dict[type, Callable[[Turn, orders.Order, Any], None]]] = {
    orders.Reserve: admission.take,
    orders.Fetch: admission.take,
    orders.Spill: copy_jobs.take_spill,
    orders.Free: freeing.take_free,
    orders.FreeObject: freeing.take_free_object,
    orders.Scan: freeing.take_scan,
    orders.Identify: registration.take_identify,
}


def order(turn: Turn, event: orders.Order) -> None:
    """Execute a directory's order, unless fencing rejects it (`registration.try_accept_order`)."""
    if registration.passes(turn, event):
        ORDERS[type(event.body)](turn, event, event.body)
    else:
        turn.drop()


def unless_fenced(handler: Handler) -> Handler:
    """Wrap a request handler so that a fenced (replaced) node refuses every request."""

    def handle(turn: Turn, request: Any) -> None:
        if turn.state.fenced:
            turn.deny(request, "Fenced", check="not_fenced")
        else:
            handler(turn, request)

    return handle


def _stored(turn: Turn, work: Work, _event: events.BlocksStored) -> None:
    if work.client:
        io.write_stored(turn, work)
    else:
        copy_jobs.fetch_stored(turn, work)


def _verified(turn: Turn, work: Work, event: events.InstanceVerified) -> None:
    if turn.state.copies[work.copy].writer:
        io.write_verified(turn, work, event)
    else:
        copy_jobs.fetch_verified(turn, work, event)


def _cloned(turn: Turn, work: Work, event: events.InstanceCloned) -> None:
    if tiering.is_local(work, work.copy):
        tiering.moved(turn, work, event)
    else:
        copy_jobs.cloned(turn, work, event)


def _store_failed(turn: Turn, work: Work, event: events.WorkFailed) -> None:
    if work.client:
        io.write_failed(turn, work, event)
    else:
        copy_jobs.fetch_failed(turn, work, event)


def _verify_failed(turn: Turn, work: Work, event: events.WorkFailed) -> None:
    if turn.state.copies[work.copy].writer:
        io.write_not_verified(turn, work, event)
    else:
        copy_jobs.fetch_failed(turn, work, event)


def _clone_failed(turn: Turn, work: Work, event: events.WorkFailed) -> None:
    if tiering.is_local(work, work.copy):
        tiering.not_moved(turn, work, event)
    else:
        copy_jobs.not_cloned(turn, work, event)


def _list_failed(_turn: Turn, _work: Work, _event: events.WorkFailed) -> None:
    """Ignore a failed listing, because the directory repeats its `Scan` until it gets a result."""


DONE: Final[dict[type, tuple[Kind, Callable[[Turn, Work, Any], None]]]] = {
    events.BlocksStored: (Kind.STORE, _stored),
    events.InstanceVerified: (Kind.VERIFY, _verified),
    events.BlocksLoaded: (Kind.LOAD, io.blocks_loaded),
    events.InstanceCloned: (Kind.CLONE, _cloned),
    events.InstanceReleased: (Kind.RELEASE, freeing.released),
    events.StoreListed: (Kind.LIST, freeing.store_listed),
}

READS: Final = frozenset({Kind.LOAD, Kind.VERIFY, Kind.CLONE})
"""Operations whose success proves that their tier is readable. A clone rereads what it wrote."""

FAILED: Final[dict[Kind, Callable[[Turn, Work, events.WorkFailed], None]]] = {
    Kind.STORE: _store_failed,
    Kind.VERIFY: _verify_failed,
    Kind.LOAD: io.load_failed,
    Kind.CLONE: _clone_failed,
    Kind.RELEASE: freeing.release_failed,
    Kind.LIST: _list_failed,
}


def done(turn: Turn, event: Any) -> None:
    """Dispatch the successful completion of a storage operation.

    The event is ignored unless an operation with its job number and kind is running. The
    operation's guards are released first, so that its handler sees only the remaining guards.
    """
    kind, handler = DONE[type(event)]
    work = turn.state.works.get(event.job)
    if work is None or work.kind is not kind or (kind is not Kind.LIST and work.copy != event.copy):
        turn.drop()
        return
    turn.end(work)
    if kind is Kind.STORE or kind is Kind.CLONE:
        tiering.had_room(turn, work)
    if turn.state.unreadable and kind in READS:
        turn.state.unreadable.pop(work.tier, None)
    handler(turn, work, event)


def failed(turn: Turn, event: events.WorkFailed) -> None:
    """Release the guards of a failed storage operation, and dispatch the failure.

    A reason that is not valid for storage I/O is treated as FAILED.
    """
    work = turn.state.works.get(event.job)
    if work is None or (work.kind is not Kind.LIST and work.copy != event.copy):
        turn.drop()
        return
    if event.reason not in (Reason.FAILED, Reason.CORRUPT, Reason.LOST, Reason.NO_SPACE):
        event = evolve(event, reason=Reason.FAILED)
    turn.end(work)
    if event.reason is Reason.NO_SPACE:
        tiering.fell_short(turn, work)
    FAILED[work.kind](turn, work, event)


HANDLERS: Final[dict[type, Handler]] = {
    events.Tick: tick,
    orders.Order: order,
    orders.Registered: registration.registered,
    orders.NameTaken: registration.name_taken,
    orders.OtherCluster: registration.other_cluster,
    orders.HeartbeatSeen: registration.heartbeat_seen,
    orders.RegisterAgain: registration.register_again,
    orders.FencedOff: registration.fenced_off,
    orders.Prefetch: tiering.prefetch,
    orders.PeerGone: guards.peer_gone,
    requests.Write: unless_fenced(io.write),
    requests.EndWrite: unless_fenced(io.end_write),
    requests.AbortWrite: unless_fenced(io.abort_write),
    requests.Read: unless_fenced(io.read),
    requests.NodeStat: unless_fenced(registration.node_stat),
    requests.ListCopies: unless_fenced(registration.list_copies),
    requests.Acquire: unless_fenced(guards.acquire),
    requests.Let: unless_fenced(guards.let),
    requests.HaveRead: io.have_read,
    requests.Blocks: copy_jobs.blocks_came,
    requests.NodeRefused: copy_jobs.peer_refused,
    **dict.fromkeys(DONE, done),
    events.WorkFailed: failed,
    events.ProcessExited: guards.owner_gone,
    events.RegistrationWithdrawn: guards.owner_gone,
    events.WriterUncertain: freeing.writer_uncertain,
    events.QuarantineLifted: freeing.quarantine_lifted,
    events.InstanceFound: instance_found,
    events.TierWithdrawn: tiering.withdrawn,
    events.EndAsked: tiering.end_asked,
    events.InstanceUnread: instance_unread,
    events.PeerUnreachable: copy_jobs.peer_unreachable,
}
