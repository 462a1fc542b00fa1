"""A node's stream port and socket folder, and the check of its advertised address."""

from __future__ import annotations

from os.path import expanduser
from pathlib import Path

from pinfold.loops.logs import Log
from pinfold.processes.site import is_on_another_host
from pinfold.settings import Settings
from pinfold.settings.addresses import is_reachable_from_other_hosts
from pinfold.settings.site import SOCKETS_NAME
from pinfold.settings.sources import ConfigError
from pinfold.transport.base import CannotBind
from pinfold.transport.keys import strip_public_key
from pinfold.transport.zmq import ServerWire

NO_SHARED_MEMORY = "engines in other containers get no shared memory"


def check_advertised_address(address: str, settings: Settings, log: Log) -> None:
    """Raise ConfigError if the node would advertise loopback to another host."""
    if is_reachable_from_other_hosts(address):
        return
    directories = settings.node.directories + settings.node.standbys
    public = list(filter(is_reachable_from_other_hosts, directories))
    problem = (
        f"other hosts cannot reach this node at {strip_public_key(address)}: pass --bind :PORT "
        "and --advertise HOST:PORT"
    )
    if any(map(is_on_another_host, public)):
        raise ConfigError(f"the directory is remote, but {problem}")
    if public:  # all clients may still be on this host
        log.warning(problem)


def open_stream_port(wire: ServerWire, settings: Settings, log: Log) -> None:
    """Listen on `node.stream_port`, if it is set. Raises CannotBind."""
    node = settings.node
    if not node.stream_port:
        return
    try:
        wire.listen_on_direct_port(node.stream_port, node.advertise_stream_port)
    except OSError as error:
        problem = f"cannot listen on stream port {node.stream_port}: {error.strerror or error}"
        # A site's nodes share the setting. If the main port is a free one, firewalls allow those.
        if not (settings.site.folder and node.bind.endswith(":0")):
            raise CannotBind(f"{problem}. Give this node its own node.stream_port") from None
        log.info("streams use a free port", reason=problem)


def open_socket_folder(wire: ServerWire, settings: Settings, log: Log) -> None:
    """Listen in `node.socket_folder`, if it is set. Raises CannotBind."""
    name = settings.node.socket_folder
    if not name:
        return
    folder = Path(settings.site.folder, expanduser(name))

    def report(path: str, problem: str) -> None:
        if problem:
            log.warning(NO_SHARED_MEMORY, reason=problem)
        else:
            log.warning("the socket file was deleted: listening on a new one", socket=path)

    try:
        log.info("listening for engines on this host", socket=wire.listen_in_folder(folder, report))
    except OSError as error:
        problem = f"cannot use {folder} as node.socket_folder: {error.strerror}"
        # A site's default must not stop a node whose configuration folder is read-only.
        if not (settings.site.folder and name == SOCKETS_NAME):
            raise CannotBind(problem) from None
        log.warning(NO_SHARED_MEMORY, reason=problem)
