"""A put whose group exists only on nodes that the client cannot reach."""

import pytest

from pinfold.core import answers
from pinfold.core.client import relocation
from pinfold.core.client.rpc import Completion
from pinfold.core.commands import Evict
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId
from tests.support.client_harness import DIRECTORY
from tests.support.client_step import (
    GROUP,
    PUT,
    ROUTE,
    add_call,
    list_queued_commands,
    list_sends,
    make_await,
    make_awaited,
    make_context,
)

REPLICA = CopyId(0, 8, 0)


def advance(answer):
    """Return the step, the put's record, and whether it creates its group again now."""
    ctx = make_context()
    record = add_call(ctx, PUT, step="relocate", route=ROUTE)
    completion = Completion("c", "relocate", answer)
    return ctx, record, relocation.advance_relocation(ctx, record, completion)


def test_failed_replica_makes_the_put_evict_the_group_that_it_has_seen():
    ctx, record, creates = advance(make_awaited("gone"))
    assert list_queued_commands(ctx) == [Evict(GROUP, ROUTE.epoch, for_rewrite=True)]
    assert (creates, record.unsure) == (False, True)


@pytest.mark.parametrize(
    ("reason", "gives_up"), [("LastReadable", True), ("MoveInProgress", False)]
)
def test_put_gives_up_relocating_only_if_the_group_must_be_kept(reason, gives_up):
    _, record, creates = advance(answers.Refused(Refusal(reason), 7))
    assert (creates, record.waits >= relocation.TRIES_MAX) == (gives_up, gives_up)
    assert (record.step == "pause") is not gives_up


@pytest.mark.parametrize(
    "answer", [answers.ReplicaAccepted(GROUP, REPLICA, 7), make_awaited("timeout")]
)
def test_put_polls_until_its_replica_is_readable(answer):
    ctx = make_context()
    record = add_call(ctx, PUT, step="relocate", route=ROUTE)
    poll = make_await("readable", REPLICA)
    completion = Completion("c", "relocate", answer, message=poll)
    assert not relocation.advance_relocation(ctx, record, completion)
    assert list_sends(ctx) == [(DIRECTORY, poll)]
