"""How a world's client handles responses, and checks of what it learned against the cluster."""

from __future__ import annotations

from typing import Any

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core import requests as r
from pinfold.core.directory.state import DirectoryState
from pinfold.core.effects import Instance
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, Peer
from pinfold.verify.checker import real_client
from pinfold.verify.checker.node_model import NodeSite
from pinfold.verify.checker.participants import Cast
from pinfold.verify.checker.properties import DOOR
from pinfold.verify.checker.scripted_client import (
    ActorSite,
    Held,
    Instruction,
    Known,
    Script,
    Touched,
    held_of,
)
from pinfold.verify.checker.storage_model import cells_of, found, manifest_of

Sends = tuple[tuple[str, Any], ...]
"""`(target, message)` of each outgoing message."""


def hears(cast: Cast, script: Script, site: ActorSite, number: int) -> tuple[ActorSite, Sends]:
    """Deliver a message to a client, and return the new client and the messages that it sends.

    For example, the client answers `Written` with `EndWrite` immediately.
    """
    message = cast.messages.items[number].body
    if not site.alive:
        return site, ()
    if site.caller is not None:
        return real_client.hears(site, number), ()
    if isinstance(message, a.Answered):
        return _hears_answer(cast, script, site, number, message), ()
    if isinstance(message, a.Told):
        return site, ()
    return _hears_node(cast, site, message)


def _hears_answer(
    cast: Cast, script: Script, site: ActorSite, number: int, message: a.Answered
) -> ActorSite:
    answer = message.answer
    refused = isinstance(answer, a.Refused) and answer.refusal.reason
    sequence = message.sequence
    if refused in DOOR:
        if refused == "SessionEnded":
            return evolve(site, ended=True, asked=(), holds=(), heard=())
        kept = tuple(
            [evolve(one, again=True) if one.sequence == sequence else one for one in site.asked]
        )
        return evolve(site, asked=kept)
    before = dict(site.heard).get(sequence)
    if before is not None:
        if before != number:
            raise InvariantViolation("ONCE-1", f"command {sequence} got two different responses")
        return site
    asked = next((one for one in site.asked if one.sequence == sequence), None)
    if asked is None:
        return site
    left = tuple([one for one in site.asked if one is not asked])
    site = evolve(site, asked=left, heard=(*site.heard, (sequence, number)))
    instruction = script[asked.line][asked.which]
    return _learns(cast, site, instruction, answer)


def _learns(cast: Cast, site: ActorSite, one: Instruction, answer: Any) -> ActorSite:
    if one.verb in ("unpin", "unref"):
        group = cast.groups.index(one.group)
        ended = held_of(site, group, pin=one.verb == "unpin")
        return evolve(site, holds=tuple([held for held in site.holds if held is not ended]))
    if isinstance(answer, a.RequestReleased):
        return evolve(site, holds=())
    if isinstance(answer, a.Created):
        group = cast.group_at[answer.group]
        known = Known(group, answer.copy, answer.address, cast.manifest(group, site.at), True)
        return evolve(
            site, known=_with(site.known, known), holds=_held(site, group, answer.hold, answer.copy)
        )
    if isinstance(answer, a.Exists | a.Pinned):
        route = answer.route
        group = cast.group_at[answer.group]
        known = Known(group, route.copy, route.address, route.manifest, False)
        return evolve(
            site, known=_with(site.known, known), holds=_held(site, group, answer.hold, route.copy)
        )
    if isinstance(answer, a.Referred):
        return evolve(
            site, holds=(*site.holds, Held(cast.group_at[answer.group], answer.hold, NO_COPY))
        )
    if isinstance(answer, a.MoveAccepted):
        return evolve(site, moves=(*site.moves, (cast.group_at[answer.group], answer.move)))
    if isinstance(answer, a.ReplicaAccepted):
        return evolve(site, moves=(*site.moves, (cast.group_at[answer.group], answer.copy)))
    return site


def _held(site: ActorSite, group: int, hold: HoldId | None, copy: CopyId) -> tuple[Held, ...]:
    return site.holds if hold is None else (*site.holds, Held(group, hold, copy))


