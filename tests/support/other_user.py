"""Sockets and clients of a second user, which only root can create."""

import os
import subprocess
import sys
from contextlib import contextmanager

import pytest

OTHER_USER = 54_321
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")

CLIENT = """
import os, sys
import pinfold

endpoint, key_file, user = sys.argv[1:]
key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "secret", 1)
# The user may be unable to read this checkout, so import all that a client needs first.
for name in ("client.connection", "client.cells.loop", "transport.zmq", "settings.keys"):
    __import__(f"pinfold.{name}")
os.setuid(int(user))
try:
    with pinfold.connect(endpoint, key=key_file, timeout_ms=60_000) as cache:
        print(bytes(cache.get_cache(key).data[0]).decode())
except pinfold.CallFailed as failed:
    print(failed.refusal.reason, failed)
"""


@contextmanager
def act_as(user):
    """The sockets that the block creates belong to `user`."""
    own_user = os.geteuid()
    os.seteuid(user)
    try:
        yield
    finally:
        os.seteuid(own_user)


def read_secret_as(user, endpoint, key_file=""):
    """Return what a real client of `user` reads, or its error."""
    command = [sys.executable, "-c", CLIENT, endpoint, str(key_file), str(user)]
    return subprocess.run(command, capture_output=True, text=True, check=True).stdout.strip()
