"""`GetGroup` and `ReadRoute`: read a group, even while it migrates (see Reads in protocol.md).

    route cached? --yes--> read ---all blocks---> Done
      ^       '-no-> seek --Route--^   |
      '------ stale route, lost node --'      each retry uses one of `route_attempts`

A read needs no pin: the node's guard protects the bytes while they are read, and a missing copy
only costs an attempt. Most reads therefore skip the directory, and continue while it is
unreachable. A read with `keep_pin`, or with a policy other than SOURCE, pins first:

    pin --Pinned--> read
     ^ |--MoveInProgress----> await settled ---.
     | '--NotSealed (WAIT)--> await readable --+--> pause
     '------------------------------------------------'

Waiting uses no attempt, and is bounded by the deadline.

A route to a shared store has no address, so a replica is first loaded onto a node
(`load_from_store`). A corrupt copy is dropped. If it was the last copy, the call reports the
corruption instead of a missing group.
"""

from __future__ import annotations

from operator import attrgetter
from typing import Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import replica_choice, routes, rpc
from pinfold.core.client.call_lifecycle import (
    await_end,
    finish,
    give_up,
    let_go,
    refusal_of,
    sleep,
    stall,
)
from pinfold.core.client.calls import Done, GetGroup, GotGroup, ReadRoute
from pinfold.core.client.holds import still_ours
from pinfold.core.client.rpc import DIRECTORY, News, Turn
from pinfold.core.client.sequencing import submit
from pinfold.core.client.session import goes_on
from pinfold.core.client.state import CallRecord, Degradation, Part
from pinfold.core.errors import Refusal
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, NodeName, manifest_hash

PATIENT: Final = (MovePolicy.WAIT, MovePolicy.TARGET)

ASK_AGAIN: Final = frozenset({"StaleCopy", "Freeing", "NotVerified", "Corrupt", "TierFailed"})
"""Node refusals after which the directory may know another readable copy."""

ROTTEN: Final = frozenset({"Corrupt", "ManifestMismatch"})

BRING_LATER: Final = frozenset({"AlreadyThere", "Pinned", "NoSpace", "NodeNotReady", "MoveTooSoon"})
"""Temporary refusals of a `Replicate`, which is retried until the call's deadline."""

PAUSE_FIRST: Final = frozenset(
    {"Corrupt", "TierFailed", "Unreachable", "BreakerOpen", "NotVerified"}
)
"""Failures that the directory cannot know of yet: an immediate lookup would give the same route."""


def start(turn: Turn, record: CallRecord) -> None:
    op = record.op
    if isinstance(op, ReadRoute):
        read(turn, record, op.route)
        return
    assert isinstance(op, GetGroup)
    if rpc.is_open(turn, DIRECTORY) and turn.config.degradation is Degradation.LOCAL_ONLY:
        read_locally(turn, record)
    else:
        find(turn, record)


def find(turn: Turn, record: CallRecord) -> None:
    """Start a read attempt: use a cached route, pin the group, or look it up."""
    op = record.op
    assert isinstance(op, GetGroup)
    # After a stale route, bypass the route cache and ask the directory.
    known = None if record.attempt else known_route(turn, op)
    if known is not None:
        routes.recall(turn, op.group)
        replica_choice.note_read(turn, turn.state.routes[op.group])
        read(turn, record, known)
    elif needs_pin(op):
        record = turn.update(record, step="pin", sleep_until=0)
        submit(
            turn,
            record.call,
            "pin",
            c.Pin(op.group, NO_COPY, op.policy, op.request, _near(turn, op)),
        )
    else:
        routes.seek(turn, record, op.group, _near(turn, op))


def needs_pin(op: GetGroup) -> bool:
    return op.keep_pin or op.policy is not MovePolicy.SOURCE


def known_route(turn: Turn, op: GetGroup) -> a.Route | None:
    """Return the cached route that lets this read skip the directory, or None.

    Such reads keep working during a directory outage.
    """
    cached = turn.state.routes.get(op.group)
    if cached is None or needs_pin(op) or not cached.route.address:
        return None
    near = _near(turn, op)
    return cached.route if near in (cached.near, cached.route.node) else None


def _near(turn: Turn, op: GetGroup) -> NodeName:
    return op.near or turn.config.near


def read_locally(turn: Turn, record: CallRecord) -> None:
    """Read from the near node by a cached route while the directory is unreachable.

    The read may fail, but never returns wrong data.
    """
    op = record.op
    assert isinstance(op, GetGroup)
    cached = routes.recall(turn, op.group)
    if (
        op.keep_pin
        or cached is None
        or not cached.route.address
        or cached.route.node != _near(turn, op)
    ):
        give_up(
            turn,
            record,
            Refusal(
                "BreakerOpen",
                "the directory is not responding, and no route to the near node is cached",
            ),
        )
    else:
        read(turn, record, cached.route)


