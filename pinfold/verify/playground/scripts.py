"""How each line of a client's script has ended so far, which a state alone does not tell."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final, NamedTuple

from pinfold.verify.checker.responses import find_line_result
from pinfold.verify.checker.scripted_client import SKIPPED, LineResult
from pinfold.verify.checker.state_view import EnabledStep
from pinfold.verify.checker.successors import State
from pinfold.verify.checker.world import World

UNANSWERED: Final = "no response"


class LineOutcome(NamedTuple):
    client: str
    line: int
    outcome: str
    """"ok", "skipped", `UNANSWERED` or a refusal's reason. A later one replaces it."""


def iter_line_outcomes(world: World, state: State, step: EnabledStep) -> Iterator[LineOutcome]:
    """Yield the lines that a step starts, skips or ends."""
    cache = world.step_cache
    description, (_, received) = step.label
    for index, client in enumerate(world.participants.clients):
        model_id = state[world.clients + index]
        script = cache.scripts[index]
        results: list[LineResult] = []
        if description[0] == client:
            actions = cache.list_client_actions(model_id)
            results += next(each.results for each in actions if each.label == step.label)
            # A client that has exited no longer has a position in its script.
            after = cache.clients.items[step.after[world.clients + index]]
            started = _find_line(world, index, results[0]) if results else after.line - 1
            for line in range(cache.clients.items[model_id].line, started):
                yield LineOutcome(client, line, SKIPPED)
            yield LineOutcome(client, started, UNANSWERED)
        for message_id in [each for recipient, each in received if recipient == index]:
            message = world.participants.messages.items[message_id].body
            if result := find_line_result(script, cache.clients.items[model_id], message):
                results.append(result)
            model_id, _ = cache.deliver_to_client(model_id, message_id)
        for result in results:
            yield LineOutcome(client, _find_line(world, index, result), result.outcome)


def _find_line(world: World, client_index: int, result: LineResult) -> int:
    return next(
        line
        for line, alternatives in enumerate(world.step_cache.scripts[client_index])
        if any(each is result.instruction for each in alternatives)
    )
