"""The transport of a server, which also receives batches of writes and provides flow control."""

from __future__ import annotations

import os
from functools import cached_property, partial
from hmac import compare_digest

from pinfold.core.errors import PeerError
from pinfold.core.ids import Peer
from pinfold.core.requests import Read
from pinfold.transport.base import BadBytes
from pinfold.transport.channel import find_cipher
from pinfold.transport.direct import Pipe
from pinfold.transport.envelope import Envelope, StreamOffer, WriteRun
from pinfold.transport.interface import StreamAcceptor
from pinfold.transport.listener import Listener
from pinfold.transport.polled import monotonic_ms
from pinfold.transport.queues import InboundLink
from pinfold.transport.reactor import ConnectionKey
from pinfold.transport.released import Sink, WriteBatchReceiver, allocate_new_buffer_per_block
from pinfold.transport.streams import NONCE_BYTES, TICKET_BYTES, Challenge

STALL_MS = 2_000
"""A client that stalls mid-write for this long is disconnected if others are waiting for a
buffer.
"""


class ServerWire(Listener):
    """A `Listener`, with the same arguments, that also receives batches of writes.

    `poll` returns their items as individual messages, so each is authorized and limited as usual.
    """

    sink: Sink | None = None
    _streams: StreamAcceptor | None = None
    wakes_on_send = False
    """Whether `poll` also returns after responses were sent, so that the loop can produce more."""

    @cached_property
    def _write_receivers_by_pipe(self) -> dict[Pipe, WriteBatchReceiver]:
        return {}

    @cached_property
    def _paused_pipes(self) -> dict[Pipe, InboundLink]:
        return {}

    @cached_property
    def _clients_with_write_in_progress(self) -> dict[str, InboundLink]:
        return {}

    def offer_streams(self, streams: StreamAcceptor) -> None:
        """Offer streams to clients, and pass those that they open to `streams`."""
        self._streams = streams
        if self._is_encrypted and find_cipher() and self._tcp_listener is None:
            self._listen_on_free_port()

    def report_problem(self, peer: str, error: PeerError) -> None:
        self._record_problem(peer, type(error).__name__, str(error))

    def _make_stream_offer(self, inbound: InboundLink) -> StreamOffer | None:
        if self._streams is not None and inbound.streams is None:
            secrets = os.urandom(TICKET_BYTES), os.urandom(32)
            inbound.streams = StreamOffer(
                *secrets, self._direct_port, self._is_encrypted, os.urandom(TICKET_BYTES)
            )
        return inbound.streams

    def _try_accept_stream(self, pipe: Pipe, greeting: bytes) -> bool:
        if self._streams is None or len(greeting) != TICKET_BYTES + NONCE_BYTES:
            return False
        ticket = greeting[:TICKET_BYTES]
        for inbound in self._inbound.list_links():
            offer = inbound.streams
            if offer and any(compare_digest(ticket, own) for own in (offer.ticket, offer.ticket_2)):
                try:
                    challenge = Challenge(pipe.socket, offer, greeting)
                except OSError:
                    return False
                # A ticket travels in plain text, so the socket stays unidentified until the proof.
                self._selector.unregister(pipe.fd)
                self._selector.register(pipe.fd, partial(self._on_proof, inbound, pipe, challenge))
                return True
        return False

    def _on_proof(self, inbound: InboundLink, pipe: Pipe, challenge: Challenge) -> None:
        try:
            if not challenge.try_finish():
                return
        except (OSError, BadBytes) as error:
            if isinstance(error, BadBytes):
                self.report_problem(inbound.identity, error)
            self._close_pipe(pipe)
            return
        client = Peer(inbound.identity)
        is_admitted = self._inbound.find_by_routing_id(inbound.routing_id) is inbound
        if self._streams is None or not is_admitted:
            self._close_pipe(pipe)  # its key may have been revoked meanwhile
            return
        del self._unidentified[pipe.fd]
        self._selector.unregister(pipe.fd)
        may_map = self._may_map_memory(client, pipe)
        self._streams.accept(pipe.socket, client, challenge.handshake, may_map)

    def _disconnect_revoked_peers(self) -> None:
        super()._disconnect_revoked_peers()
        if self._streams is not None:
            self._streams.close_revoked(self._allowlist.role_of)
            self._has_events = True

    def unsent_bytes(self) -> dict[str, int]:
        """Return the size of the unsent responses of each client."""
        sizes = {
            name: inbound.outbox.bytes + (inbound.direct.unsent if inbound.direct else 0)
            for name, inbound in self._clients_with_write_in_progress.items()
        }
        for name in [name for name, size in sizes.items() if not size]:
            del self._clients_with_write_in_progress[name]
        return sizes

    def get_in_progress_write_token_by_client(self) -> dict[Peer, str]:
        """Return the token of the write that each client is currently sending."""
        return {
            receiver.source: receiver.items[0].write.token
            for receiver in self._write_receivers_by_pipe.values()
            if receiver.items
        }

    def drop_responses(self, client: str) -> None:
        """Drop the queued responses of a client that `unsent_bytes` lists."""
        inbound = self._clients_with_write_in_progress.pop(client)
        self.counters.abandoned += inbound.outbox.clear()
        if inbound.direct is not None:
            self._detach_direct_socket(inbound, inbound.direct)

    def _flush_inbound_link(self, inbound: InboundLink) -> None:
        bytes_before = inbound.outbox.bytes
        super()._flush_inbound_link(inbound)
        if self.sink is not None and (
            inbound.outbox.bytes or (inbound.direct and inbound.direct.unsent)
        ):
            self._clients_with_write_in_progress[inbound.identity] = inbound
        if self.wakes_on_send and (inbound.outbox.bytes < bytes_before or not bytes_before):
            self._has_events = True

    def _screen_message_and_identify_sender(
        self, connection: ConnectionKey, envelope: Envelope
    ) -> Peer | None:
        source = super()._screen_message_and_identify_sender(connection, envelope)
        if type(envelope.message) is Read:
            envelope.message.unverified = False  # only a stream sends from a node's slots
        if source is None or not isinstance(envelope.message, WriteRun):
            return source
        inbound = (
            self._inbound.find_by_routing_id(connection) if isinstance(connection, bytes) else None
        )
        if inbound is None or inbound.direct is None:
            raise BadBytes("a run of writes needs a direct socket")
        pipe = inbound.direct
        if pipe not in self._write_receivers_by_pipe:
            self._write_receivers_by_pipe[pipe] = WriteBatchReceiver(
                pipe, source, self.limits, self._memory
            )
        try:
            self._write_receivers_by_pipe[pipe].begin_write_batch(envelope.message, self._now_ms)
        except PeerError:
            self._detach_direct_socket(inbound, pipe)
            raise
        self.counters.bytes_received += sum(
            [sum(item.sizes) for item in envelope.message.items if not item.shared]
        )
        self._receive_write_batch(inbound, pipe)
        return None

    def _receive_write_batch(self, inbound: InboundLink, pipe: Pipe) -> None:
        receiver = self._write_receivers_by_pipe[pipe]
        self._inbox += [
            (receiver.source, write)
            for write in receiver.receive(
                self.sink or allocate_new_buffer_per_block, monotonic_ms()
            )
        ]
        pipe.is_raw = bool(receiver.items)
        if receiver.is_paused:
            self._paused_pipes[pipe] = inbound
        else:
            self._paused_pipes.pop(pipe, None)
        self._selector.set_paused(pipe.fd, receiver.is_paused)

    def _read_inbound_pipe(self, inbound: InboundLink, pipe: Pipe) -> None:
        if pipe.is_raw:
            self._receive_write_batch(inbound, pipe)
        super()._read_inbound_pipe(inbound, pipe)

    def _flush_outboxes(self) -> bool:
        for pipe, inbound in list(self._paused_pipes.items()):
            remaining = len(self._write_receivers_by_pipe[pipe].items)
            self._read_inbound_pipe(inbound, pipe)
            if (
                pipe in self._paused_pipes
                and len(self._write_receivers_by_pipe[pipe].items) != remaining
            ):
                # This sender has made progress, so move it to the end of the round-robin order.
                self._paused_pipes[pipe] = self._paused_pipes.pop(pipe)
        return super()._flush_outboxes()

    def _run_timers(self, now_ms: int) -> None:
        super()._run_timers(now_ms)
        for pipe, receiver in list(self._write_receivers_by_pipe.items()):
            if receiver.items:
                # Force another read of the socket. If the sender has stalled mid-batch, that read
                # delivers the writes that have already arrived completely.
                self._selector.recheck_socket_before_next_wait(pipe.fd)
                if now_ms - receiver.active_ms >= (
                    STALL_MS if self._paused_pipes else self.limits.assembly_ms
                ):
                    pipe.is_closed = True

    def _close_pipe(self, pipe: Pipe) -> None:
        self.counters.incomplete += pipe.is_raw
        self._write_receivers_by_pipe.pop(pipe, None)
        self._paused_pipes.pop(pipe, None)
        super()._close_pipe(pipe)

    def _close_inbound_connections(self) -> int:
        self.sink = None
        self._write_receivers_by_pipe.clear()
        if self._streams is not None:
            self._streams.close_streams()
            self._streams = None
        return super()._close_inbound_connections()
