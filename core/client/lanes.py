"""Congestion control for transfers that travel as messages (see "Overloaded links" in client.md).

A *lane* is one direction of the link to a node. Its transfers send in the order of their calls,
because a run is useless until it is complete and so are the runs before it. Its window follows the
response times, so that requests wait here, and not in the network, where they would time out and
be sent again.
"""

from __future__ import annotations

from bisect import insort
from typing import Final

from pinfold.core.client.state import CallRecord, ClientConfig, ClientState, Exchange, Lane, LaneId

INITIAL_WINDOW_BYTES: Final = 16 << 20
REQUESTS_MIN: Final = 2
"""A lane always allows this many requests, so that one lost message does not stop it."""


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


def add_request(lane: Lane, exchange: Exchange) -> None:
    lane.requests += 1
    lane.flight_bytes += exchange.size
    exchange.lane_bytes = lane.flight_bytes


def remove_request(
    lane: Lane, config: ClientConfig, exchange: Exchange, deadline: int, now: int
) -> None:
    """End a request, and fit the window to the rate at which it and those ahead of it passed."""
    lane.requests -= 1
    lane.flight_bytes -= exchange.size
    lane.measured_ms = now
    elapsed_ms = max(1, now - exchange.started)
    # Bytes that arrive after their call's deadline only delay other calls.
    allowed_ms = min(config.node_attempt_ms // 2, deadline - now)
    fitting_bytes = exchange.lane_bytes * allowed_ms // elapsed_ms
    if elapsed_ms > allowed_ms:
        lane.window_bytes = min(lane.window_bytes, fitting_bytes)
    else:
        # Other clients see the same spare capacity, so take only half of it.
        grown_bytes = (exchange.lane_bytes + fitting_bytes) // 2
        lane.window_bytes = max(lane.window_bytes, grown_bytes)
