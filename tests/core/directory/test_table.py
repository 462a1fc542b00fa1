"""The transition table is complete, and the ledger agrees with an oracle derived from it."""

from __future__ import annotations

import ast
import inspect
import textwrap
from pathlib import Path
from typing import Any

import pytest

from pinfold import lifecycle
from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.records import ledger, transitions
from pinfold.core.directory.records.table import (
    CREATE_RESPONSES,
    MOVING,
    READABLE,
    REFUSAL_REASONS,
    TABLE,
    TRANSITIONS,
    On,
    Precondition,
    Transition,
    find_transition,
    refusal_reason_for,
)
from pinfold.core.directory.records.transitions import NULL_COPY
from pinfold.core.directory.state import (
    Copy,
    DirectoryConfig,
    DirectoryState,
    Group,
    GroupRecord,
    Meta,
    Node,
)
from pinfold.core.errors import REFUSALS, InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import Peer, Role, State
from tests.support import oracle
from tests.support.oracle import ELSE, HERE, NOW, REVISION, SETTERS, SPARE, Case, Oracle


def state_of(case: Case) -> DirectoryState:
    """Build a directory state with the case's group and all copies that the case names."""
    group = case.g()
    copies = [case.c()]
    wanted = (case.known.get("authority"), case.known.get("promote"), case.group["target"])
    role_of = {ELSE: Role.AUTHORITATIVE, SPARE: Role.REPLICA}
    for other in (ELSE, SPARE):
        if other in wanted:
            role = Role.INCOMING if other == case.group["target"] else role_of[other]
            copies.append(Copy(other, HERE, False, copies[0].tier, role, 1))
    tables: dict[str, dict[Any, Any]] = {
        effects.META: {effects.META: Meta("oracle", 0, 1, 1, REVISION - 1, NOW)},
        effects.GROUPS: {group.id: GroupRecord(group, tuple(copies))},
        effects.NODES: {HERE: Node(HERE, Peer("node/here"), "boot", 1, 100, (), alive=False)},
    }
    return Directory.load(tables)


def happens(case: Case, on: On) -> tuple[str, State]:
    """Apply `on` through the real ledger, and return the refusal reason and the resulting state.

    The reason is "" on success. A refusal must change nothing.
    """
    state = state_of(case)
    before = state.copy()
    turn = StepContext(state, DirectoryConfig(), NOW, revision=REVISION - 1)
    group = case.g()
    refusal = ledger.try_transition(turn, group, on, case.c(), case.k())
    if refusal is not None:
        assert state == before
        assert turn.persist == []
        assert turn.send == []
        assert turn.revision == REVISION - 1
        return refusal.reason, group.state
    assert turn.revision == REVISION
    assert [write[0] for write in turn.persist] == [effects.GROUPS]
    return "", state.groups[group.id].state


def test_a_body_that_ends_where_the_table_does_not_say_so_is_a_violation() -> None:
    row = next(row for row in TRANSITIONS if row.event is On.PIN and row.state is State.LOCAL)
    case = oracle.blank(row, Role.AUTHORITATIVE)

    def strays(g: Group, c: Copy, k: transitions.Facts) -> tuple[Group, Copy | None]:
        return evolve(g, state=State.EVICTED), c

    wrong = Transition(
        row.state, row.event, row.role, row.next_states, row.checks, strays, row.others, row.effects
    )
    turn = StepContext(state_of(case), DirectoryConfig(), NOW, revision=REVISION - 1)
    with pytest.raises(
        InvariantViolation, match=r"transition LOCAL/PIN ended in EVICTED"
    ) as broken:
        ledger.apply_transition(turn, case.g(), wrong, case.c(), case.k())
    assert broken.value.invariant == "EPOCH-1"


@pytest.mark.parametrize("state", State, ids=lambda state: state.name)
@pytest.mark.parametrize("on", On, ids=lambda on: on.name)
def test_every_cell_is_a_row_or_a_refusal_with_a_known_word(state: State, on: On) -> None:
    if on in REFUSAL_REASONS[state]:
        assert [role for role in Role if (state, on, role) in TABLE] == [], (
            "a legal transition has a refusal reason"
        )
    assert refusal_reason_for(state, on) in {**REFUSALS, **CREATE_RESPONSES}


def test_no_two_rows_claim_one_cell() -> None:
    cells = [
        (row.state, row.event, role)
        for row in TRANSITIONS
        for role in (Role if row.role is None else (row.role,))
    ]
    assert len(cells) == len(set(cells))
    assert set(cells) == set(TABLE)


