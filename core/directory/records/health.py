"""Node health, derived from the symptoms that nodes report.

For new copies, symptoms are only preferences: an unhealthy node or store is still used if there is
no healthy alternative. Lookups never return a copy on an unreadable disk or store.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.directory.records.readability import is_readable_now
from pinfold.core.directory.state import Copy, DirectoryState
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.core.reports import Part, Symptom

NODE_WIDE_PARTS: Final = (Part.INBOUND, Part.DISK, Part.LATENCY)
"""The components whose failure affects a whole node, most severe first."""


def does_node_report_component_failure(
    state: DirectoryState, node: NodeName, *parts: Part, subject: str = ""
) -> bool:
    """Return whether a node reports a partial failure in any of the components `parts`.

    `subject` selects the affected shared store or peer, and is "" for a failure of the node itself.
    """
    link = state.membership.links.get(node)
    return (
        link is not None
        and bool(link.symptoms)
        and any(symptom.part in parts and symptom.subject == subject for symptom in link.symptoms)
    )


def is_node_avoided(state: DirectoryState, node: NodeName) -> bool:
    """Return whether placement should avoid a node because it reports a partial failure.

    A node that does not receive the directory's messages is avoided if any other node is healthier.
    For other failures, at least half of the nodes must be healthier. Otherwise, under a general
    overload, avoiding the busy nodes would only overload the rest.
    """
    others = [
        name
        for name, link in state.membership.links.items()
        if link.ready and not state.nodes[name].draining
    ]
    for rank, part in enumerate(NODE_WIDE_PARTS, 1):
        if does_node_report_component_failure(state, node, part):
            healthier = sum(
                [
                    not does_node_report_component_failure(state, name, *NODE_WIDE_PARTS[:rank])
                    for name in others
                ]
            )
            return healthier > 0 and (part is Part.INBOUND or 2 * healthier >= len(others))
    return False


def is_node_ready(state: DirectoryState, name: NodeName) -> bool:
    """Return whether a node has reported its copies, receives orders, and is not shutting down."""
    link = state.membership.links.get(name)
    return (
        link is not None
        and link.ready
        and not link.is_stopping
        and not does_node_report_component_failure(state, name, Part.INBOUND)
    )


def is_node_stopped(state: DirectoryState, name: NodeName) -> bool:
    """Return `NodeLine.stopped`. Health checks use `Node.is_missing` instead."""
    node = state.nodes[name]
    is_drained = node.retired or (node.draining and name not in state.copies_at)
    return not node.alive and (node.stopped or is_drained)


def is_store_failing(state: DirectoryState, node: NodeName, store: NodeName) -> bool:
    return does_node_report_component_failure(state, node, Part.STORE, subject=store)


def list_unreadable_media(state: DirectoryState, node: NodeName) -> list[str]:
    """Return the shared stores that a node cannot read, and "" for its own disk."""
    link = state.membership.links.get(node)
    return [each.subject for each in link.symptoms if each.unreadable] if link else []


def can_load(state: DirectoryState, location: NodeName, tier: Tier) -> bool:
    """Return whether a copy can be read in time: not only a failing disk or store has it."""
    if tier < Tier.SSD:
        return True
    if location in state.nodes:
        return "" not in list_unreadable_media(state, location)
    return any(
        node.alive
        and location in node.stores
        and location not in list_unreadable_media(state, name)
        for name, node in state.nodes.items()
    )


def can_load_copy(state: DirectoryState, copy: Copy) -> bool:
    tier = state.hints.get(copy.id, copy.tier)
    return is_readable_now(state, copy) and can_load(state, copy.node, tier)


def list_nodes_unable_to_reach_source(
    state: DirectoryState, source: NodeName
) -> tuple[NodeName, ...]:
    """Return the nodes that cannot fetch from the node or store `source`."""
    subject = state.nodes[source].address if source in state.nodes else source
    return tuple(
        [
            name
            for name in state.membership.links
            if does_node_report_component_failure(
                state, name, Part.PEER, Part.STORE, subject=subject
            )
            or (source not in state.nodes and source not in state.nodes[name].stores)
        ]
    )


def list_nodes_at(state: DirectoryState, addresses: tuple[Peer, ...]) -> tuple[NodeName, ...]:
    if not addresses:
        return ()
    wanted = dict.fromkeys(addresses)
    return tuple([name for name, node in state.nodes.items() if node.address in wanted])


def list_partial_failures(state: DirectoryState, node: NodeName) -> tuple[Symptom, ...]:
    """Return the partial failures that a node reports, for `pinfold status`.

    An unresponsive peer is shown by its node name, and is omitted once its lease has expired.
    """
    symptoms: list[Symptom] = []
    if node in state.membership.links:
        for symptom in state.membership.links[node].symptoms:
            if symptom.part is Part.PEER:
                peers = [
                    peer.name
                    for peer in state.nodes.values()
                    if peer.alive and peer.address == symptom.subject
                ]
                symptoms += [
                    Symptom(Part.PEER, peer, f"gets no response from node {peer}") for peer in peers
                ]
            else:
                symptoms.append(symptom)
    return tuple(symptoms)
