"""Starts a client's puts, and answers their requests."""

from typing import Any

from pinfold.core import answers, commands, requests
from pinfold.core.client import put
from pinfold.core.client.calls import BeginGroup, PutGroup, WriteBlocks
from pinfold.core.client.rpc import Completion
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName, Reason
from tests.support.client_harness import (
    COPY,
    NODE,
    ClientHarness,
    make_hold_id,
    make_put_op,
    manifest_of,
)
from tests.support.client_step import GROUP, HOLD, PUT, ROUTE, add_call, add_hold

LONG_PUT = make_put_op("p", blocks=3)
LONG_GROUP = LONG_PUT.spec.group
N1 = NodeName("n1")

CREATED = answers.Created(GROUP, COPY, "n1", NODE, HOLD, 5, 6)
JOINED = answers.Joined(GROUP, COPY, 6)
ENDED = requests.WriteEnded("n1", "t", COPY, ROUTE.manifest)
BEGUN = evolve(PUT, begun=CREATED)
BEGIN = BeginGroup(PUT.spec)
WRITE_BLOCKS = WriteBlocks(
    CREATED, (0, 1), PUT.checksums, (PUT.data[0], memoryview(PUT.data[1]).cast("H"))
)


def start_put(op: PutGroup = LONG_PUT, **changes: Any) -> tuple[ClientHarness, commands.Command]:
    """Start a put, and return the harness and the `Create` command."""
    harness = ClientHarness(**changes)
    harness.call("x", op)
    harness.open_session()
    return harness, harness.take_command(commands.Create)


def accept_create(harness: ClientHarness, create: commands.Command) -> None:
    harness.answer_command(
        create,
        answers.Created(
            LONG_GROUP, COPY, N1, NODE, make_hold_id(create) if create.body.pin else None, 5, 5
        ),
    )


def acknowledge_write(harness: ClientHarness) -> requests.Write:
    """Acknowledge the next `Write` and return it. The last chunk also ends the write."""
    write: requests.Write = harness.take_message(requests.Write)
    if write.manifest:
        assert write.manifest == manifest_of(LONG_PUT)
        harness.step(requests.WriteEnded(N1, write.token, write.copy, write.manifest))
    else:
        harness.step(requests.Written(N1, write.token, write.copy, write.blocks))
    return write


def notify_write_outcome(
    harness: ClientHarness, create: commands.Command, outcome: str = "readable", revision: int = 9
) -> None:
    """Send the directory's notification that the copy reserved by `create` is readable or gone."""
    harness.answer_query(
        create.body.promise,
        answers.Awaited(LONG_GROUP, outcome, 1, 5, Reason.NONE),
        revision=revision,
    )


def complete(ctx, record, answer, **fields) -> None:
    put.on_completion(ctx, record, Completion("c", "x", answer, term=3, revision=8, **fields))


def start_write(ctx, op=PUT, **fields):
    """Return a put whose `Create` has just been answered, with the promise token `p`."""
    add_hold(ctx)
    record = add_call(ctx, op, promise="p", **fields)
    complete(ctx, record, CREATED)
    return record
