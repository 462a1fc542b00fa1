"""Generates `specs/lifecycle.md` from the transition table, `core/directory/records/table.py`.

python -m pinfold.lifecycle > specs/lifecycle.md
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from pinfold.core.directory.records.table import ANSWERS, ROWS, TABLE, Check, On, Row, word_of
from pinfold.core.errors import REFUSALS
from pinfold.core.ids import Role, State

MEANINGS: Final[dict[State, tuple[str, str]]] = {
    State.WRITING: (
        "space is reserved at the owner, and blocks are arriving but not yet verified",
        "nowhere",
    ),
    State.LOCAL: (
        "the owner node has the authoritative copy, in one of its tiers",
        "owner, replicas",
    ),
    State.MIGRATING_OUT: (
        (
            "like LOCAL, while the group is copied elsewhere; if the source is lost, there is no "
            "authoritative copy until the move ends"
        ),
        "source, replicas",
    ),
    State.REMOTE: (
        "no node owns the group; the authoritative copy is in a shared store",
        "store, replicas",
    ),
    State.MIGRATING_IN: (
        "like REMOTE, while a node fetches the group to become its owner",
        "store, replicas",
    ),
    State.EVICTING: (
        "no authoritative copy (`reason` gives the cause); some copies are not yet freed",
        "nowhere",
    ),
    State.EVICTED: ("no copies remain, and the record may be deleted", "nowhere"),
}

EVENTS: Final[dict[On, str]] = {
    On.CREATE: "a client requests to write the group",
    On.SEALED: "the writer's node has verified the data",
    On.PIN: "a client pins one copy in place",
    On.REF: "a client protects the group from eviction",
    On.MOVE: "a client, a drain or memory pressure starts a migration",
    On.ADOPT: "a migration's target already has the data and takes ownership immediately",
    On.COPY_DONE: "an incoming copy is complete and verified",
    On.ENDED: "a write, migration or replication is aborted",
    On.LEAVE: "an eviction is deferred until the write and all holds end",
    On.EVICT: "the group is evicted",
    On.DUE: "a retiring copy's grace period ends",
    On.GONE: "a copy was freed, lost, or absent for too long",
    On.LAPSE: "a node's lease expires and its copy becomes absent",
    On.RETURN: "the node rejoins with the copy",
    On.REPLICATE: "a replica is requested",
    On.DROP_REPLICA: "a replica is removed",
    On.DELETE: "the record of a group without copies is deleted",
    On.FOUND: "after a restore, a node or shared store reports a complete, unrecorded copy",
}

EFFECTS: Final[dict[str, str]] = {
    "Reserve": "order the node to allocate slots for the writer",
    "Fetch": "order the target to copy from the source",
    "Spill": "order the owner to write an object to the shared store",
    "Free": "order the deletion of FREEING copies, after the commit",
    "lose": "mark holds on lost data as LOST until their holders release them",
    "wake": "notify clients that wait for this group (`Await`)",
    "forget": "delete the record",
}

OTHERS: Final[dict[str, str]] = {
    "create_others": (
        "incoming copies become FREEING; readable ones become RETIRING and are never promoted"
    ),
    "move_ended_others": "unchanged; if the source was lost, the same as `create_others`",
    "authority_retires": "the authoritative copy becomes RETIRING for its grace period",
    "evict_others": (
        "held copies become RETIRING, absent ones are dropped, and the rest become FREEING"
    ),
    "authority_gone_others": (
        "a promoted replica becomes AUTHORITATIVE and a move's target FREEING; otherwise the "
        "same as `create_others`"
    ),
}

ROLES: Final = """\
## Transitions

The role is that of the affected copy. For `COPY_DONE` and `ENDED`, `REPLICA` means an incomplete
replica: an INCOMING copy that is not the record's `target`.
"""

OTHER_ROLES: Final = """\
An event without a transition is refused with the reason below and the check `legal`. If a
transition exists only for other roles, the reason is `StaleReport`.
"""

HEAD: Final = """\
# Group lifecycle

Generated from `core/directory/records/table.py` by `python -m pinfold.lifecycle`. See also the
[glossary](glossary.md) and the [protocol](protocol.md).

