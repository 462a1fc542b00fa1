"""The transport of a client."""

from __future__ import annotations

from pinfold.core.events import PeerReturned
from pinfold.core.ids import Peer
from pinfold.transport.base import LIMITS, Limits, MisuseError, is_endpoint
from pinfold.transport.channel import find_cipher
from pinfold.transport.dialer import Dialer
from pinfold.transport.envelope import Welcome
from pinfold.transport.interface import StreamSource
from pinfold.transport.keys import KeyPair, strip_public_key
from pinfold.transport.links import Link, LinkState
from pinfold.transport.resolver import Resolver
from pinfold.transport.sockets import Dealer
from pinfold.transport.streams import StreamAddress


class ClientWire(Dialer):
    """A client's transport. It does not listen: responses arrive on its outgoing connections.

    `identity` is the client's peer name. With a `key`, the name ends in the public key
    (`KeyPair.make_peer_name`). `poll` also returns `PeerReturned` when an unreachable server
    becomes reachable again.
    """

    def __init__(
        self,
        identity: str,
        *,
        store_id: str = "",
        limits: Limits = LIMITS,
        key: KeyPair | None = None,
    ) -> None:
        if not identity or is_endpoint(identity):
            raise MisuseError(f"{identity!r} is not a valid client identity")
        super().__init__(identity, store_id, limits, key)
        self._has_fixed_store = bool(store_id)

    def leave_cluster(self) -> bool:
        """Drop all connections and unsent messages, so that the client can join another cluster.

        The transport then takes its metadata store ID from the next server that it connects to.
        Return False, and change nothing, if the ID was set in the constructor.
        """
        if not self._has_fixed_store:
            for endpoint in list(self._links):
                self.disconnect(endpoint)
            self.store_id = ""
        return not self._has_fixed_store

    @property
    def streams(self) -> StreamSource:
        return self

    def is_connecting(self, node: Peer) -> bool:
        """Connect to a node if necessary, and return whether the handshake is still under way."""
        link = (self._links.get(node) or self._open_link(node))[0]
        if link is None:
            return False
        link.last_used_ms = max(link.last_used_ms, self._now_ms)
        link.is_awaited = link.is_usable and link.state is not LinkState.UP
        return link.is_awaited

    def find_stream_address(self, node: Peer) -> StreamAddress | None:
        link = self.find_link(node)
        return link.streams if link and link.state is LinkState.UP else None

    def _on_link_up(self, link: Link, dealer: Dealer, welcome: Welcome, *, is_new: bool) -> None:
        offer = welcome.streams
        if not is_new and (link.streams is None or link.streams.offer == offer):
            return
        link.streams = None
        self._has_events |= link.is_awaited
        link.is_awaited = False
        if offer is None or link.server_name != link.endpoint:  # a proxy is in between
            return
        if link.local_socket is not None:
            link.streams = StreamAddress(link.local_socket, offer)
        elif offer.port.isdecimal() and (not offer.is_encrypted or find_cipher()):
            address = strip_public_key(link.endpoint)
            port = Resolver.current.choose_direct_sockets(address, "", offer.port)[1]
            link.streams = StreamAddress((dealer.host, int(port) % 2**16), offer) if port else None

    def _report_reconnected(self, endpoint: Peer) -> None:
        self._inbox.append((endpoint, PeerReturned(endpoint)))
