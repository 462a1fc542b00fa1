"""Validation and normalization of user-typed addresses: `host:7400`, `:7400`,
`TCP://Host:7400/`.
"""

from __future__ import annotations

import re
from typing import Final

from pinfold.settings.units import ParseError

PORT_MAX: Final = 65_535
ADDRESS_SETTINGS: Final = frozenset(
    [
        f"{section}.{name}"
        for section in ("directory", "node")
        for name in ("bind", "advertise", "metrics")
    ]
    + ["node.directories", "node.standbys", "client.endpoints"]
)
CELL_PREFIX: Final = re.compile(r"([A-Za-z0-9][A-Za-z0-9_-]{0,62})\s*=(?!\s*(@|[\w-]*\s*=))")
"""The `NAME=` prefix of an entry in a cell list."""
_LOOPBACK_HOST: Final = re.compile(r"127\.[\d.]+|localhost|\[::1\]")
_ADDRESS: Final = re.compile(
    r"(?:([A-Za-z]+)://)?(\[[0-9a-fA-F:]+\]|[\w.*-]{0,253})(?::([0-9]{1,5}))?/?(#.*)?"
)


def is_reachable_from_other_hosts(address: str) -> bool:
    host = address.removeprefix("tcp://").rpartition(":")[0]
    return address.startswith("tcp://") and not _LOOPBACK_HOST.fullmatch(host)


def describe_address_format(path: str) -> str:
    return (
        "HOST:PORT, such as 127.0.0.1:9400"
        if path.endswith("metrics")
        else "an endpoint such as tcp://127.0.0.1:7400"
    )


def normalize_address(text: str, path: str = "client.endpoints") -> str:
    """Return the canonical form of an address for the setting `path`.

    As in Go, an empty host means every interface for a listener, and this host otherwise. Raises
    `ParseError`.
    """
    text = text.strip()
    is_metrics = path.endswith("metrics")
    is_listener = path.endswith(("bind", "metrics"))
    if not text and path.endswith(("advertise", "metrics")):
        return ""
    if path in ("client.endpoints", "node.directories") and (
        (cell := CELL_PREFIX.match(text)) or text.startswith("@")
    ):
        return f"{cell[1].lower()}={normalize_address(text[cell.end() :])}" if cell else text
    if text[:6].lower() == "ipc://" and text[6:] and not is_metrics:
        return f"ipc://{text[6:]}"
    match = _ADDRESS.fullmatch(text)
    if match is None:
        raise ParseError(
            text,
            describe_address_format(path),
            "an IPv6 address needs brackets" if "::" in text and "[" not in text else "",
        )
    scheme, host, port, key = match.groups("")
    for is_invalid, cause in (
        (
            scheme.lower() not in ("", "http" if is_metrics else "tcp"),
            f"the scheme {scheme} is not supported",
        ),
        (not port, "the host or port is missing"),
        (port and int(port) > PORT_MAX, f"the highest port is {PORT_MAX}"),
        (key and is_listener, "a listen address has no #KEY"),
        (key and not re.fullmatch(r"#[\w-]{43}", key), "the key after # must have 43 characters"),
        (
            path.endswith("advertise") and host in ("", "*", "0.0.0.0", "[::]"),
            "peers cannot connect to a wildcard",
        ),
    ):
        if is_invalid:
            raise ParseError(text, describe_address_format(path), cause)
    if not host or (is_metrics and host == "*"):
        host = "0.0.0.0" if is_listener else "127.0.0.1"
    # Keep the case of a listen address, because it may name a network interface, and such names are
    # case-sensitive.
    host = host if is_listener and host.lower() != "localhost" else host.lower()
    return f"{'' if is_metrics else 'tcp://'}{host}:{int(port)}{key}"
