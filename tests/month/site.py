"""A site as an operator runs it: `pinfold site`, servers under the chaos kit, and the CLI."""

import json
import subprocess
import time
import tomllib
from concurrent.futures import ThreadPoolExecutor

from pinfold import CallFailed
from pinfold.processes.probe import find_free_port
from tests.support.certificates import issue_certificate, make_tls_etcd
from tests.support.processes import PINFOLD

CELLS = ("a", "b")


class Site:
    """Two cells, each with a leader, a standby and three nodes. `kit` is a `ChaosCluster`."""

    def __init__(self, kit, folder):
        self.kit = kit
        self.folder = folder
        self.files = folder / "site"
        self.tls = folder / "tls"
        self.directories = {f"{cell}-dir{n}": find_free_port() for n in (1, 2) for cell in CELLS}
        self.nodes = [f"{cell}{n}" for n in (1, 2, 3) for cell in CELLS]
        """The nodes in service. The first letter of a server's name is its cell."""

    def start(self):
        issue_certificate(self.folder / "first-ca", self.tls)
        etcd = make_tls_etcd(self.folder, self.tls)
        self.kit.spawn("etcd", etcd.commands[0], port=int(etcd.urls[0].rpartition(":")[2]))
        endpoints = [f"{name[0]}=127.0.0.1:{port}" for name, port in self.directories.items()]
        self.configure(
            f"--endpoints={','.join(endpoints)}",
            f"--nodes={','.join(f'{name[0]}/{name}' for name in self.nodes)}",
            *(
                "--tenants=chat,former",
                "--dram=1MiB",
                "--ssd=2MiB",
                "--store=cold=s3://cache/kv,1MiB",
            ),
            f"--etcd={etcd.urls[0]}",
            *(f"--set=etcd.{name}={file}" for name, file in etcd.options.items()),
        )
        for name, port in self.directories.items():
            self.kit.address(name, port=port)
            self.spawn(name, "directory", f"--advertise=127.0.0.1:{port}")
        for name in self.nodes:
            self.spawn(name, "node", f"--name={name}")
        self.wait_for_servers([*self.directories, *self.nodes])

    def configure(self, *flags):
        subprocess.run([PINFOLD, "site", self.files, *flags], check=True, capture_output=True)

    def spawn(self, name, *arguments):
        files = [f"--data={self.folder / name}", f"--ready-file={self.folder / name}.ready"]
        self.kit.spawn(name, [PINFOLD, f"--config={self.files}/pinfold.toml", *arguments, *files])

    def wait_for_servers(self, names):
        def is_ready(name):
            member = self.kit.member(name)
            assert member.alive, f"{name} has exited: {member.read_log_tail()}"
            return (self.folder / f"{name}.ready").exists()

        self.kit.wait_until(lambda: all(map(is_ready, names)), 60_000)

    def restart(self, names):
        for name in names:
            assert self.kit.terminate(name) == 0, f"{name}: {self.kit.member(name).read_log_tail()}"
            (self.folder / f"{name}.ready").unlink()
            self.kit.restart(name)
        self.wait_for_servers(names)

    def run(self, *arguments):
        """Run a command as the operator, and return its JSON result."""
        command = [PINFOLD, f"--config={self.files}/pinfold.toml", "--json", *arguments]
        done = subprocess.run(command, capture_output=True, text=True, timeout=120, check=False)
        assert done.returncode == 0, f"pinfold {' '.join(arguments)}: {done.stderr}"
        return json.loads(done.stdout)

    def run_together(self, commands):
        with ThreadPoolExecutor() as threads:
            return list(threads.map(lambda arguments: self.run(*arguments), commands))

    def connect(self, name, key, **options):
        endpoints = [f"@{self.files}/cells"]
        return self.kit.connect(name, endpoints=endpoints, key=self.files / key, **options)

    def read_public_key(self, file):
        return tomllib.loads((self.files / file).read_text())["public"]


def pair_across_cells(names):
    """Group servers into rounds with at most one per cell."""
    by_cell = [[name for name in names if name[0] == cell] for cell in CELLS]
    return [[each[n] for each in by_cell if n < len(each)] for n in range(max(map(len, by_cell)))]


def eventually(check, seconds=30):
    """Repeat `check` until its calls succeed and its assertions hold."""
    started = time.monotonic()
    is_reported = False
    while True:
        try:
            return check()
        except (AssertionError, CallFailed) as error:
            if time.monotonic() > started + seconds:
                raise
            if time.monotonic() > started + 5 and not is_reported:
                is_reported = True
                print(f"(waiting: {str(error)[:300]})", end=" ", flush=True)
        time.sleep(0.3)
