"""The bytes that a node reads from a shared store at once."""

import pytest

from pinfold.core.ids import CopyId
from pinfold.core.node import Node
from pinfold.core.requests import Read
from pinfold.loops.node.relay_queue import RelayQueue, choose_buffer_bytes
from pinfold.settings.sources import load

MIB = 1 << 20
GIB = 1 << 30


@pytest.mark.parametrize(
    ("dram", "spare", "stores", "reads"),
    [
        (0, None, 1, 4),
        (GIB, None, 1, 4),
        (4 * GIB, 2 * GIB, 1, 16),
        (4 * GIB, 2 * GIB, 2, 8),
        (512 * GIB, None, 1, 64),
        (512 * GIB, 2 * GIB, 1, 32),
        (512 * GIB, 0, 1, 4),
    ],
)
def test_reads_in_flight_grow_with_dram_within_the_memory_limit(dram, spare, stores, reads):
    machine = Node(load({"node.name": "n1"}).settings.node_config("n1"), "boot")
    queue = RelayQueue(machine, lambda *_: 16 * MIB, choose_buffer_bytes(dram, spare, stores))
    queue.queues["cold", "c"] = {
        str(n): Read("c", str(n), CopyId(0, 1, 0), (n,)) for n in range(99)
    }
    assert len(list(queue.take_admitted(blocked=()))) == reads
