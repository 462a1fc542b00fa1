"""Reads that the caller's thread serves from a node's shared memory."""

from pinfold import Key, Layout, LocalCache
from pinfold.client.calls import Request
from pinfold.client.internals import get_local_reader
from pinfold.core.client.calls import GetGroup
from pinfold.core.ids import group_id

KEY = Key("t", "m", "1", Layout(), "p", 3)


def test_read_of_some_blocks_describes_only_those():
    with LocalCache("1MiB") as cache:
        cache.put_cache(KEY, [b"a", b"b", b"c"])
        first, _, last = cache.get_cache(KEY).checksums
        got = get_local_reader(cache).read(Request(GetGroup(group_id(KEY), blocks=(0, 2)), None))
    assert (got.blocks, got.checksums, got.data) == ((0, 2), (first, last), (b"a", b"c"))
