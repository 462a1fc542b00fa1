"""Wrappers for the ZeroMQ sockets of the network transport. Only this package imports ZeroMQ."""

from pinfold.transport.sockets.connections import Dealer, NoRoute, Router
from pinfold.transport.sockets.context import generate_key_pair
from pinfold.transport.sockets.selector import Selector

__all__ = ["Dealer", "NoRoute", "Router", "Selector", "generate_key_pair"]
