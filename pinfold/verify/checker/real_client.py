"""An application that runs the real client state machine, for scripts of `call` lines.

Responses wait in an inbox, so they can arrive in any order and after timeouts. The client's clock
advances only when its timer fires, by at least one retry interval, so a call's deadline bounds its
retries.
"""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, Final

from attrs import define

from pinfold.core import commands as c
from pinfold.core.client import Client
from pinfold.core.client.calls import (
    Call,
    CancelCall,
    Do,
    Done,
    Failed,
    GetGroup,
    GotGroup,
    Op,
    PutDone,
    PutGroup,
)
from pinfold.core.client.state import ClientConfig, Session, SessionPhase, audit
from pinfold.core.directory.state import DirectoryState
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import CopyId, HoldId, NodeName, Peer
from pinfold.verify.checker import formatting
from pinfold.verify.checker.node_model import FREE, QUIET
from pinfold.verify.checker.participants import DIRECTORY, Cast
from pinfold.verify.checker.scripted_client import ActorSite, Instruction, Move, Script, dead

RETRY_MS: Final = 100
RETRIES: Final = 2
LEASE_MS: Final = 10_000


@define
class Caller:
    """The real client state machine, and the results that it returned. Treat it as immutable."""

    machine: Client
    now: int = 0
    inbox: tuple[int, ...] = ()
    running: Instruction | None = None
    kept: tuple[HoldId, ...] = ()
    """Pins that the application has received and has not released."""
    stored: tuple[CopyId, ...] = ()
    unstored: tuple[bytes, ...] = ()
    """Manifests of puts that were reported as definite failures."""
    violation: tuple[str, str] | None = None

    @property
    def key(self) -> tuple[Any, ...]:
        state = evolve(self.machine.state, counters={})
        return (
            repr(state),
            self.now,
            self.inbox,
            repr((self.running, self.kept, self.stored, self.unstored, self.violation)),
        )

    @property
    def is_idle(self) -> bool:
        state = self.machine.state
        return not (
            state.calls or state.numbers or state.queue or state.releases or state.exchanges
        )