def test_each_refusal_of_a_check_is_in_the_list_of_reasons_and_each_check_has_one_name() -> None:
    checks = [check for row in TRANSITIONS for check in row.checks]
    assert {check.refusal for check in checks} <= {*REFUSALS, *CREATE_RESPONSES}
    by_name: dict[str, set[Any]] = {}
    for check in checks:
        by_name.setdefault(check.name, set()).add(check.predicate)
    assert all(len(checks) == 1 for checks in by_name.values())


def test_a_copy_that_is_not_the_target_is_looked_up_as_a_replica_in_the_making() -> None:
    for on in (On.COPY_DONE, On.ENDED):
        case = oracle.blank(TABLE[(State.MIGRATING_OUT, on, Role.REPLICA)], Role.REPLICA)
        row = find_transition(case.g(), on, case.c())
        assert row is not None
        assert row.role is Role.REPLICA
        case.group["target"] = oracle.SUBJECT
        row = find_transition(case.g(), on, case.c())
        assert row is not None
        assert row.role is Role.INCOMING


def test_row_functions_have_a_fixed_shape_and_see_no_list() -> None:
    tree = ast.parse(Path(inspect.getsourcefile(transitions) or "").read_text())
    loops = (
        ast.For,
        ast.While,
        ast.ListComp,
        ast.SetComp,
        ast.DictComp,
        ast.GeneratorExp,
        ast.Subscript,
    )
    for_other_copies = {row.others for row in TRANSITIONS if row.others}
    functions = {row.body for row in TRANSITIONS} | for_other_copies
    functions |= {check.predicate for row in TRANSITIONS for check in row.checks}
    for function in functions:
        assert function.__module__ == transitions.__name__
        wanted = (
            ["group", "copy", "other", "held", "facts"]
            if function in for_other_copies
            else ["group", "copy", "facts"]
        )
        assert list(inspect.signature(function).parameters) == wanted
        body = ast.parse(textwrap.dedent(inspect.getsource(function))).body[0]
        assert isinstance(body, ast.FunctionDef)
        assert not [
            node for line in body.body for node in ast.walk(line) if isinstance(node, loops)
        ], function.__name__
    imported = [
        alias.name
        for node in ast.walk(tree)
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    ]
    assert "DirectoryState" not in imported


