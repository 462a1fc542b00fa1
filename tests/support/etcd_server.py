"""A real etcd on free loopback ports, for tests."""

import os
import shutil
import signal
import subprocess
from contextlib import closing

import pytest

from pinfold.backends.metadata.etcd_client import EtcdClient
from pinfold.processes import local_etcd

NEEDS_ETCD = [
    pytest.mark.processes,
    pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd: apt install etcd-server"),
]
ON_OPEN_ETCD = "--set=etcd.allow_anonymous=true"
"""Lets a directory with an access key start on an `EtcdServer` without a login."""


class EtcdServer:
    def __init__(self, folder, members=1, quota=2**31):
        self.folder = folder
        member_commands = local_etcd.build_member_commands(folder, members, quota).values()
        self.urls = [f"http://127.0.0.1:{port}" for port, _ in member_commands]
        fast_timing = ["--heartbeat-interval=10", "--election-timeout=100"] if members == 1 else []
        self.commands = [
            [*command, *fast_timing, "--bcrypt-cost=4"] for _, command in member_commands
        ]
        self.processes = []
        self.clients = []
        self.options = {}

    def start(self):
        with (self.folder / "etcd.log").open("ab") as log:
            self.processes = [
                subprocess.Popen(
                    [*local_etcd.UNTIL_EOF, *command],
                    stdin=subprocess.PIPE,
                    stderr=log,
                    process_group=0,
                )
                for command in self.commands
            ]
        with closing(EtcdClient(self.urls, "/", retry_period_s=60, **self.options)) as etcd:
            etcd.read_prefix_snapshot(b"ready")
        return self

    def kill(self):
        while self.processes:
            process = self.processes.pop()
            os.killpg(process.pid, signal.SIGKILL)
            process.communicate()

    def client(self, prefix="", **options):
        self.clients.append(
            EtcdClient(
                self.urls,
                prefix or os.urandom(8).hex(),
                **{"retry_period_s": 60} | self.options | options,
            )
        )
        return self.clients[-1]

    def run_etcdctl(self, *arguments):
        if not shutil.which("etcdctl"):
            pytest.skip("needs etcdctl: apt install etcd-client")
        command = [
            "etcdctl",
            f"--endpoints={self.urls[0]}",
            "--command-timeout=60s",
            "--dial-timeout=60s",
            *arguments,
        ]
        subprocess.run(command, check=True, capture_output=True, env={"PATH": os.environ["PATH"]})

    def enable_login(self, folder):
        """Create the documented role, and return the client options of its user."""
        login = self.create_login(folder)
        self.run_etcdctl("auth", "enable")
        return login

    def create_login(self, folder):
        """Like `enable_login`, but leave etcd's authentication off."""
        for command in (
            "user add root:r",
            "user add app:secret",
            "role add app",
            "role grant-permission app --prefix readwrite /pinfold/",
            "user grant-role app app",
        ):
            self.run_etcdctl(*command.split())
        (folder / "password").write_text("secret\n")
        return {"user": "app", "password_file": str(folder / "password")}

    def restore_snapshot(self, file, *options):
        """Restart the only member from a snapshot."""
        self.kill()
        shutil.rmtree(self.folder / "etcd1")
        flags = [f for f in self.commands[0] if f.startswith(("--name", "--data-dir", "--initial"))]
        tool = "etcdutl" if shutil.which("etcdutl") else "etcdctl"
        command = [tool, "snapshot", "restore", file, *options, *flags]
        subprocess.run(command, check=True, capture_output=True, env={"PATH": os.environ["PATH"]})
        self.start()

    __enter__ = start

    def __exit__(self, *error):
        self.kill()
