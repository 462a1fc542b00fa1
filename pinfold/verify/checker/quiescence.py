"""Quiescence and repair conditions of a world.

A world is quiescent when the directory, nodes and stores have no work left and agree on every copy
(CAP-1, COPY-2, HOLD-2). The repair conditions decide when a heartbeat, an inventory or a scan has
work to do.
"""

from __future__ import annotations

from collections.abc import Sequence

from pinfold.core.audit import unrest
from pinfold.core.directory.records.ledger import steward_of
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import NodeName, Role
from pinfold.core.reports import Condition
from pinfold.verify.checker.directory_model import DirectorySite
from pinfold.verify.checker.node_model import NodeSite
from pinfold.verify.checker.participants import Cast
from pinfold.verify.checker.storage_model import Cells


def why_not(cast: Cast, directory: DirectorySite, nodes: Sequence[NodeSite], store: Cells) -> str:
    """Return the first reason why the cluster is not quiescent, or "" if it is."""
    if directory.machine is None:
        return "the directory is down"
    if directory.held:
        return "a commit is in flight"
    state = directory.machine.state
    if state.halted:
        return state.halted
    if cast.file.restored and not all(spec.group in state.groups for spec in cast.specs):
        return "a group has no record although its data survived"
    found = _record(state)
    for site in nodes:
        found = found or _node(cast, state, site)
    return found or _stores(cast, state, store)


def _record(state: DirectoryState) -> str:
    if state.pressure or state.short_of_room:
        return "a capacity request is pending"
    return next((finding.what for finding in unrest(state)), "")


def _node(cast: Cast, state: DirectoryState, site: NodeSite) -> str:
    name = cast.nodes[site.at]
    record = state.nodes.get(cast.node_configs[site.at].name)
    listed = state.copies_at.get(cast.node_configs[site.at].name, {})
    if site.machine is None:
        if record is not None and record.alive:
            return f"the failure of {name} is undetected"
        return f"{name} is down and has copies" if listed else ""
    node = site.machine.state
    link = node.links[0]
    if (
        record is None
        or not record.alive
        or record.incarnation != link.incarnation
        or not link.registered
    ):
        return f"{name} is not registered"
    if not state.links[record.name].ready:
        return f"{name} has sent no inventory"
    if link.term != state.meta.term:
        return f"{name} does not know the term"
    if site.works or node.jobs or node.unreleased or node.guards:
        return f"{name} has work or guards"
    local = {copy_id for copy_id, copy in node.copies.items() if not copy.store}
    if local != set(listed):
        return f"{name} and its record differ"
    if any(copy.condition is not Condition.VERIFIED for copy in node.copies.values()):
        return f"{name} has a copy that is not verified"
    if record.draining and listed:
        return f"{name} is draining"
    return ""


def _stores(cast: Cast, state: DirectoryState, store: Cells) -> str:
    for name in cast.stores:
        objects = {(cell[1], cell[2]) for cell in store if cell[0] == name}
        listed = {
            (copy.revision, copy.ordinal)
            for place, copies in state.copies_at.items()
            if place == name
            for copy in copies
        }
        if objects != listed:
            return f"{name} and its record differ"
    return ""


def node_needs_repair(state: DirectoryState, site: NodeSite) -> bool:
    """Return whether a heartbeat or inventory could correct the directory or this node."""
    if site.machine is None:
        return False
    node = site.machine.state
    link = node.links[0]
    name = site.machine.config.name
    record = state.nodes.get(name)
    if (
        record is None
        or not record.alive
        or (record.incarnation, state.meta.term) != (link.incarnation, link.term)
    ):
        return True
    if not link.registered or not state.links[name].ready:
        return True
    listed = state.copies_at.get(name, {})
    if {copy_id for copy_id, copy in node.copies.items() if not copy.store} != set(listed):
        return True
    for copy_id, group_id in listed.items():
        copy = next(one for one in state.copies[group_id] if one.id == copy_id)
        kept = node.copies[copy_id]
        coming = copy.role is Role.INCOMING
        if (
            copy.absent
            or copy.role is Role.FREEING
            or kept.failed
            or kept.condition is Condition.FREEING
        ):
            return True
        if coming and kept.condition is Condition.VERIFIED:
            return True
    return False


def stores_need(cast: Cast, state: DirectoryState, nodes: Sequence[NodeSite], store: Cells) -> str:
    """Return the work that a reachable steward has to do in a shared store, or "" if there is none.

    "repair" deletes objects that the directory is freeing. After that, "scan" finds objects that
    have no record.
    """
    found = ""
    for name in cast.stores:
        steward = steward_of(state, NodeName(name))
        if not steward or not _hears(state, nodes[cast.node_at[steward]]):
            continue
        machine = nodes[cast.node_at[steward]].machine
        under_way = machine.state.copies if machine is not None else {}
        listed = state.copies_at.get(NodeName(name), {})
        for copy_id, group in listed.items():
            freeing = any(
                copy.id == copy_id and copy.role is Role.FREEING for copy in state.copies[group]
            )
            if freeing and copy_id not in under_way:
                return "repair"
        known = {(copy_id.revision, copy_id.ordinal) for copy_id in (*listed, *under_way)}
        if any(cell[0] == name and cell[1:3] not in known for cell in store):
            found = "scan"
    return found


def _hears(state: DirectoryState, site: NodeSite) -> bool:
    """Return whether the node runs in the recorded incarnation, and so accepts orders."""
    if site.machine is None:
        return False
    link = site.machine.state.links[0]
    return link.incarnation == state.nodes[site.machine.config.name].incarnation
