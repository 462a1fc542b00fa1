"""The client state machine: sessions, retries, routing and deadlines.

Its entry point is `Client.step(event, now) -> Ready`.
"""

from pinfold.core.client.machine import (
    Client,
    earliest_timer_deadline,
    on_node_answer,
    on_query_answer,
)

__all__ = ["Client", "earliest_timer_deadline", "on_node_answer", "on_query_answer"]
