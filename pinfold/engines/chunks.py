"""Batched lookup, store and load of KV chunks, shared by all engine adapters.

Cluster failures never raise: a failed chunk is a miss, counted under its refusal reason.
"""

from __future__ import annotations

import ctypes
import json
import logging
import sys
from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import contextmanager
from hashlib import sha256
from itertools import pairwise
from threading import Lock
from time import monotonic, monotonic_ns
from typing import Any, Final, TypeVar

from pinfold.client import connect
from pinfold.client.calls import to_group_id
from pinfold.core.answers import Refused, Route
from pinfold.core.commands import Evict
from pinfold.core.ids import GroupId, Key, Tier, group_id
from pinfold.core.runs import RECOMMENDED_RUN
from pinfold.core.selection import MODEL_LABEL
from pinfold.engines.data_path import describe_data_path, log_data_path
from pinfold.engines.outage import KnownChunks
from pinfold.loops.client import CallFailed
from pinfold.settings.cells import does_endpoint_list_name_cells, split_endpoints
from pinfold.settings.units import parse_duration_ms, parse_size_bytes

T = TypeVar("T")
LOOKUP_MS: Final = 1_000
"""The longest time that a request waits for a cache lookup."""
LOCATE_AT_ONCE: Final = 4_096
PARENTS_MAX: Final = 131_072
"""The maximum number of parent links remembered between a lookup and the following store."""
EVICT_AT_ONCE: Final = 100
MEET_S: Final = 300.0
"""The minimum interval between warm-ups of the connection to one node. A connection that is idle
for twice as long is closed.
"""
SWITCH_S: Final = 0.0005
"""The GIL switch interval, which bounds how long pinfold's threads wait for the engine's.

With Python's default of 5 ms and a busy scheduler, each message takes 5 ms, and storing 28 chunks
takes 0.5 s instead of 0.1 s.
"""
GONE: Final = frozenset({"UnknownGroup", "AlreadyEvicting"})
"""Refusal reasons of an eviction that mean that the group is already gone or being evicted."""
NO_RESPONSE: Final = frozenset({"DeadlineReached", "Unreachable"})
MISCONFIGURED: Final = frozenset({"TooLarge", "Forbidden", "BadRequest"})
WARN_S: Final = 60.0
"""The minimum interval between two warnings of one kind."""
BLOCK_BYTES: Final = 32 * 2**20
"""Larger buffers are split, because a block must fit into one transport frame."""
LOG: Final = logging.getLogger(__name__)


