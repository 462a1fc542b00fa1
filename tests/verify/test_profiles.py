"""The two Hypothesis profiles of `tests/conftest.py`: `ci` and `nightly`."""

from pathlib import Path

from hypothesis import settings
from hypothesis.database import DirectoryBasedExampleDatabase

EXAMPLES = Path(__file__).resolve().parents[2] / ".hypothesis" / "examples"


def test_ci_profile_is_deterministic_and_bounded() -> None:
    ci = settings.get_profile("ci")
    assert ci.derandomize
    assert ci.database is None
    assert (ci.max_examples, ci.stateful_step_count) == (100, 40)


def test_nightly_profile_is_random_and_saves_failures() -> None:
    nightly = settings.get_profile("nightly")
    assert not nightly.derandomize
    assert nightly.max_examples > settings.get_profile("ci").max_examples
    assert isinstance(nightly.database, DirectoryBasedExampleDatabase)
    nightly.database.save(b"profiles", b"kept")
    try:
        assert list(DirectoryBasedExampleDatabase(EXAMPLES).fetch(b"profiles")) == [b"kept"]
    finally:
        nightly.database.delete(b"profiles", b"kept")
