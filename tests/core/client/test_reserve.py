"""A reservation of a group that another client is writing."""

from pinfold.core import answers, commands
from pinfold.core.client.calls import ReserveGroup
from tests.support.client_harness import COPY, ClientHarness
from tests.support.client_step import GROUP, PUT, make_awaited


def test_reservation_waits_for_the_other_write_and_then_tries_again():
    harness = ClientHarness()
    harness.call("x", ReserveGroup(PUT.spec, node="n1", wait=True))
    harness.open_session()
    harness.answer_command(harness.take_command(commands.Create), answers.Joined(GROUP, COPY, 6))
    poll = harness.take_message(commands.Await)
    assert (poll.want, poll.group, poll.copy) == ("readable", GROUP, COPY)
    harness.answer_query(poll.token, make_awaited("gone"), revision=9)
    assert harness.take_command(commands.Create).sequence == 2
