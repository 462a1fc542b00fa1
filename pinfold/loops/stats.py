"""Counters and latency histograms of the event loops, used only for monitoring.

    stats.count_event("hits.DRAM")  # a name, then label values after dots
    stats.record_latency("storage.load.SSD", us)
    stats.flatten()  # {"hits.DRAM": 1, "storage.load.SSD/7": 1, "storage.load.SSD/us": 1250}

A latency falls into one of a few fixed buckets. Recording it therefore costs far less than the
measured operation, and histograms can be summed across processes or subtracted between two samples
before a p99 is computed. `DirectoryStats` and `NodeStats` observe a state machine's inputs and
outputs, so the state machines need no instrumentation.
"""

from __future__ import annotations

from bisect import bisect_left
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from heapq import nlargest
from itertools import islice
from typing import Any, Final

from pinfold.backends.tiers.executor import subject
from pinfold.core.answers import Holder, Located
from pinfold.core.commands import Command, Locate
from pinfold.core.directory.records.quotas import quota_of, records_of
from pinfold.core.directory.records.table import MOVING
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, GroupRecord, Hold
from pinfold.core.effects import (
    GROUPS,
    HOLDS,
    CloneInstance,
    ListStore,
    LoadBlocks,
    Ready,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.events import Tick, WorkFailed
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    SLOT_BYTES,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    Peer,
    Role,
    SessionId,
    Tier,
)
from pinfold.core.node.state import NodeState, fills
from pinfold.core.orders import Fetch, HeartbeatSeen, Order, Spill
from pinfold.core.reports import CopyDone, CopyFailed, Heartbeat
from pinfold.core.requests import Blocks, HaveRead, NodeRefused, Read
from pinfold.loops.traces import Tracer, trace_of, trace_of_move
from pinfold.transport.base import Counters

STEPS_US: Final = tuple(digit * 10**power for power in range(1, 8) for digit in (1, 2, 5))
"""Upper bounds of the histogram buckets, from 10 us to 50 s. One more bucket takes the rest."""

LOOK: Final = 1_000
"""How many of the oldest holds are examined, and how many recent missed lookups are remembered."""
HOLDERS_TOLD: Final = 20
TENANTS_TOLD: Final = 100
"""Maximum tenants with a quota that are reported. Those that use the most space come first."""
TENANT: Final = "process.tenant_"


class Figures:
    """Named counters and latency histograms."""

    def __init__(self) -> None:
        self.counts: dict[str, int] = {}
        self._times: dict[str, list[int]] = {}
        """For each histogram, its bucket counts followed by the sum in microseconds."""
        self.tracer: Tracer | None = None

    def count(self, name: str, by: int = 1) -> None:
        self.counts[name] = self.counts.get(name, 0) + by

    def took(self, name: str, us: int) -> None:
        times = self._times.get(name)
        if times is None:
            times = self._times[name] = [0] * (len(STEPS_US) + 2)
        times[bisect_left(STEPS_US, us)] += 1
        times[-1] += us

    def flat(self) -> dict[str, int]:
        """Return all counters and histograms in one dictionary, omitting empty buckets."""
        flat = self.counts.copy()
        for name, times in self._times.copy().items():
            flat |= {f"{name}/{step}": count for step, count in enumerate(times[:-1]) if count}
            flat[f"{name}/us"] = times[-1]
        return flat


def named(own: Mapping[str, int], wire: Counters) -> dict[str, int]:
    """Merge process and transport counters under the prefixed names that `status` shows."""
    return {f"process.{name}": value for name, value in own.items()} | {
        f"wire.{k}": v for k, v in wire.as_dict().items()
    }


def may_see(name: str, whose: str) -> bool:
    """Return whether a caller may see a counter. Other tenants' counters are hidden.

    `session_prefix` is the caller's tenant followed by a slash, or "" if the caller may see all.
    """
    return not whose or not name.startswith(TENANT) or f"{name.split('.', 2)[2]}/" == whose


