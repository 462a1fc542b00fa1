"""A fake transport that connects a client's thread to a `FakeCluster` through a queue."""

from __future__ import annotations

import threading
from collections import deque
from typing import Any

from pinfold.core.answers import Told
from pinfold.core.events import PeerUnreachable
from pinfold.transport.base import MisuseError, Problem
from tests.support.fake_cluster import FakeCluster


class QueueWire:
    """A fake transport that passes each sent message to `cluster`, and returns responses from
    `poll`.

    While `silent` is set, it drops all sent messages.
    """

    def __init__(self, cluster: FakeCluster) -> None:
        self.cluster = cluster
        self.silent = False
        self.closed = False
        self.poison: type | None = None
        """A message type for which `send` raises, as if it could not be serialized."""
        self.fatal: BaseException | None = None
        """An exception for the next `poll` to raise."""
        self.lock = threading.Lock()  # protects `cluster`, which tests inspect
        self._answers: deque[Any] = deque()
        self._directory = ""
        self._woken = threading.Event()

    def send(self, target: str, message: Any) -> None:
        if self.poison is not None and isinstance(getattr(message, "body", message), self.poison):
            raise MisuseError("a value that cannot be serialized")
        if not self.silent:
            with self.lock:
                if target != self.cluster.node_address:
                    self._directory = target
                for answer in self.cluster.receive(target, message):
                    # A write to the node makes the directory notify those who wait for it.
                    source = self._directory if isinstance(answer, Told) else target
                    self._answers.append((source, answer))

    def poll(self, timeout_ms: int) -> list[tuple[Any, Any]]:
        if self.fatal is not None:
            raise self.fatal
        if not self._answers:
            self._woken.wait(timeout_ms / 1000)
        self._woken.clear()
        answers, self._answers = self._answers, deque()
        return [*answers, ("stranger", "no message of ours")]

    def unreachable(self) -> list[PeerUnreachable]:
        return []

    def take_problems(self) -> list[Problem]:
        return []

    def wake(self) -> None:
        self._woken.set()

    def close(self) -> None:
        self.closed = True
