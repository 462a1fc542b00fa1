"""The audit finds each injected inconsistency, and reports nothing for a healthy cluster."""

from pathlib import Path

import pytest
from attrs import evolve

from pinfold.backends.base import StoreMissing
from pinfold.backends.checksums import compute_checksums
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.core.answers import Located, PrefixPinned
from pinfold.core.audit import Finding, audit_cluster
from pinfold.core.client.calls import Ask, Do, Done, PutGroup
from pinfold.core.client.state import ClientConfig
from pinfold.core.commands import Locate, PinPrefix, Spec
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Instance
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import CopyId, GroupId, NodeName, Peer, Tier, manifest_hash
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig
from pinfold.workloads.audit import list_quiescence_blockers, load_stored_state, scan_shared_store
from pinfold.workloads.traces.generator import (
    GroupTemplate,
    generate_requests,
    make_groups,
    make_payload,
)

CLIENT = Peer("client/a")
N1 = NodeName("n1")
TEMPLATE = GroupTemplate()


def make_cluster_with_groups() -> tuple[EmbeddedCluster, list[GroupId]]:
    """Return a cluster with one node, three groups and no holds, and the groups' IDs."""
    cluster = EmbeddedCluster(EmbeddedConfig())
    cluster.settle()
    cluster.add_client(ClientConfig(CLIENT, (DIRECTORY,), "a"))
    found = next(
        found
        for request in generate_requests(1, 50)
        if len(found := make_groups(request, 2, TEMPLATE)) >= 3
    )[:3]
    for group in found:
        spec = Spec(group.group, group.key, group.sizes)
        assert isinstance(cluster.call(CLIENT, PutGroup(spec, group.hash_ids)), Done)
    cluster.advance(2_000)
    return cluster, [group.group for group in found]


def list_node_inventory(cluster: EmbeddedCluster) -> list[InventoryEntry]:
    return list(cluster.node("n1").inventory())


def list_audit_finding_kinds(
    state: DirectoryState, entries: list[InventoryEntry], cluster: EmbeddedCluster
) -> list[str]:
    found: list[Finding] = audit_cluster(state, {N1: entries}, cluster.config.directory)
    return [finding.kind for finding in found]


def test_audit_of_quiescent_cluster_finds_nothing() -> None:
    cluster, _ = make_cluster_with_groups()
    assert list_audit_finding_kinds(cluster.state, list_node_inventory(cluster), cluster) == []


def test_audit_reports_unrecorded_copy_as_orphan() -> None:
    cluster, _ = make_cluster_with_groups()
    entries = list_node_inventory(cluster)
    orphan = evolve(entries[0], copy=CopyId(0, 999, 0))
    assert list_audit_finding_kinds(cluster.state, [*entries, orphan], cluster) == ["orphan_copy"]


def test_audit_reports_copy_missing_from_its_node() -> None:
    cluster, _ = make_cluster_with_groups()
    assert list_audit_finding_kinds(cluster.state, list_node_inventory(cluster)[1:], cluster) == [
        "missing_copy"
    ]


@pytest.mark.parametrize(
    "change", [{"manifest": b"x" * 16}, {"condition": Condition.RESERVED}, {"slots": 1}]
)
def test_audit_reports_copy_that_differs_from_record(change: dict[str, object]) -> None:
    cluster, _ = make_cluster_with_groups()
    first, *others = list_node_inventory(cluster)
    assert list_audit_finding_kinds(cluster.state, [evolve(first, **change), *others], cluster) == [
        "violation"
    ]


def test_audit_reports_remaining_holds_as_leaks() -> None:
    cluster, groups = make_cluster_with_groups()
    pinned = cluster.call(CLIENT, Do(PinPrefix(tuple(groups), "r")))
    assert isinstance(pinned, Done)
    assert isinstance(pinned.value, PrefixPinned)
    assert (
        list_audit_finding_kinds(cluster.state, list_node_inventory(cluster), cluster)
        == ["leaked_hold"] * 3
    )


def test_audit_raises_on_record_that_breaks_invariant() -> None:
    cluster, groups = make_cluster_with_groups()
    state = cluster.state.copy()
    state.groups[groups[0]] = evolve(state.groups[groups[0]], manifest=b"")
    with pytest.raises(InvariantViolation):
        audit_cluster(state, {N1: list_node_inventory(cluster)}, cluster.config.directory)


def test_open_session_or_absent_copy_means_cluster_is_not_quiescent(tmp_path: Path) -> None:
    cluster, groups = make_cluster_with_groups()
    assert any("session" in line for line in list_quiescence_blockers(cluster.state, {}))
    cluster.remove_client(CLIENT)
    cluster.advance(30_000)
    assert list_quiescence_blockers(cluster.state, {}) == []
    cluster.crash_node("n1")
    cluster.advance(10_000)
    assert [line.rpartition(" is ")[2] for line in list_quiescence_blockers(cluster.state, {})] == [
        "absent"
    ] * len(groups)


def test_loading_missing_store_does_not_create_it(tmp_path: Path) -> None:
    with pytest.raises(StoreMissing):
        load_stored_state(tmp_path / "none")
    assert not (tmp_path / "none").exists()


def write_store_object(folder: Path, copy: CopyId, *, publish: bool = True) -> None:
    group = make_groups(next(generate_requests(1, 1)), 2, TEMPLATE)[0]
    spec = Spec(group.group, group.key, group.sizes)
    data = tuple(make_payload(group.group, block, 4_096) for block in range(group.key.blocks))
    checksums = compute_checksums("crc32", data)
    store = RemoteDirectoryStore(folder)
    instance = Instance(copy, Tier.REMOTE_SSD, (), NodeName("shared"))
    store.write(instance, spec, tuple(range(len(data))), checksums, data)
    if publish:
        store.verify(instance, spec, manifest_hash(spec.checksum, spec.sizes, checksums))
    store.close()


def test_store_scan_lists_objects_and_reports_damage(tmp_path: Path) -> None:
    write_store_object(tmp_path, CopyId(0, 5, 0))
    write_store_object(tmp_path, CopyId(0, 6, 0), publish=False)
    entries, findings = scan_shared_store(tmp_path)
    assert [(entry.copy.revision, entry.condition) for entry in entries] == [
        (5, Condition.VERIFIED),
        (6, Condition.RESERVED),
    ]
    assert findings == []
    [file] = [file for file in tmp_path.iterdir() if ".5." in file.name]
    damaged = bytearray(file.read_bytes())
    damaged[-1] ^= 1
    file.write_bytes(damaged)
    _, findings = scan_shared_store(tmp_path)
    assert [finding.kind for finding in findings] == ["violation"]


def test_orphaned_store_object_means_cluster_is_not_quiescent(tmp_path: Path) -> None:
    cluster, _ = make_cluster_with_groups()
    cluster.remove_client(CLIENT)
    cluster.advance(30_000)
    write_store_object(tmp_path, CopyId(0, 999, 0))
    assert list_quiescence_blockers(cluster.state, {"shared": tmp_path}) == [
        "object c0.999.0 in shared is orphaned"
    ]


def test_locate_routes_match_node_inventory() -> None:
    cluster, groups = make_cluster_with_groups()
    located = cluster.call(CLIENT, Ask(Locate(Peer(""), "", tuple(groups))))
    assert isinstance(located, Done)
    assert isinstance(located.value, Located)
    assert [route.copy for route in located.value.routes] == [
        entry.copy for entry in list_node_inventory(cluster)
    ]
