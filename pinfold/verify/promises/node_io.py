"""The storage operations that a node starts: one per request, on the right instance and data."""

from __future__ import annotations

from typing import Any

from pinfold.core import effects, requests
from pinfold.core.effects import Ready
from pinfold.core.node.state import NodeState
from pinfold.verify.promises.step import require


def check_io(before: NodeState, after: NodeState, event: Any, ready: Ready) -> None:
    """BYTES-1, USE-1: a node waits for exactly the I/O that it starts, which its guards cover."""
    is_awaited = all(each.job in after.ops for each in ready.transfer)
    require(is_awaited, "USE-1", "a node can reuse slots before their I/O has ended")
    started = [job for job in after.ops if job not in before.ops]
    is_right = started == [each.job for each in ready.transfer]
    require(is_right, "LIVE-1", "a node waits for I/O that it has not started")
    for io in ready.transfer:
        if isinstance(io, effects.ListStore):
            continue
        op = after.ops[io.job]
        copy, job = after.copies[op.copy], after.jobs.get(op.copy)
        target = io.target if isinstance(io, effects.CloneInstance) else io.instance
        is_right = (target.copy, target.tier, target.place) == (op.copy, op.tier, copy.store)
        is_right &= target in [place.instance for place in copy.places]
        if not isinstance(io, effects.ReleaseInstance):
            is_guarded = (op.copy, op.tier) in op.guarded
            require(is_guarded, "USE-1", "{} can be freed during a {}", op.copy, op.kind.name)
            is_right &= io.spec == copy.spec
        elif not copy.store:
            is_right &= io.term == 0
        if isinstance(io, effects.CloneInstance | effects.VerifyInstance):
            is_right &= io.manifest == (job or copy.pending_seal or copy).manifest
        if isinstance(io, effects.CloneInstance):
            is_right &= io.source.copy == (job.source_copy if job else op.copy)
        elif type(event) is requests.Read and isinstance(io, effects.LoadBlocks):
            is_right &= (op.blocks, bool(op.low_priority)) == (event.blocks, event.patient)
        elif (
            type(event) is requests.Write
            and isinstance(io, effects.StoreBlocks)
            and op.token == event.token
        ):
            sent = event.blocks, event.checksums, event.data, event.manifest
            is_right &= (io.blocks, io.checksums, io.data, op.manifest or b"") == sent
        require(is_right, "BYTES-1", f"a {op.kind.name} of {op.copy} has the wrong arguments")
