"""A small, synchronous, thread-safe client of etcd's v3 API, confined to one key prefix.

Each etcd member has its own channel, and a failed request moves on to the next member. A shared
channel would stay connected to a member that hangs. A channel that keeps failing is replaced,
because its endpoint may stand for several members. Requests are retried, so every transaction must
be safe to apply twice. This is the only module that imports gRPC.
"""

from __future__ import annotations

import re
import time
from collections.abc import Iterator, Sequence
from typing import Any, Final

from pinfold.backends.base import (
    ScanInterrupted,
    StoreCopied,
    StoreDenied,
    StoreError,
    StoreFull,
    StoreLibraryMissing,
    StoreUnreachable,
)
from pinfold.backends.metadata.etcd_credentials import CredentialFile
from pinfold.system.clock import monotonic
from pinfold.system.watching import ChangeLog

try:
    import grpc
    from google.protobuf import descriptor_pb2, message_factory
except ImportError:
    raise StoreLibraryMissing(
        "etcd support needs grpcio and protobuf: pip install '.[etcd]' in a clone"
    ) from None

REQUEST_TIMEOUT_S: Final = 1.0
RETRY_PERIOD_S: Final = 8.0
"""How long a request is retried. etcd elects a new leader in 1 to 2 s."""
CONNECT_PERIOD_S: Final = 5.0
"""How long a new channel may take to connect before it is replaced."""
PAGE_BYTES: Final = 500_000
PAGE_KEYS: Final = 4_000
SPLIT_KEYS: Final = 50_000
"""A key range with more keys than this is read as 256 subranges, split by the next key byte.

etcd counts all keys of the range for every page, which makes large ranges slow.
"""

Message = Any
Operation = dict[str, Any]

# The protobuf fields that this client uses, numbered as in etcd's rpc.proto. Generated code would
# tie users to one protobuf version.
_SCHEMA: Final = {
    "Header": "1 uint64 cluster_id, 3 int64 revision",
    "KeyValue": "1 bytes key, 3 int64 mod_revision, 5 bytes value",
    "Put": "1 bytes key, 2 bytes value",
    "Range": (
        "1 bytes key, 2 bytes range_end, 3 int64 limit, 4 int64 revision, 8 bool keys_only, 10 "
        "int64 min_mod_revision"
    ),
    "RangeReply": "1 Header header, 2 *KeyValue kvs, 3 bool more, 4 int64 count",
    "Compare": "2 int32 target, 3 bytes key, 6 int64 mod_revision, 7 bytes value",
    "Operation": "2 Put put, 3 Range delete",
    "Txn": "1 *Compare compare, 2 *Operation success",
    "TxnReply": "1 Header header, 2 bool succeeded",
    "DeleteRange": "1 bytes key",
    "DeleteRangeReply": "",
    "Compact": "1 int64 revision",
    "CompactReply": "",
    "Status": "",
    "StatusReply": "2 string version, 3 int64 size, 8 *string errors, 12 int64 quota",
    "Authenticate": "1 string name, 2 string password",
    "AuthenticateReply": "2 string token",
}
_SERVICES: Final = {
    "Range": "KV",
    "Txn": "KV",
    "DeleteRange": "KV",
    "Compact": "KV",
    "Status": "Maintenance",
    "Authenticate": "Auth",
}
_CHANNEL_OPTIONS: Final = (
    ("grpc.max_receive_message_length", -1),
    ("grpc.initial_reconnect_backoff_ms", 100),
    ("grpc.max_reconnect_backoff_ms", 500),
    ("grpc.keepalive_time_ms", 10_000),
    ("grpc.enable_retries", 0),
    ("grpc.enable_http_proxy", 0),
    ("grpc.use_local_subchannel_pool", 1),
    ("grpc.service_config", '{"loadBalancingConfig":[{"pick_first":{"shuffleAddressList":true}}]}'),
)


