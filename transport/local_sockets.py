"""Unix sockets for peers on a server's host, and the authentication of their owner.

An abstract socket exists in one network namespace. A socket file also reaches the containers that
mount its folder. Neither name proves anything, because another process can listen under it on
another host or in another namespace. A server therefore describes each socket in its authenticated
`Welcome`, and a peer compares that with what its own kernel reports before it sends a byte.
"""

from __future__ import annotations

import errno
import os
import socket
import stat
import struct
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Final

from pinfold.system.linux_flags import O_PATH, SO_PEERCRED, SOCK_NONBLOCK
from pinfold.transport.envelope import LocalSocket

_CREDENTIALS: Final = struct.Struct("iII")
"""Layout of `SO_PEERCRED`: the peer's process ID, user ID and group ID."""


def read_peer_user(sock: socket.socket) -> int:
    credentials = sock.getsockopt(socket.SOL_SOCKET, SO_PEERCRED, _CREDENTIALS.size)
    _, user, _ = _CREDENTIALS.unpack(credentials)
    return int(user)


def is_own_user_outside_containers(sock: socket.socket) -> bool:
    """Return whether a Unix socket's peer is known to have this process's user and namespaces."""
    credentials = sock.getsockopt(socket.SOL_SOCKET, SO_PEERCRED, _CREDENTIALS.size)
    process, user, _ = _CREDENTIALS.unpack(credentials)
    # A process that this namespace cannot see has the ID 0, and so no entry in /proc.
    return user == os.geteuid() and all(
        _identify_namespace(kind, process) == _identify_namespace(kind) != ""
        for kind in ("mnt", "net", "pid", "user")
    )


def read_host_id() -> str:
    """Return the kernel's boot ID, which the containers of a host share, or "" if it is hidden."""
    with suppress(OSError):
        return Path("/proc/sys/kernel/random/boot_id").read_text().strip()
    return ""


def _identify_file(file: str) -> str:
    status = os.stat(file)
    return f"{status.st_dev}:{status.st_ino}"


def _identify_namespace(kind: str, process: int | str = "self") -> str:
    with suppress(OSError):
        return _identify_file(f"/proc/{process}/ns/{kind}")
    return ""


@contextmanager
def _pin_path(path: str | Path) -> Iterator[str]:
    """Yield an alias that keeps naming the same file, and that fits into a socket address."""
    descriptor = os.open(path, O_PATH | os.O_CLOEXEC)
    try:
        yield f"/proc/self/fd/{descriptor}"
    finally:
        os.close(descriptor)


def describe_own_socket(name: str) -> LocalSocket:
    """Describe a socket of this process, by its absolute path or its abstract name."""
    inode = _identify_file(name) if os.path.isabs(name) else _identify_namespace("net")
    return LocalSocket(name, read_host_id(), inode, os.geteuid(), _identify_namespace("user"))


def connect_to_owner(sock: socket.socket, target: LocalSocket) -> None:
    """Connect to a server's socket. Raises OSError, also if another process has its name."""
    impostor = PermissionError(errno.EPERM, f"{target.name} is not the server's socket")
    if target.host != read_host_id() or "\0" in target.name:
        raise impostor
    if target.is_file:
        with _pin_path(target.name) as path:
            if _identify_file(path) != target.inode:
                raise impostor
            sock.connect(path)
    elif _identify_namespace("net") == target.inode:
        sock.connect(b"\0" + target.name.encode())
    else:
        raise impostor
    # A name is free again once the server has closed it. User IDs compare only in one namespace.
    if target.user_namespace == _identify_namespace("user") and read_peer_user(sock) != target.user:
        raise impostor


def is_within_reach(target: LocalSocket) -> bool:
    """Return whether a socket is a file on this host, or is in this network namespace."""
    is_visible = target.is_file or target.inode == _identify_namespace("net")
    return is_visible and target.host == read_host_id()


def find_connect_error(target: LocalSocket) -> str:
    """Connect to a server's socket and hang up. Return the path with the error, or ""."""
    try:
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | SOCK_NONBLOCK) as probe:
            connect_to_owner(probe, target)
    except OSError as error:
        return f"cannot open {target.name!r}: {error.strerror}"
    return ""


class SocketFile:
    """A listening socket in a folder that only this user can write. Raises OSError.

    Any user may connect, because the handshake decides what a peer gets.
    """

    def __init__(self, folder: Path) -> None:
        # A peer in a container has only the folder itself, so its path must not lead elsewhere.
        self.folder = folder = _remove_parent_references(folder)
        _prepare_folder(folder)
        # If hosts share the folder, the sockets of the others would look stale.
        prefix = f"pinfold-{read_host_id()[:8]}-"
        for each in folder.glob(f"{prefix}*.sock"):
            _remove_if_stale(each)
        self._path = folder / f"{prefix}{os.urandom(8).hex()}.sock"
        self.listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | SOCK_NONBLOCK)
        with ExitStack() as on_failure:
            on_failure.callback(self.close)
            with _pin_path(folder) as alias:
                # Until it listens, the socket would look stale to another starting node.
                temporary = Path(alias, self._path.stem)
                self.listener.bind(str(temporary))
                self.listener.listen(128)
                temporary.chmod(0o666)
                temporary.rename(self._path)
            self.description = describe_own_socket(str(self._path))
            on_failure.pop_all()

    def is_in_place(self) -> bool:
        """Return whether the path still leads to this socket."""
        with suppress(OSError):
            return _identify_file(str(self._path)) == self.description.inode
        return False

    def close(self) -> None:
        with suppress(OSError):
            self._path.unlink()
        self.listener.close()


def _remove_parent_references(folder: Path) -> Path:
    """Return an absolute path without `..`. A symbolic link stays, unless a `..` depends on it."""
    shortened = Path(os.path.abspath(folder))
    return shortened if shortened.resolve() == folder.resolve() else folder.resolve()


def _prepare_folder(folder: Path) -> None:
    with suppress(FileExistsError):
        folder.mkdir(0o755, parents=True)
        folder.chmod(0o755)  # the umask may exclude the engines' users
    status = folder.stat()
    if status.st_uid != os.geteuid() or status.st_mode & (stat.S_IWGRP | stat.S_IWOTH):
        raise PermissionError(
            errno.EPERM,
            f"another user can write it (run `chown {os.geteuid()}` and `chmod 755` on it)",
        )


def _remove_if_stale(path: Path) -> None:
    """Remove a socket file that a killed server has left."""
    with suppress(OSError), socket.socket(socket.AF_UNIX) as probe, _pin_path(path) as alias:
        probe.setblocking(False)
        if probe.connect_ex(alias) == errno.ECONNREFUSED:
            path.unlink()
