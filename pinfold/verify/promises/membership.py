"""The rules about how the directory registers nodes, rejects their messages and retires them."""

from __future__ import annotations

from typing import Any

from pinfold.core import effects, orders, reports
from pinfold.core.directory.records.capacity import COUNT_MAX
from pinfold.core.directory.state import Copy, DirectoryState, Node
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import INCOMING, NodeName, Tier
from pinfold.verify.promises.records import (
    FORGOTTEN,
    RECORD_TABLES,
    find_copy,
    get_link,
    is_held,
    is_unconfirmed,
    list_differing_fields,
    may_have_unknown_copies,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import Step, on_node_message, on_part, on_protocol

FROM_INCARNATION = (reports.Heartbeat, reports.Inventory, reports.Report)
REGISTERED_FIELDS = ("boot", "address", "capacity", "stores", "group_slots", "copies_max", "host")


def is_acceptable(step: Step) -> bool:
    """Return whether the event is a node's message that the directory must act on."""
    if type(step.event) in FROM_INCARNATION:
        return _is_current(step) and not _is_malformed(step)
    return type(step.event) is reports.Register and not _is_malformed(step)


def _is_current(step: Step) -> bool:
    node = step.before.nodes.get(step.event.node)
    return node is not None and node.alive and node.incarnation == step.event.incarnation


def _is_malformed(step: Step) -> bool:
    message = step.event
    if type(message) is reports.Inventory:
        is_numbered = 0 <= message.part < message.parts <= step.config.inventory_parts_max
        return _is_current(step) and not is_numbered
    counts = []
    for fill in getattr(message, "tiers", ()):
        counts += [fill.capacity, fill.used, fill.quarantined, fill.short, fill.overhead]
    if type(message) is reports.Register:
        if not _has_valid_names(step):
            return True
        counts += [message.capacity, message.group_slots, message.copies_max]
    return not all(0 <= count <= COUNT_MAX for count in counts)


def _has_valid_names(step: Step) -> bool:
    limit = step.config.name_chars_max
    is_store = any(store.name == step.event.node for store in step.config.stores)
    return not is_store and 0 < len(step.event.node) <= limit and len(step.event.host) <= limit


@on_part(*FROM_INCARNATION)
def check_stale_report_changes_no_record(step: Step) -> None:
    """FENCE-1: a message from a dead or replaced incarnation changes no record."""
    if not _is_current(step):
        changed = list_differing_fields(step.before, step.after, RECORD_TABLES)
        require(not changed, "FENCE-1", "a stale report counts")


@on_protocol(*FROM_INCARNATION)
def check_stale_node_is_told(step: Step) -> None:
    """FENCE-1: a stale incarnation learns that it was replaced, or that it must register again."""
    message = step.event
    if _is_current(step) or _is_malformed(step):
        return
    meta = step.after.meta
    node = step.before.nodes.get(message.node)
    notice: Any = orders.RegisterAgain(meta.shard, meta.term, message.incarnation)
    if node and node.alive and message.incarnation < node.incarnation:
        notice = orders.FencedOff(meta.shard, meta.term, message.incarnation, node.boot)
    address: Any = getattr(message, "address", "") or (node and node.address)
    expected = [effects.Send(address, notice)] if address else []
    sent = [send for send in step.ready.send if type(send.message) is not orders.Order]
    require(sent == expected, "FENCE-1", "the stale {} gets {}", message, sent or "no refusal")


@on_protocol(reports.Register, reports.Heartbeat, reports.Inventory)
def check_malformed_message_is_ignored(step: Step) -> None:
    """REFUSE-2: a node's message with a name or a count out of range has no effect."""
    if _is_malformed(step):
        is_ignored = (
            not step.ready.send and step.before.membership.links == step.after.membership.links
        )
        require(is_ignored, "REFUSE-2", "{} is accepted", step.event)


@on_protocol()
def check_only_drained_node_retires(step: Step) -> None:
    """PURGE-1: purges skip a failed node exactly if it was drained, and is known to be empty."""
    before = step.before
    for node in _list_failed_nodes(step):
        link = get_link(before, node.name)
        has_inventory = link.ready and node.name not in before.inventories.comparing
        was_finished = before.nodes[node.name].retired
        is_known = (has_inventory or was_finished) and not may_have_unknown_copies(link)
        # The facts in a last heartbeat apply first.
        copies_at = step.after.copies_at if step.facts else before.copies_at
        is_drained = node.draining and is_known and node.name not in copies_at
        if node.retired:
            require(is_drained, "PURGE-1", "{} may have data, but is retired", node.name)
        elif not (step.facts or before.restored):
            require(not is_drained, "PURGE-1", "purges wait for the drained {}", node.name)


@on_protocol()
def check_drain_finishes_only_on_empty_node(step: Step) -> None:
    """PURGE-1: a running node is recorded as drained only after an inventory, and stays empty."""
    state = step.after
    for name, node in state.nodes.items():
        if not (node.alive and node.retired):
            continue
        require(node.draining and name not in state.copies_at, "PURGE-1", "{} has copies", node)
        if not step.before.nodes[name].retired:
            link = get_link(state, name)
            is_known = link.ready and not may_have_unknown_copies(link)
            require(is_known, "PURGE-1", "{} may have data, but is retired", name)


@on_protocol()
def check_failed_node_stops_spilling(step: Step) -> None:
    """MOVE-1: a node's failure aborts its spills, and it takes no part in new moves."""
    state = step.after
    for node in _list_failed_nodes(step):
        require(
            not state.membership.links[node.name].ready,
            "MOVE-1",
            "{} is dead, but ready",
            node.name,
        )
        for group in state.moves.get(node.name, ()):
            is_spilling = any(copy.store and copy.role is INCOMING for copy in state.copies[group])
            require(not is_spilling, "MOVE-1", "{} is dead, but spills", node.name)


def _list_failed_nodes(step: Step) -> list[Node]:
    earlier = step.before.nodes
    return [
        node
        for node in step.after.nodes.values()
        if not node.alive and earlier.get(node.name, node).alive
    ]


@on_protocol()
def check_dead_nodes_copies_are_absent(step: Step) -> None:
    """COPY-2: once a node's failure is processed, each copy that it keeps is absent.

    The copy's record shows that, or for a sole copy without holds or pending work, the node's.
    """
    state = step.after
    for name, node in state.nodes.items():
        if not node.alive and name not in state.membership.expiring_nodes:
            for key in state.copies_at.get(name, ()):
                copy = find_copy(state, key)
                is_absent = copy and (copy.absent or _is_covered_by_node(state, copy))
                require(is_absent, "COPY-2", "{} is dead, but has copies", name)


def _is_covered_by_node(state: DirectoryState, copy: Copy) -> bool:
    group = state.groups[state.group_of[copy.id]]
    is_idle = not (group.leaving or group.wanted_copies > 1 or is_held(state, group.id))
    return is_idle and state.nodes[copy.node].unconfirmed > 0 and is_unconfirmed(state, copy)


@on_protocol()
def check_only_inventory_confirms_copies(step: Step) -> None:
    """COPY-2: a node's copies count again after an inventory, or if the same process returns."""
    for name, old in step.before.nodes.items():
        new = step.after.nodes.get(name)
        if not (old.unconfirmed and new and new.unconfirmed != old.unconfirmed):
            continue
        has_inventory = type(step.event) in (reports.Inventory, Tick) and old.alive and new.alive
        has_inventory = has_inventory and name not in step.after.inventories.comparing
        had_confirmed = old.unconfirmed == old.incarnation and new.boot == old.boot
        has_stalled = type(step.event) is reports.Register and had_confirmed and not old.stopped
        is_being_recorded = name in step.after.membership.expiring_nodes
        is_justified = has_inventory or has_stalled or is_being_recorded
        require(is_justified, "COPY-2", "{} is trusted without an inventory", name)


@on_protocol()
def check_unconfirmed_copies_get_their_time(step: Step) -> None:
    """REPL-2: a failed node's copies have `absent_limit` to return, and no longer."""
    deadlines = step.after.membership.absence_due
    for node in _list_failed_nodes(step):
        if node.unconfirmed and node.name in step.after.copies_at:
            due = step.now + step.config.absent_limit_ms
            require(deadlines.get(node.name) == due, "REPL-2", "a wrong absence limit")
    for name, node in step.after.nodes.items():
        if node.alive:
            require(name not in deadlines, "REPL-2", "the running {} may lose its copies", name)
        elif node.unconfirmed and name in step.after.copies_at:
            require(name in deadlines, "REPL-2", "the copies of {} are kept for good", name)


@on_node_message(reports.Register)
def check_registration_gets_its_response(step: Step) -> None:
    """ORDER-1: a node is registered, unless its cluster differs or its name is not free yet."""
    request = step.event
    old = step.before.nodes.get(request.node)
    expected: list[object]
    if request.cluster != step.before.cluster:
        expected = [_make_other_cluster(step)]
    elif old and _must_wait(step, old):
        expected = []  # the node retries while its old copies are processed
    elif old and _is_name_taken(old, request):
        expected = [_make_name_taken(step, old)]
    else:
        require(request.node in step.after.nodes, "ORDER-1", "{} is ignored", request)
        incarnation = step.after.nodes[request.node].incarnation
        expected = [orders.Registered(*_make_header(step), incarnation, step.config.node_lease_ms)]
    told = [send.message for send in step.ready.send if send.target == request.address]
    require(told == expected, "ORDER-1", "{} gets {} instead of {}", request, told, expected)


def _must_wait(step: Step, old: Node) -> bool:
    is_gone = old.stopped or bool(list_differing_fields(old, step.event, ("boot", "address")))
    return old.boot == FORGOTTEN or (is_gone and old.name in step.before.membership.expiring_nodes)


def _is_name_taken(old: Node, request: reports.Register) -> bool:
    is_other_process = old.boot not in ("", request.boot)
    return is_other_process and (old.alive or old.incarnation != request.over)


def _make_header(step: Step) -> tuple[int, int, NodeName, str]:
    return step.after.meta.shard, step.after.meta.term, step.event.node, step.event.boot


def _make_other_cluster(step: Step) -> orders.OtherCluster:
    state = step.before
    locations = step.event.node, *step.event.stores
    marked = [name for name in locations if name in state.marks and state.marks[name].cluster]
    known = [name for node in state.nodes.values() for name in (node.name, *node.stores)]
    used = [name for name in locations if name in known]
    return orders.OtherCluster(*_make_header(step), state.cluster, tuple(marked), tuple(used))


def _make_name_taken(step: Step, old: Node) -> orders.NameTaken:
    notice = orders.NameTaken(*_make_header(step), old.incarnation)
    if not old.alive:
        return notice
    due = step.before.leases.node_due[old.name]
    lease_ms = step.config.node_lease_ms
    left_ms = max(0, due - step.now)
    return evolve(
        notice, holder=old.address, heard_ms=due - lease_ms, lease_ms=lease_ms, left_ms=left_ms
    )


def _find_registered_node(step: Step) -> Node | None:
    return step.after.nodes[step.event.node] if step.list_sent(orders.Registered) else None


@on_node_message(reports.Register)
def check_returning_node_is_new_incarnation(step: Step) -> None:
    """FENCE-1: a registration keeps the node's incarnation exactly if its lease had not ended."""
    if node := _find_registered_node(step):
        require(node.alive, "FENCE-1", "a registered node is dead")
        if old := step.before.nodes.get(node.name):
            is_kept = node.incarnation == old.incarnation
            require(is_kept == old.alive, "FENCE-1", "a wrong incarnation")


@on_node_message(reports.Register)
def check_registration_is_recorded(step: Step) -> None:
    """ORDER-1: a node is recorded as it describes itself. A new incarnation's orders start at 1."""
    state = step.after
    if node := _find_registered_node(step):
        wrong = list_differing_fields(node, step.event, REGISTERED_FIELDS)
        old = step.before.nodes.get(node.name)
        stays_retired = bool(old and old.alive and old.retired)
        require(
            not (wrong or node.stopped) and node.retired == stays_retired,
            "ORDER-1",
            "{} is recorded as {}",
            step.event,
            node,
        )
        if not (old and old.alive):
            require(
                state.membership.links[node.name].tiers == step.event.tiers,
                "ORDER-1",
                "old tiers count",
            )
            require(not state.membership.numbers.get(node.name), "ORDER-1", "old orders count")


@on_node_message(reports.Register)
def check_smaller_node_is_noticed(step: Step) -> None:
    """CAP-2: a node is marked for eviction exactly if it returns too small for its copies."""
    if node := _find_registered_node(step):
        is_over = step.after.used.get(node.name, 0) > node.capacity
        require(
            is_over == (node.name in step.after.membership.shrunk),
            "CAP-2",
            "{} is not shrunk",
            node.name,
        )


@on_node_message(reports.Register)
def check_registration_restarts_timers(step: Step) -> None:
    """LEASE-2, PURGE-1: a registration starts a lease, and ends its node's outage."""
    if node := _find_registered_node(step):
        due = step.now + step.config.node_lease_ms
        require(step.after.leases.node_due[node.name] == due, "LEASE-2", "no new lease")
        require(
            node.name not in step.after.membership.idle,
            "PURGE-1",
            "an old outage counts toward forgetting",
        )


@on_node_message(reports.Register)
def check_repeated_registration_writes_nothing(step: Step) -> None:
    """DUR-1: a registration commits only the records that it changes."""
    for table, key, record in step.ready.persist:
        if table in (effects.NODES, effects.MARKS):
            old = getattr(step.before, table).get(key)
            require(record != old, "DUR-1", "a repeated registration writes a record")


@on_node_message(reports.Register)
def check_peers_learn_of_new_incarnation(step: Step) -> None:
    """USE-1: exactly when a node returns, each live peer is told to release its old guards."""
    meta = step.after.meta
    old = step.before.nodes.get(step.event.node)
    expected = []
    if old and not old.alive and _find_registered_node(step):
        notice = orders.PeerGone(meta.shard, meta.term, old.name, old.incarnation)
        peers = [node for node in step.after.nodes.values() if node.alive and node.name != old.name]
        expected = [notice] * len(peers)
    require(step.list_sent(orders.PeerGone) == expected, "USE-1", "peers keep a node's guards")


@on_node_message(reports.Register)
def check_data_folders_are_on_record(step: Step) -> None:
    """COPY-2: each data folder is recorded, so that an unmounted disk is not seen as empty."""
    request = step.event
    if not (step.after.cluster and _find_registered_node(step)):
        return
    has_disk = any(fill.tier > Tier.DRAM for fill in request.tiers)
    for name in request.node, *request.stores:
        mark = step.after.marks.get(name)
        has_folder = has_disk or name != request.node
        is_recorded = mark and (mark.cluster or not has_folder)
        require(is_recorded, "COPY-2", "the folder of {} is not on record", name)