def _build_message_classes() -> dict[str, Any]:
    file = descriptor_pb2.FileDescriptorProto(name="pinfold_etcd.proto")
    for name, fields in _SCHEMA.items():
        message = file.message_type.add(name=name)
        for number, repeated, kind, label in re.findall(r"(\d+) (\*?)(\w+) (\w+)", fields):
            typed = (
                {"type": "TYPE_MESSAGE", "type_name": kind}
                if kind in _SCHEMA
                else {"type": f"TYPE_{kind.upper()}"}
            )
            message.field.add(
                name=label,
                number=int(number),
                label="LABEL_REPEATED" if repeated else "LABEL_OPTIONAL",
                **typed,
            )
    return message_factory.GetMessages([file])


_MESSAGE_CLASSES: Final = _build_message_classes()


def prefix_range_end(prefix: bytes) -> bytes:
    """Return the first key that sorts after all keys that start with `prefix`."""
    stem = prefix.rstrip(b"\xff")
    return stem[:-1] + bytes([stem[-1] + 1])


class _Channel:
    """A connection that closes when it is dropped. `tls` has the CA, key and certificate."""

    def __init__(self, endpoint: str, tls: Sequence[bytes | None]) -> None:
        self.endpoint = endpoint
        self.tls = tls
        self.failures = 0
        self.opened_s = monotonic()
        self.has_responded = False
        scheme, _, target = endpoint.lower().rstrip("/").rpartition("://")
        self.grpc = (
            grpc.secure_channel(target, grpc.ssl_channel_credentials(*tls), _CHANNEL_OPTIONS)
            if scheme == "https" or any(tls)
            else grpc.insecure_channel(target, _CHANNEL_OPTIONS)
        )
        self.stubs: dict[str, Any] = {
            method: self.grpc.unary_unary(f"/etcdserverpb.{service}/{method}")
            for method, service in _SERVICES.items()
        }


