"""The successors of a world, as `(label, next world)`. Labels are the model's action names.

Commands are tried in every state, even where the state machines refuse them: a command that changes
the state must be a step of the model, and a refused one must change nothing. Each step goes through
a state machine's `step()`, so this module encodes no protocol rule. Time is not modeled: a timer
step makes one timer due and then delivers a `Tick`.

As in the model, `n` and `s` are the numbers of a node and a session, from 1.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

from slices import BUDGETS
from world import (
    CHECKSUMS,
    DIRECTORY,
    MANIFEST,
    NOW,
    SPEC,
    Projection,
    World,
    apply_writes,
    client_name,
    make_node_config,
    map_fetch_tokens_to_model_copies,
    model_phase_of_copy,
    node_name,
    record_ids_issued_by_directory,
)

from pinfold.core import commands, events, orders, reports, requests
from pinfold.core.commands import Body, Command
from pinfold.core.directory import Directory
from pinfold.core.directory.records.indexes import refresh_group_background_work
from pinfold.core.directory.state import DirectoryState
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, Role
from pinfold.core.node import Node
from pinfold.core.node.state import NodeState, OpKind, StorageOp

Step = tuple[str, World]
WRITE_PHASES = {"reserved", "storing", "stored", "verifying"}
FETCH_PHASES = {"asked", "filling", "checking"}


class StepGenerator:
    """The generator of a world's successor states, within the bounds of one model configuration."""

    def __init__(self, projection: Projection) -> None:
        self.projection = projection
        self.slice = projection.slice

    def successors_of(self, world: World) -> Iterator[Step]:
        yield from self._iter_command_steps(world)
        yield from self._iter_timer_steps(world)
        for number, (target, message) in sorted(world.msgs.items()):
            yield from self._iter_delivery_steps(world, number, target, message)
        for n in range(1, self.slice.nodes + 1):
            if not world.nodes[n - 1].state.fenced:
                yield from self._iter_node_steps(world, n)
            yield from self._iter_crash_steps(world, n)

    def _step_directory(
        self,
        world: World,
        event: Any,
        prepare: Callable[[DirectoryState], None] | None = None,
        budget_name: str = "",
    ) -> World:
        """Return the world after a directory step, including its commit and messages."""
        directory = world.directory.copy()
        if prepare is not None:
            prepare(directory.state)
        ready = directory.step(event, NOW)
        tables = apply_writes(world.tables, ready.persist) if world.tables else world.tables
        after = evolve(
            world,
            directory=directory,
            tables=tables,
            left=decrement_action_budget(world.left, budget_name),
            parts=[-1, world.parts[1]],
        )
        return self._add_sent_messages(record_ids_issued_by_directory(after, ready), ready)

    def _step_node(
        self,
        world: World,
        node_number: int,
        event: Any,
        prepare: Callable[[NodeState], None] | None = None,
        budget_name: str = "",
    ) -> World:
        """Return the world after node `n` handles `event`."""
        node = world.nodes[node_number - 1].copy()
        if prepare is not None:
            prepare(node.state)
        ready = node.step(event, NOW)
        after = evolve(
            world,
            nodes=replace_node(world.nodes, node_number, node),
            left=decrement_action_budget(world.left, budget_name),
            parts=[world.parts[0], -1],
        )
        return self._add_sent_messages(map_fetch_tokens_to_model_copies(after, node), ready)

    def _add_sent_messages(self, world: World, ready: Any) -> World:
        sent = self.projection.project_messages(world, ready)
        if sent.keys() <= world.msgs.keys():
            return world
        return evolve(world, msgs={**sent, **world.msgs})

    def _apply_command(
        self, world: World, session_number: int, body: Body, budget_name: str = ""
    ) -> World:
        number = world.sessions[session_number - 1]
        applied, _ = world.directory.state.progress[number]
        command = Command(client_name(session_number), number, applied + 1, applied + 1, body)
        return self._step_directory(world, command, budget_name=budget_name)

    def _list_open_sessions(self, world: World) -> list[int]:
        state = world.directory.state
        return [s for s, number in enumerate(world.sessions, 1) if number in state.sessions]

    def _iter_command_steps(self, world: World) -> Iterator[Step]:
        sessions = self._list_open_sessions(world)
        for s in sessions:
            yield from self._iter_pin_and_ref_steps(world, s)
            for n in range(1, self.slice.nodes + 1):
                if not has_action_budget(world, "create"):
                    continue
                for pin in (True, False):
                    after = self._apply_command(
                        world, s, commands.Create(SPEC, node_name(n), pin=pin), "create"
                    )
                    if len(world.copy_ids) < len(after.copy_ids) <= self.slice.copies:
                        yield "Create", after
        if not sessions:
            return
        s = sessions[0]
        yield "Evict", self._apply_command(world, s, commands.Evict(SPEC.group))
        waiting = self._apply_command(world, s, commands.Evict(SPEC.group, wait=True))
        group = waiting.directory.state.groups.get(SPEC.group)
        yield ("EvictWaiting" if group is not None and group.leaving else "Evict"), waiting
        yield from self._iter_move_steps(world, s)

    def _iter_pin_and_ref_steps(self, world: World, session_number: int) -> Iterator[Step]:
        state = world.directory.state
        number = world.sessions[session_number - 1]
        session_holds = [
            hold for hold in state.holds.values() if hold.id.session == number and not hold.lost
        ]
        for copy in world.copy_ids:
            pins = [hold for hold in session_holds if hold.copy == copy]
            if len(pins) < self.slice.pins:
                yield (
                    "Pin",
                    self._apply_command(world, session_number, commands.Pin(SPEC.group, copy)),
                )
            if pins:
                yield (
                    "Unpin",
                    self._apply_command(world, session_number, commands.Unpin(pins[0].id)),
                )
        refs = [hold for hold in session_holds if hold.copy == NO_COPY]
        if len(refs) < self.slice.pins:
            yield "Ref", self._apply_command(world, session_number, commands.Ref(SPEC.group))
        if refs:
            yield "Unref", self._apply_command(world, session_number, commands.Unref(refs[0].id))
        if has_action_budget(world, "close"):
            closing = commands.CloseSession(client_name(session_number), "close", number)
            yield "CloseSession", self._step_directory(world, closing, budget_name="close")

    def _iter_move_steps(self, world: World, session_number: int) -> Iterator[Step]:
        group = world.directory.state.groups.get(SPEC.group)
        for n in range(1, self.slice.nodes + 1):
            for allow in (False, True):
                if has_action_budget(world, "move"):
                    after = self._apply_command(
                        world,
                        session_number,
                        commands.Move(SPEC.group, node_name(n), allow_pinned=allow),
                        "move",
                    )
                    if self._is_command_accepted(world, after):
                        yield (
                            ("Move" if len(after.copy_ids) > len(world.copy_ids) else "Adopt"),
                            after,
                        )
            if has_action_budget(world, "replicate"):
                after = self._apply_command(
                    world, session_number, commands.Replicate(SPEC.group, node_name(n)), "replicate"
                )
                if self._is_command_accepted(world, after):
                    yield "Replicate", after
        if group is not None and group.target != NO_COPY:
            yield (
                "CancelMove",
                self._apply_command(
                    world, session_number, commands.CancelMove(SPEC.group, group.target)
                ),
            )
        for copy in world.copy_ids:
            yield (
                "DropReplica",
                self._apply_command(world, session_number, commands.DropReplica(SPEC.group, copy)),
            )

    def _is_command_accepted(self, world: World, after: World) -> bool:
        """Return whether a command changed the directory within the model's limit on copies.

        A refused command is not a step, so it consumes no budget.
        """
        return (
            len(after.copy_ids) <= self.slice.copies
            and self.projection.project_world(after)[0] != self.projection.project_world(world)[0]
        )

    def _iter_timer_steps(self, world: World) -> Iterator[Step]:
        state = world.directory.state
        yield "Tick", self._step_directory(world, Tick())
        for s in self._list_open_sessions(world):
            if has_action_budget(world, "close"):
                number = world.sessions[s - 1]
                yield (
                    "Expire",
                    self._step_directory(
                        world,
                        Tick(),
                        lambda d, i=number: d.leases.session_due.update({i: NOW}),
                        "close",
                    ),
                )
        for copy in state.copies.get(SPEC.group, ()):
            if copy.absent or copy.role is Role.INCOMING:
                label = "AbsentLimit" if copy.absent else "Deadline"
                yield (
                    label,
                    self._step_directory(
                        world, Tick(), lambda d, i=copy.id: expire_copy_timer(d, i)
                    ),
                )
            elif copy.node in state.membership.absence_due:  # its record does not show the absence
                yield (
                    "AbsentLimit",
                    self._step_directory(
                        world,
                        Tick(),
                        lambda d, i=copy.node: d.membership.absence_due.update({i: NOW}),
                    ),
                )
        for node in state.nodes.values():
            if node.alive and has_action_budget(world, "lapse"):
                yield (
                    "Lapse",
                    self._step_directory(
                        world,
                        Tick(),
                        lambda d, i=node.name: d.leases.node_due.update({i: NOW}),
                        "lapse",
                    ),
                )
        if has_action_budget(world, "restart"):
            yield "Restart", self._restart_directory(world)

    def _restart_directory(self, world: World) -> World:
        """Restart the directory in a new term, using only its committed writes (DUR-1)."""
        directory = world.directory
        restarted = Directory(directory.config, Directory.load(world.tables))
        tables = apply_writes(world.tables, restarted.start(NOW).persist)
        return evolve(
            world,
            directory=restarted,
            tables=tables,
            left=decrement_action_budget(world.left, "restart"),
            parts=[-1, world.parts[1]],
        )

    def _iter_delivery_steps(
        self, world: World, number: int, target: str, message: Any
    ) -> Iterator[Step]:
        if target == DIRECTORY:
            yield from self._iter_directory_delivery_steps(world, message)
            return
        n = int(target[6:])
        state = world.nodes[n - 1].state
        if state.fenced:
            return
        if isinstance(message, requests.Read):
            copy = state.copies.get(message.copy)
            serving = any(op.token == message.token for op in state.ops.values())
            if not serving or (copy is not None and model_phase_of_copy(state, copy) != "verified"):
                yield "DoServeRead", self._step_node(world, n, message)
            return
        if isinstance(message, orders.HeartbeatSeen):
            if has_action_budget(world, "tell") and is_inventory_request_current(state, message):
                yield "DoTakeAsk", self._step_node(world, n, message, budget_name="tell")
            return
        yield NODE_MESSAGE_LABELS[type(message)], self._step_node(world, n, message)

    def _iter_directory_delivery_steps(self, world: World, message: Any) -> Iterator[Step]:
        state = world.directory.state
        node = state.nodes[message.node]
        if isinstance(message, reports.Register):
            needs_no_budget = node.alive or (
                node.boot != message.boot and node.incarnation != message.over
            )
            if needs_no_budget or has_action_budget(world, "register"):
                yield (
                    "DoHearRegister",
                    self._step_directory(
                        world, message, budget_name="" if needs_no_budget else "register"
                    ),
                )
            return
        if not node.alive or node.incarnation != message.incarnation:
            yield "DoStaleReport", self._step_directory(world, message)
        elif isinstance(message, reports.Inventory):
            if has_action_budget(world, "hear"):
                yield "DoHearInventory", self._step_directory(world, message, budget_name="hear")
        else:
            fact = message.facts[0]
            is_unrecorded = fact.copy not in state.group_of and isinstance(
                fact, reports.Sealed | reports.CopyDone
            )
            if not is_unrecorded or has_action_budget(world, "hear"):
                yield (
                    "DoHearFact",
                    self._step_directory(
                        world, message, budget_name="hear" if is_unrecorded else ""
                    ),
                )

    def _iter_node_steps(self, world: World, node_number: int) -> Iterator[Step]:
        state = world.nodes[node_number - 1].state
        for op in state.ops.values():
            yield self._complete_op(world, node_number, op)
        for copy in state.copies.values():
            copy_phase = model_phase_of_copy(state, copy)
            if copy_phase in WRITE_PHASES:
                yield from self._iter_client_write_steps(
                    world, node_number, copy.id, copy_phase, copy.writer
                )
            elif copy_phase == "verified" and has_action_budget(world, "twist"):
                end = requests.EndWrite(client_name(1), "again", copy.id, MANIFEST)
                yield "EndWriteAgain", self._step_node(world, node_number, end, budget_name="twist")
            elif copy_phase in FETCH_PHASES and has_action_budget(world, "twist"):
                yield (
                    "JobDeadline",
                    self._step_node(
                        world,
                        node_number,
                        Tick(),
                        lambda x, i=copy.id: expire_transfer_deadline(x, i),
                        "twist",
                    ),
                )
            guards = [guard for guard in state.guards.values() if guard.copy == copy.id]
            if len(guards) < self.slice.touch:
                acquire = requests.Acquire(
                    client_name(1), f"r{copy.id}.{len(guards)}", "process:reader", copy.id
                )
                yield "ReaderComes", self._step_node(world, node_number, acquire)
            if guards:
                label = "ReaderGoes" if copy_phase == "verified" else "AccessEnds"
                yield (
                    label,
                    self._step_node(
                        world, node_number, requests.Let(client_name(1), "let", guards[-1].guard)
                    ),
                )
        link = state.link
        if link.registered:
            node = world.directory.state.nodes[node_name(node_number)]
            current = node.alive and node.incarnation == link.incarnation
            if not current or has_action_budget(world, "tell"):
                yield "Heartbeat", self._deliver_heartbeat(world, node_number)
            if has_action_budget(world, "tell"):
                due = evolve(link, inventory_at=NOW)
                yield (
                    "TellInventory",
                    self._step_node(
                        world, node_number, Tick(), lambda x: setattr(x, "link", due), "tell"
                    ),
                )

    def _deliver_heartbeat(self, world: World, node_number: int) -> World:
        """Make a node send a heartbeat, and deliver it to the directory at once.

        Delayed heartbeats are omitted, because they carry nothing that a current one does not.
        """
        node = world.nodes[node_number - 1].copy()
        node.state.link = evolve(node.state.link, heartbeat_at=NOW)
        heartbeats = [
            send.message
            for send in node.step(Tick(), NOW).send
            if isinstance(send.message, reports.Heartbeat)
        ]
        # Strip the facts, because heartbeats in the TLA+ model carry none. The model's reports can
        # instead arrive at any time.
        heartbeat = evolve(heartbeats[0], facts=())
        return self._step_directory(
            evolve(world, nodes=replace_node(world.nodes, node_number, node)), heartbeat
        )

    def _iter_client_write_steps(
        self, world: World, node_number: int, copy: CopyId, copy_phase: str, writer: Any
    ) -> Iterator[Step]:
        write = requests.Write(writer, f"w{copy}", copy, (0,), CHECKSUMS)
        if copy_phase == "reserved":
            yield "Write", self._step_node(world, node_number, write)
        if copy_phase == "stored":
            yield (
                "EndWrite",
                self._step_node(
                    world, node_number, requests.EndWrite(writer, f"e{copy}", copy, MANIFEST)
                ),
            )
        if copy_phase == "stored" and has_action_budget(world, "twist"):
            yield "WriteAgain", self._step_node(world, node_number, write, budget_name="twist")
        if has_action_budget(world, "twist"):
            yield (
                "AbortWrite",
                self._step_node(
                    world,
                    node_number,
                    requests.AbortWrite(writer, f"a{copy}", copy),
                    budget_name="twist",
                ),
            )

    def _complete_op(self, world: World, node_number: int, op: StorageOp) -> Step:
        """Return the step in which a storage operation on node `n` completes."""
        state = world.nodes[node_number - 1].state
        copy_phase = model_phase_of_copy(state, state.copies[op.copy])
        if op.kind is OpKind.RELEASE:
            return "Released", self._step_node(
                world, node_number, events.InstanceReleased(op.job, op.copy)
            )
        if op.kind is OpKind.LOAD:
            return "DoServed", self._step_node(
                world, node_number, events.BlocksLoaded(op.job, op.copy, CHECKSUMS)
            )
        label = COMPLETION_LABELS.get(copy_phase, "AccessEnds")
        if op.kind is OpKind.STORE:
            return label, self._step_node(world, node_number, events.BlocksStored(op.job, op.copy))
        return label, self._step_node(
            world, node_number, events.InstanceVerified(op.job, op.copy, MANIFEST)
        )

    def _iter_crash_steps(self, world: World, node_number: int) -> Iterator[Step]:
        """Yield the step in which node `n` crashes, restarts empty and sends `Register`."""
        if not has_action_budget(world, "crash"):
            return
        boot = world.boots[node_number - 1] + 1
        node = Node(make_node_config(node_number), f"{node_name(node_number)}-{boot}")
        ready = node.step(Tick(), NOW)
        boots = (*world.boots[: node_number - 1], boot, *world.boots[node_number:])
        left = decrement_action_budget(world.left, "crash")
        after = evolve(
            world,
            nodes=replace_node(world.nodes, node_number, node),
            boots=boots,
            left=left,
            parts=[world.parts[0], -1],
        )
        yield "Crash", self._add_sent_messages(after, ready)


