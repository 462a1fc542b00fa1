"""The optional parts of a transport. `base.PolledWire` has the part that every transport needs."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Final, Protocol

from attrs import define

from pinfold.core.ids import Peer
from pinfold.transport.base import Limits, PolledWire, SharedMappings

if TYPE_CHECKING:
    from socket import socket

    from pinfold.client.device import LocalDevice
    from pinfold.transport.envelope import LocalSocket, StreamOffer, Welcome
    from pinfold.transport.links import Link
    from pinfold.transport.streams import Handshake

NO_SHARED_MEMORY: Final = SharedMappings()


class Connections(Protocol):
    """The connections of a transport that dials servers."""

    on_welcome: Callable[[Peer, Peer, Welcome], None] | None

    def find_link(self, endpoint: str) -> Link | None: ...

    def disconnect(self, endpoint: str) -> None: ...


@define(frozen=True)
class StreamAddress:
    """Where a client opens streams: a Unix socket, or a host and a port."""

    socket_address: LocalSocket | tuple[str, int]
    offer: StreamOffer

    def __str__(self) -> str:
        if isinstance(self.socket_address, tuple):
            _, port = self.socket_address
            return f"port {port}"
        return "its Unix socket"


class StreamSource(Protocol):
    """Knows where nodes accept streams."""

    limits: Limits

    def is_connecting(self, node: Peer) -> bool: ...

    def find_stream_address(self, node: Peer) -> StreamAddress | None: ...


class StreamAcceptor(Protocol):
    """Serves the streams that peers open to a server's transport."""

    def accept(self, sock: socket, client: Peer, handshake: Handshake, may_map: bool) -> None: ...

    def close_revoked(self, is_admitted: Callable[[str], object]) -> None: ...

    def close_streams(self) -> None: ...


class Transport(PolledWire):
    """The base class of transports. Each optional part is absent unless a subclass provides it."""

    shared: SharedMappings = NO_SHARED_MEMORY
    """The memory of the nodes on this host."""
    device: LocalDevice | None = None
    """The HBM tier in this process."""

    @property
    def connections(self) -> Connections | None:
        """With connections, a peer learns of standbys, and a client detects broken links."""
        return None

    @property
    def streams(self) -> StreamSource | None:
        """Without streams, blocks travel in messages."""
        return None

    def leave_cluster(self) -> bool:
        """Forget the cluster so that another can be joined, and return whether that is possible."""
        return False
