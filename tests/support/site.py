"""The servers of a folder from `pinfold site`, as processes on loopback."""

import subprocess
from contextlib import ExitStack

import pinfold
from tests.support.processes import PINFOLD


class Site(ExitStack):
    """Kills its servers and closes its connections on exit."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self.config = ("--config", f"{folder}/pinfold.toml")

    def start(self, *arguments):
        """Start a server, and wait until it is ready."""
        with (self.folder / "log").open("a") as log:
            command = [PINFOLD, *self.config, *arguments]
            process = subprocess.Popen(command, cwd=self.folder, stdout=subprocess.PIPE, stderr=log)
        self.enter_context(process)
        self.callback(process.kill)
        assert b"ready" in process.stdout.readline(), self.read_log()
        return process

    def connect(self, key="admin", **options):
        cache = pinfold.connect(f"@{self.folder}/cells", key=self.folder / f"{key}.key", **options)
        return self.enter_context(cache)

    def read_log(self):
        return (self.folder / "log").read_text()


def stop(process):
    process.terminate()
    assert process.wait() == 0
