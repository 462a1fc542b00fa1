"""A worker's use of the device path (`backends/device/`).

A load from a node on the same host needs no window and no transfer process, but the node's memory
must be mapped in the worker itself. So the worker has a second connection, which sends no blocks,
and has links only to the nodes whose memory the transfer process has mapped.

Memory is registered only after a store or for a load. By then, the engine has captured its graphs.
"""

from __future__ import annotations

import logging
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from math import inf
from queue import Empty, SimpleQueue
from threading import Thread
from typing import Any, Final

from pinfold.backends.device.availability import (
    UNSUPPORTED_LAYOUT,
    FallbackOnError,
    get_device_copier,
    log_fallback,
)
from pinfold.backends.device.copier import BlockCopy, DeviceCopier, HostRange
from pinfold.client import calls, connect
from pinfold.client.device import DeviceTarget
from pinfold.client.device_reads import register_groups
from pinfold.client.internals import get_local_reader, list_local_nodes, list_loops
from pinfold.core.client.calls import GetGroup
from pinfold.core.ids import GroupId
from pinfold.engines.chunks import MEET_S, list_block_sizes
from pinfold.engines.data_path import PROBE_MS, describe_data_path
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer.jobs import Shard
from pinfold.engines.transfer.paged import BlockCopier
from pinfold.loops.client.future import CallFailed, ConnectionEnded
from pinfold.system.clock import monotonic

CONNECT_PAUSE_S: Final = 1.0
"""The minimum interval between two attempts to map one node's memory."""


class DirectTransfers:
    """Thread-safe. `options` are those of `Chunks`, and `blocks` describes the KV cache."""

    def __init__(
        self,
        copier: DeviceCopier,
        blocks: BlockCopier,
        options: Mapping[str, Any],
        log: logging.Logger,
    ) -> None:
        self._copier = copier
        self._blocks = blocks
        self._log = log
        self._has_loaded = False
        self._cache = connect(options["endpoint"], home=str(options["cell"]))
        self._tried_s: dict[str, float] = {}
        """When the memory of each unmapped node was last requested."""
        self._tasks = SimpleQueue[Callable[[], object]]()
        self._tasks.put(partial(describe_data_path, self._cache))  # which connects to a local node
        self._thread = Thread(target=self._run_tasks, name="pinfold-direct", daemon=True)
        self._thread.start()

    def _run_tasks(self) -> None:
        with suppress(ConnectionEnded):
            while True:
                try:
                    task = self._tasks.get(timeout=MEET_S)
                except Empty:  # an idle link would be closed, and its registration with it
                    task = partial(self._connect, list_local_nodes(self._cache))
                task()

    def _connect(self, addresses: Iterable[str]) -> None:
        for address in addresses:
            with suppress(CallFailed):
                self._cache.stat(address, timeout_ms=PROBE_MS)

    def follow_nodes(self, addresses: Iterable[str]) -> None:
        """Start mapping the memory of these nodes on this host, unless it is mapped."""
        now_s = monotonic()
        unmapped = set(addresses).difference(list_local_nodes(self._cache))
        tried_s = {address: self._tried_s.get(address, -inf) for address in unmapped}
        due = [address for address in unmapped if now_s > tried_s[address] + CONNECT_PAUSE_S]
        self._tried_s = tried_s | dict.fromkeys(due, now_s)
        if due:
            self._tasks.put(partial(self._connect, due))

    def has_local_node(self) -> bool:
        return bool(list_local_nodes(self._cache))

    def load(self, shards: Sequence[Shard], template: KeyTemplate) -> list[bool]:
        """Load the shards that are in shared memory into their blocks, and return which."""
        requests = []
        groups = _list_groups(shards, template)
        for group, shard in zip(groups, shards, strict=True):
            target = DeviceTarget(self._blocks.device, self._blocks.describe_blocks(shard.piece))
            requests.append(calls.Request(GetGroup(group), calls.verify_checksums, target=target))
        loaded = [got is not None for got in get_local_reader(self._cache).read_many(requests)]
        if any(loaded) and not self._has_loaded:
            self._has_loaded = True
            self._log.info("pinfold: loads from shared memory go straight to the device")
        return loaded

    def download(
        self, shards: Sequence[Shard], rows: Sequence[Any], template: KeyTemplate
    ) -> list[Shard] | None:
        """Copy shards into rows of one page-locked window, and return them with their checksums.

        None means that the path through host memory has to copy them.
        """
        if not all(self._blocks.has_layers(shard.piece.group) for shard in shards):
            return None
        copies = []
        for shard, row in zip(shards, rows, strict=True):
            chunk = self._blocks.describe_blocks(shard.piece)
            address = row.data_ptr()
            for block in chunk.split(list_block_sizes(chunk.size_bytes, template.blocks)):
                copies.append(BlockCopy([HostRange(address, block.size_bytes, region=0)], block))
                address += block.size_bytes
        if not all(self._copier.can_copy(copy.device) for copy in copies):
            log_fallback(UNSUPPORTED_LAYOUT)
            return None
        with FallbackOnError():
            checksums = iter(self._copier.download(copies))
            return [
                shard._replace(checksums=tuple([next(checksums) for _ in range(template.blocks)]))
                for shard in shards
            ]
        return None

    def prepare_loads(self, shards: Sequence[Shard], template: KeyTemplate) -> None:
        """Start registering the memory of shards that have just been stored."""
        self._tasks.put(partial(self._register, shards, template))

    def _register(self, shards: Sequence[Shard], template: KeyTemplate) -> None:
        groups = _list_groups(shards, template)
        for loop in list_loops(self._cache):
            register_groups(self._copier, loop.make_local_reader().find_entries(groups))

    def close(self) -> None:
        """No call may be running."""
        self._cache.close()
        self._tasks.put(self._cache.status)  # which ends the thread with `ConnectionEnded`
        self._thread.join()


def open_direct_transfers(
    blocks: BlockCopier, options: Mapping[str, Any], log: logging.Logger
) -> DirectTransfers | None:
    """Return the device path of a KV cache, or None if its device has none."""
    copier = get_device_copier(blocks.device) if blocks.is_cuda else None
    return None if copier is None else DirectTransfers(copier, blocks, options, log)


def _list_groups(shards: Sequence[Shard], template: KeyTemplate) -> list[GroupId]:
    return [calls.to_group_id(template.make_key(each.chunk, each.number)) for each in shards]
