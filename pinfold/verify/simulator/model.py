"""The reference model of a simulated run: each group's valid contents and each client's holds.

A `Run` is one cluster with its callers. Every client response is checked against the model on
arrival. `quiescence.py` ends a run and makes the final checks.
"""

from __future__ import annotations

import zlib
from collections import deque
from collections.abc import Callable
from concurrent.futures import Future
from typing import Any

from attrs import define, frozen

from pinfold.core import answers, commands, requests
from pinfold.core.client.calls import (
    Ask,
    BeginGroup,
    ClusterReplaced,
    Do,
    Done,
    Failed,
    GetGroup,
    GotGroup,
    PutDone,
    PutGroup,
    ReadRoute,
    WriteBlocks,
)
from pinfold.core.client.get import needs_pin
from pinfold.core.client.routes import is_copy_current
from pinfold.core.directory.state import DirectoryState
from pinfold.core.events import ProcessExited
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    GroupId,
    HoldId,
    HoldKind,
    Key,
    Layout,
    NodeName,
    Peer,
    Role,
    SessionId,
    State,
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.reports import Condition
from pinfold.verify.history import HistoryVerdict
from pinfold.verify.history.check import check_history
from pinfold.verify.simulator.checks import make_violation
from pinfold.verify.simulator.config import SIBLING_CLIENTS, STORE, ClusterShape
from pinfold.verify.simulator.process import BorrowedBuffer, mark_buffers_reusable_by_caller
from pinfold.verify.simulator.trace import Trace
from pinfold.verify.simulator.world import World

BLOCK_BYTES = 16
GROUPS = 6
CLIENTS = ("client/a", "client/b")
UNUSED_TENANT = "unused"
ENGINE = Peer("client/engine")
"""A simulated engine, which accesses node memory directly under guards."""
BURST_CLIENT = Peer("client/crowd")
"""The address from which the `burst` fault floods the directory. It ignores all responses."""
DATA_OPS = GetGroup | PutGroup | ReadRoute
INTERNAL_REFUSALS = frozenset(
    {"BadRequest", "Early", "Fenced", "Incomplete", "SequenceConflict", "StaleReport", "WindowFull"}
)
"""Protocol-level refusals that the client must never pass to the caller of a get, put or read."""


