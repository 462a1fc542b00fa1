"""Tests that tie the proofs to real records, `ledger` and the invariants.

The proofs reason about views: fixed-size abstractions of a record. A result proved for every view
holds for every record, because:

- A record that satisfies the invariants has only views that satisfy the preconditions.
- A transition in the ledger is the same transition in each view.
- If the resulting record violates an invariant, some view violates its postcondition.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from typing import Any

import attrs
import pytest
from hypothesis import assume, given, note, settings
from hypothesis import strategies as st

from pinfold.core.directory.context import StepContext
from pinfold.core.directory.invariants import check_group, check_state_never_regresses
from pinfold.core.directory.records import ledger
from pinfold.core.directory.records.readability import list_copies_now
from pinfold.core.directory.records.table import TRANSITIONS, On, Transition, find_transition
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group, Meta
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Role, State
from pinfold.verify.simulator import simulate
from proofs import given as preconditions
from proofs.logic import all_of, any_of, at_most_one, implies, negate
from proofs.properties import EXISTENTIAL, UNIVERSAL, invariant_holds
from proofs.view import (
    NO_COPY_EVENTS,
    REQUIRED_PRECONDITIONS,
    RevisionId,
    apply_transition,
    build_facts,
    is_allowed,
)
from proofs.view import Any as AnyView
from tests.support.record_views import (
    REVISION,
    SPEC,
    Record,
    abstract_record_after_transition,
    abstract_record_as_proof_inputs,
    build_record,
    draw_handler_supplied_transition_inputs,
    draw_valid_record,
    gather_transition_inputs_for_record,
    list_copies_eligible_for_transition,
)

BY_STATE = {
    state: [transition for transition in TRANSITIONS if transition.state is state]
    for state in State
}
PINNING_EVENTS = (On.PIN, On.CREATE)
"""The events for which `step()` pins the affected copy after applying the transition."""

TransitionCase = tuple[Transition, Record, Copy, dict[str, Any], Facts]


@st.composite
def transition_cases(draw: st.DrawFn) -> TransitionCase:
    """Generate a transition, a record in its source state, an eligible copy, and the transition's
    inputs (`Facts`).
    """
    transition = draw(st.sampled_from(TRANSITIONS))
    record = draw(draw_valid_record(transition.state))
    eligible = list_copies_eligible_for_transition(transition, record)
    while not eligible:
        transition = draw(st.sampled_from(BY_STATE[transition.state]))
        eligible = list_copies_eligible_for_transition(transition, record)
    copy = draw(st.sampled_from(eligible))
    overrides = draw_handler_supplied_transition_inputs(draw, transition, record)
    return (
        transition,
        record,
        copy,
        overrides,
        gather_transition_inputs_for_record(transition, record, copy, overrides),
    )


def apply_transition_to_record(
    transition: Transition, record: Record, copy: Copy, facts: Facts
) -> Record:
    """Apply a transition with the real ledger, on a copy of the record's state."""
    after = Record(record.state.copy())
    ctx = after.make_directory_step_context()
    ctx.next_revision()
    ledger.apply_transition(ctx, after.group, transition, copy, facts)
    meta = after.state.meta
    after.state.meta = Meta(
        meta.store_id, meta.shard, meta.shards, meta.term, ctx.revision, meta.clock_ms
    )
    return after


@given(record=st.sampled_from(State).flatmap(draw_valid_record))
def test_generated_records_satisfy_the_invariants(record: Record) -> None:
    check_group(record.state, SPEC.group)


