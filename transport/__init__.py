"""Message transport between clients, nodes and the directory.

`base` defines the transport ("wire") interface, its limits and its errors. `envelope` and `codec`
define and validate the wire format. `zmq` is the network transport. `inproc` is a deterministic one
with seeded loss, duplication, reordering and delay.

The network transport is layered: `polled` (cross-thread access), `reactor` (event loop), `dialer`
(outgoing connections), then `client`, or `listener` (incoming connections) and `server`. `sockets`
wraps ZeroMQ, `near` the direct sockets, `runs` and `regions` carry stored bytes, `links` tracks
connection state, `queues` holds the bounded queues, and `landing` copies frames.
"""
