"""Sockets and clients of a second user, which only root can create."""

import encodings.idna  # noqa: F401  # sockets import it, which the other user may be unable to do
import os
import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

OTHER_USER = 54_321
NEEDS_ROOT = pytest.mark.skipif(os.geteuid() != 0, reason="only root can act as another user")

CLIENT = """
import os, sys
import pinfold
from pinfold.backends.checksums import get_checksum_function

endpoint, user = sys.argv[1:]
key = pinfold.Key("chat", "m", "r", pinfold.Layout(), "secret", 1)


def read(timeout_ms):
    try:
        with pinfold.connect(endpoint, timeout_ms=timeout_ms) as cache:
            return bytes(cache.get_cache(key).data[0]).decode()
    except pinfold.CallFailed as failed:
        return f"{failed.refusal.reason} {failed}"


# Import the modules, which the user may be unable to read. A refused read verifies no checksum.
read(100)
get_checksum_function("xxh3")
os.setuid(int(user))
print(read(60_000))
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


def read_secret_as(user, endpoint, **variables):
    """Return what a real client of `user` reads, or its error."""
    command = [sys.executable, "-c", CLIENT, endpoint, str(user)]
    return subprocess.check_output(command, text=True, env=os.environ | variables).strip()


def build_command_as(user, *arguments):
    """Return a `pinfold` command of `user`, who may read all files, such as those of Python."""
    capability = "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"
    prefix = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups", *capability]
    if not shutil.which("setpriv") or subprocess.run([*prefix, "true"], check=False).returncode:
        pytest.skip("needs setpriv, and the capability to read all files")
    return [*prefix, sys.executable, "-m", "pinfold", *arguments]
