"""Test that a client resets its state when another cluster takes over its directory's address."""

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core.client.calls import ClusterReplaced, Do
from tests.support.client_harness import (
    ClientHarness,
    make_hold_id,
    make_pinned_response,
    make_put_op,
)

PUT = make_put_op("p")
PIN = Do(commands.Pin(PUT.spec.group))


def test_client_opens_fresh_session_on_replaced_cluster():
    """The new cluster may have a lower term, and may reuse the old cluster's session IDs."""
    harness = ClientHarness()
    harness.call("held", PIN)
    harness.answer_query(
        harness.take_message(commands.OpenSession).token, answers.SessionOpened(7, 9_000), term=5
    )
    pin = harness.take_command(commands.Pin)
    harness.answer_command(pin, make_pinned_response(pin, PUT), term=5)
    harness.call("in flight", PIN)
    harness.step(ClusterReplaced())
    assert harness.failure_reason("in flight") == "SessionEnded"
    assert harness.client.state.lost_holds == (make_hold_id(pin),)
    harness.call("next", PIN)
    harness.open_session(session=7)  # reusing session 7 would make the lost hold's ID valid again
    harness.open_session(session=8)
    assert harness.take_command(commands.Pin).session == 8
