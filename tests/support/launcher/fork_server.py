"""A process that has imported pinfold, and forks. A fork spares a second of imports.

Each new process becomes a child of the requesting one, so signals and `wait` work as usual.
"""

import ctypes
import fcntl
import gc
import json
import os
import signal
import socket
import subprocess
import sys
from importlib import import_module
from pathlib import Path
from threading import Lock

import pinfold

PRELOADED = (
    "pinfold.backends.metadata.lmdb",
    "pinfold.cli.root",
    "pinfold.cli.serve",
    "pinfold.metrics.endpoint",
    "pinfold.processes.directory",
    "pinfold.processes.node",
    "pinfold.testing.chaos.agent",
    "pinfold.transport.zmq",
)
SOURCE_TREE = str(Path(pinfold.__file__).resolve().parents[1])
"""The folder from which this process has imported pinfold."""
TEST_TREE = str(Path(__file__).resolve().parents[3])
LIBRARY_FOLDERS = [
    os.path.abspath(folder)
    for folder in os.environ.get("PYTHONPATH", "").split(os.pathsep)
    if folder and not Path(folder, "sitecustomize.py").exists()
]
"""Where this process may have found its dependencies. Each start chooses its `sitecustomize`."""
MESSAGE_BYTES_MAX = 1 << 17
DESCRIPTORS_MAX = 16
PR_SET_CHILD_SUBREAPER = 36


def adopt_orphans(is_on):
    """Make this process the parent of each descendant whose own parent exits."""
    if ctypes.CDLL(None, use_errno=True).prctl(PR_SET_CHILD_SUBREAPER, int(is_on), 0, 0, 0):
        raise OSError(ctypes.get_errno(), "cannot adopt forked processes")


class ForkServer:
    """The requesting side. `module` calls `serve` when it runs as a program."""

    def __init__(self, module, import_folders):
        python_path = os.pathsep.join((*import_folders, SOURCE_TREE, TEST_TREE, *LIBRARY_FOLDERS))
        self._lock = Lock()
        self._channel, theirs = socket.socketpair(type=socket.SOCK_SEQPACKET)
        with theirs:
            self._process = subprocess.Popen(
                [sys.executable, "-P", "-m", module],
                stdin=theirs,
                stdout=subprocess.DEVNULL,
                env=os.environ | {"PYTHONPATH": python_path},
                process_group=0,
            )

    def fork(self, job, *, descriptors, environment, folder):
        """Return the ID of a new child, in which `serve` returns `job`.

        `descriptors` maps the child's file descriptors to this process's.
        """
        request = {
            "job": job,
            "descriptors": list(descriptors),
            "environment": environment,
            "folder": folder,
        }
        with self._lock:
            adopt_orphans(True)
            try:
                message = json.dumps(request, default=os.fspath).encode()
                socket.send_fds(self._channel, [message], descriptors.values())
                response = self._channel.recv(MESSAGE_BYTES_MAX)
            finally:
                adopt_orphans(False)
        assert response, "the fork server has exited"
        return int(response)

    def close(self):
        self._channel.shutdown(socket.SHUT_RDWR)  # a forked copy of the test may hold it too
        self._channel.close()
        self._process.wait()


def serve():
    """Fork for each request on stdin, and return its job in the new process. Exit at the end."""
    for name in PRELOADED:
        import_module(name)
    # Otherwise each child's first collection would copy all pages.
    gc.freeze()
    with socket.socket(fileno=os.dup(0)) as channel:
        while True:
            message, received, _, _ = socket.recv_fds(channel, MESSAGE_BYTES_MAX, DESCRIPTORS_MAX)
            if not message:
                os._exit(0)
            request = json.loads(message)
            pid = fork_orphan()
            if not pid:
                break
            for descriptor in received:
                os.close(descriptor)
            channel.send(b"%d" % pid)
    move_descriptors(received, request["descriptors"])
    reopen_standard_streams()
    signal.signal(signal.SIGINT, signal.default_int_handler)
    os.chdir(request["folder"])
    os.environ.clear()
    os.environ.update(request["environment"])
    return request["job"]


def fork_orphan():
    """Fork twice, and return the grandchild's ID once its parent is gone, or 0 in it.

    It leads a process group. In the test's group, a stalled process would die of SIGHUP whenever
    an unrelated exit orphans that group.
    """
    ours, theirs = socket.socketpair()
    with ours, theirs:
        if middle := os.fork():
            os.waitpid(middle, 0)
            theirs.close()
            return int(ours.recv(MESSAGE_BYTES_MAX))
        if pid := os.fork():
            os.setpgid(pid, pid)
            theirs.send(b"%d" % pid)
            os._exit(0)
        # Wait for the adoption, because a server asks for a signal at its parent's exit.
        ours.close()
        theirs.recv(1)
        return 0


def move_descriptors(sources, targets):
    """Give each descriptor its number in the requesting process."""
    # Move all out of the way first, because a source may have another one's number.
    spares = [fcntl.fcntl(each, fcntl.F_DUPFD, max(*sources, *targets) + 1) for each in sources]
    for source in sources:
        os.close(source)
    for spare, target in zip(spares, targets, strict=True):
        os.dup2(spare, target)
        os.close(spare)


def reopen_standard_streams():
    """Replace the objects that remember what kind of file each stream was."""
    sys.stdin = os.fdopen(0, closefd=False)
    sys.stdout = os.fdopen(1, "w", closefd=False)
    sys.stderr = os.fdopen(2, "w", buffering=1, errors="backslashreplace", closefd=False)
