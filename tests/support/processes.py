"""What tests with real processes share: a small fast cluster, and the command line called in this
process.
"""

import json
import random
import re
import sys
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from attrs import define

from pinfold.cli import main
from pinfold.processes.cluster import ClusterOptions, LocalCluster

PINFOLD = Path(sys.executable).with_name("pinfold")
"""The command."""

WAIT_S = 20.0
"""Only a failure waits so long."""

FAST = {
    "blocks.bytes": "4KiB",
    "node.dram": "256KiB",
    "node.ssd": "1MiB",
    "node.heartbeat": "200ms",
    "node.inventory": "1s",
    "node.register": "100ms",
    "directory.node_lease": "2s",
    "directory.repair": "500ms",
    "directory.grace": "100ms",
    "client.timeout": "15s",
    "logging.form": "json",
}


def small(*nodes: str, **more: str) -> LocalCluster:
    """Not started yet."""
    values = FAST | {name.replace("__", "."): value for name, value in more.items()}
    return LocalCluster(ClusterOptions(nodes=nodes or ("n1", "n2"), values=values))


def with_defaults(*nodes: str) -> LocalCluster:
    """As it is shipped. Not started yet."""
    return LocalCluster(ClusterOptions(nodes=nodes))


@define
class Said:
    """What one command line has said and how it ended."""

    code: int
    out: str
    err: str

    @property
    def data(self) -> Any:
        return json.loads(self.out)


Cli = Callable[..., Said]


def in_process(capfd: pytest.CaptureFixture[str], before: Sequence[str] = ()) -> Cli:
    """`cli("ls", "--json")` runs the command line in this process."""

    def cli(*arguments: str, code: int | None = 0) -> Said:
        capfd.readouterr()
        ended = main([*before, *arguments])
        out, err = capfd.readouterr()
        said = Said(ended, out, err)
        assert code is None or ended == code, said
        assert "Traceback" not in err
        return said

    return cli


def until(what: Callable[[], Any], why: str, wait_s: float = WAIT_S) -> Any:
    """What `what` gives as soon as it gives something true."""
    end = time.monotonic() + wait_s
    while True:
        found = what()
        if found:
            return found
        assert time.monotonic() < end, f"waited in vain until {why}"
        time.sleep(0.05)


# ---- what `deploy/` starts, without what usually starts it


def below(folder: Path, text: str) -> str:
    """The same, with `folder` before each absolute path."""
    return re.sub(r"(?<![\w/.:])/(?=\w)", f"{folder}/", text)


def network() -> str:
    """How loopback addresses begin that nobody else uses: there each port is free."""
    return ".".join(["127", *(str(random.randint(1, 250)) for _ in range(2))])
