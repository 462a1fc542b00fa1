"""A scripted client, which sends real commands with sequence numbers and records the responses.

It models only what the directory and the nodes can observe of a client. `responses.py` handles its
responses, and `real_client.py` runs the real client state machine instead.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence
from typing import Any, Final, NamedTuple

from attrs import define, field

from pinfold.core import commands, requests
from pinfold.core.errors import REFUSALS
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, HoldId, NodeName, Peer, Runs, SessionId, Tier
from pinfold.verify.checker.keys import Key
from pinfold.verify.checker.node_model import ANY_TIME, WHEN_IDLE
from pinfold.verify.checker.participants import DIRECTORY, Participants
from pinfold.verify.checker.verbs import CALLS, COMMANDS, FINAL_VERBS, VERBS
from pinfold.verify.checker.world_file import WorldFileError, format_choices

CRASH: Final = "crash_client"
SETUP: Final = "setup"
OK: Final = "ok"
SKIPPED: Final = "skipped"
"""The result of a `call` line whose expression is false."""
EMPTY: Final = "empty"
"""The result of a prefix pin that succeeds without pinning a group."""


@define
class KnownCopy:
    """A copy that the client learned of from a response.

    `writes` means that the client is the copy's writer.
    """

    group: int
    copy: CopyId
    node: Peer
    manifest: bytes
    writes: bool


@define
class ClientHold:
    group: int
    hold: HoldId
    copy: CopyId


@define
class GuardedRead:
    """A zero-copy read in progress under a guard, with the checksums that the client expects."""

    group: int
    node: Peer
    guard: int
    copy: CopyId
    tier: Tier
    slots: Runs
    checksums: tuple[int, ...]


@define
class PendingCommand:
    """A command that has no response yet.

    `can_retry`: the directory refused to admit it, so the client may resend it immediately.
    """

    sequence: int
    line: int
    alternative: int
    message: commands.Command
    can_retry: bool = False


@define
class ClientModel:
    """One state of a client in a world. Treat it as immutable."""

    index: int
    session: SessionId
    alive: bool = True
    ended: bool = False
    """Whether the client has received the refusal `SessionEnded` from the directory."""
    line: int = 0
    next_sequence: int = 1
    pending: tuple[PendingCommand, ...] = ()
    request: tuple[int, str, Any] | None = None
    """`(group, phase, message)` of the unanswered request to a node, or None."""
    request_alternative: int = 0
    """The alternative of the previous line that sent `request`, or 0 without a request."""
    received: tuple[tuple[int, int], ...] = ()
    """Received responses that the directory may still resend: `(sequence number, message ID)`."""
    known_copies: tuple[KnownCopy, ...] = ()
    moves: tuple[tuple[int, CopyId], ...] = ()
    holds: tuple[ClientHold, ...] = ()
    guarded_reads: tuple[GuardedRead, ...] = ()
    application: Any = None
    """The `real_client.Application` if the script consists of `call` lines, otherwise None."""

    @property
    def key(self) -> Key:
        if not self.alive:
            return (self.index, "dead")
        if self.application is not None:
            return (self.index, self.line, self.application.key)
        return (repr(self),)


class LineResult(NamedTuple):
    """How one run of an instruction ended: `OK`, `SKIPPED`, `EMPTY` or a refusal's reason."""

    instruction: Instruction
    outcome: str


@define
class ClientAction:
    label: tuple[Any, ...]
    trigger: str
    model: ClientModel
    send: tuple[tuple[str, Any], ...] = ()
    results: tuple[LineResult, ...] = ()


def find_known_copy(model: ClientModel, group: int) -> KnownCopy | None:
    return next((each for each in reversed(model.known_copies) if each.group == group), None)


def find_hold(model: ClientModel, group: int, *, pin: bool) -> ClientHold | None:
    return next(
        (each for each in model.holds if each.group == group and (each.copy != NO_COPY) is pin),
        None,
    )


