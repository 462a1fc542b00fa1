"""The real wire, over ZeroMQ.

    server = ServerWire("tcp://127.0.0.1:0")       # `server.address` is its peer name
    client = ClientWire("client/7f3a")             # listens nowhere
    client.send(server.address, message)           # over a connection of its own, made when first needed
    [(source, message)] = server.poll(1000)
    server.send(source, answer)                    # to an identity: back over the connection that it has made

A server is named by its address. A peer that sends to it, client or server, makes one connection to
it, greets (`Hello`) and is welcomed or rejected; nothing else leaves before that. A client is named
by its identity. Only one connection at a time may speak for it: while that one is connected, a
second one is refused (`IdentityTaken`). A server that comes back at its address knows nobody, and
takes any message for a greeting, because its envelope says the same.

With a key (`keys`), all of ZeroMQ's connections are encrypted, and a name counts only from the
owner of the key in it.
"""

from pinfold.transport.client import ClientWire as ClientWire
from pinfold.transport.server import ServerWire as ServerWire
