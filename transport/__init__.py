"""Message transport between clients, nodes and the directory.

`base` defines the transport interface, its limits and its errors. `envelope` and `codec` define and
validate the message format. `zmq` is the network transport. `inproc` is a deterministic one with
seeded loss, duplication, reordering and delay.

The network transport is layered: `polled` (cross-thread access), `reactor` (event loop), `dialer`
(outgoing connections), then `client`, or `listener` (incoming connections) and `server`. `sockets`
wraps ZeroMQ, `direct` wraps the direct Unix and TCP sockets, `runs` and `regions` carry the payload
of writes, `links` tracks connection state, `queues` holds the bounded queues, and `buffers` copies
frames and reuses their memory.
"""
