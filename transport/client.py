"""The transport of a client."""

from __future__ import annotations

from pinfold.core.events import PeerReturned
from pinfold.core.ids import Peer
from pinfold.transport.base import LIMITS, Limits, MisuseError, is_endpoint
from pinfold.transport.dialer import Dialer
from pinfold.transport.keys import KeyPair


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

    def _report_reconnected(self, endpoint: Peer) -> None:
        self._inbox.append((endpoint, PeerReturned(endpoint)))
