"""`specs/invariants.md` correctly lists each invariant's checks and the mutants it kills."""

from tests.support import invariant_page


def test_invariant_page_is_current() -> None:
    """Regenerate the table with `python -m tests.support.invariant_page`."""
    assert invariant_page.PAGE.read_text(encoding="utf-8") == invariant_page.format_page()
