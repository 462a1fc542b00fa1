"""Finds the script lines that take effect in no execution ("Dead lines" in specs/explorer.md)."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Callable, Iterator

from pinfold.verify.checker.responses import find_line_result
from pinfold.verify.checker.scripted_client import (
    EMPTY,
    OK,
    SKIPPED,
    Instruction,
    LineResult,
    Script,
)
from pinfold.verify.checker.step_cache import Label
from pinfold.verify.checker.successors import Successor, SuccessorGenerator
from pinfold.verify.checker.verbs import VERBS


class LineRecorder:
    """A source of successors that counts the steps in which a client changes.

    The step cache cannot do this, because it also computes steps that the search never takes.
    """

    def __init__(
        self, generator: SuccessorGenerator, list_steps: Callable[[int], list[Successor]]
    ) -> None:
        self._generator = generator
        self._step_cache = generator.step_cache
        self._list_steps = list_steps
        self._steps = Counter[tuple[int, Label]]()
        """How often the search took each step, by the packed clients before it and its label."""

    def successors(self, state: int) -> list[Successor]:
        steps = self._list_steps(state)
        mask = self._generator.clients_mask
        clients = state & mask
        for after, _, label in steps:
            if after & mask != clients:
                self._steps[clients, label] += 1
        return steps

    def describe_dead_lines(self) -> list[str]:
        generator = self._generator
        results = [Counter[LineResult]() for _ in self._step_cache.scripts]
        for (clients, label), count in self._steps.items():
            model_ids = generator.layout.unpack(clients)[generator.clients : generator.budget]
            for index, model_id in enumerate(model_ids):
                for result in self._iter_results(index, model_id, label):
                    results[index][result] += count
        scripts = zip(generator.participants.clients, self._step_cache.scripts, strict=True)
        return [
            text
            for index, (name, script) in enumerate(scripts)
            for text in describe_dead_lines(f"client {name}", script, results[index])
        ]

    def _iter_results(self, index: int, model_id: int, label: Label) -> Iterator[LineResult]:
        """Yield how a step ends one client's lines, by the client's action or by responses."""
        cache = self._step_cache
        for step in cache.list_client_actions(model_id):
            if step.label == label:
                yield from step.results
        _, (_, received) = label
        for recipient, message_id in received:
            if recipient == index:
                model = cache.clients.items[model_id]
                message = cache.participants.messages.items[message_id].body
                if result := find_line_result(cache.scripts[index], model, message):
                    yield result
                model_id, _ = cache.deliver_to_client(model_id, message_id)


def describe_dead_lines(owner: str, script: Script, results: Counter[LineResult]) -> list[str]:
    """Return a sentence for each instruction of a script that never had its intended outcome."""
    outcomes = defaultdict[Instruction, Counter[str]](Counter)
    for result, count in results.items():
        outcomes[result.instruction][result.outcome] += count
    return [
        f"{owner}, line {each.line + 1}: `{each.text}` {_explain(each, outcomes[each])}"
        for line in script
        for each in line
        if each.text and outcomes[each].keys().isdisjoint(each.intended_outcomes)
    ]


def _explain(instruction: Instruction, outcomes: Counter[str]) -> str:
    usual = next((each for each, _ in outcomes.most_common() if each != SKIPPED), None)
    if usual is None and outcomes:
        return "never ran: its expression is always false"
    if usual is None:
        needed = "" if instruction.is_call else VERBS[instruction.verb].needs
        return f"never ran: it needs {needed}" if needed else "never ran, or never got a response"
    if OK not in instruction.intended_outcomes:
        return f"never got {' or '.join(instruction.intended_outcomes)}; it usually gets {usual}"
    if usual == EMPTY:
        return "never took effect; it pins no group"
    return f"never took effect; its usual refusal is {usual}"
