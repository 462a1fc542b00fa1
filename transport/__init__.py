"""Message transport between clients, nodes and the directory.

`base` defines the transport ("wire") interface, its limits and its errors. `envelope` and `codec` define and validate the wire
format. `zmq` is the network transport. `inproc` is a deterministic one with seeded loss, duplication, reordering and delay.

Behind `zmq`, `sockets` wraps ZeroMQ, `links` tracks connection state, `queues` holds the bounded queues, `polled` handles
cross-thread access, and `landing` copies received frames into existing buffers.
"""
