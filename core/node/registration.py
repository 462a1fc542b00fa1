"""A node's links to its directories: registration, heartbeats, inventories and order fencing.

There is one link per shard. The node adopts a `(term, incarnation)` if neither value is lower than
its current one. Order numbering then restarts, and a full inventory is sent, because the directory
must learn which copies exist before it may treat one as absent. See Fencing, Reconciliation, and
Node leases and rejoining in protocol.md.
"""

from __future__ import annotations

from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Tier
from pinfold.core.node.allocator import count_of
from pinfold.core.node.context import Turn
from pinfold.core.node.copy_jobs import tell_again
from pinfold.core.node.guards import guard_lines, peers_of, stuck_lines
from pinfold.core.node.state import (
    SPEC_CHARS_MAX,
    Copy,
    Link,
    NodeConfig,
    NodeState,
    readable_place,
)
from pinfold.core.node.tiering import hope_for_room
from pinfold.core.orders import (
    FencedOff,
    HeartbeatSeen,
    Identify,
    NameTaken,
    Order,
    OtherCluster,
    RegisterAgain,
    Registered,
)
from pinfold.core.reports import Condition, Heartbeat, Inventory, InventoryEntry, Register
from pinfold.core.requests import CopiesListed, ListCopies, NodeStat, NodeStatus

INVENTORY_PAUSE_MS = 200
"""How long a sent inventory counts as in flight, per 1,000 copies. Requests for another are ignored
meanwhile, because each heartbeat response asks for one until the directory has processed it.
"""


def registered(turn: Turn, event: Registered) -> None:
    """Accept a registration, unless the response is a duplicate, outdated or for another boot."""
    link = turn.state.links.get(event.shard)
    if link is None or (event.node, event.boot) != (turn.config.name, turn.boot):
        turn.drop()
        return
    if event.incarnation < link.incarnation or event.term < link.term:
        turn.drop()
        return
    if link.registered and (event.term, event.incarnation) == (link.term, link.incarnation):
        turn.drop()
        return
    adopt(turn, link, event.term, event.incarnation)
    link = turn.state.links[event.shard]
    beat_at = turn.now + turn.config.heartbeat_ms
    turn.state.links[event.shard] = evolve(
        link, registered=True, register_tries=0, heartbeat_at=beat_at
    )
    turn.inventories[event.shard] = None


def name_taken(turn: Turn, event: NameTaken) -> None:
    """Handle the response that another process holds this node's name.

    If this process held the name before, it has been replaced and is fenced. Otherwise it retries
    until the holder's lease expires. It is also fenced if the holder proves to be alive, by sending
    a message after the end of the lease that it had at the first attempt.
    """
    link = turn.state.links.get(event.shard)
    ours = (event.node, event.boot) == (turn.config.name, turn.boot) and not turn.state.fenced
    if (
        link is None
        or not ours
        or link.registered
        or event.incarnation < max(link.over, link.incarnation + 1)
    ):
        turn.drop()
    elif link.incarnation or (
        event.incarnation == link.over and 0 < link.over_lives_ms <= event.heard_ms
    ):
        turn.state.fenced = True
    elif event.incarnation == link.over:
        again_at = turn.now + event.left_ms + turn.config.register_ms
        turn.state.links[event.shard] = evolve(link, register_at=again_at, register_tries=0)
    else:
        lives_ms = event.heard_ms + event.lease_ms
        turn.state.links[event.shard] = evolve(
            link, over=event.incarnation, over_lives_ms=lives_ms, register_tries=0
        )
        _register(turn, turn.state.links[event.shard])


def other_cluster(turn: Turn, event: OtherCluster) -> None:
    """Register again with the directory's cluster ID, which the I/O layer has checked on disk.

    A process that has already joined another cluster is fenced instead, because it holds that
    cluster's data in memory.
    """
    link = turn.state.links.get(event.shard)
    ours = (event.node, event.boot) == (turn.config.name, turn.boot) and not turn.state.fenced
    if link is None or not ours or link.registered or event.cluster == link.cluster:
        turn.drop()
    elif any(other.cluster not in ("", event.cluster) for other in turn.state.links.values()):
        turn.state.fenced = True
    else:
        turn.state.links[event.shard] = evolve(link, cluster=event.cluster, register_tries=0)
        _register(turn, turn.state.links[event.shard])


def adopt(turn: Turn, link: Link, term: int, incarnation: int) -> None:
    """Switch a link to a new term or incarnation. Do nothing if both are unchanged.

    Order numbering restarts, and a full inventory is sent.
    """
    if (term, incarnation) != (link.term, link.incarnation):
        turn.state.links[link.shard] = evolve(link, term=term, incarnation=incarnation, number=0)
        turn.inventories[link.shard] = None


