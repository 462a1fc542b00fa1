"""With this folder first on PYTHONPATH, clients use TCP, as if their node were on another host.

Python imports this module at each start, so it also reaches an engine's transfer process.
"""

import sys
from importlib.machinery import PathFinder
from importlib.util import module_from_spec
from pathlib import Path


def run_hidden_sitecustomize() -> None:
    """The stand-in CUDA runtime has one too."""
    others = [folder for folder in sys.path if Path(folder) != Path(__file__).parent]
    spec = PathFinder.find_spec("sitecustomize", others)
    if spec and spec.loader:
        spec.loader.exec_module(module_from_spec(spec))


def ignore_unix_sockets() -> None:
    from pinfold.transport.client import ClientWire

    switch = ClientWire._switch_to_unix_or_tcp_socket

    def switch_to_tcp(wire: ClientWire, link: object, dealer: object, names: str) -> None:
        _unix_name, _, others = names.partition(" ")
        switch(wire, link, dealer, f" {others}")

    ClientWire._switch_to_unix_or_tcp_socket = switch_to_tcp
    # Otherwise the link would reconnect every few seconds to try the Unix socket.
    ClientWire._list_better_sockets = lambda wire, link: []


run_hidden_sitecustomize()
ignore_unix_sockets()
