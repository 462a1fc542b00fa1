"""Node membership: registration, heartbeats, lease expiry and draining.

See Fencing and "Node leases and rejoining" in protocol.md.
"""

from __future__ import annotations

from itertools import islice

from pinfold.core import effects, orders
from pinfold.core.answers import DrainAccepted, ItemAnswer
from pinfold.core.commands import Drain
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import pinning, purging
from pinfold.core.directory.policy import read_rates, tenants
from pinfold.core.directory.records import capacity, leases, migration
from pinfold.core.directory.records.ledger import copy_in, happen, read_off
from pinfold.core.directory.records.table import On
from pinfold.core.directory.state import DirectoryState, Group, Link, Mark, Node
from pinfold.core.effects import Send
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, GroupId, NodeName, Peer, Reason, Role, Tier
from pinfold.core.reports import Heartbeat, Register

ON_RECORD = Peer("")
"""A placeholder address that means the node's recorded address."""
NOBODY = ""
"""The boot of a node that has not registered since a restore.

The first process to register under that name owns it.
"""


def register(turn: Turn, event: Register) -> None:
    """Register a node, with a new incarnation unless the same boot still holds its lease.

    A name belongs to its boot until the lease expires. Another boot may then take the name. It must
    give the incarnation that it replaces, so that a dead boot's delayed `Register` cannot replace a
    newer registration.
    """
    state, config = turn.state, turn.config
    if (
        not event.node
        or len(event.node.encode("utf-8", "surrogatepass")) > config.name_chars_max
        or not capacity.is_count(event.capacity, event.group_slots, event.copies_max)
        or len(event.host) > config.name_chars_max
        or not capacity.are_fills(event.tiers)
        or any(s.name == event.node for s in config.stores)
    ):
        turn.count("refused_registrations")
        return
    if event.cluster != state.cluster:
        _name_cluster(turn, event)
        return
    if event.node in state.lapsing:
        turn.count("registrations_put_off")  # the node will retry
        return
    known = state.nodes.get(event.node)
    if known is not None and known.boot == event.boot and known.alive:
        _welcome(turn, known, event)
        return
    meta = state.meta
    if (
        known is not None
        and known.boot not in (NOBODY, event.boot)
        and (known.alive or known.incarnation != event.over)
    ):
        _refuse_name(turn, known, event)
        return
    incarnation = turn.next_revision()
    draining = known is not None and known.draining
    record = Node(
        event.node,
        event.address,
        event.boot,
        incarnation,
        event.capacity,
        event.stores,
        True,
        draining,
        event.group_slots,
        event.copies_max,
        event.host,
    )
    state.nodes[event.node] = record
    state.links[event.node] = Link(0, turn.now, False, event.tiers)
    state.numbers.pop(event.node, None)  # order numbers restart in each incarnation
    turn.persist.append((effects.NODES, event.node, record))
    turn.count("registrations")
    if known is not None:
        for other in state.nodes.values():
            if other.alive and other.name != event.node:
                turn.send.append(
                    Send(
                        other.address,
                        orders.PeerGone(meta.shard, meta.term, event.node, known.incarnation),
                    )
                )
    _welcome(turn, record, event)


def _name_cluster(turn: Turn, event: Register) -> None:
    """Send this cluster's ID to a node that tried to register without it.

    A node must not register with another cluster's data. The directory would free that data, or
    mistake it for newer data of its own.
    """
    state = turn.state
    places = (event.node, *event.stores)
    marked = tuple([name for name in places if name in state.marks and state.marks[name].cluster])
    used = tuple(
        [
            name
            for name in places
            if any(name in (node.name, *node.stores) for node in state.nodes.values())
        ]
    )
    meta = state.meta
    notice = orders.OtherCluster(
        meta.shard, meta.term, event.node, event.boot, state.cluster, marked, used
    )
    turn.send.append(Send(event.address, notice))
    if event.cluster:
        turn.count("other_clusters")


def _note_marks(turn: Turn, event: Register) -> None:
    """Record that the folders of a registering node and of its stores are marked.

    From now on, a missing mark means that the disk is unavailable. Without persisted records, the
    marks are the directory's only list of the nodes and stores that may hold data.
    """
    state = turn.state
    own = state.cluster if any(fill.tier > Tier.DRAM for fill in event.tiers) else ""
    for name, cluster in (
        ((event.node, own), *[(store, state.cluster) for store in event.stores])
        if state.cluster
        else ()
    ):
        if name not in state.marks or (cluster and not state.marks[name].cluster):
            state.marks[name] = Mark(cluster)
            turn.persist.append((effects.MARKS, name, state.marks[name]))


def _refuse_name(turn: Turn, known: Node, event: Register) -> None:
    """Tell a registering node which incarnation holds its name.

    While that lease is valid, also send the holder's address, the time of its last message and the
    time left.
    """
    meta, lease_ms = turn.state.meta, turn.config.node_lease_ms
    notice = orders.NameTaken(meta.shard, meta.term, event.node, event.boot, known.incarnation)
    if known.alive:
        due = turn.state.node_due[known.name]
        notice = evolve(
            notice,
            holder=known.address,
            heard_ms=due - lease_ms,
            lease_ms=lease_ms,
            left_ms=max(0, due - turn.now),
        )
    turn.send.append(Send(event.address, notice))
    turn.count("names_taken")


