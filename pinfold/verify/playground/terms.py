"""The playground's vocabulary. Messages, refusals and verbs are explained by their own modules."""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Final

from pinfold.core import answers, commands, effects, orders, reports, requests
from pinfold.core.errors import REFUSALS
from pinfold.verify.checker.step_texts import explain_class
from pinfold.verify.checker.verbs import VERBS
from pinfold.verify.checker.world_file import WorldFile

GLOSSARY: Final = {
    "Processes": {
        "client": "The library inside an inference engine. Here it runs a short script.",
        "directory": "The metadata server. It records where each group is, and decides all moves.",
        "node": "A storage server. It holds the data, here in memory.",
        "store": "A shared store, such as an S3 bucket.",
        "lease": "A node's membership, which its heartbeats renew.",
        "inventory": "A node's list of its copies, with which the directory corrects its records.",
        "session": "A client's lease. The client's holds end with it.",
        "term": "A number that rises each time the directory starts.",
        "incarnation": "The number of a node's registration with the directory.",
        "command": "A client's request to the directory. A retried one is applied only once.",
        "order": "The directory's instruction to a node.",
        "commit": "The write that makes the directory's changes survive its crash.",
        "batch": "Changes that share one commit. Their messages wait for it.",
        "I/O": "A node's read, write or deletion of data. It completes in a later step.",
    },
    "Data": {
        "group": "One cache entry, which consists of blocks of a model's keys and values.",
        "put": "Storing a group: a create reserves space, and a write fills it.",
        "epoch": (
            "A number that rises whenever a group's state or owner changes. It jumps, because it "
            "is taken from a counter of all the directory's changes."
        ),
        "copy": "A group's data in one place. The page numbers copies as they appear.",
        "owner": "The node that has the AUTHORITATIVE copy.",
        "migration": "A move of a group from its owner, the source, to a target.",
        "commit point": "The commit at which a move's target becomes the owner.",
        "absent": "On a node that the directory cannot rely on now.",
        "hold": "A pin or a ref. A hold is lost if its data is.",
        "pin": "A hold on one copy, which is then not freed.",
        "ref": "A hold on a group, which may then move but is not evicted.",
        "guard": "A node's record of a read in progress. It delays freeing the data.",
        "eviction": "The deletion of a group. A deferred one waits until all holds have ended.",
        "grace period": "The time for which a move's source stays readable.",
        "manifest": "A copy's block sizes and checksums. A write is sealed once they match.",
        "tier": "A kind of storage on a node, such as memory or SSD.",
        "instance": "The slots, or units of memory, that a copy occupies on its node.",
    },
    "States of a group": {
        "WRITING": "Being written, and not yet readable.",
        "LOCAL": "Readable on a node.",
        "MIGRATING_OUT": "On a node, and being copied elsewhere.",
        "REMOTE": "In a shared store.",
        "MIGRATING_IN": "In a shared store, and being copied to a node.",
        "EVICTING": "Being deleted.",
        "EVICTED": "Without data.",
    },
    "Roles and conditions of a copy": {
        "INCOMING": "Being written or transferred.",
        "AUTHORITATIVE": "The group's main copy. There is never more than one.",
        "REPLICA": "A further readable copy.",
        "RETIRING": "The source of a finished move. It can still become the main copy again.",
        "FREEING": "Being deleted. This is final.",
        "RESERVED": "The node has allocated space, but has not verified the data.",
        "VERIFIED": "The node has all the data, and it matches the manifest.",
    },
    "Model checking": {
        "world": "A small cluster, its clients' scripts, and a limit on each fault.",
        "event": "One step that can happen next. Any order of events is possible.",
        "trace": "The events so far.",
        "fault": "A failure that the protocol must tolerate, such as a lost message.",
        "bug": "A deliberate mistake in pinfold's code.",
        "invariant": "A rule that every state and step must obey. Each has an ID.",
        "counterexample": "A trace that ends in a violation of an invariant.",
        "quiescence": "The state in which all clients have exited and no work is left.",
        "deadlock": "Work is left, but no event other than a fault can happen.",
        "livelock": "Events can go on forever, but can never finish the work.",
        "refusal": "An error response, which changes nothing. It names the failed precondition.",
    },
}
FAULT_NAMES: Final = {
    "drop": "lost message",
    "duplicate": "duplicated message",
    "crash_node": "node crash or shutdown",
    "crash_directory": "directory crash",
    "lapse": "early lease expiry",
}
"""The page's names for the keys of `[faults]`."""
_FLAGS: Final = {"|": "Alternatives: the client runs one of them.", "async": "Do not wait."}
_MESSAGE_MODULES: Final = (commands, answers, orders, reports, requests, effects)


def explain_script_words(file: WorldFile) -> dict[str, str]:
    """Return the meaning of each verb in a world's scripts."""
    words = [word for _, script in file.clients for line in script for word in line.split()]
    meanings = {name: f"{verb.meaning}." for name, verb in VERBS.items()} | _FLAGS
    return {word: meanings[word] for word in words if word in meanings}


def explain_names(texts: Iterable[str]) -> dict[str, str]:
    """Return the meaning of each message, I/O operation and refusal reason that `texts` name."""
    names = sorted({name for text in texts for name in re.findall(r"\b[A-Z][a-z]\w*", text)})
    return {name: meaning for name in names if (meaning := _explain_name(name))}


def _explain_name(name: str) -> str:
    meanings = [
        explain_class(kind)
        for module in _MESSAGE_MODULES
        if isinstance(kind := getattr(module, name, None), type)
        and kind.__module__ == module.__name__
    ]
    if name in REFUSALS:
        meanings.append(f"As a refusal: {REFUSALS[name].meaning}.")
    return " ".join(meanings)
