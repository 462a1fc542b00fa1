"""A month of routine work on a full site under a verifying load: `make month`.

    python -m tests.month [--keep FOLDER] [STEP...]

After each step, no byte was wrong, no hold is lost, no group stays below its two copies, and
`pinfold status` describes the site correctly. In all, 99% of the calls must succeed.

A read of an evicted group counts as a success.

`make month` configures a site of two cells with standbys, access keys, etcd over TLS and a
SeaweedFS bucket, and starts its servers with `spawn`. It fills the small tiers, and then makes 10
verified calls per second with `copies=2`. It needs `etcd`, `weed` and `openssl`, and two idle
cores. `MONTH_FLAGS="drain keys --keep FOLDER"` runs single steps and keeps the logs.

- `restart`, `drain`: Restart every server in turn; drain, restart and undrain every node.
- `add`, `retire`: Add a node; kill another, and retire it.
- `keys`, `certificate`: Rotate every access key; replace etcd's CA and certificates.
- `shrink`, `purge`, `backup`: Halve an SSD tier; purge a tenant, and search the disks and the
  bucket for its bytes; back up both cells.
"""

import argparse
import logging
import shutil
import signal
import sys
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from itertools import compress
from pathlib import Path

from obstore.store import S3Store

import pinfold
from pinfold.core.ids import Role
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.month.load import HELD_GROUPS, Load, make_bytes, make_key
from tests.month.site import CELLS, Site, eventually, pair_across_cells
from tests.support.certificates import issue_certificate
from tests.support.seaweed import BUCKET, run_seaweed

STEPS = ("restart", "drain", "add", "retire", "keys", "certificate", "shrink", "purge", "backup")


