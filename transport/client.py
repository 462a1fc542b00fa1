"""The transport of a client, which sends and receives large payloads in the caller's buffers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from pinfold.core.events import PeerReturned
from pinfold.core.ids import CopyId, Peer
from pinfold.core.requests import Blocks, Read, Write
from pinfold.transport.base import LIMITS, Limits, MisuseError, Oversize, is_endpoint
from pinfold.transport.codec import Block, encode_message, flatten_buffers
from pinfold.transport.dialer import Dialer
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import RUN_READS_MAX, ReadRun, WriteRun
from pinfold.transport.keys import KeyPair
from pinfold.transport.links import Link, LinkState
from pinfold.transport.runs import RUN_WRITES_MAX, WriteBatchSender
from pinfold.transport.sockets import Dealer

ReadSink = Callable[[str, Blocks, int, Sequence[int]], memoryview | None]
"""A callback that returns the memory for one frame of a response, or None for the transport's own.

Its arguments are the node, the response without its data, the position of the frame's first block
in the response, and the frame's block sizes.
"""


class ClientWire(Dialer):
    """A client's transport. It does not listen: responses arrive on its outgoing connections.

    `identity` is the client's peer name. With a `key`, the name ends in the public key
    (`KeyPair.make_peer_name`). `poll` also returns `PeerReturned` when an unreachable server
    becomes reachable again.
    """

    def __init__(
        self,
        identity: str,
        *,
        store_id: str = "",
        limits: Limits = LIMITS,
        key: KeyPair | None = None,
    ) -> None:
        if not identity or is_endpoint(identity):
            raise MisuseError(f"{identity!r} is not a valid client identity")
        super().__init__(identity, store_id, limits, key)
        self._has_fixed_store = bool(store_id)
        self._borrowed_writes: dict[str, dict[str, tuple[Write, list[Block]]]] = {}
        """Zero-copy writes that wait to be sent in the next batch, by node and request token."""
        self._senders: dict[str, WriteBatchSender] = {}
        self._queued_reads: dict[str, list[Read]] = {}
        self._read_sink: ReadSink | None = None
        self._filling_tokens: dict[str, str] = {}
        """For each node, the token of the last response that got a buffer from the sink."""

    def leave_cluster(self) -> bool:
        """Drop all connections and unsent messages, so that the client can join another cluster.

        The transport then takes its metadata store ID from the next server that it connects to.
        Return False, and change nothing, if the ID was set in the constructor.
        """
        if not self._has_fixed_store:
            self._borrowed_writes.clear()
            self._queued_reads.clear()
            for endpoint in list(self._links):
                self.disconnect(endpoint)
            self.store_id = ""
        return not self._has_fixed_store

    def send(self, target: str, message: Any) -> None:
        """Queue a message. The unverified reads for one node travel as one `ReadRun`.

        Other messages may overtake those reads.
        """
        if (
            type(message) is Read
            and message.unverified
            # Any other read may not be serializable, which must raise here.
            and type(message.copy) is CopyId
            and all(type(n) is int and 0 <= n < 2**63 for n in (*message.copy, *message.blocks))
        ):
            self._queued_reads.setdefault(target, []).append(message)
        else:
            super().send(target, message)

    def _send_queued_reads(self) -> None:
        queued, self._queued_reads = self._queued_reads, {}
        for target, reads in queued.items():
            link = self._links[target][0] if target in self._links else None
            if not (link and link.state is LinkState.UP and link.accepts_read_runs):
                for read in reads:
                    super().send(target, read)
                continue
            items = [(read.token, read.copy, read.blocks) for read in reads]
            for first in range(0, len(items), RUN_READS_MAX):
                super().send(target, ReadRun(tuple(items[first : first + RUN_READS_MAX])))

    def send_zero_copy_write(self, target: str, write: Write) -> None:
        """Send a write without copying it.

        The transport may read the payload until a call of `reclaim_write_buffers`.

        Other messages may overtake the write.
        """
        self._check_open_and_in_owner_thread()
        link = (self._links.get(target) or self._open_link(Peer(target)))[0]
        blocks = flatten_buffers(write.data)
        if (
            link is None
            or not self.limits.parcel_bytes < sum(map(len, blocks)) <= self.limits.frame_bytes_max
        ):
            self.send(target, write)
        elif target not in self._senders or not self._senders[target].is_sending_write(write.token):
            self._borrowed_writes.setdefault(target, {})[write.token] = write, blocks

    def reclaim_write_buffers(self, target: str, token: str) -> None:
        """Stop reading the caller's buffers for a write that was passed to `send_zero_copy_write`.

        A write that has not started is dropped. The remainder of a partly sent write is copied.
        """
        self._borrowed_writes.get(target, {}).pop(token, None)
        if target in self._senders:
            self._senders[target].stop_using_caller_buffers(token)

    def set_read_sink(self, sink: ReadSink) -> None:
        """Receive blocks into the buffers that `sink` chooses, until `reclaim_read_buffer`."""
        self._read_sink = sink

    def reclaim_read_buffer(self, node: str, token: str) -> None:
        """Stop writing to the sink's buffer for a response. An incomplete one gets wrong data."""
        if self._filling_tokens.get(node) == token:
            del self._filling_tokens[node]
            pipe = self._links[node][0].direct
            assert pipe is not None
            pipe.stop_filling_chosen_buffer()

    def _choose_frame_buffer(self, node: str, header: bytes, size: int) -> memoryview | None:
        expected = self._assembler.find_expected_frame(node, header, size)
        if self._read_sink is None or expected is None or type(expected[0]) is not Blocks:
            return None
        buffer = self._read_sink(node, *expected)
        if buffer is not None:
            self._filling_tokens[node] = expected[0].token
        return buffer

    def _switch_to_unix_or_tcp_socket(self, link: Link, dealer: Dealer, name: str) -> None:
        super()._switch_to_unix_or_tcp_socket(link, dealer, name)
        if link.direct is not None:
            link.direct.choose_buffer = partial(self._choose_frame_buffer, link.endpoint)

    def _flush_outboxes(self) -> bool:
        if self._queued_reads:
            self._send_queued_reads()
        super()._flush_outboxes()
        for target, writes in list(self._borrowed_writes.items()):
            link = self._links[target][0] if target in self._links else None
            if (
                link is None
                or not link.is_usable
                or (link.state is LinkState.UP and link.direct is None)
            ):
                for write, _ in writes.values():
                    self.send(target, write)
                writes.clear()
            while (
                writes and link is not None and (pipe := self._find_idle_unix_or_tcp_socket(link))
            ):
                self._send_write_batch(
                    link,
                    pipe,
                    [writes.pop(token) for token in list(islice(writes, RUN_WRITES_MAX))],
                )
            if not writes:
                del self._borrowed_writes[target]
        return False

    def _find_idle_unix_or_tcp_socket(self, link: Link) -> Pipe | None:
        pipe = link.direct
        return (
            pipe
            if pipe
            and link.state is LinkState.UP
            and not (pipe.is_full or pipe.is_closed or link.outbox.messages)
            else None
        )

    def _send_write_batch(
        self, link: Link, pipe: Pipe, writes: list[tuple[Write, list[Block]]]
    ) -> None:
        def encode_header(run: WriteRun) -> bytes:
            return bytes(encode_message(run, self.name, store=self.store_id, limits=self.limits)[0])

        sender = self._senders.setdefault(link.endpoint, WriteBatchSender(pipe))
        # Share this client's memory only with a node that has shared its own memory, which proves
        # that both run as the same user.
        try:
            self.counters.bytes_sent += sender.send(
                writes, encode_header, share=link.endpoint in self.shared
            )
            self.counters.accepted += len(writes)
        except (MisuseError, Oversize) as error:
            self._record_problem(link.endpoint, type(error).__name__, str(error))
        self._flush_link(*self._links[link.endpoint])

    def _run_timers(self, now_ms: int) -> None:
        super()._run_timers(now_ms)
        for target, sender in self._senders.items():
            if sender.has_peer_mapped_freed_shared_memory() and self._find_idle_unix_or_tcp_socket(
                link := self._links[target][0]
            ):
                # Send an empty batch of writes, whose header makes the node unmap the shared memory
                # regions that this client has freed.
                self._send_write_batch(link, sender.pipe, [])

    def _close_direct_socket(self, link: Link) -> None:
        self._senders.pop(link.endpoint, None)
        self._filling_tokens.pop(link.endpoint, None)
        super()._close_direct_socket(link)

    def _report_reconnected(self, endpoint: Peer) -> None:
        self._inbox.append((endpoint, PeerReturned(endpoint)))
