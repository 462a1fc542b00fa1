"""Containers without a container engine: namespaces, a root folder each, and a private network."""

import os
import shlex
import shutil
import subprocess
import sys
from contextlib import ExitStack
from functools import cache
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
PREFIX = Path(sys.prefix).resolve()
PYTHON = PREFIX / "bin" / Path(sys.executable).name
SYSTEM_FOLDERS = "/usr", "/bin", "/sbin", "/lib", "/lib64"
UNSHARE = "unshare", "--net", "--mount", "--ipc", "--pid", "--fork", "--kill-child"
ENVIRONMENT = {"PATH": "/opt/pinfold/bin:/usr/bin:/bin:/usr/sbin:/sbin", "PYTHONPATH": str(ROOT)}
REQUIREMENTS = "needs root, namespaces, util-linux and iproute2"


@cache
def can_run_containers():
    if os.geteuid() or not all(map(shutil.which, ("unshare", "nsenter", "setpriv", "ip"))):
        return False
    script = "ip link add type bridge; ip link add type veth; setpriv --reuid 2000 true"
    command = [*UNSHARE, "--mount-proc", "sh", "-ec", script]
    return not subprocess.run(command, capture_output=True, check=False).returncode


class Container:
    """Its own network, mount, PID and IPC namespaces. Every process in them ends with `stack`."""

    def __init__(self, stack, root, address):
        self.root = root
        self.address = address
        self._stack = stack
        self._init = subprocess.Popen(
            [*UNSHARE, "sh", "-c", "echo; exec cat"], stdin=subprocess.PIPE, stdout=subprocess.PIPE
        )
        stack.enter_context(self._init)
        assert self._init.stdout.readline()
        self.pid = self._init.pid
        self._enter = ["nsenter", f"--target={self.pid}", "--net", "--mount", "--ipc"]
        self._enter.append(f"--pid=/proc/{self.pid}/ns/pid_for_children")

    def install(self):
        """Give the root folder this host's programs and this checkout, read-only."""
        for folder in (*SYSTEM_FOLDERS, sys.base_prefix, PREFIX, ROOT):
            if os.path.exists(folder):
                self.mount(folder, folder, read_only=True)
        for folder in ("/tmp", "/dev/shm"):
            self.make_folder(folder).chmod(0o1777)
        self.configure("mount", "-t", "proc", "proc", self.make_folder("/proc"))
        for device in ("/dev/null", "/dev/urandom"):
            self.configure("mount", "--bind", device, self.write(device, ""))
        self.write("/etc/nsswitch.conf", "hosts: files\n")
        script = f'#!/bin/sh\nexec {shlex.quote(str(PYTHON))} -m pinfold "$@"\n'
        self.write("/opt/pinfold/bin/pinfold", script).chmod(0o755)

    def locate(self, path):
        return self.root / str(path).lstrip("/")

    def make_folder(self, path):
        self.locate(path).mkdir(parents=True, exist_ok=True)
        return self.locate(path)

    def write(self, path, text):
        self.make_folder(Path(path).parent)
        self.locate(path).write_text(text)
        return self.locate(path)

    def copy_in(self, source, path, user=0):
        self.make_folder(Path(path).parent)
        os.chown(shutil.copy(source, self.locate(path)), user, user)

    def mount(self, source, path, *, read_only=False):
        options = "bind,ro" if read_only else "bind"
        self.configure("mount", "-o", options, source, self.make_folder(path))

    def configure(self, *command):
        """Run one of this host's commands in the namespaces."""
        subprocess.run([*self._enter, *command], check=True)

    def start(self, *command, user=0, environment=None):
        process = subprocess.Popen(
            [*self._enter, "chroot", f"--userspec={user}:{user}", self.root, *command],
            env=ENVIRONMENT | (environment or {}),
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )
        self._stack.enter_context(process)
        self._stack.callback(self._init.stdin.close)
        return process

    def run(self, *command, code=0, **options):
        process = self.start(*command, **options)
        output, _ = process.communicate(timeout=60)
        assert process.returncode == code, output
        return output


class ContainerNetwork(ExitStack):
    """Containers on one bridge, which has no link to this host's network."""

    def __init__(self, folder):
        super().__init__()
        self.folder = folder
        self._hosts = {}
        self.callback(os.umask, os.umask(0o022))
        self._switch = Container(self, folder, "")
        self._switch.configure("ip", "link", "add", "name", "switch", "up", "type", "bridge")

    def add(self, name):
        """Return a new container, whose name all containers resolve."""
        number = len(self._hosts) + 1
        new = self._hosts[name] = Container(self, self.folder / name, f"10.78.0.{number}")
        new.install()
        link = f"ip link add port{number} up master switch type veth peer eth0"
        self._switch.configure(*link.split(), "netns", f"/proc/{new.pid}/ns/net")
        new.configure("ip", "address", "add", f"{new.address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            new.configure("ip", "link", "set", device, "up")
        lines = [f"{each.address} {host}\n" for host, each in self._hosts.items()]
        for each in self._hosts.values():
            each.write("/etc/hosts", "".join(["127.0.0.1 localhost\n", *lines]))
        return new

    def make_volume(self, name, user=0):
        """Return a folder for containers to mount. If it is new, `user` owns it."""
        folder = self.folder / "volumes" / name.lstrip("/")
        if not folder.exists():
            folder.mkdir(parents=True)
            os.chown(folder, user, user)
        return folder


def await_ready(*servers):
    for server in servers:
        assert '"ready"' in server.stdout.readline()
