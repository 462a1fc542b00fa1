"""What the playground shows of a state, what a step changes in that, and what work is stuck."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from pinfold.core.ids import NodeName
from pinfold.verify.checker.state_view import describe_state, get_directory_state
from pinfold.verify.checker.successors import DIR, State
from pinfold.verify.checker.world import World

Cluster = dict[str, Any]
"""The result of `describe_cluster`."""

_NO_VALUE: Final = "none"
_TRANSIENT_ROLES: Final = ("INCOMING", "RETIRING", "FREEING")


class _Fact(NamedTuple):
    subject: str
    value: str
    item: str = ""
    """The ID that distinguishes facts with the same subject, such as two guards of a client."""


def describe_cluster(world: World, state: State) -> Cluster:
    """Return `describe_state`, with the directory's leases, sessions and uncommitted batch."""
    record = get_directory_state(world, state)
    sessions = zip(world.participants.clients, world.step_cache.sessions, strict=True)
    nodes = {name: record.nodes.get(NodeName(name)) for name in world.participants.nodes}
    cluster = describe_state(world, state)
    cluster["directory"] |= {
        "leases": {name: bool(node and node.alive) for name, node in nodes.items()},
        "sessions": {client: session in record.sessions for client, session in sessions},
        "uncommitted": bool(world.step_cache.directories.items[state[DIR]].uncommitted),
    }
    return cluster


def list_changes(before: Cluster, after: Cluster) -> list[str]:
    """Return a line such as `epoch of g: 4 → 11` for each fact that differs."""
    old = {(fact.subject, fact.item): fact.value for fact in _iter_facts(before)}
    new = {(fact.subject, fact.item): fact.value for fact in _iter_facts(after)}
    return [
        f"{subject}: {old.get((subject, item), _NO_VALUE)} → {new.get((subject, item), _NO_VALUE)}"
        for subject, item in new | old
        if old.get((subject, item)) != new.get((subject, item))
    ]


def _iter_facts(cluster: Cluster) -> Iterator[_Fact]:
    yield from _iter_directory_facts(cluster["directory"])
    for name, node in cluster["nodes"].items():
        yield _Fact(name, "up" if node["up"] else "down")
        for copy, condition in node["copies"].items():
            yield _Fact(f"{copy} on {name}", condition)
        for guard_id, guard in node["guards"].items():
            yield _Fact(f"{_name_guard(guard)} at {name}", "held", guard_id)
        for operation in node["works"]:
            kind, job = operation.split()
            yield _Fact(f"I/O at {name}", kind, job)
    for stored in cluster["stores"]:
        store, copy = stored.split()
        yield _Fact(f"{copy} in {store}", "stored")
    for name, client in cluster["clients"].items():
        activity = "waiting" if client["waits"] else "ready"
        yield _Fact(f"client {name}", activity if client["alive"] else "exited")


def _iter_directory_facts(directory: dict[str, Any]) -> Iterator[_Fact]:
    for name, group in directory["groups"].items():
        yield _Fact(f"state of {name}", group["state"])
        yield _Fact(f"epoch of {name}", str(group["epoch"]))
        if group["leaving"]:
            yield _Fact(f"eviction of {name}", "deferred")
        for copy_id, copy in group["copies"].items():
            yield _Fact(f"role of {copy_id}", copy["role"] + " and absent" * copy["absent"])
    for hold_id, hold in directory["holds"].items():
        subject = f"{hold['kind'].lower()} of {hold['client']} on {hold['group']}"
        yield _Fact(subject, "lost" if hold["lost"] else "held", hold_id)
    yield _Fact("directory", "up" if directory["up"] else "down")
    yield _Fact("term", str(directory["term"]))
    if directory["uncommitted"]:
        yield _Fact("batch", "uncommitted")
    for name, is_valid in directory["leases"].items():
        yield _Fact(f"lease of {name}", "valid" if is_valid else "ended")
    for name, is_open in directory["sessions"].items():
        yield _Fact(f"session of {name}", "open" if is_open else "ended")


def _name_guard(guard: dict[str, str]) -> str:
    owner = guard["owner"].removeprefix("process:")
    return f"guard of {owner} on {guard['copy']}"


def list_stuck_work(clusters: Sequence[Cluster]) -> list[str]:
    """Describe the unfinished copies and the guards that all of these states have in common."""
    first, *others = [list(_iter_unfinished_work(cluster)) for cluster in clusters]
    return [work for work in first if all(work in other for other in others)]


def _iter_unfinished_work(cluster: Cluster) -> Iterator[str]:
    groups = cluster["directory"]["groups"].values()
    recorded = {copy_id: copy for group in groups for copy_id, copy in group["copies"].items()}
    for copy_id, copy in recorded.items():
        if copy["role"] in _TRANSIENT_ROLES:
            yield f"The directory's record of {copy_id} on {copy['at']} stays {copy['role']}."
    for name, node in cluster["nodes"].items():
        for copy_id in node["copies"]:
            if copy_id not in recorded:
                yield f"Node {name} keeps {copy_id}, of which the directory has no record."
        for guard in node["guards"].values():
            yield f"Node {name} keeps the {_name_guard(guard)}."
