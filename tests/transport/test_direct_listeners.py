"""How a server's direct sockets fail, resume, move and close."""

import errno
import socket
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Thread

import pytest

from pinfold.transport import socket_keeper
from pinfold.transport.direct_listeners import DirectListeners
from pinfold.transport.envelope import Welcome
from pinfold.transport.local_sockets import SocketFile, connect_to_owner
from pinfold.transport.sockets import Selector
from tests.support.waiting import wait_until


class CountingSelector(Selector):
    registered = 0

    def register(self, key, handler):
        super().register(key, handler)
        self.registered += 1

    def unregister(self, key):
        super().unregister(key)
        self.registered -= 1


class Server:
    """Listens on all three kinds of socket."""

    def __init__(self, stack, folder):
        self.stack = stack
        self.accepted = []
        self.failures = []
        self.selector = stack.enter_context(closing(CountingSelector()))
        self.listeners = DirectListeners(
            self.selector,
            lambda connection: self.accepted.append(stack.enter_context(connection)),
            self.failures.append,
        )
        stack.callback(self.listeners.close)
        self.port = self.listeners.listen_on_port("tcp://127.0.0.1:0", 0)
        self.path = self.listeners.listen_in_folder(folder, lambda *_: None)

    def list_offered(self):
        self.listeners.offer_unix_sockets(welcome := Welcome(""))
        return welcome.local_sockets

    def connect_to_each_socket(self):
        for target in self.list_offered():
            connect_to_owner(self.stack.enter_context(socket.socket(socket.AF_UNIX)), target)
        self.stack.enter_context(socket.create_connection(("127.0.0.1", self.port)))

    def run_until(self, condition):
        wait_until(lambda: self.selector.run_once(5) or condition(), pause_s=0)


@pytest.fixture
def stack():
    with ExitStack() as stack:
        yield stack


@pytest.fixture
def socket_files(monkeypatch):
    """Keep the socket files, or the garbage collector would close a forgotten one."""
    files = []

    def make_file(folder):
        files.append(SocketFile(folder))
        return files[-1]

    monkeypatch.setattr(socket_keeper, "SocketFile", make_file)
    return files


def fail_to_accept(_listener):
    raise OSError(errno.EMFILE, "Too many open files")


def test_sockets_that_fail_to_accept_rest_and_resume_at_their_addresses(
    stack, tmp_path, monkeypatch
):
    server = Server(stack, tmp_path / "sockets")
    offered = server.list_offered()
    server.connect_to_each_socket()
    with monkeypatch.context() as patch:
        patch.setattr(socket.socket, "accept", fail_to_accept)
        server.run_until(lambda: server.selector.registered == 0 or len(server.failures) > 3)
    assert [error.errno for error in server.failures] == [errno.EMFILE] * 3
    assert server.list_offered() == ()
    assert server.listeners.unix.socket.fileno() == server.listeners.tcp.socket.fileno() == -1

    server.listeners.resume()

    assert server.list_offered() == offered
    assert server.selector.registered == 3
    assert not server.listeners.unix.socket.getblocking()
    server.connect_to_each_socket()
    # Only the socket file has kept the peer in its queue.
    server.run_until(lambda: len(server.accepted) == 4)


def test_moved_port_and_replaced_file_leave_nothing_behind(
    stack, tmp_path, monkeypatch, socket_files
):
    monkeypatch.setattr(socket_keeper, "CHECK_S", 0.01)
    server = Server(stack, tmp_path / "sockets")
    server.port = server.listeners.listen_on_port("tcp://127.0.0.1:0", 0)
    Path(server.path).unlink()
    wait_until(server.listeners.try_replace_file, pause_s=0.01)

    assert socket_files[0].listener.fileno() == -1
    assert server.selector.registered == 3
    server.connect_to_each_socket()
    server.run_until(lambda: len(server.accepted) == 3)


def test_close_removes_the_socket_file_and_ends_its_thread(tmp_path, monkeypatch):
    monkeypatch.setattr(socket_keeper, "CHECK_S", 60)
    threads = []

    def make_thread(**options):
        threads.append(Thread(**options))
        return threads[-1]

    monkeypatch.setattr(socket_keeper, "Thread", make_thread)
    with ExitStack() as stack:
        server = Server(stack, tmp_path / "sockets")
    assert not Path(server.path).exists()
    assert [thread.is_alive() for thread in threads] == [False]
