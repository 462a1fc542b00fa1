"""The client state machine: sessions, retries, routing and deadlines.

Its entry point is `Client.step(event, now) -> Ready`.
"""

from pinfold.core.client.machine import Client, next_alarm, on_node_answer, on_query_answer

__all__ = ["Client", "next_alarm", "on_node_answer", "on_query_answer"]
