"""The real memory of a node process."""

import mmap

from tests.support.open_files import read_descriptors


def find_slab(cluster, node):
    descriptors = read_descriptors(cluster.nodes[node].pid)
    return next(path for path, target in descriptors.items() if "memfd:pinfold " in str(target))


def read_slab(cluster, node="n1"):
    return find_slab(cluster, node).read_bytes()


def flip_bit_in_memory(cluster, node, pattern):
    with find_slab(cluster, node).open("r+b") as file, mmap.mmap(file.fileno(), 0) as memory:
        memory[memory.find(pattern) + 1_000] ^= 1
