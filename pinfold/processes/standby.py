"""A directory on etcd: a process that alternates between warm standby and leader.

A standby replicates the records and does not listen. Once elected, it runs an ordinary
`DirectoryLoop`. When that term ends, it resigns and stands by again. It exits only on request, or
on an error that waiting cannot fix.
"""

from __future__ import annotations

import gc
import select
import time
from collections.abc import Callable
from contextlib import suppress
from threading import Event, Thread
from typing import Final

from attrs import evolve

from pinfold.backends.base import (
    StoreCopied,
    StoreDamaged,
    StoreDenied,
    StoreError,
    StoreFenced,
    StoreForeign,
    StoreMissing,
    StoreVersion,
)
from pinfold.backends.metadata.election import Election, clock_s
from pinfold.backends.metadata.etcd import EtcdStore
from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
from pinfold.core.directory.recovery.restoration import floor_at
from pinfold.core.driver import TermEnded
from pinfold.core.errors import WorldError
from pinfold.loops import TURN_MS_MAX
from pinfold.loops.directory import DirectoryLoop, Identity
from pinfold.loops.logs import Log
from pinfold.loops.roles import Roles
from pinfold.metrics.traces import tracer
from pinfold.processes.serving import OPEN, ProcessHost, announce, is_beyond_loopback, metrics_page
from pinfold.settings import Settings, etcd, wire_limits
from pinfold.settings.keys import ListFile, list_of, server_key
from pinfold.settings.sources import ConfigError
from pinfold.transport.keys import DIRECTORY, Guests, without_key
from pinfold.transport.zmq import ServerWire

POLL_S: Final = 0.1
STUCK_S: Final = 60.0
"""A leader whose loop completes no iteration for this long resigns."""
IDLE_LEASES: Final = 5
"""The number of node leases without input after which a leader without live nodes resigns.

The leader cannot distinguish a network partition from an idle cluster.
"""
FATAL: Final = (StoreCopied, StoreDamaged, StoreForeign, StoreVersion, ConfigError)


