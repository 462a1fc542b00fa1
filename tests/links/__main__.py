"""Cuts each link between three hosts and an engine, in each direction and in both.

    python -m tests.links [--keep FOLDER] [LINK...]

Each host runs an etcd member, a directory and a node.

The hosts are network namespaces, and a router drops the packets. The test needs user namespaces,
`ip`, `unshare`, `nsenter` and `etcd`, and takes about ten minutes. An argument such as
`leader-standby1` selects one link.

After each cut, puts with `copies=2` must work again within 15 s, recomputed prompts must hit, and
`pinfold status` must name that link and no other. If the cut is between the engine and the leader,
the engine must miss quickly and log the leader's address.
"""

import argparse
import json
import logging
import os
import shutil
import subprocess
import sys
import tempfile
import time
from contextlib import suppress
from hashlib import sha256
from itertools import combinations, count
from logging.handlers import BufferingHandler
from pathlib import Path

import pinfold
from tests.links.network import ADDRESSES, ENGINE, HOSTS, ROUTER, SANDBOX, Network

ROLES = (ENGINE, "leader", "standby1", "standby2")
LINKS = tuple(map("-".join, combinations(ROLES, 2)))
ENDPOINTS = ",".join(f"tcp://{ADDRESSES[host]}:7400" for host in HOSTS)
PINFOLD = (sys.executable, "-m", "pinfold")
RECOVER_S = 15
OPEN = "--set keys.allow_unauthenticated=true"
TIMEOUT_MS = 2_000
NUMBERS = count()


def wait_for(condition, what, timeout_s=60):
    deadline_s = time.monotonic() + timeout_s
    while not (result := condition()):
        assert time.monotonic() < deadline_s, f"not within {timeout_s} s: {what}"
        time.sleep(0.1)
    return result


def make_prompt():
    return [pinfold.Key("t", "m", "1", pinfold.Layout(), str(next(NUMBERS)), 1) for _ in range(3)]


def make_bytes(key):
    return sha256(key.prefix.encode()).digest() * 4_096


def start_servers(network, folder):
    peers = ",".join(f"{host}=http://{ADDRESSES[host]}:2380" for host in HOSTS)
    etcd = ",".join(f"http://{ADDRESSES[host]}:2379" for host in HOSTS)
    for host in HOSTS:
        ip = ADDRESSES[host]
        commands = {
            "etcd": f"--name {host} --initial-cluster {peers} --pre-vote "
            f"--listen-peer-urls http://{ip}:2380 --initial-advertise-peer-urls http://{ip}:2380 "
            f"--listen-client-urls http://{ip}:2379 --advertise-client-urls http://{ip}:2379 "
            "--data-dir",
            "directory": f"{OPEN} --bind tcp://{ip}:7400 --etcd {etcd} --data",
            "node": f"--name {host} --bind tcp://{ip}:7401 --endpoints tcp://{ip}:7400 "
            f"{OPEN} --set node.host={host} --dram 256MiB --ssd 0 --data",
        }
        for role, flags in commands.items():
            data = folder / f"{role}-{host}"
            program = () if role == "etcd" else PINFOLD
            command = network.wrap_command(host, *program, role, *flags.split(), data)
            with data.with_suffix(".log").open("w") as log:
                yield subprocess.Popen(command, stdout=log, stderr=log)