def iter_client_actions(
    participants: Participants, script: Script, model: ClientModel
) -> Iterator[ClientAction]:
    """Yield the client's possible actions: crash, retry, give up, or run the next instruction."""
    if not model.alive:
        return
    name = participants.clients[model.index]
    if participants.file.get_fault_budget(CRASH):
        yield ClientAction(("client dies", name), CRASH, make_dead_client(model))
    for pending in model.pending:
        trigger = ANY_TIME if pending.can_retry else WHEN_IDLE
        kept = tuple(
            [evolve(each, can_retry=False) if each is pending else each for each in model.pending]
        )
        yield ClientAction(
            ("again", name, pending.sequence),
            trigger,
            evolve(model, pending=kept),
            ((DIRECTORY, pending.message),),
        )
    if model.request is not None:
        _, phase, message = model.request
        node = _find_request_target(model, message)
        yield ClientAction(("again", name, phase), WHEN_IDLE, model, ((node, message),))
        yield ClientAction(("gives up", name, phase), WHEN_IDLE, end_request(model))
        return
    if any(not script[pending.line][pending.alternative].is_async for pending in model.pending):
        return
    # A line is skipped if none of its alternatives applies.
    for line in range(model.line, len(script)):
        model = evolve(model, line=line)
        actions = [
            _make_instruction_action(participants, model, instruction, alternative, name)
            for alternative, instruction in enumerate(script[line])
        ]
        if any(actions):
            yield from filter(None, actions)
            return


def end_request(model: ClientModel) -> ClientModel:
    return evolve(model, request=None, request_alternative=0)


def make_dead_client(model: ClientModel) -> ClientModel:
    return ClientModel(model.index, model.session, alive=False)


def _find_request_target(model: ClientModel, message: Any) -> str:
    if isinstance(message, requests.Let):
        return message.token.partition("@")[2]
    return str(next(each.node for each in model.known_copies if each.copy == message.copy))


def _make_instruction_action(
    participants: Participants,
    model: ClientModel,
    instruction: Instruction,
    alternative: int,
    name: str,
) -> ClientAction | None:
    """Return the action that starts an instruction, or None if the instruction does not apply."""
    label = (
        name,
        instruction.verb,
        *filter(None, (instruction.group, instruction.place, instruction.flag)),
    )
    done_at_once = (LineResult(instruction, OK),)
    if instruction.verb == "die":
        return ClientAction(label, ANY_TIME, make_dead_client(model), (), done_at_once)
    if instruction.verb == "close":
        if model.pending:
            return None
        close = commands.CloseSession(Peer(f"client/{name}"), "close", model.session)
        return ClientAction(
            label, ANY_TIME, make_dead_client(model), ((DIRECTORY, close),), done_at_once
        )
    if instruction.verb == "prefetch":
        query = commands.Locate(
            Peer(f"client/{name}"),
            "prefetch",
            (participants.specs[participants.groups.index(instruction.group)].group,),
            prefetch=True,
        )
        return ClientAction(
            label, ANY_TIME, evolve(model, line=model.line + 1), ((DIRECTORY, query),), done_at_once
        )
    if instruction.verb in COMMANDS:
        body = _build_command_body(participants, model, instruction)
        if model.ended or body is None:
            return None
        sequence = model.next_sequence
        low = min([pending.sequence for pending in model.pending], default=sequence)
        message = commands.Command(Peer(f"client/{name}"), model.session, sequence, low, body)
        sending = evolve(
            model,
            line=model.line + 1,
            next_sequence=sequence + 1,
            pending=(*model.pending, PendingCommand(sequence, model.line, alternative, message)),
            received=tuple(
                [instruction for instruction in model.received if instruction[0] >= low]
            ),
        )
        return ClientAction((*label, f"#{sequence}"), ANY_TIME, sending, ((DIRECTORY, message),))
    model = evolve(model, request_alternative=alternative)
    return _make_node_request_action(participants, model, instruction, label)


def _build_command_body(
    participants: Participants, model: ClientModel, instruction: Instruction
) -> commands.Body | None:
    """Return an instruction's command, or None if the hold or move that it needs is missing."""
    verb = instruction.verb
    place = NodeName(instruction.place)
    flag = instruction.flag
    if verb == "release":
        return commands.ReleaseRequest("")
    if verb == "drain":
        return commands.Drain(place, flag != "off")
    group = participants.groups.index(instruction.group)
    spec = participants.specs[group]
    if verb in ("unpin", "unref"):
        held = find_hold(model, group, pin=verb == "unpin")
        release = commands.Unpin if verb == "unpin" else commands.Unref
        return None if held is None else release(held.hold)
    if verb in ("cancel", "drop"):
        copy = dict(model.moves).get(group)
        kind = commands.CancelMove if verb == "cancel" else commands.DropReplica
        return None if copy is None else kind(spec.group, copy)
    bodies: dict[str, commands.Body] = {
        "create": commands.Create(spec, place, pin=flag != "unpinned", wait=flag == "wait"),
        "move": commands.Move(spec.group, place, flag == "pinned"),
        "replicate": commands.Replicate(spec.group, place),
        "evict": commands.Evict(spec.group, 0, flag == "wait"),
        "pin": commands.Pin(spec.group, near=place),
        "ref": commands.Ref(spec.group),
    }
    return bodies[verb]


