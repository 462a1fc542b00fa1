"""Apply every event to every combination of a group's state and copies (see `check_walk`)."""

from __future__ import annotations

from tests.support.check_walk import SHAPES, VARIATIONS, check_all_state_and_event_combinations


def test_no_event_in_any_group_state_breaks_invariants() -> None:
    """`check_all_state_and_event_combinations` also verifies that a refused event changes
    nothing.
    """
    assert check_all_state_and_event_combinations() > 60 * len(SHAPES) * len(VARIATIONS)
