"""Plain-language texts for a world's steps, as the course and the playground show them."""

from __future__ import annotations

import re
from typing import Any, Final

from pinfold.core import commands, effects
from pinfold.core.answers import Answered, Told
from pinfold.core.orders import Order
from pinfold.core.reports import Report
from pinfold.verify.checker.formatting import is_message_id
from pinfold.verify.checker.participants import Participants
from pinfold.verify.checker.play import shorten_peer_name
from pinfold.verify.checker.step_cache import Description, Label
from pinfold.verify.checker.successors import CRASH_BEFORE_SEND, LOST_RESPONSE

_MESSAGE_TEXTS: Final = {
    "deliver": "{who} receives: {what}",
    "deliver to the deposed": "the replaced directory receives: {what}",
    "duplicate": "{who} receives: {what} (a duplicate will follow)",
    "drop": "lost on its way to {who}: {what}",
    "undeliverable": "{who} is down and does not receive: {what}",
    "crash in a commit that did not happen": (
        "the directory receives: {what}, and crashes before the commit"
    ),
}
_IO_TEXTS: Final = {
    "": "{node} completes I/O: {kind}",
    "fails": "I/O fails at {node}: {kind}",
    "rots": "corrupt data at {node}: {kind}",
}
_DIRECTORY_TIMER_TEXTS: Final = {
    "session over": "session {} expires",
    "lease over": "the lease of {} expires",
    "grace over": "the grace period of {} ends",
    "deadline": "the deadline of {} passes",
    "absent too long": "{} has been unreachable for too long",
}
_TIMER_EXPLANATIONS: Final = {
    "session over": "The directory releases the client's holds, and aborts its writes.",
    "lease over": "The directory has had no heartbeat, and marks the node's copies as absent.",
    "grace over": "Readers have had time to finish, so the old copy is freed once it has no pin.",
    "deadline": "The write or transfer has taken too long, and is abandoned.",
    "absent too long": "The directory stops waiting for the data to return.",
    "wait over": "A command that waits for free space stops waiting.",
    "backoff over": "A move that has failed may be tried again.",
    "background": "The directory repairs and balances copies.",
    "repair": "The directory resends the orders that were not confirmed.",
    "scan": "The directory asks a node to list a shared store.",
    "heartbeat": "The node sends a heartbeat, which renews its lease.",
    "inventory": "The node sends a list of its copies, which the directory checks.",
    "register": "The node asks the directory again to admit it.",
    "scrub": "The node starts to verify its files.",
    "ask again": "The node repeats its request for the source's data.",
    "release again": "The node tries again to delete the data.",
}
_PROCESS_EXPLANATIONS: Final = {
    "tick": "The directory does the work that is due without a message.",
    "commit": "The pending changes become durable, so their messages can be sent.",
    "crash": "The process loses its memory. Only what it has written to disk survives.",
    "crash after the commit": "The pending changes are durable, but their messages are not sent.",
    "restart": "A new process starts from what is on disk.",
    "ends": "Unlike in a crash, a node that still has its lease notifies the directory.",
    "exit": "The node releases that client's guards.",
    "again": "The client has no response yet, and sends the same request again.",
    "gives up": "The client continues without a response.",
}
_PLAIN_MEANINGS: Final = {
    "MoveAccepted": "A migration was accepted.",
    "NameTaken": "A registration was refused, because another process has the node's name.",
    "Sealed": "A write has finished, and all its data was verified against its manifest.",
    "Reserve": "Allocate slots for a copy that a client will write.",
    "CloneInstance": "Copy the data of one instance to another, and verify it.",
    "Fetch": "Create a copy on this node from that on another node or in a store.",
    "Move": "Migrate the authoritative copy to another node or to a shared store.",
    "Read": "Read some blocks of a copy.",
    "Register": "Register a node's process.",
    "Unpin": "Release a pin.",
    "Unref": "Release a ref.",
    "Created": "The caller is now the writer of a new copy on a node.",
    "Registered": "The directory has registered a node's process as a new incarnation.",
    "PeerGone": "The registration of another node has ended.",
    "Blocks": "The verified blocks of a copy.",
    "Write": "Write some blocks to a reserved copy.",
    "Spill": "Write this node's copy to a shared store.",
}
"""For the classes whose docstrings start with the names of their fields."""
_CLIENT_EXIT: Final = "The client is done. Its session stays until it expires."


