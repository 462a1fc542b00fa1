"""Hosts in network namespaces, joined by a router that can drop the packets between two of them."""

import os
import subprocess
from contextlib import contextmanager
from pathlib import Path

ENGINE = "engine"
ROUTER = "router"
HOSTS = ("a", "b", "c")
SUBNETS = {name: f"10.77.{number}" for number, name in enumerate((ENGINE, *HOSTS))}
ADDRESSES = {name: f"{subnet}.2" for name, subnet in SUBNETS.items()}
SANDBOX = ("unshare", "-rnpf", "--kill-child", "--mount-proc")
"""Runs a program without a network, as process 1, so that all its children end with it."""


class Network:
    """The caller's namespace is the engine's host."""

    def __init__(self):
        assert Path("/proc/net/route").read_text().count("\n") <= 1, "run this in the SANDBOX"
        self._holders = {
            name: subprocess.Popen(
                ["unshare", "-n", "sh", "-c", "echo; exec sleep infinity"], stdout=subprocess.PIPE
            )
            for name in (ROUTER, *HOSTS)
        }
        assert all(holder.stdout.readline() for holder in self._holders.values())
        self._pids = {name: each.pid for name, each in self._holders.items()}
        self._pids[ENGINE] = os.getpid()
        self._run(ROUTER, "ip link set lo up", "echo 1 > /proc/sys/net/ipv4/ip_forward")
        for name, subnet in SUBNETS.items():
            self._run(
                ROUTER,
                f"ip link add name to-{name} type veth peer name eth0 netns {self._pids[name]}",
                f"ip address add {subnet}.1/24 dev to-{name}",
                f"ip link set to-{name} up",
            )
            self._run(
                name,
                "ip link set lo up",
                f"ip address add {subnet}.2/24 dev eth0",
                "ip link set eth0 up",
                f"ip route add default via {subnet}.1",
            )

    def wrap_command(self, host, *command):
        return ["nsenter", "-n", "-t", str(self._pids[host]), *map(str, command)]

    def _run(self, host, *lines):
        subprocess.run(self.wrap_command(host, "sh", "-ec", "\n".join(lines)), check=True)

    @contextmanager
    def cut(self, pairs):
        """Silently drop the packets from the first host of each pair to the second."""
        rules = [f"from {ADDRESSES[a]} to {ADDRESSES[b]} blackhole" for a, b in pairs]
        self._run(ROUTER, *[f"ip rule add {rule}" for rule in rules])
        try:
            yield
        finally:
            self._run(ROUTER, *[f"ip rule del {rule}" for rule in rules])
