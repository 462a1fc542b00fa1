"""The expressions in world files: calls, expected results, overrides and properties."""

import pytest

from pinfold.verify.checker.check import WorldResult, check_world
from pinfold.verify.checker.world_file import WorldFileError, parse_world

WORLD = """
about = "One group exists."
setup = ["create g at n1", "write g", "unpin g"]
[nodes.n1]
dram = 1
[groups.g]
[clients]
"""


def check(text: str) -> WorldResult:
    return check_world(parse_world("small", WORLD + text))


def test_result_of_a_call_is_available_to_later_lines() -> None:
    result = check('a = ["call p = Pin(g)", "call Unpin(p.hold) => it.hold == p.hold"]')
    assert (result.outcome, result.complete) == ("FINE", True)


def test_unexpected_result_is_a_violation() -> None:
    result = check("""a = ["call Pin(g)", "call Evict(g) => reason != 'Pinned'"]""")
    assert (result.outcome, result.invariant) == ("SAFETY", "ANSWER-1")


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("call Evict(g) -> Pinned", "FINE"),
        ("call Evict(g) -> ok Pinned => outcome.definite", "FINE"),
        ("call Evict(g)", "FINE"),
        ("call Evict(g) -> ok", "SAFETY"),
        ("call Evict(g) -> Referenced", "SAFETY"),
        ("call Evict(g) -> ok ?Pinned", "SAFETY"),
        ("call Evict(g) -> Pinned => not outcome.definite", "SAFETY"),
        ("call get g -> ok", "FINE"),
        ("call get g -> Pinned", "SAFETY"),
    ],
)
def test_call_must_end_with_a_listed_outcome(line: str, outcome: str) -> None:
    assert check(f'a = ["call Pin(g)", "{line}"]').outcome == outcome


@pytest.mark.parametrize(("listed", "outcome"), [("?SessionEnded", "FINE"), ("", "SAFETY")])
def test_refusal_that_needs_a_fault_is_allowed_after_one(listed: str, outcome: str) -> None:
    assert check(f'a = ["call Pin(g) -> ok {listed}"]\n[faults]\nexpire = 1').outcome == outcome


def test_listed_calls_share_a_batch() -> None:
    assert "directory: Command Batch" in check('a = ["call [Pin(g), Ref(g)]"]').events_taken


def test_override_changes_a_setting() -> None:
    script = """a = ["call Pin(g)", "call Pin(g) => reason == 'TooManyHolds'"]\n"""
    assert check(script).outcome == "SAFETY"
    assert check(script + "[overrides]\ndirectory = { session_holds_max = 1 }").outcome == "FINE"


@pytest.mark.parametrize(
    ("line", "outcome", "invariant"),
    [
        ('directory = ["HOLD-1: not state.referred"]', "SAFETY", "HOLD-1"),
        ('node = ["USE-1: not state.reads"]', "SAFETY", "USE-1"),
        ('quiescent = ["DUR-1: not state.groups"]', "DEADLOCK", "LIVE-1"),
    ],
)
def test_false_property_is_reported(line: str, outcome: str, invariant: str) -> None:
    result = check(f'a = ["call Ref(g)", "call GetGroup(g)"]\n[properties]\n{line}')
    assert (result.outcome, result.invariant) == (outcome, invariant)
    assert "expected not state." in result.what


@pytest.mark.parametrize(
    "text",
    [
        'a = ["call Pin(x)"]',
        'a = ["call Pin(g"]',
        'a = ["call str(g)"]',
        'a = ["call Pin(g) -> fine"]',
        'a = ["pin g -> ok"]',
        "[overrides]\nn9 = { copies_max = 1 }",
        "[overrides]\nn1 = { colour = 1 }",
        "[overrides]\nn1 = 5",
        '[properties]\nalways = ["DUR-1: True"]',
        '[properties]\ndirectory = ["True"]',
    ],
)
def test_invalid_expression_is_rejected(text: str) -> None:
    with pytest.raises(WorldFileError):
        check(text)