class Month:
    def __init__(self, site):
        self.site = site
        self.admin = site.connect("operator", "admin.key", cell_wait_ms=2_000)
        self.loads = [
            Load(cell, site.connect(f"engine-{cell}", "client-chat.key", home=cell))
            for cell in CELLS
        ]

    def fill(self):
        """Store more than each cell's nodes can hold."""

        def fill_cell(load):
            for batch in range(10):
                keys = [make_key(f"{load.cell}-fill-{batch}-{n}") for n in range(16)]
                load.cache.put_many([(key, [make_bytes(key)]) for key in keys], copies=2)

        with ThreadPoolExecutor() as threads:
            list(threads.map(fill_cell, self.loads))
        for line in eventually(self.fetch_status).nodes:
            assert line.used > (0 if line.store else 0.6) * line.capacity, f"{line} is not full"
        for load in self.loads:
            load.start()

    def restart(self):
        self.restart_in_turn(self.site.directories)
        self.restart_in_turn(self.site.nodes)

    def drain(self):
        for names in pair_across_cells(self.site.nodes):
            nodes = [f"{name[0]}/{name}" for name in names]
            self.site.run_together([("drain", node, "--wait", "--timeout=60s") for node in nodes])
            for line in map(self.find_node, nodes):
                assert (line.draining, line.copies) == (True, 0), line
            self.site.restart(names)
            self.site.run_together([("drain", node, "--off", "--wait") for node in nodes])
            eventually(self.check_repair)

    def add(self):
        self.site.configure("--nodes=a/a4")
        self.site.spawn("a4", "node", "--name=a4")
        self.site.nodes.append("a4")
        self.site.wait_for_servers(["a4"])

        def check_use():
            assert self.find_node("a/a4").copies, "the new node receives no copies"

        eventually(check_use)

    def retire(self):
        self.site.kit.kill("a1")
        self.site.nodes.remove("a1")

        def check_diagnosis():
            assert not self.find_node("a/a1").alive
            assert "a/a1" in self.site.run("status")["unhealthy"]

        eventually(check_diagnosis)
        self.site.run("drain", "a/a1", "--forget")
        self.site.run("keys", "remove", "node:a1")

    def keys(self):
        """Follow "Rotate a key" in docs/operations/security.md."""
        site = self.site
        files = ["directory.key", "admin.key", *(f"node-{name}.key" for name in site.nodes)]
        old = [site.read_public_key(file) for file in (*files, "client-chat.key")]
        for file in files:
            (site.files / file).rename(site.folder / file)
        site.configure()
        self.admin.close()
        self.admin = site.connect("operator", "admin.key", cell_wait_ms=2_000)
        site.run("keys", "new", str(site.files), "--role=client:chat", "--name=chat-2")
        for load in self.loads:
            load.switch_connection(
                site.connect(f"engine-{load.cell}", "chat-2.key", home=load.cell)
            )
        self.restart_in_turn(site.nodes)
        self.restart_in_turn(site.directories)
        site.run_together([("keys", "remove", key) for key in old])
        assert not {line["key"] for line in site.run("keys", "list")} & set(old)
        assert old[0] not in (site.files / "cells").read_text()
        for cell in CELLS:
            eventually(lambda cell=cell: self.check_old_key_is_rejected(cell))

    def certificate(self):
        """Replace the CA too, so that the old certificates stop working."""
        issue_certificate(self.site.folder / "second-ca", self.site.tls)
        self.site.kit.restart("etcd")
        for load in self.loads:
            load.cache.put_cache(key := make_key(f"{load.cell}-tls"), [make_bytes(key)], copies=2)

    def shrink(self):
        before = self.find_node("b/b1").capacity
        self.site.configure("--ssd=1MiB")
        self.site.restart(["b1"])
        after = self.find_node("b/b1")
        assert 0 < after.used <= after.capacity < before, after

    def purge(self):
        keys = {cell: [make_key(f"{cell}{n}", "former") for n in range(6)] for cell in CELLS}
        for cell in CELLS:
            with self.site.connect("operator", "admin.key", home=cell) as cache:
                for key in keys[cell]:
                    cache.put_cache(key, [make_bytes(key)], copies=2, tier=pinfold.Tier.SSD)
                # A full store refuses a move until it has evicted.
                moved = eventually(partial(cache.move_cache, key, f"{cell}/cold"))
                cache.await_settled(key, moved.move)
        samples = [make_bytes(key)[:64] for cell in CELLS for key in keys[cell]]
        assert self.find_stored_bytes(samples), "the tenant has nothing on the disks"
        assert self.site.run("evict", "--tenant=former", "--timeout=60s")["outcome"] == "purged"
        assert not self.admin.list_groups(tenant="former", limit=1_000).groups
        assert not (found := self.find_stored_bytes(samples)), f"purged bytes remain in {found}"

    def backup(self):
        folder = self.site.folder / "backups"
        commands = [("backup", str(folder / cell), f"--cell={cell}") for cell in CELLS]
        assert all(result["groups"] > HELD_GROUPS for result in self.site.run_together(commands))

    def restart_in_turn(self, names):
        for pair in pair_across_cells(names):
            self.site.restart(pair)
            eventually(self.check_repair)

    def find_node(self, name):
        return next(line for line in eventually(self.fetch_status).nodes if line.node == name)

    def fetch_status(self):
        status = self.admin.status()
        assert all(status.cells.values()), status.trouble
        return status

    def find_stored_bytes(self, samples):
        """Return the files of live nodes and the objects that contain any of `samples`."""
        bucket = S3Store(BUCKET, client_options={"allow_http": True})
        found = []
        files = [file for name in self.site.nodes for file in (self.site.folder / name).rglob("*")]
        for each in (*files, *(entry["path"] for entry in bucket.list("kv").collect())):
            try:
                data = (
                    bytes(bucket.get(each).bytes()) if isinstance(each, str) else each.read_bytes()
                )
            except (FileNotFoundError, IsADirectoryError):
                continue
            found += [str(each)] if any(sample in data for sample in samples) else []
        return found

    def check_old_key_is_rejected(self, cell):
        with self.site.connect("old-engine", "client-chat.key", home=cell) as cache:
            try:
                cache.put_cache(make_key("forbidden"), [b"kv"], timeout_ms=3_000)
            except pinfold.CallFailed as failed:
                reason = failed.refusal.reason
            else:
                reason = "accepted"
        assert reason == "Forbidden", f"the old key in cell {cell}: {reason}"

    def check_repair(self):
        """Check what an operator waits for before the next restart."""
        status = self.fetch_status()
        assert not status.under_replicated, f"{status.under_replicated} groups lack copies"

    def check_copies(self):
        """Wait until each present group has had two readable copies, or one in the bucket."""
        page = eventually(lambda: self.admin.list_groups(limit=1_000))
        assert not page.more
        unconfirmed = set().union(*(load.unconfirmed for load in self.loads))
        waiting = [line.group for line in page.groups if line.group not in unconfirmed]

        def is_below(group):
            try:
                record = self.admin.describe(group)
            except pinfold.CallFailed as failed:
                return failed.refusal.reason != "UnknownGroup"
            roles = (Role.AUTHORITATIVE, Role.REPLICA)
            kept = [copy for copy in record.copies if copy.role in roles]
            nodes = {copy.node for copy in kept if not copy.absent}
            return bool(kept) and len(nodes) < 2 and not any(copy.store for copy in kept)

        def check():
            with ThreadPoolExecutor(16) as threads:
                waiting[:] = list(compress(waiting, threads.map(is_below, waiting)))
            assert not waiting, f"below their copies: {[group.hex() for group in waiting]}"

        eventually(check)

    def check_status(self):
        status = self.site.run("status")
        nodes = {line["node"]: line for line in status["nodes"] if not line["store"]}
        assert sorted(nodes) == sorted(f"{name[0]}/{name}" for name in self.site.nodes), list(nodes)
        assert all(line["ready"] and not line["draining"] for line in nodes.values()), nodes
        assert status["unhealthy"] == [], status["unhealthy"]
        assert (status["under_replicated"], status["purges"]) == (0, []), status["under_replicated"]
        for cell in CELLS:
            counters = dict(status["cells"][cell]["counters"])
            roles = [
                [name.rpartition(":")[2] for name in counters if name.startswith(prefix)]
                for prefix in ("etcd.leader.", "etcd.lag_ms.")
            ]
            ports = [str(port) for name, port in self.site.directories.items() if name[0] == cell]
            assert sorted(roles) == sorted([port] for port in ports), f"leader, standby: {roles}"
            assert status["cells"][cell]["holds"] >= HELD_GROUPS

    def check(self):
        self.check_copies()
        eventually(self.check_status)
        for load in self.loads:
            eventually(load.check_holds)
            assert not load.wrong, f"wrong bytes in {load.wrong}"

    def count_calls(self):
        failures = sum((load.count_failures() for load in self.loads), Counter())
        return sum(len(load.outcomes) for load in self.loads), failures


