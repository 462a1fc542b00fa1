"""The node process: the loop of `pinfold/loops/node.py`, with real tiers and a ZeroMQ transport.

Worker threads perform the I/O on disks and shared stores. Each process has a new, unique boot ID.

Exit codes:

- 0: stopped on request. A second signal ends the process immediately.
- 1: a tier, the device or the address is unusable.
- 5: another process has the node's name. Either a live process had the name first, or this node was
  unreachable for longer than its lease.
"""

from __future__ import annotations

import os
import time
from collections import deque
from collections.abc import Callable, Mapping
from contextlib import ExitStack, suppress
from pathlib import Path
from threading import Thread
from typing import Any

from pinfold.backends.tier import (
    ByteTier,
    FolderTier,
    Found,
    TierCorrupt,
    TierIo,
    TierLost,
    TierRefused,
)
from pinfold.backends.tiers.dram import DramTier
from pinfold.backends.tiers.executor import ThreadedByteWork
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.shared import Misconfigured
from pinfold.backends.tiers.ssd import disk_of_a_node
from pinfold.core.ids import CopyId, NodeName, Peer, Tier
from pinfold.core.node import Node
from pinfold.loops.flow_control import Intake
from pinfold.loops.leader import LeaderWire
from pinfold.loops.logs import Log
from pinfold.loops.node import NodeLoop
from pinfold.loops.roles import NODE, Roles
from pinfold.metrics.traces import tracer
from pinfold.processes.serving import (
    OPEN,
    ProcessHost,
    announce,
    clock_ms,
    is_beyond_loopback,
    metrics_page,
)
from pinfold.settings import Settings, StoreSettings, wire_limits
from pinfold.settings.cells import names_cells
from pinfold.settings.keys import KeyFileError, server_key
from pinfold.settings.memory import why_too_large
from pinfold.settings.sources import ConfigError
from pinfold.settings.stores import open_shared
from pinfold.transport.buffers import keep_frames_on_heap
from pinfold.transport.keys import Guests, key_of
from pinfold.transport.zmq import ServerWire

READ_AGAIN_S = 1.0
"""The interval between attempts to read the copies that were unreadable at startup."""


def new_boot(name: str) -> str:
    """Return a unique, human-readable boot ID, which identifies one node process and its memory."""
    return f"{name}-{time.time_ns():x}-{os.urandom(8).hex()}"