@settings(max_examples=300)
@given(transition_case=transition_cases())
def test_real_records_satisfy_the_assumptions_of_the_proofs(
    transition_case: TransitionCase,
) -> None:
    transition, record, copy, _, facts = transition_case
    if transition.event in (On.GONE, On.ENDED, On.PIN, On.DUE):
        assert find_transition(record.group, transition.event, copy) is transition
    for view, view_copies in abstract_record_as_proof_inputs(transition, record, copy, facts):
        note(f"{transition.name} {view} {view_copies}")
        if transition.event is On.SEALED and not view.reported_manifest:
            continue
        assert preconditions.precondition(transition, view)
        others = all(
            check.predicate(record.group, copy, facts)
            for check in transition.checks
            if check.name not in REQUIRED_PRECONDITIONS
        )
        all_pass = all(check.predicate(record.group, copy, facts) for check in transition.checks)
        assert all_pass == (is_allowed(transition, view) and others)
        view_facts = build_facts(transition, view)
        for name in (
            "revision",
            "now",
            "others",
            "readable",
            "readable_pins",
            "refs",
            "gone",
            "due",
            "authority_absent",
            "promote_store",
            "grace_due",
            "incarnation",
        ):
            assert getattr(view_facts, name) == getattr(facts, name), name
        assert (view_facts.authority, view_facts.promote) == (facts.authority, facts.promote)
        if transition.event not in NO_COPY_EVENTS:
            assert view_facts.pins == facts.pins


@settings(max_examples=300)
@given(transition_case=transition_cases())
def test_real_transition_gives_same_result_as_its_proof_model(
    transition_case: TransitionCase,
) -> None:
    transition, record, copy, _, facts = transition_case
    if not all(check.predicate(record.group, copy, facts) for check in transition.checks):
        return
    after = apply_transition_to_record(transition, record, copy, facts)
    check_group(after.state, SPEC.group)
    check_state_never_regresses(record.state, after.state)
    for view, view_copies in abstract_record_as_proof_inputs(transition, record, copy, facts):
        note(f"{transition.name} {view} {view_copies}")
        real = abstract_record_after_transition(
            transition, view, view_copies, copy, after, transition.event in PINNING_EVENTS
        )
        stepped = apply_transition(transition, view)
        for name in ("state", "epoch", "version", "leaving", "created", "failures", "move_after"):
            assert getattr(stepped.group, name) == getattr(real.group, name), name
        assert (stepped.group.manifest or 0) == real.group.manifest
        assert (stepped.group.target, stepped.group.source) == (
            RevisionId(*real.group.target),
            RevisionId(*real.group.source),
        )
        pairs = list(zip(stepped.others, real.others, view_copies, strict=True))
        if transition.event not in NO_COPY_EVENTS:
            pairs.append((stepped.copy, real.copy, copy))
        for ended, wanted, original in pairs:
            assert ended.listed == wanted.listed
            if original is not None and wanted.listed:
                assert ended == wanted
        for invariant in UNIVERSAL:
            assert invariant_holds(invariant, transition, view, stepped), invariant


def restate_with_stored_absence(ctx, group, transition, copy, facts):
    """Return the record, copy and facts of the proof that covers a real transition.

    The proofs know only an absence that the record stores. One that the node's record implies
    counts as stored, except in the transition that stores it.
    """
    current = list_copies_now(ctx, group.id)
    if current == ctx.state.copies[group.id]:
        return Record(ctx.state, group.id), copy, facts
    (absent,) = current
    state = ctx.state.copy()
    if transition.event is On.LAPSE:
        state.nodes[absent.node] = evolve(state.nodes[absent.node], alive=True, unconfirmed=0)
        facts = attrs.evolve(facts, readable=1, readable_pins=facts.pins, authority_absent=False)
    else:
        state.copies[group.id] = current
        copy = absent if copy.id == absent.id else copy
    return Record(state, group.id), copy, facts


