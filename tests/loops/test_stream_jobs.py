"""How a stream's job writes a put's blocks into a node's shared memory."""

from types import SimpleNamespace

from pinfold.loops.streams.jobs import _write_blocks


def test_blocks_stay_within_the_granted_ranges():
    slab = bytearray(b"." * 12)

    def write_to_slab(views, offset):
        data = b"".join(views)
        slab[offset : offset + len(data)] = data
        return len(data)

    blocks = [memoryview(b"abcd"), memoryview(b"ef")]
    _write_blocks(SimpleNamespace(write_to_slab=write_to_slab), [blocks], ((7, 10), (1, 4)))
    assert slab == b".def...abc.."
