"""Recording of clients' requests and responses as a history (see `format.py`).

    recorder = Recorder()
    recorder.watch("client/a", driver)  # the driver of a client state machine, in any environment
    ...
    recorder.history(complete=True).save(path)

The recorder sits between a driver and its client state machine. It sees the outgoing commands,
queries and requests, and the responses that the client accepts (not those that it discards as
stale). It does not alter their order, timing or contents.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any, Final

from attrs import evolve

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.client import Client
from pinfold.core.driver import Driver
from pinfold.core.effects import Ready
from pinfold.core.ids import NO_COPY, CopyId, HoldId, Role
from pinfold.verify.history.format import History, Op

NAMES: Final[dict[type, str]] = {
    c.Create: "create",
    c.Pin: "pin",
    c.PinPrefix: "pin_prefix",
    c.Unpin: "unpin",
    c.Ref: "ref",
    c.Unref: "unref",
    c.Move: "move",
    c.CancelMove: "cancel_move",
    c.Replicate: "replicate",
    c.DropReplica: "drop_replica",
    c.Evict: "evict",
    c.SetLimits: "set_limits",
    c.ReleaseRequest: "release_request",
    c.Drain: "drain",
    c.Purge: "purge",
    c.Cancel: "cancel",
    c.OpenSession: "open",
    c.KeepAlive: "keep_alive",
    c.CloseSession: "close",
    c.Locate: "locate",
    c.Await: "await",
    c.Describe: "describe",
    c.ListGroups: "list",
    c.Status: "status",
    c.Explain: "explain",
    r.Read: "read",
    r.Write: "write",
    r.EndWrite: "end_write",
    r.AbortWrite: "abort_write",
    r.NodeStat: "node_stat",
}
"""The operation name that a history uses for each type of request."""


class Recorder:
    """A collector of the operations of one or more clients.

    `clock` returns the time of an event. By default events are counted, which gives a common clock
    to all clients of one process.
    """

    def __init__(self, clock: Callable[[], int] | None = None) -> None:
        self._count = 0
        self._clock = clock
        self._ended: list[Op] = []
        self._open: dict[tuple[Any, ...], list[Op]] = {}
        self._first: dict[tuple[Any, ...], tuple[list[Op], Any]] = {}
        self.promised: dict[str, int] = {}
        """By token, the earliest time at which the directory may send a promised notification."""

    def watch(self, client: str, driver: Driver) -> None:
        """Start recording the requests and responses of this driver's client."""
        machine = driver.machine
        assert isinstance(machine, Client)
        driver.machine = _Watched(client, machine, self)

    def history(self, *, complete: bool = False, clock: str = "common") -> History:
        """Return the operations so far, in invocation order. Open ones have outcome `unknown`."""
        ops = [*self._ended, *(op for ops in self._open.values() for op in ops)]
        ops.sort(key=lambda op: (op.invoke, op.client, op.number, op.item))
        return History([evolve(op, line=at + 2) for at, op in enumerate(ops)], clock, complete)

    def take(self) -> list[Op]:
        """Remove and return the operations that have completed since the last call.

        This keeps the recorder small in a long run. It is safe to call while the clients run in
        another thread.
        """
        taken = self._ended[: len(self._ended)]
        del self._ended[: len(taken)]
        self._first.clear()
        self.promised.clear()
        return taken

    def now(self) -> int:
        """Return the timestamp of a new event. Later events have later timestamps."""
        self._count += 1
        return self._count if self._clock is None else self._clock()

    def asked(self, key: tuple[Any, ...], ops: list[Op]) -> None:
        """Record a request's operations as open, unless the request is a retransmission."""
        if key not in self._open:
            self._open[key] = ops

    def answered(self, key: tuple[Any, ...], answer: Any, term: int, revision: int) -> None:
        """Complete a request's operations with the response that the client accepted."""
        ops = self._open.pop(key, None)
        if ops is not None:
            self._ended += _end(ops, answer, term, revision, self.now())
            self._first[key] = ops, answer

    def again(self, key: tuple[Any, ...], event: a.Answered) -> None:
        """Record another response to an answered command, if it differs from the first.

        A different response violates ONCE-1, which the checker then reports.
        """
        ops, first = self._first.get(key, ([], event.answer))
        if event.answer != first:
            self._ended += _end(ops, event.answer, event.term, _revision(event.answer), self.now())


