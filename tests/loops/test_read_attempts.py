"""Only the blocks that a read has requested reach the caller's buffers."""

import zlib
from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.core.ids import CopyId, Tier
from pinfold.core.requests import Blocks, Read
from pinfold.loops.reads import ReadAttempt

COPY = CopyId(0, 1, 0)
EXCHANGE = SimpleNamespace(target="node", message=Read("client", "t", COPY, (0,)))
RESPONSE = Blocks("n1", "t", COPY, (0,), (2,), "crc32", (zlib.crc32(b"kv"),), Tier.DRAM, (b"kv",))


@pytest.mark.parametrize(
    ("source", "changes", "is_delivered", "content"),
    [
        ("node", {}, True, b"kv"),
        ("node", {"data": (b"KV",)}, False, b"KV"),
        ("other", {}, True, b".."),
        ("node", {"copy": CopyId(0, 2, 0)}, True, b".."),
    ],
)
def test_requested_blocks_are_copied_and_verified(source, changes, is_delivered, content):
    buffer = bytearray(b"..")
    attempt = ReadAttempt(COPY, 0, 1, [(memoryview(buffer),)])
    assert attempt.accept(EXCHANGE, source, evolve(RESPONSE, **changes)) is is_delivered
    assert buffer == content
