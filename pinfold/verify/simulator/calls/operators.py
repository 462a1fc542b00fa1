"""An engine and an operator on a `FullCluster`, and the rules for what they see.

The rules compare the results of public calls with the bytes in the nodes' tiers. None reads a state
machine.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Final

from pinfold.client.connection import Connection
from pinfold.core.effects import ReleaseInstance
from pinfold.core.ids import FREEING, CopyId, GroupId, Key, Layout, group_id
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.callers import Callers
from pinfold.verify.simulator.calls.full_cluster import DETECTION_MS, MEMORY_SLOTS, FullCluster
from pinfold.verify.simulator.calls.model import Fault
from pinfold.verify.simulator.calls.prompts import TENANT, format_key, make_content
from pinfold.verify.simulator.config import Rng

LIMITED_TENANT: Final = "limited"
"""The only tenant that gets a quota."""
TENANTS: Final = (TENANT, LIMITED_TENANT)
DOCUMENT_CHUNKS: Final = 3
PROMPT_CHUNKS: Final = DOCUMENT_CHUNKS + 1
BACKOFFS_MS: Final = 500
"""Enough for the pauses between a call's refused attempts, but not to await a silent server."""
RETRY_PAUSE_MS: Final = 10_000
DELETIONS_MAX: Final = 3
"""Replaces the node's limits on running and on retried deletions, so that a small disk has more."""


