"""`PutGroup`: become the only writer, write the blocks, and wait until the group is readable.

A put normally takes two round trips.

    create --Created--> write (the last request also ends it) --readable--> Done(created)
     ^ |---Joined---> join --readable--> seek or pin --.
     | |---Exists--------------------------------------+--> compare manifests
     | '---NoSpace--> pause --> create, with a new sequence number
     '---- the node is lost, or the other writer aborts: uses one of `put_attempts`

After a join, the put pins the group if the caller wants a pin, and otherwise looks it up. Equal
manifests give `Done(not created)`, and different ones `ManifestMismatch`.

The directory sends a notification when the group is readable (`Create.promise`), and is polled if
none arrives. After any failure that follows `Created`, the client sends `AbortWrite` to the node
and releases its pin.
"""

from __future__ import annotations

from typing import Final

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import redundancy, routes, rpc, slow_nodes
from pinfold.core.client.call_lifecycle import (
    await_end,
    finish,
    give_up,
    let_go,
    refusal_of,
    sleep,
    stall,
)
from pinfold.core.client.calls import BeginGroup, Done, PutDone, PutGroup, WriteBlocks
from pinfold.core.client.holds import still_ours
from pinfold.core.client.rpc import News, Turn
from pinfold.core.client.sequencing import submit
from pinfold.core.client.session import goes_on
from pinfold.core.client.state import CallRecord
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, NodeName, Peer, manifest_hash

LATER: Final = frozenset(
    {"NoSpace", "NodeNotReady", "TooManyHolds", "TooManyRecords", "Leaving", "RateLimited"}
)
"""Temporary refusals of a `Create` or `Pin`, which is retried until the call's deadline."""

LOST: Final = frozenset(
    {"Unreachable", "BreakerOpen", "StaleCopy", "Freeing", "TierFailed", "NotVerified"}
)
"""Failures after which this copy cannot be completed, but a new one may be."""


def start(turn: Turn, record: CallRecord) -> None:
    op = _op(record)
    if len(op.checksums) != len(op.spec.sizes) or len(op.data) not in (0, len(op.spec.sizes)):
        give_up(
            turn, record, Refusal("BadRequest", "sizes, checksums and data must have equal lengths")
        )
    elif op.begun is None:
        create(turn, record)
    else:
        hear(
            turn,
            turn.update(record, promise=turn.token()),
            News(record.call, "create", op.begun, revision=op.begun.revision),
        )


def _op(record: CallRecord) -> PutGroup:
    assert isinstance(record.op, PutGroup)
    return record.op


def _manifest(op: PutGroup) -> bytes:
    return manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums)


def create(turn: Turn, record: CallRecord) -> None:
    op = record.op
    assert isinstance(op, PutGroup | BeginGroup)
    record = turn.update(
        record,
        step="create",
        sleep_until=0,
        promise=turn.token() if isinstance(op, PutGroup) else "",
    )
    write_ms = max(1, record.deadline - turn.now)
    slow = slow_nodes.avoided(turn) if turn.state.slow_nodes and not op.node else ()
    body = c.Create(
        op.spec,
        op.node,
        op.tier,
        op.request,
        write_ms,
        op.keep_pin,
        record.promise,
        record.avoid,
        wait=True,
        host=turn.config.host,
        beside=op.beside if isinstance(op, PutGroup) else None,
        unreachable=slow + (_unreachable(turn) if turn.state.breakers else ()),
    )
    submit(turn, record.call, "create", body)


def _unreachable(turn: Turn) -> tuple[NodeName, ...]:
    """Return the nodes that have failed repeatedly since their last response.

    A failed put keeps resending `AbortWrite`, which detects when its node is back.
    """
    names, since = turn.state.node_names, turn.now - turn.config.background_ms
    failing = [
        peer
        for peer, breaker in turn.state.breakers.items()
        if breaker.failures > 1 and breaker.failed_at_ms > since
    ]
    return tuple([names[peer] for peer in failing if peer in names])


