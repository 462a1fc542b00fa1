"""A node with a real slab of three slots, and an oracle that looks only at bytes and messages.

A bystander occupies the middle slot, so all other copies compete for the outer two. All blocks have
the same CRC-32, so no checksum hides a bug. The sockets, locks, clock, cipher, directory and the
node's main loop are stand-ins.
"""

import mmap
import os
import socket
import zlib
from collections import deque
from functools import cache, partial
from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.backends.tiers import dram, erasure
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core import events, orders, reports
from pinfold.core.commands import Spec
from pinfold.core.ids import SLOT_BYTES, CopyId, Key, Layout, Tier, group_id, manifest_hash
from pinfold.core.node import Node
from pinfold.core.node.state import TierRoom
from pinfold.core.requests import STREAM_OWNER, Read, Write, WriteEnded
from pinfold.loops.node import flow_control, stream_slots, stream_threads
from pinfold.loops.node import streams as node_streams
from pinfold.loops.node.sender import StreamRouter
from pinfold.loops.streams import jobs
from pinfold.system import loans
from pinfold.transport import channel, slab_writes, streams
from pinfold.transport.base import LIMITS
from pinfold.transport.envelope import StreamOffer
from tests.model_based.slots.scheduler import SteppedLock, SteppedQueue, hash_objects
from tests.support.node_harness import make_config

SIZES = {"bystander": (64,), "old": (128, 128), "next": (128, 96), "late": (128, 128)}
"""The block sizes of each copy. "late" is a changed buffer of the writer of "old"."""
COPIES = {name: CopyId(0, number, 0) for number, name in enumerate(SIZES, 1)}
NAMES = {copy: name for name, copy in COPIES.items()}
CLIENTS = {"bystander": "old", "old": "old", "next": "next"}
MARKS = {name: name[:1].upper().encode() * 8 for name in SIZES}
TIERS = (TierRoom(Tier.DRAM, 3),)
SOURCE_ADDRESS = streams.StreamAddress(("source", 1), StreamOffer(b"", b""))
CONFIG = make_config(tiers=TIERS, stores=(), group_slots=2, owners=(STREAM_OWNER,))


@cache
def make_blocks(name):
    texts = [MARKS[name][:1] * (size - 4) for size in SIZES[name]]
    return tuple(text + zlib.crc32(text).to_bytes(4, "little") for text in texts)


@cache
def make_spec(name):
    """Describe a group, or for "old" a run of two chunks."""
    key = Key(CLIENTS[name], "m", "1", Layout(), name, 2 if name == "next" else 1)
    if name != "old":
        return Spec(group_id(key), key, SIZES[name])
    members = group_id(key), b"the second chunk"
    manifest = manifest_hash("crc32", SIZES[name][:1], make_write(name).checksums[:1])
    return Spec(b"the run of both.", key, SIZES[name], members=members, manifests=2 * manifest)


def make_write(name, token="w"):
    sums = tuple(map(zlib.crc32, blocks := make_blocks(name)))
    manifest = manifest_hash("crc32", SIZES[name], sums)
    indexes = tuple(range(len(sums)))
    return Write(CLIENTS[name], name + token, COPIES[name], indexes, sums, blocks, manifest, True)


def find_owners(data):
    return {name for name, mark in MARKS.items() if mark in data}


def is_in_slab(view):
    return isinstance(getattr(view, "obj", None), mmap.mmap)


def ignore(*args, **options):
    pass


class Descriptor(int):
    """A file descriptor, whose number is no part of a state."""


class Socket:
    """Moves one buffer per call. Other threads may run just before it accesses the slab."""

    family = socket.AF_UNIX
    setblocking = setsockopt = ignore

    def __init__(self, world):
        self.world = world
        self.peer = None
        self.unread = b""
        self.is_closed = self.is_timed_out = False

    def sendmsg(self, parts, ancillary, flags):
        if is_in_slab(parts[0]):
            assert flags & socket.MSG_DONTWAIT, "a recall would wait for a stalled reader"
            self.world.pause("send from the slab")
        if self.is_closed:
            raise BrokenPipeError
        data = bytes(parts[0]) if is_in_slab(parts[0]) else b"".join(parts)
        self.peer.unread += data
        return len(data)

    def recvmsg_into(self, views, ancillary, flags):
        self.world.pause(until=lambda: self.unread or self.is_closed or self.is_timed_out)
        if self.is_timed_out and not (self.unread or self.is_closed):
            self.is_timed_out = False
            raise BlockingIOError
        if self.unread and is_in_slab(views[0]):
            self.world.pause("receive into the slab")
        count = min(len(views[0]), len(self.unread))
        views[0][:count], self.unread = self.unread[:count], self.unread[count:]
        return (count,)

    def shutdown(self, how=None):
        self.is_closed = self.peer.is_closed = True

    close = shutdown


