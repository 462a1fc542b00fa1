"""The lookups that reach the directory, taken from the messages and not from an adapter."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any
from unittest.mock import patch

from pinfold.core.client.machine import Client
from pinfold.core.commands import Locate, PinPrefix


@contextmanager
def record_lookups() -> Iterator[list[Locate | PinPrefix]]:
    """Collect the lookups that any client in this process sends, without their resends."""
    lookups: list[Locate | PinPrefix] = []
    seen: dict[int, object] = {}  # keeps each message alive, so that its ID stays unique
    step = Client.step

    def step_and_record(client: Client, event: Any, now: int) -> Any:
        ready = step(client, event, now)
        for sent in ready.send:
            body = getattr(sent.message, "body", sent.message)
            for item in getattr(body, "items", [body]):
                if isinstance(item, Locate | PinPrefix) and item.groups and id(item) not in seen:
                    seen[id(item)] = item
                    lookups.append(item)
        return ready

    with patch.object(Client, "step", step_and_record):
        yield lookups
