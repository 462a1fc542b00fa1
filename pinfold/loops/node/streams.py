"""The streams that a node serves.

The loop gets their requests as ordinary messages, so each is authorized, limited and counted as
usual. Everything in this module runs in the loop's thread, except `_report`.
"""

from __future__ import annotations

import os
import socket
from collections import Counter, deque
from collections.abc import Callable
from contextlib import suppress
from itertools import chain, groupby
from operator import attrgetter
from threading import Thread
from typing import TYPE_CHECKING, Any, Final

from attrs import frozen

from pinfold.core.errors import PeerError, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer, Tier
from pinfold.core.limits import PRIORITIES
from pinfold.core.node import Node
from pinfold.core.requests import (
    AbortWrite,
    Blocks,
    EndWrite,
    Guarded,
    NodeRefused,
    Read,
    Write,
    WriteAborted,
)
from pinfold.loops.broken_links import Ping
from pinfold.loops.node.fetches import StreamFetches
from pinfold.loops.node.flow_control import CLIENT_BUFFER_BYTES, FlowControl
from pinfold.loops.node.stream_slots import NO_REPLY, GuardedSlots
from pinfold.loops.node.stream_threads import Ended, Outgoing, Pacer, Report, Round, ServedStream
from pinfold.loops.streams.jobs import ThreadWorkers
from pinfold.loops.streams.pool import CHECK_MS, StreamPool
from pinfold.system.callbacks import do_nothing
from pinfold.system.clock import monotonic_ms
from pinfold.system.loans import LentBlock
from pinfold.transport.base import BATCH_REQUESTS_MAX, Oversize
from pinfold.transport.channel import BadFrame, MappedFile
from pinfold.transport.envelope import StreamWrite
from pinfold.transport.frames import SMALL_BYTES, FramePool
from pinfold.transport.keys import public_key_of
from pinfold.transport.streams import NODE_STALL_S, Batch, Handshake, Stream

if TYPE_CHECKING:
    from pinfold.backends.tiers.dram import DramTier
    from pinfold.transport.server import ServerWire

ROUND_BUFFER_BYTES: Final = 8 << 20
RETRY_MS: Final = 10
CLIENT_STREAMS_MAX: Final = 32
"""Twice what a connection uses, because a node may not know yet that some have ended."""
LARGE_BATCHES_BYTES_MAX: Final = 8 << 20
"""The encoded size of all large batches under way. Decoded, they are several times larger."""


@frozen
class ReplyTarget:
    """The stream that awaits the response to a read of `blocks`."""

    served: ServedStream
    outgoing: Outgoing
    blocks: tuple[int, ...]


