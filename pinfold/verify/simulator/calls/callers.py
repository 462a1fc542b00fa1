"""The connections of one execution, the timing of their calls, and audits by another client."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import CancelledError, Future
from contextlib import AbstractContextManager, suppress
from typing import Any, Final, Protocol, TypeVar

from attrs import define

from pinfold.client.connection import Connection
from pinfold.core.answers import Described, HoldLine
from pinfold.core.ids import WRITING, GroupId, Key, group_id
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import list_readable, require
from pinfold.verify.simulator.calls.model import CallModel, Fault, Hold, Value, get_reason
from pinfold.verify.simulator.calls.prompts import STORE, format_key
from pinfold.verify.simulator.config import Rng

T = TypeVar("T")
NAMED_CLIENT: Final = "b"
CLIENTS: Final = ("a", NAMED_CLIENT)
GROUPS_MAX: Final = 1_000
BACKGROUND_MS: Final = 60_000
"""The timeout of a wait for the cluster's background work."""
STORED_OPTIONS: Final = ("request", "sequence", "block_ids", "priority", "recompute_cost", "ttl_ms")
MASKING_OPTIONS: Final = ("keep_pin", "copies", "node", "checksum", "timeout_ms")
"""Half of the executions omit each of these, because it keeps calls from some of their paths."""
CLIENT_SETTINGS: Final[dict[str, tuple[Any, ...]]] = {
    "degradation": ("recompute", "refuse", "local_only"),
    "window": (1, 2),
    "batch_max": (1, 3),
    "batch_blocks_max": (9,),
    "locate_max": (2,),
    "routes_max": (4,),
    "chunk_blocks_max": (1, 2, 5),
    "write_chunk_bytes": (40,),
    "read_chunk_bytes": (40,),
    "write_window": (1, 2),
    "read_window": (1, 2),
    "flight_bytes_max": (64,),
}
"""Values besides the defaults. Most are limits that small chunks can reach."""


class Deployment(Protocol):
    """A cluster with the nodes and the store of `prompts`, and with space for all their keys."""

    is_virtual: bool
    """Whether the clock `now` is exact, and no client reads from shared memory."""
    now: int

    def connect(self, name: str, **settings: Any) -> Connection: ...

    def together(self) -> AbstractContextManager[None]:
        """Return a context whose `submit_*` calls run concurrently."""
        ...

    def cancel(self, rng: Rng, future: Future[Any]) -> None:
        """Cancel a submitted call at some point before it has ended, or not at all."""

    def crash(self, cache: Connection) -> None:
        """End a connection, if possible without telling the cluster."""

    def settle(self) -> None:
        """On virtual time, finish the background work that waits for no timer."""

    def advance(self, ms: int, /) -> object:
        """On virtual time, let time pass."""

    def inject_fault(self, rng: Rng, may_lose_data: bool) -> Fault: ...

    def recover(self, rng: Rng) -> None:
        """End all faults, and let the effects of failed calls end."""

    def wait_until_passes(self, check: Callable[[], None]) -> None:
        """Repeat a check while background work may still make it pass."""


@define
class Submitted:
    """A call that does not block."""

    client: str
    future: Future[Any]
    timeout_ms: int
    took_ms: int | None = None


