"""A random walk of a copy of one node, with events that its real peers and tiers rarely produce.

Each step is checked like one of the run, which the walk does not affect.
"""

from __future__ import annotations

from typing import Any, Final, cast

from pinfold.core import events, orders, requests
from pinfold.core.commands import Spec
from pinfold.core.errors import Refusal, RefusalReason
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Reason, Tier, manifest_hash
from pinfold.core.node import Node
from pinfold.core.node.machine import earliest_timer_deadline
from pinfold.core.node.state import NO_SPEC, Copy, NodeConfig, OpKind, TierRoom
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.core.runs import make_run_spec
from pinfold.verify.constants import replace_constants
from pinfold.verify.reference import require
from pinfold.verify.simulator.config import STORE, Rng
from pinfold.verify.simulator.model import GROUP_NUMBERS, SPECS
from pinfold.verify.simulator.node_probes import (
    check_capacity,
    check_exit,
    check_ignored,
    list_stale_events,
)
from pinfold.verify.simulator.probes import PROBE, explained_by, step_node
from pinfold.verify.simulator.trace import Trace

STEPS: Final = 120
PEER: Final = Peer("node/peer")
OWNERS: Final = ("process:probe", "peer:n9/1")
FAILURES: Final = (Reason.FAILED, Reason.FAILED, Reason.LOST, Reason.CORRUPT)
LIMITS: Final = {
    "local_moves_max": 1,
    "local_moves_bytes": 8_192,
    "fetch_bytes": 16,
    "fetch_tries_max": 2,
    "request_blocks_max": 2,
    "guard_stuck_ms": 100,
    "stuck_max": 2,
    "scrub_ms": 300,
    "inventory_part": 1,
    "inventory_ms": 300,
    "unreadable_limit_ms": 30,
    "jobs_max": 1,
    "writes_max": 2,
    "fetches_bytes_max": 32,
}
"""Settings that a walk from a new process may lower."""
CONSTANTS: Final = {
    "node.allocator.PAGE_SLOTS": 2,
    "node.freeing.SPEC_CHARS_MAX": 500,
    "node.registration.SPEC_CHARS_MAX": 300,
}


def _list_checksums(spec: Spec) -> tuple[int, ...]:
    return tuple(range(1, len(spec.sizes) + 1))


def _hash(spec: Spec) -> bytes:
    return manifest_hash(spec.checksum, spec.sizes, _list_checksums(spec))


