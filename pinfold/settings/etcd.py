"""Validation of the `[etcd]` settings, and access to the store and allowlist in etcd."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING, Any

from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.settings.schema import Settings
from pinfold.settings.sources import ConfigError

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd import EtcdStore
    from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist
    from pinfold.backends.metadata.etcd_client import Etcd


def connect(settings: Settings) -> Etcd:
    """Return an etcd client for the configured shard's key prefix. Raises ConfigError."""
    from pinfold.backends.metadata.etcd_client import Etcd

    own = settings.etcd
    if not own.endpoints:
        raise ConfigError("no etcd is configured: pass --etcd URL,... or set etcd.endpoints")
    for endpoint in own.endpoints:
        match = re.fullmatch(r"(https?://)?(\[[0-9a-f:]+\]|[\w.-]+):(\d{1,5})/?", endpoint.lower())
        if match is None or not 0 < int(match[3]) < 2**16:
            hint = "; only `pinfold up` starts a local etcd" if endpoint == "local" else ""
            raise ConfigError(
                f"etcd.endpoints must be URLs such as http://127.0.0.1:2379, not {endpoint!r}{hint}"
            )
        if match[1] == "http://" and (own.ca_file or own.cert_file):
            raise ConfigError(
                f"etcd certificates are configured, but {endpoint} is unencrypted: use https://"
            )
    for one, other in (("cert_file", "key_file"), ("user", "password_file")):
        if bool(getattr(own, one)) != bool(getattr(own, other)):
            raise ConfigError(f"etcd.{one} and etcd.{other} must be set together")
    if not re.fullmatch(r"[\w./-]{1,128}", own.prefix):
        raise ConfigError(
            "etcd.prefix must be 1 to 128 letters, digits, '/', '-', '_' and '.', not "
            f"{own.prefix[:140]!r}"
        )
    if settings.directory.store == "memory":
        raise ConfigError(
            "directory.store = memory cannot be combined with etcd: a standby needs the records"
        )
    return Etcd(
        own.endpoints,
        f"{own.prefix.rstrip('/')}/{settings.directory.shard}",
        ca_file=own.ca_file,
        cert_file=own.cert_file,
        key_file=own.key_file,
        user=own.user,
        password_file=own.password_file,
    )


def open_store(settings: Settings, etcd: Etcd, **options: Any) -> EtcdStore:
    """Open the directory's metadata store in etcd, passing `options` to `EtcdStore`."""
    from pinfold.backends.metadata.etcd import EtcdStore

    own = settings.directory
    return EtcdStore(
        etcd,
        RECORD_TYPES,
        owner=f"directory/{own.shard}",
        shard=own.shard,
        store_id=own.cluster,
        versions=FORMAT,
        check=settings.directory_config().checks,
        history_s=settings.etcd.history_ms / 1_000,
        **options,
    )


def allowlist(settings: Settings) -> SharedAllowlist | None:
    """Return the allowlist in etcd, or None if etcd is not configured or has no allowlist yet."""
    if not settings.etcd.endpoints:
        return None
    from pinfold.backends.metadata.etcd_allowlist import SharedAllowlist

    found = SharedAllowlist(connect(settings))
    found.read()
    return found if found.revision else None
