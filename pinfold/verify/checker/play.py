"""Replay of a world from text, one step per line, which is how counterexamples are saved.

    deliver TARGET MESSAGE   a message in flight arrives
    deposed TARGET MESSAGE   the message arrives at the deposed directory
    drop TARGET MESSAGE      the message is lost
    repeat TARGET MESSAGE    the message arrives, and a duplicate stays in flight
    finish NODE KIND JOB     storage I/O completes (`fail`: with an error; `rot`: with corruption)
    due PARTY TIMER          a timer fires
    tick PARTY               a Tick in which no new timer fires
    crash PARTY, start PARTY, end PARTY, depose directory, commit, exit NODE CLIENT
    CLIENT VERB ...          a client runs its next instruction
    CLIENT again NUMBER      a client retries (`CLIENT gives up VERB`: abandons a request)
    rest                     run without faults until the world is quiescent

Parentheses describe side effects, such as `(dies before it speaks)`. `(2)` selects the second of
several messages with the same text.
"""

from __future__ import annotations

import re
from collections.abc import Sequence
from typing import Any, Final

from pinfold.core.errors import InvariantViolation
from pinfold.verify.checker.formatting import is_message, message
from pinfold.verify.checker.keys import message_key
from pinfold.verify.checker.participants import Cast
from pinfold.verify.checker.pool import digest_of
from pinfold.verify.checker.search import Found, Outcome
from pinfold.verify.checker.step_cache import Words
from pinfold.verify.checker.world import DIR, NODES, State, World
from pinfold.verify.checker.world_file import WorldFile

VERBS: Final = (
    "deliver",
    "deposed",
    "drop",
    "repeat",
    "finish",
    "fail",
    "rot",
    "due",
    "tick",
    "crash",
    "start",
    "end",
    "depose",
    "commit",
    "exit",
    "rest",
)
"""The keywords that can start a line. Any other line starts with a client's name."""

IMPOSSIBLE: Final = "(this can't happen here)"
REST_STATES_MAX: Final = 200_000

_MESSAGES: Final = {
    "deliver": "deliver",
    "nobody is there": "deliver",
    "deliver to the deposed": "deposed",
    "duplicate": "repeat",
    "drop": "drop",
    "crash in a commit that did not happen": "deliver",
}
_BESIDE: Final = {
    "crash in a commit that did not happen": "dies before the commit",
    "and it dies after the commit, before it speaks": "dies before it speaks",
    "its last byte work lands": "its last byte work lands",
    "crash after the commit": "after the commit",
}
_LOST: Final = "and the answer is lost:"
_LIVES: Final = {"restart": "start", "ends": "end"}
_WAYS: Final = {"": "finish", "fails": "fail", "rots": "rot"}


def line_of(cast: Cast, words: Words, net: Sequence[int]) -> str:
    """Format a step as a scenario line. `in_flight` holds the message IDs before the step."""
    beside = [_BESIDE[word] for word in words if isinstance(word, str) and word in _BESIDE]
    if _LOST in words:
        lost = words.index(_LOST)
        beside.append(f"lost: {message(cast, cast.messages.items[words[lost + 1]].body)}")
        words = words[:lost]
    plain = " ".join(_plain(cast, words, net).split())
    return " ".join([plain, *(f"({one})" for one in beside)])


def _plain(cast: Cast, words: Words, net: Sequence[int]) -> str:
    if words[0] in _MESSAGES and is_message(words, 1):
        return f"{_MESSAGES[words[0]]} {_letter(cast, words[1], net)}"
    match words:
        case ("work", node, kind, job, way):
            return f"{_WAYS[way]} {node} {kind} {job}"
        case ("due", party, *what):
            return " ".join(
                map(str, ("due", *(() if party in cast.nodes else ("directory",)), party, *what))
            )
        case ("again" | "gives up", client, what):
            return f"{client} {words[0]} {what}"
        case ("tick",) | ("tick of the deposed",):
            return "tick deposed" if words[0] != "tick" else "tick directory"
        case ("the deposed directory ends",):
            return "end deposed"
        case ("crash" | "crash after the commit" | "client dies" | "restart" | "ends", party, *_):
            return f"{_LIVES.get(words[0], 'crash')} {party}"
    return " ".join(map(str, words))


def _letter(cast: Cast, number: int, net: Sequence[int]) -> str:
    """Format a message's target and text, with an ordinal to tell look-alikes apart."""

    def text(one: int) -> str:
        letter = cast.messages.items[one]
        return f"{short(letter.target)} {message(cast, letter.body)}"

    def digest(one: int) -> bytes:
        letter = cast.messages.items[one]
        return digest_of(message_key(letter.target, letter.body))

    mine = text(number)
    alike = sorted(
        {one for one in net if one != number and text(one) == mine} | {number}, key=digest
    )
    place = alike.index(number) + 1
    return mine if place == 1 else f"{mine} ({place})"


def _bare(line: str) -> str:
    """Replace each number in a line with `N`, except digits that are part of a name."""
    return re.sub(r"(?<![a-zA-Z\d])\d+", "N", line)


def short(peer: str) -> str:
    return "directory" if peer == "directory/0" else peer.partition("/")[2]


