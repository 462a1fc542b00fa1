"""Validates a new connection's settings, and starts its loops and transport."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping, Sequence
from difflib import get_close_matches
from functools import partial
from pathlib import Path
from typing import Any, Final

import attrs

from pinfold.client.cells.loop import CellLoop
from pinfold.client.loop import Loop
from pinfold.client.runner import CallRunner
from pinfold.core.client.state import ClientConfig, Degradation
from pinfold.core.errors import WorldError
from pinfold.core.ids import (
    Peer,
)
from pinfold.loops.client.future import check_timeout
from pinfold.settings import SCHEMA, ClientSettings
from pinfold.settings.addresses import normalize_address
from pinfold.settings.cells import (
    does_endpoint_list_name_cells,
    parse_cell_endpoints,
)
from pinfold.settings.host import read_short_kernel_boot_id
from pinfold.settings.keys import load_client_key
from pinfold.settings.sources import BOOLEANS
from pinfold.system.platforms import require_linux
from pinfold.transport.base import LIMITS as TRANSPORT_LIMITS
from pinfold.transport.keys import KeyPair, make_client_identity, public_key_of
from pinfold.transport.loop_wire import LoopWire

GENERATED_FIELDS: Final = ("client", "directories", "boot")
CONNECTION_SETTINGS: Final = [
    name for name in attrs.fields_dict(ClientSettings) if name != "endpoints"
]
"""The settings that are handled by the connection object, and not passed to the client state
machine.
"""
SETTING_KEYS: Final = {
    key.field: key for key in SCHEMA["client"].values() if key.name != "degradation"
}


def start_client_loop(
    endpoints: str | Sequence[str],
    make_wire: Callable[[str], LoopWire] | None,
    config: Mapping[str, Any],
    key: str | Path = "",
) -> CallRunner:
    """Validate a new connection's settings and start its I/O thread."""
    token = os.urandom(8).hex()
    addresses = (
        [each.strip() for each in endpoints.split(",")] if isinstance(endpoints, str) else endpoints
    )
    if make_wire is None:
        require_linux("pinfold.connect")
        try:
            endpoints = addresses = [
                normalize_address(part) for address in addresses for part in address.split(",")
            ]
        except ValueError as error:
            raise ValueError(
                f"invalid endpoint: {error}; expected tcp://HOST:PORT, as printed by `pinfold up`"
            ) from None
    directories = (
        sum(parse_cell_endpoints(addresses).values(), ())
        if does_endpoint_list_name_cells(addresses)
        else addresses
    )
    key_pair = load_client_key(key) if key or any(map(public_key_of, directories)) else None
    identity = make_client_identity(token, key_pair)
    settings = build_client_config(addresses, identity, token, config)
    options = ClientSettings(
        **{name: config[name] for name in CONNECTION_SETTINGS if name in config}
    )
    if not does_endpoint_list_name_cells(addresses) and options != ClientSettings(
        links_max=options.links_max
    ):
        raise ValueError(
            "a home cell and routing options need a cell list as the endpoint: "
            "NAME=tcp://HOST:PORT,NAME=..."
        )
    return open_loop(
        settings,
        options,
        make_wire or partial(make_zmq_wire, key=key_pair, links_max=options.links_max),
    )


def open_loop(
    config: ClientConfig, options: ClientSettings, make_wire: Callable[[str], LoopWire]
) -> CallRunner:
    """Connect to `config.directories`, which may be a cell list.

    Raises ValueError for an invalid cell list or routing options.
    """
    if does_endpoint_list_name_cells(config.directories):
        return CellLoop(config, config.directories, options, make_wire)
    return Loop(config, partial(make_wire, config.client))


def make_zmq_wire(
    identity: str,
    key: KeyPair | None = None,
    links_max: int = TRANSPORT_LIMITS.links_max,
    *,
    allow_unauthenticated: bool | None = None,
) -> LoopWire:
    """Open a client's transport. By default, `allow_unauthenticated` comes from its variable."""
    try:
        from pinfold.transport.server_owner import OPT_OUT_VARIABLE
        from pinfold.transport.zmq import ClientWire
    except ImportError as error:
        raise WorldError(
            f"connecting needs {error.name}: pip install '.[wire]' in a clone"
        ) from error
    if allow_unauthenticated is None:
        allow_unauthenticated = BOOLEANS.get(os.environ.get(OPT_OUT_VARIABLE, "").strip().lower())
    limits = attrs.evolve(TRANSPORT_LIMITS, links_max=links_max)
    try:
        return ClientWire(identity, key=key, limits=limits, checks_owner=not allow_unauthenticated)
    except OSError as error:
        remedy = (
            "a connection needs six file descriptors per node; raise `ulimit -n`, or share one "
            "connection among threads"
        )
        raise WorldError(f"cannot connect: {error.strerror}: {remedy}") from error


def build_client_config(
    endpoints: str | Sequence[str], identity: str, token: str, values: Mapping[str, Any]
) -> ClientConfig:
    addresses = (endpoints,) if isinstance(endpoints, str) else tuple(endpoints)
    if not addresses or not all(addresses):
        raise ValueError("a connection needs the endpoint of a directory")
    valid_names = [
        each.name for each in attrs.fields(ClientConfig) if each.name not in GENERATED_FIELDS
    ] + CONNECTION_SETTINGS
    for name, value in values.items():
        if name not in valid_names:
            suggestions = ["home"] if name == "cell" else get_close_matches(name, valid_names, 1)
            raise TypeError(
                f"unknown setting {name!r}"
                + (f"; did you mean {suggestions[0]!r}?" if suggestions else "")
            )
        limit = SETTING_KEYS.get(name)
        if limit is not None and not isinstance(value, type(limit.default)):
            raise TypeError(f"{name} takes {type(limit.default).__name__}, not {value!r}")
        if name.endswith("_ms") and type(value) is int:
            check_timeout(value, name)
        if limit is not None and type(value) is int and value < limit.low:
            raise ValueError(f"{name} must be at least {limit.low}, not {value}")
        if (
            limit is not None
            and name in CONNECTION_SETTINGS
            and type(value) is int
            and value > limit.high
        ):
            raise ValueError(f"{name} must be at most {limit.high}, not {value}")
    values = {name: value for name, value in values.items() if name not in CONNECTION_SETTINGS}
    # The retry jitter is seeded randomly, unless the caller passes a seed to make it reproducible.
    values = {
        "seed": int.from_bytes(os.urandom(8), "big"),
        **values,
        "host": values.get("host") or read_short_kernel_boot_id(),
    }
    if isinstance(values.get("degradation"), str):
        modes = {mode.name.lower(): mode for mode in Degradation}
        name = values["degradation"]
        if name.lower() not in modes:
            raise ValueError(f"degradation must be one of {', '.join(modes)}, not {name!r}")
        values["degradation"] = modes[name.lower()]
    return ClientConfig(Peer(identity), tuple(map(Peer, addresses)), token, **values)
