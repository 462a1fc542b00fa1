"""Carries a node's fetches from other nodes on streams, if possible straight into their slots.

The state machine decides what is requested, resent and given up, exactly as for messages, and it
verifies the finished copy. Each source gets one job at a time. This runs in the loop's thread.
"""

from __future__ import annotations

from attrs import define, field

from pinfold.core.driver import Wire
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.state import Copy, make_block_mask
from pinfold.core.requests import Blocks, NodeRefused, Payload, Read
from pinfold.loops.node.stream_slots import GuardedSlots
from pinfold.loops.node.stream_threads import Round
from pinfold.loops.reads import ReadAttempt
from pinfold.loops.streams.pool import StreamPool
from pinfold.loops.streams.transfers import Ending, Job, Transfer
from pinfold.transport.base import BATCH_REQUESTS_MAX
from pinfold.transport.interface import StreamSource


@define
class _Request:
    read: Read
    targets: list[memoryview] = field(factory=list)
    """The slots of each block, or nothing if the blocks need buffers."""
    in_place: Payload = ()
    """Tells the tier that the blocks are in `targets`."""


@define
class _Running:
    job: Job
    round: Round
    unanswered: dict[str, _Request]
    """By their tokens on the stream."""


class StreamFetches:
    """The fetches of `machine`. Those that no stream can carry go to `wire`."""

    def __init__(
        self,
        machine: Node,
        wire: Wire,
        source: StreamSource,
        pool: StreamPool,
        slots: GuardedSlots | None,
    ) -> None:
        self._machine = machine
        self._wire = wire
        self._source = source
        self._pool = pool
        self._slots = slots
        self._queued: dict[Peer, dict[str, Read]] = {}
        self._running: dict[Peer, _Running] = {}

    def try_queue(self, node: Peer, read: Read) -> bool:
        if read.token not in self._machine.state.fetch_tokens:
            return False
        # All reads of a fetch have one token, but a stream needs to tell them apart.
        self._queued.setdefault(node, {})[f"{read.token}/{read.blocks[0]}"] = read
        return True

    def is_being_written(self, response: Blocks) -> bool:
        """Return whether a late message has blocks into whose slots a stream still writes.

        Such a message must be dropped, or the copy could change after its verification.
        """
        return any(
            request.targets and not set(request.read.blocks).isdisjoint(response.blocks)
            for running in self._running.values()
            for request in running.unanswered.values()
            if request.read.token == response.token
        )

    def advance(self) -> None:
        """Stop and start jobs. The state machine must have seen all of `take_responses`."""
        for node, running in self._running.items():
            tokens = [each.read.token for each in running.unanswered.values()]
            is_unwanted = tokens and self._machine.state.fetch_tokens.keys().isdisjoint(tokens)
            has_failed = self._slots and self._slots.has_failed(running.round)
            if is_unwanted or has_failed or not self._pool.is_usable(node):
                # The worker may still be writing, so the guards stay until it has finished.
                running.job.abort(Ending.CANCELLED)
        for node in list(self._queued):
            if node in self._running:
                self._overtake_blocked_job(node)
            elif not self._source.is_connecting(node):
                self._start_reads(node, self._queued.pop(node))

    def _overtake_blocked_job(self, node: Peer) -> None:
        """Send the reads of other fetches as messages, because they may be for a faster tier."""
        running = self._running[node]
        if not running.job.is_blocked:
            return
        blocked = {request.read.token for request in running.unanswered.values()}
        for read in self._queued.pop(node).values():
            if read.token in blocked:
                self.try_queue(node, read)
            elif self._find_copy(read):
                self._wire.send(node, read)

    def _find_copy(self, read: Read) -> Copy | None:
        """Return the copy that a read fills, unless it has one of the blocks or has failed."""
        state = self._machine.state
        if (copy_id := state.fetch_tokens.get(read.token)) is None:
            return None
        received = state.copies[copy_id].stored_mask | state.jobs[copy_id].storing_mask
        return None if received & make_block_mask(read.blocks) else state.copies[copy_id]

    def _start_reads(self, node: Peer, reads: dict[str, Read]) -> None:
        transfers: list[Transfer] = []
        claimed: set[tuple[str, int]] = set()
        for token, read in reads.items():
            copy = self._find_copy(read)
            if copy is None:
                continue  # a resend that has been answered since
            # A resend may split the blocks differently. Each must be written only once.
            blocks = {(read.token, block) for block in read.blocks}
            if len(transfers) < BATCH_REQUESTS_MAX and claimed.isdisjoint(blocks):
                claimed |= blocks
                size = sum([copy.spec.sizes[block] for block in read.blocks])
                transfers.append(Transfer(token, node, evolve(read, token=token), size, None))
            else:
                self.try_queue(node, read)
        # What fits into a parcel, one batch of messages, is not worth a stream.
        is_small = sum([each.size for each in transfers]) <= self._source.limits.parcel_bytes
        if is_small or not self._pool.is_usable(node):
            self._queued.pop(node, None)
            for read in filter(self._find_copy, reads.values()):
                self._wire.send(node, read)
            return
        current = Round()
        requests = {}
        # Guard the slots before the job starts, or they could be freed under its worker (USE-1).
        for transfer in transfers:
            request = requests[transfer.token] = _Request(reads[transfer.token])
            transfer.attempt = self._choose_memory(current, request)
        self._running[node] = _Running(self._pool.start(transfers), current, requests)

    def _choose_memory(self, current: Round, request: _Request) -> ReadAttempt:
        read = request.read
        copy = self._find_copy(read)
        assert copy is not None
        first = read.blocks[0]
        is_consecutive = read.blocks == tuple(range(first, first + len(read.blocks)))
        is_in_dram = copy.places[0].instance.tier is Tier.DRAM
        if self._slots and is_in_dram and is_consecutive:
            if self._slots.try_guard(current, copy.writer, copy):
                request.targets, request.in_place = self._slots.expose_blocks(copy, read.blocks)
        return ReadAttempt(read.copy, first, 1, [(target,) for target in request.targets])

    def take_responses(self) -> list[tuple[Peer, Blocks | NodeRefused]]:
        responses = []
        for node, running in list(self._running.items()):
            # Take the outcome before the answers. Otherwise the job could add an answer and finish
            # in between, and that answer would be lost.
            outcome = self._pool.try_finish(running.job)
            while running.job.answered:
                transfer = running.job.answered.popleft()
                request = running.unanswered.pop(transfer.token)
                assert transfer.answer is not None
                if isinstance(transfer.answer, NodeRefused) or self._try_accept(
                    request, transfer.answer
                ):
                    responses.append((node, evolve(transfer.answer, token=request.read.token)))
            if outcome is None:
                continue
            del self._running[node]
            # Only now has the worker stopped writing, so that the slots may get another owner, and
            # the remaining reads may be repeated.
            if self._slots:
                self._slots.release(running.round)
            for request in running.unanswered.values():
                if outcome.error is None:
                    self.try_queue(node, request.read)
                else:
                    self._wire.send(node, request.read)
        return responses

    def _try_accept(self, request: _Request, answer: Blocks) -> bool:
        """Return False for blocks that are no longer wanted, or that did not fit their slots."""
        if not (self._slots and request.targets):
            return True
        copy = self._find_copy(request.read)
        if copy is None or answer.sizes != tuple(map(len, request.targets)):
            return False
        self._slots.mark_written(copy.id, answer.blocks)
        answer.data = request.in_place
        return True
