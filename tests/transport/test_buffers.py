"""Tests that copies into the caller's memory are exact at every alignment."""

import mmap
import random

import pytest

from pinfold.transport.buffers import copy_blocks


@pytest.mark.parametrize("size", [4096, 16384, 65537, 2**19])
def test_copy_blocks_is_exact_at_any_page_offset(size):
    data = b"\0" + random.Random(size).randbytes(2 * size - 1)
    source = memoryview(mmap.mmap(-1, len(data)))
    source[:] = data
    for offset in (0, 1, 16, 31, 32, 4095):
        target = mmap.mmap(-1, len(data) + 4096)
        assert copy_blocks([source[:size], source[size:]], target, offset) == len(data)
        assert target[:] == bytes(offset) + data + bytes(4096 - offset)