class EtcdClient:
    """A connection to an etcd cluster, for the keys under `prefix`.

    `endpoints` are `http://HOST:PORT` or `https://HOST:PORT`. Without a scheme, TLS is enabled if a
    certificate file is given. Renewed credential files are used after the next failed request.
    """

    def __init__(
        self,
        endpoints: Sequence[str],
        prefix: str,
        *,
        ca_file: str = "",
        cert_file: str = "",
        key_file: str = "",
        user: str = "",
        password_file: str = "",
        retry_period_s: float = RETRY_PERIOD_S,
        log: ChangeLog | None = None,
    ) -> None:
        self.name = f"{prefix} in etcd at {','.join(endpoints)}"
        self.retry_period_s = retry_period_s
        self.cluster_id = self.unanswered_requests = 0
        self._prefix = prefix.encode() + b"/"
        self.progress: tuple[int, int, int] = (0, 0, 0)
        """The revision of the store's identity, and the highest term and commit number seen."""
        self.identity = b""
        self._user = user
        self._token: str | None = None
        """None until the login, and "" while etcd's authentication is off."""
        self._member = self._revision = 0
        self._tls_files = [
            CredentialFile(file, log, is_pem=True) if file else None
            for file in (ca_file, key_file, cert_file)
        ]
        self._password = CredentialFile(password_file, log, is_pem=False) if password_file else None
        self.credentials = [file for file in (*self._tls_files, self._password) if file]
        self._channels = [_Channel(endpoint, self._get_tls()) for endpoint in endpoints]

    def _get_tls(self) -> list[bytes | None]:
        return [file.text.encode() if file else None for file in self._tls_files]

    def _get_password(self) -> str:
        return self._password.text.rstrip("\r\n") if self._password else ""

    def _is_password_outdated(self, sent: str) -> bool:
        is_changing = self._password is not None and self._password.watch.is_settling
        return is_changing or sent != self._get_password()

    def refresh_credentials(self) -> None:
        for file in self.credentials:
            file.refresh()

    def close(self) -> None:
        for channel in self._channels:
            channel.grpc.close()

    def call_once(self, method: str, timeout_s: float, **fields: Any) -> Message:
        """Send one request to one etcd member.

        After StoreUnreachable, the request may still take effect.
        """
        if self._user and self._token is None and method != "Authenticate":
            password = self._get_password()
            self._token = self.call_once(
                "Authenticate", 3 * timeout_s, name=self._user, password=password
            ).token
        member = self._member
        token = None if method == "Authenticate" else self._token
        channel = self._channels[member]
        # With `hasleader`, a member that is cut off from the quorum fails at once.
        metadata = (("hasleader", "true"), ("token", token))[: 2 if token else 1]
        try:
            request = _MESSAGE_CLASSES[method](**fields).SerializeToString()
            reply = channel.stubs[method](request, timeout=timeout_s, metadata=metadata)
        except grpc.RpcError as error:
            code = error.code().name
            detail = error.details() or ""
        else:
            channel.failures = 0
            channel.has_responded = True
            return _MESSAGE_CLASSES[f"{method}Reply"].FromString(reply)
        channel.failures += code in ("UNAVAILABLE", "DEADLINE_EXCEEDED")
        channel.has_responded |= "etcdserver" in detail
        self._reconnect_if_needed(member)
        if "space exceeded" in detail:
            raise StoreFull(
                "etcd has reached its quota: run `etcdctl compact REVISION` with the current "
                "revision, `etcdctl defrag` on each member, then `etcdctl alarm disarm`"
            )
        if code == "OUT_OF_RANGE":
            raise ScanInterrupted(f"etcd no longer has the revision being read: {detail}")
        if method == "Authenticate" and "authentication is not enabled" in detail:
            # So a directory can get its login before etcd demands it. It checks etcd by itself.
            return _MESSAGE_CLASSES["AuthenticateReply"]()
        is_denied = code == "PERMISSION_DENIED" or re.search(
            "etcdserver: (authentication|user name|permission)", detail
        )
        if token == "" and is_denied:
            self._token = None  # its authentication has been enabled
        elif token and (
            code == "UNAUTHENTICATED"
            or "revision of auth store" in detail
            or "revision in header is old" in detail  # the same, before etcd 3.4.19 and 3.5.2
            or "user name is empty" in detail
        ):
            self._token = None
        elif method == "Authenticate" and self._is_password_outdated(fields["password"]):
            detail += "; the password is being renewed"
        elif is_denied:
            raise StoreDenied(
                f"access to {self.name} was denied ({detail}): check etcd.user, its password and "
                "its role"
            )
        elif code == "INVALID_ARGUMENT":
            raise StoreError(f"etcd rejected a request: {detail}")
        else:
            self._member = (member + 1) % len(self._channels)
        self.unanswered_requests += 1
        raise StoreUnreachable(f"cannot reach {self.name}: {detail}")

    def _reconnect_if_needed(self, member: int) -> None:
        """Replace a channel that keeps failing, or whose certificates have been renewed."""
        self.refresh_credentials()
        channel = self._channels[member]
        tls = self._get_tls()
        patience_s = 0.25 if channel.has_responded else CONNECT_PERIOD_S
        is_stuck = channel.failures > 1 and monotonic() > channel.opened_s + patience_s
        if is_stuck or channel.tls != tls:
            self._channels[member] = _Channel(channel.endpoint, tls)

    def call_with_retry(
        self, method: str, timeout_s: float = REQUEST_TIMEOUT_S, **fields: Any
    ) -> Message:
        """Send a request, and retry while etcd is unreachable.

        For a transaction, any error after an unanswered attempt also raises StoreUnreachable,
        because that attempt may have been applied.
        """
        deadline = monotonic() + self.retry_period_s
        retried = False
        while True:
            started = monotonic()
            try:
                return self.call_once(method, timeout_s, **fields)
            except StoreUnreachable:
                if monotonic() >= deadline:
                    raise
            except StoreError as error:
                if retried and method == "Txn":
                    raise StoreUnreachable(str(error)) from None
                raise
            retried = True
            timeout_s += (monotonic() - started) / 4
            time.sleep(0.05)

    def run_transaction(
        self,
        conditions: Sequence[Operation],
        operations: Sequence[Operation],
        single_attempt_timeout_s: float = 0,
    ) -> int:
        """Run a transaction, and return its revision, or 0 if a condition failed.

        A nonzero `single_attempt_timeout_s` makes a single attempt with that timeout.
        """
        reply = (self.call_once if single_attempt_timeout_s else self.call_with_retry)(
            "Txn",
            single_attempt_timeout_s or REQUEST_TIMEOUT_S,
            compare=conditions,
            success=operations,
        )
        return int(reply.header.revision) if reply.succeeded else 0

    def delete_once(self, key: bytes, timeout_s: float) -> None:
        """Delete a key, in one attempt at one member."""
        self.call_once("DeleteRange", timeout_s, key=self._prefix + key)

    def make_revision_condition(self, key: bytes, revision: int) -> Operation:
        """Build the condition that `key` was last modified at `revision` (0: is absent)."""
        return {"target": 2, "key": self._prefix + key, "mod_revision": revision}

    def make_value_condition(self, key: bytes, value: bytes) -> Operation:
        return {"target": 3, "key": self._prefix + key, "value": value}

    def make_put(self, key: bytes, value: bytes) -> Operation:
        return {"put": {"key": self._prefix + key, "value": value}}

    def make_delete(self, key: bytes, end: bytes = b"") -> Operation:
        return {"delete": {"key": self._prefix + key, "range_end": end and self._prefix + end}}

    def read_prefix_snapshot(
        self, prefix: bytes, single_attempt_timeout_s: float = 0, **options: int
    ) -> EtcdView:
        """Read the few keys under `prefix` in one linearizable request."""
        start = self._prefix + prefix
        last_revision = self._revision
        send = self.call_once if single_attempt_timeout_s else self.call_with_retry
        reply = send(
            "Range",
            single_attempt_timeout_s or REQUEST_TIMEOUT_S,
            key=start,
            range_end=prefix_range_end(start),
            **options,
        )
        if reply.header.revision < last_revision:
            raise StoreCopied(
                f"{self.name} was rolled back; stop all directories and run `pinfold restore`"
            )
        self.cluster_id = reply.header.cluster_id
        self._revision = reply.header.revision
        view = EtcdView({each.key[len(self._prefix) :]: each for each in reply.kvs})
        view.revision = options.get("revision") or reply.header.revision
        return view

    def read_range(
        self, prefix: bytes, revision: int, start: bytes = b"", limit: int = 4
    ) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys under `prefix` from `start` on, with their values at `revision`.

        Keys are read in pages and yielded in order.
        """
        root = self._prefix
        start = max(prefix, start)
        while True:
            page = self.call_with_retry(
                "Range",
                3.0,
                key=root + start,
                range_end=prefix_range_end(root + prefix),
                limit=limit,
                revision=revision,
            )
            for each in page.kvs:
                yield each.key[len(root) :], each.value
            if not page.more:
                return
            start = page.kvs[-1].key[len(root) :] + b"\0"
            limit = max(1, min(PAGE_KEYS, 8 * limit, limit * PAGE_BYTES // page.ByteSize()))
            if page.count > SPLIT_KEYS:
                break
        remaining = page.count - len(page.kvs)
        for byte in range(start[len(prefix)], 256):
            if not remaining:
                break
            for entry in self.read_range(prefix + bytes([byte]), revision, start, limit):
                remaining -= 1
                yield entry


class EtcdView(dict[bytes, Message]):
    """A snapshot of etcd keys at one revision.

    An absent key has an empty `value` and a `mod_revision` of 0.
    """

    revision = 0

    def __missing__(self, key: bytes) -> Message:
        return _MESSAGE_CLASSES["KeyValue"]()

    def get_int(self, key: bytes) -> int:
        """Return the integer at the start of the key's value, or 0 if the key is absent."""
        return int(self[key].value.partition(b" ")[0] or 0)