def _welcome(turn: Turn, node: Node, event: Register) -> None:
    """Update a node's record from its `Register`, renew its lease and send `Registered`."""
    state, config = turn.state, turn.config
    _note_marks(turn, event)
    told = evolve(
        node,
        address=event.address,
        capacity=event.capacity,
        stores=event.stores,
        group_slots=event.group_slots,
    )
    if told != node:
        moved, node = told.address != node.address, told
        state.nodes[node.name] = node
        for group in state.copies_at.get(node.name, {}).values() if moved else ():
            state.routes.pop(group, None)
        turn.persist.append((effects.NODES, node.name, node))
    state.shrunk.pop(node.name, None)
    if state.used.get(node.name, 0) > node.capacity:
        state.shrunk[node.name] = None
    state.in_vain.clear()
    leases.renew_node(turn, node.name)
    turn.wake(turn.now + config.node_lease_ms)
    meta = state.meta
    turn.send.append(
        Send(
            event.address,
            orders.Registered(
                meta.shard, meta.term, node.name, event.boot, node.incarnation, config.node_lease_ms
            ),
        )
    )


def heartbeat(turn: Turn, event: Heartbeat) -> None:
    """Renew the lease of a node's current incarnation, or end the lease on its last heartbeat.

    Any other incarnation is rejected with the reason (`refuse_incarnation`).
    """
    if not capacity.are_fills(event.tiers):
        turn.count("refused_heartbeats")
        return
    state = turn.state
    meta = state.meta
    node = state.nodes.get(event.node)
    if node is None or not node.alive or event.incarnation != node.incarnation:
        refuse_incarnation(turn, event.node, event.incarnation, event.address)
        return
    if event.last:
        lapse(turn, node)
        return
    leases.renew_node(turn, node.name)
    link = state.links.get(node.name) or Link()
    same_term = event.term == meta.term
    seen = event.number if same_term else 0
    # An order that the node has not acknowledged for a whole repair interval was lost or dropped.
    # Request an inventory to find out which.
    behind = (
        same_term
        and seen < state.numbers.get(node.name, 0)
        and link.seen == seen
        and turn.now - link.seen_at >= turn.config.repair_ms
    )
    seen_at = link.seen_at if link.seen == seen and not behind else turn.now
    withheld = capacity.withheld(state, node.name)
    state.links[node.name] = evolve(
        link,
        seen=seen,
        seen_at=seen_at,
        tiers=event.tiers,
        stuck=event.stuck,
        symptoms=event.symptoms,
        demands=event.demands,
    )
    # Postpone the next scan of these stores, which would make the running scan's result stale.
    for store in event.listing:
        note = state.scans.get(store)
        if note is not None and note.node == node.name:
            state.scans[store] = evolve(
                note, due=turn.now + max(turn.config.scan_ms, turn.config.node_lease_ms)
            )
    if capacity.withheld(state, node.name) != withheld:
        state.in_vain.clear()
        turn.wake(turn.now)
    for name, incarnation in event.peers:
        peer = state.nodes.get(name)
        if peer is not None and peer.incarnation > incarnation:
            turn.send.append(
                Send(node.address, orders.PeerGone(meta.shard, meta.term, name, incarnation))
            )
    for copy, times in event.reads:
        group = state.group_of.get(copy)
        if group is not None:
            pinning.touch(turn, group, times=times)
    if event.reads or node.name in state.heat:
        read_rates.observe(turn, event)
    wanted = (not link.ready and node.name not in state.comparing) or not same_term or behind
    renewed = orders.HeartbeatSeen(meta.shard, meta.term, node.incarnation, wanted, event.facts)
    if state.tenants:
        renewed = evolve(
            renewed,
            limits=tuple(state.tenants.values()),
            shares=tenants.shares_of(state, node.name),
        )
        for tenant, _, throttled in event.demands:
            tenants.count_throttled(state, tenant, throttled)
    turn.send.append(Send(node.address, renewed))


def refuse_incarnation(
    turn: Turn, name: NodeName, incarnation: int, address: Peer = ON_RECORD
) -> None:
    """Reject a message from an old incarnation, which has no effect (FENCE-1).

    The sender gets `FencedOff` if it was replaced, and `RegisterAgain` if its lease only expired.
    """
    state = turn.state
    node = state.nodes.get(name)
    meta = state.meta
    turn.count("stale_reports")
    answer_to = address or (ON_RECORD if node is None else node.address)
    if not answer_to:
        return
    notice: orders.RegisterAgain | orders.FencedOff
    if node is not None and node.alive and incarnation < node.incarnation:
        notice = orders.FencedOff(meta.shard, meta.term, incarnation, node.boot)
    else:
        notice = orders.RegisterAgain(meta.shard, meta.term, incarnation)
    turn.send.append(Send(answer_to, notice))


