"""Which calls must succeed, which refusals the others may get, and what a success must say.

Each rule yields `(reason, cause)`. A cause is true if the call must fail, `MAY` if a caller cannot
tell, and false if the reason does not apply. A refusal needs a cause, and a true cause a refusal.
"""

from __future__ import annotations

from collections.abc import Iterator
from functools import partial
from itertools import takewhile
from typing import Any, Final

from attrs import astuple, evolve

from pinfold.core import answers, commands
from pinfold.core.answers import Described, NodeLine
from pinfold.core.errors import DOOR, Refusal
from pinfold.core.ids import (
    AUTHORITATIVE,
    FREEING,
    INCOMING,
    LOCAL,
    MIGRATING_IN,
    MIGRATING_OUT,
    NO_COPY,
    REMOTE,
    REPLICA,
    RETIRING,
    WRITING,
    GroupId,
    MovePolicy,
    Reason,
    SessionId,
    shard_of_session,
)
from pinfold.core.limits import limits_of
from pinfold.core.reports import Part
from pinfold.verify.reference import runs
from pinfold.verify.reference.model import AUTOMATIC, Reference
from pinfold.verify.reference.view import View, is_selected, list_readable, require

MAY: Final = "may"
MOVING: Final = (MIGRATING_OUT, MIGRATING_IN)
PROTECTED: Final = {
    "Forbidden": "TENANT-1",
    "UnknownGroup": "TENANT-1",
    "Pinned": "USE-1",
    "Referenced": "HOLD-1",
}
"""The invariants that some refusals protect."""
Causes = Iterator[tuple[str, object]]


def _may(condition: object) -> object:
    return MAY if condition else False


def _rank_health(line: NodeLine) -> int:
    """Rank a node by its worst symptom that affects all its copies. Higher is better."""
    parts = [each.part for each in line.symptoms if not each.subject]
    return 0 if Part.DISK in parts else 1 if Part.LATENCY in parts else 2


