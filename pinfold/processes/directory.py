"""The directory process: the loop of `pinfold/loops/directory.py`, with LMDB and a ZeroMQ
transport.

With in-memory metadata, the LMDB store holds no records.

Exit codes:

- 0: stopped on request.
- 1: the metadata store or the address is unusable.
- 2: the metadata store belongs to another owner.
- 3: commits kept failing.
- 5: a later term owns the store, or the store was rolled back (StoreRegressed).
"""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

from pinfold.backends.base import MetadataStore, StoreError
from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.core.directory.recovery.restoration import floor_at
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.core.driver import TermEnded
from pinfold.loops.directory import DirectoryLoop, Identity
from pinfold.loops.logs import Log
from pinfold.loops.roles import Roles
from pinfold.metrics.traces import tracer
from pinfold.processes.serving import (
    OPEN,
    ProcessHost,
    announce,
    exit_code_of,
    is_beyond_loopback,
    metrics_page,
)
from pinfold.settings import Settings, wire_limits
from pinfold.settings.keys import ListFile, list_of, server_key
from pinfold.transport.keys import DIRECTORY, Guests, KeyPair
from pinfold.transport.zmq import ServerWire


class DirectoryProcess:
    """A directory server that runs in this process.

    `open_store` and `make_wire` create its metadata store and its transport. Pass them to use a
    custom store, or to inject failures in tests.
    """

    def __init__(
        self,
        settings: Settings,
        log: Log,
        *,
        ready_file: str = "",
        parent_fd: int = -1,
        open_store: Callable[[], MetadataStore] | None = None,
        make_wire: Callable[[str], Any] | None = None,
    ) -> None:
        self.settings = settings
        self.log = log
        self._ready_file = ready_file
        self._parent_fd = parent_fd
        self._open_store = open_store or self._store
        self._make_wire = make_wire or self._zmq
        self._key: KeyPair | None = None
        self._guests: Guests | None = None

    def run(self) -> int:
        """Serve until asked to stop, and return the exit code.

        A store failure is logged as one line, without a traceback. Raises CannotBind.
        """
        try:
            return self._run()
        except (StoreError, TermEnded) as error:
            self.log.error("cannot serve", reason=str(error))
            return exit_code_of(error)

    def _run(self) -> int:
        own = self.settings.directory
        self._open_list()
        store = self._open_store()
        try:
            wire = self._make_wire(store.identity.store_id)
        except BaseException:
            store.close()
            raise

        def floor() -> int:
            """Return the lowest revision to use: 0 for a new cluster, whose IDs can start small."""
            return floor_at(time.time_ns()) if own.cluster or loop.store.term else 0

        with ProcessHost(self._parent_fd) as host:
            loop = DirectoryLoop(
                self.settings.directory_config(),
                host,
                wire,
                self._open_store,
                self.log,
                limits=self.settings.directory_loop(),
                identity=Identity(
                    own.shard, own.shards, own.cluster or store.identity.store_id, floor
                ),
                roles=None if self._guests is None else Roles(self._guests),
            )
            loop.figures.tracer, loop.store = tracer(), store
            if self._guests is None and is_beyond_loopback(own.bind):
                self.log.warning(OPEN, peer=own.bind)
                loop.figures.count("without_keys")
            try:
                with metrics_page(own.metrics, DIRECTORY, host, loop.flat) as page:
                    loop.begin(store, even_if_full=True)
                    self._announce(wire, loop, "" if page is None else page.url)
                    while (code := loop.turn()) is None:
                        pass
                    return code
            finally:
                wire.close()
                loop.store.close()

    def _store(self) -> MetadataStore:
        from pinfold.backends.metadata.lmdb import LmdbStore

        own = self.settings.directory
        store = LmdbStore(
            own.data,
            RECORD_TYPES,
            owner=f"directory/{own.shard}",
            shard=own.shard,
            map_bytes_max=own.store_max_bytes,
            store_id=own.cluster,
            check=self.settings.directory_config().checks,
            versions=FORMAT,
            journal=True,
        )
        return store if own.store == "lmdb" else CeilingStore(store, tell=self._tell)

    def _tell(self, reason: str) -> None:
        self.log.sparse(
            "ceiling",
            "failed to persist the next revision range; changes will be refused when the current "
            "one runs out",
            reason=reason,
        )

    def _open_list(self) -> None:
        """Load the directory's access key and allowlist, if configured. Raises KeyFileError."""
        self._key = server_key(self.settings.keys, DIRECTORY)
        if self._key is not None:
            self._guests = Guests(ListFile(list_of(self.settings.keys)))

    def _zmq(self, store_id: str) -> ServerWire:
        own = self.settings.directory
        plain = self.settings.keys.plain
        return ServerWire(
            own.bind,
            advertise=own.advertise,
            store_id=store_id,
            key=self._key,
            guests=self._guests,
            plain=plain,
            limits=wire_limits(own),
        )

    def _announce(self, wire: ServerWire, loop: DirectoryLoop, metrics: str) -> None:
        state = loop.machine.state
        which = {
            "cluster": state.cluster,
            "shard": state.meta.shard,
            "store_id": state.meta.store_id,
            "term": state.meta.term,
        }
        announce(
            {"ready": "directory", "endpoint": wire.address, "metrics": metrics} | which,
            self._ready_file,
        )


def main(settings: Settings, log: Log, *, ready_file: str = "", parent_fd: int = -1) -> int:
    """Run a directory until it stops, and return the exit code."""
    log = log.bind(shard=settings.directory.shard)
    if settings.directory.shards > 1:
        log.warning(
            "nodes cannot be shared between shards: run cells instead (docs/operations/cells.md)"
        )
    if settings.etcd.endpoints:
        from pinfold.processes.standby import ElectedDirectory

        return ElectedDirectory(settings, log, ready_file=ready_file, parent_fd=parent_fd).run()
    return DirectoryProcess(settings, log, ready_file=ready_file, parent_fd=parent_fd).run()