def is_current(turn: Turn, name: NodeName, incarnation: int) -> Node | None:
    """Return the node if it is alive in this incarnation, and otherwise None."""
    node = turn.state.nodes.get(name)
    if node is None or not node.alive or node.incarnation != incarnation:
        return None
    return node


def lapse(turn: Turn, node: Node) -> None:
    """End a node's lease, and start marking its copies.

    INCOMING and FREEING copies are removed, all others become absent, and holds remain.
    """
    state = turn.state
    turn.next_revision()
    is_empty = (
        purging.has_told(state, node)
        and not state.copies_at.get(node.name)
        and node.name not in state.comparing
    )
    lapsed = evolve(node, alive=False, retired=node.draining and is_empty)
    state.nodes[node.name] = lapsed
    turn.persist.append((effects.NODES, node.name, lapsed))
    state.node_due.pop(node.name, None)
    leases.lift_node(turn, node.name)
    state.arriving.pop(node.name, None)
    state.comparing.pop(node.name, None)
    state.easing.pop(node.name, None)
    state.heat.pop(node.name, None)
    state.links[node.name] = Link(0, turn.now, False)
    turn.count("lapses")
    state.lapsing[node.name] = len(state.copies_at.get(node.name, ()))
    lapse_some(turn, node.name)
    for group_id in tuple(state.moves.get(node.name, ())):
        _end_spill(turn, state.groups[group_id])


def lapse_some(turn: Turn, name: NodeName) -> None:
    """Mark one batch of an expired node's copies as absent or removed. Later ticks mark the rest.

    An unmarked copy is treated like one on a dead node whose failure is not yet detected. The node
    cannot register again until all are marked.
    """
    state, config = turn.state, turn.config
    here = state.copies_at.get(name, {})
    left = min(state.lapsing.pop(name), len(here))
    some = list(islice(here.items(), min(left, config.housekeeping_items)))
    for copy_id, group_id in some:
        if copy_id in here:
            here[copy_id] = here.pop(copy_id)
            _lapse_copy(turn, copy_id, group_id, config.absent_limit_ms)
    if left > len(some):
        state.lapsing[name] = left - len(some)
        turn.wake(turn.now)


def still_lapsing(state: DirectoryState) -> dict[NodeName, int]:
    """Return the expired nodes whose copies the previous term did not finish marking."""
    found = {}
    for node in state.nodes.values():
        here = state.copies_at.get(node.name, {})
        copies = (
            copy_in(state.copies[group_id], copy_id)
            for copy_id, group_id in here.items()
            if not node.alive
        )
        if any(copy is not None and not copy.absent for copy in copies):
            found[node.name] = len(here)
    return found


def _lapse_copy(turn: Turn, copy_id: CopyId, group_id: GroupId, limit_ms: int) -> None:
    state = turn.state
    state.ordered.pop(copy_id, None)
    group = state.groups[group_id]
    copy = copy_in(state.copies[group_id], copy_id)
    if copy is None:
        return
    if copy.role is Role.INCOMING:
        migration.end_incoming(turn, group, copy_id, Reason.NODE_LOST, gone=True)
    elif copy.role is Role.FREEING:
        migration.gone(turn, group, copy, Reason.NODE_LOST)
    elif not copy.absent:
        happen(turn, group, On.LAPSE, copy, read_off(turn, group, copy, due=turn.now + limit_ms))


def _end_spill(turn: Turn, group: Group) -> None:
    """Abort an expired node's move to a shared store, because no other node writes that object.

    The store's steward frees any data that was written.
    """
    target = copy_in(turn.state.copies[group.id], group.target)
    if target is not None and target.store:
        migration.end_incoming(turn, group, target.id, Reason.NODE_LOST)


def forget(turn: Turn, name: NodeName) -> None:
    """Delete the records of an unreachable node that holds no copies.

    A node that later registers under the same name counts as new.
    """
    state = turn.state
    turn.next_revision()
    if state.nodes.pop(name, None) is not None:
        turn.persist.append((effects.NODES, name, None))
    if state.marks.pop(name, None) is not None:
        turn.persist.append((effects.MARKS, name, None))
    if state.restored.pop(name, None) is not None:
        turn.persist.append((effects.RESTORED, name, None))
    for table in (state.idle, state.links, state.numbers, state.shrunk, state.balanced_at):
        table.pop(name, None)
    turn.count("nodes_forgotten")


def drain(turn: Turn, body: Drain) -> ItemAnswer | Refusal:
    """Start or stop draining a node. Background work then moves its copies."""
    state = turn.state
    if turn.tenant:
        return Refusal("Forbidden", "a tenant's key cannot drain a node", check="all_tenants")
    node = state.nodes.get(body.node)
    if node is None:
        return Refusal("UnknownNode", f"{body.node!r}", check="known_node")
    if node.draining != body.on:
        turn.next_revision()
        changed = evolve(node, draining=body.on)
        state.nodes[node.name] = changed
        turn.persist.append((effects.NODES, node.name, changed))
        state.in_vain.clear()
        turn.wake(turn.now)
    return DrainAccepted(node.name, len(state.copies_at.get(node.name, {})), turn.revision)