class Call:
    """One command or query of a caller, and the model before it."""

    def __init__(
        self,
        model: Reference,
        tenant: str,
        session: SessionId,
        request: Any,
        knows_runs: bool = True,
        cut_off: tuple[str, ...] = (),
    ) -> None:
        self.cut_off = cut_off
        self.model, self.view, self.settings = model, model.view, model.settings
        self.tenant, self.session, self.request = tenant, session, request
        self.named: Any = getattr(getattr(request, "spec", request), "group", None)
        self.key = self.named
        """The group that the call acts on, which is a run if the `named` chunk is in one."""
        if self.view.runs:
            self.request = runs.widen_request(
                request, partial(runs.resolve_chunk, model), knows_runs
            )
            self.key = getattr(self.request, "group", self.named)
            if type(request) is commands.Create and knows_runs:
                self.key = runs.find_existing_group(model, request.spec.group) or self.named
        self.group = self.find(self.key)
        self.readable = list_readable(self.group)
        self.holds_left = self.settings.session_holds_max - len(model.holds.list_owned(session))

    def find(self, key: Any) -> Described | None:
        group = self.view.groups.get(key)
        return group if group and self.tenant in ("", group.spec.key.tenant) else None

    def check_refusal(self, refusal: Refusal | None) -> None:
        causes = [(reason, cause) for reason, cause in self._iter_causes() if cause]
        if refusal is None:
            for reason, cause in causes:
                message = f"{type(self.request).__name__} succeeds, but must be refused as {reason}"
                require(cause is MAY, PROTECTED.get(reason, "REFUSE-2"), message)
        else:
            allowed = [reason for reason, _ in causes]
            message = f"{type(self.request).__name__} gets {refusal}, but only {allowed} apply"
            require(refusal.reason in allowed, "REFUSE-2", message)
            if refusal.check == "run_overlap":
                digits = "".join([str(int(bool(each))) for each in self._list_existing()])
                require(refusal.holder == digits and "1" in digits, "REFUSE-2", f"not {digits}")

    def _list_existing(self) -> list[GroupId | None]:
        return [runs.find_existing_group(self.model, key) for key in self.request.spec.members]

    def _iter_causes(self) -> Causes:
        request, settings = self.request, self.settings
        if not isinstance(request, commands.Purge | commands.SessionCall):
            texts = [each for each in astuple(request, recurse=False) if isinstance(each, str)]
            yield "TooLarge", any(len(text) > settings.key_chars_max for text in texts)
        yield "TooLarge", len(getattr(request, "groups", ())) > settings.locate_groups_max
        if isinstance(request, commands.Pin | commands.PinPrefix | commands.Ref | commands.Create):
            yield "TooManyHolds", getattr(request, "pin", True) and self.holds_left <= 0
        if isinstance(request, commands.Drain | commands.DrainRuns | commands.SetLimits):
            yield "Forbidden", self.tenant
        if hasattr(request, "group") and type(request) is not commands.Await:
            yield "UnknownGroup", self.group is None
            if self.group:
                yield from self._iter_group_causes(self.group)
        match request:
            case commands.Create():
                yield from self._iter_create_causes(request)
            case commands.Unpin() | commands.Unref():
                yield from self._iter_release_causes(request)
            case commands.Drain():
                line = self.view.locations.get(request.node)
                is_known = request.node in self.model.hosts and request.on
                yield "UnknownNode", line.store if line else MAY if is_known else True
                yield "BadRequest", request.forget and (not request.on or (line and line.alive))
            case commands.Purge():
                yield "Forbidden", self.tenant not in ("", request.tenant)
                length = len(request.tenant + request.model + request.revision)
                yield "BadRequest", not request.tenant or length > settings.key_chars_max
                others = [
                    each
                    for each in self.view.status.purges
                    if astuple(each)[:3] != astuple(request)
                ]
                yield (
                    "TooManyRecords",
                    len(others) >= settings.purges_max or _may(len(others) >= 16),
                )
            case commands.SetLimits():
                yield "BadRequest", MAY  # `LimitsSet` is compared with the request
            case commands.ListGroups():
                yield "BadRequest", not 1 <= request.limit <= settings.list_max
            case commands.Await():
                yield from self._iter_wait_causes(request)
            case commands.Explain():
                is_own = self.model.holds.find_session(request.client, request.session)
                yield "Forbidden", self.tenant and request.session and not is_own
            case commands.KeepAlive() | commands.CloseSession() if shard_of_session(
                request.session
            ):
                yield "WrongShard", True
            case commands.KeepAlive():
                yield (
                    "SessionEnded",
                    not self.model.holds.find_session(request.client, request.session),
                )
            case commands.OpenSession():
                yield from self._iter_open_causes(request)

    def _iter_open_causes(self, request: commands.OpenSession) -> Causes:
        settings, sessions = self.settings, self.model.holds.sessions.values()
        own = [each.token for each in sessions if each.client == request.client]
        if request.token not in own:
            lease = (
                settings.session_lease_ms_min <= request.lease_ms <= settings.session_lease_ms_max
            )
            name = f"{self.tenant}/{request.name}" if self.tenant else request.name
            is_long = max(len(request.token), len(name)) > settings.name_chars_max
            yield "BadRequest", not lease or not request.token or is_long
            replaces = not request.join and any(each.owner == name for each in sessions)
            yield "Overloaded", len(own) >= settings.client_sessions_max
            yield "Overloaded", len(sessions) >= settings.sessions_max and not replaces

    def _iter_wait_causes(self, request: commands.Await) -> Causes:
        wants = "readable", "settled", "gone", "drained", "purged", "loaded"
        yield "BadRequest", request.want not in wants
        yield "BadRequest", _may(request.want == "purged" and not self._is_pending(request.node))
        line = self.view.locations.get(request.node)
        yield "UnknownNode", request.want == "drained" and (line.store if line else MAY)
        yield "Overloaded", _may(self.settings.waiters_max < 1_000)

    def _is_pending(self, name: str) -> bool:
        return name in self.model.purges and self.model.purges[name].reached is None

    def _iter_release_causes(self, request: Any) -> Causes:
        holds, first, parts = self.model.holds, request.hold, getattr(request, "parts", 1)
        named = list(holds.list_named(self.session, request).values())
        siblings = [hold for key, hold in holds.holds.items() if key[:2] == first[:2]]
        granted = [hold.granted for hold in siblings if first.ordinal in hold.granted]
        if shard_of_session(first.session) != shard_of_session(self.session):
            yield "WrongShard", True
            return
        if not named or not granted:
            taker, caller = holds.sessions.get(first.session), holds.sessions.get(self.session)
            was_own = taker and caller and taker.owner == caller.owner
            was_own = was_own and taker and 1 <= first.sequence <= taker.applied
            yield "AlreadyDone", was_own or _may(siblings or first[:2] in self.model.puts)
            yield "UnknownHold", not was_own or _may(siblings)
            yield "BadRequest", _may(siblings)
            return
        live = [hold for hold in named if not hold.unaware]
        is_ref = type(request) is commands.Unref
        yield "BadRequest", parts < 1 or any((hold.copy == NO_COPY) != is_ref for hold in live)
        is_beyond = first.ordinal + parts > granted[0].stop
        yield "BadRequest", is_beyond and (live or MAY)
        if not live:
            is_news = any(self.session in hold.unaware for hold in named)
            yield "HoldLost", parts == 1 and is_news
            yield "AlreadyDone", (parts == 1 and not is_news) or _may(parts > 1)

    def _iter_create_causes(self, request: commands.Create) -> Causes:
        model, settings, spec, group = self.model, self.settings, request.spec, self.group
        key, count, limit = spec.key, len(spec.sizes), settings.key_chars_max
        names = key.tenant + key.model + key.model_revision + key.prefix + spec.request
        details = key.root + spec.sequence + spec.checksum + key.layout.dtype + key.layout.order
        yield "TooLarge", not 1 <= count <= settings.group_blocks_max or max(spec.sizes) > 2**26
        yield "TooLarge", max(len(names), len(details) + len(key.layout.shape)) > limit
        yield (
            "TooLarge",
            sum(map(len, spec.block_ids)) > max(limit, settings.name_chars_max * count),
        )
        yield (
            "BadRequest",
            count != key.blocks * len(spec.chunks) or len(spec.block_ids) not in (0, count),
        )
        yield "BadRequest", min(spec.sizes, default=1) < 1 or not runs.has_right_ids(request)
        if spec.members:
            is_head = request.head_of is not None
            yield "Unreadable", is_head and not runs.is_head_of_staying_run(model, request)
            overlaps = not is_head and {*self._list_existing()} - {None, spec.group}
            yield "SplitRun", bool(overlaps) or model.is_draining_runs or MAY
        yield "Forbidden", self.tenant not in ("", key.tenant)
        for purge in model.purges.values():
            if purge.reached is None and is_selected(spec, purge):
                yield "Leaving", not purge.has_begun or MAY
        line = self.view.locations.get(request.node)
        yield "UnknownNode", request.node and (line.store if line else MAY)
        if group:
            stored = group.spec.key, group.spec.sizes, group.spec.checksum
            if self.key != spec.group:
                stored = key, stored[1][: key.blocks], stored[2]
            yield "LayoutMismatch", stored != (key, spec.sizes, spec.checksum)
            yield "Leaving", group.leaving and group.state is not WRITING
        else:
            yield "TooManyRecords", self.view.status.groups >= settings.groups_max
            yield (
                "TooLarge",
                _may(model.followers.intersection(spec.chunks)),
            )  # a prompt that outgrows the cache
        if self.starts_write():
            nodes = [each for each in self.view.status.nodes if not each.store]
            nodes = [each for each in nodes if model.fits(each, spec.slots)]
            yield "TooLarge", _may(not nodes)
            if not (nodes or model.forgetting) and model.hosts.keys() & self.view.locations:
                yield "TooLarge", True  # and not a refusal that invites a retry
                return
            roomy = [
                self._is_closed(each)
                for each in nodes
                if model.has_room(each, spec.slots) and model.can_store(each.node, spec)
            ]
            yield "NoSpace", all(each is True for each in roomy) or _may(all(roomy))
            is_paced = limits_of(model.limits, key.tenant).write_bytes_per_s
            yield "RateLimited" if request.wait else "NoSpace", _may(is_paced)
            yield from self._iter_quota_causes(spec, True)

    def starts_write(self) -> bool:
        """Return whether a put has no data to find, and no write or move to wait for."""
        group = self.group
        if not group or not self.view.is_live(group.spec.group):
            return True
        has_owner = any(copy.role is AUTHORITATIVE for copy in group.copies)
        return group.state in (LOCAL, MIGRATING_OUT) and has_owner and not self.readable

    def _iter_quota_causes(self, spec: commands.Spec, is_certain: bool) -> Causes:
        slots, _ = self.model.find_quota(spec.key.tenant)
        yield (
            "TooLarge",
            0 < slots * self.settings.high < spec.slots * 1_000 and (is_certain or MAY),
        )
        # Usage is recounted in the background after a change of limits.
        is_certain &= not self.model.limits
        is_over = self.model.exceeds_quota(spec.key.tenant, spec.slots)
        yield "NoSpace", _may(slots and self.model.forgetting) or (is_over and (is_certain or MAY))

    def _is_closed(self, line: NodeLine) -> object:
        """Return whether a node gets no new copies. A degraded one does if too few are better."""
        if not line.alive or line.draining or not line.symptoms:
            return not line.alive or line.draining or not line.ready
        others = [
            each
            for each in self.view.status.nodes
            if each.alive and not (each.store or each.draining)
        ]
        ranks = [_rank_health(each) for each in others]
        if any(not each.ready for each in others):
            return MAY  # the status does not show why a node is not ready
        better = sum(rank > _rank_health(line) for rank in ranks)
        return better > 0 and 2 * better >= len(ranks)

    def _iter_group_causes(self, group: Described) -> Causes:
        request, is_moving = self.request, group.state in MOVING
        is_live, is_written = self.view.is_live(group.spec.group), group.state is not WRITING
        groups = (
            self.view.list_containing(self.named) if type(request) is commands.Evict else [group]
        )
        holds = [hold for each in groups for hold in self.model.holds.list_live(each.spec.group)]
        readable = [copy.copy for each in groups for copy in list_readable(each)]
        pinned = [hold.copy for hold in holds if hold.copy in readable]
        refs = [hold for hold in holds if hold.copy == NO_COPY]
        is_stale = getattr(request, "expected_epoch", 0) not in (0, group.epoch)
        match request:
            case commands.Describe():
                return
            case commands.Evict():
                yield "AlreadyEvicting", not is_live
                yield "StaleEpoch", is_stale and is_written
                for reason, cause in (
                    ("NotSealed", not is_written),
                    ("Pinned", pinned),
                    ("Referenced", refs),
                ):
                    yield reason, not request.wait and cause
                return
            case commands.CancelMove():
                yield "StaleMove", not is_moving or group.move != request.move
                yield "Unreadable", is_moving and group.move_source == NO_COPY
                return
        yield "NotSealed", not is_written
        yield "Unreadable", not is_live
        if type(request) is commands.DropReplica:
            replicas = [copy.copy for copy in group.copies if copy.role is REPLICA]
            yield "StaleCopy", request.copy not in replicas
            yield "LastReadable", refs and all(c.copy == request.copy for c in self.readable)
        elif isinstance(request, commands.Pin | commands.Ref):
            yield "Leaving", group.leaving
            yield "Unreadable", not self.readable
        if type(request) is commands.Pin:
            yield "Unreadable", not any(map(self.model.can_load, self.readable))
            yield "StaleCopy", request.copy not in (NO_COPY, *[c.copy for c in self.readable])
            yield "Recompute", is_moving and request.policy is MovePolicy.RECOMPUTE
            waits = request.policy in (MovePolicy.WAIT, MovePolicy.TARGET)
            yield "MoveInProgress", is_moving and waits
        elif type(request) is commands.Move:
            yield "MoveInProgress", is_moving
            yield "StaleEpoch", is_stale
            yield "Pinned", pinned and not request.allow_pinned
            yield "MoveTooSoon", _may(self.settings.backoff_ms)
            yield "BadRequest", group.state is REMOTE and _may(self._is_store(request.target))
            if any(copy.pins for copy in group.copies):
                yield from self._iter_quota_causes(group.spec, False)
            yield from self._iter_transfer_causes(group, request.target)
        elif type(request) is commands.Replicate and not self.needs_no_replica():
            yield "BadRequest", self._is_store(request.target)
            yield from self._iter_quota_causes(group.spec, True)
            yield from self._iter_transfer_causes(group, request.target)
            slots, _ = self.model.find_quota(group.spec.key.tenant)
            needed = request.copies * group.spec.slots * 1_000
            yield "TooLarge", self.readable and 0 < slots * self.settings.high < needed
            others = [
                line
                for line in self.view.status.nodes
                if not line.store and self.model.fits(line, group.spec.slots)
                if all(copy.node != line.node for copy in self.readable)
                if self.model.can_fetch(line, group)
            ]
            closed = [self._is_closed(line) or _may(line.symptoms) for line in others]
            missing = request.copies - len(self.readable) if self.readable else 0
            is_short = sum(each is not True for each in closed) < missing
            yield "NodeNotReady", is_short or _may(closed.count(False) < missing)

    def _is_store(self, name: Any) -> bool:
        return name in self.view.locations and self.view.locations[name].store

    def has_enough_copies(self) -> bool:
        lasting = [c for c in self.readable if (c.copy.purpose, c.role) != (AUTOMATIC, REPLICA)]
        return bool(self.readable) and len(lasting) >= self.request.copies != 0

    def needs_no_replica(self) -> bool:
        """Return whether a put's copies exist, or the next one is being made."""
        is_coming = self.group and any(copy.role is INCOMING for copy in self.group.copies)
        return self.has_enough_copies() or bool(self.request.copies and self.readable and is_coming)

    def _iter_transfer_causes(self, group: Described, target: Any) -> Causes:
        """Yield the causes that keep a copy from `target`, or from any node if it is ""."""
        slots, is_move = group.spec.slots, type(self.request) is commands.Move
        for reason in "RateLimited", "NoSpace":
            yield (
                reason,
                _may(limits_of(self.model.limits, group.spec.key.tenant).write_bytes_per_s),
            )
        yield "Leaving", group.leaving
        yield "Unreadable", all(copy.role is not AUTHORITATIVE for copy in self.readable)
        line = self.view.locations.get(target)
        if not target and not is_move:
            spare = self.model.find_spare_node(group, self.view)
            is_bare = all(copy.role is AUTHORITATIVE for copy in group.copies)
            for reason in "NodeNotReady", "NoSpace", "AlreadyThere":
                yield reason, _may(not (spare and is_bare))
            extra = [c for c in group.copies if c.role in (INCOMING, REPLICA) and not c.store]
            lines = [self.view.locations.get(c.node) for c in extra if not c.absent]
            yield "TooLarge", _may(any(e and not self.model.fits(e, slots) for e in lines))
            if not (self.request.copies or any(each.symptoms for each in self.view.status.nodes)):
                yield "AlreadyThere", any(e and self.model.can_fetch(e, group) for e in lines)
            # The least full node by capacity may still lack space.
            yield "NoSpace", _may(not self.request.copies)
        elif line is None:
            yield "UnknownNode", target
            yield "NodeNotReady", not target or MAY
        else:
            there = [c for c in group.copies if c.node == target and c.role is not FREEING]
            takes_over = [c for c in there if is_move and c.role >= REPLICA and not c.absent]
            yield "NodeNotReady", not line.store and self._is_closed(line)
            yield "NodeNotReady", not self.model.can_store(target, group.spec)
            yield "TooLarge", not line.store and not self.model.fits(line, slots)
            is_there = any(c.role is not RETIRING and c not in takes_over for c in there)
            yield "AlreadyThere", (is_there and not takes_over) or _may(there)
            is_full = not self.model.has_room(line, slots)
            yield "NoSpace", is_full and (MAY if takes_over else True)
            ends = [target, *[copy.node for copy in group.copies if copy.role is AUTHORITATIVE]]
            stores = [name for name in ends if self._is_store(name)]
            hosts = [self.model.hosts[name] for name in ends if name in self.model.hosts]
            is_cut_off = any(name not in host.stores for name in stores for host in hosts)
            yield "UnknownNode", is_cut_off and (MAY if takes_over else True)

    def _find_cycle(self) -> list[GroupId]:
        """Return a put's ancestors if they lead back to it, within the length of a lookup."""
        spec, path = self.request.spec, list[GroupId]()
        parent = spec.parent
        while parent and parent not in spec.chunks and len(path) < self.settings.locate_groups_max:
            path.append(runs.resolve_chunk(self.model, parent))
            if path[-1] not in self.view.groups:
                return []
            parent = self.view.groups[path[-1]].spec.parent
        return [*path, spec.group] if parent in spec.chunks else []

    def list_usable(self) -> list[GroupId]:
        """Return the groups that a lookup or prefix pin must find (PREFIX-1)."""
        pins, keys = type(self.request) is commands.PinPrefix, self.request.groups

        def is_usable(key: GroupId) -> bool:
            group = self.find(key)
            copies = list(filter(self.model.can_load, list_readable(group)))
            nodes = {copy.node for copy in copies if not copy.store}
            if nodes and nodes <= set(self.cut_off) and not getattr(self.request, "for_read", 0):
                return False
            return bool(copies) and not (pins and group and group.leaving)

        usable = list(
            takewhile(is_usable, keys) if self.request.prefix else filter(is_usable, keys)
        )
        return usable[: self.holds_left] if pins else usable

    def check_success(self, answer: Any, view: View) -> None:
        """Check the fields of a successful response against the `view` after it."""
        request, old = self.request, self.group
        new = view.groups.get(getattr(getattr(answer, "spec", answer), "group", GroupId(b"")))
        routes = getattr(answer, "routes", [answer.route] if hasattr(answer, "route") else [])
        for route in routes:
            _check_route(self.model, route, view)
        found = [route.group for route in routes]
        if hasattr(answer, "routes"):
            usable = self.list_usable()
            require(found == usable, "PREFIX-1", f"{len(found)} are found, {len(usable)} usable")
        if hasattr(answer, "group") and not isinstance(answer, answers.Released | answers.Awaited):
            require(new and new.spec.group == self.key, "ANSWER-1", "group")
        is_right: object = getattr(answer, "epoch", 0) in (0, new and new.epoch)
        copy, _ = view.copies.get(
            getattr(answer, "copy", getattr(answer, "move", NO_COPY)), (None, 0)
        )
        if type(self.request) is commands.Create:
            kind = "Exists" if self.readable else "Created" if self.starts_write() else "Joined"
            require(type(answer).__name__ == kind, "ANSWER-1", f"a put is not answered as {kind}")
            is_right = is_right and request.pin == bool(getattr(answer, "hold", request.pin))
        match answer:
            case answers.Created() if new and copy:
                cycle = self._find_cycle()
                is_cut = cycle and (not new.spec.parent or all(map(view.is_live, cycle)))
                spec = evolve(request.spec, parent=None) if is_cut else request.spec
                where = copy.node, view.locations[copy.node].address, new.move, new.spec
                is_right = is_right and where == (answer.node, answer.address, answer.copy, spec)
                wish = self.view.locations.get(request.node)
                if (
                    wish
                    and not self._is_closed(wish)
                    and request.node not in (request.avoid, *request.unreachable, *self.cut_off)
                ):
                    fits = self.model.fits(wish, spec.slots) and self.model.has_room(
                        wish, spec.slots
                    )
                    is_right = is_right and (answer.node == request.node or not fits)
            case answers.Joined():
                is_right = is_right and old and answer.copy == old.move
            case answers.Pinned():
                is_right = request.copy in (NO_COPY, answer.route.copy)
                cancels = request.policy is MovePolicy.CANCEL and any(
                    c.role is AUTHORITATIVE for c in self.readable
                )
                is_right = (
                    is_right and old and new and new.move == (NO_COPY if cancels else old.move)
                )
            case answers.MoveAccepted():
                role = AUTHORITATIVE if answer.done else INCOMING
                is_right = is_right and copy and (copy.node, copy.role) == (request.target, role)
            case answers.MoveCancelled():
                is_right = is_right and answer.move == request.move and new and new.move == NO_COPY
            case answers.ReplicaAccepted():
                require(answer.enough == self.has_enough_copies(), "REPL-3", f"{answer} is wrong")
                is_right = copy and (
                    copy in self.readable if answer.enough else copy.role is INCOMING
                )
                is_right = (
                    is_right
                    and copy
                    and (self.needs_no_replica() or request.target in ("", copy.node))
                )
            case answers.ReplicaDropped():
                is_right = answer.copy == request.copy and copy and copy.role is RETIRING
            case answers.EvictAccepted():
                is_right = old and new and answer.epoch == (old if new.leaving else new).epoch
            case answers.DrainAccepted() if type(request) is commands.Drain:
                is_right = (answer.node, answer.copies) == (
                    request.node,
                    len([*view.iter_copies_at(request.node)]),
                )
            case answers.Awaited(outcome="purged"):
                require(not self._is_pending(request.node), "WAIT-1", "a purge is not complete")
            case answers.Located():
                missing = [key for key in request.groups if key not in found][
                    : 1 if request.prefix else None
                ]
                shown = [(key, self.find(key)) for key in missing]
                is_right = answer.missing == tuple(
                    answers.Missing(
                        key, *((each.state, each.reason) if each else (-1, Reason.NONE))
                    )
                    for key, each in shown
                )
            case answers.PrefixPinned() if not request.prefix:
                is_right = sorted([*found, *[key for key, _ in answer.others]]) == sorted(
                    request.groups
                )
        require(is_right, "ANSWER-1", f"{request} gets the wrong response {answer}")