def wanted(record: CallRecord) -> tuple[int, ...]:
    """Return the indexes of the blocks that the caller asked for."""
    op = record.op
    assert isinstance(op, GetGroup | ReadRoute)
    assert record.route is not None
    return op.blocks or tuple(range(record.route.blocks))


def _may_choose(turn: Turn, record: CallRecord) -> bool:
    """Whether the read may use any of the group's copies. A pinned read uses the pinned copy."""
    is_local_only = turn.config.degradation is Degradation.LOCAL_ONLY and rpc.is_open(
        turn, DIRECTORY
    )
    return isinstance(record.op, GetGroup) and not needs_pin(record.op) and not is_local_only


def read(turn: Turn, record: CallRecord, route: a.Route) -> None:
    if (
        route.replicas
        and _may_choose(turn, record)
        and route.node != (getattr(record.op, "near", "") or turn.config.near)
    ):
        route = replica_choice.choose(turn, route)
    record = turn.update(record, step="read", route=route, cursor=0, parts=(), sleep_until=0)
    fill(turn, record)


def fill(turn: Turn, record: CallRecord) -> None:
    """Keep `read_window` requests in flight, and complete the read once all blocks have arrived."""
    route, blocks, config = record.route, wanted(record), turn.config
    assert route is not None
    if record.cursor >= len(blocks):
        if not record.tokens:
            _complete(turn, record, route, blocks)
        return
    each = max(1, -(-route.size_bytes // max(1, route.blocks)))  # a route has only the total size
    step = max(1, min(config.chunk_blocks_max, config.read_chunk_bytes // each))
    while record.cursor < len(blocks) and len(record.tokens) < config.read_window:
        if not rpc.has_room(turn, route.address):
            stall(turn, record, route.address)
            return
        chunk = blocks[record.cursor : record.cursor + step]
        turn.update(record, cursor=record.cursor + len(chunk))
        message = r.Read(config.client, turn.token(), route.copy, chunk)
        if not rpc.ask(
            turn,
            record.call,
            f"read {record.cursor}",
            route.address,
            message,
            size=each * len(chunk),
        ):
            return


def _arrived(turn: Turn, record: CallRecord, news: News, answer: r.Blocks) -> None:
    asked: r.Read = news.message
    whole = answer.copy == asked.copy and answer.blocks == asked.blocks
    count = len(asked.blocks)
    if (
        not whole
        or not len(answer.checksums) == len(answer.sizes) == count
        or len(answer.data) not in (0, count)
    ):
        stale(
            turn,
            record,
            Refusal("Corrupt", f"{answer.node} returned different blocks than requested"),
        )
        return
    at = int(news.slot.partition(" ")[2])
    part = Part(at, answer.sizes, answer.checksum, answer.checksums, answer.tier, answer.data)
    fill(turn, turn.update(record, parts=(*record.parts, part)))


_position = attrgetter("at")


def _complete(turn: Turn, record: CallRecord, route: a.Route, blocks: tuple[int, ...]) -> None:
    """Assemble the received parts, verify a full read against the manifest, and finish the call."""
    op = record.op
    parts = sorted(record.parts, key=_position)
    sizes, checksums, data = parts[0].sizes, parts[0].checksums, parts[0].data
    for part in parts[1:]:
        sizes, checksums, data = sizes + part.sizes, checksums + part.checksums, data + part.data
    if len(data) not in (0, len(blocks)):
        stale(turn, record, Refusal("Corrupt", "some blocks arrived without data"))
        return
    algorithm = parts[0].checksum
    if len(blocks) == route.blocks and blocks == tuple(range(route.blocks)):
        if manifest_hash(algorithm, tuple(map(len, data)) or sizes, checksums) != route.manifest:
            stale(turn, record, Refusal("ManifestMismatch", f"{route.copy} at {route.node}"))
            return
    hold = record.hold if isinstance(op, GetGroup) and op.keep_pin else None
    if hold is not None:
        record = turn.update(record, hold=None)
    tier = max([part.tier for part in parts])
    got = GotGroup(route.group, route, blocks, algorithm, checksums, tier, hold, data)
    finish(turn, record, Done(got, turn.state.term, turn.state.revision))


def stale(turn: Turn, record: CallRecord, refusal: Refusal) -> None:
    """Abandon a failed read attempt, then try another copy or ask the directory (ROUTE-1)."""
    turn.count("stale_routes")
    route = record.route
    if route is not None:
        replica_choice.discard(turn, route)
        routes.forget(turn, route.group, route.copy)
    record = let_go(turn, record)
    if refusal.reason in ROTTEN:
        turn.count("rotten_reads")
        record = turn.update(record, rotten=record.rotten or refusal)
    if route is not None and route.replicas and _may_choose(turn, record):
        read(turn, record, replica_choice.next_copy(route))
        return
    if isinstance(record.op, ReadRoute):
        give_up(turn, record, refusal)
        return
    if record.attempt + 1 >= turn.config.route_attempts:
        used = Refusal("AttemptsUsed", f"tried {record.attempt + 1} routes; last error: {refusal}")
        give_up(turn, record, refusal if refusal.reason in ("Unreachable", "BreakerOpen") else used)
        return
    record = turn.update(record, attempt=record.attempt + 1)
    if rpc.is_open(turn, DIRECTORY) and turn.config.degradation is Degradation.LOCAL_ONLY:
        give_up(turn, record, refusal)
    elif refusal.reason in PAUSE_FIRST:
        sleep(turn, record)
    else:
        find(turn, record)


def hear(turn: Turn, record: CallRecord, news: News) -> None:
    """Advance a get after a response or a local failure."""
    answer = news.answer
    if isinstance(answer, r.Blocks):
        _arrived(turn, record, news, answer)
    elif isinstance(answer, a.Route):
        _located(turn, record, answer)
    elif isinstance(answer, a.Pinned):
        _pinned(turn, record, answer)
    elif isinstance(answer, a.ReplicaAccepted):
        _await(turn, turn.update(record, attempt=record.attempt + 1), "readable", answer.copy)
    elif (
        isinstance(answer, a.Awaited)
        and answer.outcome == "readable"
        and news.message.copy != NO_COPY
    ):
        # The load from the shared store succeeded. Read immediately and reset the attempts: other
        # loads may evict the replica, and that must not make the call fail.
        find(turn, record if record.rotten else turn.update(record, attempt=0))
    elif isinstance(answer, a.Awaited):
        sleep(turn, record)
    else:
        _refused(turn, record, news, refusal_of(answer))


def _pinned(turn: Turn, record: CallRecord, answer: a.Pinned) -> None:
    _located(turn, turn.update(record, hold=still_ours(turn, answer.hold)), answer.route)


def _located(turn: Turn, record: CallRecord, route: a.Route) -> None:
    if route.address:
        read(turn, turn.update(record, waits=0), route)
    else:
        bring(turn, let_go(turn, record), route)


def bring(turn: Turn, record: CallRecord, route: a.Route) -> None:
    """Request a replica of a group that exists only in a shared store, which serves no reads.

    The replica goes to the near node, or to one that the directory chooses. The store keeps its
    copy, so the node may fail or evict the replica. A failed load uses an attempt. Waiting for free
    space does not, and is bounded by the deadline.
    """
    op = record.op
    assert isinstance(op, GetGroup)
    if record.attempt + 1 >= turn.config.route_attempts:
        give_up(
            turn,
            record,
            Refusal(
                "AttemptsUsed",
                f"no node could load the group from store {route.node}; see the node logs",
            ),
        )
    else:
        record = turn.update(record, step="bring")
        submit(turn, record.call, "bring", c.Replicate(op.group, _near(turn, op)))


def _refused(turn: Turn, record: CallRecord, news: News, refusal: Refusal) -> None:
    op = record.op
    if goes_on(refusal):
        sleep(turn, let_go(turn, record), why=refusal)
        return
    if record.step == "read":
        if refusal.reason in ASK_AGAIN or refusal.reason in ("Unreachable", "BreakerOpen"):
            stale(turn, record, refusal)
        else:
            give_up(turn, record, refusal, news.definite)
        return
    assert isinstance(op, GetGroup)
    reason = refusal.reason
    if reason == "MoveInProgress" and (op.policy in PATIENT or record.step == "bring"):
        _await(turn, record, "settled", NO_COPY)
    elif reason == "NotSealed" and op.policy in PATIENT:
        _await(turn, record, "readable", NO_COPY)
    elif reason in BRING_LATER and record.step == "bring":
        slow = Refusal(
            "DeadlineReached",
            "a node is still fetching the group from its shared store: see `pinfold status`",
        )
        sleep(turn, record, refusal.retry_after_ms, slow if reason == "AlreadyThere" else refusal)
    elif reason in ("UnknownGroup", "Unreadable") and record.rotten is not None:
        give_up(turn, record, record.rotten)
    else:
        give_up(turn, record, refusal, news.definite)


def _await(turn: Turn, record: CallRecord, want: str, copy: CopyId) -> None:
    op = record.op
    assert isinstance(op, GetGroup)
    record = turn.update(record, step="await")
    await_end(turn, record, want, op.group, copy)


def wake(turn: Turn, record: CallRecord) -> None:
    """Start the next read attempt after a pause."""
    find(turn, record)