def hear(turn: Turn, record: CallRecord, news: News) -> None:
    """Advance a put after a response or a local failure."""
    answer = news.answer
    if record.stored is not None:
        redundancy.hear(turn, record, record.stored, news)
    elif isinstance(record.op, BeginGroup) and isinstance(answer, a.Created | a.Joined | a.Exists):
        finish(turn, record, Done(answer, news.term, news.revision))
    elif isinstance(answer, r.Written):
        fill(turn, turn.update(record, unknown_until=0))
    elif isinstance(answer, a.Created):
        _created(turn, record, answer)
    elif isinstance(answer, r.WriteEnded):
        _ended(turn, record, answer)
    elif isinstance(answer, a.Awaited):
        _awaited(turn, record, answer, news)
    elif isinstance(answer, a.Exists | a.Pinned):
        _there(turn, turn.update(record, hold=still_ours(turn, answer.hold)), answer.route, news)
    elif isinstance(answer, a.Route):
        _there(turn, record, answer, news)
    elif isinstance(answer, a.Joined):
        _joined(turn, record, answer)
    else:
        _refused(turn, record, news, refusal_of(answer))


def chunk_end(sizes: tuple[int, ...], start: int, bytes_max: int, blocks_max: int) -> int:
    """Return the end index of the write request that begins at block `start`.

    A request has at least one block, and otherwise stays within both limits.
    """
    end, total = start + 1, sizes[start]
    while end < min(len(sizes), start + blocks_max) and total + sizes[end] <= bytes_max:
        total += sizes[end]
        end += 1
    return end


def _created(turn: Turn, record: CallRecord, answer: a.Created) -> None:
    op, spec = _op(record), _op(record).spec
    route = a.Route(
        spec.group,
        answer.copy,
        answer.node,
        answer.address,
        op.tier,
        answer.epoch,
        _manifest(op),
        len(spec.sizes),
        spec.size_bytes,
    )
    record = turn.update(
        record,
        step="write",
        hold=still_ours(turn, answer.hold),
        writing=answer.address,
        copy=answer.copy,
        route=route,
        cursor=0,
        waits=0,
        unknown_until=turn.now + turn.config.reserve_wait_ms,
    )
    if route.size_bytes >= slow_nodes.SAMPLE_BYTES_MIN and op.begun is None:
        record.write_began = turn.now
    names = turn.state.node_names
    names[answer.address] = answer.node
    if len(names) > turn.config.peers_max:
        del names[next(iter(names))]
    _listen(turn, record, answer.copy)
    record = turn.state.calls[record.call]
    fill(
        turn,
        record if op.begun is None else turn.update(record, cursor=len(spec.sizes), unsure=True),
    )


def _listen(turn: Turn, record: CallRecord, copy: CopyId) -> None:
    """Wait for the directory's promised notification that the copy is readable or was aborted."""
    after_ms = turn.config.await_slice_ms
    await_end(
        turn,
        record,
        "readable",
        _op(record).spec.group,
        copy,
        promise=record.promise,
        after_ms=after_ms,
    )


def fill(turn: Turn, record: CallRecord) -> None:
    """Keep `write_window` write requests in flight.

    The last request also ends the write. If the node was still missing blocks at that point,
    `EndWrite` is sent once all requests are acknowledged.
    """
    op, config = _op(record), turn.config
    sizes, node, copy, route = op.spec.sizes, record.writing, record.copy, record.route
    assert node is not None
    assert copy is not None
    assert route is not None
    under_way = len(record.tokens) - 1  # one token is the promised notification
    if record.cursor >= len(sizes) and not under_way:
        turn.update(record, step="end")
        rpc.ask(
            turn,
            record.call,
            "end",
            node,
            r.EndWrite(config.client, turn.token(), copy, route.manifest),
        )
        return
    while record.cursor < len(sizes) and under_way < config.write_window:
        if not rpc.has_room(turn, node):
            stall(turn, record, node)
            return
        start, end = (
            record.cursor,
            chunk_end(sizes, record.cursor, config.write_chunk_bytes, config.chunk_blocks_max),
        )
        last = end == len(sizes)
        turn.update(record, cursor=end, unsure=record.unsure or last)
        checksums, data = op.checksums[start:end], op.data[start:end]
        manifest = route.manifest if last else b""
        message = r.Write(
            config.client, turn.token(), copy, tuple(range(start, end)), checksums, data, manifest
        )
        if not rpc.ask(turn, record.call, "write", node, message, size=sum(sizes[start:end])):
            return
        record, under_way = turn.state.calls[record.call], under_way + 1