class Trial:
    def __init__(self, network, folder):
        self.network = network
        self.folder = folder
        self.servers = [*start_servers(network, folder)]
        self.cache = pinfold.connect(ENDPOINTS)
        self.log = BufferingHandler(10_000)
        logging.getLogger("pinfold").addHandler(self.log)

    def read_status(self):
        """Run `pinfold status` on the router, which reaches every host."""
        flags = "status", "--json", "--endpoints", ENDPOINTS
        command = self.network.wrap_command(ROUTER, *PINFOLD, *flags)
        result = subprocess.run(command, capture_output=True, check=False)
        return {} if result.returncode else json.loads(result.stdout)

    def find_roles_if_healthy(self):
        assert [server.args for server in self.servers if server.poll() is not None] == []
        status = self.read_status()
        if not status or status["unhealthy"] or status["broken_links"]:
            return None
        hosts = [
            host
            for kind in ("leader", "lag_ms")
            for host in HOSTS
            if f"etcd.{kind}.{ADDRESSES[host]}:7400" in dict(status["counters"])
        ]
        is_complete = len(hosts) == len(status["nodes"]) == len(HOSTS)
        return is_complete and dict(zip(ROLES, [ENGINE, *hosts], strict=True))

    def store(self, keys, copies=2, **options):
        chunks = [[make_bytes(key)] for key in keys]
        done = self.cache.store_chain(keys, chunks, copies=copies, timeout_ms=TIMEOUT_MS, **options)
        return not any(isinstance(each, pinfold.CallFailed) for each in done)

    def serve(self, keys):
        """Handle a request as an engine does, and return whether it was a full hit."""
        loaded = []
        with suppress(pinfold.CallFailed):
            found = self.cache.find_prefix(keys, timeout_ms=TIMEOUT_MS)
            loaded = self.cache.load_prefix(keys[:found], timeout_ms=TIMEOUT_MS)
        assert [bytes(got.data[0]) for got in loaded] == [*map(make_bytes, keys[: len(loaded)])]
        if len(loaded) < len(keys):
            self.store(keys)
        return len(loaded) == len(keys)

    def do_puts_work(self):
        return all(self.store(make_prompt(), node=node) for node in (*HOSTS, "", "", ""))

    def is_link_named(self, ends):
        names = {"client": ENGINE} | {host: host for host in HOSTS}
        names |= {f"{ADDRESSES[host]}:7400": host for host in HOSTS}
        links = self.read_status().get("broken_links", ())
        named = [{names[word] for word in link.split() if word in names} for link in links]
        return named and all(each == ends for each in named)

    def does_engine_miss_quickly(self, keys):
        started_s = time.monotonic()
        return not self.serve(keys) and time.monotonic() - started_s < 0.1

    def count_terms(self):
        logs = self.folder.glob("directory-*.log")
        return sum(log.read_text().count("term started") for log in logs)

    def cut_link(self, link, arrow):
        roles = wait_for(self.find_roles_if_healthy, "the cell is healthy")
        wait_for(self.do_puts_work, "puts work before the cut")
        a, b = map(roles.get, link.split("-"))
        prompts = {(host, copies): make_prompt() for host in HOSTS for copies in (1, 2)}
        for (host, copies), keys in prompts.items():
            assert self.store(keys, copies, node=host)
        self.log.flush()
        terms = self.count_terms()
        started_s = time.monotonic()
        with self.network.cut([(a, b)] * (">" in arrow) + [(b, a)] * ("<" in arrow)):
            if link == "engine-leader":
                wait_for(lambda: self.does_engine_miss_quickly(keys), "a quick miss", RECOVER_S)
                took_s = time.monotonic() - started_s
                text = f"directory at tcp://{ADDRESSES[b]}:"
                assert any(text in record.getMessage() for record in self.log.buffer)
            else:
                took_s = self.measure_outage(started_s)
                wait_for(lambda: sum(map(self.serve, prompts.values())) == len(prompts), "hits", 15)
                wait_for(lambda: self.is_link_named({a, b}), "status names only this link", 15)
            handovers = self.count_terms() - terms
        print(f"{link:18} {arrow:3} {took_s:4.1f} s, {handovers} handovers", flush=True)
        assert took_s <= RECOVER_S
        assert handovers <= (0 if a == ENGINE else 2)

    def measure_outage(self, started_s):
        """Put until after the limit, and return when the puts began to succeed for good."""
        recovered_s = None
        while recovered_s is None or time.monotonic() - started_s < RECOVER_S + 2:
            assert time.monotonic() - started_s < 4 * RECOVER_S, "puts do not recover"
            is_working = self.do_puts_work()
            recovered_s = (recovered_s or time.monotonic() - started_s) if is_working else None
            time.sleep(0.5)  # paces the load
        return recovered_s


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("links", nargs="*", metavar="LINK", help=f"any of: {' '.join(LINKS)}")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the data and logs")
    parser.add_argument("--inside", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if unknown := set(options.links) - set(LINKS):
        parser.error(f"unknown links: {', '.join(sorted(unknown))}")
    if missing := [name for name in ("etcd", "ip", "unshare", "nsenter") if not shutil.which(name)]:
        parser.error(f"needs {', '.join(missing)} on PATH")
    if options.inside:
        trial = Trial(Network(), options.inside)
        for link in options.links or LINKS:
            for arrow in ("->", "<-", "<->"):
                trial.cut_link(link, arrow)
        wait_for(trial.find_roles_if_healthy, "the cell is healthy")
        return 0
    with tempfile.TemporaryDirectory(prefix="pinfold-links-") as temporary:
        (folder := options.keep or Path(temporary) / "site").mkdir()
        command = [sys.executable, "-m", "tests.links", "--inside", folder, *options.links]
        direct = {name: value for name, value in os.environ.items() if "proxy" not in name.lower()}
        return subprocess.call([*SANDBOX, *command], env=direct)


if __name__ == "__main__":
    sys.exit(main())
