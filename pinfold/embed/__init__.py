"""Endpoints that run the cache inside your program, on your transport, memory and store."""

from pinfold.client.keys import chain_keys
from pinfold.core.ids import Key, Layout
from pinfold.embed.client import ClientEndpoint
from pinfold.embed.endpoint import Endpoint, EndpointStopped, decode, encode, serve
from pinfold.embed.servers import DictStore, DirectoryEndpoint, NodeEndpoint
from pinfold.loops.future import CallFailed

__all__ = [
    "CallFailed",
    "ClientEndpoint",
    "DictStore",
    "DirectoryEndpoint",
    "Endpoint",
    "EndpointStopped",
    "Key",
    "Layout",
    "NodeEndpoint",
    "chain_keys",
    "decode",
    "encode",
    "serve",
]
