"""External dependencies of the benchmarks: Redis, etcd, Mooncake Store and the public traces.

Servers run as child processes on free loopback ports. They keep their data in a folder next to
pinfold's, and exit with the benchmark even if it is killed.
"""

from __future__ import annotations

import asyncio
import ctypes
import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any, TypeVar

from attrs import define

from pinfold.processes.probe import find_free_port

ROOT = Path(__file__).resolve().parent.parent
START_S = 20.0
STOP_S = 10.0
T = TypeVar("T")


class Absent(Exception):
    """A dependency is missing. The message says how to get it."""


def enter(stack: ExitStack, peer: AbstractContextManager[T], missing: list[str]) -> T | None:
    """Enter `peer` on `stack`. If it is not installed, add a hint to `missing` and return None."""
    try:
        return stack.enter_context(peer)
    except Absent as absent:
        missing.append(str(absent))
        return None


def trace(name: str) -> Path:
    """Return the path of a public trace, or raise `NotInstalledError`."""
    path = Path(os.environ.get("PINFOLD_TRACES", ROOT.parent / "shared" / "data")) / name
    if not path.is_file():
        raise Absent(f"{name} is missing: set PINFOLD_TRACES to the folder of the public traces")
    return path


def library(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise Absent(
            f"the library {name} is missing: pip install 'pinfold[bench]', as `make bench` does"
        ) from None


@contextmanager
def _child(program: str, package: str, arguments: Sequence[str]) -> Iterator[int]:
    if shutil.which(program) is None:
        raise Absent(f"{program} is missing: on Debian, apt install {package}")
    # The kernel kills the child if this process dies. The child has its own process group, so
    # Ctrl-C does not reach it.
    command = ["setpriv", "--pdeathsig", "KILL", program, *arguments]
    process = subprocess.Popen(
        command, stdin=subprocess.DEVNULL, stdout=subprocess.DEVNULL, process_group=0
    )
    try:
        yield process.pid
    finally:
        process.terminate()
        try:
            process.wait(STOP_S)
        except subprocess.TimeoutExpired:
            process.kill()
            process.wait()


def _until_up(ask: Callable[[], object], away: type[Exception]) -> None:
    until = time.monotonic() + START_S
    while True:
        try:
            ask()
            return
        except away:
            if time.monotonic() > until:
                raise
            time.sleep(0.05)


@contextmanager
def redis_server(folder: Path, *flags: str, durable: bool) -> Iterator[Any]:
    """Start Redis and yield a redis-py client.

    With `durable`, Redis syncs each write to disk before responding. Otherwise it persists nothing.
    """
    redis = library("redis")
    library("hiredis")
    port = find_free_port()
    folder.mkdir()
    keep = ("--appendonly", "yes", "--appendfsync", "always") if durable else ()
    arguments = (
        "--bind",
        "127.0.0.1",
        "--port",
        str(port),
        "--dir",
        str(folder),
        "--save",
        "",
        *keep,
        *flags,
    )
    with _child("redis-server", "redis-server", arguments), redis.Redis(port=port) as client:
        _until_up(client.ping, redis.ConnectionError)
        yield client


@define
class Etcd:
    """An aetcd client and its event loop."""

    client: Any
    runner: asyncio.Runner


@contextmanager
def etcd(folder: Path) -> Iterator[Etcd]:
    """Start a single-member etcd and yield a client."""
    aetcd = library("aetcd")
    port = find_free_port()
    own, others = f"http://127.0.0.1:{port}", f"http://127.0.0.1:{find_free_port()}"
    arguments = (
        "--name",
        "one",
        "--data-dir",
        str(folder),
        "--logger",
        "zap",
        "--log-level",
        "error",
        "--listen-client-urls",
        own,
        "--advertise-client-urls",
        own,
        "--listen-peer-urls",
        others,
        "--initial-advertise-peer-urls",
        others,
        "--initial-cluster",
        f"one={others}",
    )
    with _child("etcd", "etcd-server", arguments), asyncio.Runner() as runner:
        client = aetcd.Client("127.0.0.1", port)
        _until_up(lambda: runner.run(client.status()), aetcd.ClientError)
        yield Etcd(client, runner)
        runner.run(client.close())


class Mooncake:
    """A Mooncake Store client that transfers blocks to and from one registered buffer.

    The store's memory is in another process on this host, reached over TCP.
    """

    def __init__(self, store: Any, blocks: int, size: int) -> None:
        self._store = store
        self.buffer = bytearray(os.urandom(size) * blocks)
        start = ctypes.addressof((ctypes.c_char * len(self.buffer)).from_buffer(self.buffer))
        if store.register_buffer(start, len(self.buffer)):
            raise RuntimeError("Mooncake failed to register the buffer")
        self._places = [start + block * size for block in range(blocks)], [size] * blocks

    def put(self, name: str) -> None:
        assert not any(self._store.batch_put_from(self._keys(name), *self._places))

    def get(self, name: str) -> None:
        assert self._store.batch_get_into(self._keys(name), *self._places) == self._places[1]

    def _keys(self, name: str) -> list[str]:
        return [f"{name}/{block}" for block in range(len(self._places[0]))]


def mooncake_store(port: int, room: int) -> Any:
    """Connect to the Mooncake master and contribute `capacity` bytes of memory to the store."""
    os.environ.update(GLOG_minloglevel="3", MC_LOG_LEVEL="ERROR")
    store = import_module("mooncake.store").MooncakeDistributedStore()
    if store.setup("127.0.0.1", "P2PHANDSHAKE", room, 64 << 20, "tcp", "", f"127.0.0.1:{port}"):
        raise RuntimeError("the Mooncake client failed to connect to the master")
    return store


def _mooncake_room(port: int, room: int, pipe: Connection) -> None:
    store = mooncake_store(port, room)
    pipe.send("ready")
    with suppress(EOFError):
        pipe.recv()
    store.close()


@contextmanager
def mooncake(blocks: int, size: int, room: int) -> Iterator[Mooncake]:
    """Start Mooncake Store with `capacity` bytes, and yield a client with a one-group buffer."""
    with mooncake_servers(room) as (port, _, _):
        store = mooncake_store(port, 0)
        yield Mooncake(store, blocks, size)
        store.close()


@contextmanager
def mooncake_servers(room: int, *flags: str) -> Iterator[tuple[int, int, int]]:
    """Start Mooncake's master and a storage process. Yield the master's port and both PIDs."""
    if find_spec("mooncake") is None:
        raise Absent(
            "Mooncake is missing: apt install libibverbs1 libnuma1, pip install "
            "mooncake-transfer-engine-non-cuda"
        )
    port = find_free_port()
    arguments = (
        "--port",
        str(port),
        "--metrics_port",
        str(find_free_port()),
        "--rpc_address",
        "127.0.0.1",
        "--minloglevel",
        "2",
    )
    with _child(
        str(Path(sys.executable).with_name("mooncake_master")), "", (*arguments, *flags)
    ) as master:
        ours, theirs = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(
            target=_mooncake_room, args=(port, room, theirs), daemon=True
        )
        # Wait for the master, because a Mooncake client fails if it cannot connect.
        _until_up(lambda: socket.create_connection(("127.0.0.1", port)).close(), OSError)
        process.start()
        theirs.close()
        try:
            ours.recv()
            yield port, master, process.pid or 0
        finally:
            process.kill()
            process.join()
