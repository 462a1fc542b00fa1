"""Prometheus metric definitions.

Metric names are a public interface: `tests/metrics/test_metrics.py` pins them, and CHANGELOG.md
announces changes. They follow Prometheus conventions: base units, and `_total` for counters.
`pinfold/loops/stats.py` collects the values and `endpoint.py` serves them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final

from attrs import define

from pinfold.loops.roles import NODE as NODE
from pinfold.transport.keys import DIRECTORY as DIRECTORY

BOTH: Final = (DIRECTORY, NODE)

Flat = Mapping[str, int]
"""All counters and gauges of a process, by name, as a loop's `collect_counters` returns them."""


@define(frozen=True)
class Metric:
    """The definition of one Prometheus metric, and of the process counters behind it.

    `source` has one of three forms:

    - Without labels, a key of `ProcessCounters`.
    - With labels, the prefix of keys that end in the label values.
    - A mapping from each key to the value of the metric's only label.
    """

    name: str
    kind: str
    of: tuple[str, ...]
    source: str | Mapping[str, str]
    labels: tuple[str, ...]
    help: str
    per: int = 1
    """Source units per metric unit, such as 1,000 from milliseconds to seconds."""

    def series(self, keys: Iterable[str]) -> list[tuple[tuple[str, ...], str]]:
        """Return the label values of each series, with the counter key that holds its value."""
        if not isinstance(self.source, str):
            return [((value,), key) for key, value in self.source.items()]
        if not self.labels:
            return [((), self.source)]
        begin, cuts = self.source, len(self.labels) - 1
        return [
            (tuple(key.removeprefix(begin).split(".", cuts)), key)
            for key in keys
            if key.startswith(begin)
        ]


def _counter(
    name: str, of: tuple[str, ...], source: str | Mapping[str, str], help: str, *labels: str
) -> Metric:
    return Metric(f"pinfold_{name}_total", "counter", of, source, labels, help)


def _gauge(
    name: str,
    of: tuple[str, ...],
    source: str | Mapping[str, str],
    help: str,
    *labels: str,
    per: int = 1,
) -> Metric:
    return Metric(f"pinfold_{name}", "gauge", of, source, labels, help, per)


def _times(name: str, of: tuple[str, ...], source: str, help: str, *labels: str) -> Metric:
    return Metric(f"pinfold_{name}_seconds", "histogram", of, source, labels, help, 1_000_000)


_D, _N = (DIRECTORY,), (NODE,)