A transition maps a state, an event and a copy's role to the possible next states. Its preconditions
(checks) are evaluated in order. The first that fails determines the refusal, and nothing changes
(REFUSE-1).
"""


def text() -> str:
    """Return the whole page as Markdown."""
    parts = [HEAD, _states(), _events(), _diagram(), _rows(), _checks(), _effects(), _refusals()]
    return "\n".join(parts)


def table(head: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table, escaping pipes in its cells."""
    made = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    made += ["| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines]
    return "\n".join(made) + "\n"


def _states() -> str:
    lines = [(f"`{state.name}`", *MEANINGS[state]) for state in State]
    return "## States\n\n" + table(("state", "meaning", "readable from"), lines)


def _events() -> str:
    return "## Events\n\n" + table(
        ("event", "meaning"), [(f"`{on.name}`", EVENTS[on]) for on in On]
    )


def edges() -> dict[tuple[State, State], tuple[On, ...]]:
    """Map each `(from, to)` pair of states to the events that cause it, in the order of `On`.

    Transitions that stay in their state are omitted.
    """
    found: dict[tuple[State, State], dict[On, None]] = {}
    for row in sorted(ROWS, key=lambda row: (row.state, row.on)):
        for target in row.to:
            if target is not row.state:
                found.setdefault((row.state, target), {})[row.on] = None
    return {pair: tuple(events) for pair, events in sorted(found.items())}


def diagram() -> str:
    """Return the Mermaid diagram of all state changes, without self-transitions."""
    lines = ["stateDiagram-v2", "    [*] --> WRITING: CREATE"]
    for (source, target), events in edges().items():
        lines.append(f"    {source.name} --> {target.name}: {', '.join(on.name for on in events)}")
    lines.append("    EVICTED --> [*]: DELETE")
    return "\n".join(lines) + "\n"


def _diagram() -> str:
    return f"## Diagram\n\n```mermaid\n{diagram()}```\n"


def _rows() -> str:
    """Format one table of transitions per state.

    For COPY_DONE and ENDED, the role REPLICA means an INCOMING copy that is not the record's
    target.
    """
    parts = [ROLES]
    head = ("event", "role", "next state", "checks, in order", "other copies", "effects")
    for state in State:
        lines = [_row_line(row) for row in sorted(ROWS, key=_order) if row.state is state]
        parts.append(f"### {state.name}\n\n" + table(head, lines))
    lines = [(f"`{name}`", said) for name, said in OTHERS.items()]
    parts.append("### Changes to other copies\n\n" + table(("function", "meaning"), lines))
    return "\n".join(parts)


def _order(row: Row) -> tuple[int, int]:
    return (row.on, -1 if row.role is None else row.role)


def _row_line(row: Row) -> tuple[str, ...]:
    checks = ", ".join(f"`{check.name}`" for check in row.checks) or "-"
    role = "any" if row.role is None else row.role.name
    rest = "unchanged" if row.others is None else f"`{row.others.__name__}`"
    return (
        f"`{row.on.name}`",
        role,
        ", ".join(state.name for state in row.to),
        checks,
        rest,
        ", ".join(row.effects) or "-",
    )


def checks() -> list[Check]:
    """Return the distinct preconditions of all transitions, sorted by name."""
    found = {(check.name, check.refusal): check for row in ROWS for check in row.checks}
    return [found[key] for key in sorted(found)]


def condition(function: Callable[..., Any]) -> str:
    """Return the source code of the expression that a precondition function returns."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    for node in ast.walk(tree):
        if isinstance(node, ast.Return) and node.value is not None:
            return ast.unparse(node.value)
    raise ValueError(f"precondition {function.__name__} has no return expression")


def meaning(word: str) -> str:
    return ANSWERS[word] if word in ANSWERS else REFUSALS[word].meaning


def _checks() -> str:
    lines = [
        (f"`{g.name}`", f"`{condition(g.says)}`", f"`{g.refusal}`", meaning(g.refusal))
        for g in checks()
    ]
    return (
        "## Checks\n\n`group` is the group's record and `copy` the affected copy. `facts` are "
        "values derived from the group's copies and holds (`Facts` in "
        "`core/directory/records/transitions.py`).\n\n"
        + table(("check", "condition", "refusal", "meaning"), lines)
    )


def _effects() -> str:
    lines = [(f"`{name}`", said) for name, said in EFFECTS.items()]
    return "## Effects\n\n" + table(("effect", "meaning"), lines)


def without_row() -> Iterator[tuple[On, State]]:
    """Yield the `(event, state)` pairs that have no transition for any role."""
    for on in On:
        for state in State:
            if not any((state, on, role) in TABLE for role in Role):
                yield on, state


def _refusals() -> str:
    missing = set(without_row())
    lines = []
    for on in On:
        words = [
            f"`{word_of(state, on)}`" if (on, state) in missing else "legal" for state in State
        ]
        lines.append((f"`{on.name}`", *words))
    return f"## Refusals\n\n{OTHER_ROLES}\n" + table(
        ("event", *(state.name for state in State)), lines
    )


if __name__ == "__main__":
    sys.stdout.write(text())
