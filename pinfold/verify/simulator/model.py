"""The callers of a simulated run, and the checks of what their calls return.

A `Run` is one cluster with its callers. Reads are checked against the reference model
(`pinfold.verify.reference`). `quiescence.py` ends a run and makes the final checks.
"""

from __future__ import annotations

import zlib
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
    GetChunks,
    GetGroup,
    GotGroup,
    PutDone,
    PutGroup,
    ReadRoute,
    WriteBlocks,
)
from pinfold.core.client.get import needs_pin
from pinfold.core.client.routes import is_copy_current
from pinfold.core.client.state import Degradation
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
    Tier,
    group_id,
    manifest_hash,
)
from pinfold.core.reports import Condition
from pinfold.system.callbacks import do_nothing
from pinfold.verify.history import HistoryVerdict
from pinfold.verify.history.check import check_history
from pinfold.verify.reference.view import map_contents
from pinfold.verify.simulator.checks import make_violation
from pinfold.verify.simulator.config import SIBLING_CLIENTS, STORE, ClusterShape
from pinfold.verify.simulator.process import BorrowedBuffer, mark_buffers_reusable_by_caller
from pinfold.verify.simulator.recovery import expect_old_holds_dropped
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
ENDED_HOLD_REFUSALS = frozenset({"AlreadyDone", "UnknownHold", "HoldLost", "SessionEnded"})
"""The refusals of a release after which the caller forgets its hold."""


def make_group_spec(number: int) -> commands.Spec:
    """Build the spec of a group.

    The first `GROUPS` have one to three blocks, in chains of three. The others have one block, in
    chains of six with various tenants, models and revisions.
    """
    length, count = (3, 1 + number % 3) if number < GROUPS else (6, 1)
    chain = number // 6
    root = f"g{number - number % length}"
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