class NodeStreams:
    """Serves the streams that peers open to `wire`. The loop sets `step`."""

    step: Callable[[Any], None]

    def __init__(
        self,
        wire: ServerWire,
        machine: Node,
        dram: DramTier | None,
        flow: FlowControl,
        warn: Callable[[str], None],
    ) -> None:
        self._wire = wire
        self._machine = machine
        self._flow = flow
        self._dram = dram
        self.on_read_orphaned: Callable[[Peer, str], None] = do_nothing
        """Receives the client and the token of each unanswered read whose stream has ended."""
        self._slots = GuardedSlots(machine, dram, self._step_machine) if dram else None
        self._slab = dram.open_for_writing() if dram else -1
        self._threads: dict[ServedStream, Thread] = {}
        self._writers: dict[ServedStream, None] = {}
        self._reply_targets: dict[tuple[str, str], ReplyTarget] = {}
        """By client and token."""
        flow.streamed_reads = self._reply_targets
        self._reports: deque[tuple[ServedStream, Report]] = deque()
        self._inbox: list[tuple[Peer, Any]] = []
        self._has_stepped = False
        self._pacer = Pacer()
        self._counts = Counter(refused=0, direct_bytes=0, sent_bytes=0, received_bytes=0)
        self._frames = FramePool(is_bounded=True)
        ping = Ping(machine.config.address).encode()
        workers = ThreadWorkers(wire.wake, self._frames)
        self._pool = StreamPool(wire, workers, monotonic_ms, lambda to: wire.send(to, ping), warn)
        self._fetches = StreamFetches(machine, wire, wire, self._pool, self._slots)
        wire.offer_streams(self)

    def collect_counters(self) -> dict[str, int]:
        stalled = self._slots.count_stalled_bytes() if self._slots else 0
        counts = {**self._counts, "open": len(self._threads), "stalled_bytes": stalled}
        return {f"streams.{name}": value for name, value in counts.items()}

    def accept(
        self, sock: socket.socket, client: Peer, handshake: Handshake, may_map: bool
    ) -> None:
        """Serve an authenticated stream. At a limit, it replaces another one or is closed."""
        stream = Stream(sock, NODE_STALL_S, self._frames)
        served = ServedStream(stream, client, handshake, self._pacer, self._report)
        slab = self._slab if may_map else -1
        thread = Thread(target=served.run, args=[slab], name="pinfold-stream", daemon=True)
        if self._try_make_space(client):
            with suppress(RuntimeError):  # no thread is available
                thread.start()
                self._threads[served] = thread
                return
        self._counts["refused"] += 1
        stream.close()

    def _try_make_space(self, client: Peer) -> bool:
        streams = [each for each in self._threads if each.is_direct_writer or not each.is_closing]
        own = [each for each in streams if each.client == client]
        if len(own) >= CLIENT_STREAMS_MAX:
            candidates = [each for each in own if each.is_idle]
        elif len(streams) >= self._wire.limits.streams_max:
            idle = [each for each in streams if each.is_idle]
            candidates = idle or _list_streams_above_share(streams, client)
        else:
            return True
        if candidates:
            self._close_stream(min(candidates, key=attrgetter("stream.active_s")))
        return bool(candidates)

    def close_revoked(self, is_admitted: Callable[[str], object]) -> None:
        for served in self._threads:
            if not is_admitted(served.client):
                self._close_stream(served)
                if served.round:
                    for copy in served.round.guarded:
                        self._step_machine(AbortWrite(served.client, NO_REPLY, copy))

    def _close_stream(self, served: ServedStream) -> None:
        """Start closing a stream. That of a direct writer stays open until the writer is done."""
        # Set the flag before waking the thread, which would otherwise wait for another order.
        served.is_closing = True
        served.orders.put(None)
        # An abort ends the thread and so the guards, but cannot stop a direct writer (USE-1).
        if not served.is_direct_writer:
            served.stream.abort()

    def close_streams(self) -> None:
        """Close all streams, because the node is stopping."""
        self._pool.close()
        for served, thread in self._threads.items():
            self._close_stream(served)
            served.stream.abort()
            # Join before closing the socket and the slab. The thread uses their descriptors, which
            # other files could get once they are closed.
            thread.join()
            served.stream.close()
        if self._slab >= 0:
            os.close(self._slab)

    def _report(self, served: ServedStream, event: Report) -> None:
        # Append before waking, or the loop could find no report and sleep again.
        self._reports.append((served, event))
        if type(event) is not Outgoing or served.reads or event.buffered_bytes:
            self._wire.wake()

    def _step_machine(self, event: Any) -> None:
        self._has_stepped = True
        self.step(event)

    def prepare_to_wait(self, timeout_ms: int) -> int:
        """Return how long the loop may wait for messages, at most `timeout_ms`."""
        self._advance_writers()  # the last iteration may have reserved their slots
        self._fetches.advance()
        if self._pool.jobs:
            timeout_ms = min(timeout_ms, CHECK_MS)
        if self._has_stepped or self._flow.has_paused_bulk:
            return 0
        return min(timeout_ms, RETRY_MS) if self._flow.waiting_writes else timeout_ms

    def merge_messages(self, received: list[tuple[Peer, Any]]) -> list[tuple[Peer, Any]]:
        """Return the transport's messages that need not wait, and those of the streams."""
        while self._reports:
            self._on_report(*self._reports.popleft())
        if monotonic_ms() >= self._pool.next_check_ms:
            self._pool.check()
        fetched = self._fetches.take_responses()
        # Start new rounds before filtering the messages. Otherwise one could pass the filter,
        # and then be refused because of a guard that was taken after it.
        self._advance_writers()
        messages = []
        for source, message in received:
            self._pool.on_message(source)
            if isinstance(message, Write | EndWrite) and self._try_hold(source, message):
                continue
            if type(message) is Blocks and self._fetches.is_being_written(message):
                continue
            messages.append((source, message))
        inbox = self._inbox
        self._inbox = []
        self._has_stepped = False
        return messages + inbox + fetched

    def _try_hold(self, client: Peer, request: Write | EndWrite) -> bool:
        """Delay a message that a stream's guard would make fail."""
        current = self._end_superseded_round(client, request)
        if current is None or len(current.held) >= BATCH_REQUESTS_MAX:
            return False
        writes = [each for each in current.held.values() if isinstance(each, Write)]
        held_bytes = sum([len(block) for each in writes for block in each.data])
        if held_bytes > sum(current.guarded.values()):
            return False
        current.held[request.token] = request
        return True

    def _end_superseded_round(self, client: Peer, request: Write | EndWrite) -> Round | None:
        """Return the client's round on a request's copy. End it if the client has given it up.

        The node may never learn that from a broken stream itself.
        """
        for served in self._writers:
            current = served.round
            if served.client == client and current and request.copy in current.guarded:
                is_resent = any(write.token == request.token for write in current.writes)
                if (is_resent or isinstance(request, EndWrite)) and not served.is_closing:
                    self._close_stream(served)
                return current
        return None

    def try_send(self, target: str, message: object) -> bool:
        """Take a message of the state machine, unless it belongs on the transport."""
        if type(message) is Read:
            return self._fetches.try_queue(Peer(target), message)
        if not isinstance(message, Blocks | NodeRefused | Guarded | WriteAborted):
            return False
        if isinstance(message, Blocks | NodeRefused) and self._try_reply(target, message):
            return True
        return message.token.startswith(NO_REPLY)

    def _try_reply(self, client: str, answer: Blocks | NodeRefused) -> bool:
        target = self._reply_targets.get((client, answer.token))
        if isinstance(answer, Blocks):
            is_lent = bool(answer.data) and type(answer.data[0]) is LentBlock
            if target is None or target.blocks != answer.blocks:
                return is_lent  # its stream has ended, and a message cannot hold a loan
            if not is_lent:
                target.outgoing.buffered_bytes = sum(answer.sizes)
                self._count_buffers(target.served, target.outgoing.buffered_bytes)
            elif self._dram and self._may_send_by_reference(target.served, answer):
                target.outgoing.file = MappedFile(self._slab, self._dram.memory)
        elif target is None:
            return False
        del self._reply_targets[client, answer.token]
        # Give the order last: the thread may take it at once, and reads the answer and
        # `buffered_bytes`.
        target.outgoing.answer = answer
        target.served.orders.put(target.outgoing)
        return True

    def _may_send_by_reference(self, served: ServedStream, answer: Blocks) -> bool:
        """Return whether it is harmless if a reader of lent blocks gets their slots' next owner.

        The reader must detect that, for which CRC-32 is too short, and be entitled to those bytes.
        Its role is looked up for each read, because it can change while a stream is open.
        """
        return (
            served.is_plain_tcp
            and answer.tier is Tier.DRAM
            and answer.checksum == "xxh3"
            and self._wire.is_entitled_to_memory(served.client)
        )

    def _count_buffers(self, served: ServedStream, change: int) -> None:
        served.buffered_bytes += change
        self._flow.streamed_bytes += Counter({served.client: change})

    def _on_report(self, served: ServedStream, event: Report) -> None:
        if isinstance(event, Ended):
            self._on_stream_ended(served, event.error)
        elif isinstance(event, Round):
            self._on_round_received(served, event)
        elif isinstance(event, Outgoing):
            sent = sum(event.answer.sizes) if isinstance(event.answer, Blocks) else 0
            self._counts["sent_bytes"] += sent
            self._wire.counters.bytes_sent += sent
            served.window_bytes -= event.size
            self._count_buffers(served, -event.buffered_bytes)
        elif isinstance(event, BadFrame):
            self._refuse_round(served, event)
        else:
            self._on_batch(served, event)
        while served.reads and served.window_bytes < CLIENT_BUFFER_BYTES and not served.is_closing:
            self._start_read(served)

    def _on_batch(self, served: ServedStream, batch: Batch) -> None:
        served.batch_bytes = served.stream.message_bytes
        if served.batch_bytes > SMALL_BYTES:
            busy = [each for each in self._threads if not (each.is_idle or each.is_closing)]
            if sum([each.batch_bytes for each in busy]) > LARGE_BATCHES_BYTES_MAX:
                self._wire.report_problem(served.client, Oversize("too many large batches at once"))
                self._close_stream(served)
                return
        served.reads += enumerate(batch.reads)
        served.writes += batch.writes
        if batch.writes:
            self._writers[served] = None
            served.began_ms = monotonic_ms()
        batch.writes = ()  # or the thread would keep their buffers until the batch ends

    def _refuse_round(self, served: ServedStream, error: BadFrame) -> None:
        assert served.round is not None
        self._wire.report_problem(served.client, error)
        name = self._machine.config.name
        refusal = Refusal("Corrupt", str(error))
        for write in served.round.writes:
            self._wire.send(served.client, NodeRefused(name, write.token, write.copy, refusal))
        served.writes.clear()
        self._end_round(served)

    def _on_stream_ended(self, served: ServedStream, error: Exception | None) -> None:
        if isinstance(error, PeerError):
            self._wire.report_problem(served.client, error)
        elif error is not None:
            raise error
        # The guards end here and not in `_close_stream`, when the thread could still be writing.
        self._end_round(served)
        served.is_closing = True
        served.stream.close()
        del self._threads[served]
        self._writers.pop(served, None)
        self._count_buffers(served, -served.buffered_bytes)
        for (client, token), target in list(self._reply_targets.items()):
            if target.served is served:
                del self._reply_targets[client, token]
                self._flow.cancel_read(served.client, token)
                self.on_read_orphaned(served.client, token)

    def _find_rank(self, request: Read | Write) -> int | None:
        isolation = self._flow.isolation
        if not (isolation and any(each.priority for each in isolation.tenant_limits.values())):
            return None
        return PRIORITIES.index(isolation.limits_for_request(request).priority or "normal")

    def _start_read(self, served: ServedStream) -> None:
        """Pass on the next read, joined with those that continue it in the same slots."""
        first, read = served.reads.popleft()
        count = 1
        flow = self._flow
        size = flow.sum_block_bytes(read.copy, read.blocks)
        if read.blocks and flow.is_sent_from_slots(read) and not flow.is_limited(read):
            total = len(self._machine.state.copies[read.copy].spec.sizes)
            last = min(total, read.blocks[0] + self._machine.config.request_blocks_max)
            while served.reads and size < CLIENT_BUFFER_BYTES:
                other = served.reads[0][1]
                start = read.blocks[0]
                blocks = read.blocks + other.blocks
                expected = tuple(range(max(0, start), min(last, start + len(blocks))))
                if (other.copy, blocks) != (read.copy, expected):
                    break
                served.reads.popleft()
                read.blocks = blocks
                count += 1
                size += flow.sum_block_bytes(read.copy, other.blocks)
        read.client = served.client
        outgoing = Outgoing(first, count, size, self._find_rank(read))
        if earlier := self._reply_targets.get((served.client, read.token)):
            self._close_stream(earlier.served)  # it would never get its response
        self._reply_targets[served.client, read.token] = ReplyTarget(served, outgoing, read.blocks)
        served.window_bytes += size
        self._inbox.append((served.client, read))

    def _advance_writers(self) -> None:
        self._flow.waiting_writes = {}
        for served in list(self._writers):
            if served.round is not None:
                if self._slots and self._slots.has_failed(served.round):
                    # Keep the guards of a failed write until its writer has stopped (USE-1).
                    if not (served.round.ranges or served.is_closing):
                        self._close_stream(served)
            elif served.is_closing or not served.writes:
                del self._writers[served]
            elif (current := self._plan_round(served)).writes:
                current.rank = self._find_rank(current.writes[0])
                served.round, self._writers[served] = current, self._writers.pop(served)
                served.orders.put(current)
            else:
                self._flow.waiting_writes[served.client] = served.writes[0].write.token

    def _plan_round(self, served: ServedStream) -> Round:
        """Take the next writes that can be received now: all into slots, or all into buffers."""
        current = Round()
        slots = self._slots
        while served.writes and not self._flow.must_yield(served.writes[0].write):
            item = served.writes[0]
            item.write.client = served.client
            copy = slots and slots.find_reserved_copy(served.client, item)
            if current.writes and bool(copy) != bool(current.guarded):
                break
            if slots and copy:
                if not slots.try_guard(current, served.client, copy):
                    self._end_superseded_round(served.client, item.write)
                    break
                self._flow.count_write(item.write, item.sizes)
            elif not self._try_add_buffers(served, current, item):
                break
            current.writes.append(served.writes.popleft().write)
        if slots and current.guarded:
            # Expose the slots only under their guards, or they could be freed during the write.
            slots.expose(current, has_slab=served.has_slab)
        return current

    def _try_add_buffers(self, served: ServedStream, current: Round, item: StreamWrite) -> bool:
        if sum(map(len, current.views)) >= ROUND_BUFFER_BYTES:
            return False
        waited_ms = monotonic_ms() - served.began_ms
        if buffers := self._flow.choose_buffers(served.client, item.write, item.sizes, waited_ms):
            item.write.data = buffers.data
            current.views += buffers.views
        return buffers is not None

    def _end_round(self, served: ServedStream) -> None:
        if served.round and self._slots:
            self._slots.release(served.round)
            self._inbox += [(served.client, each) for each in served.round.held.values()]
        served.round = None

    def _on_round_received(self, served: ServedStream, current: Round) -> None:
        # Mark the blocks before the round ends, which may free a copy that has failed meanwhile.
        if self._slots and current.guarded:
            for write in current.writes:
                self._slots.mark_written(write.copy, write.blocks)
        size = sum(map(len, current.views))
        self._counts["direct_bytes" if current.ranges else "received_bytes"] += size
        self._wire.counters.bytes_received += 0 if current.ranges else size
        join = self._join_writes if current.guarded else list
        for _, writes in groupby(current.writes, attrgetter("copy")):
            self._inbox += [(served.client, write) for write in join(list(writes))]
        # End the round after queuing its writes, or a held `EndWrite` would overtake them.
        self._end_round(served)
        # `_close_stream` has left a direct writer's stream open until now.
        if served.is_closing:
            served.stream.abort()

    def _join_writes(self, writes: list[Write]) -> list[Write]:
        """Join the writes of a whole group, because the response to the last answers them all."""
        last = writes[-1]
        blocks = tuple(chain.from_iterable([each.blocks for each in writes]))
        is_whole = last.manifest and blocks == tuple(range(len(blocks)))
        if (
            len(writes) == 1
            or not is_whole
            or len(blocks) > self._machine.config.request_blocks_max
        ):
            return writes
        checksums = tuple(chain.from_iterable([each.checksums for each in writes]))
        data = type(last.data)([None] * len(blocks))
        return [evolve(last, blocks=blocks, checksums=checksums, data=data)]


def _list_streams_above_share(streams: list[ServedStream], client: Peer) -> list[ServedStream]:
    """Return the closable streams of an access key with over twice as many as `client`'s."""
    owners = {each: public_key_of(each.client) or each.client for each in streams}
    counts = Counter(owners.values())
    ((largest, count),) = counts.most_common(1)
    if count <= 2 * (counts[public_key_of(client) or client] + 1):
        return []
    return [each for each in streams if owners[each] == largest and not each.is_direct_writer]
