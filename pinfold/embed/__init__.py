"""Endpoints that run the cache inside your program, on your transport, memory and store."""

from pinfold.client.bringing import Brought
from pinfold.client.keys import chain_keys
from pinfold.core.ids import Key, Layout
from pinfold.embed.client import BlockingClientEndpoint, ClientEndpoint
from pinfold.embed.endpoint import Endpoint, EndpointStopped, ServingThread, serve
from pinfold.embed.messages import decode, encode
from pinfold.embed.reservations import AsyncReservation, Reservation
from pinfold.embed.servers import DictStore, DirectoryEndpoint, NodeEndpoint
from pinfold.embed.views import PoolView
from pinfold.loops.client.future import CallFailed

__all__ = [
    "AsyncReservation",
    "BlockingClientEndpoint",
    "Brought",
    "CallFailed",
    "ClientEndpoint",
    "DictStore",
    "DirectoryEndpoint",
    "Endpoint",
    "EndpointStopped",
    "Key",
    "Layout",
    "NodeEndpoint",
    "PoolView",
    "Reservation",
    "ServingThread",
    "chain_keys",
    "decode",
    "encode",
    "serve",
]
