"""The thread-safe client library."""

from pinfold.client.connection import Connection, connect, open_loop, start, zmq_wire

__all__ = ["Connection", "connect", "open_loop", "start", "zmq_wire"]