class Play:
    """A world that is stepped one scenario line at a time.

    `lines` collects the steps' output until the caller clears it. Each step is checked as in the
    model checker, and a violation is raised instead of added to `lines`.
    """

    def __init__(self, file: WorldFile) -> None:
        self.world = World(file)
        self.state: State = self.world.initial()
        self.lines: list[str] = []

    def do(self, words: Sequence[str]) -> None:
        """Execute one scenario line.

        If the step is not enabled but exactly one enabled step differs only in its numbers, execute
        and print that step. Otherwise print `IMPOSSIBLE` and change nothing.
        """
        if list(words) == ["rest"]:
            self.rest()
            return
        line, world = " ".join(words), self.world
        net = self.state[world.fixed :]
        steps: dict[str, tuple[State, Any]] = {}
        for after, _, label in world.successors(self.state):
            steps.setdefault(line_of(world.cast, label[0], net), (after, label))
        if line not in steps:
            alike = [other for other in steps if _bare(other) == _bare(line)]
            if len(alike) != 1:
                self.lines.append(IMPOSSIBLE)
                return
            line = alike[0]
            self.lines.append(f"({line})")
        after, label = steps[line]
        world.trying = label
        world.check(after)
        self._tell(after, label[1])
        self.state = after

    def rest(self) -> None:
        """Advance to the first quiescent state that a search without faults finds.

        Raises `InvariantViolation` (LIVE-1) if there is none.
        """
        world = self.world
        seen, work = {self.state}, [self.state]
        while work and len(seen) <= REST_STATES_MAX:
            state = work.pop()
            if not world.why_not_quiescent(state):
                self.state = state
                self.lines.append("at rest")
                return
            for after, fault, label in reversed(world.successors(state)):
                if not fault and after not in seen:
                    seen.add(after)
                    world.trying = label
                    world.check(after)
                    work.append(after)
        why = world.why_not_quiescent(self.state)
        raise InvariantViolation(
            "LIVE-1", f"quiescence is unreachable in {len(seen):,} states from here: {why}"
        )

    def _tell(self, after: State, out: Any) -> None:
        """Append a step's output in `Ready` order: records, messages, storage I/O, replies."""
        cast = self.world.cast
        sent, heard = out
        self.lines += self._records(after)
        letters = [("send", number) for number in sent] + [("reply", number) for _, number in heard]
        shown = [(way, cast.messages.items[number]) for way, number in letters]
        told = [f"  {way} {short(one.target)}: {message(cast, one.body)}" for way, one in shown]
        self.lines += told[: len(sent)] + self._works(after) + told[len(sent) :]

    def _records(self, after: State) -> list[str]:
        """Format the group records that the step changed."""
        directories = self.world.parties.directories.items
        before, now = directories[self.state[DIR]].machine, directories[after[DIR]].machine
        if before is None or now is None:
            return []
        cast, lines = self.world.cast, []
        for at, spec in enumerate(cast.specs):
            was = (before.state.groups.get(spec.group), before.state.copies.get(spec.group, ()))
            group, copies = now.state.groups.get(spec.group), now.state.copies.get(spec.group, ())
            if group is not None and (group, copies) != was:
                listed = ", ".join(
                    f"{one.id} {one.role.name}{' absent' * one.absent} at {one.node}"
                    for one in copies
                )
                lines.append(
                    f"  record {cast.groups[at]} {group.state.name} e{group.epoch} [{listed}]"
                )
            elif group is None and was[0] is not None:
                lines.append(f"  record {cast.groups[at]} deleted")
        return lines

    def _works(self, after: State) -> list[str]:
        """Format the storage operations that the step started."""
        nodes, lines = self.world.parties.nodes.items, []
        for place in range(NODES, self.world.clients):
            known = {work.job for work in nodes[self.state[place]].works}
            for work in nodes[after[place]].works:
                if work.job not in known:
                    target = getattr(work, "target", None) or getattr(work, "instance", None)
                    what = (
                        ""
                        if target is None
                        else f" {target.copy} in {target.place or target.tier.name}"
                    )
                    lines.append(
                        f"  work {self.world.cast.nodes[place - NODES]}: {type(work).__name__} "
                        f"{work.job}{what}"
                    )
        return lines


def script_of(world: World, found: Found) -> list[str]:
    """Return the steps of a counterexample as scenario lines."""
    return [
        line_of(world.cast, label[0], state[world.fixed :])
        for state, label in found.path
        if label[0]
    ]


def scenario(file: WorldFile, script: list[str], found: Found, mutant: str) -> str:
    """Return the text of a scenario file that replays a counterexample.

    Without a mutant, the last step of a safety violation fails in the production code, so that step
    has no recorded output.
    """
    command = f"pinfold check --world {file.name}" + (f" --mutant {mutant}" if mutant else "")
    blocks = [
        [f"# Found by `{command}`.", f"# {found.outcome.name}: {found.what.splitlines()[0]}."]
    ]
    play = Play(file)
    blocks.append([f"explore {file.name}"])
    told = script if mutant or found.outcome is not Outcome.SAFETY else script[:-1]
    silent: list[str] = []
    for line in told:
        play.do(line.split())
        silent.append(line)
        if play.lines:
            blocks.append([*silent, "----", *play.lines])
            silent, play.lines = [], []
    blocks.append([*silent, *script[len(told) :], "rest", "----", "at rest"])
    return "\n\n".join("\n".join(line.rstrip() for line in block) for block in blocks) + "\n"
