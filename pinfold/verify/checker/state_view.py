"""One state of a world as JSON: each participant's data, the enabled steps and the refusals.

    world = World(load_world("move"))
    state = world.initial()
    look(world, state)["next"]   # [{"text": "a requests: pin g", "fault": False, ...}, ...]
    state = go(world, state, 0)  # take the first of those steps

A step is identified by its index in `next`, so a user interface needs no parser. The course's
playground (`docs/learn/play/`) is built on this module. Counterexamples in the Informal Trace
Format show states as `describe_state` does.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from itertools import pairwise
from typing import Any, Final

from pinfold.core import commands as c
from pinfold.core import effects
from pinfold.core.answers import Answered, Told
from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import NO_COPY, NodeName, Peer, SessionId
from pinfold.core.invariants import INVARIANTS
from pinfold.core.orders import Order
from pinfold.core.reports import Report
from pinfold.verify.checker.formatting import is_message, message, value, what_happened
from pinfold.verify.checker.participants import NOW, Cast
from pinfold.verify.checker.play import short
from pinfold.verify.checker.search import Found, Outcome, explore
from pinfold.verify.checker.step_cache import Label, Words
from pinfold.verify.checker.world import DIR, NODES, OLD, STORE, Packed, State, World

STATES_MAX: Final = 20_000
"""The default limit on the states that one search for a violation visits."""


def look(world: World, state: State) -> dict[str, Any]:
    """Return a state as JSON, with its enabled steps and the commands that would be refused.

    - `next`: the enabled steps, in the order of the indexes that `go` takes.
    - `refused`: the commands that the directory would refuse now.
    - `broken`: None, or the violation here: a deadlock, or an enabled step that violates an
      invariant. Such a step ends the trace, so `next` is then empty.
    """
    found = disaster(world, state, states_max=1)
    broken = found if found["outcome"] in ("SAFETY", "DEADLOCK") else None
    ends = broken is not None and broken["last"]
    return {
        **seen(world, state),
        "next": []
        if ends
        else [_step(world, state, label, fault) for _, fault, label in world.successors(state)],
        "refused": list(_refused(world, state)),
        "broken": broken,
    }


def go(world: World, state: State, at: int) -> State:
    """Take the step with index `at` in `next`, and return the resulting state.

    Raises `InvariantViolation` if that step violates an invariant.
    """
    after, _, label = world.successors(state)[at]
    world.trying = label
    world.check(after)
    return after


class _From(Packed):
    """A world whose search starts from a given state."""

    def __init__(self, world: World, state: State) -> None:
        super().__init__(world)
        self.begin = state

    def initial(self) -> int:
        return self.world.pack(self.begin)


def disaster(world: World, state: State, *, states_max: int = STATES_MAX) -> dict[str, Any]:
    """Search for the shortest trace from `state` to a violation, and return the result as JSON.

    `steps` holds the index in `next` of each step. `last` describes the step that then violates an
    invariant, or is "" if the final state itself is the violation.
    """
    found = explore(_From(world, state), states_max=states_max)
    wrong = found.outcome not in (Outcome.FINE, Outcome.INCOMPLETE)
    return {
        "outcome": found.outcome.name,
        "invariant": found.invariant,
        "what": found.what.partition("\n")[0] if wrong else "",
        "promise": INVARIANTS[found.invariant].statement if found.invariant else "",
        "steps": _places(world, found) if wrong else [],
        "states": found.states,
        "complete": found.complete,
        "last": headline(world.cast, found.path[-1][1][0]) if wrong and not found.end else "",
    }


def _places(world: World, found: Found) -> list[int]:
    states = [state for state, _ in found.path] + ([found.end] if found.end else [])
    return [
        [after for after, _, _ in world.successors(one)].index(other)
        for one, other in pairwise(states)
    ]


def _step(world: World, state: State, label: Label, fault: bool) -> dict[str, Any]:
    """Return an enabled step as JSON.

    `message` is the index in `network` of the step's message, or -1. `answers` lists the responses
    that clients receive in the step.
    """
    cast, (words, (sent, heard)) = world.cast, label
    under_way = state[world.fixed :]
    number = _message_of(words)
    return {
        "text": headline(cast, words),
        "detail": what_happened(cast, words),
        "about": _about(cast, words, sent),
        "fault": fault,
        "message": under_way.index(number) if number in under_way else -1,
        "answers": [_letter(cast, number) for _, number in heard],
    }


_MESSAGES: Final = {
    "deliver": "{who} receives: {what}",
    "deliver to the deposed": "the replaced directory receives: {what}",
    "duplicate": "{who} receives: {what} (a duplicate will follow)",
    "drop": "lost on its way to {who}: {what}",
    "nobody is there": "{who} is down and does not receive: {what}",
    "crash in a commit that did not happen": (
        "the directory receives: {what}, and crashes before the commit"
    ),
}
_WORK: Final = {
    "": "{node} completes I/O: {kind}",
    "fails": "I/O fails at {node}: {kind}",
    "rots": "corrupt data at {node}: {kind}",
}
_DUE: Final = {
    "session over": "session {} expires",
    "lease over": "the lease of {} expires",
    "grace over": "the grace period of {} ends",
    "deadline": "the deadline of {} passes",
    "absent too long": "{} has been unreachable for too long",
}
_LOST: Final = "and the answer is lost:"


def headline(cast: Cast, words: Words) -> str:
    """Summarize a step in a few words, without IDs and sequence numbers."""
    if _LOST in words:
        return f"{headline(cast, words[: words.index(_LOST)])}; its answer is lost"
    match words:
        case (str(head), int(number), *rest) if head in _MESSAGES:
            letter = cast.messages.items[number]
            text = _MESSAGES[head].format(who=short(letter.target), what=_kind(letter.body))
            return " ".join([text, *map(str, rest)])
        case ("work", node, kind, _, way):
            return _WORK[way].format(node=node, kind=kind)
        case ("due", str(what), who) if what in _DUE:
            return f"time passes: {_DUE[what].format(who)}"
        case ("due", *what):
            return f"time passes: {' '.join(map(str, what))}"
        case (client, "die") | ("client dies", client):
            return f"{client} crashes"
        case ("again", client, what):
            return f"{client} times out and retries ({what})"
        case (client, *what) if client in cast.clients:
            return (
                f"{client} requests: "
                f"{' '.join(str(word) for word in what if not str(word).startswith('#'))}"
            )
    return " ".join(str(word) for word in words if word != "")


def step_in_words(cast: Cast, label: Label) -> str:
    """Summarize a step and the responses that it sends to clients."""
    words, (_, heard) = label
    told = [
        f"{short(one.target)} is sent: {_kind(one.body)}"
        for one in (cast.messages.items[number] for _, number in heard)
    ]
    return "; ".join([headline(cast, words), *told])


def _inner(body: Any) -> Any:
    if isinstance(body, Answered | Told):
        return body.answer
    return body.body if isinstance(body, c.Command | Order) else body


def _kind(body: Any) -> str:
    if isinstance(body, Report):
        return ", ".join(type(fact).__name__ for fact in body.facts)
    return type(_inner(body)).__name__


def _message_of(words: Words) -> int:
    return words[1] if len(words) > 1 and is_message(words, 1) else -1


def _about(cast: Cast, words: Words, sent: Sequence[int]) -> str:
    """Return the first docstring sentence of a step's message or storage operation, or ""."""
    if words[0] == "work":
        return _first_sentence(getattr(effects, str(words[2])))
    number = _message_of(words)
    if number < 0 and sent and words[0] in cast.clients:
        number = sent[0]
    return meaning(cast.messages.items[number].body) if number >= 0 else ""