def run_month(folder, steps):
    started = time.monotonic()
    with ExitStack() as stack:
        (folder / "s3").mkdir(parents=True)
        stack.enter_context(run_seaweed(folder / "s3"))
        kit = ChaosCluster(ClusterOptions(data=folder / "kit"))
        stack.callback(kit.stop)
        (site := Site(kit, folder)).start()
        month = Month(site)
        for load in month.loads:
            stack.callback(load.stop)
        for step in ("fill", *steps):
            _, before = month.count_calls()
            getattr(month, step)()
            print(f"{time.monotonic() - started:4.0f} s  {step:12}", end="", flush=True)
            month.check()
            calls, failures = month.count_calls()
            print(f"{calls:5} calls; failed: {dict(failures - before) or 'none'}", flush=True)
    calls, failures = month.count_calls()
    print(f"{calls - failures.total()} of {calls} calls succeeded")
    return int(failures.total() > calls / 100 or any(load.wrong for load in month.loads))


def main():
    parser = argparse.ArgumentParser(description=__doc__.partition("\n")[0])
    parser.add_argument("steps", nargs="*", metavar="STEP", help=f"any of: {' '.join(STEPS)}")
    parser.add_argument("--keep", type=Path, help="a new folder that keeps the data and logs")
    options = parser.parse_args()
    logging.getLogger("pinfold.cells").setLevel(logging.ERROR)
    logging.getLogger("pinfold.links").setLevel(logging.ERROR)
    if unknown := set(options.steps) - set(STEPS):
        parser.error(f"unknown steps: {', '.join(sorted(unknown))}")
    if missing := [name for name in ("etcd", "weed", "openssl") if not shutil.which(name)]:
        parser.error(f"needs {', '.join(missing)} on PATH: see CONTRIBUTING.md")
    signal.signal(signal.SIGTERM, signal.default_int_handler)  # stop the servers on the way out
    with tempfile.TemporaryDirectory(prefix="pinfold-month-") as temporary:
        return run_month((options.keep or Path(temporary)).absolute(), options.steps or STEPS)


if __name__ == "__main__":
    sys.exit(main())
