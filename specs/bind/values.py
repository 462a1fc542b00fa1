"""Parsing and interning of TLA+ values, so that states of TLC and of the code can be compared.

A record becomes a sorted tuple of its fields, a sequence or a function over 1..n a tuple, a set a
frozenset, a model value its name, and the model's `None` Python's None. `ValuePool` gives equal
values the same number, whichever side they came from.
"""

from __future__ import annotations

import re
from typing import Any

_TOKEN = re.compile(r'\s*("[^"]*"|\|->|<<|>>|[A-Za-z_]\w*|-?\d+|[\[\]{},])')


def make_tla_record(**fields: Any) -> tuple[tuple[str, Any], ...]:
    return tuple(sorted(fields.items()))


def parse_tla_value(text: str) -> Any:
    """Parse one TLA+ value as TLC prints it."""
    tokens = _TOKEN.findall(text)
    value, position = _parse_value(tokens, 0)
    if position != len(tokens):
        raise ValueError(f"more than one value: {text[:200]}")
    return value


def _parse_value(tokens: list[str], position: int) -> tuple[Any, int]:
    token = tokens[position]
    if token == "[":
        return _parse_record(tokens, position + 1)
    if token in ("<<", "{"):
        end = ">>" if token == "<<" else "}"
        items: list[Any] = []
        position += 1
        while tokens[position] != end:
            item, position = _parse_value(tokens, position)
            items.append(item)
            if tokens[position] == ",":
                position += 1
        return (tuple(items) if end == ">>" else frozenset(items)), position + 1
    if token.startswith('"'):
        return token[1:-1], position + 1
    if token in ("TRUE", "FALSE"):
        return token == "TRUE", position + 1
    if token == "None":
        return None, position + 1
    return (int(token) if token.lstrip("-").isdigit() else token), position + 1


def _parse_record(tokens: list[str], position: int) -> tuple[Any, int]:
    fields: list[tuple[str, Any]] = []
    while tokens[position] != "]":
        name = tokens[position]
        value, position = _parse_value(tokens, position + 2)
        fields.append((name, value))
        if tokens[position] == ",":
            position += 1
    return tuple(sorted(fields)), position + 1


class ValuePool:
    """An intern table that numbers values in order of first appearance."""

    def __init__(self) -> None:
        self.number: dict[Any, int] = {}
        self.items: list[Any] = []

    def intern_value(self, value: Any) -> int:
        number = self.number.get(value)
        if number is None:
            number = self.number[value] = len(self.items)
            self.items.append(value)
        return number


class StatePool:
    """An intern table for model states: `(directory, nodes, messages, budgets)`, each by number."""

    def __init__(self) -> None:
        self.parts = ValuePool()
        self.messages = ValuePool()
        self._texts: dict[str, int] = {}
        self._sets: dict[str, frozenset[int]] = {}

    def parse_state(
        self, dir_: str, node: str, msgs: str, budgets_left: str
    ) -> tuple[int, int, frozenset[int], int]:
        """Parse and intern a state, given the text of its four variables."""
        return (
            self._parse_state_variable(dir_),
            self._parse_state_variable(node),
            self._parse_messages(msgs),
            self._parse_state_variable(budgets_left),
        )

    def _parse_state_variable(self, text: str) -> int:
        number = self._texts.get(text)
        if number is None:
            number = self._texts[text] = self.parts.intern_value(parse_tla_value(text))
        return number

    def _parse_messages(self, text: str) -> frozenset[int]:
        interned = self._sets.get(text)
        if interned is None:
            inner = text.strip()[1:-1]
            numbers = []
            for record_text in _split_records(inner):
                number = self._texts.get(record_text)
                if number is None:
                    number = self._texts[record_text] = self.messages.intern_value(
                        parse_tla_value(record_text)
                    )
                numbers.append(number)
            interned = self._sets[text] = frozenset(numbers)
        return interned


def _split_records(text: str) -> list[str]:
    """Split the text of a set of records into the text of each record."""
    found: list[str] = []
    depth = begin = 0
    for match in re.finditer(r"[\[\]]", text):
        if match[0] == "[":
            if depth == 0:
                begin = match.start()
            depth += 1
        else:
            depth -= 1
            if depth == 0:
                found.append(text[begin : match.end()])
    return found
