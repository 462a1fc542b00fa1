"""The proofs reason about views; these tests tie views to real records, `ledger` and invariants.

A result proved for every view then holds for every record, because:

- A record that satisfies the invariants has only views that satisfy the preconditions.
- A transition in the ledger is the same transition in each view.
- If the resulting record violates an invariant, some view violates its postcondition.
"""

from __future__ import annotations

import ast
import inspect
import textwrap
from typing import Any

import pytest
from hypothesis import assume, given, note, settings
from hypothesis import strategies as st

from pinfold.core.directory.context import StepContext
from pinfold.core.directory.invariants import check_group, check_progress
from pinfold.core.directory.records import ledger
from pinfold.core.directory.records.table import TRANSITIONS, On, Transition, find_transition
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group, Meta
from pinfold.core.errors import InvariantViolation
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Role, State
from proofs import given as known_before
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
from tests.core.directory.test_directory_walk import WORLDS
from tests.support.directory_walk import Walk
from tests.support.record_views import (
    REVISION,
    SPEC,
    Record,
    after_of,
    known_of,
    record_of,
    records,
    subjects,
    told,
    views,
)

BY_STATE = {state: [row for row in TRANSITIONS if row.state is state] for state in State}
TAKES = (On.PIN, On.CREATE)
"""Events after whose transition `step()` takes a pin on the affected copy."""

Chosen = tuple[Transition, Record, Copy, dict[str, Any], Facts]


@st.composite
def steps(draw: st.DrawFn) -> Chosen:
    """Generate a transition, a record in its source state, an eligible copy, and the facts."""
    row = draw(st.sampled_from(TRANSITIONS))
    record = draw(records(row.state))
    able = subjects(row, record)
    while not able:
        row = draw(st.sampled_from(BY_STATE[row.state]))
        able = subjects(row, record)
    c = draw(st.sampled_from(able))
    known = known_of(draw, row, record)
    return row, record, c, known, told(row, record, c, known)


def apply(row: Transition, record: Record, c: Copy, k: Facts) -> Record:
    """Apply a transition with the real ledger, on a copy of the record's state."""
    after = Record(record.state.copy())
    turn = after.turn()
    turn.next_revision()
    ledger.apply_transition(turn, after.group, row, c, k)
    meta = after.state.meta
    after.state.meta = Meta(
        meta.store_id, meta.shard, meta.shards, meta.term, turn.revision, meta.clock_ms
    )
    return after


@given(record=st.sampled_from(State).flatmap(records))
def test_the_records_are_those_that_the_invariants_allow(record: Record) -> None:
    check_group(record.state, SPEC.group)


@settings(max_examples=300)
@given(chosen=steps())
def test_every_view_of_a_record_meets_the_precondition(chosen: Chosen) -> None:
    row, record, c, _, k = chosen
    if row.event in (On.GONE, On.ENDED, On.PIN, On.DUE):
        assert find_transition(record.group, row.event, c) is row
    for v, shown in views(row, record, c, k):
        note(f"{row.name} {v} {shown}")
        if row.event is On.SEALED and not v.reported_manifest:
            continue
        assert known_before.precondition(row, v)
        others = all(
            check.predicate(record.group, c, k)
            for check in row.checks
            if check.name not in REQUIRED_PRECONDITIONS
        )
        says = all(check.predicate(record.group, c, k) for check in row.checks)
        assert says == (is_allowed(row, v) and others)
        made = build_facts(row, v)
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
            assert getattr(made, name) == getattr(k, name), name
        assert (made.authority, made.promote) == (k.authority, k.promote)
        if row.event not in NO_COPY_EVENTS:
            assert made.pins == k.pins


