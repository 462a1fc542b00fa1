"""The transport of a client."""

from __future__ import annotations

from pinfold.core.events import PeerReturned
from pinfold.core.ids import Peer
from pinfold.transport.base import LIMITS, Limits, MisuseError, UnknownKey, is_endpoint
from pinfold.transport.codec import encode_message
from pinfold.transport.dialer import Dialer
from pinfold.transport.envelope import Reject
from pinfold.transport.keys import KeyPair
from pinfold.transport.links import Link, LinkState
from pinfold.transport.server_owner import ServerOwnerRule
from pinfold.transport.sockets import Dealer


class ClientWire(Dialer):
    """A client's transport. It does not listen: responses arrive on its outgoing connections.

    `identity` is the client's peer name. With a `key`, the name ends in the public key
    (`KeyPair.make_peer_name`). `poll` also returns `PeerReturned` when an unreachable server
    becomes reachable again. Without a key, `checks_owner` refuses the servers of other users.
    """

    def __init__(
        self,
        identity: str,
        *,
        store_id: str = "",
        limits: Limits = LIMITS,
        key: KeyPair | None = None,
        checks_owner: bool = False,
    ) -> None:
        if not identity or is_endpoint(identity):
            raise MisuseError(f"{identity!r} is not a valid client identity")
        self._owner_rule = ServerOwnerRule() if checks_owner and key is None else None
        try:
            super().__init__(identity, store_id, limits, key)
        except OSError:
            self._close_owner_rule()
            raise
        self._has_fixed_store = bool(store_id)

    def close(self) -> int:
        unsent = super().close()
        if self._closed:  # another thread has only asked for that
            self._close_owner_rule()
        return unsent

    def _close_owner_rule(self) -> None:
        if self._owner_rule is not None:
            self._owner_rule.close()

    def _on_dealer_frames(self, link: Link, dealer: Dealer, frames: list[memoryview]) -> None:
        # Only handshakes are sent until a link is up.
        if self._owner_rule is not None and link.state is not LinkState.UP:
            try:
                dealer.check_server(self._owner_rule.check_server)
            except UnknownKey as error:
                self._refuse_server(link, dealer, error)
                return
            except OSError:
                return
            # After a reconnection, the check has seen another connection than that of the frames.
            self._selector.recheck_socket_before_next_wait(dealer.monitor)
            if dealer.has_state_changes():
                return
        super()._on_dealer_frames(link, dealer, frames)

    def _refuse_server(self, link: Link, dealer: Dealer, error: UnknownKey) -> None:
        """Fail a link, and tell the server, whose operator sees that in `pinfold status`."""
        self._on_peer_error(link.endpoint, error)
        self._fail_link(link, dealer, LinkState.REJECTED)
        reject = Reject("", UnknownKey.__name__, str(error))
        dealer.send(bytes(encode_message(reject, self.name)[0]))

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
