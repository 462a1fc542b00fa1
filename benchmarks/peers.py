"""External dependencies of the benchmarks: Redis, Mooncake Store and the public traces.

Servers run as child processes on free loopback ports. They keep their data in a folder next to
pinfold's, and exit with the benchmark even if it is killed.
"""

from __future__ import annotations

import multiprocessing
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from importlib import import_module
from importlib.util import find_spec
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

from pinfold.processes.probe import find_free_port
from tests.support.certificates import issue_certificate

ROOT = Path(__file__).resolve().parent.parent
START_S = 20.0
STOP_S = 10.0
REDIS_MALLOC_CONF = "oversize_threshold:0,dirty_decay_ms:-1"
"""By default, jemalloc returns each large value's memory to the kernel, and Redis then spends most
of its time in page faults.
"""


class NotInstalledError(Exception):
    """A dependency is missing. The message says how to get it."""


def find_trace(name: str) -> Path:
    """Return the path of a public trace, or raise `NotInstalledError`."""
    path = Path(os.environ.get("PINFOLD_TRACES", ROOT.parent / "shared" / "data")) / name
    if not path.is_file():
        raise NotInstalledError(
            f"{name} is missing: set PINFOLD_TRACES to the folder of the public traces"
        )
    return path


def import_library(name: str) -> Any:
    try:
        return import_module(name)
    except ImportError:
        raise NotInstalledError(
            f"the library {name} is missing: pip install '.[bench]', as `make bench` does"
        ) from None


@contextmanager
def _run_child(
    program: str, package: str, arguments: Sequence[str], **environment: str
) -> Iterator[int]:
    if shutil.which(program) is None:
        raise NotInstalledError(f"{program} is missing: on Debian, apt install {package}")
    # The kernel kills the child if this process dies. The child has its own process group, so
    # Ctrl-C does not reach it.
    command = ["setpriv", "--pdeathsig", "KILL", program, *arguments]
    process = subprocess.Popen(
        command,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        env=os.environ | environment,
        process_group=0,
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


def _wait_until_up(probe: Callable[[], object], retry_on: type[Exception]) -> None:
    deadline = time.monotonic() + START_S
    while True:
        try:
            probe()
            return
        except retry_on:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.05)


@contextmanager
def start_redis(folder: Path, *flags: str) -> Iterator[Any]:
    """Start a Redis that persists nothing, and yield a redis-py client."""
    redis = import_library("redis")
    import_library("hiredis")
    port = find_free_port()
    folder.mkdir()
    arguments = "--bind", "127.0.0.1", "--port", str(port), "--dir", str(folder), "--save", ""
    # The jemalloc that Redis bundles reads the prefixed name. Debian's reads the plain one.
    tuning = dict.fromkeys(("MALLOC_CONF", "JE_MALLOC_CONF"), REDIS_MALLOC_CONF)
    with (
        _run_child("redis-server", "redis-server", (*arguments, *flags), **tuning),
        redis.Redis(port=port) as client,
    ):
        _wait_until_up(client.ping, redis.ConnectionError)
        yield client


def enable_redis_tls(client: Any, folder: Path) -> int:
    """Open a TLS 1.3 port with the cipher of pinfold's streams, and return it."""
    if shutil.which("openssl") is None:
        raise NotInstalledError("openssl is missing: on Debian, apt install openssl")
    if not client.config_get("tls-port"):
        raise NotInstalledError("this Redis was built without TLS")
    issue_certificate(folder / "ca", folder)
    port = find_free_port()
    for name, value in {
        "auth-clients": "no",
        "cert-file": folder / "tls.crt",
        "key-file": folder / "tls.key",
        "protocols": "TLSv1.3",
        "ciphersuites": "TLS_AES_256_GCM_SHA384",
        "port": port,
    }.items():
        client.config_set(f"tls-{name}", str(value))
    return port


def check_redis_allocator(client: Any) -> None:
    """Raise `NotInstalledError` unless the server's allocator reports `REDIS_MALLOC_CONF`."""
    report = client.memory_malloc_stats().decode()
    for option in REDIS_MALLOC_CONF.split(","):
        if f"opt.{option.replace(':', ': ')}" not in report:
            raise NotInstalledError(
                f"Redis ignores the allocator option {option}: install a build with jemalloc 5.2 "
                "or later"
            )


def connect_mooncake(port: int, capacity: int) -> Any:
    """Connect to the Mooncake master and contribute `capacity` bytes of memory to the store."""
    os.environ.update(GLOG_minloglevel="3", MC_LOG_LEVEL="ERROR")
    store = import_module("mooncake.store").MooncakeDistributedStore()
    if store.setup("127.0.0.1", "P2PHANDSHAKE", capacity, 64 << 20, "tcp", "", f"127.0.0.1:{port}"):
        raise RuntimeError("the Mooncake client failed to connect to the master")
    return store


def _serve_mooncake_memory(port: int, capacity: int, pipe: Connection) -> None:
    store = connect_mooncake(port, capacity)
    pipe.send("ready")
    with suppress(EOFError):
        pipe.recv()
    store.close()


@contextmanager
def start_mooncake_servers(capacity: int, *flags: str) -> Iterator[tuple[int, int, int]]:
    """Start Mooncake's master and a storage process. Yield the master's port and both PIDs."""
    if find_spec("mooncake") is None:
        raise NotInstalledError(
            "Mooncake is missing. It has no build for Python 3.15: see docs/performance.md#method"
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
    with _run_child(
        str(Path(sys.executable).with_name("mooncake_master")), "", (*arguments, *flags)
    ) as master:
        parent_pipe, child_pipe = multiprocessing.Pipe()
        process = multiprocessing.get_context("spawn").Process(
            target=_serve_mooncake_memory, args=(port, capacity, child_pipe), daemon=True
        )
        # Wait for the master, because a Mooncake client fails if it cannot connect.
        _wait_until_up(lambda: socket.create_connection(("127.0.0.1", port)).close(), OSError)
        process.start()
        child_pipe.close()
        try:
            parent_pipe.recv()
            yield port, master, process.pid or 0
        finally:
            process.kill()
            process.join()