def meaning(body: Any) -> str:
    """Return the first docstring sentence of a message's payload, or of each fact in a report."""
    if isinstance(body, Report):
        return " ".join(_first_sentence(type(fact)) for fact in body.facts)
    return _first_sentence(type(_inner(body)))


def _first_sentence(kind: type) -> str:
    return re.split(r"(?<=[.?!;]) ", " ".join((kind.__doc__ or "").split()), maxsplit=1)[0].replace(
        ";", "."
    )


def _refused(world: World, state: State) -> Iterator[dict[str, str]]:
    """Yield the refusals that the directory returns for dry runs (`Explain`) of common commands."""
    machine = world.parties.directories.items[state[DIR]].machine
    if machine is None:
        return
    asked = machine.copy()
    for at, spec in enumerate(world.cast.specs):
        for body in _bodies(world.cast, spec):
            ready = asked.step(c.Explain(Peer("client/look"), "look", SessionId(0), body), NOW)
            refusal = ready.reply[0].message.answer.refusal
            if refusal is not None:
                yield {
                    "ask": message(world.cast, body),
                    "group": world.cast.groups[at],
                    "reason": refusal.reason,
                    "why": refusal.info.meaning,
                    "check": refusal.check,
                    "row": refusal.row,
                    "holder": refusal.holder,
                }


