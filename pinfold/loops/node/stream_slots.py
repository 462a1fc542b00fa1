"""Keeps the DRAM slots into which a stream writes from getting another owner (USE-1).

A round of writes holds the state machine's write guard on each of its copies. The guard ends when
the writer has finished or its socket has closed, and never by a timeout: nothing can stop a process
that writes to the slab itself.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING, Any, Final

from pinfold.core.effects import Instance
from pinfold.core.events import ProcessExited
from pinfold.core.ids import CopyId, Peer, Tier
from pinfold.core.node import Node
from pinfold.core.node.guards import find_write_refusal
from pinfold.core.node.io import has_invalid_blocks
from pinfold.core.node.state import Copy
from pinfold.core.reports import Condition
from pinfold.core.requests import STREAM_OWNER, Acquire, Payload
from pinfold.loops.node.stream_threads import Round
from pinfold.transport.envelope import StreamWrite

if TYPE_CHECKING:
    from pinfold.backends.tiers.dram import DramTier

NO_REPLY: Final = "~"
"""Starts the tokens of the node's requests to its own state machine, which need no response."""
ROUND_COPIES_MAX, ROUND_BYTES = 32, 64 << 20
"""A round takes no further copy beyond these limits, so that the first ones are sealed soon."""
DIRECT_SHARE: Final = 4
"""Direct writes occupy at most one in this many bytes of DRAM. Further writes use their socket."""


class GuardedSlots:
    """The rounds that write to slots. `step` steps `machine`."""

    def __init__(self, machine: Node, dram: DramTier, step: Callable[[Any], None]) -> None:
        self._machine = machine
        self._dram = dram
        self._step = step
        self._owners: dict[Round, str] = {}
        self._failed: dict[Round, set[CopyId]] = {}
        self._rounds = 0

    def find_reserved_copy(self, client: Peer, item: StreamWrite) -> Copy | None:
        """Return the copy of a write that can be received in place, or None."""
        copy = self._machine.state.copies.get(item.write.copy)
        blocks = item.write.blocks
        if copy is None or find_write_refusal(copy, client)[0]:
            return None
        sizes = copy.spec.sizes
        if copy.places[0].instance.tier is not Tier.DRAM or has_invalid_blocks(blocks, len(sizes)):
            return None
        return copy if tuple([sizes[block] for block in blocks]) == item.sizes else None

    def try_guard(self, current: Round, client: Peer, copy: Copy) -> bool:
        """Add a copy to a round. Return False if it has to wait for another round."""
        if copy.id in current.guarded:
            return True
        sizes = current.guarded.values()
        if len(sizes) >= ROUND_COPIES_MAX or sum(sizes) >= ROUND_BYTES:
            return False
        # Two rounds of one copy could write to the same slots at once.
        if any(copy.id in other.guarded for other in self._owners):
            return False
        self._rounds += current not in self._owners
        owner = self._owners.get(current) or f"{STREAM_OWNER}{client}/{self._rounds}"
        token = f"{NO_REPLY}{copy.id}"
        self._step(Acquire(client, token, owner, copy.id, write=True, announces=True))
        if (client, token) not in self._machine.state.guard_by_token:
            return False
        self._owners[current], current.guarded[copy.id] = owner, copy.spec.size_bytes
        return True

    def expose(self, current: Round, *, has_slab: bool) -> None:
        """Give a round the slots of its writes."""
        direct = [each for each in self._owners if each.ranges or each is current]
        direct_bytes = sum([sum(each.guarded.values()) for each in direct])
        is_direct = has_slab and direct_bytes <= self._dram.slab_bytes // DIRECT_SHARE
        for write in current.writes:
            copy = self._machine.state.copies[write.copy]
            instance = copy.places[0].instance
            views, write.data = self._dram.expose(instance, copy.spec, write.blocks)
            current.views += views
            if is_direct:
                for start, end in self._dram.locate_in_file(instance, write.blocks):
                    is_adjacent = current.ranges and current.ranges[-1][1] == start
                    current.ranges.append((current.ranges.pop()[0] if is_adjacent else start, end))

    def expose_blocks(self, copy: Copy, blocks: Sequence[int]) -> tuple[list[memoryview], Payload]:
        """Return a view of each block of a guarded copy, or none unless each is contiguous."""
        return self._dram.expose_blocks(copy.places[0].instance, copy.spec, blocks)

    def mark_written(self, copy: CopyId, blocks: Sequence[int]) -> None:
        self._dram.mark_written(self._find_instance(copy), blocks)

    def _find_instance(self, copy: CopyId) -> Instance:
        """Return a guarded copy's instance. A finished fetch may already have a second one."""
        instances = [place.instance for place in self._machine.state.copies[copy].places]
        return next(each for each in instances if each.tier is Tier.DRAM)

    def release(self, current: Round) -> None:
        """End a round, whose writer can no longer access the slots."""
        self._failed.pop(current, None)
        if owner := self._owners.pop(current, ""):
            # End the exposure before the guards, whose end may free the copies and their slots.
            for copy in current.guarded:
                self._dram.end_exposure(self._find_instance(copy))
            self._step(ProcessExited(owner))

    def has_failed(self, current: Round) -> bool:
        """Return whether one of a round's writes has been aborted, freed or timed out."""
        for copy in map(self._machine.state.copies.__getitem__, current.guarded):
            is_failed = copy.failed or copy.condition is Condition.FREEING
            if is_failed and copy.id not in self._failed.setdefault(current, set()):
                self._failed[current].add(copy.id)
                self._dram.abandon(self._find_instance(copy.id))
        return current in self._failed

    def count_stalled_bytes(self) -> int:
        """Return the size of the failed writes whose slots are still guarded."""
        return sum([each.guarded[copy] for each, ids in self._failed.items() for copy in ids])
