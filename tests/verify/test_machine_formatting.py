"""How `check_machine` prints unusual values and exceptions, and how the course draws a table."""

import json
from enum import Enum
from functools import partial

import pytest

from pinfold import check_machine
from pinfold.core.ids import State
from pinfold.verify.course.diagrams import TablePart
from pinfold.verify.machine_states import SET_DEPTH_MAX, Freezer, format_value


class Peer:
    def __init__(self, other=None):
        self.other = other


def test_object_that_refers_to_itself_is_printed_once():
    peer = Peer()
    peer.other = Peer(peer)
    assert format_value(peer) == "Peer(other=Peer(other=...))"


def test_text_that_resembles_an_address_is_kept_even_beside_a_cycle():
    cycle = []
    cycle.append(cycle)
    value = ["<Peer object at 0x10>", cycle]
    assert format_value(value) == repr(value)


@pytest.mark.parametrize("value", [partial(str, Peer()), Enum("Role", {"leader": Peer()}).leader])
def test_parts_of_functions_and_named_values_are_not_printed_as_data(value):
    assert format_value(value) == repr(value)


def test_only_nested_sets_count_as_deep():
    freezer = Freezer()
    freezer.freeze([{number} for number in range(SET_DEPTH_MAX + 1)])
    assert not freezer.has_deep_sets
    nested = frozenset()
    for _ in range(SET_DEPTH_MAX):
        nested = frozenset([nested])
    freezer.freeze(nested)
    assert freezer.has_deep_sets


@pytest.mark.parametrize(
    ("invariant", "file"),
    [
        (eval("lambda state: parse(state)", {"parse": json.loads}), "<string>"),  # noqa: S307
        (json.loads, json.__file__),
    ],
    ids=["typed code", "library"],
)
def test_exception_outside_the_users_files_names_the_nearest_place(invariant, file):
    result = check_machine(0, lambda _: [("stay", 0)], [invariant])
    assert f" at {file}, line " in result.what


@pytest.mark.parametrize(("states", "direction"), [(3, "LR"), (4, "TB")])
def test_diagram_is_a_row_only_if_it_fits_the_column(states, direction):
    assert f"direction {direction}" in TablePart(tuple(State)[:states], ()).format_mermaid()