def _make_node_request_action(
    participants: Participants, model: ClientModel, instruction: Instruction, label: tuple[str, ...]
) -> ClientAction | None:
    """Return the action that sends a request to a node, or None if the copy or guard is missing."""
    group = participants.groups.index(instruction.group)
    known_copy = find_known_copy(model, group)
    guarded_read = next((other for other in model.guarded_reads if other.group == group), None)
    name = participants.clients[model.index]
    peer = Peer(f"client/{name}")
    token = f"{instruction.verb}{model.line}"
    message: Any
    blocks = tuple(range(len(participants.specs[group].sizes)))
    if instruction.verb == "let":
        if guarded_read is None:
            return None
        message = requests.Let(peer, f"{token}@{guarded_read.node}", guarded_read.guard)
        remaining = tuple([other for other in model.guarded_reads if other is not guarded_read])
        waiting = evolve(
            model, line=model.line + 1, request=(group, "let", message), guarded_reads=remaining
        )
        return ClientAction(label, ANY_TIME, waiting, ((str(guarded_read.node), message),))
    if (
        known_copy is None
        or not known_copy.node
        or (instruction.verb == "write") is not known_copy.writes
    ):
        return None
    if instruction.verb == "write":
        # If the script instruction has the flag `whole`, the `Write` includes the manifest and
        # needs no separate `EndWrite`.
        manifest = (
            participants.manifest_for(group, model.index) if instruction.flag == "whole" else b""
        )
        message = requests.Write(
            peer,
            token,
            known_copy.copy,
            blocks,
            participants.block_checksums(group, model.index),
            manifest=manifest,
        )
    elif instruction.verb == "read":
        message = requests.Read(peer, token, known_copy.copy, blocks)
    else:
        message = requests.Acquire(peer, token, f"process:{name}", known_copy.copy)
    waiting = evolve(model, line=model.line + 1, request=(group, instruction.verb, message))
    return ClientAction(label, ANY_TIME, waiting, ((str(known_copy.node), message),))


EXPRESSION_LINE: Final = re.compile(r"(then )?(async )?call (?:(\w+) = )?(.*?\(.*?)(?: => (.*))?")
OUTCOMES: Final = re.compile(r" ->((?: [?!]?\w+)+)(?= => |$)")


@define(frozen=True)
class Instruction:
    """One parsed script instruction.

    `group` and `place` (a node or a shared store) are names from the script, or "" if omitted.
    """

    verb: str
    group: str = ""
    place: str = ""
    flag: str = ""
    is_async: bool = False
    is_call: bool = False
    waits_for_idle: bool = False
    expression: str = ""
    """The operations of a line `call [VARIABLE =] EXPRESSION [-> OUTCOMES] [=> EXPECTED]`."""
    variable: str = ""
    outcomes: tuple[str, ...] = ()
    """How a call may end: "ok", a refusal's reason, or "?REASON" for one that needs a fault.

    An empty tuple allows every outcome.
    """
    expected: str = ""
    intended_outcomes: tuple[str, ...] = (OK,)
    """The outcomes of which some execution must have one, or else the line is dead."""
    line: int = field(default=0, repr=False)
    text: str = field(default="", repr=False)
    """The instruction as written, up to its outcomes. Empty for a script's implicit end."""


Script = tuple[tuple[Instruction, ...], ...]
"""A client's script: for each line, its alternative instructions."""


