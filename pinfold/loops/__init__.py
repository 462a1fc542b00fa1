"""The event loops of the directory, node and client: step the received events, commit, then
send.
"""

from pinfold.loops.host import TURN_MS_MAX, Host

__all__ = ["TURN_MS_MAX", "Host"]