def heartbeat_seen(turn: Turn, event: HeartbeatSeen) -> None:
    link = turn.state.links.get(event.shard)
    if link is None or event.incarnation != link.incarnation or event.term < link.term:
        turn.drop()
        return
    for fact in event.heard:
        if turn.state.unheard.get(fact.copy) == fact:
            del turn.state.unheard[fact.copy]
    pause_ms = len(turn.state.copies) // 1_000 * INVENTORY_PAUSE_MS
    is_in_flight = (
        pause_ms > 0 and turn.now < link.inventory_at - turn.config.inventory_ms + pause_ms
    )
    if event.term > link.term or (event.inventory and not is_in_flight):
        adopt(turn, link, event.term, event.incarnation)
        turn.inventories[event.shard] = None
    elif not event.heard:
        turn.drop()


def register_again(turn: Turn, event: RegisterAgain) -> None:
    """Register again with the same boot ID.

    Duplicate requests are ignored, because the registration timer controls retries.
    """
    link = turn.state.links.get(event.shard)
    if (
        link is None
        or event.incarnation != link.incarnation
        or event.term < link.term
        or not link.registered
    ):
        turn.drop()
        return
    turn.state.links[event.shard] = evolve(
        link, registered=False, register_at=turn.now, register_tries=0
    )
    _register(turn, turn.state.links[event.shard])


def fenced_off(turn: Turn, event: FencedOff) -> None:
    """Fence this node, because another process has taken over its name.

    This is final, whichever shard reports it: a node that one shard cannot use serves none. If the
    event names this process's own boot, the node has a newer incarnation whose `Registered` is lost
    or delayed, so it registers again instead.
    """
    link = turn.state.links.get(event.shard)
    if link is None or event.incarnation != link.incarnation or turn.state.fenced:
        turn.drop()
    elif event.boot == turn.boot:
        register_again(turn, RegisterAgain(event.shard, event.term, event.incarnation))
    else:
        turn.state.fenced = True


def passes(turn: Turn, order: Order) -> bool:
    """Return whether an order passes fencing (FENCE-1), and if so record its number.

    The order must name the current incarnation, and its `(term, number)` must exceed the last
    accepted one.
    """
    link = turn.state.links.get(order.shard)
    if (
        turn.state.fenced
        or link is None
        or order.incarnation != link.incarnation
        or link.incarnation == 0
    ):
        return False
    if (order.term, order.number) <= (link.term, link.number):
        return False
    adopt(turn, link, order.term, order.incarnation)
    turn.state.links[order.shard] = evolve(turn.state.links[order.shard], number=order.number)
    return True


def drive_links(turn: Turn) -> None:
    """On each `Tick`, send the registrations, heartbeats and inventories that are due."""
    turn.state.started = True
    for link in list(turn.state.links.values()):
        if not link.registered:
            if link.register_at <= turn.now:
                _register(turn, link)
            continue
        if link.heartbeat_at <= turn.now:
            _beat(turn, link)
        if link.inventory_at <= turn.now:
            turn.inventories[link.shard] = None
            hope_for_room(turn)


def _register(turn: Turn, link: Link) -> None:
    config = turn.config
    interval = min(config.register_ms << min(link.register_tries, 20), config.register_ms_max)
    turn.state.links[link.shard] = evolve(
        link, register_at=turn.now + interval, register_tries=link.register_tries + 1
    )
    turn.send(
        link.peer,
        Register(
            config.name,
            turn.boot,
            config.address,
            config.capacity,
            turn.fills(),
            config.stores,
            config.group_slots,
            link.over,
            link.cluster,
            config.copies_max,
            config.host,
        ),
    )


def say_goodbye(turn: Turn) -> None:
    """Send each directory a final heartbeat, so that it need not wait for the lease to expire."""
    for link in list(turn.state.links.values()):
        if link.registered and not turn.state.fenced:
            _beat(turn, link, last=True)


def _beat(turn: Turn, link: Link, *, last: bool = False) -> None:
    config = turn.config
    stuck = stuck_lines(turn.state, turn.now, config.guard_stuck_ms, config.stuck_max)
    unheard = tuple([fact for copy, fact in turn.state.unheard.items() if copy.shard == link.shard])
    reads = tuple(
        [(copy, times) for copy, times in turn.state.reads.items() if copy.shard == link.shard]
    )
    shared = (
        tuple([turn.state.shared_reads.pop(copy, 0) for copy, _ in reads])
        if turn.state.shared_reads
        else ()
    )
    for copy, _ in reads:
        del turn.state.reads[copy]
    turn.state.links[link.shard] = evolve(link, heartbeat_at=turn.now + config.heartbeat_ms)
    turn.send(
        link.peer,
        Heartbeat(
            config.name,
            link.incarnation,
            link.term,
            link.number,
            turn.fills(),
            stuck,
            config.address,
            peers_of(turn.state, link.shard),
            last,
            unheard,
            reads,
            shared=shared,
        ),
    )