class _Watched:
    """A wrapper of a client state machine that reports each step's messages to a recorder.

    Open operations are keyed by session and sequence number, or by token.
    """

    def __init__(self, client: str, machine: Client, recorder: Recorder) -> None:
        self._client = client
        self._machine = machine
        self._recorder = recorder

    def step(self, event: Any, now: int) -> Ready:
        state = self._machine.state
        waiting = tuple(state.numbers) if isinstance(event, a.Answered) else tuple(state.exchanges)
        session = state.session.id
        ready = self._machine.step(event, now)
        self._hear(event, waiting, int(session))
        self._say(ready)
        return ready

    def _hear(self, event: Any, waiting: tuple[Any, ...], session: int) -> None:
        """Record the event if it is a response that the client accepted.

        The client accepted it if the request was pending before the step and no longer is.
        """
        state, recorder = self._machine.state, self._recorder
        if isinstance(event, a.Answered):
            key = (int(event.session), event.sequence)
            if event.sequence in waiting and event.session == session:
                if event.sequence not in state.numbers or int(state.session.id) != session:
                    recorder.answered(key, event.answer, event.term, _revision(event.answer))
            elif not isinstance(event.answer, a.Refused):
                recorder.again(key, event)
        elif isinstance(event, a.Told):
            if event.token in waiting and event.token not in state.exchanges:
                recorder.answered((event.token,), event.answer, event.term, event.revision)
        elif (
            hasattr(event, "token")
            and event.token in waiting
            and event.token not in state.exchanges
        ):
            recorder.answered((event.token,), event, 0, 0)

    def _say(self, ready: Ready) -> None:
        at = self._recorder.now()
        for send in ready.send:
            message = send.message
            if isinstance(message, c.Command):
                self._recorder.promised.update(dict.fromkeys(_promises(message), at))
                key: tuple[Any, ...] = (int(message.session), message.sequence)
                self._recorder.asked(key, list(_numbered(self._client, message, at)))
            elif type(message) in NAMES:
                key = (message.token,)
                # The directory may have sent its notification before this query, so date the query
                # from the `Create` that requested the notification.
                since = self._recorder.promised.get(message.token, at)
                self._recorder.asked(
                    key, [_query(self._client, message, since, int(self._machine.state.session.id))]
                )

    def __getattr__(self, name: str) -> Any:
        return getattr(self._machine, name)


def _promises(command: c.Command) -> list[str]:
    items = command.body.items if isinstance(command.body, c.Batch) else (command.body,)
    return [body.promise for body in items if isinstance(body, c.Create) and body.promise]


def _numbered(client: str, command: c.Command, at: int) -> Iterator[Op]:
    items = command.body.items if isinstance(command.body, c.Batch) else (command.body,)
    ordinal = 0
    for body in items:
        yield Op(
            client,
            NAMES[type(body)],
            at,
            session=int(command.session),
            number=command.sequence,
            item=ordinal,
            group=_group(body),
            hold=str(getattr(body, "hold", "")),
            request=getattr(body, "request", ""),
            copy=_copy(getattr(body, "copy", NO_COPY)),
            pinned_too=bool(getattr(body, "allow_pinned", False))
            or isinstance(body, c.Drain | c.Purge),
        )
        ordinal += len(body.groups) if isinstance(body, c.PinPrefix) else 1


def _query(client: str, message: Any, at: int, session: int) -> Op:
    return Op(
        client,
        NAMES[type(message)],
        at,
        session=int(getattr(message, "session", session)),
        group=_group(message),
        copy=_copy(getattr(message, "copy", NO_COPY)),
        content=_content(message),
    )


def _group(body: Any) -> str:
    group = body.spec.group if isinstance(body, c.Create) else getattr(body, "group", b"")
    return bytes(group).hex()


def _copy(copy: CopyId) -> str:
    return "" if copy == NO_COPY else str(copy)


def _hold(hold: HoldId | None) -> str:
    return "" if hold is None else str(hold)


def _content(message: Any) -> dict[str, int]:
    """Return the checksum of each block of a write or a read response, or {} for other messages."""
    if not isinstance(message, r.Write | r.Blocks):
        return {}
    return {
        str(block): checksum
        for block, checksum in zip(message.blocks, message.checksums, strict=True)
    }