def _bodies(cast: Cast, spec: c.Spec) -> Iterator[c.Body]:
    group = spec.group
    yield from (c.Create(spec), c.Pin(group), c.Ref(group))
    yield from (c.Move(group, NodeName(place)) for place in (*cast.nodes, *cast.stores))
    yield c.Evict(group)


def seen(world: World, state: State) -> dict[str, Any]:
    """Return each participant's state as JSON. A crashed directory shows its durable state."""
    parties, cast = world.parties, world.cast
    site = parties.directories.items[state[DIR]]
    record = site.asleep if site.machine is None else site.machine.state
    assert record is not None
    cells = parties.stores.items[state[STORE]]
    budgets = zip(cast.file.faults, parties.budgets.items[state[world.budget]], strict=True)
    return {
        "directory": _directory(world, record, site.machine is not None),
        "deposed": state[OLD] != parties.nobody,
        "nodes": {name: _node(world, state[NODES + at]) for at, name in enumerate(cast.nodes)},
        "stores": sorted(
            f"{place} c0.{revision}.{ordinal}" for place, revision, ordinal, _ in cells
        ),
        "clients": {
            name: _client(world, state[world.clients + at]) for at, name in enumerate(cast.clients)
        },
        "network": [_letter(cast, number) for number in state[world.fixed :]],
        "budgets": {fault: left for (fault, limit), left in budgets if limit},
    }


def _letter(cast: Cast, number: int) -> dict[str, str]:
    one = cast.messages.items[number]
    return {
        "to": short(one.target),
        "kind": _kind(one.body),
        "text": message(cast, one.body),
        "about": meaning(one.body),
    }


def _directory(world: World, record: DirectoryState, up: bool) -> dict[str, Any]:
    cast = world.cast
    owners = dict(zip(world.parties.sessions, cast.clients, strict=True))
    groups: dict[str, Any] = {}
    for at, spec in enumerate(cast.specs):
        group = record.groups.get(spec.group)
        if group is not None:
            copies = {
                str(one.id): {"role": one.role.name, "at": str(one.node), "absent": one.absent}
                for one in record.copies[spec.group]
            }
            groups[cast.groups[at]] = {
                "state": group.state.name,
                "epoch": group.epoch,
                "leaving": group.leaving,
                "copies": copies,
            }
    holds = {
        str(one.id): {
            "kind": one.kind.name,
            "group": value(cast, one.group),
            "copy": "" if one.copy == NO_COPY else str(one.copy),
            "client": owners.get(SessionId(one.id.session), ""),
            "lost": one.lost,
        }
        for one in record.holds.values()
    }
    return {
        "up": up,
        "term": record.meta.term,
        "revision": record.meta.revision,
        "groups": groups,
        "holds": holds,
    }


def _node(world: World, number: int) -> dict[str, Any]:
    site = world.parties.nodes.items[number]
    told: dict[str, Any] = {
        "up": site.machine is not None,
        "boot": site.boot,
        "term": 0,
        "incarnation": 0,
        "copies": {},
        "guards": {},
        "works": [],
    }
    if site.machine is not None:
        state = site.machine.state
        told |= {
            "term": state.links[0].term,
            "incarnation": state.links[0].incarnation,
            "copies": {str(copy_id): copy.condition.name for copy_id, copy in state.copies.items()},
            "guards": {
                str(guard.guard): {"copy": str(guard.copy), "owner": guard.owner}
                for guard in state.guards.values()
            },
            "works": [f"{type(work).__name__} {work.job}" for work in site.works],
        }
    return told


def _client(world: World, number: int) -> dict[str, Any]:
    site = world.parties.actors.items[number]
    return {
        "alive": site.alive,
        "line": site.line,
        "waits": bool(site.asked) or site.request is not None,
        "holds": sorted(str(held.hold) for held in site.holds),
    }