SUBJECTS: Final[dict[str, tuple[Metric, ...]]] = {
    "Health": (
        _gauge(
            "ready",
            BOTH,
            "process.ready",
            "1 if the process is ready: a directory can commit, or a node is registered.",
        ),
        _counter(
            "groups_lost",
            _D,
            "authorities_lost",
            "Groups that lost their primary copy. A replica may take over.",
        ),
        _counter(
            "copies_rotten", _D, "copies_rotten", "Copies found corrupt by checksum verification."
        ),
        _counter(
            "node_lapses",
            _D,
            "lapses",
            "Node leases that ended because the node stopped or missed its heartbeats.",
        ),
        _gauge(
            "nodes",
            _D,
            {"process.alive": "alive", "process.away": "away"},
            "Registered nodes, by status.",
            "standing",
        ),
        _counter(
            "failed_commits",
            _D,
            {"process.commits_not_done": "refused", "process.terms_ended": "unknown"},
            "Metadata commits that failed or had an unknown outcome.",
            "outcome",
        ),
    ),
    "High availability": (
        _gauge(
            "leader", _D, "etcd.leader.", "With etcd: 1 on the leader, 0 on a standby.", "directory"
        ),
        _gauge(
            "standby_lag_seconds",
            _D,
            "etcd.lag_ms.",
            "Age of each standby's replica, as last reported to the leader.",
            "directory",
            per=1_000,
        ),
        _gauge(
            "etcd_bytes",
            _D,
            "etcd.bytes.",
            "Database size of an etcd member (`used`), and its `quota`.",
            "kind",
        ),
    ),
    "Reads": (
        _counter("hits", _N, "process.hits.", "Cache hits: groups read, by source tier.", "tier"),
        _counter(
            "misses", _D, "process.misses", "Cache misses: groups requested but not available."
        ),
        _counter("prefix_chunks", _D, "prefix_chunks", "Chunks requested in chain lookups."),
        _counter(
            "prefix_hits",
            _D,
            "prefix_hits",
            "Chunks in the usable prefix of a chain lookup: before its first miss.",
        ),
        _times(
            "read",
            _N,
            "process.read.",
            "Read latency at the node, from arrival to response.",
            "tier",
        ),
        _times(
            "answer",
            _D,
            "process.answer",
            "Directory latency from request arrival to response, including the commit.",
        ),
        _times(
            "renewal",
            _D,
            "process.renewal",
            "Directory latency of heartbeats and lease renewals, which have priority.",
        ),
        _times(
            "heartbeat",
            _N,
            "process.heartbeat",
            "Heartbeat round-trip time from a node to the directory.",
        ),
        _times("queue", _N, "process.queue.", "Queueing delay of reads and storage I/O.", "at"),
        _times(
            "storage",
            _N,
            "process.storage.",
            "Storage I/O latency, by tier and operation.",
            "work",
            "tier",
        ),
        _times(
            "commit",
            _D,
            "process.commit",
            "Metadata commit latency, including sending the responses.",
        ),
    ),
    "Migration and eviction": (
        _counter(
            "evictions",
            _D,
            {"evictions": "room", "evictions_asked": "asked"},
            "Groups evicted.",
            "cause",
        ),
        _counter(
            "moves",
            _D,
            {"moves_committed": "done", "moves_aborted": "aborted"},
            "Migrations finished.",
            "outcome",
        ),
        _counter(
            "balancing",
            _D,
            {"hot_replicas": "replicate", "hot_replicas_dropped": "drop", "balance_moves": "move"},
            "Copies added, dropped or moved to balance read load.",
            "action",
        ),
        _counter("moved_bytes", _D, "process.moved_bytes", "Bytes copied by migrations."),
        _times(
            "move",
            _D,
            "process.move",
            "Migration duration, from the decision to the change of owner.",
        ),
    ),
    "Capacity and usage": (
        _gauge("groups", _D, "process.groups", "Groups in the directory."),
        _gauge("sessions", _D, "process.sessions", "Open sessions."),
        _gauge(
            "unsettled_groups",
            _D,
            "process.unsettled",
            "Groups being written, migrated or evicted.",
        ),
        _gauge("holds", _D, "process.held.", "Active pins and refs.", "kind"),
        _gauge(
            "oldest_hold_seconds",
            _D,
            "process.oldest_us.",
            "Age of the oldest hold, capped at the directory's uptime.",
            "kind",
            per=1_000_000,
        ),
        _gauge("tier_used_bytes", _N, "process.used.", "Space used in a tier.", "tier"),
        _gauge("tier_size_bytes", _N, "process.room.", "Capacity of a tier.", "tier"),
        _gauge(
            "tier_quarantined_bytes",
            _N,
            "process.quarantined.",
            "Space withheld for late writers.",
            "tier",
        ),
        _gauge(
            "tier_short_bytes",
            _N,
            "process.short.",
            "Configured capacity that the disk lacks.",
            "tier",
        ),
        _gauge(
            "store_used_bytes", _D, "process.store_used.", "Space used in a shared store.", "store"
        ),
        _gauge(
            "store_size_bytes", _D, "process.store_room.", "Capacity of a shared store.", "store"
        ),
        _gauge(
            "tenant_used_bytes",
            _D,
            "process.tenant_used.",
            "Space used by a tenant that has a quota.",
            "tenant",
        ),
        _gauge("tenant_size_bytes", _D, "process.tenant_room.", "Quota of a tenant.", "tenant"),
        _gauge(
            "tenant_records",
            _D,
            "process.tenant_records.",
            "Groups and replicas of a tenant that has a quota.",
            "tenant",
        ),
        _gauge(
            "tenant_records_limit",
            _D,
            "process.tenant_records_max.",
            "Record limit of a tenant.",
            "tenant",
        ),
        _gauge(
            "waiting_messages",
            BOTH,
            "process.waiting",
            "Received messages waiting to be processed.",
        ),
    ),
    "Refusals and errors": (
        _counter(
            "tenant_throttled",
            _D,
            "process.tenant_throttled.",
            "Requests delayed by a tenant's rate limits.",
            "tenant",
        ),
        _counter(
            "refusals",
            _D,
            "refused_",
            "Commands refused by the directory. Clients retry some of them.",
            "reason",
        ),
        _counter(
            "room_in_vain",
            _D,
            "room_in_vain",
            "Eviction attempts that could not free the requested space.",
        ),
        _counter(
            "read_refusals", _N, "process.refused.", "Reads and writes refused by a node.", "reason"
        ),
        _counter(
            "shed_messages", _D, "process.shed", "Commands and queries rejected by load shedding."
        ),
        _counter(
            "fenced_words",
            _D,
            {"stale_reports": "report", "stale_facts": "fact", "stale_scans": "scan"},
            "Node messages discarded as stale, by message type.",
            "word",
        ),
        _counter(
            "fenced_orders", _N, "process.fenced.order", "Directory orders discarded as stale."
        ),
        _counter(
            "dropped_messages",
            BOTH,
            "process.dropped",
            "Messages dropped because the sender was not authorized.",
        ),
        _counter(
            "wire_problems",
            BOTH,
            "wire.problem_",
            "Messages and connections rejected by the transport.",
            "kind",
        ),
        _counter(
            "failed_work", _N, "process.work_failed.", "Failed storage I/O operations.", "reason"
        ),
    ),
    "Network": (
        _counter("sent_bytes", BOTH, "wire.bytes_sent", "Message bytes sent."),
        _counter("received_bytes", BOTH, "wire.bytes_received", "Message bytes received."),
    ),
}

METRICS: Final = tuple(chain.from_iterable(SUBJECTS.values()))
