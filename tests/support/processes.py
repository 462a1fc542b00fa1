"""Helpers for tests with real processes: a small, fast cluster, and an in-process CLI runner."""

import json
import os
import random
import re
import signal
import sys
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from attrs import define

from pinfold import CallFailed
from pinfold.cli import main
from pinfold.core.client.calls import Ask
from pinfold.core.commands import Await
from pinfold.core.errors import Retry
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.waiting import wait_until

PINFOLD = Path(sys.executable).with_name("pinfold")
"""The path of the `pinfold` executable."""

LONG_LEASE = "60s"
"""A node lease that does not expire during a test, even on a loaded host."""

SHORT_LEASE = "2s"
"""A node lease for tests that wait for its expiry, as does the restart of a killed node."""

SHORT_INTERVALS = {
    "node.heartbeat": "200ms",
    "directory.repair": "200ms",
    "directory.grace": "100ms",
}
"""Settings with which background work keeps its usual pace on the slow clock."""

FAST = {
    "blocks.bytes": "4KiB",
    "node.dram": "256KiB",
    "node.ssd": "1MiB",
    "node.heartbeat": "200ms",
    "node.inventory": "1s",
    "node.register": "100ms",
    "directory.node_lease": LONG_LEASE,
    "directory.repair": "500ms",
    "directory.grace": "100ms",
    "client.timeout": "15s",
    "logging.form": "json",
}


def make_small_cluster(*nodes: str, **more: str) -> LocalCluster:
    """Return a small cluster with short intervals, not yet started."""
    values = FAST | {name.replace("__", "."): value for name, value in more.items()}
    return LocalCluster(ClusterOptions(nodes=nodes or ("n1", "n2"), values=values))


def make_default_cluster(*nodes: str) -> LocalCluster:
    """Return a cluster with the default settings, not yet started."""
    return LocalCluster(ClusterOptions(nodes=nodes))


@define
class CliResult:
    """The exit code and output of one CLI command."""

    code: int
    out: str
    err: str

    @property
    def data(self) -> Any:
        return json.loads(self.out)


Cli = Callable[..., CliResult]


def make_cli_runner(capfd: pytest.CaptureFixture[str], leading_args: Sequence[str] = ()) -> Cli:
    """Return a function that runs the CLI in this process, as in `cli("ls", "--json")`."""

    def run_cli(*arguments: str, code: int | None = 0) -> CliResult:
        capfd.readouterr()
        exit_code = main([*leading_args, *arguments])
        out, err = capfd.readouterr()
        result = CliResult(exit_code, out, err)
        assert code is None or exit_code == code, result
        assert "Traceback" not in err
        return result

    return run_cli


def retry_until_served(call: Callable[[], Any], description: str) -> Any:
    """Return the result of `call`, retrying after each refusal with `Retry.AFTER`.

    A circuit breaker may still be open after a peer was unreachable.
    """

    def try_call() -> Any:
        try:
            return call()
        except CallFailed as failed:
            if failed.refusal.info.retry is not Retry.AFTER:
                raise
            return None

    return wait_until(try_call, description)


def poll_purge(cache, purge):
    """Return a purge's outcome after a second, which is "timeout" if it has not completed.

    A short `await_purged` would fail if the response itself were late.
    """
    query = Await("", "", "purged", node=purge, timeout_ms=1_000)
    return cache.run(Ask(query)).value.outcome


def suspend(process):
    """Stop a child process, and wait for that: its threads run on after the signal is sent."""
    process.send_signal(signal.SIGSTOP)
    os.waitpid(process.pid, os.WUNTRACED)


def read_counters(cluster, process="node/n1"):
    """Return a running process's counters. `figures` alone gives up on a loaded host."""
    return wait_until(lambda: cluster.figures()[process], f"{process} responds")


def prepend_folder_to_absolute_paths(folder: Path, text: str) -> str:
    """Return `text` with `folder` prepended to each absolute path.

    Tests use this to run the commands in `deploy/` without systemd or a container.
    """
    return re.sub(r"(?<![\w/.:])/(?=\w)", f"{folder}/", text)


def random_loopback_subnet() -> str:
    """Return the first three octets of a random loopback subnet, where all ports should be free."""
    return ".".join(["127", *(str(random.randint(1, 250)) for _ in range(2))])


def read_state(pid: int) -> str:
    """Return the kernel's letter for a process's state. One that is gone counts as a zombie."""
    with suppress(OSError):
        stat = Path(f"/proc/{pid}/stat").read_text(encoding="utf-8", errors="replace")
        return stat.rpartition(")")[2].split()[0]
    return "Z"


def is_running(pid: int) -> bool:
    return read_state(pid) != "Z"