class TransitionObserver:
    """Wraps `ledger.apply_transition` and checks each real transition against the proofs' views."""

    def __init__(self) -> None:
        self.transition_counts: dict[str, int] = {}
        self.original_apply = ledger.apply_transition

    def __call__(
        self, ctx: StepContext, group: Group, transition: Transition, copy: Copy, facts: Facts
    ) -> None:
        # The proofs do not cover the copies that are made of adopted content.
        copies = [copy, *ctx.state.copies.get(group.id, ())]
        is_covered = all(each.id.content_revision == each.id.revision for each in copies)
        # A first `Create` has no record yet: it is the base case of the induction.
        if is_covered and group.id in ctx.state.groups:
            record, *inputs = restate_with_stored_absence(ctx, group, transition, copy, facts)
            assert transition.body(group, *inputs) == transition.body(group, copy, facts)
            for view, view_copies in abstract_record_as_proof_inputs(transition, record, *inputs):
                assert preconditions.precondition(transition, view), (
                    transition.name,
                    view,
                    view_copies,
                )
                assert is_allowed(transition, view), (transition.name, view, view_copies)
                stepped = apply_transition(transition, view)
                wrong = [
                    name
                    for name in (UNIVERSAL if isinstance(view, AnyView) else EXISTENTIAL)
                    if not invariant_holds(name, transition, view, stepped)
                ]
                assert not wrong, (transition.name, wrong, view)
            self.transition_counts[transition.name] = (
                self.transition_counts.get(transition.name, 0) + 1
            )
        self.original_apply(ctx, group, transition, copy, facts)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [78, 82])
