"""A program under gevent's patches gets a reason, and does not hang."""

import subprocess
import sys

import pytest

PROGRAM = """
import sys
from gevent import monkey

monkey.patch_all({options})
import pinfold

for open_cache in (
    lambda: pinfold.connect("tcp://127.0.0.1:1"),
    lambda: pinfold.connect_async("tcp://127.0.0.1:1"),
    lambda: pinfold.LocalCache("1MiB", "1MiB", sys.argv[1]),
):
    try:
        open_cache()
    except pinfold.WorldError as error:
        print(error)
"""


@pytest.mark.parametrize("options", ["", "thread=False, select=False"])
def test_connections_are_refused(tmp_path, options):
    command = [sys.executable, "-c", PROGRAM.format(options=options), tmp_path]
    output = subprocess.run(command, capture_output=True, text=True, timeout=120, check=True).stdout
    assert output.count("which gevent and eventlet replace") == 3
    assert not list(tmp_path.iterdir())
