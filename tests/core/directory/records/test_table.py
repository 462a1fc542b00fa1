"""The transition table is complete, and the code that applies it agrees with a reference model."""

from __future__ import annotations

import ast
import inspect
import textwrap
from pathlib import Path
from typing import Any

import pytest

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
from pinfold.verify import lifecycle
from tests.support import oracle
from tests.support.oracle import (
    NODE,
    NOW,
    OTHER_COPY,
    REVISION,
    SETTERS,
    SPARE,
    Oracle,
    TransitionCase,
)


def build_directory_state_for_case(case: TransitionCase) -> DirectoryState:
    """Build a directory state with the case's group and all copies that the case names."""
    group = case.build_group()
    copies = [case.build_copy()]
    wanted = (case.facts.get("authority"), case.facts.get("promote"), case.group["target"])
    role_of = {OTHER_COPY: Role.AUTHORITATIVE, SPARE: Role.REPLICA}
    for other in (OTHER_COPY, SPARE):
        if other in wanted:
            role = Role.INCOMING if other == case.group["target"] else role_of[other]
            copies.append(Copy(other, NODE, False, copies[0].tier, role, 1))
    tables: dict[str, dict[Any, Any]] = {
        effects.META: {effects.META: Meta("oracle", 0, 1, 1, REVISION - 1, NOW)},
        effects.GROUPS: {group.id: GroupRecord(group, tuple(copies))},
        effects.NODES: {NODE: Node(NODE, Peer("node/here"), "boot", 1, 100, (), alive=False)},
    }
    return Directory.load(tables)


def apply_event(case: TransitionCase, event: On) -> tuple[str, State]:
    """Apply event `on` with the production code, and return the refusal reason and the new state.

    The reason is "" on success. A refusal must change nothing.
    """
    state = build_directory_state_for_case(case)
    before = state.copy()
    ctx = StepContext(state, DirectoryConfig(), NOW, revision=REVISION - 1)
    group = case.build_group()
    refusal = ledger.try_transition(ctx, group, event, case.build_copy(), case.build_facts())
    if refusal is not None:
        assert state == before
        assert ctx.persist == []
        assert ctx.send == []
        assert ctx.revision == REVISION - 1
        return refusal.reason, group.state
    assert ctx.revision == REVISION
    assert [write[0] for write in ctx.persist] == [effects.GROUPS]
    return "", state.groups[group.id].state


def test_transition_body_ending_in_undeclared_state_is_violation() -> None:
    transition = next(
        transition
        for transition in TRANSITIONS
        if transition.event is On.PIN and transition.state is State.LOCAL
    )
    case = oracle.make_default_case(transition, Role.AUTHORITATIVE)

    def end_in_wrong_state(
        group: Group, copy: Copy, facts: transitions.Facts
    ) -> tuple[Group, Copy | None]:
        return evolve(group, state=State.EVICTED), copy

    wrong = Transition(
        transition.state,
        transition.event,
        transition.role,
        transition.next_states,
        transition.checks,
        end_in_wrong_state,
        transition.others,
        transition.effects,
    )
    ctx = StepContext(
        build_directory_state_for_case(case), DirectoryConfig(), NOW, revision=REVISION - 1
    )
    with pytest.raises(
        InvariantViolation, match=r"transition LOCAL/PIN ended in EVICTED"
    ) as broken:
        ledger.apply_transition(
            ctx, case.build_group(), wrong, case.build_copy(), case.build_facts()
        )
    assert broken.value.invariant == "EPOCH-1"


@pytest.mark.parametrize("state", State, ids=lambda state: state.name)
@pytest.mark.parametrize("on", On, ids=lambda on: on.name)
def test_every_state_and_event_has_transition_or_known_refusal(state: State, on: On) -> None:
    if on in REFUSAL_REASONS[state]:
        assert [role for role in Role if (state, on, role) in TABLE] == [], (
            "a legal transition has a refusal reason"
        )
    assert refusal_reason_for(state, on) in {**REFUSALS, **CREATE_RESPONSES}


def test_no_two_transitions_share_state_event_and_role() -> None:
    cells = [
        (transition.state, transition.event, role)
        for transition in TRANSITIONS
        for role in (Role if transition.role is None else (transition.role,))
    ]
    assert len(cells) == len(set(cells))
    assert set(cells) == set(TABLE)