def started(cast: Cast, site: ActorSite) -> Caller:
    """Return an application whose client already has an open session."""
    name, limit_ms = cast.clients[site.at], RETRIES * RETRY_MS
    config = ClientConfig(
        Peer(f"client/{name}"),
        (DIRECTORY,),
        name,
        lease_ms=LEASE_MS,
        timeout_ms=limit_ms,
        background_ms=RETRY_MS,
        attempt_ms=RETRY_MS,
        node_attempt_ms=RETRY_MS,
        await_slice_ms=RETRY_MS,
        backoff_ms=1,
        backoff_max_ms=1,
    )
    machine = Client(config)
    machine.state.session = Session(SessionPhase.OPEN, 1, site.session, LEASE_MS, 0, LEASE_MS // 3)
    return Caller(machine)


def hears(site: ActorSite, number: int) -> ActorSite:
    return evolve(
        site, caller=evolve(site.caller, inbox=tuple(sorted((*site.caller.inbox, number))))
    )


def moves(cast: Cast, script: Script, site: ActorSite) -> Iterator[Move]:
    """Yield the application's actions: receive any response, time out, cancel, or make a call."""
    caller: Caller = site.caller
    name = cast.clients[site.at]
    for at, number in enumerate(caller.inbox):
        body = cast.messages.items[number].body
        rest = evolve(caller, inbox=caller.inbox[:at] + caller.inbox[at + 1 :])
        yield _step(
            cast, site, rest, body, (name, "receives", formatting.message(cast, body)), FREE
        )
    alarm = caller.machine.state.alarm
    if alarm is not None and not caller.is_idle:
        later = evolve(caller, now=max(alarm, caller.now + RETRY_MS))
        yield _step(cast, site, later, Tick(), (name, "times out"), QUIET)
    if caller.running is not None:
        if caller.running.is_async:
            yield _step(cast, site, caller, CancelCall(str(site.line)), (name, "cancels"), FREE)
        return
    for one in script[site.line]:
        label = (name, one.verb, *filter(None, (one.group, one.place, one.flag)))
        following = evolve(site, line=site.line + 1)
        if not one.is_call:
            if caller.is_idle:
                yield Move(label, FREE, dead(site))
        elif one.verb == "unpin" and not caller.kept:
            yield Move(label, FREE, following)
        else:
            calling = evolve(caller, running=one, kept=caller.kept[one.verb == "unpin" :])
            yield _step(
                cast,
                following,
                calling,
                Call(str(following.line), _operation(cast, site, one)),
                label,
                FREE,
            )


def _operation(cast: Cast, site: ActorSite, one: Instruction) -> Op:
    group = cast.groups.index(one.group)
    spec, node, pinned = cast.specs[group], NodeName(one.place), one.flag == "pinned"
    if one.verb == "put":
        return PutGroup(spec, cast.content(group, site.at), node=node, keep_pin=pinned)
    if one.verb == "get":
        return GetGroup(spec.group, near=node, keep_pin=pinned)
    return Do(c.Pin(spec.group, near=node) if one.verb == "pin" else c.Unpin(site.caller.kept[0]))


def _step(
    cast: Cast, site: ActorSite, caller: Caller, event: Any, label: tuple[str, ...], when: str
) -> Move:
    """Step the client with one event, and return the result as an action.

    A violation is stored in the resulting state, so it is reported only if the action is taken.
    """
    after = evolve(caller, machine=caller.machine.copy())
    ready = after.machine.step(event, after.now)
    for finding in audit(after.machine.state, after.machine.config):
        after.violation = ("ANSWER-1", finding)
    for reply in ready.reply:
        if after.running is None or reply.target != str(site.line):
            after.violation = ("ANSWER-1", f"call {reply.target} completed twice")
        else:
            _complete(cast, site, after, after.running, reply.message)
    return Move(
        label,
        when,
        evolve(site, caller=after),
        tuple([(send.target, send.message) for send in ready.send]),
    )


def _complete(
    cast: Cast, site: ActorSite, caller: Caller, call: Instruction, outcome: Done | Failed
) -> None:
    caller.running, group = None, cast.groups.index(call.group)
    if isinstance(outcome, Failed):
        if call.verb == "put" and outcome.definite:
            caller.unstored += (cast.manifest(group, site.at),)
        if (
            call.verb == "get"
            and outcome.refusal.reason in ("StaleCopy", "Freeing")
            and not caller.now
        ):
            caller.violation = ("ROUTE-1", "a read failed on a stale route without a new lookup")
        return
    value = outcome.value
    if call.verb != "unpin" and value.hold is not None:
        caller.kept += (value.hold,)
    if isinstance(value, PutDone):
        caller.stored += (value.copy,)
    if isinstance(value, GotGroup) and value.checksums not in [
        cast.content(group, at) for at in range(len(cast.clients) + 1)
    ]:
        caller.violation = ("BYTES-1", "a read returned data that was never written under its key")


def check(caller: Caller, state: DirectoryState) -> None:
    """Check that the results returned to the application agree with the directory's records."""
    if caller.violation is not None:
        raise InvariantViolation(*caller.violation)
    for group in state.groups.values():
        if group.target in caller.stored:
            raise InvariantViolation(
                "ANSWER-1", f"a put succeeded before {group.target} was readable"
            )
        if group.manifest in caller.unstored:
            raise InvariantViolation("ANSWER-1", "a put failed definitely, but its data is stored")
    client = caller.machine.state
    for hold in [hold for hold in caller.kept if hold not in client.lost_holds]:
        if hold.session != client.session.id or (
            hold.session in state.sessions and hold not in state.holds
        ):
            raise InvariantViolation("HOLD-1", f"{hold} has ended and is not reported as lost")
    for hold in state.held.get(client.session.id, ()) if caller.is_idle else ():
        if hold not in caller.kept:
            raise InvariantViolation(
                "HOLD-1", f"{hold} leaked: no call or application will release it"
            )