@settings(max_examples=300)
@given(chosen=steps())
def test_a_step_of_the_ledger_is_the_step_of_each_view_and_keeps_every_invariant(
    chosen: Chosen,
) -> None:
    row, record, c, _, k = chosen
    if not all(check.predicate(record.group, c, k) for check in row.checks):
        return
    after = apply(row, record, c, k)
    check_group(after.state, SPEC.group)
    check_progress(record.state, after.state)
    for v, shown in views(row, record, c, k):
        note(f"{row.name} {v} {shown}")
        real = after_of(row, v, shown, c, after, row.event in TAKES)
        stepped = apply_transition(row, v)
        for name in ("state", "epoch", "version", "leaving", "created", "failures", "move_after"):
            assert getattr(stepped.group, name) == getattr(real.group, name), name
        assert (stepped.group.manifest or 0) == real.group.manifest
        assert (stepped.group.target, stepped.group.source) == (
            RevisionId(*real.group.target),
            RevisionId(*real.group.source),
        )
        pairs = list(zip(stepped.others, real.others, shown, strict=True))
        if row.event not in NO_COPY_EVENTS:
            pairs.append((stepped.copy, real.copy, c))
        for ended, wanted, copy in pairs:
            assert ended.listed == wanted.listed
            if copy is not None and wanted.listed:
                assert ended == wanted
        for invariant in UNIVERSAL:
            assert invariant_holds(invariant, row, v, stepped), invariant


class Witness:
    """Wraps `ledger.apply_transition` and checks each real transition against the proofs' views."""

    def __init__(self) -> None:
        self.met: dict[str, int] = {}
        self.change = ledger.apply_transition

    def __call__(self, turn: StepContext, g: Group, row: Transition, c: Copy, k: Facts) -> None:
        # A first `Create` has no record yet: it is the base case of the induction.
        if g.id in turn.state.groups:
            record = Record(turn.state, g.id)
            for v, shown in views(row, record, c, k):
                assert known_before.precondition(row, v), (row.name, v, shown)
                assert is_allowed(row, v), (row.name, v, shown)
                stepped = apply_transition(row, v)
                wrong = [
                    name
                    for name in (UNIVERSAL if isinstance(v, AnyView) else EXISTENTIAL)
                    if not invariant_holds(name, row, v, stepped)
                ]
                assert not wrong, (row.name, wrong, v)
            self.met[row.name] = self.met.get(row.name, 0) + 1
        self.change(turn, g, row, c, k)