class NodeProcess:
    """A storage node that runs in this process.

    `open_disk` creates the SSD tier and `open_store` a shared store, each from its folder. Pass
    them to use custom backends.
    """

    def __init__(
        self,
        settings: Settings,
        log: Log,
        *,
        ready_file: str = "",
        parent_fd: int = -1,
        open_disk: Callable[[Path], FolderTier] = disk_of_a_node,
        open_store: Callable[[Path], FolderTier] = RemoteDirectoryStore,
    ) -> None:
        self.settings = settings
        self.log = log
        self.boot = new_boot(settings.node.name)
        self._ready_file = ready_file
        self._open_disk = open_disk
        self._open_store = open_store
        self._host = ProcessHost(parent_fd)
        self._device_is_lost = False
        self._folders: dict[NodeName, FolderTier] = {}
        self._at_work = False
        self._dram: DramTier | None = None
        self._roles: Roles | None = None
        self._guests = Guests()

    def run(self) -> int:
        """Serve until asked to stop, and return the exit code.

        Raises ConfigError, TierError or CannotBind.
        """
        own = self.settings.node
        if why := why_too_large(own.dram_bytes):
            raise ConfigError(why)
        if len(own.directories) > 1 or names_cells(own.directories):
            raise ConfigError(
                "a node belongs to one directory, so node.directories takes a single address. To "
                "shard, run cells with their own nodes (docs/operations/cells.md); --cell "
                "selects one from a cell list. For failover, pass --standbys"
            )
        keep_frames_on_heap()
        with ExitStack() as stack:
            tiers, stores = self._open_tiers(stack)
            dram = tiers.get(Tier.DRAM)
            memory = dram.shared if own.share and isinstance(dram, DramTier) else -1
            wire = self._listen(memory)
            stack.callback(wire.close)
            bytework = ThreadedByteWork(tiers, stores, workers=own.workers, limit=own.work_max)
            stack.callback(self._end_work, bytework)
            host = stack.enter_context(self._host)
            loop = self.make_loop(host, wire, bytework)
            loop.figures.tracer = tracer()
            page = stack.enter_context(
                metrics_page(own.metrics, f"{NODE}/{own.name}", host, loop.flat)
            )
            loop.begin()
            self.log.info(
                "serving", peer=wire.address, boot=self.boot, copies=len(loop.machine.state.copies)
            )
            said = {"ready": "node", "node": own.name, "endpoint": wire.address, "boot": self.boot}
            said["metrics"] = "" if page is None else page.url
            while (code := loop.turn()) is None:
                if said and not loop.why_not_ready():
                    announce(said, self._ready_file)
                    said = {}
            return code or int(self._device_is_lost)

    def _end_without_device(self, why: str) -> None:
        """Begin shutting down, because only a new process can use the lost GPU again.

        As in every shutdown, copies that exist only in memory are flushed to SSD first.
        """
        self.log.error(
            "device lost: exiting so that the node can be restarted",
            device=Tier.HBM.name,
            reason=why,
        )
        self._device_is_lost = True
        self._host.reason = self._host.reason or why

    def _listen(self, memory: int) -> ServerWire:
        """Open the node's server transport. Raises KeyFileError or CannotBind.

        `memory_fd` is the shared memory of the DRAM tier, or -1 if it is not shared.
        """
        own = self.settings.node
        key = server_key(self.settings.keys, f"{NODE}:{own.name}")
        if key is None:
            if is_beyond_loopback(own.bind):
                self.log.warning(OPEN, peer=own.bind)
            return ServerWire(
                own.bind, advertise=own.advertise, memory=memory, limits=wire_limits(own)
            )
        if not all(map(key_of, own.directories + own.standbys)):
            raise KeyFileError(
                "this node has an access key, so node.directories needs the directory's: "
                "tcp://HOST:PORT#KEY"
            )
        guests = self._guests = Guests(directories=own.directories + own.standbys)
        self._roles = roles = Roles(guests)
        return ServerWire(
            own.bind,
            advertise=own.advertise,
            memory=memory,
            may_read=lambda peer: roles.may_map(peer, own.tenant),
            key=key,
            guests=guests,
            plain=self.settings.keys.plain,
            limits=wire_limits(own),
        )

    def make_loop(
        self, host: ProcessHost, wire: ServerWire, bytework: ThreadedByteWork
    ) -> NodeLoop:
        machine = Node(self.settings.node_config(wire.address), self.boot)
        found: deque[Found] = deque()
        addresses = list(
            dict.fromkeys([*machine.config.directories, *map(Peer, self.settings.node.standbys)])
        )
        following: Any = (
            LeaderWire(wire, addresses, clock_ms, self._follow)
            if self.settings.node.standbys
            else wire
        )
        return NodeLoop(
            machine,
            host,
            following,
            bytework,
            self.log,
            folders=self._folders,
            found=found,
            limits=self.settings.node_loop(),
            roles=self._roles,
            intake=Intake(machine, wire, self._dram),
            read_again=lambda unread: Thread(
                target=self._read_again,
                args=(unread, found),
                name="pinfold-read-again",
                daemon=True,
            ).start(),
        )

    def _follow(self, leader: Peer) -> None:
        self.log.info("following a new leader", peer=leader)
        self._guests.teller = leader

    def _open_tiers(
        self, stack: ExitStack
    ) -> tuple[Mapping[Tier, ByteTier], Mapping[NodeName, ByteTier]]:
        rooms = {room.tier: room for room in self.settings.node_config(Peer("")).tiers}
        tiers: dict[Tier, ByteTier] = {}
        if Tier.SSD in rooms:
            data = self.settings.node.data
            try:
                data.mkdir(parents=True, exist_ok=True)
            except OSError as error:
                raise TierIo(f"cannot use {data} for the SSD tier: {error.strerror}") from None
            tiers[Tier.SSD] = self._folders[NodeName(self.settings.node.name)] = self._open_disk(
                data / "ssd"
            )
            stack.callback(self._close, tiers[Tier.SSD])
        if Tier.HBM in rooms:
            from pinfold.backends.tiers.hbm import HbmTier

            tiers[Tier.HBM] = HbmTier(
                rooms[Tier.HBM].slots, self.settings.node.device, tell_lost=self._end_without_device
            )
            stack.callback(self._close, tiers[Tier.HBM])
        if Tier.DRAM in rooms:
            tiers[Tier.DRAM] = self._dram = DramTier(
                rooms[Tier.DRAM].slots, self.settings.node.name
            )
            stack.callback(self._close, tiers[Tier.DRAM])
        stores: dict[NodeName, ByteTier] = {}
        for name, store in self.settings.stores.items():
            stores[NodeName(name)] = self._folders[NodeName(name)] = self._shared(name, store)
            stack.callback(self._close, stores[NodeName(name)])
        return tiers, stores

    def _shared(self, name: str, own: StoreSettings) -> FolderTier:
        """Open and check a shared store.

        A misconfigured bucket stops the node from starting; an unreachable one does not.
        """
        compress = own.compression != "none"
        if self._open_store is not RemoteDirectoryStore and isinstance(own.path, Path):
            if compress:
                raise ConfigError(
                    f"stores.{name}.compression does not apply to a custom store: remove it"
                )
            return self._open_store(own.path)
        store = open_shared(own.path, compress=compress)
        store.scrub_ms = own.scrub_ms
        store.on_corrupt = lambda why: self.log.warning(
            "deleted a corrupt object", store=name, reason=why
        )
        try:
            store.check()
        except TierIo as error:
            if isinstance(error, Misconfigured):
                raise
        return store

    def _read_again(self, unread: list[CopyId], found: deque[Found]) -> None:
        """Retry reading each copy until it is readable or is known to be invalid or gone.

        Runs in a separate thread, because a failing disk may also hang.
        """
        ssd = self._folders[NodeName(self.settings.node.name)]
        while unread:
            time.sleep(READ_AGAIN_S)
            for copy in tuple(unread):
                with suppress(TierIo):
                    with suppress(TierCorrupt, TierLost, TierRefused):
                        found.append(ssd.find(copy, verify_bytes=False))
                    unread.remove(copy)

    def _end_work(self, bytework: ThreadedByteWork) -> None:
        self._at_work = not bytework.close()
        if self._at_work:
            self.log.warning("storage I/O did not finish", pending=bytework.pending)

    def _close(self, tier: ByteTier) -> None:
        """Close a tier, unless an I/O worker is still running and may need its files.

        In that case the process exits with the files open.
        """
        if not self._at_work:
            tier.close()


def main(settings: Settings, log: Log, *, ready_file: str = "", parent_fd: int = -1) -> int:
    """Run a node until it stops, and return the exit code."""
    return NodeProcess(
        settings, log.bind(node=settings.node.name), ready_file=ready_file, parent_fd=parent_fd
    ).run()
