"""The client state machine: sessions, retries, routing and deadlines.

Its entry point is `Client.step(event, now) -> Ready`.
"""

from pinfold.core.client.machine import Client, next_alarm, node_answered, told

__all__ = ["Client", "next_alarm", "node_answered", "told"]