def times_in(flat: Mapping[str, int]) -> dict[str, dict[str, int]]:
    """Return the histograms in the output of `Stats.flatten`, by name.

    Each maps a bucket index to its count, and `us` to the sum in microseconds.
    """
    found: dict[str, dict[str, int]] = {}
    for key, value in flat.items():
        name, slash, step = key.rpartition("/")
        if slash:
            found.setdefault(name, {})[step] = value
    return found


def how_many(times: Mapping[str, int]) -> int:
    return sum(times.values()) - times.get("us", 0)


def quantile_us(times: Mapping[str, int], share: float) -> int:
    """Estimate a histogram's quantile by interpolation. Return 0 if it has no samples."""
    steps = sorted((int(step), count) for step, count in times.items() if step != "us")
    wanted = share * how_many(times)
    for step, count in steps:
        if count and wanted <= count:
            low = STEPS_US[step - 1] if step else 0
            return (
                low
                if step == len(STEPS_US)
                else round(low + (STEPS_US[step] - low) * wanted / count)
            )
        wanted -= count
    return 0


class DirectoryFigures(Figures):
    """Directory statistics, with holds and moves derived from the persisted records.

    The ages of holds and moves are reset by a restart.
    """

    def __init__(self) -> None:
        super().__init__()
        self._missed: OrderedDict[tuple[Peer, str], None] = OrderedDict()
        """Recent lookups that missed, so that a retried lookup is not counted again."""
        self.begin((), 0)

    def begin(self, holds: Iterable[Hold], now_us: int) -> None:
        """Reset the tracked moves and holds for a new term, which starts with `holds`."""
        self._moves: dict[GroupId, tuple[CopyId, int]] = {}
        """The target and start time of each move in progress."""
        self._holds: dict[HoldKind, dict[HoldId, tuple[int, int]]] = {kind: {} for kind in HoldKind}
        """Each hold's start time and number of protected copies or groups, oldest first."""
        self._held = dict.fromkeys(HoldKind, 0)
        for hold in holds:
            self._note_hold(hold.id, hold, now_us)

    def said(self, kind: str, taken: Iterable[tuple[Peer, Any, int]], now_us: int) -> None:
        """Record the latency and trace span of each request whose response was just sent."""
        for _, message, come_us in taken:
            self.took(kind, now_us - come_us)
            if self.tracer is not None and trace_of(message):
                what = type(message.body if isinstance(message, Command) else message).__name__
                self.tracer.tell(f"directory {what}", trace_of(message), now_us - come_us)

    def hear(self, event: Any, ready: Ready, now_us: int) -> None:
        """Record the hits and misses of one step, and its changes to holds and moves."""
        if type(event) is Locate and ready.reply:
            found = ready.reply[0].message.answer
            missing = len(event.groups) - len(found.routes) if type(found) is Located else 0
            if missing and (event.client, event.token) not in self._missed:
                self.count("misses", missing)
                self._missed[event.client, event.token] = None
                if len(self._missed) > LOOK:
                    self._missed.popitem(last=False)
        elif type(event) is Heartbeat and event.reads:
            self.count("hits", sum([times for _, times in event.reads]))
        for table, key, record in ready.persist:
            if table == HOLDS:
                self._note_hold(key, record, now_us)
            elif table == GROUPS:
                self._note_move(key, record, now_us)

    def _note_hold(self, key: HoldId, hold: Hold | None, now_us: int) -> None:
        kept = 0 if hold is None or hold.lost else len(hold.run) - hold.run.count(NO_COPY) or 1
        kind = (
            hold.kind
            if hold is not None
            else HoldKind.PIN
            if key in self._holds[HoldKind.PIN]
            else HoldKind.REF
        )
        held = self._holds[kind]
        since_us, before = held.get(key, (now_us, 0))
        if kept:
            held[key] = since_us, kept
        elif before:
            del held[key]
        self._held[kind] += kept - before

    def _note_move(self, key: GroupId, record: GroupRecord | None, now_us: int) -> None:
        target = (
            record.group.target if record is not None and record.group.state in MOVING else NO_COPY
        )
        before, since_us = self._moves.get(key, (NO_COPY, now_us))
        if target == before:
            return
        if target == NO_COPY:
            del self._moves[key]
        else:
            self._moves[key] = target, now_us
        if record is not None and any(
            copy.id == before and copy.role is Role.AUTHORITATIVE for copy in record.copies
        ):
            self.took("move", now_us - since_us)
            if self.tracer is not None:
                self.tracer.tell("move", trace_of_move(before), now_us - since_us)
            self.count("moved_bytes", record.group.spec.size_bytes)

    def all(self, state: DirectoryState, config: DirectoryConfig, now_us: int) -> dict[str, int]:
        """Return the counters and histograms, plus gauges computed from the directory's state."""
        alive = sum(node.alive for node in state.nodes.values())
        # A drained node is expected to be down, so it does not count as unreachable.
        away = sum(not node.alive and not node.draining for node in state.nodes.values())
        flat = self.flat() | {"alive": alive, "away": away, "unsettled": len(state.unsettled)}
        flat |= {"groups": len(state.groups), "sessions": len(state.sessions)}
        flat["misses"] = flat.get("misses", 0) + state.counters.get("pins_missed", 0)
        for kind, held in self._holds.items():
            flat[f"held.{kind.name.lower()}"] = self._held[kind]
            flat[f"oldest_us.{kind.name.lower()}"] = (
                now_us - next(iter(held.values()))[0] if held else 0
            )
        for store in config.stores:
            flat[f"store_room.{store.name}"] = store.capacity * SLOT_BYTES
            flat[f"store_used.{store.name}"] = state.used.get(store.name, 0) * SLOT_BYTES
        for tenant in nlargest(TENANTS_TOLD, state.taken, key=state.taken.__getitem__):
            flat[f"tenant_room.{tenant}"] = quota_of(config, tenant, state.tenants) * SLOT_BYTES
            flat[f"tenant_used.{tenant}"] = state.taken[tenant] * SLOT_BYTES
            flat[f"tenant_records.{tenant}"] = state.records[tenant]
            flat[f"tenant_records_max.{tenant}"] = records_of(state, config, tenant)
        return flat | {
            f"tenant_throttled.{tenant}": state.throttled.get(tenant, 0) for tenant in state.tenants
        }

    def holders(self, state: DirectoryState, now_us: int, whose: str = "") -> tuple[Holder, ...]:
        """Return the owners of the oldest holds, filtered by `session_prefix`."""
        found: dict[str, Holder] = {}
        oldest = [
            (since, key, count)
            for held in self._holds.values()
            for key, (since, count) in islice(held.items(), LOOK)
        ]
        for since_us, key, count in sorted(oldest)[:LOOK]:
            hold, session = state.holds[key], state.sessions.get(SessionId(key.session))
            owner = hold.name or (
                session.client if session is not None else f"session {key.session}"
            )
            if not owner.startswith(whose):
                continue
            before = found.get(owner)
            age_ms = (now_us - since_us) // 1_000
            found[owner] = (
                Holder(owner, count, age_ms)
                if before is None
                else evolve(before, holds=before.holds + count)
            )
        return tuple(found.values())[:HOLDERS_TOLD]


