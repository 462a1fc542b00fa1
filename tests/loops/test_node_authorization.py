"""The requests that a node drops, whatever the role of their sender."""

import pytest

from pinfold.core.node.state import Guard
from pinfold.core.requests import STREAM_OWNER, Acquire, HaveRead, Let
from pinfold.loops.node.authorization import READ_COUNT_MAX, find_drop_reason
from tests.support.bare_node import C1, C2, DRAM, NOW, make_context
from tests.support.node_harness import READER


@pytest.mark.parametrize("count", [-1, READ_COUNT_MAX, READ_COUNT_MAX + 1])
def test_one_implausible_count_drops_a_report_of_reads(count):
    report = HaveRead(READER, ((C1, 1),), ((C1, 1), (C2, count)))
    is_dropped = bool(find_drop_reason(make_context().state, READER, report))
    assert is_dropped is (count != READ_COUNT_MAX)


@pytest.mark.parametrize(("owner", "is_dropped"), [("process:1", False), (STREAM_OWNER, True)])
def test_client_can_neither_take_nor_release_the_guard_of_a_stream(owner, is_dropped):
    state = make_context().state
    state.guards[9] = Guard(9, C1, DRAM, owner, READER, "t", False, False, NOW)
    for request in Acquire(READER, "t", owner, C1), Let(READER, "t", 9):
        assert bool(find_drop_reason(state, READER, request)) is is_dropped