def _with(known: tuple[Known, ...], new: Known) -> tuple[Known, ...]:
    return (*[one for one in known if one.group != new.group], new)


def _hears_node(cast: Cast, site: ActorSite, message: Any) -> tuple[ActorSite, Sends]:
    """Handle a node's response. A response that does not match the pending request is dropped."""
    if site.request is None or message.token != site.request[2].token:
        if isinstance(message, r.Guarded):
            return site, _give_back(cast, site, message)
        return site, ()
    group, _, request = site.request
    done = evolve(site, request=None)
    if isinstance(message, r.Written):
        end = r.EndWrite(
            request.client, f"end-{request.token}", request.copy, cast.manifest(group, site.at)
        )
        known = next(one for one in site.known if one.copy == request.copy)
        return evolve(site, request=(group, "end", end)), ((str(known.node), end),)
    if isinstance(message, r.WriteEnded):
        kept = tuple(
            [evolve(one, writes=False) if one.copy == message.copy else one for one in site.known]
        )
        return evolve(done, known=kept), ()
    if isinstance(message, r.Guarded):
        known = next(one for one in site.known if one.copy == message.copy)
        writers = [
            w for w in range(len(cast.clients) + 1) if cast.manifest(group, w) == known.manifest
        ]
        content = cast.content(group, writers[0]) if writers else ()
        touch = Touched(
            group, known.node, message.guard, message.copy, message.tier, message.slots, content
        )
        return evolve(done, touched=(*site.touched, touch)), ()
    if isinstance(message, r.Blocks):
        known = next(one for one in site.known if one.copy == message.copy)
        if manifest_of(cast.specs[group], message.checksums) != known.manifest:
            raise InvariantViolation(
                "BYTES-1", f"a read of {message.copy} differs from the sealed data"
            )
    return done, ()


def _give_back(cast: Cast, site: ActorSite, message: r.Guarded) -> Sends:
    """Release a guard that was granted after the client gave up, unless the client is using it."""
    if any(
        one.guard == message.guard and str(one.node) == f"node/{message.node}"
        for one in site.touched
    ):
        return ()
    name = cast.clients[site.at]
    node = f"node/{message.node}"
    return ((node, r.Let(Peer(f"client/{name}"), f"late@{node}", message.guard)),)


def believes_record(site: ActorSite, state: DirectoryState) -> None:
    """HOLD-1, DUR-1: the directory retains a live session's acknowledged commands and holds."""
    if site.caller is not None:
        real_client.check(site.caller, state)
    if not site.alive or site.ended or site.session not in state.sessions:
        return
    applied, _ = state.progress[site.session]
    told = max([sequence for sequence, _ in site.heard], default=0)
    if applied < told:
        raise InvariantViolation(
            "DUR-1", f"command {told} was acknowledged, but only {applied} is recorded"
        )
    ending = [asked.message.body for asked in site.asked]
    if any(isinstance(body, c.ReleaseRequest) for body in ending):
        return
    for held in site.holds:
        if held.hold not in state.holds and not any(
            getattr(body, "hold", None) == held.hold for body in ending
        ):
            raise InvariantViolation(
                "HOLD-1", f"{held.hold} was granted and not released, but has no record"
            )


def believes_bytes(cast: Cast, site: ActorSite, node: NodeSite) -> None:
    """USE-1: data that a client reads zero-copy stays unchanged until it releases its guard."""
    machine = node.machine
    if machine is None:
        return
    for touch in site.touched:
        if touch.node != machine.config.address:
            continue
        guard = machine.state.guards.get(touch.guard)
        if guard is None or guard.copy != touch.copy:
            if node.boot == 1:
                raise InvariantViolation(
                    "USE-1", f"guard {touch.guard} on {touch.copy} ended while its holder reads"
                )
            continue
        blocks = len(cast.specs[touch.group].sizes)
        values = found(node.cells, cells_of(Instance(touch.copy, touch.tier, touch.slots), blocks))
        if values != touch.checksums and not node.injured:
            raise InvariantViolation(
                "USE-1", f"the bytes of {touch.copy} changed under guard {touch.guard}"
            )
