"""A node and its directories: registration, heartbeats, inventories, and the gate that orders pass
(rules 7 to 9).

One link per shard. `(term, incarnation)` is adopted when it is not lower in either; the last number
taken then starts again at 0, and a full inventory follows, because the directory has to learn what
is here before it may rely on absence.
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
"""Per 1,000 copies: how long an inventory counts as in flight. Until it has been read, each
heartbeat asks for another.
"""


def registered(turn: Turn, event: Registered) -> None:
    """Our registration counts. An answer to another boot or to an older registration is not for
    us.
    """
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
    """The name is another boot's.

    If we had it before, we have been replaced. If not, we ask again until its lease is over, and
    stop if it is heard after the lease that it had when we first asked: then it lives.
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
    """Our folders bear the mark of this cluster.

    But who has been in another one has its bytes in memory, and never joins.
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
    """A new term or incarnation: orders count from its beginning, and a full inventory is due.

    The same one: nothing.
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
    """Come back under the same boot.

    Asked twice, it is done once: the interval of `Register` decides about repetition.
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
    """Another boot has our name. That is final, whichever shard says so: a node that one shard
    can't use works for none.

    If `boot` is our own, we have a newer incarnation and don't know it yet: `Registered` was lost
    or is late (rule 9).
    """
    link = turn.state.links.get(event.shard)
    if link is None or event.incarnation != link.incarnation or turn.state.fenced:
        turn.drop()
    elif event.boot == turn.boot:
        register_again(turn, RegisterAgain(event.shard, event.term, event.incarnation))
    else:
        turn.state.fenced = True


def passes(turn: Turn, order: Order) -> bool:
    """FENCE-1: the current incarnation, and a `(term, number)` above the last taken.

    Takes the number if so.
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


# ---- what the node says of itself


def drive_links(turn: Turn) -> None:
    """On Tick: register, or beat and tell the inventory, where it is due."""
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
    """A last heartbeat to each directory that has us: nobody has to wait for the end of our
    lease.
    """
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
    """At the end of a step, per shard: a heartbeat if quarantine or `short` has changed, then
    facts, then the inventory. So the inventory is never older than the facts beside it.
    """
    if not (turn.inventories or turn.heartbeat or turn.has_facts):
        return
    for link in list(turn.state.links.values()):
        due = link.shard in turn.inventories and link.registered
        if due:
            for copy in turn.state.copies.values():
                if copy.id.shard == link.shard and copy.failed:
                    tell_again(turn, copy)  # an inventory can't say "failed"
        if turn.heartbeat and link.registered:
            _beat(turn, link)
        turn.facts(link)
        if due:
            _tell_inventory(turn, turn.state.links[link.shard])


def _tell_inventory(turn: Turn, link: Link) -> None:
    """All local copies of one shard, in parts.

    Objects in stores are not in it: they are no copies at this node.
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
    """Say it with an inventory that was made after this order."""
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
    """With the Spec of each verified copy that the directory does not know, as far as one message
    has room: it asks again.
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
    """What the node has of one shard, in id order.

    Objects in stores are not in it: they are no copies at this node.
    """
    copies = [
        copy
        for copy_id, copy in state.copies.items()
        if copy_id.shard == shard and not copy.store and copy_id > after
    ]
    copies.sort(key=lambda copy: copy.id)
    return [_entry(config, copy) for copy in copies]


def list_copies(turn: Turn, request: ListCopies) -> None:
    """A page of the inventory of the shard of `after` (`NO_COPY`: shard 0), for audits.

    A page has at most `inventory_part` entries, whatever was asked for; `more` says whether that
    was all.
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
    """What people ask. Incarnation, term and number are those of the first shard."""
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
    # What lies nowhere is no file that can't be read now.
    tier = Tier.HBM if place is None else place.instance.tier
    slots = sum([count_of(place.slots) for place in copy.places])
    return InventoryEntry(copy.id, copy.condition, copy.manifest, tier, slots)
