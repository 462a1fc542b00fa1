"""Advice for an application, which lacks the settings and the commands of pinfold's servers."""

from __future__ import annotations

from typing import Final

from pinfold.core.directory.recovery.rollback import RESTORE_ADVICE
from pinfold.loops.node.loop import NAME_ADVICE, SILENCE_ADVICE

HOST_ADVICE: Final = {
    RESTORE_ADVICE: "Empty the store to rebuild it from the nodes",
    NAME_ADVICE: "give each NodeEndpoint its own name",
    SILENCE_ADVICE: "check that it is being served, and that `send` delivers in both directions",
}


def adapt_advice(text: str) -> str:
    """Replace the advice for a server's operator in a message."""
    for for_operator, for_host in HOST_ADVICE.items():
        text = text.replace(for_operator, for_host)
    return text
