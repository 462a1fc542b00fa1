"""Carries the reads and writes of a client's state machine on streams, where a node offers them.

The state machine decides what is sent, resent and given up, exactly as for messages. The requests
of one caller to one node form a job. It runs in the caller's thread if that is waiting and free,
and otherwise in a worker thread. Everything in this module runs in the loop's thread.
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from concurrent.futures import ThreadPoolExecutor
from itertools import takewhile
from time import monotonic
from typing import Any, Final

from attrs import define, field

from pinfold.core.client import Client
from pinfold.core.client.calls import CallId, StreamReport
from pinfold.core.client.state import Exchange
from pinfold.core.errors import PeerError, Refusal
from pinfold.core.events import PeerUnreachable
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, Peer
from pinfold.core.requests import Blocks, Read, Write
from pinfold.loops.callers import Caller
from pinfold.loops.reads import ReadAttempts
from pinfold.loops.streams.jobs import StreamJob, Transfer
from pinfold.transport.base import PolledWire
from pinfold.transport.channel import KEY_BYTES_MAX, BadFrame
from pinfold.transport.codec import flatten_buffers
from pinfold.transport.direct import is_host_unresponsive
from pinfold.transport.interface import StreamSource
from pinfold.transport.streams import BATCH_REQUESTS_MAX, Stream, StreamAddress

JOBS_PER_NODE_MAX: Final = 16
WORKERS_MAX: Final = 256
MAINTENANCE_S: Final = 0.05
RETRY_S_MAX: Final = 60
"""The longest time for which a node gets messages, after its streams could not be opened."""
LOG: Final = logging.getLogger(__name__)
NO_STREAMS: Final = (
    "pinfold: no stream to %s (%s), so transfers are slower: check that the firewall allows the "
    "node's ephemeral port"
)


@define(eq=False)
class _NodeStreams:
    address: StreamAddress
    idle: list[Stream] = field(factory=list)
    retry_s: float = 0
    pause_s: int = 1

    def take_idle_stream(self) -> Stream | None:
        while self.idle:
            stream = self.idle.pop()
            if not stream.has_input() and stream.encrypted_bytes < KEY_BYTES_MAX:
                return stream
            stream.close()
        return None

    def close_idle_streams(self) -> None:
        while self.idle:
            self.idle.pop().close()


class ClientStreams:
    """The streams of one client loop.

    `fail` ends the calls that wait for a request.
    """

    def __init__(
        self,
        machine: Client,
        wire: PolledWire,
        source: StreamSource,
        fail: Callable[[Any, Refusal], None],
    ) -> None:
        self._machine = machine
        self._wire = wire
        self._source = source
        self._fail = fail
        self._transfers: dict[str, Transfer] = {}
        self._queued: list[Transfer] = []
        self._jobs: dict[StreamJob, list[str]] = {}
        """The unfinished jobs, with the tokens of their transfers."""
        self._in_callers: set[StreamJob] = set()
        self._nodes: dict[Peer, _NodeStreams] = {}
        self._attempts = ReadAttempts()
        self._workers = ThreadPoolExecutor(WORKERS_MAX, "pinfold-stream")
        self._maintenance_s = 0.0

    def send(self, exchange: Exchange, message: Read | Write, caller: Caller | None) -> None:
        """Queue a request for `start_jobs`. A resend of one that is under way has no effect."""
        if exchange.token in self._transfers:
            return
        attempt = None
        size = 0
        record = self._machine.state.calls[exchange.owner]
        if isinstance(message, Write):
            message = evolve(message, data=tuple(flatten_buffers(message.data)))
            size = sum(map(len, message.data))
        elif route := record.route:  # a read in an `AskNode` has none, and is sent as a message
            attempt = self._attempts.start_or_continue(self._machine.state, record)
            size = route.size_bytes * len(message.blocks) // max(1, route.blocks)
        if 0 < size <= self._source.limits.frame_bytes_max and _is_serializable(message):
            transfer = self._transfers[exchange.token] = Transfer(
                exchange.token, exchange.target, exchange.owner, message, size, caller, attempt
            )
            self._queued.append(transfer)
        else:
            self._wire.send(exchange.target, message)  # which reports what is wrong with it

    def start_jobs(self) -> None:
        lanes = defaultdict[tuple[Peer, Caller | None], list[Transfer]](list)
        for transfer in self._queued:
            lanes[transfer.node, transfer.caller].append(transfer)
        self._queued = []
        for (name, caller), transfers in lanes.items():
            callers = [job.caller for job in self._jobs if job.node == name]
            is_small = sum([each.size for each in transfers]) <= self._source.limits.parcel_bytes
            if caller in callers or (not is_small and self._source.is_connecting(name)):
                self._queued += transfers
            elif is_small or (node := self._find_node(name)) is None or monotonic() < node.retry_s:
                self._send_as_messages(transfers)
            elif len(callers) >= JOBS_PER_NODE_MAX:
                self._queued += transfers
            else:
                self._queued += transfers[self._start_job(node, transfers) :]

    def _send_as_messages(self, transfers: list[Transfer]) -> None:
        for transfer in transfers:
            del self._transfers[transfer.token]
            self._wire.send(transfer.node, transfer.message)

    def _find_node(self, name: Peer) -> _NodeStreams | None:
        """Return a node's streams, or None if it offers none. Each handshake starts afresh."""
        address = self._source.find_stream_address(name)
        node = self._nodes.get(name)
        if node is not None and node.address is not address:
            self._nodes.pop(name).close_idle_streams()
        if address is not None and name not in self._nodes:
            self._nodes[name] = _NodeStreams(address)
        return self._nodes.get(name)

    def _start_job(self, node: _NodeStreams, queued: list[Transfer]) -> int:
        """Start a job for the first transfers, and return their number."""
        kind = type(queued[0].message)
        batch = [*takewhile(lambda each: type(each.message) is kind, queued[:BATCH_REQUESTS_MAX])]
        job = StreamJob(batch, node.address, node.take_idle_stream(), self._wire.wake)
        self._jobs[job] = [transfer.token for transfer in batch]
        for transfer in batch:
            transfer.job = job
        # A caller does not connect, because that cannot be interrupted at its deadline.
        if job.is_open and job.caller and job.caller.is_waiting and not job.caller.is_busy:
            job.caller.is_busy = True
            self._in_callers.add(job)
            job.caller.jobs.put(job)
            return len(batch)
        try:
            self._workers.submit(job.run)
        except RuntimeError:  # no thread is available, or the interpreter is exiting
            job.cancel()
            job.is_finished, node.retry_s = True, monotonic() + node.pause_s
            self._wire.wake()
        return len(batch)

    def take_events(self) -> list[Any]:
        """Return the responses and reports for the state machine."""
        events = self._run_maintenance() if monotonic() >= self._maintenance_s else []
        for job in list(self._jobs):
            # An interrupted caller may never take its job.
            is_left = job in self._in_callers and job.caller and not job.caller.is_waiting
            is_finished = job.is_finished or is_left
            answered = job.answered[:]
            del job.answered[: len(answered)]
            for transfer in answered:
                if self._transfers.pop(transfer.token, None) and transfer.answer:
                    events.append(transfer.answer)
            if is_finished:
                events += self._finish_job(job)
        return events

    def _finish_job(self, job: StreamJob) -> list[Any]:
        transfers = map(self._transfers.get, self._jobs.pop(job))
        unanswered = [each for each in transfers if each and each.job is job]
        job.transfers, node = [], self._find_node(job.node)
        if job in self._in_callers and job.caller:
            self._in_callers.remove(job)
            job.caller.is_busy = False
        if job.stream is not None:
            if node and node.address is job.address and job.is_complete and not job.is_aborted:
                node.idle.append(job.stream)
            else:
                job.stream.close()
        if job.error is not None and not isinstance(job.error, OSError | PeerError):
            raise job.error
        if job.is_cancelled or not job.is_open or not (job.is_complete or job.error):
            for transfer in unanswered:
                transfer.job = None
            self._queued[:0] = unanswered
            if node and job.error and not job.is_cancelled and monotonic() >= node.retry_s:
                node.retry_s = monotonic() + node.pause_s
                node.pause_s = min(2 * node.pause_s, RETRY_S_MAX)
                if node.pause_s == 4:  # the first failure is usually the node's exit
                    LOG.warning(NO_STREAMS, job.node, job.error)
                return [StreamReport(job.node, is_open=False)]
            return []
        for transfer in unanswered:
            self._transfers.pop(transfer.token, None)
            if isinstance(job.error, BadFrame):
                self._fail(transfer, Refusal("Corrupt", f"{job.error}, from {job.node}"))
        if job.error is not None:
            return [PeerUnreachable(job.node)]
        if node is None or monotonic() < node.retry_s or job.node in self._machine.state.streamed:
            return []
        node.pause_s = 1
        return [StreamReport(job.node)]

    def _run_maintenance(self) -> list[Any]:
        """Report the progress of long jobs, and the nodes whose streams have ended."""
        now = monotonic()
        state = self._machine.state
        self._maintenance_s = now + MAINTENANCE_S
        for name in list(self._nodes):
            self._find_node(name)
        events = [StreamReport(each, False) for each in state.streamed if each not in self._nodes]
        recent_s = now - self._machine.config.node_attempt_ms / 4_000
        for job, tokens in self._jobs.items():
            if job.stream is None or not job.is_open or job.is_finished:
                continue
            if job.stream.active_s >= recent_s:
                queued = [each.token for each in self._queued if each.node == job.node]
                events.append(
                    StreamReport(job.node, job.node in state.streamed, (*tokens, *queued))
                )
            elif is_host_unresponsive(job.stream.socket):
                job.cancel()
                if job.node in self._nodes:
                    self._nodes[job.node].close_idle_streams()
        return events

    def accept_message(self, node: Peer, response: Blocks) -> bool:
        """Put the blocks of an awaited message into the caller's buffers, and verify them.

        Return False if the message counts as lost, which the first damaged one does.
        """
        exchange = self._machine.state.exchanges.get(response.token)
        record = self._machine.state.calls.get(exchange.owner) if exchange else None
        attempt = record and self._attempts.find(record)
        if not (exchange and attempt and response.data) or response.token in self._transfers:
            return True
        requested = exchange.target, attempt.copy, getattr(exchange.message, "blocks", None)
        if requested != (node, response.copy, response.blocks):
            return True  # the state machine rejects it
        attempt.move_to_targets(response)
        return attempt.verify(response) or exchange.timer.attempts > 1

    def stop_abandoned_transfers(self) -> None:
        """Stop the transfers that the state machine no longer waits for (LENT-1)."""
        if abandoned := self._transfers.keys() - self._machine.state.exchanges.keys():
            self._stop_transfers(abandoned)

    def stop_calls(self, calls: Collection[CallId]) -> None:
        """Stop the transfers of calls that end without the state machine."""
        records = self._machine.state.calls
        owners = {*calls, *[records[call].carrier for call in calls if call in records]}
        owners.update([call for call, record in records.items() if record.origin in calls])
        self._stop_transfers([t.token for t in self._transfers.values() if t.call in owners])
        for call in calls:
            self.end_call(call, None)

    def _stop_transfers(self, tokens: Iterable[str]) -> None:
        for token in tokens:
            if job := self._transfers.pop(token).job:
                job.cancel()
        self._queued = [each for each in self._queued if each.token in self._transfers]

    def end_call(self, call: CallId, result: Any) -> None:
        """Forget a call, and mark its result if it is verified."""
        self._attempts.end_call(call, result)

    def close(self) -> None:
        for job in self._jobs:
            job.cancel()
        self._workers.shutdown()
        for job in self._jobs:
            if job.stream is not None:
                job.stream.abort()
                job.stream.close()
        for node in self._nodes.values():
            node.close_idle_streams()
        self._jobs = {}
        self._transfers = {}
        self._queued = []
        self._attempts = ReadAttempts()


def _is_serializable(request: Read | Write) -> bool:
    if type(request.copy) is not CopyId:
        return False
    numbers = *request.copy, *request.blocks, *getattr(request, "checksums", ())
    return set(map(type, numbers)) == {int} and min(numbers) >= 0 and max(numbers) < 2**63
