"""What comes from outside: redis-server and etcd as children on free ports of loopback, and the
public traces.

The children keep their data in a folder beside ours, and end with the run, however it ends.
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
    """Raised where something is not here, with the sentence that says how to get it."""


def enter(stack: ExitStack, peer: AbstractContextManager[T], missing: list[str]) -> T | None:
    """The peer until the stack ends; None, and a sentence in `missing`, if it is not here."""
    try:
        return stack.enter_context(peer)
    except Absent as absent:
        missing.append(str(absent))
        return None


def trace(name: str) -> Path:
    """A public trace. Raises Absent."""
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
    # The kernel ends it if we are killed; Ctrl-C is for us alone.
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
    """A redis-py client. `durable`: each answer waits for the disk; else nothing is kept."""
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
    """An aetcd client, and the event loop in which it lives."""

    client: Any
    runner: asyncio.Runner


@contextmanager
def etcd(folder: Path) -> Iterator[Etcd]:
    """One member."""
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
    """A client of Mooncake Store whose room is in another process on this machine, reached over
    TCP. Blocks go from and to one registered buffer.
    """

    def __init__(self, store: Any, blocks: int, size: int) -> None:
        self._store = store
        self.buffer = bytearray(os.urandom(size) * blocks)
        start = ctypes.addressof((ctypes.c_char * len(self.buffer)).from_buffer(self.buffer))
        if store.register_buffer(start, len(self.buffer)):
            raise RuntimeError("Mooncake has not taken the buffer")
        self._places = [start + block * size for block in range(blocks)], [size] * blocks

    def put(self, name: str) -> None:
        assert not any(self._store.batch_put_from(self._keys(name), *self._places))

    def get(self, name: str) -> None:
        assert self._store.batch_get_into(self._keys(name), *self._places) == self._places[1]

    def _keys(self, name: str) -> list[str]:
        return [f"{name}/{block}" for block in range(len(self._places[0]))]


def mooncake_store(port: int, room: int) -> Any:
    os.environ.update(GLOG_minloglevel="3", MC_LOG_LEVEL="ERROR")
    store = import_module("mooncake.store").MooncakeDistributedStore()
    if store.setup("127.0.0.1", "P2PHANDSHAKE", room, 64 << 20, "tcp", "", f"127.0.0.1:{port}"):
        raise RuntimeError("Mooncake's client has found no master")
    return store


def _mooncake_room(port: int, room: int, pipe: Connection) -> None:
    store = mooncake_store(port, room)
    pipe.send("ready")
    with suppress(EOFError):
        pipe.recv()
    store.close()


@contextmanager
def mooncake(blocks: int, size: int, room: int) -> Iterator[Mooncake]:
    """Mooncake Store with `room` bytes, and a client with a buffer for a group."""
    with mooncake_servers(room) as (port, _, _):
        store = mooncake_store(port, 0)
        yield Mooncake(store, blocks, size)
        store.close()


@contextmanager
def mooncake_servers(room: int, *flags: str) -> Iterator[tuple[int, int, int]]:
    """The master's port, and the process IDs of the master and of the process that holds the
    memory.
    """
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
        # A client that finds nobody gives up.
        _until_up(lambda: socket.create_connection(("127.0.0.1", port)).close(), OSError)
        process.start()
        theirs.close()
        try:
            ours.recv()
            yield port, master, process.pid or 0
        finally:
            process.kill()
            process.join()
