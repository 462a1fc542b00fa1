"""The size of a socket's send queue, on a kernel that does not tell."""

import errno
import socket
from unittest.mock import Mock

import pytest

from pinfold.transport import direct


def test_unknown_send_queue_counts_as_empty(monkeypatch):
    errors = [OSError(errno.ENOPROTOOPT, "as in gVisor"), OSError(errno.EBADF, "a bug")]
    monkeypatch.setattr(direct, "fcntl", Mock(ioctl=Mock(side_effect=errors)))
    with socket.socket() as sock:
        assert direct.count_unsent_bytes(sock) == 0
        with pytest.raises(OSError, match="a bug"):
            direct.count_unsent_bytes(sock)