def test_a_body_that_ends_where_the_table_does_not_say_is_a_bug_and_not_a_refusal(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    row = TABLE[(State.WRITING, On.SEALED, Role.INCOMING)]
    wrong = Transition(row.state, row.event, row.role, (State.REMOTE,), row.checks, row.body)
    monkeypatch.setitem(TABLE, (row.state, row.event, Role.INCOMING), wrong)
    with pytest.raises(InvariantViolation, match="WRITING/SEALED/INCOMING ended in LOCAL"):
        happens(oracle.blank(row, Role.INCOMING), On.SEALED)


def test_the_ledger_agrees_with_the_second_machine_on_every_row_check_and_end() -> None:
    """Try every combination of state, event, precondition results and next state.

    Each precondition must both pass and fail in every transition that has it, and every declared
    next state must be reached, so that the table lists nothing impossible.
    """
    second = Oracle()
    tried = 0
    said: dict[tuple[str, str], set[bool]] = {
        (row.name, check.name): set() for row in TRANSITIONS for check in row.checks
    }
    ended: dict[str, set[State]] = {row.name: set() for row in TRANSITIONS}
    for row in TRANSITIONS:
        for case, role, says in oracle.cases(row):
            wanted = second.verdict(row.state, row.event, role, says, oracle.lands_in(row, case))
            assert happens(case, row.event) == wanted, (row.name, role.name, says, case)
            tried += 1
            for name, yes in says.items():
                said[row.name, name].add(yes)
            if not wanted[0]:
                ended[row.name].add(wanted[1])
    assert tried > 2_000
    assert [
        key for key, both in said.items() if both != {True, False} and key not in ONE_SIDED
    ] == []
    assert {
        row.name: set(row.next_states) - ended[row.name]
        for row in TRANSITIONS
        if set(row.next_states) - ended[row.name]
    } == {}


ONE_SIDED = {
    *(
        (f"{state.name}/{on.name}/REPLICA", "is_incoming")
        for state in READABLE
        for on in (On.COPY_DONE, On.ENDED)
    ),
    *(
        (f"{state.name}/{on.name}/INCOMING", "is_target")
        for state in MOVING
        for on in (On.COPY_DONE, On.ENDED)
    ),
    ("WRITING/ENDED/INCOMING", "is_target"),
}
"""Preconditions that never fail, because `find_transition` has already decided them.

Of the two transitions for an INCOMING copy, one is for the move's target. The preconditions repeat
that distinction so that each transition is correct by itself. The next two tests use another role
or another target.
"""


def test_a_late_report_about_a_replica_that_is_there_already_is_stale() -> None:
    for state in READABLE:
        for on in (On.COPY_DONE, On.ENDED):
            case = oracle.blank(TABLE[(state, on, Role.REPLICA)], Role.REPLICA)
            case.copy["role"] = Role.REPLICA
            assert happens(case, on) == ("StaleReport", state)


def test_the_target_of_another_move_never_ends_or_commits_this_one() -> None:
    for state in MOVING:
        for on in (On.COPY_DONE, On.ENDED):
            case = oracle.blank(TABLE[(state, on, Role.INCOMING)], Role.INCOMING)
            case.group["target"] = ELSE
            assert happens(case, on) == ("", state), "the copy counts as an incoming replica"
            row = TABLE[(state, on, Role.INCOMING)]
            assert not row.checks[0].predicate(case.g(), case.c(), case.k())


def test_what_has_no_row_is_refused_by_both_machines() -> None:
    second = Oracle()
    tried = 0
    for state in State:
        for on in On:
            for role in Role:
                if (state, on, role) in TABLE:
                    continue
                assert second.verdict(state, on, role, {}, state) == ("no row", state)
                # An INCOMING copy is made the target, so that COPY_DONE and ENDED are looked up
                # under that role.
                row = Transition(state, on, role, (state,), (), transitions.keep_record_unchanged)
                case = oracle.blank(row, role)
                case.copy["role"] = role
                if role is Role.INCOMING:
                    case.group["target"] = oracle.SUBJECT
                assert happens(case, on) == (refusal_reason_for(state, on), state)
                tried += 1
    assert tried > 200


def test_every_check_is_known_to_the_product_and_none_is_left_over() -> None:
    asked = {check.name for row in TRANSITIONS for check in row.checks}
    assert asked == set(SETTERS)


def test_an_event_without_a_copy_concerned_finds_the_rows_for_any_role() -> None:
    for on in (On.REF, On.EVICT, On.LEAVE, On.PIN):
        for state in READABLE:
            group = Group(oracle.spec_of("x").group, oracle.spec_of("x"), state)
            assert find_transition(group, on, NULL_COPY) is not None


def test_the_product_catches_a_check_that_was_left_out(monkeypatch: pytest.MonkeyPatch) -> None:
    row = TABLE[(State.LOCAL, On.EVICT, Role.FREEING)]
    weak = Transition(
        row.state,
        row.event,
        row.role,
        row.next_states,
        tuple(g for g in row.checks if g.name != "unpinned"),
        row.body,
        row.others,
    )
    for role in Role:
        monkeypatch.setitem(TABLE, (row.state, row.event, role), weak)
    with pytest.raises(AssertionError):
        test_the_ledger_agrees_with_the_second_machine_on_every_row_check_and_end()


def test_the_lifecycle_document_is_what_the_table_says() -> None:
    said = (Path(__file__).parents[3] / "specs" / "lifecycle.md").read_text(encoding="utf-8")
    assert said == lifecycle.format_page(), "run python -m pinfold.lifecycle > specs/lifecycle.md"


def test_the_document_names_every_row_check_state_and_effect() -> None:
    text = lifecycle.format_page()
    assert {effect for row in TRANSITIONS for effect in row.effects} == set(
        lifecycle.EFFECT_DESCRIPTIONS
    )
    assert {row.others.__name__ for row in TRANSITIONS if row.others} == set(
        lifecycle.OTHER_COPY_DESCRIPTIONS
    )
    assert all(f"`{check.name}`" in text for row in TRANSITIONS for check in row.checks)
    assert all(f"### {state.name}\n" in text for state in State)
    assert text.count("\n| `") > len(TRANSITIONS)


def test_the_diagram_has_each_change_of_state_and_no_other() -> None:
    drawn = {
        line.strip().partition(":")[0] for line in lifecycle.format_mermaid().splitlines()[2:-1]
    }
    assert drawn == {
        f"{row.state.name} --> {to.name}"
        for row in TRANSITIONS
        for to in row.next_states
        if to is not row.state
    }


def test_a_check_is_shown_by_the_expression_that_it_is() -> None:
    check = next(check for check in lifecycle.list_preconditions() if check.name == "backed_off")
    assert isinstance(check, Precondition)
    assert lifecycle.format_condition(check.predicate) == "facts.now >= group.move_after"