class ElectedDirectory:
    """A directory process that stands by until it is elected leader through etcd.

    The election, replication and the allowlist each have a thread, so that none delays another.
    """

    def __init__(
        self, settings: Settings, log: Log, *, ready_file: str = "", parent_fd: int = -1
    ) -> None:
        self.settings, self.log = settings, log
        self._ready_file, self._host = ready_file, ProcessHost(parent_fd)
        if settings.directory.bind.endswith(":0"):
            raise ConfigError("a directory on etcd needs a fixed port: pass --bind tcp://HOST:PORT")
        self._key = server_key(settings.keys, DIRECTORY)
        # An unusable address must fail now, not during a failover.
        with self._listen("", None) as wire:
            self._address = wire.address
        self._etcd = etcd.connect(settings)
        name = without_key(self._address).partition("://")[2].replace("/", "_")
        self._election = Election(self._etcd, name, settings.etcd.lease_ms / 1_000)
        self._allowlist = SharedAllowlist(self._etcd)
        self._file = None if self._key is None else ListFile(list_of(settings.keys))
        self._unmerged = (
            self._file() if self._file is not None and self._file.file.exists() else None
        )
        self._has_keys = self._key is None
        self._store: EtcdStore | None = None
        self._loop: DirectoryLoop | None = None
        self._is_warm = self._announced = False
        self._synced_s = self._turned_s = self._eligible_s = clock_s()
        self._usage: dict[str, int] = {}
        self._fatal: Exception | None = None

    def run(self) -> int:
        """Serve until asked to stop, and return the exit code. Raises WorldError."""
        stop = Event()
        with (
            self._host as host,
            metrics_page(self.settings.directory.metrics, DIRECTORY, host, self._flat) as page,
        ):
            campaign = self._repeat(self._campaign, POLL_S, stop)
            self._repeat(self._measure, 5.0, stop)
            self._repeat(self._share_keys, 0.25, stop)
            try:
                while store := self._stand_by("" if page is None else page.url):
                    if (code := self._lead(store)) is not None:
                        return code
                    gc.collect()  # automatic collection is off, and the old term's state is large
                return 0
            finally:
                stop.set()
                campaign.join()
                with suppress(StoreError):
                    self._election.step(candidate=False)

    def _stand_by(self, metrics: str) -> EtcdStore | None:
        """Return the warm store once elected, or None if asked to stop."""
        host, stop = self._host, Event()
        self.log.info("standing by")
        follower = self._repeat(self._follow, 2 * POLL_S, stop)
        try:
            while not host.reason:
                self._pulse()
                store = self._store
                if self._is_warm and store is not None and not self._announced:
                    self._announced = True
                    which = {
                        "shard": store.identity.shard,
                        "store_id": store.identity.store_id,
                        "metrics": metrics,
                    }
                    announce(
                        {"ready": "directory", "endpoint": self._address} | which, self._ready_file
                    )
                if self._is_warm and self._announced and self._election.leading:
                    stop.set()
                if not follower.is_alive():
                    return self._store or self._stand_by(metrics)
                host.look(tuple(select.select(host.fds, (), (), POLL_S / 4)[0]))
            return None
        finally:
            stop.set()

    def _lead(self, store: EtcdStore) -> int | None:
        """Serve as leader until superseded.

        Return the exit code if the process is to stop, or None if it is to stand by again.
        """
        settings, own = self.settings, self.settings.directory
        cluster = own.cluster or store.identity.store_id
        guests = None if self._key is None else Guests(lambda: self._allowlist.roles)
        with store, self._listen(store.identity.store_id, guests) as wire:
            loop = DirectoryLoop(
                settings.directory_config(),
                self._host,
                wire,
                lambda: store,
                self.log,
                limits=evolve(settings.directory_loop(), restarts_max=0),
                roles=None if guests is None else Roles(guests),
                identity=Identity(own.shard, own.shards, cluster, lambda: floor_at(time.time_ns())),
            )
            loop.figures.tracer, loop.more_figures = tracer(), self._figures
            if guests is None and is_beyond_loopback(own.bind):
                self.log.warning(OPEN, peer=own.bind)
                loop.figures.count("without_keys")
            try:
                if guests is not None:
                    guests.take(self._allowlist.read())
                loop.begin(store, even_if_full=True)
                self._loop = loop
                return self._serve(loop)
            except FATAL:
                raise
            except (StoreError, TermEnded) as error:
                self.log.warning("stepping down", reason=str(error))
                return None
            finally:
                self._is_warm, self._store, self._loop = False, None, None

    def _serve(self, loop: DirectoryLoop) -> int:
        """Run the loop, and return its exit code or raise the reason to step down."""
        # The first iteration sets the idle budget, even without input.
        inputs, patience_ms = -1, 0.0
        while (code := loop.turn()) is None:
            # Cap the elapsed time, so that a stall of this process does not count as time without
            # input.
            patience_ms -= min(TURN_MS_MAX, 1_000 * (clock_s() - self._turned_s))
            self._pulse()
            if not self._election.leading:
                raise StoreFenced("another directory was elected")
            if inputs != (inputs := loop.figures.counts.get("inputs", 0)):
                patience_ms = loop.machine.config.node_lease_ms * (
                    1 if loop.machine.state.node_due else IDLE_LEASES
                )
            elif patience_ms < 0 and self._election.lags_ms:
                # Let a standby win the election.
                self._eligible_s = clock_s() + self.settings.etcd.lease_ms / 1_000
                raise StoreFenced("no node or client reaches this directory")
        if code == 3:
            raise StoreError(str(loop.store.failure or "etcd is not responding"))
        return code

    def _listen(self, store_id: str, guests: Guests | None) -> ServerWire:
        own, plain = self.settings.directory, self.settings.keys.plain
        return ServerWire(
            own.bind,
            advertise=own.advertise,
            store_id=store_id,
            key=self._key,
            guests=guests,
            plain=plain,
            limits=wire_limits(own),
        )

    def _pulse(self) -> None:
        self._turned_s = clock_s()
        if self._fatal is not None:
            raise self._fatal

    def _repeat(self, work: Callable[[], None], pause_s: float, stop: Event) -> Thread:
        def run() -> None:
            while not stop.is_set():
                try:
                    work()
                except Exception as error:  # noqa: BLE001  # the main thread raises the fatal ones
                    is_misconfigured = isinstance(error, StoreDenied) and not self._announced
                    if (
                        is_misconfigured
                        or isinstance(error, FATAL)
                        or not isinstance(error, WorldError)
                    ):
                        self._fatal = error
                    else:
                        self._warn(str(error))
                stop.wait(pause_s)

        thread = Thread(target=run, name=f"pinfold{work.__name__}", daemon=True)
        thread.start()
        return thread

    def _warn(self, reason: str) -> None:
        self.log.sparse("etcd", "cannot synchronize with etcd; retrying", reason=reason)

    def _campaign(self) -> None:
        """Take one election step, as a candidate only if the store is warm and the loop runs."""
        is_fit = self._is_warm and clock_s() - self._turned_s < STUCK_S
        self._election.step(
            candidate=is_fit, lag_ms=round(1_000 * (clock_s() - self._synced_s)) if is_fit else None
        )

    def _follow(self) -> None:
        """Bring the standby's copy of the records up to date with etcd."""
        begun, data = clock_s(), self.settings.directory.data
        try:
            self._store = self._store or etcd.open_store(
                self.settings,
                self._etcd,
                create=not (data / "data.mdb").exists(),
                election=self._election,
                tell=self._warn,
            )
            self._store.follow()
        except StoreMissing as error:
            raise ConfigError(
                f"{error}, but {data} has one: run `pinfold move-metadata --to etcd`"
            ) from None
        except StoreError as error:
            self._is_warm, self._store = (
                False,
                None if isinstance(error, StoreFenced) else self._store,
            )
            raise
        self._is_warm, self._synced_s = self._has_keys and begun >= self._eligible_s, begun

    def _share_keys(self) -> None:
        """Refresh the allowlist from etcd, and merge in any changes to the local file."""
        if self._file is not None:
            self._allowlist.read()
            if self._file.file.exists() and (edited := self._file()) is not None:
                self._unmerged = edited
            if self._unmerged is not None:
                self._allowlist.merge_file(self._election.name, self._unmerged)
            self._unmerged, self._has_keys = None, True

    def _measure(self) -> None:
        """Record etcd's database size and quota for the metrics."""
        with suppress(StoreDenied):
            status = self._etcd.call("Status")
            self._usage = {
                "etcd.bytes.used": status.size,
                "etcd.bytes.quota": status.quota or self.settings.etcd.quota_bytes,
            }

    def _figures(self) -> dict[str, int]:
        own, is_leader = self._election.name, self._loop is not None
        lags = {
            f"etcd.lag_ms.{name}": lag
            for name, lag in self._election.lags_ms.items()
            if is_leader and name != own
        }
        return {f"etcd.leader.{own}": int(is_leader)} | lags | self._usage

    def _flat(self) -> dict[str, int]:
        if self._loop is not None:
            return self._loop.flat()
        return self._figures() | {"process.ready": int(self._is_warm)}
