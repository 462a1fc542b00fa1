"""Mappings of shared memory, as the kernel reports them."""

import ctypes
import mmap
import os
import re
import socket
import subprocess
import sys

import pytest

import pinfold
from pinfold.backends.tiers.slab import create_memfd
from pinfold.transport.base import KIB, MIB
from pinfold.transport.buffers import buffer_address
from pinfold.transport.direct import Pipe
from pinfold.transport.huge_pages import HUGE_PAGE_BYTES, map_huge_pages
from tests.support.measuring import list_mappings, read_smaps

SIZE = 4 * MIB + 12_345
MADV_COLLAPSE = 25


@pytest.fixture
def memfd():
    with os.fdopen(create_memfd("window"), "r+b", buffering=0) as file:
        file.truncate(SIZE)
        yield file.fileno()


@pytest.fixture
def has_huge_pages():
    """Ask the kernel, without the code under test."""
    with mmap.mmap(-1, 2 * HUGE_PAGE_BYTES, mmap.MAP_PRIVATE) as reserved:
        start = buffer_address(reserved) + -buffer_address(reserved) % HUGE_PAGE_BYTES
        page = ctypes.c_void_p(start), ctypes.c_size_t(HUGE_PAGE_BYTES)
        libc = ctypes.CDLL(None)
        libc.mmap(*page, 3, mmap.MAP_SHARED | mmap.MAP_ANONYMOUS | 0x10, -1, ctypes.c_long(0))
        ctypes.memset(start, 1, 1)
        if libc.madvise(*page, MADV_COLLAPSE):
            pytest.skip("the kernel gives shared memory no huge pages")


def read_mapped_bytes(view, field):
    pattern = rf"(?ms)^{buffer_address(view):x}-.*?^{field}: *(\d+) kB"
    return KIB * int(re.search(pattern, read_smaps())[1])


@pytest.mark.own_process
def test_second_mapping_of_a_window_has_its_huge_pages(memfd, has_huge_pages):
    window = map_huge_pages(memfd, SIZE, is_writable=True, allocates=True)
    window[:] = content = os.urandom(SIZE)
    second = map_huge_pages(memfd, SIZE)
    assert bytes(second) == os.pread(memfd, SIZE, 0) == content
    assert read_mapped_bytes(window, "ShmemPmdMapped") == 4 * MIB
    assert read_mapped_bytes(second, "ShmemPmdMapped") == 4 * MIB


@pytest.mark.parametrize("size", [1, SIZE])
@pytest.mark.own_process
def test_mapping_is_read_only_and_ends_with_its_last_view(memfd, size):
    inode = os.fstat(memfd).st_ino
    view = map_huge_pages(memfd, size)[size - 1 :]
    assert (view.readonly, bytes(view)) == (True, b"\0")
    assert [mapping.permissions for mapping in list_mappings(inode)] == ["r--s"]
    del view
    assert not list_mappings(inode)


def test_refused_mapping_raises(memfd):
    with open(f"/proc/self/fd/{memfd}", "rb") as file, pytest.raises(PermissionError):
        map_huge_pages(file.fileno(), SIZE, is_writable=True)


@pytest.mark.own_process
def test_shared_buffer_has_huge_pages(has_huge_pages):
    buffer = pinfold.shared_buffer(SIZE)
    assert bytes(buffer) == bytes(SIZE)
    assert read_mapped_bytes(buffer, "ShmemPmdMapped") == 4 * MIB


@pytest.mark.own_process
def test_very_large_shared_buffer_takes_no_memory_until_it_is_used():
    assert read_mapped_bytes(pinfold.shared_buffer(1_025 * MIB), "Rss") == 0


def test_forked_child_shares_a_shared_buffer():
    program = f"""
import os, pinfold
buffer = pinfold.shared_buffer({SIZE})
if not os.fork():
    buffer[0] = buffer[-1] = 7
    os._exit(0)
os.wait()
assert buffer[0] == buffer[-1] == 7
"""
    subprocess.run([sys.executable, "-c", program], check=True)


def test_local_cache_maps_its_slab_at_a_huge_page():
    with pinfold.LocalCache(dram="16MiB") as cache:
        (memory,) = cache._loop.shared_memory.values()
        assert buffer_address(memory) % HUGE_PAGE_BYTES == 0


def test_client_maps_a_nodes_slab_at_a_huge_page(memfd):
    node, client = socket.socketpair()
    with node, client:
        Pipe(node, KIB).share_memory(memfd)
        client.setblocking(False)
        pipe = Pipe(client, KIB)
        pipe.awaits_first_bytes = True
        pipe.receive()
    assert (len(pipe.memory), buffer_address(pipe.memory) % HUGE_PAGE_BYTES) == (SIZE, 0)


@pytest.mark.parametrize("size", [0, -1])
def test_shared_buffer_needs_a_positive_size(size):
    with pytest.raises(ValueError, match="must be positive"):
        pinfold.shared_buffer(size)
