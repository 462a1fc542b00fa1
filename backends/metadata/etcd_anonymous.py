"""Asks one etcd member whether it accepts a write from a client without credentials."""

from __future__ import annotations

import re
import socket
import ssl
from contextlib import closing, suppress
from enum import Enum, auto
from typing import Final

from pinfold.backends.base import StoreDenied, StoreError
from pinfold.backends.metadata.etcd_client import EtcdClient

TIMEOUT_S: Final = 3.0
PROBE_KEY: Final = b"k/probe"
"""A key that never exists. Unlike a put, its deletion also gets an answer from a full etcd."""
_CERTIFICATE_ALERTS: Final = ("ALERT_CERTIFICATE_REQUIRED", "ALERT_BAD_CERTIFICATE")
"""The endings of OpenSSL's names for the alerts with which servers demand a certificate."""
_GENERIC_ALERT: Final = "ALERT_HANDSHAKE_FAILURE"
"""TLS 1.2 can demand one with this alert too, but it has other causes, such as no common cipher."""
_PROXY_REFUSAL: Final = re.compile(r"http2 header with status: 40[01]\b")
"""How gRPC reports that a proxy has refused. nginx demands a certificate only so, with 400."""


class AnonymousWrite(Enum):
    ACCEPTED = auto()
    REFUSED = auto()
    UNANSWERED = auto()


def try_anonymous_write(anonymous: EtcdClient, tls_endpoint: str) -> AnonymousWrite:
    """Send a write that changes nothing through `anonymous`, a client of one member, and close it.

    `tls_endpoint` is that member's endpoint, or "" if it has no TLS.
    """
    with closing(anonymous):
        # First, because gRPC would log that refusal as corrupt data.
        alert = tls_endpoint and _read_handshake_alert(tls_endpoint)
        if alert.endswith(_CERTIFICATE_ALERTS):
            return AnonymousWrite.REFUSED
        try:
            anonymous.delete_once(PROBE_KEY, TIMEOUT_S)
        except StoreDenied:
            return AnonymousWrite.REFUSED
        except StoreError as error:
            is_refused = alert.endswith(_GENERIC_ALERT) or _PROXY_REFUSAL.search(str(error))
            return AnonymousWrite.REFUSED if is_refused else AnonymousWrite.UNANSWERED
    return AnonymousWrite.ACCEPTED


def _read_handshake_alert(endpoint: str) -> str:
    """Return the alert with which a server answers a TLS handshake without a certificate, or "".

    gRPC reports that alert like any lost connection, which proves nothing.
    """
    host, _, port = endpoint.rstrip("/").rpartition("://")[2].rpartition(":")
    host = host.strip("[]")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    # Nothing is sent or trusted here, and gRPC verifies the member before it uses it.
    context.check_hostname = False
    context.verify_mode = ssl.CERT_NONE
    context.set_alpn_protocols(["h2"])
    with suppress(OSError), socket.create_connection((host, int(port)), TIMEOUT_S) as plain:
        try:
            with context.wrap_socket(plain, server_hostname=host) as secure:
                secure.recv(1)  # in TLS 1.3, the alert follows the client's handshake
        except ssl.SSLError as error:
            return str(error.reason)
    return ""
