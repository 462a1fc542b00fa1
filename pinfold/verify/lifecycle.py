"""The transition table (`core/directory/records/table.py`) as a page and a `transitions` machine.

python -m pinfold.verify.lifecycle > specs/lifecycle.md
"""

from __future__ import annotations

import ast
import inspect
import sys
import textwrap
from collections.abc import Callable, Iterator, Sequence
from typing import Any, Final

from pinfold.core.directory.records.table import (
    TABLE,
    TRANSITIONS,
    On,
    Precondition,
    Transition,
    refusal_reason_for,
)
from pinfold.core.ids import Role, State

STATE_DESCRIPTIONS: Final[dict[State, tuple[str, str]]] = {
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

EVENT_DESCRIPTIONS: Final[dict[On, str]] = {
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
    On.PROMISE: "a put's number of copies is recorded",
    On.TAKE_OVER: "a replica swaps roles with the owner, for a repair or a move of promised copies",
}

EFFECT_DESCRIPTIONS: Final[dict[str, str]] = {
    "Reserve": "order the node to allocate slots for the writer",
    "Fetch": "order the target to copy from the source",
    "Spill": "order the owner to write an object to the shared store",
    "Free": "order the deletion of FREEING copies, after the commit",
    "lose": "mark holds on lost data as LOST until their holders release them",
    "wake": "notify clients that wait for this group (`Await`)",
    "forget": "delete the record",
}

OTHER_COPY_DESCRIPTIONS: Final[dict[str, str]] = {
    "retire_or_free_outdated_copy": (
        "incoming copies become FREEING; readable ones become RETIRING and are never promoted"
    ),
    "promote_after_abort": (
        "unchanged; if the source was lost, the same as `retire_or_free_outdated_copy`"
    ),
    "retire_authoritative_copy": "the authoritative copy becomes RETIRING for its grace period",
    "demote_authoritative_copy": "the authoritative copy becomes a REPLICA",
    "retire_or_free_copy_of_evicted_group": (
        "held copies become RETIRING, absent ones are dropped, and the rest become FREEING"
    ),
    "promote_after_loss": (
        "a promoted replica becomes AUTHORITATIVE and a move's target FREEING; otherwise the "
        "same as `retire_or_free_outdated_copy`"
    ),
}

TRANSITIONS_INTRO: Final = """\
## Transitions

The role is that of the affected copy. For `COPY_DONE` and `ENDED`, `REPLICA` means an incomplete
replica: an INCOMING copy that is not the record's `target`.
"""

REFUSALS_INTRO: Final = """\
An event without a transition is refused with the reason below and the check `legal`. If a
transition exists only for other roles, the reason is `StaleReport`.
"""

PAGE_INTRO: Final = """\
# Group lifecycle

Generated from `core/directory/records/table.py` by `python -m pinfold.verify.lifecycle`. See also
the [glossary](glossary.md) and the [protocol](protocol.md).

A transition maps a state, an event and a copy's role to the possible next states. Its preconditions
(checks) are evaluated in order. The first that fails determines the refusal, and nothing changes
(REFUSE-1).
"""


def build_lifecycle_machine() -> Any:
    """Return a block group's life cycle as a `transitions.Machine` that is its own model.

    A trigger is an event in lower case, then the copy's role if the event has several, then
    `_to_STATE` if the table allows several next states. A precondition holds unless its name is in
    the machine's set `failing`. An unknown name there makes a trigger raise `ValueError`.
    """
    from transitions import Machine

    machine: Any = Machine(
        states=[state.name for state in State], initial="EVICTED", auto_transitions=False
    )
    machine.failing = set()
    names = {check.name for check in list_preconditions()}

    def hold(checks: set[str]) -> bool:
        if unknown := set(machine.failing) - names:
            raise ValueError(f"unknown preconditions {unknown} in `failing`; use {sorted(names)}")
        return checks.isdisjoint(machine.failing)

    for row in TRANSITIONS:
        roles = {other.role for other in TRANSITIONS if other.event is row.event}
        role = f"_{row.role.name}" if row.role is not None and len(roles) > 1 else ""
        checks = {check.name for check in row.checks}
        for target in row.next_states:
            choice = f"_to_{target.name}" if len(row.next_states) > 1 else ""
            machine.add_transition(
                f"{row.event.name}{role}{choice}".lower(),
                row.state.name,
                target.name,
                conditions=lambda checks=checks: hold(checks),
            )
    return machine


def format_lifecycle_page() -> str:
    """Return the whole page as Markdown."""
    parts = [
        PAGE_INTRO,
        _format_states(),
        _format_events(),
        _format_diagram(),
        _format_transitions(),
        _format_preconditions(),
        _format_effects(),
        _format_refusals(),
    ]
    return "\n".join(parts)


def format_table(head: Sequence[str], lines: Sequence[Sequence[str]]) -> str:
    """Format a Markdown table, escaping pipes in its cells."""
    formatted = ["| " + " | ".join(head) + " |", "|" + "---|" * len(head)]
    formatted += [
        "| " + " | ".join(cell.replace("|", "\\|") for cell in line) + " |" for line in lines
    ]
    return "\n".join(formatted) + "\n"


def _format_states() -> str:
    lines = [(f"`{state.name}`", *STATE_DESCRIPTIONS[state]) for state in State]
    return "## States\n\n" + format_table(("state", "meaning", "readable from"), lines)


def _format_events() -> str:
    return "## Events\n\n" + format_table(
        ("event", "meaning"), [(f"`{on.name}`", EVENT_DESCRIPTIONS[on]) for on in On]
    )


def collect_state_edges() -> dict[tuple[State, State], tuple[On, ...]]:
    """Map each `(from, to)` pair of states to the events that cause it, in the order of `On`.

    Transitions that stay in their state are omitted.
    """
    edge_events: dict[tuple[State, State], dict[On, None]] = {}
    for transition in sorted(
        TRANSITIONS, key=lambda transition: (transition.state, transition.event)
    ):
        for target in transition.next_states:
            if target is not transition.state:
                edge_events.setdefault((transition.state, target), {})[transition.event] = None
    return {pair: tuple(events) for pair, events in sorted(edge_events.items())}


def format_diagrams() -> dict[str, str]:
    """Return Mermaid diagrams by title, which together have all changes from one state to another.

    A single one would be twice as wide as a page.
    """
    usual = ["[*] --> WRITING: CREATE", "EVICTED --> [*]: DELETE"]
    moves = []
    found = []
    for (source, target), events in collect_state_edges().items():
        arrow = f"{source.name} --> {target.name}: {'<br>'.join(on.name for on in events)}"
        if {source, target} & {State.MIGRATING_OUT, State.MIGRATING_IN}:
            moves.append(arrow)
        elif On.FOUND in events:
            found.append(arrow)
        else:
            usual.append(arrow)
    parts = {"Writes and deletions": usual, "Moves": moves, "Another owner without a move": found}
    return {title: "\n    ".join(["stateDiagram-v2", *arrows]) for title, arrows in parts.items()}


def _format_diagram() -> str:
    diagrams = format_diagrams().items()
    parts = [f"### {title}\n\n```mermaid\n{text}\n```\n" for title, text in diagrams]
    return "\n".join(["## Diagrams\n", *parts])


def _format_transitions() -> str:
    """Format one table of transitions per state.

    For COPY_DONE and ENDED, the role REPLICA means an INCOMING copy that is not the record's
    target.
    """
    parts = [TRANSITIONS_INTRO]
    head = ("event", "role", "next state", "checks, in order", "other copies", "effects")
    for state in State:
        lines = [
            _format_transition(transition)
            for transition in sorted(TRANSITIONS, key=_transition_sort_key)
            if transition.state is state
        ]
        parts.append(f"### {state.name}\n\n" + format_table(head, lines))
    lines = [(f"`{name}`", description) for name, description in OTHER_COPY_DESCRIPTIONS.items()]
    parts.append("### Changes to other copies\n\n" + format_table(("function", "meaning"), lines))
    return "\n".join(parts)


def _transition_sort_key(transition: Transition) -> tuple[int, int]:
    return (transition.event, -1 if transition.role is None else transition.role)


def _format_transition(transition: Transition) -> tuple[str, ...]:
    checks = ", ".join(f"`{check.name}`" for check in transition.checks) or "-"
    role = "any" if transition.role is None else transition.role.name
    other_copies = "unchanged" if transition.others is None else f"`{transition.others.__name__}`"
    return (
        f"`{transition.event.name}`",
        role,
        ", ".join(state.name for state in transition.next_states),
        checks,
        other_copies,
        ", ".join(transition.effects) or "-",
    )


def list_preconditions() -> list[Precondition]:
    """Return the distinct preconditions of all transitions, sorted by name."""
    found = {
        (check.name, check.refusal): check
        for transition in TRANSITIONS
        for check in transition.checks
    }
    return [found[key] for key in sorted(found)]


def format_condition(function: Callable[..., Any]) -> str:
    """Return the source code of the expression that a precondition function returns."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    for node in ast.walk(tree):
        if isinstance(node, ast.Return) and node.value is not None:
            return ast.unparse(node.value)
    raise ValueError(f"precondition {function.__name__} has no return expression")


def _format_preconditions() -> str:
    lines = [
        (
            f"`{check.name}`",
            f"`{format_condition(check.predicate)}`",
            f"`{check.refusal}`",
        )
        for check in list_preconditions()
    ]
    return (
        "## Checks\n\n`group` is the group's record and `copy` the affected copy. `facts` are "
        "values derived from the group's copies and holds (`Facts` in "
        "`core/directory/records/transitions.py`). See the "
        "[refusals](../docs/reference/errors.md#refusals); `Exists` means that the group is "
        "readable, and `Joined` that it is being written or fetched.\n\n"
        + format_table(("check", "condition", "refusal"), lines)
    )


def _format_effects() -> str:
    lines = [(f"`{name}`", description) for name, description in EFFECT_DESCRIPTIONS.items()]
    return "## Effects\n\n" + format_table(("effect", "meaning"), lines)


def find_illegal_events() -> Iterator[tuple[On, State]]:
    """Yield the `(event, state)` pairs that have no transition for any role."""
    for on in On:
        for state in State:
            if not any((state, on, role) in TABLE for role in Role):
                yield on, state


def _format_refusals() -> str:
    missing = set(find_illegal_events())
    lines = []
    for on in On:
        cells = [
            f"`{refusal_reason_for(state, on)}`" if (on, state) in missing else "legal"
            for state in State
        ]
        lines.append((f"`{on.name}`", *cells))
    return f"## Refusals\n\n{REFUSALS_INTRO}\n" + format_table(
        ("event", *(state.name for state in State)), lines
    )


if __name__ == "__main__":
    sys.stdout.write(format_lifecycle_page())