COMPLETION_LABELS = {
    "storing": "Stored",
    "verifying": "Verified",
    "filling": "Filled",
    "checking": "Checked",
}
NODE_MESSAGE_LABELS: dict[type, str] = {
    orders.Order: "DoTakeOrder",
    orders.Registered: "DoTakeRegistered",
    orders.NameTaken: "DoOnNameTaken",
    orders.RegisterAgain: "DoTakeAgain",
    orders.FencedOff: "DoTakeFenced",
    requests.Blocks: "DoBlocksCame",
    requests.NodeRefused: "DoSourceRefused",
}


def has_action_budget(world: World, budget: str) -> bool:
    return world.left[BUDGETS.index(budget)] > 0


def decrement_action_budget(remaining: tuple[int, ...], budget: str) -> tuple[int, ...]:
    if not budget:
        return remaining
    index = BUDGETS.index(budget)
    return (*remaining[:index], remaining[index] - 1, *remaining[index + 1 :])


def replace_node(nodes: tuple[Node, ...], node_number: int, node: Node) -> tuple[Node, ...]:
    return (*nodes[: node_number - 1], node, *nodes[node_number:])


def is_inventory_request_current(state: NodeState, request: orders.HeartbeatSeen) -> bool:
    """Return whether an inventory request is current, so that the node acts on it.

    Only a current request counts against the model's limit on inventories.
    """
    return request.incarnation == state.link.incarnation and request.term >= state.link.term


def expire_copy_timer(state: DirectoryState, copy: CopyId) -> None:
    """Make the timer of a copy expire now in the directory."""
    listed = state.copies[SPEC.group]
    state.copies[SPEC.group] = tuple(
        [evolve(each, due=NOW) if each.id == copy else each for each in listed]
    )
    refresh_group_background_work(state, SPEC.group)


def expire_transfer_deadline(state: NodeState, copy: CopyId) -> None:
    state.jobs[copy] = evolve(state.jobs[copy], deadline=NOW)
