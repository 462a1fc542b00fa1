"""The client state machine: sessions, retries, routing and deadlines, driven by
`step(event, now) -> Ready`.
"""

from pinfold.core.client.machine import Client, next_alarm, node_answered, told

__all__ = ["Client", "next_alarm", "node_answered", "told"]
