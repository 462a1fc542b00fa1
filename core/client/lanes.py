"""Congestion control for transfers that travel as messages (see "Overloaded links" in client.md).

A *lane* is one direction of the link to a node. Its transfers send in the order of their calls,
because a run is useless until it is complete and so are the runs before it. Its window follows the
response times, so that requests wait here, and not in the network, where they would time out and
be sent again.

Under overload, the oldest call would always get its turn just before its deadline, and waste it. So
a lane measures its rate, and skips the transfers that would not finish in time.
"""

from __future__ import annotations

from bisect import insort
from typing import Final

from pinfold.core.client.calls import PutGroup
from pinfold.core.client.state import CallRecord, ClientConfig, ClientState, Exchange, Lane, LaneId

INITIAL_WINDOW_BYTES: Final = 16 << 20
REQUESTS_MIN: Final = 2
"""A lane always allows this many requests, so that one lost message does not stop it."""
ROUND_TRIPS_MIN: Final = 2
"""Responses that are in time never shrink a window below the bytes of this many round trips."""
RATE_ERROR_PERCENT: Final = 10
"""How much sooner than estimated a transfer may well end, as other clients leave the link."""


def open_lane(state: ClientState, config: ClientConfig, lane_id: LaneId, now: int) -> Lane:
    """Return a lane. A pause resets its window, because others may now use its link."""
    lane = state.lanes.get(lane_id)
    since = now - config.node_attempt_ms
    if lane is None or not _is_in_use(lane, since):
        state.lanes = {key: each for key, each in state.lanes.items() if _is_in_use(each, since)}
        lane = state.lanes[lane_id] = Lane(INITIAL_WINDOW_BYTES, now)
    return lane


def _is_in_use(lane: Lane, since: int) -> bool:
    return bool(lane.requests or lane.queue) or lane.measured_ms > since


def enqueue_call(state: ClientState, lane_id: LaneId, record: CallRecord) -> None:
    record.lane = lane_id
    insort(state.lanes[lane_id].queue, record.call, key=lambda call: state.calls[call].rank)


def find_next_sender(state: ClientState, lane_id: LaneId) -> CallRecord | None:
    """Return the call that may send a request now, or None."""
    lane = state.lanes.get(lane_id)
    if lane is None or not lane.queue:
        return None
    has_space = lane.requests < REQUESTS_MIN or lane.flight_bytes < lane.window_bytes
    return state.calls[lane.queue[0]] if has_space else None


def is_too_late(
    state: ClientState, lane: Lane, record: CallRecord, part_blocks: int, now: int
) -> bool:
    """Whether the first call of a lane should be skipped.

    The call's blocks are useful only in whole parts of `part_blocks`.
    """
    assert record.route is not None
    if not lane.rate:
        return False
    sent_blocks = record.cursor % part_blocks
    block_bytes = record.route.size_bytes // max(1, record.route.blocks)
    part_bytes = (part_blocks - sent_blocks) * block_bytes
    needed_ms = (lane.flight_bytes + part_bytes) // lane.rate
    spare_ms = record.deadline - now - needed_ms
    newest = state.calls[lane.queue[-1]]
    if newest.deadline <= record.deadline:
        # No other call would gain its time, so only an unstarted part is skipped. An idle lane
        # always sends, and so finds out that its link has recovered.
        is_hopeless = spare_ms < -needed_ms * RATE_ERROR_PERCENT // 100
        return is_hopeless and not sent_blocks and lane.requests > 0
    backlog_bytes = lane.flight_bytes + len(lane.queue) * record.route.size_bytes
    is_overloaded = now + backlog_bytes // lane.rate >= newest.deadline
    if sent_blocks or not is_overloaded:
        return spare_ms < 0
    # Some call will fail anyway, and the rate varies. So a close call yields to the newest one, if
    # that has more than twice its time to spare.
    return spare_ms < min(part_bytes // lane.rate, newest.deadline - record.deadline)


def is_continuation(record: CallRecord, previous: CallRecord) -> bool:
    """Whether a transfer has the chunks that follow those of another in a chain."""
    if isinstance(record.op, PutGroup) and isinstance(previous.op, PutGroup):
        return record.op.spec.parent == previous.op.spec.chunks[-1]
    return record.origin == previous.origin


def add_request(lane: Lane, exchange: Exchange) -> None:
    lane.requests += 1
    lane.flight_bytes += exchange.size
    exchange.lane_bytes = lane.flight_bytes
    exchange.lane_rate = lane.last_rate


def measure_rate(lane: Lane, config: ClientConfig, exchange: Exchange, now: int) -> None:
    """Update a lane's rate and round trip from the response to a request."""
    elapsed_ms = max(1, now - exchange.started)
    lane.round_trip_ms = min(lane.round_trip_ms or elapsed_ms, elapsed_ms)
    # With little in flight, a response time shows the latency, and not the rate.
    was_full = 2 * exchange.lane_bytes >= min(lane.window_bytes, config.flight_bytes_max)
    rate = max(1, exchange.lane_bytes // elapsed_ms)
    lane.last_rate = rate if was_full else 0
    # One stall or lost message delays only the requests that are in flight. So a low rate counts
    # only if it was also seen before this request was sent.
    lane.rate = max(rate, exchange.lane_rate) if was_full and exchange.lane_rate else 0


def remove_request(
    lane: Lane, config: ClientConfig, exchange: Exchange, deadline: int, now: int
) -> None:
    """End a request, and fit the window to the rate at which it and those ahead of it passed."""
    lane.requests -= 1
    lane.flight_bytes -= exchange.size
    lane.measured_ms = now
    elapsed_ms = max(1, now - exchange.started)
    # Bytes that arrive after their call's deadline only delay other calls.
    left_ms = deadline - now
    if left_ms > 0:
        # Under overload, all responses are just in time. That must not leave a distant link idle.
        left_ms = max(left_ms, ROUND_TRIPS_MIN * lane.round_trip_ms)
    allowed_ms = min(config.node_attempt_ms // 2, left_ms)
    fitting_bytes = exchange.lane_bytes * allowed_ms // elapsed_ms
    if elapsed_ms > allowed_ms:
        lane.window_bytes = min(lane.window_bytes, fitting_bytes)
    else:
        # Other clients see the same spare capacity, so take only half of it.
        grown_bytes = (exchange.lane_bytes + fitting_bytes) // 2
        lane.window_bytes = max(lane.window_bytes, grown_bytes)
