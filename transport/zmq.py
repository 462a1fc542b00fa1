"""The network transport, built on ZeroMQ.

    server = ServerWire("tcp://127.0.0.1:0")  # `server.address` is its peer name
    client = ClientWire("client/7f3a")        # does not listen
    client.send(server.address, message)      # connects on first use
    [(source, message)] = server.poll(1000)
    server.send(source, response)             # uses the connection that the client opened

A server is named by its address. A client or another server opens one connection to it and sends
`Hello`. No other message is sent until the server has accepted or rejected this handshake.

A client is named by its identity, which only one connection at a time may use. A second connection
is refused with `IdentityTaken`. A restarted server has no record of its peers, so it treats any
message as a handshake: the envelope carries the same information.

With an access key (see `keys`), all ZeroMQ connections are encrypted, and a peer name is accepted
only from the owner of the key in that name.
"""

from pinfold.transport.client import ClientWire as ClientWire
from pinfold.transport.server import ServerWire as ServerWire
