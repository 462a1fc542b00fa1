"""A `World` with real checksums, and TCP sockets that read a sent page only when it is received.

Its reader is the client's own job, which verifies the blocks and repeats a read after a mismatch.
"""

import socket
from collections import deque
from contextlib import closing
from functools import cache
from types import SimpleNamespace

from attrs import evolve

from pinfold.backends.checksums import compute_checksums
from pinfold.core import orders
from pinfold.core.commands import Spec
from pinfold.core.ids import Key, Layout, Tier, group_id, manifest_hash
from pinfold.core.requests import Blocks, Read
from pinfold.loops.reads import ReadAttempt
from pinfold.loops.streams.jobs import StreamJob
from pinfold.loops.streams.transfers import Ending, Transfer
from pinfold.transport import channel
from tests.model_based.slots.world import (
    CLIENTS,
    COPIES,
    SIZES,
    SOURCE_ADDRESS,
    Socket,
    World,
    find_owners,
    ignore,
    make_blocks,
    make_write,
)


@cache
def make_spec(name, checksum):
    key = Key(CLIENTS[name], "m", "1", Layout(), name, len(SIZES[name]))
    return Spec(group_id(key), key, SIZES[name], checksum=checksum)


class TcpSocket(Socket):
    """`unread` has bytes that were copied, and slices of the slab's file that were not."""

    family = socket.AF_INET

    def __init__(self, world):
        super().__init__(world)
        self.unread = deque()
        self.received = b""
        self.is_blocking = True

    def setblocking(self, is_blocking):
        self.is_blocking = is_blocking

    def fileno(self):
        return self

    def sendmsg(self, parts, ancillary, flags):
        self.peer.unread.append(b"".join(parts))
        return sum(map(len, parts))

    def sendfile(self, descriptor, offset, count):
        assert not self.is_blocking, "a recall would wait for a stalled reader"
        self.world.pause("send by reference")
        assert self.world.stage.get("old") != "freed", "a call began after the slots' release"
        self.peer.unread.append((offset, offset + count))
        return count

    def recvmsg_into(self, views, ancillary, flags):
        assert self.is_blocking, "the socket has stayed non-blocking"
        self.world.pause(until=lambda: self.unread or self.is_closed)
        if not self.unread:
            return (0,)
        data = self.unread.popleft()
        if type(data) is tuple:
            self.world.pause("receive a page")
            self.world.outcomes.add("by reference")
            data = self.world.dram.memory[slice(*data)]
        count = min(len(views[0]), len(data))
        views[0][:count] = data[:count]
        self.received += data[:count]
        if data[count:]:
            self.unread.appendleft(data[count:])
        return (count,)


class ReferenceWorld(World):
    def __init__(self, actors, scheduler, *, checksum="xxh3", is_entitled=True):
        self.checksum = checksum
        self.is_entitled = is_entitled
        super().__init__(ReferenceWorld._store_old, actors, scheduler)

    def _store_old(self):
        self._write("bystander")
        self.store("old")

    def _install_stand_ins(self):
        super()._install_stand_ins()
        self.patches.setattr(channel, "os", SimpleNamespace(sendfile=TcpSocket.sendfile))
        self.patches.setattr(channel, "REFERENCE_BYTES_MIN", 0)

    def _make_socket_pair(self):
        ours, theirs = TcpSocket(self), TcpSocket(self)
        ours.peer, theirs.peer = theirs, ours
        return ours, theirs

    def is_entitled_to_memory(self, client):
        return self.is_entitled

    def reserve(self, name):
        spec = make_spec(name, self.checksum)
        self.order(orders.Reserve(COPIES[name], spec, Tier.DRAM, CLIENTS[name]))

    def store(self, name):
        self.reserve(name)
        self._write(name)

    def _write(self, name):
        checksums = compute_checksums(self.checksum, make_blocks(name))
        manifest = manifest_hash(self.checksum, SIZES[name], checksums)
        self.inbox.append(evolve(make_write(name), checksums=checksums, manifest=manifest))


def load(world, path):
    """Load "old" as a client does. The outcomes say what has reached its socket."""
    targets = tuple(memoryview(bytearray(size)) for size in SIZES["old"])
    attempt = ReadAttempt(COPIES["old"], 0, len(targets), [targets])
    transfer = Transfer("t", "n1", Read("old", "t", COPIES["old"], (0, 1)), 0, attempt)
    with closing(world.connect("old", path)) as stream:
        world.pause("request a read")
        job = StreamJob([transfer], SOURCE_ADDRESS, stream, ignore, None)
        job.run()
    assert job.outcome.ending is Ending.COMPLETED, job.outcome
    if type(transfer.answer) is Blocks:
        assert targets == make_blocks("old"), "a load returned other bytes"
        world.outcomes.add("hit")
    else:
        assert "old" in world.stage, "a live copy was not found"
        world.outcomes.add("miss")
    if "next" in find_owners(stream.socket.received):
        world.outcomes.add("received the next owner")
