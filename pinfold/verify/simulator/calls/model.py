"""What callers may expect of each key.

The model sees calls, their options and results, and faults. Where these leave a key's state open,
it keeps every possibility, until a later result decides.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Sequence
from enum import Enum
from typing import Any, Final, NamedTuple

from attrs import define, field

from pinfold.core.client.calls import GotGroup
from pinfold.core.ids import HoldId, HoldKind, Key
from pinfold.loops.client.future import CallFailed
from pinfold.verify.reference.view import require
from pinfold.verify.simulator.calls.prompts import NODES, STORE, Content, format_key

MISSES: Final = ("UnknownGroup", "Unreadable")


class Fault(Enum):
    """What a fault may do to calls, until the cluster has recovered."""

    DELAY = "calls take time, and may time out"
    FREEING = "a put waits until an evicted value of another layout is freed"
    ERRORS = "calls may fail"
    CUT = "a client cannot reach a node, so it may miss, and its put may write a key again"
    EXPIRY = "holds may end"
    NODE_LOSS = "one node's copies and the holds on them are lost"
    EVICTION = "any key that is not held may be evicted"
    READ_ONLY = "disks refuse writes, so calls may wait for them, but puts succeed in memory"


class Value(NamedTuple):
    """What a put stores. Equal bytes under another checksum algorithm are another value."""

    content: Content
    checksum: str

    @classmethod
    def from_read(cls, got: GotGroup) -> Value:
        return cls(tuple(map(bytes, got.data)), got.checksum)


@define
class Put:
    """One put. `result` is a `PutDone`, a `CallFailed`, or None if it was cancelled."""

    client: str
    key: Key
    value: Value
    options: dict[str, Any]
    result: Any = None

    @property
    def has_succeeded(self) -> bool:
        return self.result is not None and not isinstance(self.result, CallFailed)


class Hold(NamedTuple):
    """A pin or ref. `id` is None for those of a lookup, which only their request names."""

    client: str
    key: Key
    id: HoldId | None
    request: str
    kind: HoldKind = HoldKind.PIN


@define
class Entry:
    values: set[Value | None] = field(factory=lambda: {None})
    """What the key may have now. None: it is not cached."""
    late: set[Value] = field(factory=set)
    """The values of puts with an unknown outcome, which may still take effect."""
    routed: dict[str, set[Value]] = field(factory=dict)
    """By client, the earlier values to which a cached route may still lead."""
    checksums: set[str] = field(factory=set)
    """The algorithms of all its puts."""
    copies: int = 1
    """The copies that are promised while the key is cached."""
    options: dict[str, Any] = field(factory=dict)
    """The options of the put that stored the key, if that put is known."""
    neighbors: set[Key] = field(factory=set)
    """The keys whose holds and evictions may act on this one, because of a put with `run`."""
    places: Collection[str] = ()
    """Where the last audit found copies."""


class CallModel:
    def __init__(self, clients: Sequence[str]) -> None:
        self.clients = clients
        self.entries = defaultdict[Key, Entry](Entry)
        self.holds: list[Hold] = []
        self.lookups: set[tuple[str, str]] = set()
        """The client and request of each `find_prefix` that may have pinned keys behind a gap."""
        self.failed_releases: set[tuple[str, str]] = set()
        """The client and request of each `release_request` that must be repeated."""
        self.faults: list[Fault] = []
        self.excused: set[Key] = set()
        """The keys that an eviction or a fault may have removed or kept out, at any time."""

    @property
    def is_reliable(self) -> bool:
        """Whether a call can fail only for a documented cause, or by its timeout."""
        return set(self.faults) <= {Fault.DELAY, Fault.FREEING, Fault.READ_ONLY}

    @property
    def may_lose_holds(self) -> bool:
        return Fault.EXPIRY in self.faults or Fault.NODE_LOSS in self.faults

    def is_held(self, key: Key) -> bool:
        return not self.may_lose_holds and any(hold.key == key for hold in self.holds)

    def may_be_held(self, key: Key) -> bool:
        keys = {key, *self.entries[key].neighbors}
        return bool(self.faults or self.lookups) or any(hold.key in keys for hold in self.holds)

    def look_up(self, key: Key) -> Entry:
        """Return a key's entry, with all that the faults may have done to it by now."""
        entry = self.entries[key]
        survives_loss = entry.copies > 1 and self.faults == [Fault.NODE_LOSS]
        if Fault.NODE_LOSS in self.faults and not survives_loss:
            self.allow_removal(key)
        if Fault.EVICTION in self.faults and not self.is_held(key):
            self.allow_removal(key)
        if entry.late and self._may_be_written(entry):
            entry.values |= entry.late
            entry.copies = 1
            entry.options = {}
        for client in self.clients:
            entry.routed.setdefault(client, set()).update(filter(None, entry.values))
        return entry

    def _may_be_written(self, entry: Entry) -> bool:
        return None in entry.values or (Fault.CUT in self.faults and entry.copies == 1)

    def allow_removal(self, key: Key) -> None:
        entry = self.entries[key]
        entry.values.add(None)
        if self.faults:  # the removal ends the promise, but a write in flight may restore the key
            entry.copies = 1
        self.excused.add(key)

    def end_faults(self) -> None:
        for key in self.entries:
            self.look_up(key).late.clear()
        self.faults.clear()

    def add_hold(self, hold: Hold) -> None:
        """CALL-3: each hold that a call returns is a new one."""
        is_new = hold.id is None or all(hold.id != other.id for other in self.holds)
        require(is_new, "CALL-3", f"{hold.id} is returned twice")
        self.look_up(hold.key)
        self.holds.append(hold)

    def on_kept_pin(self, client: str, key: Key, options: dict[str, Any], result: Any) -> None:
        """CALL-3: a put or a read returns a pin exactly if it was asked to."""
        if result.hold is not None:
            _require(key, options.get("keep_pin"), "CALL-3", "is pinned without keep_pin")
            self.add_hold(Hold(client, key, result.hold, options["request"]))
        elif not self.may_lose_holds:
            _require(key, not options.get("keep_pin"), "CALL-3", "is not pinned despite keep_pin")

    def check_failure(self, key: Key, failure: CallFailed, causes: Collection[str]) -> None:
        """CALL-1: without a fault, a call fails only for one of its documented `causes`."""
        reason = get_reason(failure)
        is_timeout = bool(self.faults) and reason == "DeadlineReached"
        if self.is_reliable and not is_timeout:
            _require(key, reason in causes, "CALL-1", f"fails without a cause: {failure}")

    def expect_put(self, put: Put) -> None:
        """Note that a put may have to wait until an evicted value of another layout is freed."""
        entry = self.look_up(put.key)
        entry.checksums.add(put.value.checksum)
        if None in entry.values and len(entry.checksums) > 1:
            self.faults.append(Fault.FREEING)

    def on_puts(self, puts: Sequence[Put]) -> None:
        """Check puts that ran at the same time."""
        in_runs = [put.key for put in puts if put.options.get("run", 1) > 1]
        for key in in_runs:
            if self._may_be_written(self.look_up(key)):
                self.entries[key].neighbors.update(in_runs)
        failed = [put for put in puts if not put.has_succeeded]
        for put in failed:
            if put.result is None or not put.result.definite:
                self._on_unknown_outcome(put)
        succeeded = [put for put in puts if put.has_succeeded]
        for put in succeeded:
            # Under a fault, the results do not show in which order the puts of one key ran.
            if self.faults and sum(other.key == put.key for other in puts) > 1:
                self.entries[put.key].late.add(put.value)
        # A put that creates its key comes before those that find it.
        for put in sorted(succeeded, key=lambda put: not put.result.created):
            self._on_stored(put)
        for put in succeeded:
            entry = self.entries[put.key]
            # A copy in a shared store lets a put succeed with more copies than there are nodes.
            entry.copies = min(len(NODES), max(entry.copies, put.options.get("copies", 1)))
            self.on_kept_pin(put.client, put.key, put.options, put.result)
        for put in failed:
            self._on_failed_put(put)

    def _on_unknown_outcome(self, put: Put) -> None:
        entry = self.look_up(put.key)
        entry.late.add(put.value)
        if self._may_be_written(entry):
            self.allow_removal(put.key)

    def _on_stored(self, put: Put) -> None:
        """CALL-1: a put creates a key that is not cached, and never changes one that is."""
        key = put.key
        entry = self.look_up(key)
        may_create = self._may_be_written(entry)
        if put.result.created:
            _require(key, may_create, "CALL-1", "is created, but was cached")
            entry.copies = 1
            entry.options = put.options
        elif may_create and self.faults:  # a retry may have found the put's own first attempt
            entry.copies = 1
            entry.options = {}
        else:
            _require(key, put.value in entry.values, "CALL-1", "did not have the bytes of a put")
        entry.values = {put.value}
        if not self.faults:
            entry.routed[put.client] = set()

    def _on_failed_put(self, put: Put) -> None:
        if self.faults:
            self.excused.add(put.key)
        if put.result is None:
            return
        causes = []
        for value in self.look_up(put.key).values:
            if value and value.checksum != put.value.checksum:
                causes.append("LayoutMismatch")
            elif value and value != put.value:
                causes.append("ManifestMismatch")
        # A node drops an order that a later one has overtaken, until its next inventory.
        may_time_out = put.options["timeout_ms"] or Fault.DELAY in self.faults
        if len(self.entries[put.key].checksums) > 1 and may_time_out:
            causes.append("Leaving")
        if put.options.get("copies", 1) > len(NODES):
            causes.append("NodeNotReady")
        if set(self.faults) == {Fault.READ_ONLY} and not put.options["timeout_ms"]:
            is_excused = get_reason(put.result) in causes
            _require(put.key, is_excused, "CALL-1", f"fails for a read-only disk: {put.result}")
        self.check_failure(put.key, put.result, causes)

    def on_read(self, client: str, key: Key, blocks: Sequence[int], data: Content) -> None:
        """CALL-1: a read returns the requested blocks of its key."""
        known = self.look_up(key).routed[client]
        expected = [tuple(value.content[block] for block in blocks) for value in known]
        _require(key, data in expected, "CALL-1", "is read with wrong or outdated bytes")

    def list_miss_reasons(self, key: Key) -> list[str]:
        if None not in self.look_up(key).values:
            return []
        # The write of a failed put may not have been aborted yet.
        return [*MISSES, "NotSealed"] if self.faults else list(MISSES)

    def on_miss(self, key: Key, failure: CallFailed) -> None:
        self.check_failure(key, failure, self.list_miss_reasons(key))

    def on_lookup(self, key: Key, is_found: bool) -> None:
        """CALL-2: a key is cached from its put until a documented cause removes it."""
        entry = self.look_up(key)
        if is_found:
            _require(key, any(entry.values), "CALL-2", "is found, but no put has stored it")
        elif self.is_reliable:
            _require(key, None in entry.values, "CALL-2", "was stored, and is lost without a cause")

    def on_evicted(self, client: str, key: Key) -> None:
        """CALL-3: an eviction removes its key, perhaps the rest of its run, and nothing held."""
        _require(key, not self.is_held(key), "CALL-3", "is evicted while it is held")
        for other, entry in self.entries.items():
            if key in entry.neighbors and not self.is_held(other):
                self.allow_removal(other)
        entry = self.look_up(key)
        entry.values = {None}
        entry.routed[client] = set()
        self.excused.add(key)

    def on_purged(self, key: Key) -> None:
        self.entries[key] = Entry()
        self.excused.discard(key)

    def on_audit(self, key: Key, value: Value | None, places: Collection[str]) -> None:
        """CALL-2: once the faults have ended, a key has its value and its promised copies."""
        self.on_lookup(key, value is not None)
        entry = self.entries[key]
        _require(key, value in entry.values, "CALL-2", "has bytes that no put has left there")
        if value is None:
            self.entries[key] = Entry(routed=entry.routed, checksums=entry.checksums)
            return
        has_enough = STORE in places or len(places) >= entry.copies
        _require(key, has_enough, "CALL-2", f"has {len(places)} of {entry.copies} promised copies")
        entry.values = {value}
        entry.late.clear()
        entry.places = places


def get_reason(failure: CallFailed) -> str:
    """Return why a call failed, also if a degradation mode has wrapped the reason."""
    refusal = failure.refusal
    if refusal.reason != "Degraded":
        return refusal.reason
    labelled, _, _ = refusal.detail.partition(";")
    _, _, reason = labelled.rpartition(": ")  # after the mode, and the cell if there is one
    return reason


def _require(key: Key, holds: object, rule: str, problem: str) -> None:
    if not holds:
        require(False, rule, f"{format_key(key)} {problem}")
