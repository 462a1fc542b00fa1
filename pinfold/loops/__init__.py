"""The event loops of the directory, node and client.

Each loop steps its state machine with the received events, commits, and then sends.
"""

from pinfold.loops.host import POLL_MS_MAX, Host

__all__ = ["POLL_MS_MAX", "Host"]