def _check_route(model: Reference, route: answers.Route, view: View) -> None:
    group = view.groups.get(route.group)
    readable = {(copy.copy, copy.node, copy.tier) for copy in list_readable(group)}
    copies: list[Any] = [route, *route.replicas]
    named = [(each.copy, each.node, each.tier) for each in copies]
    require(
        group
        and len(readable & {*named}) == len(named)
        and all((view.locations.get(each.node) or each).address == each.address for each in copies)
        and (route.manifest, route.epoch) == (model.entries[route.group].content, group.epoch)
        and (route.blocks, route.size_bytes) == (len(group.spec.sizes), group.spec.size_bytes)
        and (route.moving, route.loadable) == (group.state in MOVING, not route.address),
        "ROUTE-2",
        f"{route} is out of date when it is given",
    )


def check_admission(
    model: Reference, command: commands.Command, response: answers.Answered | None, now: int
) -> None:
    """ONCE-1: check that a command is applied, queued or refused as its sequence number demands."""
    session = model.holds.find_session(command.client, command.session)
    answer = response and response.answer
    reason = answer.refusal.reason if type(answer) is answers.Refused else ""
    model.holds.renew(command.client, command.session, now)
    if session and command.sequence <= session.applied:
        return
    items = getattr(command.body, "items", [command.body])
    puts = tuple([each.spec for each in items if type(each) is commands.Create and each.wait])
    is_behind = any(number == command.session for number, _ in model.puts)
    if session is None:
        is_right = reason == "SessionEnded"
    elif command.sequence >= command.low + model.settings.window:
        is_right = reason == "WindowFull"
    elif command.sequence > session.applied + 1:
        is_right = response is None if is_behind else reason == "Early"
    else:
        is_right = reason not in (*DOOR, "SessionEnded") if response else bool(puts or is_behind)
    require(is_right, "ONCE-1", f"command {command.sequence} of {session} gets {answer}")
    if session and (puts or not response):
        model.puts.setdefault((command.session, command.sequence), puts)