def _revision(answer: Any) -> int:
    return int(getattr(answer, "revision", 0))


def _end(ops: list[Op], answer: Any, term: int, revision: int, at: int) -> list[Op]:
    """Complete the operations of one request with its response.

    An operation whose response covers several groups becomes one operation per group.
    """
    ended: list[Op] = []
    answers = answer.items if isinstance(answer, a.BatchAnswer) else (answer,) * len(ops)
    for op, part in zip(ops, answers, strict=True):
        own = _revision(part) if op.number else revision
        ended += _told(evolve(op, returned=at, outcome="ok", term=term, revision=own), part)
    return ended


def _told(op: Op, answer: Any) -> list[Op]:
    if isinstance(answer, a.Refused | r.NodeRefused):
        # The first answer may have been lost, and the session over since.
        if not answer.refusal.info.definite:
            return [evolve(op, returned=None, outcome="unknown", term=0, revision=0)]
        return [evolve(op, outcome="refused", reason=answer.refusal.reason)]
    if isinstance(answer, a.CommandCancelled):
        return [op if op.op == "cancel" else evolve(op, outcome="cancelled")]
    if isinstance(answer, a.PrefixPinned):
        return _prefix(op, answer) or [op]
    if isinstance(answer, a.Located):
        return [_at_route(op, route) for route in answer.routes] or [op]
    if isinstance(answer, a.Listed):
        return [
            evolve(op, group=bytes(line.group).hex(), epoch=line.epoch) for line in answer.groups
        ] or [op]
    if isinstance(answer, a.Exists | a.Pinned):
        return [
            evolve(
                _at_route(op, answer.route), hold=_hold(answer.hold), effect=answer.hold is not None
            )
        ]
    if isinstance(answer, a.Described):
        owner = next((line for line in answer.copies if line.role is Role.AUTHORITATIVE), None)
        who = "" if owner is None else f"{owner.copy} at {owner.node}"
        return [evolve(op, epoch=answer.epoch, manifest=answer.manifest.hex(), owner=who)]
    if isinstance(answer, r.Blocks):
        return [evolve(op, copy=str(answer.copy), content=_content(answer))]
    return [_changed(op, answer)]


def _prefix(op: Op, answer: a.PrefixPinned) -> list[Op]:
    """Split a prefix pin into one operation per pin.

    Each pin has its own revision, and the response carries the last of them.
    """
    last = len(answer.routes) - 1
    return [
        evolve(
            _at_route(op, route),
            hold=str(hold),
            effect=True,
            item=op.item + at,
            revision=answer.revision - last + at,
        )
        for at, (route, hold) in enumerate(zip(answer.routes, answer.holds, strict=True))
    ]


def _at_route(op: Op, route: a.Route) -> Op:
    return evolve(
        op,
        group=bytes(route.group).hex(),
        epoch=route.epoch,
        copy=str(route.copy),
        manifest=route.manifest.hex(),
    )


def _changed(op: Op, answer: Any) -> Op:
    """Copy the fields of a single-group response into its operation."""
    known: dict[str, Any] = {}
    if isinstance(answer, a.Created):
        known = {
            "epoch": answer.epoch,
            "copy": str(answer.copy),
            "hold": _hold(answer.hold),
            "effect": True,
        }
    elif isinstance(answer, a.Referred | a.Released):
        known = {"hold": str(answer.hold), "group": bytes(answer.group).hex(), "effect": True}
    elif isinstance(answer, a.MoveAccepted | a.MoveCancelled):
        known = {"copy": _copy(answer.move), "epoch": answer.epoch, "effect": True}
    elif isinstance(answer, a.Joined | a.ReplicaAccepted | a.ReplicaDropped):
        known = {"copy": str(answer.copy), "effect": not isinstance(answer, a.Joined)}
    elif isinstance(answer, a.EvictAccepted):
        known = {"epoch": answer.epoch, "waiting": answer.waiting, "effect": not answer.waiting}
    elif isinstance(answer, a.RequestReleased):
        known = {"effect": answer.released > 0}
    elif isinstance(answer, a.Awaited):
        known = {"epoch": answer.epoch}
    elif isinstance(answer, a.SessionOpened):
        known = {"session": int(answer.session)}
    return evolve(op, **known)