@pytest.mark.parametrize("world", ["plain", "remote", "hasty"])
def test_what_happens_in_a_directory_among_honest_nodes_is_what_the_proofs_speak_of(
    world: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The preconditions state what callers guarantee. A long random walk checks the real
    callers.
    """
    witness = Witness()
    monkeypatch.setattr(ledger, "apply_transition", witness)
    walk = Walk(7, **WORLDS[world])
    # Many steps, because a restarted node is unreachable for a lease and little happens meanwhile.
    walk.run(3_000)
    walk.settle()
    assert sum(witness.met.values()) > 100, witness.met
    assert len(witness.met) > 15, witness.met


KINDS = (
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
def spoiled(draw: st.DrawFn) -> tuple[Chosen, Record]:
    """Generate a transition and its result with one error, as a buggy transition might leave it."""
    chosen = draw(steps())
    row, record, c, _, k = chosen
    assume(all(check.predicate(record.group, c, k) for check in row.checks))
    after = apply(row, record, c, k)
    group, copies = after.group, list(after.copies)
    what = draw(st.sampled_from(KINDS))
    if what in ("role", "absent", "store", "drop") and copies:
        at = draw(st.integers(0, len(copies) - 1))
        if what == "drop":
            del copies[at]
        else:
            value: Any = draw(st.sampled_from(Role)) if what == "role" else draw(st.booleans())
            copies[at] = evolve(copies[at], **{what: value})
    elif what == "state":
        group = evolve(group, state=draw(st.sampled_from(State)))
    elif what == "number":
        group = evolve(
            group,
            **{draw(st.sampled_from(("epoch", "version"))): draw(st.integers(-1, REVISION + 3))},
        )
    elif what in ("target", "source"):
        ids = [NO_COPY, CopyId(0, 77, 0), *(copy.id for copy in record.copies), c.id]
        group = evolve(group, **{what: draw(st.sampled_from(ids))})
    elif what == "leaving":
        group = evolve(group, leaving=True)
    else:
        group = evolve(group, manifest=b"")
    return chosen, _replaced(after, group, tuple(copies))


def _replaced(after: Record, group: Group, copies: tuple[Copy, ...]) -> Record:
    new = Record(after.state.copy())
    new.state.groups[SPEC.group] = group
    new.state.copies[SPEC.group] = copies
    new.state.group_of = {copy.id: SPEC.group for copy in copies}
    return new


def complains(before: Record, after: Record) -> bool:
    try:
        check_group(after.state, SPEC.group)
        check_progress(before.state, after.state)
    except InvariantViolation:
        return True
    return False


SEEN = {"faults": 0}


@settings(max_examples=800)
@given(case=spoiled())
def test_whatever_the_invariants_complain_of_on_a_record_some_view_complains_of(
    case: tuple[Chosen, Record],
) -> None:
    (row, record, c, _, k), after = case
    if not complains(record, after):
        return
    SEEN["faults"] += 1
    blamed = []
    for v, shown in views(row, record, c, k):
        real = after_of(row, v, shown, c, after, row.event in TAKES)
        blamed += [
            name
            for name in (UNIVERSAL if isinstance(v, AnyView) else EXISTENTIAL)
            if not invariant_holds(name, row, v, real)
        ]
    assert blamed, (row.name, after.group, after.copies)


def test_the_faults_were_many() -> None:
    """The preceding test, which must run first, has to see enough violations to be meaningful."""
    if SEEN["faults"]:
        assert SEEN["faults"] > 100


def test_a_record_begins_where_the_proofs_begin() -> None:
    """Base case of the induction: a group that was never created is EVICTED and has no copies, and
    its view satisfies the precondition.
    """
    record = record_of(Group(SPEC.group, SPEC), (), {}, 0)
    row = next(row for row in TRANSITIONS if row.name == "EVICTED/CREATE")
    (c,) = subjects(row, record)
    for v, _ in views(row, record, c, told(row, record, c, {})):
        assert known_before.precondition(row, v)
        assert is_allowed(row, v)


def test_a_directory_gives_one_copy_id_per_revision() -> None:
    """`RevisionId` compares copy IDs by revision alone, so no two copies may share a revision.

    Each new copy takes the next revision.
    """
    made = [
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
    assert len(made) == 2
    assert [list(map(ast.unparse, call.args[1:])) for call in made] == [
        ["ctx.revision + 1", last] for last in ("0", "ordinal")
    ]


CONSTANT = {"spec", "reason", "cause", "writer", "node", "tier"}
"""Fields that are constant across views, because transitions only pass them on."""


def test_rows_decide_by_nothing_but_what_the_views_vary() -> None:
    """No branch, comparison or boolean expression of a transition uses a field in `CONSTANT`."""
    functions: set[Any] = {row.body for row in TRANSITIONS} | {
        row.others for row in TRANSITIONS if row.others
    }
    functions |= {
        check.predicate
        for row in TRANSITIONS
        for check in row.checks
        if check.name in REQUIRED_PRECONDITIONS
    }
    for function in functions:
        tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
        tests = [node.test for node in ast.walk(tree) if isinstance(node, ast.If | ast.IfExp)]
        tests += [node for node in ast.walk(tree) if isinstance(node, ast.Compare | ast.BoolOp)]
        asked = {
            inner.attr
            for test in tests
            for inner in ast.walk(test)
            if isinstance(inner, ast.Attribute)
        }
        assert not asked & CONSTANT, (function.__name__, asked & CONSTANT)


@pytest.mark.parametrize("a", [True, False])
@pytest.mark.parametrize("b", [True, False])
@pytest.mark.parametrize("c", [True, False])
def test_logic_is_logic(a: bool, b: bool, c: bool) -> None:
    assert negate(a) is (not a)
    assert implies(a, b) is (not a or b)
    assert all_of(a, b, c) is (a and b and c)
    assert any_of(a, b, c) is (a or b or c)
    assert at_most_one(a, b, c) is (a + b + c <= 1)
    assert all_of() is True
    assert any_of() is False