def parse_script(
    world: str,
    lines: Sequence[str],
    groups: Sequence[str],
    places: Sequence[str],
    owner: str = "script",
) -> Script:
    """Parse a client's script. Raises `WorldFileError`, which names `owner` and the line.

    `die` is appended unless the last line already ends the client.
    """
    script: Script = ()
    for number, text in enumerate(lines):
        where = f"world {world}: {owner}, line {number + 1}"
        line = [_parse_alternative(where, number, part, groups, places) for part in text.split("|")]
        script = (*script, tuple(line))
        if owner == SETUP and any(each.is_call for each in line):
            raise WorldFileError(f"{where}: the setup cannot use `call`; use {', '.join(VERBS)}")
        if any(each.is_call != script[0][0].is_call for each in line):
            raise WorldFileError(
                f"{where}: a script cannot mix `call` lines with other instructions; "
                "give each kind its own client"
            )
    if not script or any(each.verb not in FINAL_VERBS for each in script[-1]):
        script = (*script, (Instruction("die"),))
    return script


def _parse_alternative(
    where: str, number: int, text: str, groups: Sequence[str], places: Sequence[str]
) -> Instruction:
    line = " ".join(text.split())
    listed = " ".join(OUTCOMES.findall(line)).split()
    for outcome in listed:
        if outcome not in (OK, f"!{SKIPPED}", f"!{EMPTY}") and outcome.lstrip("?!") not in REFUSALS:
            choices = format_choices(outcome, [OK, f"!{SKIPPED}", f"!{EMPTY}", *sorted(REFUSALS)])
            raise WorldFileError(f"{where}: unknown outcome {outcome!r} in {text!r}; {choices}")
    line = OUTCOMES.sub("", line)
    instruction = _parse_instruction(where, line, groups, places)
    if not instruction.is_call and not all(each.startswith("!") for each in listed):
        raise WorldFileError(
            f"{where}: only a `call` line can list outcomes, not {text!r}; "
            "declare an intended refusal as `-> !REASON`"
        )
    return evolve(
        instruction,
        outcomes=tuple([each.removeprefix("!") for each in listed]),
        intended_outcomes=_list_intended_outcomes(listed),
        line=number,
        text=line.partition(" => ")[0],
    )


def _list_intended_outcomes(listed: Sequence[str]) -> tuple[str, ...]:
    if listed and OK not in listed:
        without_fault = [each for each in listed if not each.startswith("?")]
        return tuple([each.lstrip("?!") for each in without_fault or listed])
    return (OK, *[each.removeprefix("!") for each in listed if each.startswith("!")])


def _parse_instruction(
    where: str, text: str, groups: Sequence[str], places: Sequence[str]
) -> Instruction:
    if match := EXPRESSION_LINE.fullmatch(text):
        then, cancellable, variable, expression, expected = match.groups("")
        return Instruction(
            "call",
            is_async=bool(cancellable),
            is_call=True,
            waits_for_idle=bool(then),
            expression=expression,
            variable=variable,
            expected=expected,
        )
    tokens = text.split()
    is_async = bool(tokens) and tokens[0] == "async"
    is_call = tokens[is_async : is_async + 1] == ["call"]
    tokens = tokens[is_async + is_call :]
    verb = tokens[0] if tokens else ""
    verbs = CALLS if is_call else VERBS
    if verb not in verbs:
        calls = [f"call {each}" for each in (*CALLS, "EXPRESSION")]
        written = f"call {verb}" if is_call or verb in CALLS else verb
        choices = format_choices(written, calls if is_call else [*VERBS, *calls])
        raise WorldFileError(f"{where}: unknown instruction {text!r}; {choices}")
    form = f"{'call ' * is_call}{verb} {verbs[verb].arguments}".strip()
    usage = f"write `{form}` (groups: {', '.join(groups)}; nodes and stores: {', '.join(places)})"
    takes_group = "GROUP" in form
    group = place = flag = ""
    for token in tokens[1:]:
        if token in groups and not group and takes_group:
            group = token
        elif token in places and not place:
            place = token
        elif token in ("wait", "pinned", "unpinned", "whole", "off") and not flag:
            flag = token
        elif token not in ("at", "to"):
            raise WorldFileError(f"{where}: unknown argument {token!r} in {text!r}; {usage}")
    if (takes_group and not group) or (verb == "drain" and not place):
        raise WorldFileError(f"{where}: {text!r} is missing an argument; {usage}")
    return Instruction(verb, group, place, flag, is_async, is_call)
