"""A workload's final audit, which compares the stored metadata with the nodes and shared stores.

    echo '{"config": FILE, "data": FOLDER, "nodes": {"n1": "tcp://..."}}' |
        python -m pinfold.workloads.audit

The audit runs as a separate process and does not need a running directory. It loads the records
from the metadata store, checks every invariant, and compares each copy with its node's inventory or
its shared store's objects. Findings are written to stdout as JSON. A violated invariant ends the
process with a traceback, which the parent counts as a violation.
"""

from __future__ import annotations

import json
import sys
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.audit import Finding, audit_cluster, find_unfinished_work
from pinfold.core.directory import Directory
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, DirectoryState
from pinfold.core.errors import WorldError
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Tier
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.core.requests import CopiesListed, ListCopies
from pinfold.settings import Settings
from pinfold.settings.keys import load_client_key
from pinfold.settings.sources import load
from pinfold.settings.stores import open_shared_store
from pinfold.system.clock import monotonic_ms
from pinfold.transport.keys import KeyPair, strip_public_key
from pinfold.transport.zmq import ClientWire

PAGE_ENTRIES: Final = 500
RETRY_MS: Final = 500
TIMEOUT_MS: Final = 10_000


def load_stored_state(folder: Path) -> DirectoryState:
    """Load a directory's state from its metadata store, even while the directory runs.

    Raises StoreError.
    """
    with LmdbStore(folder, RECORD_TYPES, create=False, readonly=True, versions=FORMAT) as store:
        return Directory.load(store.load())


def fetch_inventory(endpoint: str, key: KeyPair | None = None) -> list[InventoryEntry]:
    """Fetch all pages of a node's inventory. Raises WorldError if the node does not respond."""
    entries: list[InventoryEntry] = []
    with ClientWire(
        f"client/audit-{monotonic_ms()}-{strip_public_key(endpoint)[-5:]}", key=key
    ) as wire:
        more = True
        after = NO_COPY
        while more:
            page = _fetch_inventory_page(wire, endpoint, after, f"page-{len(entries)}")
            entries += page.entries
            more = page.more
            after = page.entries[-1].copy if page.entries else after
    return entries


def _fetch_inventory_page(
    wire: ClientWire, endpoint: str, after: CopyId, token: str
) -> CopiesListed:
    deadline = monotonic_ms() + TIMEOUT_MS
    retry_at = 0
    while monotonic_ms() < deadline:
        if monotonic_ms() >= retry_at:
            retry_at = monotonic_ms() + RETRY_MS
            wire.send(endpoint, ListCopies(wire.name, token, after, PAGE_ENTRIES))  # type: ignore[arg-type]
        for _, message in wire.poll(RETRY_MS):
            if isinstance(message, CopiesListed) and message.token == token:
                return message
    raise WorldError(f"the node at {endpoint} did not return its inventory")


def scan_shared_store(folder: Path | str) -> tuple[list[InventoryEntry], list[Finding]]:
    """Verify every byte in a shared store. Return its objects, and findings for damaged ones."""
    store = open_shared_store(folder)
    try:
        report = store.scan()
        verified = {
            found.copy: InventoryEntry(
                found.copy, Condition.VERIFIED, found.manifest, Tier.REMOTE_SSD, found.spec.slots
            )
            for found in report.found
        }
        unpublished = [
            InventoryEntry(copy, Condition.RESERVED, b"", Tier.REMOTE_SSD, 0)
            for copy in store.copies()
            if copy not in verified
        ]
    finally:
        store.close()
    damaged = [
        Finding("violation", "BYTES-1", damage.sentence)
        for damage in (*report.damaged, *report.refused)
    ]
    return [*verified.values(), *unpublished], damaged


def list_quiescence_blockers(state: DirectoryState, stores: Mapping[str, Path | str]) -> list[str]:
    """Describe everything that keeps the cluster from being idle.

    That is open sessions, holds, unfinished state transitions and orphaned objects.
    """
    unsettled = [
        f"session {session.name or session.id} is open" for session in state.sessions.values()
    ]
    unsettled += [finding.what for finding in find_unfinished_work(state)]
    for name, folder in stores.items():
        store = open_shared_store(folder)
        listed = state.copies_at.get(NodeName(name), {})
        unsettled += [
            f"object {copy} in {name} is orphaned" for copy in store.copies() if copy not in listed
        ]
        store.close()
    return unsettled


def run_final_audit(settings: Settings, folder: Path, nodes: Mapping[str, str]) -> list[Finding]:
    """Audit a cluster and return all inconsistencies. An InvariantViolation propagates."""
    state = load_stored_state(folder)
    key = load_client_key(settings.keys.file) if settings.keys.file else None
    inventories: dict[NodeName, Iterable[InventoryEntry]] = {
        NodeName(name): fetch_inventory(endpoint, key) for name, endpoint in nodes.items()
    }
    found: list[Finding] = []
    for name, store in settings.stores.items():
        inventories[NodeName(name)], damaged = scan_shared_store(store.path)
        found += damaged
    found += [
        Finding("leaked_hold", "HOLD-2", f"session {session.name} is open")
        for session in state.sessions.values()
    ]
    return found + audit_cluster(state, inventories, settings.directory_config())


def main() -> int:
    request: dict[str, Any] = json.load(sys.stdin)
    settings = load({}, {}, request["config"]).settings
    found = run_final_audit(settings, Path(request["data"]), request["nodes"])
    json.dump([[finding.kind, finding.invariant, finding.what] for finding in found], sys.stdout)
    return 0


if __name__ == "__main__":
    sys.exit(main())
