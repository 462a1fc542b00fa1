"""The directory state machine: one shard's metadata, including ownership, holds and migrations.

    directory = Directory(config, Directory.blank(store_id))  # or Directory.load(store.load())
    ready = directory.step(event, now)  # now: the caller's monotonic clock, in ms

1. Steps are atomic: checks run before any change, and a refused event changes nothing (REFUSE-1).
2. Only `ledger.py` changes a group's record, and only through a transition of `table.py`.
3. All durable state is in `Ready.persist`. The rest is soft state, which a restart may lose.
4. Directory time advances by at most `max_step_ms` per step and is persisted with each commit.

See "Directory restart and restore" in protocol.md.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from pinfold.core import commands, effects, reports
from pinfold.core.answers import Answered, BatchAnswer, CommandCancelled, ItemAnswer, Refused
from pinfold.core.commands import Batch, Body, Command
from pinfold.core.directory import invariants, timers
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import (
    admission,
    creation,
    dry_run,
    membership,
    pinning,
    purging,
    queries,
    sessions,
    validation,
)
from pinfold.core.directory.policy import balancing, ranking, redundancy, tenants, usage
from pinfold.core.directory.records import holds, indexes, leases, migration, quotas
from pinfold.core.directory.recovery import reconcile, restoration, rollback
from pinfold.core.directory.state import OWN, DirectoryConfig, DirectoryState, Link, Mark, Meta
from pinfold.core.effects import NOTHING, Ready, Reply
from pinfold.core.errors import Refusal, WorldError
from pinfold.core.events import DirectoryEvent, ForTenant, Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import FREEING, CopyId, HoldId, HoldKind, NodeName, SessionId

SHARDS_MAX: Final = 4_096


class Directory:
    """The directory of one shard, fully described by `state` and `config`."""

    def __init__(self, config: DirectoryConfig, state: DirectoryState) -> None:
        self.config = config
        self.state = state
        self._steps = 0

    @staticmethod
    def blank(store_id: str, shard: int = 0, shards: int = 1) -> DirectoryState:
        """Return the state of a new metadata store. Call `start` to begin the first term."""
        if not 0 <= shard < shards <= SHARDS_MAX:
            raise ValueError(
                f"shard {shard} of {shards}: shards are numbered from 0, at most {SHARDS_MAX}"
            )
        # The clock starts at 1, because a copy's `due` of 0 means no deadline.
        return DirectoryState(Meta(store_id, shard, shards, 0, 0, 1))

    @staticmethod
    def load(tables: dict[str, dict[Any, Any]]) -> DirectoryState:
        """Build the state from a metadata store's tables (DUR-1).

        The indexes are rebuilt, and the soft state is empty.
        """
        meta = tables.get(effects.META, {}).get(effects.META)
        if not isinstance(meta, Meta):
            raise WorldError(
                "the store has no meta record: it is new (use `Directory.blank`), not a "
                "directory's, or damaged"
            )
        state = DirectoryState(meta)
        groups, copies, group_of, copies_at, used = (
            state.groups,
            state.copies,
            state.group_of,
            state.copies_at,
            state.used,
        )
        restless = []
        found: dict[NodeName, list[CopyId]] = {}
        for group_id, record in tables.get(effects.GROUPS, {}).items():
            group = groups[group_id] = record.group
            there = copies[group_id] = record.copies
            spec = group.spec
            group.id = spec.group = group_id  # share one ID object to save memory
            if spec.request or spec.block_ids:
                indexes.index(state, group)
            if spec.parent is not None or spec.priority:
                indexes.count_group(state, group, there, 1)
            if record.used:
                state.last_used[group_id] = record.used
            for copy in there:
                copy_id, node = copy.id, copy.node
                group_of[copy_id] = group_id
                found.setdefault(node, []).append(copy_id)
                used[node] = used.get(node, 0) + copy.slots
            if not indexes.is_at_rest(group, there):
                restless.append(group_id)
        for session in tables.get(effects.SESSIONS, {}).values():
            sessions.enter(state, session, 0, 1)
        for (number, sequence), answered in sorted(tables.get(effects.ANSWERS, {}).items()):
            state.answers[(number, sequence)] = answered
            if number not in state.progress:
                raise WorldError(
                    f"the store is damaged: it has a response for unknown session {number}"
                )
            applied, low = state.progress[number]
            state.progress[number] = (max(applied, sequence), low if applied else sequence)
        for hold in tables.get(effects.HOLDS, {}).values():
            holds.enter(state, hold)
        state.in_order = indexes.in_parts(sorted(groups))
        for place, here in found.items():
            oldest_first = indexes.sorted_copies(here)
            state.listed[place] = indexes.in_parts(oldest_first)
            copies_at[place] = {copy_id: group_of[copy_id] for copy_id in oldest_first}
        for group_id in restless:
            indexes.settle(state, group_id)
            for copy in [copy for copy in copies[group_id] if copy.role is FREEING]:
                indexes.add(state.freeing, copy.node, copy.slots)
        state.nodes.update(tables.get(effects.NODES, {}))
        state.session_leases.update(tables.get(effects.SESSION_LEASES, {}))
        state.node_leases.update(tables.get(effects.NODE_LEASES, {}))
        state.marks.update(tables.get(effects.MARKS, {}))
        state.restored.update(tables.get(effects.RESTORED, {}))
        state.purges.update(tables.get(effects.PURGES, {}))
        state.tenants.update(tables.get(effects.TENANTS, {}))
        return state

    def start(self, now: int, claimed: int = 0, cluster: str = "", floor: int = 0) -> Ready:
        """Begin a new term, which is persisted before any message is sent.

        Leases are reset to their full length, once. `claimed` is the highest term ever claimed at
        the store (`MetadataStore.term`), which exceeds the recorded term if a process crashed
        before its first commit. `cluster` sets the cluster ID if there is none yet. Revisions
        continue from `floor`, if that is higher. Derive it from the wall clock to detect a
        rolled-back store (`restoration.floor_at`).
        """
        state = self.state
        meta = state.meta
        term = max(meta.term, claimed) + 1
        state.meta = Meta(
            meta.store_id, meta.shard, meta.shards, term, meta.revision, meta.clock_ms
        )
        state.last_now = now
        fixed = leases.fix(state, self.config)
        for node in state.nodes.values():
            if node.alive:
                state.links[node.name] = Link()
        capacities = {node.name: node.capacity for node in state.nodes.values()}
        capacities.update({store.name: store.capacity for store in self.config.stores})
        state.shrunk = {
            name: None
            for name, capacity in capacities.items()
            if state.used.get(name, 0) > capacity
        }
        quotas.count_all(state, self.config)
        usage.recover(state)
        balancing.recover(state)
        ranking.rebuild(state, self.config)
        state.lapsing = membership.still_lapsing(state)
        state.released = holds.still_released(state)
        state.passes = purging.still_going(state)
        state.alarm_at = meta.clock_ms
        if cluster and OWN not in state.marks:
            state.marks[OWN] = Mark(cluster)
            fixed.append((effects.MARKS, OWN, state.marks[OWN]))
        fixed += rollback.skip_to(state, floor)
        return Ready((*fixed, (effects.META, effects.META, state.meta)), alarm=now)

    def restore(self, now: int, beyond: int, *, cluster: str = "", adopt: bool = True) -> Ready:
        """Like `start`, for a store restored from a backup or a blank one.

        Fences all earlier sessions and registrations. `beyond` must exceed every revision issued so
        far (`restoration.beyond`). With `adopt`, unrecorded data on nodes and shared stores is
        recovered; otherwise it is freed.
        """
        cleared = rollback.clear(self.state)
        started = self.start(now, beyond, cluster)
        meta = self.state.meta
        turn = Turn(self.state, self.config, meta.clock_ms, revision=beyond)
        (restoration.await_all if adopt else restoration.await_nobody)(turn)
        restoration.forget(turn)
        restoration.renew_epochs(turn)
        self.state.meta = Meta(
            meta.store_id, meta.shard, meta.shards, meta.term, turn.revision, meta.clock_ms
        )
        invariants.check_all(self.state, self.config)
        return Ready(
            (
                *cleared,
                *started.persist,
                *turn.persist,
                (effects.META, effects.META, self.state.meta),
            ),
            alarm=now,
        )

    def copy(self) -> Directory:
        """Return an independent directory in the same state."""
        return Directory(self.config, self.state.copy())

    def step(self, event: DirectoryEvent, now: int) -> Ready:
        """Apply one event at `now` (the caller's monotonic clock, in ms) and return its effects."""
        state = self.state
        if state.halted:
            return NOTHING
        handler = _HANDLERS.get(type(event))
        if handler is None:
            raise TypeError(f"a directory cannot handle {type(event).__name__}")
        meta = state.meta
        last = state.last_now
        elapsed = 0
        if last is None or now > last:
            elapsed = 0 if last is None else min(now - last, self.config.max_step_ms)
            state.last_now = now
        clock = meta.clock_ms + elapsed
        turn = Turn(state, self.config, clock, revision=meta.revision)
        handler(turn, event)
        if state.deferred and type(event) in _MAY_RESUME:
            _resume(turn)
        if len(state.unranked) > ranking.UNRANKED_BATCHES * self.config.housekeeping_items:
            ranking.refresh(turn)
        if state.awaited:
            queries.look(turn)
        if type(event) is Tick:
            state.alarm_at = timers.next_due(turn)
        if turn.touched:
            state.in_vain.clear()
        commits = bool(turn.persist) or (type(event) is Tick and leases.must_save(turn))
        if commits or elapsed or turn.revision != meta.revision:
            state.meta = Meta(
                meta.store_id, meta.shard, meta.shards, meta.term, turn.revision, clock
            )
            if commits:
                turn.persist.append((effects.META, effects.META, state.meta))
                state.saved_ms = clock
        if self.config.checks:
            self._check(turn)
        ahead = state.alarm_at - clock
        alarm = now + min(ahead, self.config.max_step_ms) if ahead > 0 else now
        return Ready(tuple(turn.persist), tuple(turn.send), (), tuple(turn.reply), alarm)

    def _check(self, turn: Turn) -> None:
        for group_id in turn.touched:
            invariants.check_group(self.state, group_id)
        self._steps += 1
        every = self.config.check_all_every
        if every and self._steps % every == 0:
            invariants.check_all(self.state, self.config)


_MAY_RESUME: Final = (Tick, reports.Report, reports.Heartbeat)


def _resume(turn: Turn) -> None:
    """Apply the deferred commands whose wait is over, and those queued behind them."""
    for waiting in admission.resumable(turn):
        turn.tenant = waiting.tenant
        for command in waiting.commands:
            _command(turn, command, may_wait=command is not waiting.commands[0])
    turn.tenant = ""


def _command(turn: Turn, command: Command, *, may_wait: bool = True) -> None:
    """Apply a command exactly once and in sequence order (see `sessions.py`).

    The response is stored in the same commit as the command's effect (ONCE-1).
    """
    meta = turn.state.meta
    admitted = sessions.admit(turn, command)
    is_next = admitted is None or (isinstance(admitted, Refusal) and admitted.reason == "Early")
    if is_next and command.session in turn.state.deferred:
        admission.enqueue(turn, command)
        return
    if admitted is not None:
        if isinstance(admitted, Refusal):
            if admitted.check == "acknowledged":
                return
            turn.count(f"refused_{admitted.reason}")
            admitted = Answered(
                meta.shard,
                meta.term,
                command.session,
                command.sequence,
                Refused(admitted, turn.revision),
            )
        turn.reply.append(Reply(command.client, admitted))
        return
    placed = admission.admit(turn, command) if may_wait else command
    if placed is None:
        return
    body = placed.body
    first = HoldId(command.session, command.sequence, 0)
    answer: ItemAnswer | BatchAnswer
    if type(body) is Batch:
        answer = apply_batch(turn, command.session, first, body)
    else:
        answer = apply(turn, command.session, first, body)  # type: ignore[arg-type]
    answered = Answered(meta.shard, meta.term, command.session, command.sequence, answer)
    sessions.record(turn, command, answered)
    turn.reply.append(Reply(command.client, answered))


def apply(turn: Turn, session: SessionId, hold: HoldId, body: Body) -> ItemAnswer:
    """Apply one command body and return its response. A refusal changes nothing."""
    answer = validation.too_long(turn.config, body) or _BODIES[type(body)](
        turn, session, hold, body
    )
    if isinstance(answer, Refusal):
        turn.count(f"refused_{answer.reason}")
        return Refused(answer, turn.revision)
    return answer


_BODIES: Final[dict[type, Callable[[Turn, SessionId, HoldId, Any], ItemAnswer | Refusal]]] = {
    commands.Create: creation.create,
    commands.Pin: pinning.pin,
    commands.PinPrefix: pinning.pin_prefix,
    commands.Unpin: lambda turn, session, hold, body: holds.release(
        turn, session, body.hold, HoldKind.PIN, body.parts
    ),
    commands.Ref: pinning.ref,
    commands.Unref: lambda turn, session, hold, body: holds.release(
        turn, session, body.hold, HoldKind.REF
    ),
    commands.Move: lambda turn, session, hold, body: migration.move(turn, body),
    commands.CancelMove: lambda turn, session, hold, body: migration.cancel(turn, body),
    commands.Replicate: lambda turn, session, hold, body: redundancy.replicate(turn, body),
    commands.DropReplica: lambda turn, session, hold, body: migration.drop_replica(turn, body),
    commands.Evict: lambda turn, session, hold, body: migration.evict_group(turn, body),
    commands.ReleaseRequest: lambda turn, session, hold, body: holds.release_request(
        turn, session, body.request
    ),
    commands.Drain: lambda turn, session, hold, body: membership.drain(turn, body),
    commands.Purge: lambda turn, session, hold, body: purging.purge(turn, body),
    commands.SetLimits: lambda turn, session, hold, body: tenants.set_limits(turn, body),
    commands.Cancel: lambda turn, session, hold, body: CommandCancelled(turn.revision),
}


def apply_batch(
    turn: Turn, session: SessionId, first: HoldId, batch: Batch
) -> BatchAnswer | Refused:
    """Apply a batch's items in order, under one sequence number and in one commit.

    Each item gets its own response. Hold ordinals increase across the whole batch.
    """
    if len(batch.items) > turn.config.batch_items:
        return Refused(
            Refusal(
                "TooLarge",
                f"a batch has at most {turn.config.batch_items} items",
                check="batch_items",
            ),
            turn.revision,
        )
    answers = []
    ordinal = 0
    for body in batch.items:
        answers.append(apply(turn, session, HoldId(first.session, first.sequence, ordinal), body))
        ordinal += len(body.groups) if type(body) is commands.PinPrefix else 1
    return BatchAnswer(tuple(answers), turn.revision)


def _query(answer: Callable[[Turn, Any], Any]) -> Callable[[Turn, Any], None]:
    """Wrap a query handler so that it validates the query and sends the response."""

    def handle(turn: Turn, event: Any) -> None:
        refusal = validation.too_long(turn.config, event)
        sessions.told(
            turn,
            event.client,
            event.token,
            Refused(refusal, turn.revision) if refusal else answer(turn, event),
        )

    return handle


def _for_tenant(turn: Turn, event: ForTenant) -> None:
    """Dispatch an event on behalf of one tenant.

    Session names get the prefix `tenant/`, so that two tenants can use the same name. The prefix is
    unambiguous, because a tenant's name has no slash.
    """
    said = event.event
    turn.tenant = event.tenant
    if isinstance(said, commands.OpenSession) and said.name:
        said = evolve(said, name=f"{event.tenant}/{said.name}")
    _HANDLERS[type(said)](turn, said)


_HANDLERS: Final[dict[type, Callable[[Turn, Any], None]]] = {
    ForTenant: _for_tenant,
    Tick: lambda turn, event: timers.tick(turn),
    Command: _command,
    commands.OpenSession: sessions.open_session,
    commands.KeepAlive: sessions.keep_alive,
    commands.CloseSession: sessions.close_session,
    commands.Locate: _query(queries.locate),
    commands.Describe: _query(queries.describe),
    commands.ListGroups: _query(queries.list_groups),
    commands.Status: _query(queries.status),
    commands.Explain: _query(lambda turn, event: dry_run.explain(turn, event, apply)),
    commands.Await: queries.await_,
    reports.Register: membership.register,
    reports.Heartbeat: reconcile.heartbeat,
    reports.Inventory: reconcile.inventory,
    reports.Report: reconcile.report,
}