class Operators(Callers):
    """Callers who also run the cluster. A key has one value, and may be evicted at any time."""

    cluster: FullCluster

    def __init__(self, cluster: FullCluster, rng: Rng) -> None:
        super().__init__(cluster, rng)
        self.model.faults.append(Fault.EVICTION)
        self.run = rng.pick((1, 1, DOCUMENT_CHUNKS))
        self.documents: list[list[Key]] = []
        self.keys: list[Key] = []
        self.brought: list[tuple[list[Key], str]] = []
        """Each document that was brought to a node, with that node."""
        self.draining: set[str] = set()
        self.purges: dict[str, list[Key]] = {}
        """The keys of each purge that has not been reported as complete."""

    def connect(self, client: str, rng: Rng) -> Connection:
        return self.cluster.connect(client)

    def call(self, client: str, method: str, *arguments: Any, **options: Any) -> Any:
        """CALL-10: no call waits for a fault that the cluster has had time to detect."""
        started = self.cluster.now
        knew_faults = self.cluster.knows_its_faults()
        result = super().call(client, method, *arguments, **options)
        # The call itself may be the first to meet a failed disk.
        if knew_faults and self.cluster.knows_its_faults():
            self._check_wait(started, self._find_allowed_wait_ms(client, method, arguments))
        return result

    def _find_allowed_wait_ms(self, client: str, method: str, arguments: Sequence[Any]) -> int:
        config = self.caches[client].config
        if method == "store_chain":
            prompt, _ = arguments
            if prompt[0].tenant == LIMITED_TENANT or not self.list_nodes_in_service():
                return config.timeout_ms  # it waits for space
        elif method == "put_cache":  # which asks for a disk, to show that this has failed
            return config.timeout_ms
        elif method == "load_prefix" and len(self.cluster.running) < len(self.cluster.config.nodes):
            # A cached route may lead to a stopped node, and wait for its breaker's trial request.
            return BACKOFFS_MS + config.breaker.probe_ms
        return BACKOFFS_MS

    @contextmanager
    def ending_within(self, allowed_ms: int) -> Iterator[None]:
        started = self.cluster.now
        yield
        self._check_wait(started, allowed_ms)

    def _check_wait(self, started: int, allowed_ms: int) -> None:
        took_ms = self.cluster.now - started
        require(took_ms <= allowed_ms, "CALL-10", f"a caller waits {took_ms} of {allowed_ms} ms")

    def close_breakers(self) -> None:
        """Make the trial request to each node that is back, for which other requests would wait."""
        for cache in (*self.caches.values(), self.auditor):
            for node in self.cluster.running.values():
                cache.stat(node.process.address)

    def list_nodes_in_service(self) -> set[str]:
        return self.cluster.running.keys() - self.draining

    def list_nodes_with(self, key: Key) -> set[str]:
        return {node for node in self.cluster.running if group_id(key) in self._list_chunks([node])}

    def make_key(self, tenant: str) -> Key:
        self.keys.append(Key(tenant, "small", "1", Layout(), f"k{len(self.keys)}", 1))
        return self.keys[-1]

    def make_document(self, tenant: str) -> list[Key]:
        self.documents.append([self.make_key(tenant) for _ in range(DOCUMENT_CHUNKS)])
        return self.documents[-1]

    def ask_question(self, client: str, document: list[Key]) -> list[Key]:
        """Load and store a new prompt that starts with `document`, and return it."""
        prompt = [*document, self.make_key(document[0].tenant)]
        hits = self.load(client, prompt)
        chunks = [make_content(key, version=0) for key in prompt[hits:]]
        freed_before = self._list_all_freed()
        results = self.call(client, "store_chain", prompt, chunks, start=hits, run=self.run)
        # The call takes no hold, so a drain's moves may evict one chunk while another waits.
        evicted = self._list_all_freed() - freed_before if self.draining else set()
        for key, result in zip(prompt[hits:], results, strict=True):
            if isinstance(result, CallFailed) or key.tenant == LIMITED_TENANT:
                continue
            if result.copy not in evicted:
                self.check_is_stored(key, self.cluster.config.nodes)
                self.check_is_readable(key)
        return prompt

    def _list_all_freed(self) -> set[CopyId]:
        nodes = self.cluster.config.nodes
        return {copy for node in nodes for copy in self.cluster.list_freed(node)}

    def load(self, client: str, prompt: list[Key]) -> int:
        """CALL-1: a load returns the bytes of its keys. Return the number of hits."""
        loaded = self.call(client, "load_prefix", prompt)
        for key, got in zip(prompt, loaded, strict=False):
            is_right = tuple(map(bytes, got.data)) == make_content(key, version=0)
            require(is_right, "CALL-1", f"{format_key(key)} is read with wrong bytes")
        return len(loaded)

    def bring_document(self, client: str, document: list[Key], node: str, *, move: bool) -> None:
        self.brought.append((document, node))
        freed_before = self.cluster.list_freed(node)
        results = self.call(client, "bring_chain", document, node, move=move)
        # The call takes no hold, so a full node may evict one chunk for the next.
        evicted = self.cluster.list_freed(node) - freed_before
        for key, result in zip(document, results, strict=True):
            if not isinstance(result, CallFailed) and result.copy not in evicted:
                self.check_is_stored(key, [node])
                self.check_is_readable(key, node)

    def _list_chunks(self, nodes: Sequence[str]) -> set[GroupId]:
        stored = [each for node in nodes for each in self.cluster.list_stored(node)]
        return {chunk for each in stored for chunk in each.spec.chunks}

    def check_is_stored(self, key: Key, nodes: Sequence[str]) -> None:
        """CALL-7: after a successful put or transfer, a tier has the key."""
        is_stored = group_id(key) in self._list_chunks(nodes)
        require(is_stored, "CALL-7", f"{format_key(key)} is reported on {nodes}, but is not there")

    def check_is_readable(self, key: Key, node: str = "") -> None:
        """CALL-11: another client can read what a call has just reported, from `node` if given."""
        if not self.cluster.knows_its_faults():
            return
        problem = self._find_read_problem(key, node)
        # The read itself may be the first to meet a hung disk.
        if self.cluster.knows_its_faults():
            require(not problem, "CALL-11", f"{format_key(key)} is reported, but {problem}")

    def _find_read_problem(self, key: Key, node: str) -> str:
        """Return why the auditor cannot read a key, or "" if it can."""
        routes = self.auditor.locate([key], touch=False, near=node).routes
        if not routes or node not in ("", routes[0].node):
            return f"has no route to {node or 'any node'}"
        try:
            got = self.auditor.read(routes[0])
        except CallFailed as failure:
            return f"cannot be read: {failure}"
        is_right = tuple(map(bytes, got.data)) == make_content(key, version=0)
        return "" if is_right else "has wrong bytes"

    def check_finished_purges(self) -> None:
        """CALL-7: once a purge is complete, no tier has its keys, even on a stopped node."""
        for purge in list(self.purges):
            if self.auditor.await_purged(purge, timeout_ms=1_000).outcome == "purged":
                purged = set(map(group_id, self.purges.pop(purge)))
                left = purged & self._list_chunks(self.cluster.config.nodes)
                require(not left, "CALL-7", f"a complete purge leaves {len(left)} chunks")

    def drain_node(self, client: str, node: str) -> None:
        """CALL-7: if a drain ends, the node's tiers have none of the copies that it served."""
        routes = self.auditor.locate(self.keys, prefix=False, touch=False).routes
        self.call(client, "drain", node)
        try:
            outcome = self.auditor.await_drained(node, timeout_ms=DETECTION_MS).outcome
        except CallFailed as failure:
            # The drain's call may have failed, or its node.
            require(
                failure.refusal.check == "drain_continues", "CALL-7", f"a wait fails: {failure}"
            )
            return
        if outcome == "drained":
            stored = {each.copy for each in self.cluster.list_stored(node)}
            left = stored.intersection(route.copy for route in routes)
            require(not left, "CALL-7", f"the drained node {node} has {len(left)} copies")

    def _list_keys_served_by(self, copies: set[CopyId]) -> list[Key]:
        if not copies:
            return []
        routes = self.auditor.locate(self.keys, prefix=False, touch=False).routes
        served = {route.group for route in routes if route.copy in copies and not route.replicas}
        return [key for key in self.keys if group_id(key) in served]

    @contextmanager
    def keeping_read_only_disks(self, client: str) -> Iterator[None]:
        """CALL-8: a read-only disk serves its keys until a purge, quota or drain removes them."""
        files: set[CopyId] = set()
        for name, node in self.cluster.running.items():
            is_known = self.cluster.disks[name].is_read_only and node.storage.has_met_fault
            if is_known and name not in self.draining:
                files |= self.cluster.list_only_on_disk(name)
        kept = [key for key in self._list_keys_served_by(files) if key.tenant != LIMITED_TENANT]
        yield
        if kept:
            found = len(self.auditor.locate(kept, prefix=False, touch=False).routes)
            require(found == len(kept), "CALL-8", f"a disk keeps {found} of {len(kept)} keys")
            require(self.load(client, kept[:1]), "CALL-8", "a read-only disk serves no hit")

    def check_new_prompts_hit(self, client: str) -> None:
        """CALL-8: while any node is in service, new prompts that fill half a memory all hit."""
        in_service = self.list_nodes_in_service()
        is_promised = bool(in_service) and not any(map(self.has_hidden_fault, in_service))
        is_promised &= not any(map(self._keeps_parents_for_drain, in_service))
        count = MEMORY_SLOTS // 2 // PROMPT_CHUNKS
        prompts = [self.ask_question(client, self.make_document(TENANT)) for _ in range(count)]
        hits = sum(self.load(client, prompt) == PROMPT_CHUNKS for prompt in prompts)
        require(hits == count or not is_promised, "CALL-8", f"{hits} of {count} new prompts hit")

    def _keeps_parents_for_drain(self, name: str) -> bool:
        """Return whether a node with a failed disk has parents of chunks that await their move.

        The drain waits for that disk, and a chunk with children is evicted after all new prompts.
        """
        if not self.cluster.running[name].storage.has_met_fault:
            return False
        sources = self.cluster.running.keys() & self.draining
        parents = {each.spec.parent for node in sources for each in self.cluster.list_stored(node)}
        return not parents.isdisjoint(self._list_chunks([name]))

    def has_hidden_fault(self, name: str) -> bool:
        """Return whether a node's disk has failed, but no I/O has shown that yet."""
        disk = self.cluster.disks[name]
        has_failed = disk.is_read_only or disk.delayed
        return has_failed and not self.cluster.running[name].storage.has_met_fault

    def check_deletions_are_bounded(self) -> None:
        """CALL-9: an idle node gives a failed disk a few deletions, however many are waiting."""
        storages = [node.storage for node in self.cluster.running.values()]
        for storage in storages:
            storage.refused_deletions = 0
        self.cluster.advance(RETRY_PAUSE_MS)
        for storage in storages:
            hanging = sum(isinstance(work, ReleaseInstance) for work in storage.hanging)
            count = storage.refused_deletions + hanging
            is_bounded = count <= 4 * DELETIONS_MAX
            require(is_bounded, "CALL-9", f"an idle node gives its disk {count} deletions")

    def check_nothing_is_left_over(self) -> None:
        """CALL-7: after the faults, each purge ends, and the tiers have just the listed copies."""
        self.check_finished_purges()
        require(not self.purges, "CALL-7", "a purge outlasts the faults")
        listed = [copy for group in self.describe_all() for copy in group.copies]
        require(all(copy.role is not FREEING for copy in listed), "CALL-7", "a deletion never ends")
        for node in self.cluster.config.nodes:
            stored = {each.copy for each in self.cluster.list_stored(node)}
            wrong = stored ^ {copy.copy for copy in listed if copy.node == node}
            require(not wrong, "CALL-7", f"the listing and the tiers of {node} differ in {wrong}")