def speak(turn: Turn) -> None:
    """Send each shard its pending reports at the end of a step.

    The order is a heartbeat (if quarantine or a capacity shortfall has changed), the facts, and
    then the inventory. An inventory is therefore never older than the facts sent with it.
    """
    if not (turn.inventories or turn.heartbeat or turn.has_facts):
        return
    for link in list(turn.state.links.values()):
        due = link.shard in turn.inventories and link.registered
        if due:
            for copy in turn.state.copies.values():
                if copy.id.shard == link.shard and copy.failed:
                    tell_again(turn, copy)  # an inventory entry cannot express failure
        if turn.heartbeat and link.registered:
            _beat(turn, link)
        turn.facts(link)
        if due:
            _tell_inventory(turn, turn.state.links[link.shard])


def _tell_inventory(turn: Turn, link: Link) -> None:
    """Send the inventory of one shard's local copies, split into parts.

    Shared-store objects are not included, because they are not stored on this node.
    """
    config = turn.config
    entries = inventory_of(turn.state, config, link.shard)
    snapshot = link.snapshot + 1
    turn.state.links[link.shard] = evolve(
        link, snapshot=snapshot, inventory_at=turn.now + config.inventory_ms
    )
    size = config.inventory_part
    parts = max(1, -(-len(entries) // size))
    for part in range(parts):
        piece = _described(turn, entries[part * size : (part + 1) * size])
        turn.send(
            link.peer,
            Inventory(
                config.name, link.incarnation, link.term, link.number, snapshot, part, parts, piece
            ),
        )


def take_identify(turn: Turn, order: Order, body: Identify) -> None:
    """Respond to `Identify` with a fresh inventory that includes the requested specs."""
    turn.unknown = frozenset(body.copies)
    if body.page:
        state, config = turn.state, turn.config
        link = state.links[order.shard] = evolve(
            state.links[order.shard], inventory_at=turn.now + config.inventory_ms
        )
        entries = _described(
            turn,
            [_entry(config, state.copies[copy]) for copy in body.copies if copy in state.copies],
        )
        turn.send(
            link.peer,
            Inventory(
                config.name, link.incarnation, link.term, link.number, 0, 0, 1, entries, page=True
            ),
        )
    else:
        turn.inventories[order.shard] = None


def _described(turn: Turn, entries: list[InventoryEntry]) -> tuple[InventoryEntry, ...]:
    """Add the `Spec` to the entries of verified copies that the directory has asked about.

    Specs that exceed the message size limit are omitted, and the directory asks for them again.
    """
    if not turn.unknown:
        return tuple(entries)
    room = SPEC_CHARS_MAX
    told = []
    for entry in entries:
        if entry.copy in turn.unknown and entry.condition is Condition.VERIFIED and room > 0:
            spec = turn.state.copies[entry.copy].spec
            room -= len(repr(spec))
            told.append(evolve(entry, spec=spec))
        else:
            told.append(entry)
    return tuple(told)


def inventory_of(
    state: NodeState, config: NodeConfig, shard: int, after: CopyId = NO_COPY
) -> list[InventoryEntry]:
    """Return the node's copies of one shard after the ID `after`, in ID order.

    Shared-store objects are not included, because they are not stored on this node.
    """
    copies = [
        copy
        for copy_id, copy in state.copies.items()
        if copy_id.shard == shard and not copy.store and copy_id > after
    ]
    copies.sort(key=lambda copy: copy.id)
    return [_entry(config, copy) for copy in copies]


def list_copies(turn: Turn, request: ListCopies) -> None:
    """Respond with one page of the inventory, for audits.

    `request.after` selects the shard, and `NO_COPY` means shard 0. A page has at most
    `inventory_part` entries regardless of the requested limit, and `more` is true if others follow.
    """
    if request.limit < 1:
        turn.deny(
            request, "BadRequest", "the page limit must be at least 1", check="limit_positive"
        )
        return
    entries = inventory_of(turn.state, turn.config, max(0, request.after.shard), request.after)
    page = tuple(entries[: min(request.limit, turn.config.inventory_part)])
    turn.reply(
        request.client,
        CopiesListed(turn.config.name, request.token, page, len(entries) > len(page)),
    )


def node_stat(turn: Turn, request: NodeStat) -> None:
    """Respond with the node's status. Incarnation, term and order number are those of shard 0."""
    state, link = turn.state, turn.state.links[0]
    jobs = tuple(
        f"{'fetch' if job.token else 'clone'} {job.copy} from {job.source_copy}"
        for job in state.jobs.values()
    )
    answer = NodeStatus(
        turn.config.name,
        request.token,
        turn.boot,
        link.incarnation,
        link.term,
        link.number,
        turn.fills(),
        len(state.copies),
        guard_lines(state),
        jobs,
    )
    turn.reply(request.client, answer)


def _entry(config: NodeConfig, copy: Copy) -> InventoryEntry:
    place = readable_place(copy, config) or (copy.places[0] if copy.places else None)
    # A copy without an instance is listed as HBM, so that it is not taken for an unreadable file.
    tier = Tier.HBM if place is None else place.instance.tier
    slots = sum([count_of(place.slots) for place in copy.places])
    return InventoryEntry(copy.id, copy.condition, copy.manifest, tier, slots)