class NodeWalk:
    def __init__(self, node: Node, now: int, rng: Rng) -> None:
        self.node = node.copy()
        self.now = now
        self.rng = rng
        self.taken: list[Any] = []
        self.orders: list[Any] = []
        self.is_calm = not rng.random_below(4)
        """Whether the walk only puts and reads, with few faults, so that the tiers fill up."""

    def run(self) -> None:
        kinds = [self._complete] * 7 + [self._request] * 5 + [self._order] * 3
        kinds += [self._answer_fetch, self._answer_fetch, self._tick, self._notify, self._disturb]
        kinds += self.rng.pick(([], [self._complete] * 14 + [self._put] * 4 + [self._read] * 10))
        kinds += [self._interrupt]
        if self.is_calm:
            kinds = [self._complete] * 12 + [self._read] * 6 + [self._put, self._put, self._request]
        is_new = self.is_calm or self.rng.random_below(2)
        with (
            explained_by(self.taken, Trace(GROUP_NUMBERS).describe),
            replace_constants(CONSTANTS if is_new else {}),
        ):
            if is_new:
                self._restart()
            while len(self.taken) < STEPS:
                if event := self.rng.pick(kinds)():
                    self._step(event)
            self._stop()
            self._read_parts_of_run()

    def _read_parts_of_run(self) -> None:
        """Read a run of four chunks in parts, through a relay and from a new process's file."""
        rng = self.rng
        spec = make_run_spec(SPECS[6], tuple([each.group for each in SPECS[6:10]]), bytes(64))
        stored = CopyId(0, 2**42, 0)
        local = CopyId(0, 2**42, 1)
        rooms = TierRoom(Tier.DRAM, 2 * spec.slots), TierRoom(Tier.SSD, 2 * spec.slots, slab=False)
        self.node = Node(evolve(self.node.config, tiers=rooms), "parts")
        self._step(
            events.InstanceFound(local, spec, _hash(spec), Tier.SSD, True, _list_checksums(spec))
        )
        self._step(orders.Relay(0, stored, NodeName("store"), spec, _hash(spec)))
        for _ in range(6):
            blocks = rng.mostly(rng.pick(((0,), (2,))), (1, 2, 3), (len(spec.sizes),))
            token = f"walk{len(self.taken)}"
            span = rng.mostly(0, len(spec.sizes))
            self._step(requests.Read(PROBE, token, rng.pick((stored, local)), blocks, span=span))
            if event := self._complete():
                self._step(event)

    def _stop(self) -> None:
        """Shut the node down or replace it, while its storage operations complete."""
        for key in self.node.state.quarantine:
            self._step(events.QuarantineLifted(key))
        link = self.node.state.link
        fence = orders.FencedOff(0, link.term, link.incarnation, "other")
        self._step(self.rng.pick((events.EndAsked(), events.EndAsked(), fence)))
        for _ in range(8):
            self._step(self._complete() or events.FlushRetryDue())
        self._step(self._request())
        self._step(self.rng.pick((self._order, self._tick, self._notify))())
        check_exit(self.node, self.now)
        if (request := self.node.state.eviction_request).id and not self.node.state.fenced:
            link = self.node.state.link
            seen = orders.HeartbeatSeen(
                0, link.term, link.incarnation, False, evicted=orders.SpaceGrant(*request, 0)
            )
            for event, wait_ms in (
                (seen, 0),
                (evolve(seen, evicted=orders.SpaceGrant(request.id, 0, 0)), 0),
                (events.Tick(), 5_000),
            ):
                step_node(self.node, event, self.now + wait_ms)

    def _step(self, event: Any) -> None:
        self.taken.append(event)
        before, self.node = self.node, step_node(self.node, event, self.now)
        state = self.node.state
        if state.move_retry_at > self.now and len(state.moves) < len(before.state.moves):
            check_ignored(self.node, list_stale_events(self.node), state.move_retry_at)
        if state.fenced > before.state.fenced and len(self.taken) < STEPS:
            self.node = before
            self.taken.append("the last event is undone")

    def _restart(self) -> None:
        """Continue with a new process, which finds some files."""
        config = self.node.config
        rng = self.rng
        if self.is_calm or not rng.random_below(6):  # the default settings
            rooms = TierRoom(Tier.HBM, 3), TierRoom(Tier.DRAM, 5), TierRoom(Tier.SSD, 9, slab=False)
            config = NodeConfig(
                config.name,
                config.address,
                config.directories,
                rooms[rng.mostly(1, 0) :],
                config.stores,
            )
        limits: dict[str, Any] = {k: v for k, v in LIMITS.items() if not rng.random_below(3)}
        headers = rng.mostly(0, 1)
        tiers = [each if each.slab else evolve(each, header_slots=headers) for each in config.tiers]
        if rng.random_below(2):
            tiers = [
                evolve(each, slots=6 if each.slab else rng.pick((5, 12, 12))) for each in tiers
            ]
        limits["group_slots"] = rng.mostly(3, 2)
        self.node = Node(evolve(config, tiers=tuple(tiers), **limits), "walk")
        is_kept = all(getattr(self.node.config, name) == value for name, value in limits.items())
        require(is_kept, "LIMIT-1", f"a node does not keep the settings {limits}")
        check_capacity(self.node.config, rng.pick((1, 50, 10**6)))
        for _ in range(rng.pick((0, 4, 7, 10)) if self.node.state.spares else 0):
            self._step(self._find_file())
        for key in list(self.node.state.lru.get(Tier.SSD, ()))[: rng.mostly(0, not config.tenant)]:
            copy = self.node.state.copies[key]
            self._step(events.InstanceFound(key, copy.spec, copy.manifest, Tier.DRAM))
            for op in self.node.state.ops.values():
                self._step(events.InstanceReleased(op.job, op.copy))
        self._step(events.Tick())
        for heard_ms in rng.pick(((), (5, 14, 15), (0, 1, 11))):
            self._step(orders.NameTaken(0, 1, config.name, "walk", 1, PEER, heard_ms, 10, 7))
        for _ in range(rng.mostly(0, 3)):
            self._step(self._notify())
        self._step(orders.Registered(0, 2, config.name, "walk", 5, 1_000))

    def _rarely(self, usual: Any, *faults: Any) -> Any:
        result = self.rng.mostly(usual, *faults)
        return self.rng.mostly(usual, result) if self.is_calm else result

    def _make_copy(self) -> Copy:
        """Return a copy that the node does not have."""
        spec = self.rng.pick(SPECS[:8])
        key = CopyId(0, 2**41 + len(self.taken), 0)
        return Copy(key, spec, Condition.RESERVED, (), _hash(spec))

    def _pick_copy(self) -> Copy:
        copies = [each for each in self.node.state.copies.values() if each.spec != NO_SPEC]
        copies += [
            each for each in copies if each.writer and not (each.manifest or each.failed)
        ] * 3
        return self.rng.pick([*copies, *copies, self._make_copy()])

    def _find_file(self) -> Any:
        rng = self.rng
        copy = self._make_copy()
        key = rng.mostly(copy.id, *[k for k, v in self.node.state.copies.items() if not v.store])
        key = rng.pick(
            [
                key,
                *[
                    k
                    for k, v in self.node.state.copies.items()
                    if v.spec == NO_SPEC and not v.store
                ],
            ]
        )
        checksums = rng.pick(((), _list_checksums(copy.spec)))
        is_compared = rng.pick((True, False))
        found = events.InstanceFound(
            key, copy.spec, copy.manifest, Tier.SSD, is_compared, checksums
        )
        return rng.pick((found, found, events.InstanceUnread(key, Tier.SSD, key != copy.id)))

    def _tick(self) -> Any:
        due = max(self.now, earliest_timer_deadline(self.node.state) or 0)
        self.now += self.rng.pick((1, 30, 100, 200, 500, 2_000, *[due - self.now] * 3))
        return events.Tick()

    def _order(self) -> Any:
        rng = self.rng
        state = self.node.state
        link = self.node.state.link
        new = self._make_copy()
        old = self._pick_copy()
        store = rng.mostly(STORE, NodeName("s9"))
        tier = rng.pick([Tier.DRAM, *state.slots])
        deadline_ms = rng.mostly(2_000, 0, 30)
        data = new.id, new.spec, new.manifest, CopyId(0, 1, 0)
        source = rng.pick([old, *[each for each in state.copies.values() if each.manifest]])
        manifest = rng.mostly(source.manifest or b"?", b"?")
        others = [
            orders.FreeObject(old.id if old.store else new.id, old.store or store),
            orders.Scan(
                store, rng.pick(((), (old.id,))), rng.mostly(False, True), rng.pick((0, 2))
            ),
            orders.Identify(
                (new.id, *[k for k, v in state.copies.items() if not v.store][1:]),
                rng.pick((False, True)),
            ),
        ]
        bodies = [
            *[orders.Reserve(new.id, new.spec, tier, PROBE)] * 2,
            orders.Fetch(*data, NodeName("peer"), PEER, tier, deadline_ms),
            orders.Fetch(*data, store, Peer(""), tier, deadline_ms),
            orders.Spill(new.id, source.spec, manifest, source.id, store, deadline_ms),
            orders.FreeObject(old.id, old.store) if old.store else orders.Free(old.id),
            rng.pick(others),
            *self.orders[-3:][:1],
        ]
        body: Any = rng.pick(bodies)
        if isinstance(body, orders.Free | orders.FreeObject):  # a freed copy is never ordered again
            self.orders = [each for each in self.orders if getattr(each, "copy", 0) != body.copy]
        self.orders.append(body)
        number = link.number + rng.mostly(1, 0, 2)
        return orders.Order(0, link.term, link.incarnation, number, body)

    def _request(self) -> Any:
        rng = self.rng
        copy = self._pick_copy()
        guards = self.node.state.guards
        whole = tuple(range(len(copy.spec.sizes)))
        token = f"walk{len(self.taken)}"
        blocks = rng.mostly(
            rng.pick((whole, whole, whole[:1], whole[-1:])), (), (-1,), (len(whole),)
        )
        checksums = rng.mostly(tuple([at + 1 for at in blocks]), (), (0,) * len(blocks))
        head = rng.mostly(copy.writer or PROBE, PEER), token, copy.id
        manifest = rng.mostly(_hash(copy.spec), b"?")
        is_writing = not copy.manifest
        data = rng.mostly((), (b"",) * len(blocks), (b"",) * 4)
        write = requests.Write(*head, blocks, checksums, data, rng.mostly(manifest, b""))
        read = requests.Read(*head, blocks, rng.mostly(False, True), rng.mostly(False, True))
        guard = requests.Acquire(
            *head[:2], rng.pick(OWNERS), copy.id, is_writing, rng.mostly(False, True)
        )
        end = requests.EndWrite(*head, manifest)
        hint = orders.Prefetch(0, (copy.id, self._pick_copy().id))
        usual: list[Any] = (
            [write, write, end]
            if is_writing
            else [read, read, read, hint, evolve(write, manifest=b"")]
        )
        usual += [requests.Let(each.client, token, each.guard) for each in guards.values()][:2]
        repeated = [each for each in self.taken[-3:] if isinstance(each, requests.NodeRequest)]
        return rng.mostly(
            rng.pick([*usual, guard]),
            *(write, read, end, requests.AbortWrite(*head), *repeated),
            requests.HaveRead(PROBE, ((copy.id, rng.pick((1, 2))),)),
            requests.ListCopies(PROBE, token, rng.pick((NO_COPY, copy.id)), rng.random_below(5)),
            requests.NodeStat(PROBE, token),
        )

    def _interrupt(self) -> Any:
        """Free a copy, or abort its write, while a storage operation uses it."""
        state = self.node.state
        link = self.node.state.link
        keys = [
            key
            for op in state.ops.values()
            for key, _ in op.guarded * (4 if op.kind is OpKind.VERIFY else 1)
        ]
        if not (keys := [*keys, *state.admission_queue, *list(state.surplus)[:1]]):
            return None
        copy = state.copies[self.rng.pick(keys)]
        if not self.rng.random_below(4):
            self._step(events.WriterUncertain(copy.id))
        self.orders = [each for each in self.orders if getattr(each, "copy", 0) != copy.id]
        body = orders.FreeObject(copy.id, copy.store) if copy.store else orders.Free(copy.id)
        abort = requests.AbortWrite(copy.writer or PROBE, f"walk{len(self.taken)}", copy.id)
        return self.rng.mostly(
            orders.Order(0, link.term, link.incarnation, link.number + 1, body), abort
        )

    def _put(self) -> Any:
        """Reserve a copy, and return the write of all its blocks."""
        copy = self._make_copy()
        link = self.node.state.link
        order = orders.Reserve(copy.id, copy.spec, self.node.config.tiers[0].tier, PROBE)
        self._step(orders.Order(0, link.term, link.incarnation, link.number + 1, order))
        blocks = tuple(range(len(copy.spec.sizes)))
        checksums = _list_checksums(copy.spec)
        return requests.Write(PROBE, str(copy.id), copy.id, blocks, checksums, (), copy.manifest)

    def _read(self) -> Any:
        """Return a read of one block or a prefetch, preferably of files."""
        rng = self.rng
        state = self.node.state
        if not (keys := [*state.lru.get(Tier.SSD, ()), *state.spares.get(Tier.SSD, ())]):
            return None
        key = rng.pick(keys)
        block = rng.pick((0, rng.random_below(len(state.copies[key].spec.sizes))))
        read = requests.Read(PROBE, f"walk{len(self.taken)}", key, (block,))
        lock = requests.Acquire(
            PROBE, read.token, OWNERS[0], rng.pick([*state.moves] or keys), False, True
        )
        hint = orders.Prefetch(0, tuple(keys[::-1]))
        return rng.mostly(
            read, hint, hint, events.ProcessExited(OWNERS[0]) if state.guards else lock
        )

    def _complete(self) -> Any:
        """Return the result of a running storage operation."""
        rng = self.rng
        state = self.node.state
        if not state.ops:
            return None
        op = rng.pick(list(state.ops.values()))
        if op.kind is OpKind.LIST:
            keys = tuple([CopyId(0, at, 0) for at in range(rng.random_below(7))])
            found = [
                InventoryEntry(k, Condition.VERIFIED, b"?", op.tier, 1, SPECS[0]) for k in keys
            ]
            page = rng.pick(((0, False), (2, True)))
            return events.StoreListed(op.job, op.store, keys, tuple(found[1:]), *page)
        if self._rarely(False, True):
            is_write = op.kind in (OpKind.STORE, OpKind.CLONE)
            reason = rng.pick([*FAILURES, *[Reason.NO_SPACE] * 3 * is_write])
            return events.WorkFailed(op.job, op.copy, reason, "injected")
        if op.kind is OpKind.RELAY:
            intact = _list_checksums(state.relays[op.copy].spec)
            sealed = rng.pick((intact, intact, intact[::-1], ()))
            source = rng.mostly(sealed or intact, (0,) * len(intact))
            return events.BlocksLoaded(
                op.job, op.copy, tuple([source[at] for at in op.blocks]), (), sealed
            )
        copy = state.copies[op.copy]
        manifest = self._rarely(
            (state.jobs.get(op.copy) or copy.pending_seal or copy).manifest, b"!"
        )
        checksums = copy.checksums or _list_checksums(copy.spec)
        loaded = self._rarely(tuple([checksums[at] for at in op.loaded]), (), (0,) * len(op.loaded))
        results: dict[OpKind, Any] = {
            OpKind.STORE: events.BlocksStored(op.job, op.copy),
            OpKind.VERIFY: events.InstanceVerified(op.job, op.copy, manifest),
            OpKind.LOAD: events.BlocksLoaded(
                op.job, op.copy, loaded, tuple([bytes([at]) for at in op.loaded])
            ),
            OpKind.CLONE: events.InstanceCloned(op.job, op.copy, manifest),
            OpKind.RELEASE: events.InstanceReleased(op.job, op.copy),
        }
        unrelated = [
            *[v for k, v in results.items() if k is not op.kind],
            evolve(results[op.kind], copy=NO_COPY),
            events.WorkFailed(op.job, NO_COPY, Reason.LOST),
            events.WorkFailed(0, op.copy, Reason.LOST),
        ]
        check_ignored(self.node, [rng.pick(unrelated)], self.now)
        return results[op.kind]

    def _answer_fetch(self) -> Any:
        rng = self.rng
        state = self.node.state
        if not state.fetch_tokens:
            return None
        job = state.jobs[rng.pick(list(state.fetch_tokens.values()))]
        spec = state.copies[job.copy].spec
        head = (NodeName("peer"), job.token, rng.mostly(job.source_copy, NO_COPY))
        asked = tuple([at for at in range(len(spec.sizes)) if job.requested_mask >> at & 1])
        blocks = rng.mostly(rng.pick((asked, asked[-1:])), (0,), (9,))
        checksums = rng.mostly(tuple([at + 1 for at in blocks]), (), (0,) * len(blocks))
        reason = rng.pick(("Overloaded", "NotVerified", "TierFailed", "Corrupt", "StaleCopy"))
        return rng.mostly(
            requests.Blocks(
                *head,
                blocks,
                spec.sizes,
                spec.checksum,
                checksums,
                Tier.DRAM,
                tuple([bytes([at]) for at in blocks]),
            ),
            *[requests.NodeRefused(*head, Refusal(cast(RefusalReason, reason)))] * 2,
            events.PeerUnreachable(job.source_address),
        )

    def _notify(self) -> Any:
        """Return a notice of the directory, which may be stale or for another process."""
        rng = self.rng
        node = self.node
        link = self.node.state.link
        term, incarnation = (n + rng.mostly(0, -1, 1) for n in (link.term, link.incarnation))
        head = 0, term, node.config.name, rng.mostly(node.boot, "other")
        heard = tuple(node.state.unacked_facts.values())[:2]
        notices: list[Any] = [
            orders.NameTaken(*head, incarnation + 1, PEER, rng.pick((5, 15)), 10, 7),
            orders.OtherCluster(*head, rng.mostly(link.cluster or "c", "other")),
        ]
        if link.incarnation:
            notices += [
                *[orders.Registered(*head, incarnation, 1_000)] * (1 if link.registered else 9),
                *[orders.HeartbeatSeen(0, term, incarnation, rng.mostly(False, True), heard)] * 4,
                orders.RegisterAgain(0, term, incarnation),
                orders.FencedOff(0, term, incarnation, head[3]),
            ]
        return rng.pick(notices)

    def _disturb(self) -> Any:
        rng = self.rng
        state = self.node.state
        copy = self._pick_copy()
        usual = [
            events.ProcessExited(OWNERS[0]),
            events.RegistrationWithdrawn(OWNERS[1]),
            orders.PeerGone(0, 1, NodeName("n9"), rng.mostly(1, 2)),
            events.WriterUncertain(copy.id),
            events.QuarantineLifted(rng.pick([copy.id, *state.quarantine])),
            state.spares and self._find_file(),
            events.WritabilityChanged(Tier.SSD, is_writable=bool(state.unwritable_tiers)),
        ]
        return rng.mostly(rng.pick(usual), events.EndAsked(), events.TierWithdrawn(Tier.HBM))
