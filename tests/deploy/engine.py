"""A client in a container, whose methods another process calls through its standard streams."""

import json
import os
import socket
import sys
import time
from contextlib import suppress
from pathlib import Path

import pinfold
from pinfold.settings.keys import load_client_key
from pinfold.transport.zmq import ClientWire
from tests.deploy.containers import PYTHON

CHUNK_BYTES = 2 << 20
SLAB = "memfd:pinfold"


class Engine:
    def connect(self, endpoint, cell, key=None, tenant="chat"):
        self.cache = pinfold.connect(endpoint, key=key, home=cell, timeout_ms=30_000)
        self.tenant = tenant

    def _make_chain(self, prompt, chunks):
        names = [f"{prompt}/{index}" for index in range(chunks)]
        return [pinfold.Key(self.tenant, "m", "r", pinfold.Layout(), name, 1) for name in names]

    def store(self, prompt, chunks=2):
        """Store a prompt, and return the nodes that have it."""
        chain = self._make_chain(prompt, chunks)
        blocks = [[bytes([index + 1]) * CHUNK_BYTES] for index in range(chunks)]
        assert all(each.created for each in self.cache.store_chain(chain, blocks, run=32))
        return sorted({route.node for route in self.cache.locate_many(chain)})

    def load(self, prompt, chunks=2, repeats=1):
        """Load a prompt, check its bytes, and return the GB/s."""
        chain = self._make_chain(prompt, chunks)
        buffers = [bytearray(CHUNK_BYTES) for _ in chain]
        started = time.monotonic()
        for _ in range(repeats):
            assert len(self.cache.load_prefix(chain, buffers)) == chunks
        elapsed = time.monotonic() - started
        assert all(each.count(index + 1) == CHUNK_BYTES for index, each in enumerate(buffers))
        return repeats * chunks * CHUNK_BYTES / elapsed / 1e9

    def list_slab_access(self):
        """Return how the kernel says that this process can reach a slab."""
        found = {"mapped"} if SLAB in Path("/proc/self/maps").read_text() else set()
        for link in Path("/proc/self/fd").iterdir():
            with suppress(FileNotFoundError):
                if SLAB in os.readlink(link):
                    found.add("writable" if link.lstat().st_mode & 0o200 else "readable")
        return sorted(found)

    def count_network_bytes(self):
        counters = Path("/proc/net/dev").read_text().partition("eth0:")[2].split()
        received, sent = counters[:16:8]
        return int(received) + int(sent)

    def list_nodes(self):
        return [each.address for each in self.cache.status().nodes]

    def is_admitted(self, node, key):
        with ClientWire(f"client/{time.time_ns()}", key=load_client_key(key)) as wire:
            while wire.is_connecting(node):
                wire.poll(50)
                if wire.take_problems():
                    return False
            return wire.find_stream_address(node) is not None

    def greet_without_key(self, folder):
        """Return the number of descriptors that each socket gives for a routing ID or a ticket."""
        counts = []
        for path in Path(folder).iterdir():
            for size in (18, 32):
                with socket.socket(socket.AF_UNIX) as sock:
                    sock.connect(str(path))
                    sock.sendall(size.to_bytes(4) + bytes(size))
                    _, descriptors, _, _ = socket.recv_fds(sock, 100, 4)
                    counts.append(len(descriptors))
        return counts


def start_engine(container, **options):
    """Start an `Engine`, and return a function that calls one of its methods by name."""
    process = container.start(PYTHON, "-m", "tests.deploy.engine", **options)

    def call(*request):
        print(json.dumps(request), file=process.stdin, flush=True)
        return json.loads(process.stdout.readline())

    return call


if __name__ == "__main__":
    engine = Engine()
    for method, *arguments in map(json.loads, sys.stdin):
        print(json.dumps(getattr(engine, method)(*arguments)), flush=True)
