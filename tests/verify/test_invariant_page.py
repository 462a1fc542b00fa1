"""`specs/invariants.md` correctly lists each invariant's checks and the mutants it kills."""

from tests.support import invariant_page


def test_invariant_page_is_current_and_lists_mutants() -> None:
    """Regenerate the table with `python -m tests.support.invariant_page`."""
    assert invariant_page.PAGE.read_text(encoding="utf-8") == invariant_page.format_page()
    assert [
        name for name, (mutants, _, _) in invariant_page.count_mutant_kills().items() if not mutants
    ] == []
