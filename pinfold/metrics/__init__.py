"""What monitoring sees: each metric with its name, and the numbers that it is made of.

The names are an interface: dashboards, alarms and people's own queries rest on them. So `tests/operations/test_metrics.py` holds
them, and
CHANGELOG.md announces a change. They keep the rules of Prometheus: base units, and `_total` for what only grows. What is counted
where is in `loops/figures.py`. `page.py` serves them.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import chain
from typing import Final

from attrs import define

from ..loops.roles import NODE as NODE
from ..transport.keys import DIRECTORY as DIRECTORY

BOTH: Final = (DIRECTORY, NODE)

Flat = Mapping[str, int]
"""All that a process counts, by name (`DirectoryLoop.flat`, `NodeLoop.flat`)."""


@define(frozen=True)
class Metric:
    """`source`: a key of `Flat`; or, with labels, how keys begin that end in the labels' values; or keys, each with the value of
    the one label."""

    name: str
    kind: str
    of: tuple[str, ...]
    source: str | Mapping[str, str]
    labels: tuple[str, ...]
    help: str
    per: int = 1
    """So many of the source's units are one of the metric's."""

    def series(self, keys: Iterable[str]) -> list[tuple[tuple[str, ...], str]]:
        """The labels' values of each series, and the key with its number."""
        if not isinstance(self.source, str):
            return [((value,), key) for key, value in self.source.items()]
        if not self.labels:
            return [((), self.source)]
        begin, cuts = self.source, len(self.labels) - 1
        return [(tuple(key.removeprefix(begin).split(".", cuts)), key) for key in keys if key.startswith(begin)]


def _counter(name: str, of: tuple[str, ...], source: str | Mapping[str, str], help: str, *labels: str) -> Metric:
    return Metric(f"pinfold_{name}_total", "counter", of, source, labels, help)


def _gauge(name: str, of: tuple[str, ...], source: str | Mapping[str, str], help: str, *labels: str, per: int = 1) -> Metric:
    return Metric(f"pinfold_{name}", "gauge", of, source, labels, help, per)


def _times(name: str, of: tuple[str, ...], source: str, help: str, *labels: str) -> Metric:
    return Metric(f"pinfold_{name}_seconds", "histogram", of, source, labels, help, 1_000_000)


_D, _N = (DIRECTORY,), (NODE,)

SUBJECTS: Final[dict[str, tuple[Metric, ...]]] = {
    "Is it well?": (
        _gauge("ready", BOTH, "process.ready", "Whether it is of use: a directory can commit, a node is registered."),
        _counter("groups_lost", _D, "authorities_lost", "Groups whose owner's copy was lost. A replica may have taken over."),
        _counter("copies_rotten", _D, "copies_rotten", "Copies whose bytes were not those that had been written."),
        _counter("node_lapses", _D, "lapses", "Leases of nodes that have ended: these stopped, or were silent for too long."),
        _gauge("nodes", _D, {"process.alive": "alive", "process.away": "away"}, "Nodes on record.", "standing"),
        _counter("failed_commits", _D, {"process.commits_not_done": "refused", "process.terms_ended": "unknown"},
                 "Commits that did not happen, or may not have.", "outcome"),
    ),
    "Reads": (
        _counter("hits", _N, "process.hits.", "Groups that were read, by the tier that they came from.", "tier"),
        _counter("misses", _D, "process.misses", "Groups that somebody wanted to read and that were not there."),
        _times("read", _N, "process.read.", "From a read's arrival at its node to its answer.", "tier"),
        _times("answer", _D, "process.answer", "From a question's arrival at the directory to its answer, commit included."),
        _times("renewal", _D, "process.renewal", "The same for heartbeats and renewed leases, which go first."),
        _times("heartbeat", _N, "process.heartbeat", "From a node's heartbeat to the directory's answer, network included."),
        _times("queue", _N, "process.queue.", "How long reads waited for their turn, and byte work for a worker.", "at"),
        _times("storage", _N, "process.storage.", "Byte work on a tier, by its kind.", "work", "tier"),
        _times("commit", _D, "process.commit", "Commits of the directory's metadata, with the words that had waited for them."),
    ),
    "What moves and what goes": (
        _counter("evictions", _D, {"evictions": "room", "evictions_asked": "asked"}, "Groups that were evicted.", "cause"),
        _counter("moves", _D, {"moves_committed": "done", "moves_aborted": "aborted"}, "Moves that have ended.", "outcome"),
        _counter("moved_bytes", _D, "process.moved_bytes", "Bytes of the groups that moves have copied."),
        _times("move", _D, "process.move", "From the decision to move a group to its new owner."),
    ),
    "What is there": (
        _gauge("groups", _D, "process.groups", "Groups on record."),
        _gauge("sessions", _D, "process.sessions", "Sessions that are open."),
        _gauge("unsettled_groups", _D, "process.unsettled", "Groups that are written, moved or let go just now."),
        _gauge("holds", _D, "process.held.", "Copies that are pinned, and groups that are referred to.", "kind"),
        _gauge("oldest_hold_seconds", _D, "process.oldest_us.",
               "The age of the oldest hold, at most since the directory began.", "kind", per=1_000_000),
        _gauge("tier_used_bytes", _N, "process.used.", "What is taken of a tier.", "tier"),
        _gauge("tier_size_bytes", _N, "process.room.", "How large a tier is.", "tier"),
        _gauge("tier_quarantined_bytes", _N, "process.quarantined.", "What a late writer may still write to.", "tier"),
        _gauge("tier_short_bytes", _N, "process.short.", "What a disk was said to have, and has not.", "tier"),
        _gauge("store_used_bytes", _D, "process.store_used.", "What is taken of a remote store.", "store"),
        _gauge("store_size_bytes", _D, "process.store_room.", "How much may be reserved in a remote store.", "store"),
        _gauge("tenant_used_bytes", _D, "process.tenant_used.", "What the groups of a tenant take that has a quota.", "tenant"),
        _gauge("tenant_size_bytes", _D, "process.tenant_room.", "Its quota.", "tenant"),
        _gauge("waiting_messages", BOTH, "process.waiting", "What has come and waits for its turn."),
    ),
    "What is refused": (
        _counter("refusals", _D, "refused_", "Commands that the directory has refused. Clients repeat some.", "reason"),
        _counter("room_in_vain", _D, "room_in_vain", "How often room was wanted and nothing could go for it."),
        _counter("read_refusals", _N, "process.refused.", "Reads and writes that a node has refused.", "reason"),
        _counter("shed_messages", _D, "process.shed", "Commands and questions that were refused unread: too many waited."),
        _counter(
            "fenced_words", _D, {"stale_reports": "report", "stale_facts": "fact", "stale_scans": "scan"},
            "Words of nodes that came too late to count.", "word",
        ),
        _counter("fenced_orders", _N, "process.fenced.order", "Orders that came too late to count."),
        _counter("dropped_messages", BOTH, "process.dropped", "Messages that were not for their sender to say."),
        _counter("wire_problems", BOTH, "wire.problem_", "What wires have refused.", "kind"),
        _counter("failed_work", _N, "process.work_failed.", "Byte work that has failed.", "reason"),
    ),
    "The wire": (
        _counter("sent_bytes", BOTH, "wire.bytes_sent", "Bytes of the messages that were sent."),
        _counter("received_bytes", BOTH, "wire.bytes_received", "Bytes of the messages that have come."),
    ),
}  # fmt: skip

METRICS: Final = tuple(chain.from_iterable(SUBJECTS.values()))
