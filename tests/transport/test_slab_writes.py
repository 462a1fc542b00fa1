"""How a long copy into a slab is divided among threads."""

import os
from functools import partial

from pinfold.transport import slab_writes
from pinfold.transport.base import MIB


class SlowestThread:
    """Runs only once another thread waits for it."""

    def __init__(self, target, args, name):
        self.join = partial(target, *args)

    def start(self):
        pass


def test_copy_returns_only_after_all_its_threads(monkeypatch, tmp_path):
    monkeypatch.setattr(slab_writes, "THREAD_BYTES", MIB)
    monkeypatch.setattr(slab_writes, "Thread", SlowestThread)
    monkeypatch.setattr(slab_writes, "is_gil_contended", lambda: False)
    data = os.urandom(3 * MIB)
    with (tmp_path / "slab").open("w+b") as slab:
        slab.truncate(len(data))
        assert slab_writes.copy_to_slab(slab.fileno(), [memoryview(data)], 0) == len(data)
        is_intact = slab.read() == data
    assert is_intact