def make_group_spec(number: int) -> commands.Spec:
    """Build the spec of a group.

    The first `GROUPS` have one to three blocks, in chains of three. The others have one block, in
    chains of six with various tenants, models and revisions.
    """
    length, count = (3, 1 + number % 3) if number < GROUPS else (6, 1)
    chain, root = number // 6, f"g{number - number % length}"
    owner = "tu"[chain % 2], ("m", "m2")[chain // 3], ("1", "2#a")[chain // 2 % 2]
    key = Key(*owner, Layout(), f"g{number}", count, root=root)
    parent = make_group_spec(number - 1).group if number % length else None
    blocks = tuple(f"g{number}.{block}" for block in range(key.blocks))
    return commands.Spec(
        group_id(key),
        key,
        (BLOCK_BYTES,) * key.blocks,
        blocks,
        f"r{number % 2}",
        parent=parent,
        recompute_cost=number,
    )


SPECS = tuple(make_group_spec(number) for number in range(30))
GROUP_NUMBERS = {spec.group: number for number, spec in enumerate(SPECS)}


def make_group_blocks(number: int, version: int) -> tuple[bytes, ...]:
    """Return the blocks of group `number` as written by the put with the given `version`.

    Each put of a group writes different data, so the result of a read identifies its put.
    """
    return tuple(
        f"{number}/{version}/{block}".encode().ljust(BLOCK_BYTES, b".")
        for block in range(SPECS[number].key.blocks)
    )


def compute_checksums(data: tuple[bytes, ...]) -> tuple[int, ...]:
    return tuple(zlib.crc32(buffer) for buffer in data)


def compute_manifest(number: int, version: int) -> bytes:
    return manifest_hash(
        "crc32", SPECS[number].sizes, compute_checksums(make_group_blocks(number, version))
    )


def _list_released_holds(body: Any) -> list[HoldId]:
    if not isinstance(body, commands.Unpin | commands.Unref):
        return []
    session, sequence, first = body.hold
    return [HoldId(session, sequence, first + part) for part in range(getattr(body, "parts", 1))]


@frozen
class PendingCall:
    """A client call that has no response yet.

    `oldest_seal` is the index in `Run.sealed` of the oldest content of the group that the call may
    read. `seen` is the newest (term, revision) that the client had seen when the call began.
    """

    client: str
    incarnation: int
    op: Any
    started_ms: int
    timeout_ms: int
    oldest_seal: int
    seen: tuple[int, int]


@define
class GrantedHold:
    """A hold that a caller was granted and must release.

    `route` locates the pinned copy, and is None for a ref.
    """

    hold: HoldId
    kind: HoldKind
    group: GroupId
    request: str
    copy: CopyId = NO_COPY
    route: answers.Route | None = None
    releasing: bool = False

    def make_release(self) -> commands.Unpin | commands.Unref:
        return (commands.Unpin if self.kind is HoldKind.PIN else commands.Unref)(self.hold)


@frozen
class EngineGuard:
    """A guard that the engine holds, and the data that must not change until its release."""

    address: str
    boot: str
    grant: requests.Guarded
    data: dict[Any, bytes]


class Run:
    """One simulated cluster, its callers, and the model that checks their responses."""

    def __init__(self, shape: ClusterShape, trace_tail: int | None = 400) -> None:
        self.scale_ms = shape.scale_duration_ms
        self.calls = self.versions = self.tokens = 0
        self.pending: dict[int, PendingCall] = {}
        self.futures: dict[int, Future[Done]] = {}
        self.callbacks: dict[int, Callable[[Any], object]] = {}
        """Functions that receive the outcomes of calls, by call number."""
        self.answers: dict[str, int] = {}
        self.held: dict[str, dict[HoldId, GrantedHold]] = {
            client: {} for client in (*CLIENTS, *SIBLING_CLIENTS)
        }
        self.released: dict[HoldId, None] = {}
        self.moves: dict[str, dict[GroupId, CopyId]] = {client: {} for client in self.held}
        self.first_copies: dict[GroupId, CopyId] = {}
        """The ID of the copy that each group's first put created. These IDs soon become stale."""
        self.purges: dict[str, tuple[commands.Purge, int]] = {}
        """Each purge and the revision at which the directory last accepted it, by its name."""
        self.newest_seen_seal: dict[tuple[str, int, GroupId], int] = {}
        """The newest content that a client has written or read, as a value of `World.written_at`.

        The key is (client, the client's start count, group).
        """
        self.seen: dict[str, tuple[int, int]] = dict.fromkeys(self.held, (0, 0))
        self.sealed: dict[GroupId, list[bytes]] = {spec.group: [] for spec in SPECS}
        """Each group's manifests, in the order in which they became readable."""
        self.version_of: dict[bytes, int] = {}
        self.evicted_seals: dict[GroupId, int] = dict.fromkeys(self.sealed, 0)
        """For each group, how many entries of `sealed` (its successive contents) have been evicted.

        A call that starts after the eviction must not read those contents.
        """
        self.seals_before_restore: dict[GroupId, int] = {}
        """How many successive contents (`sealed`) each group had when the metadata was lost.

        After the restore, any of those contents may be the current one.
        """
        self.owners: dict[tuple[GroupId, int], Any] = {}
        self.uncommitted: deque[tuple[int, tuple[GroupId, int, bytes, int, Any]]] = deque()
        """The group record changes that the directory has not committed yet, in revision order.

        Each is (revision, (group, creation revision, manifest, epoch, owner)).
        """
        self.creations: dict[GroupId, tuple[int, bytes]] = {}
        self.guards: dict[tuple[str, str, int], EngineGuard] = {}
        self.released_guards: dict[tuple[str, str, int], None] = {}
        """Guards that the engine has released. A delayed duplicate grant must not revive them."""
        self.directory: Any = None
        self.revision = -1
        self.faults: dict[str, int] = {}
        """How often each fault had occurred when fault injection stopped."""
        self.verdict: HistoryVerdict | None = None
        """The history checker's verdict, or None until the history is checked."""
        self.world = World(shape, self.on_reply, Trace((spec.group for spec in SPECS), trace_tail))
        self.count = self.world.counts.increment
        self.world.on_blank_start = self.on_metadata_restored
        self.world.on_durable = self._record_durable_changes
        self.world.on_message[ENGINE] = self.snapshot_data_of_granted_guard
        self.engine = self.world.wire.port(ENGINE)
        self.world.on_message[BURST_CLIENT] = lambda _: None
        self.burst_port = self.world.wire.port(BURST_CLIENT)
        self.sibling_sessions: list[SessionId] = []
        """The sessions of exited `SIBLING_CLIENTS`.

        `client/b` inherits their holds, because it has the same session name.
        """
        self.world.checks += [self.track_group_changes, self.check_data_in_use_is_unchanged]

    @property
    def directory_state(self) -> DirectoryState:
        assert self.world.directory is not None
        return self.world.directory.state

    def start(self) -> None:
        """Start all processes. Most nodes have registered by the time the clients start."""
        self.world.start()
        self.world.advance(50)
        for client in CLIENTS:
            self.world.start_client(client)

    def replace_cluster(self) -> None:
        """Start an empty cluster and a new model. Only the running clients keep their state."""
        old, versions = self.world, self.versions
        self.check_history()
        clients = [process for process in old.clients() if process.address in CLIENTS]
        for process in clients:
            process.loop.driver.handle(ClusterReplaced(), process.now_ms())
        held, answers = self.held, self.answers
        Run.__init__(self, old.shape)
        self.versions, self.answers, world = versions, answers, self.world
        world.now, world.steps, world.trace, world.boots = old.now, old.steps, old.trace, old.boots
        world.counts.by_name = old.counts.by_name
        world.settle()
        self.start()
        for process in clients:
            successor = world.members[process.address]
            successor.clock, successor.machine.state = process.clock, process.machine.state
            for hold, each in held[process.address].items():
                if hold in process.machine.state.lost_holds:
                    self.held[process.address][hold] = evolve(each, route=None, releasing=True)

    def check_history(self) -> None:
        """Check the clients' history against the rules of `pinfold.verify.history`."""
        verdict = self.verdict = check_history(self.world.recorder.history(complete=True))
        if verdict.status == "violated":
            raise make_violation(verdict.violations[0].rule, "\n".join(verdict.format_lines()))

    def submit_call(
        self, client: str, op: Any, timeout_ms: int, then: Callable[[Any], object] = id
    ) -> int:
        """Submit a call, and return its number, or 0 if the client is down.

        `then` receives the outcome.
        """
        if client not in self.world.members:
            return 0
        self.calls += 1
        self.callbacks[self.calls] = then
        body = getattr(op, "body", None)
        for item in getattr(body, "items", [body]):
            for held in self.held[client].values():
                held.releasing |= held.hold in _list_released_holds(item)
        group: Any = getattr(op, "group", None) or getattr(getattr(op, "spec", None), "group", None)
        seals = len(self.sealed.get(group, ()))
        floor = (
            max(seals - 1, self.evicted_seals[group])
            if seals > self.seals_before_restore.get(group, 0)
            else 0
        )
        if (
            isinstance(op, GetGroup)
            and not needs_pin(op)
            and group in self.world.members[client].machine.state.routes
        ):
            floor = 0  # a read through a cached route may return older content
        incarnation = self.world.boots[client]
        self._check_shared_memory_reads_not_stale(client, incarnation)
        self.pending[self.calls] = PendingCall(
            client, incarnation, op, self.world.now, timeout_ms, floor, self.seen[client]
        )
        number = self.calls
        future = self.futures[number] = self.world.call(client, number, op, timeout_ms)
        if isinstance(op, PutGroup):
            future.add_done_callback(lambda _: mark_buffers_reusable_by_caller(op.data))
        return number

    def _check_shared_memory_reads_not_stale(self, client: str, incarnation: int) -> None:
        """Check that a shared-memory read could not return older content than the client has seen.

        A client may read the memory of a node on its own host without asking the directory.
        """
        state = self.world.members[client].machine.state
        if self.world.members[client].machine.config.routes_max < len(SPECS):
            return  # the client may have forgotten what it has seen
        for copy_id, copy in [
            entry
            for process in self.world.nodes()
            for entry in process.machine.state.copies.items()
        ]:
            group = copy.spec.group
            if (
                copy.condition is not Condition.VERIFIED
                or group not in self.sealed
                or not is_copy_current(state, group, copy_id)
            ):
                continue
            newest_seen = self.newest_seen_seal.get((client, incarnation, group), 0)
            written_at = self.world.written_at.get(copy.manifest, newest_seen)
            # A repeated put has the manifest of older content until the directory commits it.
            if max(written_at, copy_id.revision if copy.writer else 0) < newest_seen:
                raise make_violation(
                    "LIN-1",
                    f"{client} may read {copy_id} of g{GROUP_NUMBERS[group]}, and has seen a newer "
                    "content",
                )

    def _find_last_manifest_index(self, group: GroupId, sealed: bytes) -> int:
        """Return a manifest's last index among the group's sealed manifests, or -1 if none."""
        return max(
            (index for index, each in enumerate(self.sealed[group]) if each == sealed), default=-1
        )

    def _record_seen_content(self, call: PendingCall, group: GroupId, sealed: bytes) -> None:
        """Record that the calling client has seen the content with this manifest."""
        key = call.client, call.incarnation, group
        self.newest_seen_seal[key] = max(
            self.newest_seen_seal.get(key, 0), self.world.written_at.get(sealed, 0)
        )

    def cancel_call(self, number: int) -> None:
        """Cancel a call. If the call obtains a hold anyway, the client releases that hold."""
        if number in self.futures and self.futures[number].cancel():
            del self.futures[number], self.pending[number]

    def submit_put(
        self, client: str, number: int, node: Any, keep: bool, timeout_ms: int, copies: int = 1
    ) -> None:
        if client not in self.world.members:
            return
        tier = Tier.HBM if self.world.shape.hbm and number % 2 else Tier.DRAM
        op = PutGroup(SPECS[number], (), (), node, tier, self.make_shared_request_id(), keep)
        self.submit_call(client, self.add_new_content(evolve(op, copies=copies)), timeout_ms)

    def add_new_content(self, op: PutGroup) -> PutGroup:
        number = GROUP_NUMBERS[op.spec.group]
        self.versions += 1
        data = tuple([BorrowedBuffer(block) for block in make_group_blocks(number, self.versions)])
        self.version_of[compute_manifest(number, self.versions)] = self.versions
        return evolve(op, checksums=compute_checksums(data), data=data)

    def stream_put(self, client: str, op: PutGroup, timeout_ms: int) -> None:
        """Put a group in three calls: begin it, write its blocks, and publish it."""

        def publish(begun: Any) -> None:
            held = self.held[client].get(begun.hold) if hasattr(begun, "hold") else None
            if held and not held.releasing:
                del self.held[client][held.hold]  # the put takes the pin over
            elif hasattr(begun, "hold"):
                begun = evolve(begun, hold=None)
            self.submit_call(client, evolve(op, data=(), begun=begun), timeout_ms)

        def write(outcome: Done | Failed) -> None:
            begun = getattr(outcome, "value", None)
            if isinstance(begun, answers.Created):
                blocks = WriteBlocks(begun, tuple(range(len(op.data))), op.checksums, op.data)
                self.submit_call(client, blocks, timeout_ms, lambda _: publish(begun))
            elif begun:
                publish(begun)

        begin = BeginGroup(op.spec, op.node, op.tier, op.request, op.keep_pin)
        self.submit_call(client, begin, timeout_ms, write)

    def on_metadata_restored(self) -> None:
        """Update the model after a metadata restore.

        All sessions and holds have ended, and evicted or replaced content may reappear.
        """
        self.seals_before_restore = {group: len(seals) for group, seals in self.sealed.items()}
        self.evicted_seals = dict.fromkeys(self.sealed, 0)
        self.newest_seen_seal.clear()
        if not self.world.shape.memory:
            # A restored backup may predate the purges and so undo them. An in-memory directory
            # remembers its purges across restarts.
            self.purges.clear()
        self.creations.clear()
        self.pending = {
            number: evolve(call, oldest_seal=0) for number, call in self.pending.items()
        }
        for held in [held for holds in self.held.values() for held in holds.values()]:
            held.releasing = True

    def kill_client_that_shares_session(self, name: str) -> None:
        """Crash one of the `SIBLING_CLIENTS`, leaving its session open, and drop its calls."""
        if name not in self.world.members:
            return
        self.sibling_sessions.append(SessionId(self.world.members[name].machine.state.session.id))
        self.crash_client(name)
        self.held[name].clear()

    def crash_client(self, name: str) -> None:
        self.world.crash_client(name)
        self.pending = {key: call for key, call in self.pending.items() if call.client != name}

    def make_shared_request_id(self) -> str:
        """Return a request ID that a few consecutive calls share."""
        return f"q{self.calls // 3}"

    def next_token(self) -> str:
        self.tokens += 1
        return f"engine.{self.tokens}"

    def on_reply(self, client: str, number: int, outcome: Any) -> None:
        self.track_group_changes()
        self.futures.pop(number, None)
        call = self.pending.pop(number, None)
        if call is None:
            raise make_violation("ANSWER-1", f"call {number} is answered twice: {outcome}")
        result_kind = (
            type(outcome.value).__name__ if isinstance(outcome, Done) else outcome.refusal.reason
        )
        name = f"{type(getattr(call.op, 'body', call.op)).__name__}:{result_kind}"
        self.answers[name] = self.answers.get(name, 0) + 1
        if isinstance(outcome, Failed):
            self._on_call_failed(call, outcome)
        else:
            self._on_call_done(number, call, outcome)
        self.callbacks.pop(number)(outcome)

    def _on_call_done(self, number: int, call: PendingCall, outcome: Done) -> None:
        client = call.client
        value: Any = outcome.value
        body: Any = getattr(call.op, "body", call.op)
        if isinstance(call.op, Ask) and (outcome.term, outcome.revision) < call.seen:
            raise make_violation(
                "LIN-1",
                f"call {number}: {outcome.term, outcome.revision} is older than {call.seen}",
            )
        if isinstance(call.op, Ask | Do):
            self.seen[client] = max(self.seen[client], (outcome.term, outcome.revision))
        if isinstance(value, answers.Awaited) and value.outcome == "purged":
            awaited: Any = call.op
            self.count("purges to the last byte")
            if awaited.query.node in self.purges:
                self.check_no_copy_survives_purge(*self.purges[awaited.query.node], "LIN-1")
        if isinstance(value, answers.BatchAnswer):
            for command, item in zip(body.items, value.items, strict=True):
                self._on_command_response(client, command, item)
        elif isinstance(call.op, Do | BeginGroup):
            self._on_command_response(client, body, value)
        elif isinstance(value, GotGroup):
            self._on_get_done(call, value)
        elif isinstance(value, PutDone):
            self._on_put_done(call, value)

    def _on_call_failed(self, call: PendingCall, outcome: Failed) -> None:
        if (
            isinstance(call.op, DATA_OPS)
            and outcome.refusal.reason in INTERNAL_REFUSALS
            and getattr(call.op, "near", "") != STORE
            and getattr(call.op, "begun", None) is None  # writing its blocks may have failed
        ):
            raise make_violation(
                "ANSWER-1", f"{call.client} made a valid call but received {outcome.refusal}"
            )
        body = getattr(call.op, "body", None)
        if isinstance(body, commands.Unpin | commands.Unref):
            held = self.held[call.client].get(body.hold)
            reason = outcome.refusal.reason
            if reason in ("AlreadyDone", "UnknownHold", "HoldLost", "SessionEnded"):
                if (
                    held is not None
                    and reason != "HoldLost"
                    and not self._may_hold_have_ended(call, held)
                ):
                    raise make_violation(
                        "HOLD-1",
                        f"{body.hold} was granted to {call.client} and not released: {outcome}",
                    )
                self.held[call.client].pop(body.hold, None)

    def _may_hold_have_ended(self, call: PendingCall, held: GrantedHold) -> bool:
        """Return whether the hold may have ended: by session end, by loss or by another release."""
        if held.releasing or call.incarnation != self.world.boots[call.client]:
            return True
        process = self.world.members[call.client]
        return held.hold not in process.machine.state.holds

    def _on_command_response(self, client: str, body: Any, response: Any) -> None:
        """Check one command's response, and record the holds, moves, evictions or purges in it."""
        granted = self.held[client]
        if isinstance(response, answers.Pinned) and getattr(body, "copy", NO_COPY) not in (
            NO_COPY,
            response.route.copy,
        ):
            raise make_violation(
                "HOLD-1",
                f"{client} asked for a pin on {body.copy}, and has one on {response.route.copy}",
            )
        if isinstance(response, answers.Pinned | answers.Exists):
            self._record_pin(client, response.hold, body.request, response.route)
        elif isinstance(response, answers.PrefixPinned):
            for route, hold in zip(response.routes, response.holds, strict=True):
                self._record_pin(client, hold, body.request, route)
        elif isinstance(response, answers.Created):
            self._record_pin(client, response.hold, body.request, response)
        elif isinstance(response, answers.Referred):
            self._record_hold(
                client, GrantedHold(response.hold, HoldKind.REF, response.group, body.request)
            )
        elif isinstance(response, answers.Released):
            if response.hold in self.released:
                raise make_violation("HOLD-1", f"{response.hold} has ended twice")
            self.released[response.hold] = None
            for hold in _list_released_holds(body):
                granted.pop(hold, None)
        elif isinstance(response, answers.RequestReleased):
            holds = self.world.members[client].machine.state.holds
            for hold in [
                held.hold
                for held in granted.values()
                if held.request == response.request and held.hold not in holds
            ]:
                del granted[hold]
        elif isinstance(response, answers.MoveAccepted):
            self.moves[client][response.group] = response.move
        elif isinstance(response, answers.EvictAccepted) and not response.waiting:
            self._record_eviction(response)
        elif isinstance(response, answers.PurgeAccepted) and body.tenant != UNUSED_TENANT:
            self.purges[response.purge] = body, response.revision
            self.count("purges")
            wait = commands.Await(Peer(""), "", "purged", node=NodeName(response.purge))
            self.submit_call(client, Ask(wait), self.scale_ms(10_000))

    def check_no_copy_survives_purge(self, purge: Any, since: int, invariant: str) -> None:
        """Check that no copy from before a completed purge remains, even on an unreachable node."""
        places = {
            f"the memory of {process.address}": process.tiers[Tier.DRAM]
            for process in self.world.nodes()
            if process.machine.config.name not in self.world.abandoned
        }
        for place, tier in {**places, **self.world.disks, "the store": self.world.remote}.items():
            old = [
                copy
                for copy, key in tier.list_keys().items()
                if copy.revision <= since
                and purge.tenant == key.tenant
                and purge.model in ("", key.model)
                and purge.revision in ("", key.model_revision.partition("#")[0])
            ]
            if old and place.removeprefix("node/") not in {*self.world.abandoned, "n1x"}:
                raise make_violation(
                    invariant, f"a purge is reported complete, but {place} has {old}"
                )

    def _record_eviction(self, response: answers.EvictAccepted) -> None:
        """Record that later lookups must not return content that was written before this eviction.

        A resent response is ignored if the group has been created again since the eviction.
        """
        directory = self.world.directory
        state = None if directory is None else directory.state
        group = None if state is None else state.groups.get(response.group)
        if group is None or group.created <= response.epoch:
            self.evicted_seals[response.group] = max(
                self.evicted_seals[response.group], len(self.sealed[response.group])
            )

    def _record_pin(self, client: str, hold: HoldId | None, request: str, on: Any) -> None:
        """Record a pin, if one was granted, on the copy of a route or of a write."""
        if hold is not None:
            route = on if isinstance(on, answers.Route) else None
            self._record_hold(
                client, GrantedHold(hold, HoldKind.PIN, on.group, request, on.copy, route)
            )

    def _record_hold(self, client: str, held: GrantedHold) -> None:
        if held.hold in self.held[client]:
            raise make_violation("HOLD-1", f"{held.hold} is given twice")
        self.held[client][held.hold] = held

    def _on_get_done(self, call: PendingCall, result: GotGroup) -> None:
        """Check that a read returned exactly the data of one put.

        That put must not have been obsolete when the read began.
        """
        number = GROUP_NUMBERS[result.group]
        version = self.version_of.get(result.route.manifest)
        expected = (
            ()
            if version is None
            else tuple(make_group_blocks(number, version)[block] for block in result.blocks)
        )
        if (
            tuple(bytes(buffer) for buffer in result.data) != expected
            or compute_checksums(expected) != result.checksums
        ):
            raise make_violation(
                "BYTES-1",
                f"g{number} read as {result.data} from {result.route.copy}, sealed was {expected}",
            )
        if isinstance(call.op, GetGroup):
            last = self._find_last_manifest_index(result.group, result.route.manifest)
            if last < 0:
                raise make_violation(
                    "COPY-1", f"g{number}: version {version} was read and is not sealed"
                )
            if last < call.oldest_seal:
                raise make_violation(
                    "LIN-1",
                    f"g{number}: read version {version}, which was obsolete when the read began",
                )
            self._record_seen_content(call, result.group, result.route.manifest)
        self._record_pin(call.client, result.hold, getattr(call.op, "request", ""), result.route)

    def _on_put_done(self, call: PendingCall, done: PutDone) -> None:
        op: PutGroup = call.op
        put_manifest = manifest_hash(op.spec.checksum, op.spec.sizes, op.checksums)
        if put_manifest not in self.sealed[done.group]:
            raise make_violation(
                "COPY-1",
                f"g{GROUP_NUMBERS[done.group]} is reported to exist, but this data was never "
                "sealed",
            )
        self._record_seen_content(call, done.group, put_manifest)
        self.first_copies.setdefault(done.group, done.copy)
        self._record_pin(call.client, done.hold, op.request, done)

    def snapshot_data_of_granted_guard(self, message: Any) -> None:
        """Snapshot the data under a newly granted guard, to check later that it is unchanged."""
        if not isinstance(message, requests.Guarded):
            return
        for process in self.world.nodes():
            copy = process.machine.state.copies.get(message.copy)
            guard = process.machine.state.guards.get(message.guard)
            if (
                copy is None
                or guard is None
                or guard.copy != message.copy
                or copy.condition is not Condition.VERIFIED
            ):
                continue
            tier = process.tiers[message.tier]
            data = tier.stored_blocks_of_copy(message.copy)
            key = (process.address, process.machine.boot, message.guard)
            if key not in self.released_guards:
                self.guards[key] = EngineGuard(process.address, process.machine.boot, message, data)

    def release_guard(self, guarded: EngineGuard) -> None:
        key = (guarded.address, guarded.boot, guarded.grant.guard)
        self.guards.pop(key, None)
        self.released_guards[key] = None
        self.engine.send(
            guarded.address, requests.Let(ENGINE, self.next_token(), guarded.grant.guard)
        )

    def simulate_engine_exit(self) -> None:
        """Notify every node that the engine's process has exited, as the kernel would."""
        self.guards.clear()
        for process in self.world.nodes():
            process.loop.step(ProcessExited("process:engine"))

    def track_group_changes(self) -> None:
        """Queue the directory's changes to group records.

        Once a change is durable, it is checked for a second owner in the same epoch (OWN-1).
        """
        directory = self.world.directory
        if directory is not self.directory:
            self.directory, self.revision = directory, -1
            self.uncommitted.clear()
        if directory is not None and directory.state.meta.revision != self.revision:
            self.revision = directory.state.meta.revision
            if directory.state.purge_passes:  # a purge cannot wait for a forgotten node
                known = {*directory.state.nodes, *directory.state.marks}
                self.world.abandoned |= set(self.world.shape.node_names) - known
            # After a metadata restore, an evicted group may reappear from a node that had not yet
            # reported its whole inventory.
            if self.seals_before_restore:
                self.creations = {
                    group_id: creation
                    for group_id, creation in self.creations.items()
                    if group_id in directory.state.groups
                }
            for group in directory.state.groups.values():
                copies = directory.state.copies[group.id]
                owner = next(
                    ((x.node, x.incarnation, x.id) for x in copies if x.role is Role.AUTHORITATIVE),
                    None,
                )
                sealed = group.manifest if group.state is not State.WRITING else b""
                self.uncommitted.append(
                    (self.revision, (group.id, group.created, sealed, group.epoch, owner))
                )
            self._record_durable_changes()

    def _record_durable_changes(self) -> None:
        """Add the queued group record changes that have become durable to the reference model.

        This must happen right after the commit, because the directory may crash on its next output.
        """
        durable = self.world.durable
        while (
            durable is not None
            and self.uncommitted
            and self.uncommitted[0][0] <= durable.meta.revision
        ):
            self._record_group_change(*self.uncommitted.popleft()[1])

    def _record_group_change(
        self, group: GroupId, created: int, sealed: bytes, epoch: int, owner: Any
    ) -> None:
        # Test for inequality, not for a newer revision: after a metadata restore, an older instance
        # of the group may reappear.
        if sealed and self.creations.get(group) != (created, sealed):
            self.creations[group] = created, sealed
            if owner and (sealed not in self.world.written_at or owner[2].revision == created):
                self.world.written_at[sealed] = owner[2].revision
            self.sealed[group].append(sealed)
            # Older content may be adopted once the newer is gone, and is then the current one.
            for key, seen in self.newest_seen_seal.items():
                if key[2] == group:
                    self.newest_seen_seal[key] = min(seen, self.world.written_at.get(sealed, seen))
        recorded_owner = self.owners.setdefault((group, epoch), owner)
        if recorded_owner != owner:
            raise make_violation(
                "OWN-1",
                f"epoch {epoch} of g{GROUP_NUMBERS[group]} has owners {recorded_owner} and {owner}",
            )

    def check_data_in_use_is_unchanged(self) -> None:
        """Check that no guarded data is freed, reused or overwritten (USE-1)."""
        for key, guarded in list(self.guards.items()):
            process = self.world.members.get(guarded.address)
            if process is None or process.machine.boot != guarded.boot:
                del self.guards[key]
                continue
            tier = process.tiers[guarded.grant.tier]
            for block_key, expected in guarded.data.items():
                if (
                    tier.get_stored_block(block_key) != expected
                    and block_key[0] not in self.world.damaged
                ):
                    raise make_violation(
                        "USE-1", f"{guarded.grant.copy} changed under guard {guarded.grant.guard}"
                    )
