"""Run `check_walk`, which applies every event to every shape of a group's record."""

from __future__ import annotations

from tests.support.check_walk import SHAPES, SPOILERS, walk


def test_no_event_in_any_shape_breaks_an_invariant_and_a_no_changes_nothing() -> None:
    """The walk also checks that a refused event changes nothing."""
    assert walk() > 60 * len(SHAPES) * len(SPOILERS)
