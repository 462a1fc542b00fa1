"""Test that a client resets its state when another cluster takes over its directory's address."""

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import ClusterReplaced, Do
from tests.support.client_harness import Script, hold_of, pinned, put_of

PUT = put_of("p")
PIN = Do(c.Pin(PUT.spec.group))


def test_new_cluster_may_have_a_lower_term_and_reuse_session_ids():
    """The new cluster may have a lower term, and may reuse the old cluster's session IDs."""
    s = Script()
    s.call("held", PIN)
    s.tell(s.take(c.OpenSession).token, a.SessionOpened(7, 9_000), term=5)
    pin = s.body(c.Pin)
    s.answer(pin, pinned(pin, PUT), term=5)
    s.call("in flight", PIN)
    s.step(ClusterReplaced())
    assert s.failed("in flight") == "SessionEnded"
    assert s.client.state.lost_holds == (hold_of(pin),)
    s.call("next", PIN)
    s.open(session=7)  # reusing session 7 would make the lost hold's ID valid again
    s.open(session=8)
    assert s.body(c.Pin).session == 8