def format_step_headline(participants: Participants, description: Description) -> str:
    """Summarize a step in a few words, without sequence numbers."""
    if (lost := f"and {LOST_RESPONSE}:") in description:
        step = description[: description.index(lost)]
        return f"{format_step_headline(participants, step)}; its answer is lost"
    match description:
        case (*step_parts, last) if last == f"and {CRASH_BEFORE_SEND}":
            headline = format_step_headline(participants, tuple(step_parts))
            return f"{headline}; the directory commits, and crashes before it sends"
        case (str(verb), int(message_id)) if verb in _MESSAGE_TEXTS:
            envelope = participants.messages.items[message_id]
            return _MESSAGE_TEXTS[verb].format(
                who=shorten_peer_name(envelope.target), what=name_payload(envelope.body)
            )
        case ("work", node, kind, _, failure):
            return _IO_TEXTS[failure].format(node=node, kind=kind)
        case ("due", str(timer), subject) if timer in _DIRECTORY_TIMER_TEXTS:
            return f"time passes: {_DIRECTORY_TIMER_TEXTS[timer].format(subject)}"
        case ("due", node, "deadline", copy):
            return f"time passes: the deadline of {copy} passes at {node}"
        case ("due", node, "ask again", copy):
            return f"time passes: {node} asks again for the data of {copy}"
        case ("due", *detail):
            return f"time passes: {' '.join(map(str, detail))}"
    return _format_process_step(participants, description)


def _format_process_step(participants: Participants, description: Description) -> str:
    match description:
        case ("tick",):
            return "directory does its pending work"
        case ("commit",):
            return "directory commits its batch"
        case ("crash" | "client dies", process):
            return f"{process} crashes"
        case ("crash", node, _):
            return f"{node} crashes, but its last I/O completes"
        case ("crash after the commit", process):
            return f"{process} commits its batch, and crashes before it sends"
        case ("restart", process):
            return f"{process} restarts"
        case ("ends", node):
            return f"{node} shuts down"
        case ("exit", node, client):
            return f"{node} notices that {client} has exited"
        case ("again", client, int(sequence)):
            return f"{client} times out and retries its command {sequence}"
        case ("again", client, verb):
            return f"{client} times out and retries: {verb}"
        case ("gives up", client, verb):
            return f"{client} gives up: {verb}"
        case (client, "die"):
            return f"{client} finishes and exits"
        case (client, *detail) if client in participants.clients:
            words = [str(part) for part in detail if not str(part).startswith("#")]
            return f"{client} requests: {' '.join(words)}"
    return " ".join(str(part) for part in description if part != "")


def format_step_summary(participants: Participants, label: Label) -> str:
    """Summarize a step and the responses that it sends to clients."""
    description, (_, received) = label
    texts = [
        f"{shorten_peer_name(envelope.target)} is sent: {name_payload(envelope.body)}"
        for envelope in (participants.messages.items[message_id] for _, message_id in received)
    ]
    return "; ".join([format_step_headline(participants, description), *texts])


def explain_step(participants: Participants, label: Label) -> str:
    """Return a sentence about what a step or its message means, or "" if there is none."""
    description, (sent, _) = label
    messages = participants.messages.items
    if (message_id := find_step_message(description)) is not None:
        return explain_message(messages[message_id].body)
    match description:
        case ("work", _, str(kind), *_):
            return explain_class(getattr(effects, kind))
        case ("due", node, str(timer), *_) if node in participants.nodes:
            return _TIMER_EXPLANATIONS[timer]
        case ("due", str(timer), *_):
            return _TIMER_EXPLANATIONS[timer]
        case (_, "die"):
            return _CLIENT_EXIT
        case (client, *_) if client in participants.clients and sent:
            return explain_message(messages[sent[0]].body)
    return _PROCESS_EXPLANATIONS.get(description[0], "")


def find_step_message(description: Description) -> int | None:
    """Return the ID of the message that a step delivers or loses, or None."""
    return description[1] if len(description) > 1 and is_message_id(description, 1) else None


def name_payload(body: Any) -> str:
    """Return the class name of a message's payload, or those of the facts in a report."""
    return ", ".join(type(payload).__name__ for payload in list_payloads(body))


def explain_message(body: Any) -> str:
    """Return the first docstring sentence of a message's payload, or of each fact in a report."""
    return " ".join(explain_class(type(payload)) for payload in list_payloads(body))


def list_payloads(body: Any) -> list[Any]:
    """Return what a message carries, without the envelope of a command, order or response."""
    if isinstance(body, Report):
        return list(body.facts)
    if isinstance(body, Answered | Told):
        return [body.answer]
    return [body.body if isinstance(body, commands.Command | Order) else body]


def explain_class(kind: type) -> str:
    """Return the first sentence or clause of a class's docstring, without field names."""
    if kind.__name__ in _PLAIN_MEANINGS:
        return _PLAIN_MEANINGS[kind.__name__]
    docstring = " ".join((kind.__doc__ or "").split())
    return re.split(r"(?<=[.?!;]) ", docstring, maxsplit=1)[0].replace(";", ".")