def test_preconditions_have_known_refusals_and_unique_names() -> None:
    checks = [check for transition in TRANSITIONS for check in transition.checks]
    assert {check.refusal for check in checks} <= {*REFUSALS, *CREATE_RESPONSES}
    by_name: dict[str, set[Any]] = {}
    for check in checks:
        by_name.setdefault(check.name, set()).add(check.predicate)
    assert all(len(checks) == 1 for checks in by_name.values())


def test_incoming_copy_is_treated_as_replica_unless_it_is_move_target() -> None:
    for on in (On.COPY_DONE, On.ENDED):
        case = oracle.make_default_case(
            TABLE[(State.MIGRATING_OUT, on, Role.REPLICA)], Role.REPLICA
        )
        transition = find_transition(case.build_group(), on, case.build_copy())
        assert transition is not None
        assert transition.role is Role.REPLICA
        case.group["target"] = oracle.AFFECTED_COPY
        transition = find_transition(case.build_group(), on, case.build_copy())
        assert transition is not None
        assert transition.role is Role.INCOMING


def test_transition_functions_have_fixed_signature_and_no_loops() -> None:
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
    for_other_copies = {transition.others for transition in TRANSITIONS if transition.others}
    functions = {transition.body for transition in TRANSITIONS} | for_other_copies
    functions |= {check.predicate for transition in TRANSITIONS for check in transition.checks}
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


def test_transition_to_undeclared_next_state_raises(monkeypatch: pytest.MonkeyPatch) -> None:
    transition = TABLE[(State.WRITING, On.SEALED, Role.INCOMING)]
    wrong = Transition(
        transition.state,
        transition.event,
        transition.role,
        (State.REMOTE,),
        transition.checks,
        transition.body,
    )
    monkeypatch.setitem(TABLE, (transition.state, transition.event, Role.INCOMING), wrong)
    with pytest.raises(InvariantViolation, match="WRITING/SEALED/INCOMING ended in LOCAL"):
        apply_event(oracle.make_default_case(transition, Role.INCOMING), On.SEALED)