class Callers:
    """Two callers and their model. Without `has_runs`, each put has `run=1`."""

    def __init__(
        self, cluster: Deployment, rng: Rng, *, has_runs: bool = True, may_lose_data: bool = True
    ) -> None:
        self.cluster = cluster
        self.has_runs = has_runs
        self.may_lose_data = may_lose_data
        self.model = CallModel(CLIENTS)
        self._unused_options = [name for name in MASKING_OPTIONS if rng.flip_coin()]
        self.log: list[str] = []
        self.touched: dict[Key, None] = {}
        """The keys to audit next."""
        self.preferences: set[tuple[str, Key, str]] = set()
        """Each client, key and `near` for which a route may be cached."""
        self.adapt: Callable[[Connection], Connection] | None = None
        """If set, `call` uses the stand-in that this returns for a connection."""
        self.auditor = cluster.connect("auditor")
        self.caches = {client: self.connect(client, rng) for client in CLIENTS}

    def connect(self, client: str, rng: Rng) -> Connection:
        settings = {name: rng.pick(each) for name, each in CLIENT_SETTINGS.items() if rng.one_in(4)}
        if rng.one_in(4):  # a transfer of many round trips can be interrupted halfway
            settings |= {"chunk_blocks_max": 1, "write_window": 1, "read_window": 1}
        if client == NAMED_CLIENT:
            settings["session_name"] = client
        self.log.append(f"{client} = connect({settings})")
        # An idle session would expire, and take its leaked holds with it.
        return self.cluster.connect(client, keep_session=True, **settings)

    def close(self) -> None:
        for cache in (*self.caches.values(), self.auditor):
            cache.close()

    def draw(self, rng: Rng, option: str, values: Sequence[T]) -> T:
        """Return one of an option's values, or the first if this execution leaves it unused."""
        return values[0] if option in self._unused_options else rng.pick(values)

    def draw_timeout(self, rng: Rng) -> int:
        timeout_ms = self.draw(rng, "timeout_ms", (0, 0, 6_000, 300, 1 + rng.random_below(40)))
        return timeout_ms if self.cluster.is_virtual else 0

    def call(self, client: str, method: str, *arguments: Any, **options: Any) -> Any:
        """Call a connection's method, and return its result or its `CallFailed`."""
        self.log.append(f"{client}.{method}({_format(arguments)[1:-1]}, **{_format(options)})")
        cache = self.caches[client]
        function = getattr(self.adapt(cache) if self.adapt else cache, method)
        timeout_ms = options.get("timeout_ms", 0)
        return self.run_timed(client, lambda: function(*arguments, **options), timeout_ms)

    def run_timed(self, client: str, function: Callable[[], Any], timeout_ms: int) -> Any:
        started = self.cluster.now
        try:
            result = function()
        except CallFailed as failure:
            result = failure
        self.check_duration(client, result, self.cluster.now - started, timeout_ms)
        return result

    def check_duration(self, client: str, result: Any, took_ms: int, timeout_ms: int) -> None:
        """CALL-4: a call ends by its deadline, and times out no earlier."""
        self.check_standstill(result, took_ms)
        if not self.cluster.is_virtual:
            return
        allowed_ms = timeout_ms or self.caches[client].config.timeout_ms
        require(took_ms <= allowed_ms, "CALL-4", f"a call takes {took_ms} of {allowed_ms} ms")
        results = result if isinstance(result, list) else [result]
        for each in results:
            if isinstance(each, CallFailed) and get_reason(each) == "DeadlineReached":
                require(took_ms == allowed_ms, "CALL-4", f"a call times out after {took_ms} ms")

    def check_standstill(self, result: Any, took_ms: int) -> None:
        """CALL-5: without faults, a call ends while virtual time stands still."""
        self.log.append(f"    {_format(result)} after {took_ms} ms")
        if self.cluster.is_virtual and not self.model.faults:
            require(not took_ms, "CALL-5", f"a call waits {took_ms} ms for a timer")

    def check_no_write_is_left(self) -> None:
        """CALL-5: an abandoned write is aborted at once, so that no put waits for its expiry."""
        if self.cluster.is_virtual:
            self.cluster.settle()
            states = [group.state for group in self.auditor.list_groups(limit=GROUPS_MAX).groups]
            require(WRITING not in states, "CALL-5", "an abandoned write is left to expire")

    def submit(self, client: str, method: str, *arguments: Any, **options: Any) -> Submitted:
        future = self.call(client, method, *arguments, **options)
        call = Submitted(client, future, options["timeout_ms"])
        started = self.cluster.now

        def note_duration(_: object) -> None:
            call.took_ms = self.cluster.now - started

        if method != "submit_get_into":  # a thread completes that one, outside virtual time
            future.add_done_callback(note_duration)
        return call

    def wait_for_result(self, call: Submitted) -> Any:
        """Return a call's result, its `CallFailed`, or None if it was cancelled."""
        try:
            result = call.future.result()
        except CallFailed as failure:
            result = failure
        except CancelledError:
            result = None
        if call.took_ms is not None:
            self.check_duration(call.client, result, call.took_ms, call.timeout_ms)
        return result

    def touch(self, keys: Iterable[Key]) -> None:
        self.touched.update(dict.fromkeys(keys))

    def describe_all(self) -> list[Described]:
        described = []
        for group in self.auditor.list_groups(limit=GROUPS_MAX).groups:
            with suppress(CallFailed):  # it has just been freed
                described.append(self.auditor.describe(group.group))
        return described

    def list_all_places(self, key: Key) -> set[str]:
        containing = [each for each in self.describe_all() if group_id(key) in each.spec.chunks]
        return {place for each in containing for place in list_places(each)}

    def audit(self) -> None:
        """Compare the model with what a third client sees. No fault may be active."""
        self.cluster.wait_until_passes(self._audit_keys)
        self.cluster.wait_until_passes(self.audit_holds)
        self.touched.clear()

    def _audit_keys(self) -> None:
        keys = list(self.model.entries)
        located = self.auditor.locate(keys, prefix=False, touch=False)
        found = {route.group for route in located.routes}
        for key in keys:
            entry = self.model.look_up(key)
            if group_id(key) not in found:
                self.model.on_audit(key, None, ())
            elif key in self.touched or None in entry.values or entry.neighbors & set(self.touched):
                self._audit_cached_key(key)

    def _audit_cached_key(self, key: Key) -> None:
        entry = self.model.entries[key]
        value = next(iter(entry.values))
        if len(entry.values) > 1 or value is None:
            value = Value.from_read(self.auditor.get_cache(key))
        described = self.auditor.describe(key)
        self.model.on_audit(key, value, list_places(described))
        if entry.options:
            check_options_are_stored(key, entry.options, described)

    def audit_holds(self) -> None:
        """CALL-3: the cluster has exactly the holds that callers got and have not released."""
        found: list[tuple[HoldLine, tuple[GroupId, ...]]] = []
        for group in self.auditor.list_groups(limit=GROUPS_MAX).groups:
            if group.pins or group.refs:
                described = self.auditor.describe(group.group)
                found += [(line, described.spec.chunks) for line in described.holds]
        for hold in self.model.holds:
            chunk = group_id(hold.key)
            is_kept = any(chunk in chunks and _is_same(hold, line) for line, chunks in found)
            require(is_kept, "CALL-3", f"the cluster lacks the hold {_format(hold)}")
        for line, _ in found:
            is_known = any(_is_same(hold, line) for hold in self.model.holds)
            is_known |= any(line.request == request for _, request in self.model.lookups)
            require(is_known, "CALL-3", f"no caller has {line}")


