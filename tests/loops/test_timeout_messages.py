"""Tests that a timeout message describes what the call waited for, not an internal step name."""

import re
from pathlib import Path

import pytest

from pinfold.core import client
from pinfold.loops.client.future import WAIT_DESCRIPTIONS, make_timeout_message_readable

SOURCE = "".join(path.read_text() for path in Path(client.__file__).parent.glob("*.py"))


def test_every_call_phase_has_a_readable_timeout_message():
    steps = set(re.findall(r'\bstep ?= ?"([a-z ]+)"', SOURCE))
    assert "ask" in steps
    # A put in the step "run" never times out itself: it gets the outcome of the run's put.
    assert steps - {"run"} <= set(WAIT_DESCRIPTIONS)


@pytest.mark.parametrize(
    ("detail", "expected"),
    [
        ("timed out in step ask", "timed out while waiting for a response to the query"),
        (
            "cancelled by the caller in step do; it may have taken effect",
            (
                "cancelled by the caller while waiting for the directory to confirm the command; "
                "it may have taken effect"
            ),
        ),
        ("no response was ever received from a", "no response was ever received from a"),
    ],
)
def test_timeout_message_replaces_internal_phase_name_with_plain_text(detail, expected):
    assert make_timeout_message_readable(detail) == expected
