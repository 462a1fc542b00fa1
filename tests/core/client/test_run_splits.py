"""A run that the directory refuses is divided into shorter runs."""

import pytest
from attrs import evolve

from pinfold.core.client import runs
from pinfold.core.errors import Refusal, Split
from tests.support.client_harness import make_put_op
from tests.support.client_step import add_call, list_queued_commands, make_context

LENGTH = 6


def start_run(ctx, name):
    """Start the puts of a chain, and return the lengths of the runs that they create."""
    records = []
    parent = None
    for number in range(LENGTH):
        op = make_put_op(f"{name}{number}")
        op = evolve(op, spec=evolve(op.spec, parent=parent, block_ids=()), run=LENGTH)
        records.append(add_call(ctx, op, f"{name}{number}"))
        parent = op.spec.group
    runs.start_puts(ctx, records)
    return take_run_lengths(ctx)


def take_run_lengths(ctx):
    lengths = [len(create.spec.chunks) for create in list_queued_commands(ctx)]
    ctx.state.queue.clear()
    return lengths


@pytest.mark.parametrize(
    ("refusal", "parts", "next_runs"),
    [
        (Refusal("SplitRun", split=Split(longest=2)), [2, 2, 2], [2, 2, 2]),
        (Refusal("TooLarge"), [3, 3], [LENGTH]),
    ],
)
def test_only_a_limit_that_the_directory_names_applies_to_later_runs(refusal, parts, next_runs):
    ctx = make_context()
    assert start_run(ctx, "a") == [LENGTH]
    carrier = ctx.state.calls[ctx.state.calls["a0"].carrier]
    assert runs.try_split(ctx, carrier, refusal)
    assert take_run_lengths(ctx) == parts
    assert start_run(ctx, "b") == next_runs