READ: Final = [f"read.{tier.name}" for tier in Tier]
HITS: Final = [f"hits.{tier.name}" for tier in Tier]
STORAGE: Final = {
    kind: [f"storage.{word}.{tier.name}" for tier in Tier]
    for kind, word in (
        (StoreBlocks, "store"),
        (VerifyInstance, "verify"),
        (LoadBlocks, "load"),
        (CloneInstance, "clone"),
        (ReleaseInstance, "release"),
    )
}
"""Metric names by operation and tier, precomputed because formatting costs more than counting."""


class NodeFigures(Figures):
    """Node statistics: reads, derived from the node's responses, and storage I/O."""

    def __init__(self) -> None:
        super().__init__()
        self.turn_us = 0
        """Arrival time of the messages of the current loop iteration."""
        self._reads: dict[tuple[Peer, str], int] = {}
        """Arrival times of the client reads in progress."""
        self._followed: dict[int, str] = {}
        """The trace of each traced storage operation, by operation ID."""
        self._unasked: set[int] = set()
        """IDs of the loads that scrub the node's copies, for which no client waits."""
        self._fetches: dict[CopyId, int] = {}
        """Start times of the copies that this node is making. Tracked only with a tracer."""
        self._beat_us = 0

    def hear(self, event: Any, ready: Ready, now_us: int) -> None:
        """Record the statistics of one state machine step, from its event and outputs."""
        kind = type(event)
        if kind is Read:
            if not event.patient:  # a fetch by another node is not a cache hit
                self._reads[event.client, event.token] = self.turn_us
                self.took("queue.turn", now_us - self.turn_us)
        elif kind is HaveRead:
            self.count("hits.DRAM", sum(count for _, count in event.reads))
        elif kind is Tick:
            self._unasked.update([work.job for work in ready.transfer if type(work) is LoadBlocks])
        elif kind is WorkFailed:
            self.count(f"work_failed.{event.reason.name}")
        elif kind is HeartbeatSeen and self._beat_us:
            self.took("heartbeat", self.turn_us - self._beat_us)
            self._beat_us = 0
        for send in ready.send:
            if type(send.message) is Heartbeat:
                self._beat_us = now_us
        for reply in ready.reply:
            self._answers(reply.target, reply.message, now_us)
        if self.tracer is not None:
            self._follow(self.tracer, event, ready, now_us)

    def _follow(self, tracer: Tracer, event: Any, ready: Ready, now_us: int) -> None:
        """Assign storage operations to traces, and trace moves from order to completion."""
        if (
            isinstance(event, Order)
            and isinstance(event.body, Fetch | Spill)
            and (ready.send or ready.transfer)
        ):
            self._fetches[event.body.copy] = now_us
        for work in ready.transfer:
            trace = trace_of(event) or (
                trace_of_move(subject(work)) if subject(work) in self._fetches else ""
            )
            if trace:
                self._followed[work.job] = trace
        for send in ready.send:
            for fact in getattr(send.message, "facts", ()):
                if isinstance(fact, CopyDone | CopyFailed) and fact.copy in self._fetches:
                    tracer.tell(
                        "node Fetch",
                        trace_of_move(fact.copy),
                        now_us - self._fetches.pop(fact.copy),
                    )

    def _answers(self, client: Peer, answer: Any, now_us: int) -> None:
        kind = type(answer)
        if kind is NodeRefused:
            self.count(f"refused.{answer.refusal.reason}")
            self._reads.pop((client, answer.token), None)
        elif kind is Blocks:
            since_us = self._reads.pop((client, answer.token), None)
            if since_us is not None:
                self.took(READ[answer.tier], now_us - since_us)
                if self.tracer is not None and trace_of(answer):
                    self.tracer.tell("node Read", trace_of(answer), now_us - since_us)
                if 0 in answer.blocks:  # count one hit per group, even if it is read in parts
                    self.count(HITS[answer.tier])

    def worked(self, work: Transfer, waited_us: int, took_us: int) -> None:
        """Record a finished storage operation. A `waited_us` of 0 means that it started at once."""
        if isinstance(work, ListStore):
            self.took("storage.list.REMOTE_SSD", took_us)
            return
        instance = work.target if isinstance(work, CloneInstance) else work.instance
        if work.job in self._unasked:
            self._unasked.remove(work.job)
            self.took(f"storage.compare.{instance.tier.name}", took_us)
            return
        self.took(STORAGE[type(work)][instance.tier], took_us)
        if waited_us:
            self.took("queue.worker", waited_us)
        if self.tracer is not None and work.job in self._followed:
            self.tracer.tell(
                STORAGE[type(work)][instance.tier], self._followed.pop(work.job), took_us
            )

    def all(self, state: NodeState) -> dict[str, int]:
        """Return the counters and histograms, plus gauges computed from the node's state."""
        flat = self.flat() | {
            "copies": len(state.copies),
            "guards": len(state.guards),
            "jobs": len(state.jobs),
        }
        for fill in fills(state):
            sizes = {
                "room": fill.capacity,
                "used": fill.used,
                "quarantined": fill.quarantined,
                "short": fill.short,
            }
            flat |= {
                f"{name}.{fill.tier.name}": slots * SLOT_BYTES for name, slots in sizes.items()
            }
        return flat