def check_explanation(
    model: Reference, tenant: str, query: commands.Explain, answer: answers.Explained
) -> None:
    """Check a dry run's verdict, and that its first failed precondition has a cause."""
    if not query.session or query.session in model.holds.sessions:
        call = Call(model, tenant, query.session, query.body)
        call.check_refusal(answer.refusal)
        failed = [line.rpartition("no -> ")[2] for line in answer.steps if "no -> " in line]
        for reason in failed[:1] if not answer.refusal or answer.refusal.row else ():
            if reason not in ("Exists", "Joined") and answer.refusal:
                call.check_refusal(Refusal(reason.replace("StaleReport", "StaleMove")))


def check_call(
    model: Reference,
    tenant: str,
    session: SessionId,
    request: Any,
    answer: Any,
    view: View,
    knows_runs: bool = True,
    cut_off: tuple[str, ...] = (),
) -> None:
    """Check the response to one command or query, and advance the model to the `view` after it."""
    call, refusal = (
        Call(model, tenant, session, request, knows_runs, cut_off),
        getattr(answer, "refusal", None),
    )
    if type(request) is commands.Explain and hasattr(answer, "steps"):
        check_explanation(model, tenant, request, answer)
        refusal = None
    call.check_refusal(refusal)
    if isinstance(request, commands.Locate | commands.PinPrefix) and request.chain:
        model.followers.update(request.groups[1:])
    runs.record_evictions(model, request, answer, view)
    answer, request = runs.widen_answer(answer, request, call.request, view.groups), call.request
    if refusal is None:
        call.check_success(answer, view)
    model.holds.record(tenant, session, request, answer, view)
    model.record(request, answer)
    model.compare(view, request)
    if type(answer) in (answers.Created, answers.Referred):
        model.touch([answer.group])
    elif getattr(request, "touch", getattr(request, "pin", True)):
        routes = getattr(answer, "routes", [answer.route] if hasattr(answer, "route") else [])
        model.touch([route.group for route in routes])
