"""The table of each invariant's checkers is complete."""

from pinfold.core.invariants import INVARIANTS
from tests.support.invariant_page import format_table


def test_every_invariant_is_checked_by_a_tool() -> None:
    assert [row.split()[1] for row in format_table() if " yes " in row] == list(INVARIANTS)
