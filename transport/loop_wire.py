"""Adapts a custom transport that is not a `Transport`."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Protocol

from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.transport.base import Counters, Problem
from pinfold.transport.interface import Transport


class LoopWire(Protocol):
    """The least that `connect(make_wire=...)` needs. `base.PolledWire` describes the methods."""

    def send(self, target: str, message: Any) -> None: ...

    def poll(self, timeout_ms: int) -> Sequence[tuple[Any, Any]]: ...

    def unreachable(self) -> Sequence[PeerUnreachable]: ...

    def take_problems(self) -> Sequence[Problem]: ...

    def wake(self) -> None: ...

    def close(self) -> Any: ...


class _AdaptedWire(Transport):
    """A `LoopWire` as a transport without optional parts."""

    def __init__(self, wire: LoopWire) -> None:
        self._wire = wire
        self.counters = Counters()
        self.ready_fds = ()

    def send(self, target: str, message: Any) -> None:
        self._wire.send(target, message)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        assert not fds, "only servers wait for descriptors"
        return list(self._wire.poll(timeout_ms))

    def unreachable(self) -> list[PeerUnreachable]:
        return list(self._wire.unreachable())

    def take_problems(self) -> list[Problem]:
        return list(self._wire.take_problems())

    def wake(self) -> None:
        self._wire.wake()

    def close(self) -> int:
        self._wire.close()
        return 0


def adapt_wire(wire: LoopWire) -> Transport:
    return wire if isinstance(wire, Transport) else _AdaptedWire(wire)