def list_chunk_numbers(state: DirectoryState, groups: list[GroupId]) -> list[int]:
    return [GROUP_NUMBERS[chunk] for key in groups for chunk in state.groups[key].spec.chunks]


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

    `since` marks the oldest content of the group that the call may read (`Reference.mark_history`).
    `seen` is the newest (term, revision) that the client had seen when the call began.
    """

    client: str
    incarnation: int
    op: Any
    started_ms: int
    timeout_ms: int
    since: int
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
        self.released: dict[tuple[HoldId, int], None] = {}
        self.moves: dict[str, dict[GroupId, CopyId]] = {client: {} for client in self.held}
        self.first_copies: dict[GroupId, CopyId] = {}
        """The ID of the copy that each group's first put created. These IDs soon become stale."""
        self.newest_seen: dict[tuple[str, int, GroupId], tuple[int, int]] = {}
        """The newest content that a client has written or read (`Reference.find_last_write`).

        The key is (client, the client's start count, group).
        """
        self.seen: dict[str, tuple[int, int]] = dict.fromkeys(self.held, (0, 0))
        self.owners: dict[tuple[GroupId, int], Any] = {}
        self.guards: dict[tuple[str, str, int], EngineGuard] = {}
        self.released_guards: dict[tuple[str, str, int], None] = {}
        """Guards that the engine has released. A delayed duplicate grant must not revive them."""
        self.faults: dict[str, int] = {}
        """How often each fault had occurred when fault injection stopped."""
        self.verdict: HistoryVerdict | None = None
        """The history checker's verdict, or None until the history is checked."""
        self.world = World(shape, self.on_reply, Trace((spec.group for spec in SPECS), trace_tail))
        self.count = self.world.counts.increment
        self.world.on_blank_start = self.on_metadata_restored
        self.world.on_durable = self._check_one_owner_per_epoch
        self.world.on_message[ENGINE] = self.snapshot_data_of_granted_guard
        self.engine = self.world.wire.port(ENGINE)
        self.world.on_message[BURST_CLIENT] = lambda _: None
        self.burst_port = self.world.wire.port(BURST_CLIENT)
        self.sibling_sessions: list[SessionId] = []
        """The sessions of exited `SIBLING_CLIENTS`.

        `client/b` inherits their holds, because it has the same session name.
        """
        self.world.checks += [self.check_data_in_use_is_unchanged]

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
        old = self.world
        versions = self.versions
        self.check_history()
        clients = [process for process in old.clients() if process.address in CLIENTS]
        for process in clients:
            process.loop.driver.handle(ClusterReplaced(), process.now_ms())
        held = self.held
        answers = self.answers
        Run.__init__(self, old.shape)
        self.versions = versions
        self.answers = answers
        world = self.world
        world.model.offers = old.model.offers
        world.now = old.now
        world.steps = old.steps
        world.trace = old.trace
        world.boots = old.boots
        world.counts.by_name = old.counts.by_name
        world.settle()
        self.start()
        for process in clients:
            successor = world.members[process.address]
            successor.clock = process.clock
            successor.machine.state = process.machine.state
            for hold, each in held[process.address].items():
                if hold in process.machine.state.lost_holds:
                    self.held[process.address][hold] = evolve(each, route=None, releasing=True)

    def check_history(self) -> None:
        """Check the clients' history against the rules of `pinfold.verify.history`."""
        verdict = self.verdict = check_history(self.world.recorder.history(complete=True))
        if verdict.status == "violated":
            raise make_violation(verdict.violations[0].rule, "\n".join(verdict.format_lines()))

    def submit_call(
        self, client: str, op: Any, timeout_ms: int, then: Callable[[Any], object] = do_nothing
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
        self._check_shared_memory_reads_not_stale(client, self.world.boots[client])
        self.pending[self.calls] = self._describe_call(client, op, timeout_ms)
        number = self.calls
        future = self.futures[number] = self.world.call(client, number, op, timeout_ms)
        if isinstance(op, PutGroup):
            future.add_done_callback(lambda _: mark_buffers_reusable_by_caller(op.data))
        return number

    def _describe_call(self, client: str, op: Any, timeout_ms: int) -> PendingCall:
        group: Any = getattr(op, "group", None) or getattr(getattr(op, "spec", None), "group", None)
        floor = self.world.durable.model.mark_history(group) if self.world.durable else 0
        if isinstance(op, GetGroup) and self._may_use_cached_route(client, op):
            floor = 0  # such a read may return older content
        incarnation = self.world.boots[client]
        return PendingCall(
            client, incarnation, op, self.world.now, timeout_ms, floor, self.seen[client]
        )

    def _may_use_cached_route(self, client: str, op: GetGroup) -> bool:
        machine = self.world.members[client].machine
        is_cached = op.group in machine.state.routes
        if not needs_pin(op):
            return is_cached or op.hint is not None
        # Without a directory, this mode skips the pin that a move policy needs.
        is_local_only = machine.config.degradation is Degradation.LOCAL_ONLY
        return is_cached and is_local_only and not op.keep_pin

    def submit_load(self, client: str, op: GetChunks, timeout_ms: int) -> None:
        """Submit a load. Each chunk's result is checked like that of its own get."""
        if client not in self.world.members:
            return
        hints = {hint.group: hint for hint in op.hints}
        gets = [GetGroup(group, near=op.near, hint=hints.get(group)) for group in op.groups]
        calls = [self._describe_call(client, get, timeout_ms) for get in gets]

        def check_chunks(outcome: Done | Failed) -> None:
            results = outcome.value if isinstance(outcome, Done) else [outcome] * len(calls)
            for call, result in zip(calls, results, strict=True):
                if isinstance(result, Failed):
                    self._on_call_failed(call, result)
                else:
                    self._on_get_done(call, result)

        self.submit_call(client, op, timeout_ms, check_chunks)

    def _check_shared_memory_reads_not_stale(self, client: str, incarnation: int) -> None:
        """Check that a shared-memory read could not return older content than the client has seen.

        A client may read the memory of a node on its own host without asking the directory.
        """
        state = self.world.members[client].machine.state
        if self.world.members[client].machine.config.routes_max < len(SPECS):
            return  # the client may have forgotten what it has seen
        for process in self.world.nodes():
            copies = process.machine.state.copies.values()
            chunks = [(each, *item) for each in copies for item in map_contents(each).items()]
            for copy, group, content in chunks:
                copy_id = copy.id
                seen = self.newest_seen.get((client, incarnation, group))
                if (
                    seen
                    and copy.condition is Condition.VERIFIED
                    and is_copy_current(state, group, copy_id)
                ):
                    at, write = self.world.model.find_last_write(group, content)
                    # A repeated put has the manifest of older content until it is committed.
                    write = max(write, copy_id.revision if copy.writer else 0)
                    if 0 <= at < seen[0] and write < seen[1]:
                        raise make_violation(
                            "LIN-1", f"{client} may read {copy_id}, and has seen newer content"
                        )

    def _check_content(
        self, call: PendingCall, group: GroupId, blocks: Any, checksums: Any
    ) -> None:
        """Check the content that a get or put has ended with, and note that its client saw it."""
        model = self.world.model
        key = (call.client, call.incarnation, group)
        at = model.check_read(group, blocks, checksums, call.since)
        seen = at, model.history[group][at].write
        self.newest_seen[key] = max(self.newest_seen.get(key, seen), seen)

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

    def add_new_content(self, op: PutGroup, version: int | None = None) -> PutGroup:
        number = GROUP_NUMBERS[op.spec.group]
        self.versions += 1
        version = self.versions if version is None else version
        data = tuple([BorrowedBuffer(block) for block in make_group_blocks(number, version)])
        self.world.model.offer(op.spec, compute_checksums(data))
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
        self.newest_seen.clear()
        if self.world.shape.memory:
            expect_old_holds_dropped(self.world)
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
            self.count("purges to the last byte")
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
        body: Any = getattr(call.op, "body", None)
        is_release = isinstance(body, commands.Unpin | commands.Unref)
        if is_release and outcome.refusal.reason in ENDED_HOLD_REFUSALS:
            self.held[call.client].pop(body.hold, None)

    def _on_command_response(self, client: str, body: Any, response: Any) -> None:
        """Check one command's response, and record the holds, moves or purges in it."""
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
            # The release of a range names its first hold, even if that had already ended.
            released = response.hold, getattr(body, "parts", 1)
            if released in self.released:
                raise make_violation("HOLD-1", f"{response.hold} has ended twice")
            self.released[released] = None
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
        elif isinstance(response, answers.PurgeAccepted) and body.tenant != UNUSED_TENANT:
            self.count("purges")
            wait = commands.Await(Peer(""), "", "purged", node=NodeName(response.purge))
            self.submit_call(client, Ask(wait), self.scale_ms(10_000))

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
        checksums = compute_checksums(tuple(map(bytes, result.data)))
        if checksums != result.checksums:
            raise make_violation("BYTES-1", f"{result.route.copy} is read as {result.data}")
        if isinstance(call.op, GetGroup):
            self._check_content(call, result.group, result.blocks, checksums)
        offered = self.world.model.offers[result.group].get(result.route.manifest)
        if offered is None or checksums != tuple([offered[at] for at in result.blocks]):
            raise make_violation("BYTES-1", f"{result.data} is not the content of {result.route}")
        self._record_pin(call.client, result.hold, getattr(call.op, "request", ""), result.route)

    def _on_put_done(self, call: PendingCall, done: PutDone) -> None:
        op: PutGroup = call.op
        self._check_content(call, done.group, range(len(op.checksums)), op.checksums)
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

    def _check_one_owner_per_epoch(self) -> None:
        """OWN-1: check that no durable commit gives a group a second owner in the same epoch."""
        assert self.world.durable is not None
        for key, group in self.world.durable.model.view.groups.items():
            owner = [(c.node, c.copy) for c in group.copies if c.role is Role.AUTHORITATIVE]
            if (first := self.owners.setdefault((key, group.epoch), owner)) != owner:
                name = group.spec.key.prefix
                raise make_violation(
                    "OWN-1", f"epoch {group.epoch} of {name} has owners {first} and {owner}"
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