def _ended(turn: Turn, record: CallRecord, answer: r.WriteEnded) -> None:
    assert record.route is not None
    if answer.manifest != record.route.manifest:
        _again(turn, record, Refusal("ManifestMismatch", f"{answer.node} sealed different data"))
        return
    _sample(turn, record, record.route)
    for token in record.tokens:
        if token != record.promise:  # a write request whose acknowledgment was lost
            rpc.drop(turn, turn.state.exchanges[token])
    turn.update(record, step="await")
    rpc.hurry(turn, record.promise, turn.config.attempt_ms)


def _sample(turn: Turn, record: CallRecord, route: a.Route) -> None:
    """Record the write's duration at its first confirmation, from the node or the directory."""
    if record.write_began is not None:
        slow_nodes.note_write(turn, route.node, route.size_bytes, record.write_began)
        record.write_began = None


def _joined(turn: Turn, record: CallRecord, answer: a.Joined) -> None:
    if not turn.config.wait_joined:
        give_up(
            turn,
            record,
            Refusal("NotSealed", "another client is writing the group", holder=str(answer.copy)),
        )
        return
    _listen(turn, turn.update(record, step="join", copy=answer.copy), answer.copy)


def _awaited(turn: Turn, record: CallRecord, answer: a.Awaited, news: News) -> None:
    op = _op(record)
    if answer.outcome == "timeout":
        await_end(turn, record, "readable", op.spec.group, record.copy or NO_COPY)
    elif answer.outcome != "readable" and record.step == "join" and record.avoid:
        # The joined write was most likely this call's previous attempt, which it aborted.
        sleep(turn, let_go(turn, record))
    elif answer.outcome != "readable":
        _again(turn, record, Refusal("Unreadable", f"the write has ended: {answer.reason.name}"))
    elif record.step != "join":
        assert record.copy is not None
        assert record.route is not None
        route = evolve(record.route, epoch=answer.epoch)
        _sample(turn, record, route)
        routes.remember(turn, route, turn.config.near, news.term, news.revision)
        _done(turn, record, record.copy, True, news)
    elif op.keep_pin:
        record = turn.update(record, step="pin", copy=None)
        submit(turn, record.call, "pin", c.Pin(op.spec.group, request=op.request))
    else:
        routes.seek(turn, turn.update(record, copy=None), op.spec.group, turn.config.near)


def _there(turn: Turn, record: CallRecord, route: a.Route, news: News) -> None:
    """Finish a put whose group another client has written. It succeeds only if the data is
    equal.
    """
    if route.manifest == _manifest(_op(record)):
        _done(turn, record, route.copy, False, news)
    else:
        other = (
            "different data is already stored under this key: read it, evict the group first, or "
            "use another prefix"
        )
        give_up(turn, record, Refusal("ManifestMismatch", other, check="manifest_equal"))


def _done(turn: Turn, record: CallRecord, copy: CopyId, created: bool, news: News) -> None:
    op = _op(record)
    hold: HoldId | None = None
    record = turn.update(record, writing=None)
    if op.keep_pin:
        hold = record.hold
        record = turn.update(record, hold=None)
    done = PutDone(op.spec.group, copy, hold, created)
    (redundancy.start if op.copies > 1 else finish)(
        turn, record, Done(done, news.term, news.revision)
    )


def _refused(turn: Turn, record: CallRecord, news: News, refusal: Refusal) -> None:
    reason = refusal.reason
    if goes_on(refusal) and (isinstance(record.op, BeginGroup) or _op(record).begun is None):
        sleep(turn, let_go(turn, record), why=refusal)
    elif record.step in ("write", "end"):
        if _is_unheard(turn, record, refusal) and record.writing is not None:
            _repeat(turn, record, record.writing, news)
        elif reason in LOST or reason == "Incomplete":
            _again(turn, record, refusal, news)
        elif (
            reason == "NoSpace"
            and len(turn.state.node_names) > 1
            and record.attempt + 1 < turn.config.put_attempts
        ):
            _again(turn, record, refusal, news)  # this node's disk is full, and there are others
        else:
            give_up(
                turn,
                turn.update(record, unsure=record.unsure and not _settles(refusal, news)),
                refusal,
            )
    elif record.step in ("pin", "seek") and reason in ("Unreadable", "UnknownGroup", "NotSealed"):
        _again(turn, record, refusal)
    elif record.step in ("create", "pin") and reason in LATER:
        sleep(turn, record, refusal.retry_after_ms, refusal)
    else:
        give_up(turn, record, refusal, news.definite)