def test_simulated_transitions_satisfy_the_proofs(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The preconditions state what callers guarantee. A run and its walks check the real ones."""
    observer = TransitionObserver()
    monkeypatch.setattr(ledger, "apply_transition", observer)
    result = simulate(seed, profile="swarm")
    assert result.verdict == "fine", result.what
    assert sum(observer.transition_counts.values()) > 100, observer.transition_counts
    assert len(observer.transition_counts) > 15, observer.transition_counts


CORRUPTIONS = (
    "role",
    "role",
    "absent",
    "store",
    "drop",
    "state",
    "state",
    "number",
    "target",
    "source",
    "leaving",
    "seal",
)


@st.composite
def draw_corrupted_transition_result(draw: st.DrawFn) -> tuple[TransitionCase, Record]:
    """Generate a transition and its result with one error, as a buggy transition might leave it."""
    transition_case = draw(transition_cases())
    transition, record, copy, _, facts = transition_case
    assume(all(check.predicate(record.group, copy, facts) for check in transition.checks))
    after = apply_transition_to_record(transition, record, copy, facts)
    group = after.group
    copies = list(after.copies)
    corruption = draw(st.sampled_from(CORRUPTIONS))
    if corruption in ("role", "absent", "store", "drop") and copies:
        index = draw(st.integers(0, len(copies) - 1))
        if corruption == "drop":
            del copies[index]
        else:
            value: Any = (
                draw(st.sampled_from(Role)) if corruption == "role" else draw(st.booleans())
            )
            copies[index] = evolve(copies[index], **{corruption: value})
    elif corruption == "state":
        group = evolve(group, state=draw(st.sampled_from(State)))
    elif corruption == "number":
        group = evolve(
            group,
            **{draw(st.sampled_from(("epoch", "version"))): draw(st.integers(-1, REVISION + 3))},
        )
    elif corruption in ("target", "source"):
        ids = [NO_COPY, CopyId(0, 77, 0), *(each.id for each in record.copies), copy.id]
        group = evolve(group, **{corruption: draw(st.sampled_from(ids))})
    elif corruption == "leaving":
        group = evolve(group, leaving=True)
    else:
        group = evolve(group, manifest=b"")
    return transition_case, _replace_record(after, group, tuple(copies))


def _replace_record(after: Record, group: Group, copies: tuple[Copy, ...]) -> Record:
    new = Record(after.state.copy())
    new.state.groups[SPEC.group] = group
    new.state.copies[SPEC.group] = copies
    new.state.group_of = {copy.id: SPEC.group for copy in copies}
    return new


def violates_invariants(before: Record, after: Record) -> bool:
    try:
        check_group(after.state, SPEC.group)
        check_state_never_regresses(before.state, after.state)
    except InvariantViolation:
        return True
    return False


SEEN = {"faults": 0}


@settings(max_examples=800)
@given(case=draw_corrupted_transition_result())
@pytest.mark.slow
def test_proof_model_exposes_invariant_violations_of_real_records(
    case: tuple[TransitionCase, Record],
) -> None:
    (transition, record, copy, _, facts), after = case
    if not violates_invariants(record, after):
        return
    SEEN["faults"] += 1
    blamed = []
    for view, view_copies in abstract_record_as_proof_inputs(transition, record, copy, facts):
        real = abstract_record_after_transition(
            transition, view, view_copies, copy, after, transition.event in PINNING_EVENTS
        )
        blamed += [
            name
            for name in (UNIVERSAL if isinstance(view, AnyView) else EXISTENTIAL)
            if not invariant_holds(name, transition, view, real)
        ]
    assert blamed, (transition.name, after.group, after.copies)


@pytest.mark.slow
def test_record_corruption_produces_a_meaningful_number_of_violations() -> None:
    """The preceding test, which must run first, has to see enough violations to be meaningful."""
    if SEEN["faults"]:
        assert SEEN["faults"] > 100


def test_new_record_satisfies_the_proofs_base_case() -> None:
    """Base case of the induction: a group that was never created is EVICTED and has no copies, and
    its view satisfies the precondition.
    """
    record = build_record(Group(SPEC.group, SPEC), (), {}, 0)
    transition = next(
        transition for transition in TRANSITIONS if transition.name == "EVICTED/CREATE"
    )
    (copy,) = list_copies_eligible_for_transition(transition, record)
    for view, _ in abstract_record_as_proof_inputs(
        transition, record, copy, gather_transition_inputs_for_record(transition, record, copy, {})
    ):
        assert preconditions.precondition(transition, view)
        assert is_allowed(transition, view)


def test_directory_issues_one_copy_id_per_revision() -> None:
    """`RevisionId` compares copy IDs by revision alone, so no two copies may share a revision.

    Each new copy takes the next revision.
    """
    constructors = [
        node
        for module in ("handlers.creation", "records.migration")
        for node in ast.walk(
            ast.parse(
                inspect.getsource(__import__(f"pinfold.core.directory.{module}", fromlist=["x"]))
            )
        )
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id == "CopyId"
    ]
    assert len(constructors) == 2
    assert [list(map(ast.unparse, call.args[1:])) for call in constructors] == [
        ["ctx.revision + 1", last] for last in ("0", "ordinal")
    ]


CONSTANT = {"spec", "reason", "cause", "writer", "node", "tier"}
"""Fields that are constant across views, because transitions only pass them on."""


def test_transitions_never_branch_on_fields_that_proofs_keep_constant() -> None:
    """No branch, comparison or boolean expression of a transition uses a field in `CONSTANT`."""
    functions: set[Any] = {transition.body for transition in TRANSITIONS} | {
        transition.others for transition in TRANSITIONS if transition.others
    }
    functions |= {
        check.predicate
        for transition in TRANSITIONS
        for check in transition.checks
        if check.name in REQUIRED_PRECONDITIONS
    }
    for function in functions:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
        tests = [node.test for node in ast.walk(tree) if isinstance(node, ast.If | ast.IfExp)]
        tests += [node for node in ast.walk(tree) if isinstance(node, ast.Compare | ast.BoolOp)]
        fields_read = {
            inner.attr
            for test in tests
            for inner in ast.walk(test)
            if isinstance(inner, ast.Attribute)
        }
        assert not fields_read & CONSTANT, (function.__name__, fields_read & CONSTANT)


@pytest.mark.parametrize("a", [True, False])
@pytest.mark.parametrize("b", [True, False])
@pytest.mark.parametrize("c", [True, False])
def test_all_of_and_any_of_helpers_match_python_operators(a: bool, b: bool, c: bool) -> None:
    assert negate(a) is (not a)
    assert implies(a, b) is (not a or b)
    assert all_of(a, b, c) is (a and b and c)
    assert any_of(a, b, c) is (a or b or c)
    assert at_most_one(a, b, c) is (a + b + c <= 1)
    assert all_of() is True
    assert any_of() is False