def test_every_transition_agrees_with_reference_model() -> None:
    """Try every combination of state, event, precondition results and next state.

    Each precondition must both pass and fail in every transition that has it, and every declared
    next state must be reached, so that the table lists nothing impossible.
    """
    reference = Oracle()
    tried = 0
    seen_results: dict[tuple[str, str], set[bool]] = {
        (transition.name, check.name): set()
        for transition in TRANSITIONS
        for check in transition.checks
    }
    ended: dict[str, set[State]] = {transition.name: set() for transition in TRANSITIONS}
    for transition in TRANSITIONS:
        for case, role, results in oracle.generate_cases(transition):
            expected = reference.evaluate_event(
                transition.state,
                transition.event,
                role,
                results,
                oracle.expected_next_state(transition, case),
            )
            assert apply_event(case, transition.event) == expected, (
                transition.name,
                role.name,
                results,
                case,
            )
            tried += 1
            for name, passed in results.items():
                seen_results[transition.name, name].add(passed)
            if not expected[0]:
                ended[transition.name].add(expected[1])
    assert tried > 2_000
    assert [
        key for key, seen in seen_results.items() if seen != {True, False} and key not in ONE_SIDED
    ] == []
    assert {
        transition.name: set(transition.next_states) - ended[transition.name]
        for transition in TRANSITIONS
        if set(transition.next_states) - ended[transition.name]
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
"""Preconditions that never fail, because `find_transition` has already checked the same condition.

An INCOMING copy has two transitions: one for a move's target and one for a new replica. Each
repeats that distinction as a precondition, so that it is correct by itself. The next two tests
cover the cases in which these preconditions would be false.
"""


def test_late_report_about_completed_replica_is_refused_as_stale() -> None:
    for state in READABLE:
        for on in (On.COPY_DONE, On.ENDED):
            case = oracle.make_default_case(TABLE[(state, on, Role.REPLICA)], Role.REPLICA)
            case.copy["role"] = Role.REPLICA
            assert apply_event(case, on) == ("StaleReport", state)


def test_target_of_other_move_cannot_end_current_move() -> None:
    for state in MOVING:
        for on in (On.COPY_DONE, On.ENDED):
            case = oracle.make_default_case(TABLE[(state, on, Role.INCOMING)], Role.INCOMING)
            case.group["target"] = OTHER_COPY
            assert apply_event(case, on) == ("", state), "the copy counts as an incoming replica"
            transition = TABLE[(state, on, Role.INCOMING)]
            assert not transition.checks[0].predicate(
                case.build_group(), case.build_copy(), case.build_facts()
            )


def test_directory_and_reference_model_refuse_events_without_transition() -> None:
    reference = Oracle()
    tried = 0
    for state in State:
        for on in On:
            for role in Role:
                if (state, on, role) in TABLE:
                    continue
                assert reference.evaluate_event(state, on, role, {}, state) == ("no row", state)
                # Make an INCOMING copy the move's target. Otherwise COPY_DONE and ENDED would use
                # the transitions for a new replica.
                transition = Transition(
                    state, on, role, (state,), (), transitions.keep_record_unchanged
                )
                case = oracle.make_default_case(transition, role)
                case.copy["role"] = role
                if role is Role.INCOMING:
                    case.group["target"] = oracle.AFFECTED_COPY
                assert apply_event(case, on) == (refusal_reason_for(state, on), state)
                tried += 1
    assert tried > 200


def test_reference_model_covers_exactly_the_preconditions_in_use() -> None:
    used = {check.name for transition in TRANSITIONS for check in transition.checks}
    assert used == set(SETTERS)


def test_group_level_event_finds_transition_without_a_copy() -> None:
    for on in (On.REF, On.EVICT, On.LEAVE, On.PIN):
        for state in READABLE:
            group = Group(oracle.make_spec("x").group, oracle.make_spec("x"), state)
            assert find_transition(group, on, NULL_COPY) is not None


def test_reference_model_detects_omitted_precondition(monkeypatch: pytest.MonkeyPatch) -> None:
    transition = TABLE[(State.LOCAL, On.EVICT, Role.FREEING)]
    weak = Transition(
        transition.state,
        transition.event,
        transition.role,
        transition.next_states,
        tuple(check for check in transition.checks if check.name != "unpinned"),
        transition.body,
        transition.others,
    )
    for role in Role:
        monkeypatch.setitem(TABLE, (transition.state, transition.event, role), weak)
    with pytest.raises(AssertionError):
        test_every_transition_agrees_with_reference_model()


def test_lifecycle_spec_matches_transition_table() -> None:
    page = (Path(__file__).parents[4] / "specs" / "lifecycle.md").read_text(encoding="utf-8")
    assert page == lifecycle.format_lifecycle_page(), (
        "run python -m pinfold.verify.lifecycle > specs/lifecycle.md"
    )


def test_lifecycle_spec_covers_transitions_states_and_effects() -> None:
    text = lifecycle.format_lifecycle_page()
    assert {effect for transition in TRANSITIONS for effect in transition.effects} == set(
        lifecycle.EFFECT_DESCRIPTIONS
    )
    assert {transition.others.__name__ for transition in TRANSITIONS if transition.others} == set(
        lifecycle.OTHER_COPY_DESCRIPTIONS
    )
    assert all(
        f"`{check.name}`" in text for transition in TRANSITIONS for check in transition.checks
    )
    assert all(f"### {state.name}\n" in text for state in State)
    assert text.count("\n| `") > len(TRANSITIONS)


def test_lifecycle_diagram_shows_exactly_all_state_changes() -> None:
    lines = "\n".join(lifecycle.format_diagrams().values()).splitlines()
    drawn = {
        line.strip().partition(":")[0] for line in lines if "-->" in line and "[*]" not in line
    }
    assert drawn == {
        f"{transition.state.name} --> {to.name}"
        for transition in TRANSITIONS
        for to in transition.next_states
        if to is not transition.state
    }


def test_precondition_is_formatted_as_its_expression() -> None:
    check = next(check for check in lifecycle.list_preconditions() if check.name == "backed_off")
    assert isinstance(check, Precondition)
    assert lifecycle.format_condition(check.predicate) == "facts.now >= group.move_after"