def _is_unheard(turn: Turn, record: CallRecord, refusal: Refusal) -> bool:
    """Whether the refusal may only mean that the copy's reservation has not reached the node
    yet.
    """
    return (
        refusal.reason == "StaleCopy"
        and refusal.check != "not_failed"
        and turn.now < record.unknown_until
    )


def _repeat(turn: Turn, record: CallRecord, node: Peer, news: News) -> None:
    """Resend a write request that reached the node before the directory's reservation did."""
    pause = turn.backoff(record.waits)
    record = turn.update(record, waits=record.waits + 1)
    message = evolve(news.message, token=turn.token())
    rpc.ask(turn, record.call, news.slot, node, message, after_ms=pause, size=news.size)


def _again(turn: Turn, record: CallRecord, refusal: Refusal, news: News | None = None) -> None:
    """Abort this attempt and start over with a new `Create`.

    The directory responds with `Joined` until it has ended the old write, and the call then waits
    for that end. The `Create` also names the failed node in `avoid`, because that node may be
    unreachable from this client, or may not have the reservation yet.
    """
    unsure = record.unsure and not _settles(refusal, news)
    avoid = (
        record.route.node
        if record.route is not None and record.step in ("write", "end")
        else record.avoid
    )
    record = turn.update(let_go(turn, record), unsure=unsure, avoid=avoid)
    if _op(record).begun is not None:
        give_up(turn, record, refusal)
    elif record.attempt + 1 >= turn.config.put_attempts:
        give_up(
            turn,
            record,
            Refusal("AttemptsUsed", f"tried {record.attempt + 1} writes; last error: {refusal}"),
        )
    else:
        turn.count("puts_started_again")
        sleep(turn, turn.update(record, attempt=record.attempt + 1))


def _settles(refusal: Refusal, news: News | None) -> bool:
    """Whether `refusal` proves that the write did not become readable.

    A timeout proves nothing. Neither does the refusal of a resent request, because the original may
    have succeeded and ended the write.
    """
    twice = news is not None and news.repeated
    return (
        refusal.info.definite and refusal.reason not in ("Unreachable", "BreakerOpen") and not twice
    )


def wake(turn: Turn, record: CallRecord) -> None:
    """Resume a put after a pause: create the group again, or request the next replica."""
    (create if record.stored is None else redundancy.request)(turn, record)


def write_blocks(turn: Turn, record: CallRecord) -> None:
    """Send the blocks of a `WriteBlocks` call as soon as the node's flow control window allows."""
    op = record.op
    assert isinstance(op, WriteBlocks)
    node, copy = op.begun.address, op.begun.copy
    if not rpc.has_room(turn, node):
        stall(turn, record, node)
        return
    record = turn.update(record, step="write", unknown_until=turn.now + turn.config.reserve_wait_ms)
    message = r.Write(turn.config.client, turn.token(), copy, op.blocks, op.checksums, op.data)
    size = sum(
        [(block if hasattr(block, "nbytes") else memoryview(block)).nbytes for block in op.data]
    )
    rpc.ask(turn, record.call, "write", node, message, size=size)


def blocks_written(turn: Turn, record: CallRecord, news: News) -> None:
    answer, op = news.answer, record.op
    assert isinstance(op, WriteBlocks)
    refusal = None if isinstance(answer, r.Written) else refusal_of(answer)
    if refusal is None:
        finish(turn, record, Done(answer))
    elif _is_unheard(turn, record, refusal):
        _repeat(turn, record, op.begun.address, news)
    else:
        give_up(turn, record, refusal)
