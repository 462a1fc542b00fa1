"""`specs/invariants.md` correctly lists each invariant's checks and the mutants it kills."""

from tests.support import invariant_page


def test_the_table_is_as_the_code_has_it_and_each_invariant_has_a_mutant() -> None:
    """Regenerate the table with `python -m tests.support.invariant_page`."""
    assert invariant_page.PAGE.read_text(encoding="utf-8") == invariant_page.page()
    assert [name for name, (made, _, _) in invariant_page.killed_by().items() if not made] == []