class Chunks:
    """One engine's connection to a cluster.

    `endpoint` is the directory's address. `tier` receives new chunks: "dram" or "ssd". `keep`
    limits the bytes pinned for waiting requests; an unpinned chunk may be evicted before it is
    loaded. `threads` is the number of concurrent loads, and of concurrent stores. `label` is a
    model name under which `--model` finds the stored chunks, in addition to `Key.model`. `log`
    receives outage warnings. If `endpoint` is a cell list, `cell` names the home cell.
    Connections that share a `health` log each outage only once.
    """

    def __init__(
        self,
        endpoint: str | list[str],
        *,
        tier: str = "dram",
        keep: str = "1GiB",
        timeout: str = "10s",
        threads: int = 4,
        label: str = "",
        log: logging.Logger = LOG,
        cell: str = "",
        health: Health | None = None,
    ) -> None:
        if str(tier).upper() not in Tier.__members__:
            raise ValueError(f'pinfold: the option tier must be "dram" or "ssd", not {tier!r}')
        if not cell and does_endpoint_list_name_cells(split_endpoints(endpoint)):
            raise ValueError(
                "pinfold: with a cell list as the endpoint, the option cell must name this "
                "engine's home cell"
            )
        sys.setswitchinterval(min(sys.getswitchinterval(), SWITCH_S))
        self._label = label and MODEL_LABEL + label
        self._health = health or Health(endpoint, log)
        self._tier = Tier[tier.upper()]
        self._keep_bytes = parse_size_bytes(keep)
        self._warmed_up_at: dict[str, float] = {}
        """When each node's connection was last warmed up, by address."""
        self._cache = connect(endpoint, timeout_ms=parse_duration_ms(timeout), home=str(cell))
        self._known = KnownChunks(self._cache)
        self._threads = ThreadPoolExecutor(threads, "pinfold")
        self._load_threads = ThreadPoolExecutor(threads, "pinfold-load")
        self._lock = Lock()  # guards the attributes below
        self._new_tails: dict[GroupId | None, None] = {}
        """The last chunks of the chains that `peek_before_store` has found missing."""
        self._parents: OrderedDict[GroupId, GroupId] = OrderedDict()
        self._pinned_bytes: dict[str, int] = {}
        """The bytes pinned for each active request."""
        self._pinning: set[str] = set()
        """Active requests that may have pins. A lookup that timed out can still have pinned."""
        self._unreleased: set[str] = set()
        """Finished requests whose pins may not have been released yet."""
        self._counts: Counter[str] = Counter()
        self._spent_us: Counter[str] = Counter()

    def submit(self, work: Callable[..., T], *given: Any) -> Future[T]:
        """Run `work` in a transfer thread, so that the engine's threads do not block."""
        return self._threads.submit(work, *given)

    def submit_load(self, work: Callable[..., T], *given: Any) -> Future[T]:
        """Like `submit`, in threads that never store, because a request waits for `work`."""
        return self._load_threads.submit(work, *given)

    def begin(self, request: str) -> None:
        """Register a request, so that `find` pins its chunks until `end`."""
        with self._lock:
            self._pinned_bytes.setdefault(request, 0)

    def find(
        self, groups: Sequence[Key], size_bytes: int, request: str = "", *, chain: bool = True
    ) -> list[bool]:
        """Return which chunks are readable.

        If `request` was passed to `begin`, the first chunks stay pinned until `end`: as many as fit
        into the limit `keep`. `size_bytes` is the total size of all chunks.

        The chunks are one request's chain, and `store` links them in this order. Pass `chain=False`
        if the caller reports the chain through `use` instead.
        """
        return list(map(bool, self.find_sources(groups, size_bytes, request, chain=chain)))

    def find_sources(
        self, groups: Sequence[Key], size_bytes: int, request: str = "", *, chain: bool = True
    ) -> list[str]:
        """Like `find`, but return each chunk's node and tier as one name, or "" for a miss."""
        with self._lock:
            free_bytes = max(0, self._keep_bytes - sum(self._pinned_bytes.values()))
            chunk_bytes = max(1, size_bytes // max(1, len(groups)))
            to_pin = min(len(groups), free_bytes // chunk_bytes) * (request in self._pinned_bytes)
            if to_pin:
                self._pinned_bytes[request] += to_pin * chunk_bytes
        with self._measure_time("lookup"):
            is_whole = to_pin == len(groups)
            found = self._locate_chunks(groups, request if is_whole else "", chain=chain)
            if not is_whole and any(found[:to_pin]):
                found[:to_pin] = self._locate_chunks(groups[:to_pin], request, chain=False)
        with self._lock:
            # Missing chunks do not count against the pin limit.
            if to_pin and self._pinned_bytes.get(request):
                missing_bytes = chunk_bytes * found[:to_pin].count("")
                self._pinned_bytes[request] = max(0, self._pinned_bytes[request] - missing_bytes)
        self.count_outcomes("hit" if is_cached else "miss" for is_cached in found)
        return found

    def use(self, chain: Sequence[Key]) -> list[bool]:
        """Mark a request's whole chain as used, and return which chunks are readable.

        The chain includes the chunks that the engine has in its own cache.
        """
        return list(map(bool, self._locate_chunks(chain, "", chain=True)))

    def link(self, chain: Sequence[Key | GroupId]) -> None:
        """Remember the order of a chain for `store`. Does no I/O."""
        pairs = list(pairwise(map(to_group_id, chain)))
        with self._lock:
            for parent, child in pairs:
                self._parents[child] = parent
                self._parents.move_to_end(child)
            while len(self._parents) > PARENTS_MAX:
                self._parents.popitem(last=False)

    def _locate_chunks(self, groups: Sequence[Key], request: str, *, chain: bool) -> list[str]:
        """Return the sources of the chunks, and pin them if a `request` is given."""
        ids = list(map(to_group_id, groups))
        if chain:
            self.link(ids)
        if known := self._find_during_outage(ids):
            return known
        may_have_pins = True
        try:
            routes = self._cache.locate_chain(
                ids, request=request, new_request=chain, timeout_ms=LOOKUP_MS
            )
            may_have_pins = any(route is not None for route in routes)
        except CallFailed as failed:
            self.count_outcomes([failed.refusal.reason])
            self._health.note([failed])
            self._known.on_lookup_failed(failed)
            return self._find_during_outage(ids) or [""] * len(groups)
        finally:
            if request and may_have_pins:
                self._record_pins(request)
        self._health.note(routes)
        self._known.update(ids, routes)
        self._warm_up_connections(filter(None, routes))
        return [f"{r.cell}/{r.node}/{r.tier.name}" if r else "" for r in routes]

    def _find_during_outage(self, groups: Sequence[GroupId]) -> list[str]:
        known = self._known.find_during_outage(groups) or ()
        return ["cached route" if is_known else "" for is_known in known]

    def _record_pins(self, request: str) -> None:
        with self._lock:
            if request in self._pinned_bytes:
                self._pinning.add(request)
                return
        self.submit(self._release_pins, request)  # the request ended during the lookup

    def peek(self, groups: Sequence[GroupId]) -> list[bool] | None:
        """Return which chunks are readable, without pinning them or counting a use.

        None if the directory does not respond.
        """
        found = set[GroupId]()
        try:
            for first in range(0, len(groups), LOCATE_AT_ONCE):
                part = groups[first : first + LOCATE_AT_ONCE]
                located = self._cache.locate(part, prefix=False, touch=False, timeout_ms=LOOKUP_MS)
                found.update(route.group for route in located.routes)
        except CallFailed as failed:
            self._health.note([failed])
            self._known.on_lookup_failed(failed)
            return None
        present = [group in found for group in groups]
        self._known.update(groups, present)
        return present

    def peek_before_store(self, groups: Sequence[GroupId]) -> list[bool] | None:
        """Like `peek`, but assume that the chunks behind a missing one are missing too.

        A prompt then needs one lookup instead of one per step. A wrong guess costs a needless copy,
        and the store that notices it ends the guessing.
        """
        with self._lock:
            parents = set(map(self._parents.get, groups))
            is_new = parents.difference(groups) <= self._new_tails.keys()
        is_new &= not self._known.is_directory_down
        present = [False] * len(groups) if is_new else self.peek(groups)
        with self._lock:
            if len(self._new_tails) > PARENTS_MAX:
                self._new_tails.clear()
            for group, found in zip(groups, present or (), strict=False):
                self._new_tails.pop(self._parents.get(group), None)
                if not found:
                    self._new_tails[group] = None
        return present

    def _warm_up_connections(self, routes: Iterable[Route]) -> None:
        """Connect in advance to the nodes from which chunks will be loaded.

        A node on this host passes its shared memory during the handshake, which takes longer than
        the first load from that memory.
        """
        now = monotonic()
        self._warmed_up_at = {
            address: warmed_at
            for address, warmed_at in self._warmed_up_at.items()
            if now - warmed_at < MEET_S
        }
        for address in {
            route.address for route in routes if route.address
        } - self._warmed_up_at.keys():
            self._warmed_up_at[address] = now
            # Ignore the result: an unreachable node needs no warm-up.
            self.submit(self._cache.stat, address)

    def end(self, request: str) -> None:
        """Finish a request, and release its pins in the background."""
        with self._lock:
            self._pinned_bytes.pop(request, None)
            has_pins = request in self._pinning
            self._pinning.discard(request)
        if has_pins:
            self.submit(self._release_pins, request)

    def release(self, request: str) -> None:
        """Release the pins of a request that goes on, in the background."""
        if request in self._pinning:
            self.end(request)
            self.begin(request)

    def _release_pins(self, request: str) -> None:
        """Release a finished request's pins. A failed release is retried when the next request
        ends.
        """
        with self._lock:
            self._unreleased.add(request)
            unreleased = sorted(self._unreleased)
        for finished in unreleased:
            try:
                self._cache.release_request(finished)
            except CallFailed as failed:
                self.count_outcomes([failed.refusal.reason])
                return
            with self._lock:
                self._unreleased.discard(finished)

    def store(self, chunks: Iterable[tuple[Key, Sequence[Any]]]) -> list[bool]:
        """Store chunks, and return which are in the cache now.

        Linked chunks are stored in runs. The buffers must not change during the call.
        """
        with self._measure_time("store"):
            groups = [(key, split_buffers_into_blocks(key, buffers)) for key, buffers in chunks]
            parents = [self._parents.get(group_id(key)) for key, _ in groups]
            results = self._cache.put_many(
                groups, parents=parents, tier=self._tier, request=self._label, run=RECOMMENDED_RUN
            )
        self._health.note(results)
        outcomes = [
            each.refusal.reason
            if isinstance(each, CallFailed)
            else "stored"
            if each.created
            else "existed"
            for each in results
        ]
        # The same tokens computed in another batch differ in their low-order bits, so the existing
        # chunk is equally valid.
        outcomes = ["existed" if outcome == "ManifestMismatch" else outcome for outcome in outcomes]
        self.count_outcomes(outcomes)
        if any(outcome != "stored" for outcome in outcomes):
            with self._lock:
                self._new_tails.clear()
        return [outcome in ("stored", "existed") for outcome in outcomes]

    def store_missing(self, chunks: Sequence[tuple[Key, Sequence[Any]]]) -> list[bool]:
        """Store only the chunks that are not cached yet, and return which are in the cache now.

        Unlike `store`, this makes one lookup first, to avoid reading and checksumming cached
        chunks.
        """
        groups = [group_id(key) for key, _ in chunks]
        present = self.peek_before_store(groups) or [False] * len(groups)
        self.count_outcomes(["existed"] * sum(present))
        stored = iter(
            self.store([chunk for chunk, found in zip(chunks, present, strict=True) if not found])
        )
        return [found or next(stored) for found in present]

    def load(self, chunks: Iterable[tuple[Key, Any]], timeout_ms: int = 0) -> list[bool]:
        """Load each chunk into a buffer or a list of buffers, and return which were verified.

        No buffer is written after this method returns. `timeout_ms` overrides the option `timeout`.
        """
        with self._measure_time("load"):
            results = self._known.load(
                [
                    (
                        key,
                        split_buffers_into_blocks(key, target)
                        if isinstance(target, list)
                        else target,
                    )
                    for key, target in chunks
                ],
                timeout_ms=timeout_ms,
            )
        self.count_outcomes(
            each.refusal.reason if isinstance(each, CallFailed) else "loaded" for each in results
        )
        return [not isinstance(each, CallFailed) for each in results]

    def evict(self, groups: Sequence[GroupId]) -> list[bool]:
        """Evict chunks with their runs, and return which are gone. Pinned runs stay."""
        gone = list[bool]()
        self._known.update(groups, [False] * len(groups))
        for first in range(0, len(groups), EVICT_AT_ONCE):
            bodies = [Evict(group) for group in groups[first : first + EVICT_AT_ONCE]]
            try:
                responses = self._cache.batch(bodies)
            except CallFailed as failed:
                self.count_outcomes([failed.refusal.reason])
                return gone + [False] * (len(groups) - first)
            gone += [
                not isinstance(response, Refused) or response.refusal.reason in GONE
                for response in responses
            ]
        return gone

    def log_data_path(self, log: logging.Logger) -> None:
        """Log how this engine reaches the nodes, as soon as one responds."""
        log_data_path(self._cache, log)

    def has_local_node(self) -> bool | None:
        """Return whether a node shares its memory with this process, or None during an outage."""
        has_response = describe_data_path(self._cache) is not None  # which connects to the nodes
        return bool(self._cache._loop.shared_memory) if has_response else None

    def count_outcomes(self, outcomes: Iterable[str]) -> None:
        """Count one chunk for each of `outcomes`."""
        with self._lock:
            self._counts.update(outcomes)

    def take_counts(self) -> Counter[str]:
        """Return and reset the chunk counts by outcome. A refusal counts under its reason."""
        with self._lock:
            counts, self._counts = self._counts, Counter()
        return counts

    @contextmanager
    def _measure_time(self, operation: str) -> Iterator[None]:
        started_ns = monotonic_ns()
        yield
        with self._lock:
            self._spent_us[operation] += (monotonic_ns() - started_ns) // 1_000

    def take_times_us(self) -> Counter[str]:
        """Return and reset the total time spent in lookups, stores and loads."""
        with self._lock:
            spent, self._spent_us = self._spent_us, Counter()
        return spent

    def close(self) -> None:
        """Wait for transfers in flight and disconnect.

        The engine's memory is not accessed afterwards.
        """
        self._load_threads.shutdown(wait=True, cancel_futures=True)
        self._threads.shutdown(wait=True, cancel_futures=True)
        self._cache.close()


class Health:
    """Logs an outage once, its end once, and refusals that only an operator can fix.

    All warnings are rate-limited.
    """

    def __init__(self, endpoint: str | list[str], log: logging.Logger) -> None:
        self._endpoint, self._log = endpoint, log
        self._lock = Lock()
        self._is_down = False
        self._quiet_until: dict[str, float] = {}

    def note(self, results: Sequence[object]) -> None:
        """Record the results of one batch of calls, and log outages and misconfiguration."""
        failures = {each.refusal.reason: each for each in results if isinstance(each, CallFailed)}
        responded = any(
            not isinstance(each, CallFailed) or each.refusal.reason not in NO_RESPONSE
            for each in results
        )
        with self._lock:
            if responded and self._is_down:
                self._is_down = False
                self._log.info("pinfold: the cluster at %s is reachable again", self._endpoint)
            elif results and not responded and not self._is_down:
                self._is_down = self._warn_rate_limited(
                    "outage",
                    f"is unreachable; prompts are recomputed unless seen before ({results[0]})",
                )
            for kind in failures.keys() & MISCONFIGURED:
                self._warn_rate_limited(kind, f"refuses chunks: {failures[kind]}")

    def _warn_rate_limited(self, kind: str, message: str) -> bool:
        """Log a warning, unless one of this kind was logged recently. Return whether it was
        logged.
        """
        if monotonic() < self._quiet_until.get(kind, 0.0):
            return False
        self._quiet_until[kind] = monotonic() + WARN_S
        self._log.warning("pinfold: the cluster at %s %s", self._endpoint, message)
        return True


def count_chunk_blocks(*sizes_bytes: int) -> int:
    """Return `Key.blocks` for a chunk that consists of buffers of these sizes."""
    return len(sizes_bytes) * max(1, -(-max(sizes_bytes) // BLOCK_BYTES))


def split_buffers_into_blocks(key: Key, buffers: Sequence[Any]) -> Sequence[Any]:
    """Split each buffer into the same number of views, `key.blocks` in total, without copying."""
    pieces = key.blocks // max(1, len(buffers))
    if pieces <= 1:
        return buffers
    views = [memoryview(buffer).cast("B") for buffer in buffers]
    return [
        view[start:end]
        for view in views
        for start, end in pairwise(len(view) * n // pieces for n in range(pieces + 1))
    ]


def hash_identity_fields(*fields: Any) -> str:
    """Return a hash of JSON-serializable fields, for use in `Key.model_revision`."""
    return sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


def view_memory_at_address(address: int, size_bytes: int) -> memoryview:
    """Return a writable view of the engine's memory at an address.

    The memory must outlive the view.
    """
    view: memoryview = _view_from_memory(address, size_bytes, _PyBUF_WRITE)
    return view


_PyBUF_WRITE: Final = 0x200
_view_from_memory = ctypes.pythonapi.PyMemoryView_FromMemory
_view_from_memory.argtypes = (ctypes.c_void_p, ctypes.c_ssize_t, ctypes.c_int)
_view_from_memory.restype = ctypes.py_object
