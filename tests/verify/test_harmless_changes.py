"""The checkers accept changes of the core that break no guarantee."""

import pytest
from attrs import evolve

from pinfold.core.directory.context import StepContext as DirectoryContext
from pinfold.core.node.context import StepContext as NodeContext
from tests.mutation.inputs import PASSED, run_input

RUN = "brief swarm 2"
BACKOFFS = {
    DirectoryContext: ("backoff_ms", "retry_after_ms"),
    NodeContext: ("register_ms", "release_retry_ms", "move_retry_ms", "fetch_retry_ms"),
}


def test_new_counter_is_no_violation(monkeypatch: pytest.MonkeyPatch) -> None:
    increment = DirectoryContext.increment_counter
    counts = []

    def increment_two(ctx: DirectoryContext, name: str, by: int = 1) -> None:
        increment(ctx, name, by)
        increment(ctx, "puts_over_4k")
        counts.append(ctx.state.counters["puts_over_4k"])

    monkeypatch.setattr(DirectoryContext, "increment_counter", increment_two)
    outcome, detail = run_input("world held_group")
    assert outcome == PASSED, detail
    assert counts


@pytest.mark.slow
@pytest.mark.parametrize("context", BACKOFFS, ids=["directory", "node"])
def test_other_backoff_is_no_violation(context: type, monkeypatch: pytest.MonkeyPatch) -> None:
    """The handlers triple each delay, while the checkers see the original settings."""
    initialize = context.__init__
    changed = {}

    def initialize_with_longer_delays(ctx, *args, **kwargs) -> None:
        initialize(ctx, *args, **kwargs)
        config = ctx.config
        if config not in changed:
            delays = {name: 3 * getattr(config, name) for name in BACKOFFS[context]}
            changed[config] = evolve(config, **delays)
        ctx.config = changed[config]

    monkeypatch.setattr(context, "__init__", initialize_with_longer_delays)
    outcome, detail = run_input(RUN)
    assert outcome == PASSED, detail
    assert changed
