"""The per-process agent, which routes connections to the cluster through the relay.

It also disables Unix sockets and shared memory for those connections.
"""

from __future__ import annotations

import atexit
import os
import time
from collections.abc import Callable, Sequence
from contextvars import ContextVar
from pathlib import Path
from threading import Lock
from typing import Final

from pinfold.system.clock import monotonic
from pinfold.testing.chaos.bypass import BypassLog
from pinfold.testing.chaos.reach import USED_FILE, RelayLog
from pinfold.testing.chaos.relay import HOST, REFUSAL_S, Relay, Route
from pinfold.testing.chaos.resources import install_thread_limit
from pinfold.testing.chaos.rules import POLL_S, Rules
from pinfold.testing.chaos.storage import StorageFaults
from pinfold.transport.resolver import Resolver

ACTOR: Final[ContextVar[str | None]] = ContextVar("actor", default=None)
"""The name by which fault rules match the connections that the current thread opens.

None means the process's name, and "" exempts the connections from all faults.
"""

CLIENT: Final = "client"
SITECUSTOMIZE: Final = """\
import importlib.machinery, os, runpy, sys
here = os.path.dirname(__file__)
later = sys.path[sys.path.index(here) + 1 :]
shadowed = importlib.machinery.PathFinder.find_spec("sitecustomize", later)
if shadowed is not None:
    runpy.run_path(shadowed.origin, run_name="sitecustomize")
try:
    from {module} import {function}
except ImportError:
    pass  # another Python installation; the servers report it if it connects
else:
    {function}(here)
"""


def write_sitecustomize(folder: Path, function: Callable[[str], None]) -> None:
    """Make each interpreter with `folder` on its path call `function(folder)` at startup."""
    folder.mkdir(parents=True, exist_ok=True)
    source = SITECUSTOMIZE.format(module=function.__module__, function=function.__name__)
    partial = folder / "sitecustomize.part"  # a process may be starting from this folder
    partial.write_text(source, encoding="utf-8")
    partial.rename(folder / "sitecustomize.py")


class Agent(Resolver):
    """A resolver that installs itself in the process and maps cluster addresses to relay ports.

    Other addresses go to the previous resolver.
    """

    def __init__(self, rules: Rules, name: str) -> None:
        self._rules = rules
        self._name = name
        self._relay_log = RelayLog(rules.folder)
        # By process ID, because a forked child needs its own relay thread.
        self._relays: dict[int, Relay] = {}
        self._lock = Lock()
        self._closed = False
        self._previous, Resolver.current = Resolver.current, self

    def close(self) -> None:
        with self._lock:
            self._closed = True
        while isinstance(Resolver.current, Agent) and Resolver.current._closed:
            Resolver.current = Resolver.current._previous
        if os.getpid() in self._relays:
            self._relays.pop(os.getpid()).close()

    def get_relay_port(self, source: str, target: str, port: int) -> int:
        self._relay_log.record(source, target)
        with self._lock:
            if self._closed:
                return port
            if os.getpid() not in self._relays:
                self._relays[os.getpid()] = Relay(self._rules)
            return self._relays[os.getpid()].get_or_open_relay_port(source, target, port)

    def set_refusing(self, route: Route, is_refusing: bool) -> None:
        self._relays[os.getpid()].set_refusing(route, is_refusing)

    def make_dns_lookup(self, address: str) -> Callable[[], Sequence[str]] | None:
        route = self._identify_connection(address)
        if route is None:
            return self._previous.make_dns_lookup(address)

        def resolve_to_relay_address() -> list[str]:
            started = monotonic()
            while monotonic() < started + sum(self._rules.matching_rule_values("dns", *route[:2])):
                time.sleep(POLL_S)
            return [f"tcp://{HOST}:{self.get_relay_port(*route)}"]

        return resolve_to_relay_address

    def choose_direct_sockets(self, address: str, name: str, port: str) -> tuple[str, str]:
        route = self._identify_connection(address)
        if route is None:
            return self._previous.choose_direct_sockets(address, name, port)
        return "", port and str(self.get_relay_port(*route[:2], int(port)))

    def _identify_connection(self, address: str) -> tuple[str, str, int] | None:
        """Return the (source name, target name, target port) of a connection to `address`.

        Return None if this thread is exempt from faults, or the address is outside the cluster.
        """
        actor = ACTOR.get()
        for target, port in self._rules.listening_ports.items():
            if actor != "" and address in (f"tcp://{HOST}:{port}", f"tcp://localhost:{port}"):
                return actor or self._name, target, port
        return None


def install_network_agent(folder: Path, name: str) -> Rules:
    """Apply the network faults in `folder` to this process. A later agent overrides this one."""
    rules = Rules(folder)
    Agent(rules, name)
    atexit.register(time.sleep, REFUSAL_S)  # let the relay forward the last messages
    return rules


def install_in_server(folder: str) -> None:
    _install_hooks(Path(folder))
    BypassLog(Path(folder).parents[1]).record_local_peers()


def install(folder: str) -> None:
    """Install the fault hooks at interpreter startup.

    The last component of the path `folder` is the process's name in fault rules.
    """
    agent_folder = Path(folder)
    disk = agent_folder.parents[3] / agent_folder.name  # the agents are in DATA/run/chaos/agents
    _install_hooks(agent_folder).report_first_use(disk.resolve(), agent_folder / USED_FILE)


def _install_hooks(agent_folder: Path) -> StorageFaults:
    rules = install_network_agent(agent_folder.parents[1], agent_folder.name)
    storage = StorageFaults(rules, agent_folder.name)
    storage.install()
    install_thread_limit(rules, agent_folder.name)
    (agent_folder / "installed").touch()
    return storage
