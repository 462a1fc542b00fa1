"""A site with access keys, and a client that reaches its servers as if from another host."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple
from unittest.mock import patch

from pinfold.processes.probe import find_free_port
from pinfold.transport.zmq import ClientWire
from tests.support.processes import PINFOLD
from tests.support.site import Site

CELL = "a"
TENANT = "bench"


class RemoteClientWire(ClientWire):
    """A client transport that ignores Unix sockets, as if the client were on another host."""

    def _switch_to_unix_or_tcp_socket(self, link: Any, dealer: Any, name: str) -> None:
        super()._switch_to_unix_or_tcp_socket(link, dealer, " " + name.partition(" ")[2])

    def _list_better_sockets(self, link: Any) -> list[Any]:
        """Offer none, or the link would reconnect every few seconds to try the Unix socket."""
        return []


class RunningSite(NamedTuple):
    endpoint: str
    key: Path
    """The tenant's access key."""
    pids: dict[str, int]


@contextmanager
def run_site(*flags: str, host: str = "127.0.0.1") -> Iterator[RunningSite]:
    """Run the directory and the node that `pinfold site` configures for one tenant."""
    with TemporaryDirectory() as folder, Site(Path(folder)) as site:
        command = [PINFOLD, "site", folder, f"--endpoints={CELL}={host}:{find_free_port()}"]
        command += [f"--tenants={TENANT}", f"--nodes={CELL}/n1", "--ssd=0", *flags]
        with patch.dict(os.environ):
            os.environ.pop("PINFOLD_KEYS_FILE", None)  # the servers would inherit it
            subprocess.run(command, check=True, stdout=subprocess.DEVNULL)
            directory = site.start("directory")
            node = site.start("node", "--name=n1")
        pids = {"directory": directory.pid, "node": node.pid}
        yield RunningSite(f"@{folder}/cells", Path(folder, f"client-{TENANT}.key"), pids)