def strip_cell(node: str) -> str:
    """Return the name of a node, which a cell list reports as `CELL/NODE`."""
    _, _, name = node.rpartition("/")
    return name


def list_places(described: Described) -> set[str]:
    return {STORE if copy.store else strip_cell(copy.node) for copy in list_readable(described)}


def check_options_are_stored(key: Key, options: dict[str, Any], described: Described) -> None:
    """CALL-1: a key's description has the options of its own put."""
    spec = described.spec
    name = format_key(key)
    for option in STORED_OPTIONS:
        stored = getattr(spec, option)
        is_same = stored == options[option] if option in options else not stored
        require(is_same, "CALL-1", f"{name} is stored with {option}={stored!r}")
    require(len(spec.chunks) <= options.get("run", 1), "CALL-1", f"{name} is in too long a run")
    parents = dict(zip(spec.chunks, (spec.parent, *spec.chunks), strict=False))
    parent = options.get("parent")
    is_linked = parents[group_id(key)] == (parent and group_id(parent))
    require(is_linked, "CALL-1", f"{name} is stored with another parent")


def _is_same(hold: Hold, line: HoldLine) -> bool:
    is_owner = bool(line.session_name) == (hold.client == NAMED_CLIENT)
    is_alike = hold.request == line.request and hold.kind is line.kind
    return is_owner and is_alike and hold.id in (None, line.hold)


def _format(value: Any) -> str:
    """Abbreviate an argument or a result for the log."""
    match value:
        case Key():
            return format_key(value)
        case CallFailed():
            return value.refusal.reason + ("" if value.definite else "?")
        case list() | tuple():
            return f"[{', '.join(map(_format, value))}]"
        case dict():
            items = [f"{name}: {_format(each)}" for name, each in value.items() if each]
            return f"{{{', '.join(items)}}}"
        case bytearray():
            return value[:1].hex()
        case int() | str() | None:
            return str(value)
    return "created" if getattr(value, "created", False) else type(value).__name__