class ClearCipher:
    def __init__(self, world, key):
        self.world = world

    def encrypt_into(self, nonce, text, associated, frame):
        if is_in_slab(text):
            self.world.pause("encrypt from the slab")
        frame[:] = bytes(text) + bytes(16)

    def decrypt_into(self, nonce, frame, associated, target):
        if is_in_slab(target):
            self.world.pause("decrypt into the slab")
        target[:] = frame[:-16]


class OpenStream(streams.Stream):
    """A stream without a handshake."""

    authenticate_to_node = ignore

    def welcome_client(self, handshake, slab):
        if handshake.is_encrypted:
            self.start_encrypting(b"", b"")
        return slab >= 0

    def _wait_for(self, event, timeout_s):
        if timeout_s == stream_threads.IDLE_S:
            self.socket.world.pause(until=self.has_input)
        return bool(timeout_s or self.socket.unread or self.socket.is_closed)


class World:
    """Runs each actor in a thread. It is also the transport under the node's `NodeStreams`."""

    limits = evolve(LIMITS, parcel_bytes=0)
    offer_streams = is_connecting = report_problem = ignore

    def __init__(self, setup, actors, scheduler):
        self.scheduler = scheduler
        self.pause = scheduler.pause
        self.now = 0
        self.order_number = 0
        self.inbox = []
        self.sockets = {}
        self.sealed = {}
        self.stage = {}
        self.purged = ()
        self.is_woken = False
        self.source = None
        self.sent_reads = []
        self.outcomes = set()
        self.counters = SimpleNamespace(bytes_sent=0, bytes_received=0)
        self.patches = pytest.MonkeyPatch()
        self.is_loop_idle = True
        self._install_stand_ins()
        self.node = Node(CONFIG, "b")
        self.dram = dram.DramTier(3)
        self.tiers = TierSet({Tier.DRAM: self.dram}, {})
        self.transfers = deque()
        flow = flow_control.FlowControl(self.node, self)
        self.streams = node_streams.NodeStreams(self, self.node, self.dram, flow, ignore)
        self.streams.step = self._step
        self.descriptors = Descriptor(self.dram.shared_fd), Descriptor(self.streams._slab)
        self.dram.shared_fd, self.streams._slab = self.descriptors
        self.inbox += events.Tick(), orders.Registered(0, 1, CONFIG.name, "b", 1, 10**6)
        self.order(orders.Reserve(COPIES["late"], make_spec("bystander"), Tier.DRAM, "filler"))
        self.reserve("bystander")
        self.order(orders.Free(COPIES["late"]))
        self.run_loop_once()
        setup(self)
        self.run_loop_once()
        scheduler.start("node loop", self._run_loop)
        for number, actor in enumerate(actors):
            scheduler.start(f"{getattr(actor, 'func', actor).__name__} {number}", actor, self)

    def _install_stand_ins(self):
        scheduler = self.scheduler
        patch = self.patches.setattr
        enter = loans.Loan.__enter__

        def make_thread(target, args, **options):
            name = f"node stream of {next(reversed(self.sockets))}"
            return SimpleNamespace(start=partial(scheduler.start, name, target, *args))

        def enter_loan(loan):
            self.pause("use the loan")
            return enter(loan)

        def write_to_file(descriptor, views, offset):
            self.pause("write to the slab")
            return slab_writes.copy_to_slab(descriptor, views, offset)

        patch(loans.Loan, "__enter__", enter_loan)
        patch(loans, "Condition", partial(SteppedLock, scheduler))
        patch(streams, "Lock", partial(SteppedLock, scheduler))
        patch(streams, "os", SimpleNamespace(close=ignore))
        patch(streams, "copy_to_slab", write_to_file)
        patch(slab_writes, "MAPPED_BYTES_MIN", 100)  # the blocks take both ways
        patch(slab_writes, "MAPPED_BLOCK_BYTES_MIN", 0)
        patch(slab_writes, "is_gil_contended", lambda: False)
        patch(jobs, "is_gil_contended", lambda: False)
        patch(jobs, "connect_stream", self._connect_to_source)
        workers = SimpleNamespace(submit=partial(scheduler.start, "fetch"))
        patch(jobs, "ThreadPoolExecutor", lambda *_: workers)
        patch(stream_threads, "SimpleQueue", partial(SteppedQueue, scheduler))
        patch(node_streams, "Thread", make_thread)
        patch(node_streams, "Stream", OpenStream)
        patch(node_streams, "monotonic_ms", int)
        patch(dram, "Thread", lambda **_: SimpleNamespace(start=ignore, join=ignore))
        patch(erasure, "sleep", ignore)
        patch(channel, "find_cipher", lambda: partial(ClearCipher, self))
        patch(channel, "FRAME_BYTES", 128)
        patch(stream_slots, "DIRECT_SHARE", 1)
        patch(flow_control, "SLOT_WAIT_MS", {})
        patch(flow_control.BufferPool, "acquire", lambda _, size: memoryview(bytearray(size)))
        for module in (stream_threads, dram):
            patch(module, "monotonic", lambda: self.now)
        for module in (channel, streams, jobs):
            patch(module, "monotonic", int)

    def close(self):
        self.patches.undo()
        os.close(self.streams._slab)
        self.dram.let_go()
        for each in (self.streams, self):  # reference cycles would keep the slab's descriptor open
            vars(each).clear()

    def order(self, body):
        self.order_number += 1
        self.inbox.append(orders.Order(0, 1, 1, self.order_number, body))

    def reserve(self, name):
        self.order(orders.Reserve(COPIES[name], make_spec(name), Tier.DRAM, CLIENTS[name]))

    def store(self, name):
        self.reserve(name)
        self.inbox.append(make_write(name))

    def free(self, name):
        self.stage[name] = "freeing"
        self.order(orders.Free(COPIES[name]))

    def fetch(self, name):
        manifest = make_write(name).manifest
        source = {"source": "n2", "source_address": "source", "source_copy": COPIES["late"]}
        self.order(
            orders.Fetch(
                COPIES[name],
                make_spec(name),
                tier=Tier.DRAM,
                manifest=manifest,
                deadline_ms=0,
                **source,
            )
        )

    def find_stream_address(self, node):
        return SOURCE_ADDRESS

    def _make_socket_pair(self):
        ours, theirs = Socket(self), Socket(self)
        ours.peer, theirs.peer = theirs, ours
        return ours, theirs

    def _connect_to_source(self, *_):
        ours, theirs = self._make_socket_pair()
        self.source = OpenStream(theirs, 1)
        return OpenStream(ours, 1)

    def connect(self, client, path):
        ours, theirs = self._make_socket_pair()
        self.sockets[f"{client} {len(self.sockets)}"] = theirs
        handshake = SimpleNamespace(is_encrypted=path == "encrypted")
        self.streams.accept(theirs, client, handshake, path == "direct")
        stream = OpenStream(ours, 1)
        stream.welcome_client(handshake, -1)
        stream.slab = self.streams._slab
        return stream

    def wake(self):
        self.is_woken = True

    def _has_work(self):
        return self.is_woken or self.inbox or self.streams._reports

    def _run_loop(self):
        while True:
            self.is_loop_idle = True
            self.pause("iterate", until=self._has_work)
            self.is_loop_idle = False
            self.run_loop_once()

    def run_loop_once(self):
        """Process the input, and then poll as a loop does before it sleeps."""
        while (messages := self._poll()) or self.transfers:
            for _, message in messages:
                self._step(message)
            while self.transfers:
                self._step(self.tiers.run(self.transfers.popleft()))

    def _step(self, event):
        ready = self.node.step(event, 0)
        self.transfers += ready.transfer
        for each in (*ready.send, *ready.reply):
            StreamRouter(self, self.streams).send(each.target, each.message)

    def _poll(self):
        self.streams.prepare_to_wait(0)
        inbox, self.inbox = self.inbox, []
        self.is_woken = False
        return self.streams.merge_messages([(getattr(m, "client", ""), m) for m in inbox])

    def send(self, target, message):
        if type(message) is WriteEnded:
            self._on_sealed(NAMES[message.copy])
        if type(message) is Read:
            self.sent_reads.append(message)
        for fact in getattr(message, "facts", ()):
            if type(fact) is reports.CopyDone:
                self._on_sealed(NAMES[fact.copy])
            if type(fact) is reports.Freed:
                self.stage[NAMES[fact.copy]] = "freed"

    def _on_sealed(self, name):
        if name not in self.stage:
            self.sealed.setdefault(name, self.read_slots(name))
            self.outcomes.add(f"{name} sealed")

    def read_memory(self):
        return bytes(self.dram._shared_slab.data)

    def read_slots(self, name):
        memory = self.read_memory()
        slots = (1,) if name == "bystander" else (0, 2)
        return [
            memory[slot * SLOT_BYTES :][:size]
            for slot, size in zip(slots, SIZES[name], strict=True)
        ]

    def check(self, is_final):
        for name, blocks in self.sealed.items():
            written = make_blocks(name) + (make_blocks("late") if name == "old" else ())
            assert set(blocks) <= set(written), f"{name} was sealed with other bytes"
            assert name in self.stage or self.read_slots(name) == blocks, f"{name} has changed"
        assert find_owners(self.read_memory()).isdisjoint(self.purged), "purged bytes remain"
        if is_final:
            waiting = [task.name for task in self.scheduler.tasks]
            assert (waiting, self.is_loop_idle) == (["node loop"], True), f"deadlock: {waiting}"
            assert "freeing" not in self.stage.values(), "slots have leaked"

    def hash_state(self):
        ignored = self.scheduler, self.patches, self.outcomes, *self.descriptors
        ignored += CONFIG, *map(make_spec, CLIENTS)
        return hash_objects([self, self.scheduler.list_stacks()], ignored)
