"""Quiescence and repair conditions of a world.

A world is quiescent when the directory, nodes and stores have no work left and agree on every copy
(CAP-1, COPY-2, HOLD-2). The repair conditions decide when a heartbeat, an inventory or a scan has
work to do.
"""

from __future__ import annotations

from collections.abc import Sequence

from pinfold.core.audit import find_unfinished_work
from pinfold.core.directory.records.ledger import choose_node_to_maintain_store
from pinfold.core.directory.state import DirectoryState
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import GroupId, NodeName, Role
from pinfold.core.reports import Condition
from pinfold.verify.checker.directory_model import DirectoryModel
from pinfold.verify.checker.node_model import NodeModel
from pinfold.verify.checker.participants import Participants
from pinfold.verify.checker.storage_model import StoredBlocks
from pinfold.verify.reference import Reference
from pinfold.verify.reference.view import list_readable


def find_pending_work(
    participants: Participants,
    directory: DirectoryModel,
    nodes: Sequence[NodeModel],
    store: StoredBlocks,
) -> str:
    """Return the first reason why the cluster is not quiescent, or "" if it is."""
    if directory.machine is None:
        return "the directory is down"
    if directory.uncommitted:
        return "a commit is in flight"
    state = directory.machine.state
    if state.halted:
        return state.halted
    if not all(map(state.groups.get, _list_survivors(participants, directory.reference))):
        return "a group has no record although its data survived"
    reason = _find_pending_in_directory(state)
    if participants.file.background and directory.reference:
        reason = reason or _find_missing_copy(directory.reference)
    for model in nodes:
        reason = reason or _find_pending_at_node(participants, state, model)
    try:
        participants.expressions.check("quiescent", state=state, nodes=nodes, store=store)
    except InvariantViolation as unmet:
        reason = reason or str(unmet)
    return reason or _find_pending_in_stores(participants, state, store)


def _list_survivors(participants: Participants, reference: Reference | None) -> list[GroupId]:
    """Return the groups that a restore must bring back.

    A new write replaces its group's surviving copies at once, and may then be aborted.
    """
    if not (participants.file.restored and reference):
        return []
    single = [spec.group for spec in participants.specs if not spec.members]
    return [group for group in single if group not in reference.rewritten]


def _find_pending_in_directory(state: DirectoryState) -> str:
    if state.evictor.pressure or state.evictor.eviction_blocked:
        return "a capacity request is pending"
    return next((finding.what for finding in find_unfinished_work(state)), "")


def _find_missing_copy(model: Reference) -> str:
    """REPL-1: describe a copy that is owed although a node has space for it."""
    for group in model.list_short_groups(model.view):
        is_over = model.exceeds_quota(group.spec.key.tenant, group.spec.slots)
        if list_readable(group) and not is_over and model.find_spare_node(group, model.view):
            return f"{group.spec.key.prefix} lacks a promised copy"
    return ""


def _find_pending_at_node(
    participants: Participants, state: DirectoryState, model: NodeModel
) -> str:
    name = NodeName(participants.nodes[model.index])
    record = state.nodes.get(name)
    listed = state.copies_at.get(name, {})
    if model.machine is None:
        if record is not None and record.alive:
            return f"the failure of {name} is undetected"
        return f"{name} is down and has copies" if listed else ""
    node = model.machine.state
    link = node.link
    if (
        record is None
        or not record.alive
        or record.incarnation != link.incarnation
        or not link.registered
    ):
        return f"{name} is not registered"
    if not state.membership.links[record.name].ready:
        return f"{name} has sent no inventory"
    if link.term != state.meta.term:
        return f"{name} does not know the term"
    if model.operations or node.jobs or node.release_retries or node.guards:
        return f"{name} has work or guards"
    local = {copy_id for copy_id, copy in node.copies.items() if not copy.store}
    if local != set(listed):
        return f"{name} and its record differ"
    if any(copy.condition is not Condition.VERIFIED for copy in node.copies.values()):
        return f"{name} has a copy that is not verified"
    # No time passes in a world, so a drain waits for good for a node that stays down.
    may_wait = any(each.is_missing and not each.draining for each in state.nodes.values())
    if record.draining and listed and not (may_wait and name in state.drains.without_target):
        return f"{name} is draining"
    return ""


def _find_pending_in_stores(
    participants: Participants, state: DirectoryState, store: StoredBlocks
) -> str:
    for name in participants.stores:
        objects = {(revision, ordinal) for place, revision, ordinal, _ in store if place == name}
        listed = {(copy.revision, copy.ordinal) for copy in state.copies_at.get(NodeName(name), ())}
        if objects != listed:
            return f"{name} and its record differ"
    return ""


def node_needs_repair(state: DirectoryState, model: NodeModel) -> bool:
    """Return whether a heartbeat or inventory could correct the directory or this node."""
    if model.machine is None:
        return False
    node = model.machine.state
    link = node.link
    name = model.machine.config.name
    record = state.nodes.get(name)
    if (
        record is None
        or not record.alive
        or (record.incarnation, state.meta.term) != (link.incarnation, link.term)
    ):
        return True
    is_split = model.machine.config.inventory_part == 1
    if is_split and link.registered and name in state.inventories.comparing:
        # Ticks finish the comparison. Each split inventory has a new number, so free repeats
        # between those ticks would never end.
        return False
    if not link.registered or not state.membership.links[name].ready:
        return True
    purged = [state.purges[each].tenant for each in state.purger.purge_passes]
    if (purged or record.draining) and state.membership.links[name].has_unknown_copies:
        return True
    if any(record.draining or it in purged for it in state.membership.links[name].dropped_tenants):
        return True
    if state.membership.links[name].erased < max(state.purger.erasures.values(), default=-1):
        return True
    listed = state.copies_at.get(name, {})
    if {copy_id for copy_id, copy in node.copies.items() if not copy.store} != set(listed):
        return True
    for copy_id, group_id in listed.items():
        copy = next(each for each in state.copies[group_id] if each.id == copy_id)
        local_copy = node.copies[copy_id]
        incoming = copy.role is Role.INCOMING
        if (
            copy.absent
            or copy.role is Role.FREEING
            or local_copy.failed
            or local_copy.condition is Condition.FREEING
        ):
            return True
        if incoming and local_copy.condition is Condition.VERIFIED:
            return True
    return False


def find_needed_store_repair(
    participants: Participants,
    state: DirectoryState,
    nodes: Sequence[NodeModel],
    store: StoredBlocks,
) -> str:
    """Return the work that a reachable steward has to do in a shared store, or "" if there is none.

    "repair" deletes objects that the directory is freeing. After that, "scan" finds objects that
    have no record.
    """
    needed = ""
    for name in participants.stores:
        steward = choose_node_to_maintain_store(state, NodeName(name))
        machine = nodes[participants.node_index[steward]].machine if steward else None
        # Only a node that runs in the recorded incarnation accepts orders.
        if (
            not machine
            or machine.state.link.incarnation != state.nodes[machine.config.name].incarnation
        ):
            continue
        in_flight = machine.state.copies
        listed = state.copies_at.get(NodeName(name), {})
        for copy_id, group in listed.items():
            freeing = any(
                copy.id == copy_id and copy.role is Role.FREEING for copy in state.copies[group]
            )
            if freeing and copy_id not in in_flight:
                return "repair"
        tracked = {(copy_id.revision, copy_id.ordinal) for copy_id in (*listed, *in_flight)}
        if any(address[0] == name and address[1:3] not in tracked for address in store):
            needed = "scan"
    return needed
