"""The real memory of a node process."""

import mmap
from pathlib import Path


def find_slab(cluster, node):
    descriptors = Path(f"/proc/{cluster.nodes[node].pid}/fd").iterdir()
    return next(path for path in descriptors if "memfd:pinfold " in str(path.resolve()))


def read_slab(cluster, node="n1"):
    return find_slab(cluster, node).read_bytes()


def flip_bit_in_memory(cluster, node, pattern):
    with find_slab(cluster, node).open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[memory.find(pattern) + 1_000] ^= 1
