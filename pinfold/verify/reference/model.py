"""Per key: which contents may be read, what must stay, the copies owed, and what is purged.

`record` applies what a caller was told. `compare` then checks the cluster's next report against
the model, and `check_read` and `check_bytes` check the data itself.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from math import inf
from typing import Any, NamedTuple

from attrs import Factory, asdict, define, evolve

from pinfold.core import answers, commands
from pinfold.core.answers import CopyLine, Described, NodeLine
from pinfold.core.commands import Spec
from pinfold.core.errors import DOOR
from pinfold.core.ids import (
    FREEING,
    INCOMING,
    NO_COPY,
    REPLICA,
    RETIRING,
    SLOT_BYTES,
    WRITING,
    CopyId,
    GroupId,
    NodeName,
    Reason,
    Tier,
    manifest_hash,
)
from pinfold.core.limits import TenantLimits, limits_of
from pinfold.verify.reference.holds import Holds
from pinfold.verify.reference.view import (
    Stored,
    View,
    is_conflict,
    is_selected,
    list_readable,
    map_contents,
    require,
)

AUTOMATIC = 1
"""The purpose in the ID of a replica that load balancing made."""


class Entry(NamedTuple):
    """A key that the cluster reports. `write` orders its contents, and is 0 once it is evicted."""

    write: int
    content: bytes = b""
    copies: int = 1
    """The number of copies that are owed."""
    used_at: int = 0
    is_unwanted: bool = False
    """Whether an eviction, a purge or a drain has asked for its removal."""
    is_cut_off: bool = False
    """Whether the cluster has evicted its parent."""


class Purge(NamedTuple):
    tenant: str
    model: str
    revision: str
    last: int
    """The highest revision in the ID of a purged copy."""
    has_begun: bool = False
    reached: frozenset[str] | None = None
    """Once it is complete, the locations that must have none of its bytes."""

    def covers(self, spec: Spec, copy: CopyId) -> bool:
        return copy.revision <= self.last and is_selected(spec, self)


class Host(NamedTuple):
    """A node, with the settings that it was started with."""

    group_slots: int
    copies_max: int
    stores: tuple[NodeName, ...]
    seen_at: int
    is_draining: bool = False
    is_retired: bool = False
    has_runs: bool = False
    is_flushing: bool = False


@define
class Reference:
    """The model. `settings` is the operator's configuration of the directory."""

    settings: Any
    view: View
    offers: dict[GroupId, dict[bytes, tuple[int, ...]]] = Factory(dict[GroupId, Any])
    """The checksums that callers have tried to put, by key and manifest. Copies share this."""
    followers: set[GroupId] = Factory(set[GroupId])
    """The keys that a lookup has named after the start of a prompt. Copies share this too."""
    holds: Holds = Factory(Holds)
    entries: dict[GroupId, Entry] = Factory(dict[GroupId, Entry])
    history: dict[GroupId, tuple[tuple[int, bytes], ...]] = Factory(dict[GroupId, Any])
    """Each key's successive `(write, content)`, with b"" while it has none."""
    purges: dict[str, Purge] = Factory(dict[str, Purge])
    hosts: dict[NodeName, Host] = Factory(dict[NodeName, Host])
    limits: dict[str, TenantLimits] = Factory(dict[str, TenantLimits])
    is_adopting: bool = False
    is_draining_runs: bool = False
    awaited: dict[CopyId, tuple[Spec, int, NodeName]] = Factory(dict[CopyId, Any])
    """The copies that were readable before a restore, with their spec, write and location."""
    lost: tuple[tuple[NodeName, CopyId, bytes], ...] = ()
    """The copies that the last report gave up although their location is in service."""
    forgetting: int = 0
    """The ticks for which a forgotten node may still count, although the status omits it."""
    refused_slots: int = 0
    """The slots that were refused for lack of space since the last tick."""
    puts: dict[tuple[int, int], tuple[Spec, ...]] = Factory(dict[tuple[int, int], Any])
    """The puts that may evict, by the session and sequence number of their unanswered command."""

    def copy(self) -> Reference:
        names = "entries", "history", "purges", "hosts", "limits", "awaited", "puts"
        holds = Holds(dict(self.holds.sessions), dict(self.holds.holds))
        tables: dict[str, Any] = {name: dict(getattr(self, name)) for name in names}
        return evolve(self, holds=holds, **tables)

    @property
    def key(self) -> tuple[Any, ...]:
        """A value that is equal for two models of one cluster state only if they check alike."""
        tables = self.holds.sessions, self.holds.holds, self.entries, self.history, self.hosts
        purges = [
            (name, *each[3:5], each.reached and sorted(each.reached))
            for name, each in sorted(self.purges.items())
        ]
        rest = (
            self.is_adopting,
            self.is_draining_runs,
            sorted(self.awaited),
            self.lost,
            self.refused_slots,
            sorted(self.puts),
        )
        return *[sorted(table.items()) for table in tables], purges, rest

    # What callers and operators did, and were told.

    def offer(self, spec: Spec, checksums: tuple[int, ...]) -> None:
        manifest = manifest_hash(spec.checksum, spec.sizes, checksums)
        self.offers.setdefault(spec.group, {})[manifest] = checksums

    def start_node(self, node: Any, now: int) -> None:
        """Note that a node with the settings in its `Register` message has joined."""
        is_draining = node.node in self.hosts and self.hosts[node.node].is_draining
        has_runs = node.node in self.hosts and self.hosts[node.node].has_runs
        self.hosts[node.node] = Host(
            node.group_slots, node.copies_max, node.stores, now, is_draining, False, has_runs
        )

    def note_release(self, node: NodeName, *, has_runs: bool) -> None:
        self.hosts[node] = self.hosts[node]._replace(has_runs=has_runs)

    def note_flush(self, node: NodeName) -> None:
        """Note that a stopping node has asked for space, which justifies evictions there."""
        self.hosts[node] = self.hosts[node]._replace(is_flushing=True)

    def record(self, request: Any, answer: Any) -> None:
        match answer:
            case answers.Created():
                self.entries[answer.group] = Entry(answer.copy.revision)
                self._stop_awaiting(answer.group, inf)
            case answers.DrainAccepted() if type(request) is commands.DrainRuns:
                pass
            case answers.ReplicaAccepted(enough=True):
                self._update(
                    answer.group, copies=max(self.entries[answer.group].copies, request.copies)
                )
            case answers.PurgeAccepted():
                if answer.purge not in self.purges and len(self.purges) >= self.settings.purges_max:
                    # The cluster forgets one of the complete purges.
                    self.purges = {k: v for k, v in self.purges.items() if v.reached is None}
                purge = Purge(request.tenant, request.model, request.revision, answer.revision)
                self.purges[answer.purge] = purge
                self._apply_purge(purge)
            case answers.DrainAccepted() if request.forget:
                self.hosts.pop(answer.node, None)
                self.forgetting += 2 + 2 * answer.copies
                self.stop_awaiting_node(answer.node)
            case answers.DrainAccepted() if answer.node in self.hosts:
                is_dead = not self._is_alive(answer.node)
                self.hosts[answer.node] = self.hosts[answer.node]._replace(
                    is_draining=request.on, is_retired=request.on and is_dead
                )
            case answers.LimitsSet():
                changes = {name: new for name, new in asdict(request).items() if new is not None}
                limits = evolve(self.limits.pop(request.tenant, TenantLimits("")), **changes)
                require(answer.limits == limits, "LIMIT-1", f"{answer} instead of {limits}")
                if limits != TenantLimits(request.tenant):
                    self.limits[request.tenant] = limits
            case answers.Refused() if answer.refusal.reason == "NoSpace":
                spec = getattr(request, "spec", None) or self.view.groups[request.group].spec
                self.refused_slots += spec.slots

    def expect_removal(self, groups: Iterable[GroupId]) -> None:
        for group in groups:
            self._update(group, is_unwanted=True)

    def touch(self, groups: Iterable[GroupId]) -> None:
        for group in groups:
            self._update(group, used_at=self.view.now)

    def tick(self) -> None:
        """Note that the directory has run its background work."""
        self.refused_slots, self.forgetting = 0, max(0, self.forgetting - 1)
        self.purges = {name: each._replace(has_begun=True) for name, each in self.purges.items()}

    def end_commands(self, responses: Iterable[answers.Answered]) -> None:
        for each in responses:
            reason = each.answer.refusal.reason if type(each.answer) is answers.Refused else ""
            session = self.holds.sessions.get(each.session)
            if session and session.applied + 1 == each.sequence and reason not in DOOR:
                self.holds.sessions[each.session] = session._replace(applied=each.sequence)
            self.puts.pop((each.session, each.sequence), None)

    def restart(self, view: View) -> None:
        """Start a term. Nothing may change, except that leases and TTLs start again."""
        now, sessions = view.now, self.holds.sessions
        self.holds.sessions = {
            number: each._replace(heard_at=min(each.heard_at, now))
            for number, each in sessions.items()
        }
        self.entries = {key: each._replace(used_at=now) for key, each in self.entries.items()}
        self.hosts = {name: each._replace(seen_at=now) for name, each in self.hosts.items()}
        self.refused_slots, self.puts, self.is_draining_runs = 0, {}, False
        self.compare(view)

    def restore(self, backup: Reference | None, view: View, *, adopt: bool = True) -> None:
        """Continue from a `backup` of the metadata, or from none. All sessions end."""
        for key, entry in self.entries.items() if adopt else ():
            group = self.view.groups[key]
            for copy in group.copies if entry.content and not entry.is_unwanted else ():
                if INCOMING < copy.role <= REPLICA:
                    self.awaited[copy.copy] = group.spec, entry.write, copy.node
        old = backup or Reference(self.settings, view)
        self.awaited = self.awaited if adopt else {}
        self.holds = Holds({}, {k: v for k, v in old.holds.holds.items() if not v.unaware})
        self.view, self.is_adopting = view, adopt
        self.purges, self.limits = dict(old.purges), dict(old.limits)
        self.hosts = {name: each._replace(is_retired=False) for name, each in old.hosts.items()}
        self.entries = {
            key: entry if view.is_live(key) else entry._replace(write=0, content=b"")
            for key, entry in old.entries.items()
            if key in view.groups
        }
        for purge in self.purges.values():
            if purge.reached is None:
                self._apply_purge(purge, purge.last)
        self.restart(view)

    def keep_in_memory_metadata(self) -> Reference:
        """Return what survives a restart with in-memory metadata: purges, limits and node names."""
        hosts = {name: each._replace(is_draining=False) for name, each in self.hosts.items()}
        return Reference(
            self.settings, self.view, purges=self.purges, limits=self.limits, hosts=hosts
        )

    def _apply_purge(self, purge: Purge, last: float = inf) -> None:
        for key, entry in self.entries.items():
            if entry.write <= last and is_selected(self.view.groups[key].spec, purge):
                self._update(key, is_unwanted=True)
        self.awaited = {k: v for k, v in self.awaited.items() if not is_selected(v[0], purge)}

    def _update(self, group: GroupId, **changes: Any) -> None:
        self.entries[group] = self.entries[group]._replace(**changes)

    def stop_awaiting_node(self, name: str) -> None:
        self.awaited = {k: v for k, v in self.awaited.items() if v[2] != name}

    def _stop_awaiting(self, group: GroupId, write: float) -> None:
        for copy, (spec, its_write, _) in list(self.awaited.items()):
            if spec.group == group and its_write <= write:
                del self.awaited[copy]

    # Comparison with the cluster's next report.

    def compare(self, view: View, request: Any = None, *, is_overdue: bool = False) -> None:
        """Check the change to `view`. With `is_overdue`, any amount of time may have passed."""
        now, self.lost = inf if is_overdue else view.now, ()
        self.holds.compare(view, now)
        changed = [
            key
            for key in {**self.entries, **view.groups}
            if self.view.groups.get(key) != view.groups.get(key)
        ]
        victims = [
            chunk
            for key in changed
            if self.view.is_live(key) and not view.is_live(key) and self._is_kept(key)
            for chunk in self.view.groups[key].spec.chunks
        ]
        for key, group in self.view.groups.items() if victims and self.settings.spill else ():
            if group.spec.parent in victims and key in self.entries:
                self._update(key, is_cut_off=True)
        for key in changed:
            self._compare_group(key, view, request, now)
        entries = self.entries | self._find_chunks_in_runs(view)
        for key in {**entries, **self.history}:
            entry, past = entries.get(key, Entry(0)), self.history.get(key, ((0, b""),))
            if past[-1][1] != entry.content:
                self.history[key] = (*past, entry[:2])
        self._compare_status(view, now)
        self.view = view

    def _find_chunks_in_runs(self, view: View) -> dict[GroupId, Entry]:
        """Return the content of each chunk of a sealed run, which no group contradicts (RUN-1)."""
        found: dict[GroupId, Entry] = {}
        for key, run in view.runs.items():
            entry = self.entries.get(key, Entry(0))
            for chunk, content in map_contents(run).items() if entry.content else ():
                other = found.get(chunk) or self.entries.get(chunk, Entry(0))
                require(other.content in (b"", content), "RUN-1", "a chunk has two contents")
                found[chunk] = other if other.content else Entry(entry.write, content)
        return found

    def _offer_run(self, run: Described) -> None:
        """Derive a run's checksums from those that callers have put under its chunks' keys."""
        parts = [self.offers.get(k, {}).get(v, ()) for k, v in map_contents(run).items()]
        require(all(parts), "BYTES-1", "a run has content that no caller put under its chunks")
        self.offer(run.spec, sum(parts, ()))

    def _is_kept(self, key: GroupId) -> bool:
        return bool(self.entries[key].content) and not self.entries[key].is_unwanted

    def _compare_group(self, key: GroupId, view: View, request: Any, now: float) -> None:
        old, new, entry = self.view.groups.get(key), view.groups.get(key), self.entries.get(key)
        for copy in list_readable(old):
            is_in_service = self._is_alive(copy.node, view) and self.can_load(copy)
            if old and copy.copy not in view.copies and is_in_service:
                self.lost += ((copy.node, copy.copy, old.manifest),)
        if new is None or not view.is_live(key):
            if old and entry and entry.write:
                self._check_removal(old, new, entry, view, now)
                is_evicted = entry.is_unwanted or self._is_evicted(new)
                self._stop_awaiting(key, entry.write if is_evicted else entry.write - 1)
            if new and entry:
                self.entries[key] = Entry(0, copies=entry.copies)
            else:
                self.entries.pop(key, None)
            return
        is_same = bool(entry and entry.write) and new.manifest == self.entries[key].content
        if entry and entry.write and not entry.content and new.manifest:
            written = [copy.copy.revision for copy in new.copies if copy.role is not FREEING]
            require(entry.write in written, "COPY-1", "a write ends with another copy")
            self._update(key, content=new.manifest)
        elif not is_same:
            self._adopt(new, entry or Entry(0), view)
        elif old and old.manifest == new.manifest and type(request) is not commands.Create:
            require(old.spec == new.spec, "LIN-1", "a group's description changes")
            self._check_dropped_copies(old, new, request, view)
        entry = self.entries[key]
        if new.spec.members and key not in self.offers:
            self._offer_run(new)
        is_offered = new.manifest in self.offers.get(key, ()) or new.state is WRITING
        require(is_offered, "BYTES-1", "a group has content that no caller put under its key")
        if new.leaving and not entry.is_unwanted:
            require(old and self._may_drain_evict(old, view), "EVICT-1", "a group leaves unasked")
            self._update(key, is_unwanted=True)
        was_leaving = is_same and old and old.leaving and view.is_live(key)
        require(new.leaving or not was_leaving, "HOLD-3", "a deferred eviction is forgotten")
        for copy in new.copies:
            if not copy.absent:
                self.awaited.pop(copy.copy, None)
            if copy.copy not in self.view.copies:
                self._check_new_copy(new, copy)

    @staticmethod
    def _is_evicted(group: Described | None) -> bool:
        return group is not None and group.reason in (Reason.EVICTED, Reason.DRAINED)

    def _adopt(self, group: Described, entry: Entry, view: View) -> None:
        """Accept content that a restore found, unless newer content is still in the cache."""
        key = group.spec.group
        require(self.is_adopting and group.manifest, "LIN-1", "a group appears without a put")
        write = max(
            [write for write, content in self.history.get(key, ()) if content == group.manifest]
            or [max(copy.copy.content_revision for copy in list_readable(group))]
        )
        require(write >= entry.write, "LIN-1", "older content replaces newer content")
        self.entries[key] = Entry(write, group.manifest, entry.copies, view.now, entry.is_unwanted)
        self._stop_awaiting(key, write - 1)

    def _check_new_copy(self, group: Described, copy: CopyLine) -> None:
        key, revision = group.spec.group, copy.copy.revision
        entry, is_found = self.entries[key], copy.role is not INCOMING
        require(self.is_adopting or not is_found, "COPY-1", f"{copy.copy} was never written")
        is_known = is_found or self.can_store(copy.node, group.spec)
        require(is_known, "RUN-3", f"{copy.node} gets a run, but predates runs")
        if is_found:  # a copy's ID is what is left of a promise after a restore
            self._update(key, copies=max(entry.copies, copy.copy.purpose))
        elif copy.copy.purpose != AUTOMATIC and entry.copies > 1:
            require(copy.copy.purpose >= entry.copies, "REPL-1", "a restore would lose a promise")
        for name, purge in self.purges.items():
            if is_selected(group.spec, purge):
                require(revision > purge.last, "PURGE-2", f"{copy.copy} was purged, and is back")
                if entry.write <= purge.last:
                    require(not is_found and purge.reached is None, "PURGE-2", "purged content")
                    self.purges[name] = purge._replace(last=revision)

    def _check_removal(
        self, old: Described, new: Described | None, entry: Entry, view: View, now: float
    ) -> None:
        """Check that a group that is no longer live was lost, or evicted with a cause."""
        spec, kept = old.spec, [each for each in list_readable(old) if each.copy in view.copies]
        if not self._is_evicted(new):
            require(not kept, "REPL-2", "a group with a readable copy is lost")
            return
        refs = [hold for hold in self.holds.list_live(spec.group) if hold.copy == NO_COPY]
        lost_refs = [line for line in old.holds if line.hold in self.holds.holds and line.kind]
        require(not refs and not lost_refs, "HOLD-1", "evicted under a ref")
        is_outdated = any(
            each.manifest and is_conflict(old, each) and copy.copy.revision > entry.write
            for chunk in spec.chunks
            for each in view.list_containing(chunk)
            for copy in list_readable(each)
        )
        if entry.is_unwanted or is_outdated:
            return
        if new and new.reason is Reason.DRAINED:
            require(self._may_drain_evict(old, view), "DRAIN-1", "a drain evicts a group that fits")
            return
        has_ttl = spec.ttl_ms > 0 and self.settings.eviction in ("adaptive", "ttl")
        is_replaced = any(spec.group == each.group for puts in self.puts.values() for each in puts)
        require(
            (has_ttl and entry.used_at + spec.ttl_ms <= view.now)
            or (is_replaced and not any(map(self.can_load, list_readable(old))))
            or (entry.is_cut_off and any(copy.store for copy in old.copies))
            or any(self._is_draining(c) or self.is_short(spec, c.node, view) for c in old.copies),
            "EVICT-1",
            f"{spec.key.prefix} is evicted without a cause",
        )

    def _check_dropped_copies(
        self, old: Described, new: Described, request: Any, view: View
    ) -> None:
        """Check that the cluster drops a copy of a live group only for a reason, and none owed."""
        spec, owed = new.spec, self.entries[new.spec.group].copies
        retired = {copy.copy: copy for copy in new.copies if copy.role >= RETIRING}
        kept = {c.copy: c for c in list_readable(old) + list_readable(new) if c.copy not in retired}
        for copy in old.copies:
            if copy.copy not in retired or not INCOMING < copy.role <= REPLICA:
                continue
            is_automatic = copy.copy.purpose == AUTOMATIC and copy.role is REPLICA
            is_asked = (
                copy.copy == old.move_source
                or (type(request) is commands.DropReplica and copy.copy == request.copy)
                or (type(request) is commands.Move and copy.role is not REPLICA)
                or (type(request) is commands.Replicate and is_automatic)
            )
            if is_asked:
                continue
            is_drained, is_short = self._is_draining(copy), self.is_short(spec, copy.node, view)
            require(
                len(kept) >= owed
                or any(each.store for each in kept.values())
                or (kept and is_drained and (new.leaving or not self.find_spare_node(old, view)))
                or (kept and copy.store and copy.role is REPLICA and is_short),
                "REPL-3",
                f"{copy.copy} is dropped, but {owed} copies are owed",
            )
            if copy.role is REPLICA and not is_drained and owed == 1:
                is_needless = is_automatic or is_short
                require(
                    is_needless and not retired[copy.copy].pins, "HOT-1", "a replica is dropped"
                )

    def _compare_status(self, view: View, now: float) -> None:
        status = view.status
        for name, host in list(self.hosts.items()):
            line, old = view.locations.get(name), self.view.locations.get(name)
            if line and line.alive:
                self.hosts[name] = host._replace(seen_at=view.now)
            elif old and old.alive and not old.copies:
                self.hosts[name] = host._replace(is_retired=host.is_draining)
            elif not line and host.seen_at + self.settings.node_forget_ms <= view.now:
                self.hosts[name] = host._replace(is_draining=False, is_retired=True)
            require(bool(line and line.draining) == self.hosts[name].is_draining, "DRAIN-1", name)
        pending = [(each.tenant, each.model, each.revision) for each in status.purges]
        for key, purge in list(self.purges.items()):
            if purge[:3] in pending:
                require(purge.reached is None, "PURGE-2", "a complete purge is pending again")
                pending.remove(purge[:3])
            elif purge.reached is None:
                self.purges[key] = purge._replace(reached=self._complete_purge(purge, view))
        require(not pending, "PURGE-2", f"no caller asked for the purges {pending}")
        require(
            list(status.limits) == [v for _, v in sorted(self.limits.items())], "LIMIT-1", "limits"
        )
        short = len(self.list_short_groups(view))
        require(status.under_replicated == short, "REPL-1", f"{short} groups lack promised copies")

    def _complete_purge(self, purge: Purge, view: View) -> frozenset[str]:
        nodes = [name for name, host in self.hosts.items() if not host.is_retired]
        dead = [name for name in nodes if not self._is_alive(name, view)]
        require(not dead, "PURGE-2", f"a purge completes without {dead}")
        for copy, (_, group) in view.copies.items():
            require(not purge.covers(group.spec, copy), "PURGE-2", f"{copy} escapes a purge")
        return frozenset([*nodes, *[line.node for line in view.status.nodes if line.store]])

    # Comparison with the data.

    def mark_history(self, group: GroupId) -> int:
        """Return the position of a key's current content in its history."""
        return len(self.history.get(group, (0,))) - 1

    def check_read(
        self, group: GroupId, blocks: Sequence[int], checksums: Sequence[int], since: int = 0
    ) -> int:
        """Check that a read returned content that was current at or after the mark `since`.

        Return the position of that content.
        """
        offers = self.offers.get(group, {})
        contents = [
            content
            for content, offered in offers.items()
            if [offered[at] for at in blocks] == [*checksums]
        ]
        require(contents, "BYTES-1", "a read returned data that was never put under its key")
        positions = [
            at for at, each in enumerate(self.history.get(group, ())) if each[1] in contents
        ]
        require(positions, "COPY-1", "a read returned data whose put never completed")
        require(positions[-1] >= since, "LIN-1", "a read returned data that was already obsolete")
        return next(at for at in positions if at >= since)

    def find_last_write(self, group: GroupId, content: bytes) -> tuple[int, int]:
        """Return the last position of a content in its key's history and its write, or (-1, 0)."""
        past = enumerate(self.history.get(group, ()))
        return max([(at, write) for at, (write, each) in past if each == content], default=(-1, 0))

    def check_deletion(self, copy: CopyId, is_object: bool) -> None:
        """Check that the cluster may delete a copy's bytes from a node or a shared store."""
        shown = self.view.copies.get(copy)
        require(not shown or shown[0].role is FREEING, "MOVE-2", f"{copy} is deleted in use")
        if copy in self.awaited:
            spec, _, location = self.awaited[copy]
            group = self.view.groups.get(spec.group)
            is_there = group and any(each.node == location for each in group.copies)
            is_store = location in [store.name for store in self.settings.stores]
            is_overlapped = any(
                each.spec.group != spec.group
                for chunk in spec.chunks
                for each in self.view.list_containing(chunk)
                if not spec.members or is_conflict(Stored(copy, spec, b""), each)
            )
            is_unwanted = is_overlapped or (spec.members and self.is_draining_runs)
            require(
                is_there or is_store != is_object or is_unwanted,
                "COPY-2",
                f"{copy} survived a restore, and is deleted",
            )

    def check_bytes(
        self,
        location: str,
        stored: Sequence[Stored],
        damaged: Container[CopyId],
        incarnation: int,
        *,
        is_purged: bool = True,
    ) -> None:
        """Compare the model with what a node or store really has.

        Faults have hit the copies in `damaged`. `incarnation` is that of the node's process, or 0
        for a store and -1 for a node that is down. `is_purged` says whether purges must reach it.
        """
        intact = {(each.copy, each.manifest) for each in stored if not each.is_freed}
        line = self.view.locations.get(NodeName(location))
        if line and line.alive and line.incarnation == incarnation:
            for copy, group in self.view.iter_copies_at(location):
                if INCOMING < copy.role < FREEING and not copy.absent and copy.copy not in damaged:
                    key = group.spec.group
                    old = self.offers.get(key, ()) if copy.role is RETIRING else ()
                    require(
                        any((copy.copy, each) in intact for each in (group.manifest, *old)),
                        "MOVE-2" if copy.role is RETIRING else "COPY-2",
                        f"{location} lacks the bytes of {copy.copy}, which is {copy.role.name}",
                    )
            for where, copy_id, content in self.lost:
                is_there = where == location and (copy_id, content) in intact
                require(not is_there or copy_id in damaged, "INV-1", f"{copy_id} is not lost")
        for purge in self.purges.values() if is_purged else ():
            for each in stored if purge.reached and location in purge.reached else ():
                is_left = purge.covers(each.spec, each.copy)
                state = "unerased" if each.is_freed else "stored"
                require(not is_left, "PURGE-2", f"{each.copy} is purged, but {state} at {location}")

    # Facts that follow from the model and the last report.

    def list_short_groups(self, view: View) -> list[Described]:
        """Return the groups with fewer copies than are owed. One in a shared store suffices."""
        owed = [(view.groups[key], each.copies) for key, each in self.entries.items() if each.write]
        return [
            group
            for group, copies in owed
            if copies > 1 and not group.leaving and len(readable := list_readable(group)) < copies
            if not any(copy.store for copy in readable)
        ]

    def _is_alive(self, location: NodeName, view: View | None = None) -> bool:
        line = (view or self.view).locations.get(location)
        return bool(line and line.alive)

    def _is_draining(self, copy: CopyLine) -> bool:
        return copy.node in self.hosts and self.hosts[copy.node].is_draining

    def _may_drain_evict(self, group: Described, view: View) -> bool:
        return any(map(self._is_draining, group.copies)) and not self.find_spare_node(group, view)

    def can_load(self, copy: CopyLine) -> bool:
        """Return whether some node can read the medium that a readable copy is on."""
        medium = copy.node if copy.store else ""
        return (
            copy.tier < Tier.SSD
            or copy.node not in self.view.locations
            or any(
                not any(each.unreadable and each.subject == medium for each in line.symptoms)
                for name, line in self.view.locations.items()
                if name == copy.node != medium
                or (line.alive and name in self.hosts and medium in self.hosts[name].stores)
            )
        )

    def can_store(self, location: NodeName, spec: Spec) -> bool:
        return not spec.members or location not in self.hosts or self.hosts[location].has_runs

    def can_fetch(self, line: NodeLine, group: Described) -> bool:
        """Return whether a node is configured to reach the source of a group's next copy."""
        source = min(list_readable(group), key=lambda copy: copy.role, default=None)
        host = self.hosts.get(line.node)
        is_reached = not (source and source.store and host) or source.node in host.stores
        return is_reached and self.can_store(line.node, group.spec)

    def fits(self, line: NodeLine, slots: int) -> bool:
        """Return whether a group would fit on an empty node."""
        host = self.hosts.get(line.node)
        return slots <= min(line.capacity, (host and host.group_slots) or slots)

    def has_room(self, line: NodeLine, slots: int, copies: int = 1, share: int = 1000) -> bool:
        """Return whether more slots and copies stay within thousandths of a location's limits."""
        host = self.hosts.get(line.node)
        copies_max = (host.copies_max if host else self.settings.scan_objects_max) or inf
        has_slots = (line.used + slots) * 1000 <= share * (line.capacity - line.quarantined)
        return has_slots and (line.copies + copies) * 1000 <= share * copies_max

    def find_spare_node(self, group: Described, view: View) -> NodeLine | None:
        """Return a healthy node without a copy of a group that clearly has space for one."""
        for line in view.status.nodes:
            is_healthy = line.ready and not (line.store or line.symptoms or line.draining)
            is_free = all(copy.node != line.node for copy in group.copies)
            if is_healthy and is_free and self.fits(line, group.spec.slots):
                if self.can_fetch(line, group) and not self.is_short(group.spec, line.node, view):
                    return line
        return None

    def find_quota(self, tenant: str) -> tuple[int, int]:
        """Return a tenant's limits of slots and of copies, or zeros if it has no quota."""
        quotas = dict(self.settings.quotas)
        quotas |= {k: v.quota_bytes // SLOT_BYTES for k, v in self.limits.items() if v.quota_bytes}
        slots, groups = int(quotas.get(tenant) or quotas.get("*", 0)), self.settings.groups_max
        nodes = [line for line in self.view.status.nodes if line.node in self.hosts]
        copies = sum(self.hosts[line.node].copies_max or groups for line in nodes) or groups
        share = min(copies, groups) * slots // max(1, sum(line.capacity for line in nodes))
        return slots, slots and (limits_of(self.limits, tenant).records or max(1, share))

    def exceeds_quota(self, tenant: str, slots: int, copies: int = 1, share: int = 1000) -> bool:
        """Return whether more slots and copies exceed thousandths of a tenant's quota.

        A group counts once, and again for each replica and each pinned retiring copy.
        """
        slots_max, copies_max = self.find_quota(tenant)
        for key, group in self.view.groups.items() if slots_max else ():
            count = self.view.is_live(key) + sum(
                copy.role is REPLICA
                or (copy.role is INCOMING and copy.copy != group.move)
                or (copy.role is RETIRING and copy.pins > 0)
                for copy in group.copies
            )
            if group.spec.key.tenant == tenant:
                slots, copies = slots + count * group.spec.slots, copies + count
        is_over = slots > slots_max * share // 1000 or copies > max(1, copies_max * share // 1000)
        return slots_max > 0 and is_over

    def is_short(self, spec: Spec, location: NodeName, view: View) -> bool:
        """Return whether a limit may justify evicting a copy. This errs on the side of yes."""
        settings, line = self.settings, view.locations.get(location)
        waiting = [each.slots for puts in self.puts.values() for each in puts]
        demand = self.refused_slots + sum(waiting)
        # Drains, repairs, balancing and loads make space for the copies that they are about to add.
        background = max(group.spec.slots for group in self.view.groups.values())
        if line and any(copy.store for copy, _ in self.view.copies.values()):
            background = max(background, line.capacity // 4)
        low = min(settings.low, 850 if settings.spill else 1000)
        slots = demand + (0 if line and line.store else background)
        return (
            not all(
                each and self.has_room(each, slots, slots, low)
                for each in (line, self.view.locations.get(location))
            )
            or self.view.status.groups * 1000 >= settings.high * settings.groups_max
            or (location in self.hosts and self.hosts[location].is_flushing)
            or bool(self.forgetting and self.find_quota(spec.key.tenant)[0])
            or self.exceeds_quota(spec.key.tenant, demand + background, demand + 1, settings.high)
        )
