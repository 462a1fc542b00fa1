"""Successor generation: the enabled steps of a world state.

A state consists of parts: one per participant, the shared stores and the fault budgets. Each action
of a client, node or directory, and each message delivery, depends on only a few of these parts. So
it is computed once per combination of those parts, and cached as a `Change`: an amount to add to
the packed state, and the messages to put in flight. Computing a state's successors then takes only
additions.
"""

from __future__ import annotations

from collections.abc import Iterator
from math import prod
from typing import Any

from pinfold.core.directory.state import DirectoryState
from pinfold.core.ids import SessionId
from pinfold.verify.checker import directory_model, quiescence
from pinfold.verify.checker.node_model import ANY_TIME, FOR_REPAIR, WHEN_IDLE, NodeModel
from pinfold.verify.checker.participants import NO_OUTPUTS, TO_DIRECTORY
from pinfold.verify.checker.pool import (
    CLIENT_BITS,
    DIRECTORY_BITS,
    NODE_BITS,
    STORE_BITS,
    BitLayout,
    MessageSets,
    cached_method,
)
from pinfold.verify.checker.scripted_client import ClientModel
from pinfold.verify.checker.step_cache import Description, DirectoryStep, Label, StepCache
from pinfold.verify.checker.storage_model import StoredBlocks
from pinfold.verify.checker.world_file import WorldFile

State = tuple[int, ...]
DIR = 0
DEPOSED = 1
STORE = 2
NODES = 3

Successor = tuple[int, bool, Label]
"""`(packed state, whether the step is a fault, label)`."""

Change = tuple[int, int, bool, Label, "ResponseDelivery | None"]
"""The cached effect of one step on a packed world state.

The fields are the amount to add to the packed state, the ID of the set of sent messages, whether
the step is a fault, its label, and its responses to clients. If there are responses,
`ResponseDelivery.get_state_changes` adds their effect on the clients.
"""

STORE_REPAIRS = ("", "repair", "scan")
CRASH_DURING_COMMIT = "crash directory with a commit under way"
CRASH_BEFORE_SEND = "it dies after the commit, before it speaks"


class SuccessorGenerator:
    """The generator of one world's enabled steps.

    If it raises `InvariantViolation`, `step_cache.trying` is the label of the violating step.
    """

    def __init__(self, file: WorldFile, step_cache: StepCache) -> None:
        self.file = file
        self.step_cache = step_cache
        self.participants = participants = step_cache.participants
        self.clients = NODES + len(participants.nodes)
        self.budget = self.clients + len(participants.clients)
        self.fixed = self.budget + 1
        self.layout = layout = BitLayout(
            [
                DIRECTORY_BITS,
                DIRECTORY_BITS if file.get_fault_budget("depose") else 0,
                STORE_BITS if participants.stores else 0,
                *[NODE_BITS] * len(participants.nodes),
                *[CLIENT_BITS] * len(participants.clients),
                prod(limit + 1 for _, limit in file.faults).bit_length(),
            ]
        )
        self.top = layout.top
        self.low = layout.low
        all_nodes = range(NODES, self.clients)
        all_clients = range(self.clients, self.budget)
        self.nodes_mask = layout.mask_for_fields(all_nodes)
        self.clients_mask = layout.mask_for_fields(all_clients)
        self.cluster_mask = layout.mask_for_fields(range(self.clients))
        self._idle_mask = layout.masks[DIR] | self.nodes_mask
        self._idle_mask |= layout.mask_for_fields(
            [
                self.clients + index
                for index, script in enumerate(step_cache.scripts)
                if script[0][0].is_call
            ]
        )
        self._to_directory_mask = layout.mask_for_fields([DIR, DEPOSED, self.budget])

        self._changes_by_client: list[tuple[int, int, dict[int, list[Change]]]] = [
            (position, layout.mask_for_fields([position, self.budget]), {})
            for position in all_clients
        ]
        self._changes_by_node: list[tuple[int, int, dict[int, list[Change]]]] = [
            (position, layout.mask_for_fields([position, STORE, self.budget]), {})
            for position in all_nodes
        ]
        self._changes_by_directory: dict[int, list[Change]] = {}
        self._boot_numbers: dict[tuple[object, ...], int] = {}
        self._changes_by_message: dict[int, list[Change]] = {}
        self.seen_kinds: set[tuple[str, bool]] = set()
        """The kinds of step seen in reachable states, as `(kind, whether it was a fault)`."""
        self.deposed_has_sent = False
        self._delivery_masks = [layout.mask_for_fields([each, self.budget]) for each in all_nodes]
        self.message_sets = MessageSets(self.top, self._get_delivery_mask)

    def _get_delivery_mask(self, message_id: int) -> int:
        message = self.participants.messages.items[message_id]
        is_for_directory = message.kind == TO_DIRECTORY
        return self._to_directory_mask if is_for_directory else self._delivery_masks[message.index]

    def list_nodes(self, packed_parts: int) -> list[NodeModel]:
        parts = self.layout.unpack(packed_parts)
        return [self.step_cache.nodes.items[each] for each in parts[NODES : self.clients]]

    def list_clients(self, packed_parts: int) -> list[ClientModel]:
        parts = self.layout.unpack(packed_parts)
        return [self.step_cache.clients.items[each] for each in parts[self.clients : self.budget]]

    def get_directory(self, packed_parts: int) -> directory_model.DirectoryModel:
        return self.step_cache.directories.items[self.layout.unpack(packed_parts)[DIR]]

    def get_store(self, packed_parts: int) -> StoredBlocks:
        return self.step_cache.stores.items[self.layout.unpack(packed_parts)[STORE]]

    def successors(self, state: int) -> list[Successor]:
        """Return the enabled steps of a packed state, in a deterministic order.

        The caller must check the invariants of the states that it has not seen before.
        """
        steps: list[Successor] = []
        add = steps.append
        send_delta = self.message_sets.compute_state_delta_for_sent_messages
        top = self.top
        packed_parts = state & self.low
        for changes, others in self._list_transitions_of_enabled_steps(packed_parts, state >> top):
            base = packed_parts | others << top
            for change in changes:
                _, _, _, _, delivery = change
                for delta, sent, fault, label, _ in (
                    (change,) if delivery is None else delivery.get_state_changes(packed_parts)
                ):
                    add((base + delta + (send_delta(others, sent) if sent else 0), fault, label))
        return steps

    def _list_transitions_of_enabled_steps(
        self, packed_parts: int, in_flight: int
    ) -> list[tuple[list[Change], int]]:
        """Return the effects of all enabled steps, grouped by participant or delivered message.

        Each list is paired with the ID of the set of messages that stay in flight.
        """
        top = self.top
        alive = self._find_alive_clients(packed_parts & self.clients_mask)
        idle = not in_flight and self.file.repair and self._is_idle(packed_parts & self._idle_mask)
        all_changes = []
        idle_bit = idle << top
        for position, mask, cache in self._changes_by_client:
            key = packed_parts & mask | idle_bit
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = list(
                    self._iter_client_changes(self.layout.unpack(packed_parts), position, idle)
                )
            if changes:
                if self.file.quick_exit and len(changes) == 1 and _is_client_exit(changes[0]):
                    return [(changes, in_flight)]
                all_changes.append((changes, in_flight))
        if in_flight:
            for shifted_id, mask, others in self.message_sets.list_deliverable_messages(in_flight):
                key = packed_parts & mask | shifted_id
                changes = self._changes_by_message.get(key)
                if changes is None:
                    changes = self._changes_by_message[key] = list(
                        self._iter_message_changes(
                            self.layout.unpack(packed_parts), shifted_id >> top
                        )
                    )
                all_changes.append((changes, others))
        for position, mask, cache in self._changes_by_node:
            needs_repair = idle and self._needs_repair(
                packed_parts & (self.layout.masks[DIR] | self.layout.masks[position]), position
            )
            key = packed_parts & mask | (idle | needs_repair << 1 | alive << 2) << top
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = list(
                    self._iter_node_changes(
                        self.layout.unpack(packed_parts), position, idle, needs_repair
                    )
                )
            if changes:
                all_changes.append((changes, in_flight))
        wanted = (
            self._find_needed_store_repair(packed_parts & self.cluster_mask)
            if idle and self.participants.stores
            else 0
        )
        boots = self._number_node_boots(packed_parts & self.nodes_mask)
        key = (
            packed_parts & self._to_directory_mask
            | (idle | wanted << 1 | (alive | boots << len(self._changes_by_client)) << 3) << top
        )
        changes = self._changes_by_directory.get(key)
        if changes is None:
            changes = self._changes_by_directory[key] = list(
                self._iter_directory_changes(
                    self.layout.unpack(packed_parts), idle, STORE_REPAIRS[wanted]
                )
            )
        if changes:
            all_changes.append((changes, in_flight))
        return all_changes

    @cached_method
    def _find_alive_clients(self, key: int) -> int:
        """Return the bit mask of the clients that are alive."""
        return sum([model.alive << model.index for model in self.list_clients(key)])

    @cached_method
    def _number_node_boots(self, key: int) -> int:
        """Return a number for the nodes' running processes, on which lease expiry depends."""
        boots = tuple([model.machine and model.machine.boot for model in self.list_nodes(key)])
        return self._boot_numbers.setdefault(boots, len(self._boot_numbers))

    @cached_method
    def _is_idle(self, key: int) -> bool:
        """Return whether all I/O, commits and real clients' inboxes are drained."""
        clients = zip(self.step_cache.scripts, self.list_clients(key), strict=True)
        return not (
            self.get_directory(key).uncommitted
            or any(model.operations for model in self.list_nodes(key))
            or any(
                script[0][0].is_call and model.application and model.application.inbox
                for script, model in clients
            )
        )

    @cached_method
    def _needs_repair(self, key: int, position: int) -> bool:
        """Return whether this node's heartbeat or inventory could repair something."""
        machine = self.get_directory(key).machine
        model = self.list_nodes(key)[position - NODES]
        return machine is not None and quiescence.node_needs_repair(machine.state, model)

    @cached_method
    def _find_needed_store_repair(self, key: int) -> int:
        """Return the repair that the shared stores need, as an index into `STORE_REPAIRS`."""
        machine = self.get_directory(key).machine
        if machine is None:
            return 0
        return STORE_REPAIRS.index(
            quiescence.find_needed_store_repair(
                self.participants, machine.state, self.list_nodes(key), self.get_store(key)
            )
        )

    def _charge_fault_budget(
        self, budget: int, trigger: str, idle: bool, needs_repair: bool
    ) -> tuple[int, bool]:
        """Charge an action to the fault budget, if running it now counts as a fault.

        Return `(ID of the remaining budget, whether it is a fault)`. The ID is -1 if the budget is
        exhausted, so that the action cannot run.
        """
        if (
            trigger == ANY_TIME
            or (trigger == WHEN_IDLE and idle)
            or (trigger == FOR_REPAIR and needs_repair)
        ):
            return budget, False
        return self.step_cache.spend_fault_budget(
            budget,
            "early" if trigger == WHEN_IDLE else "beat" if trigger == FOR_REPAIR else trigger,
        ), True

    def _make_change(
        self, parts: State, new: dict[int, int], label: Label, fault: bool, *duplicates: int
    ) -> Change:
        """Return the `Change` that gives the parts at the positions in `new` their new IDs.

        `duplicates` are delivered messages that also stay in flight.
        """
        description, (sent, received) = label
        sent += duplicates
        self.seen_kinds.add((self._classify_step(description), fault))
        delta = sum([new[at] - parts[at] << self.layout.shifts[at] for at in new])
        budget = new.get(self.budget, parts[self.budget])
        delivery = ResponseDelivery(self, budget, delta, sent, fault, label) if received else None
        return delta, self.message_sets.intern_set(sent), fault, label, delivery

    def _classify_step(self, description: tuple[Any, ...]) -> str:
        """Return a step's kind, such as "crash node", without participant names or IDs.

        The coverage report uses these kinds.
        """
        verb = str(description[0])
        if description[-1] == f"and {CRASH_BEFORE_SEND}":
            return CRASH_BEFORE_SEND
        if verb in self.participants.clients:
            return str(description[1])
        if verb == "due":
            return (
                "due "
                f"{description[2] if description[1] in self.participants.nodes else description[1]}"
            )
        if verb == "crash":
            return "crash node" if description[1] in self.participants.nodes else "crash directory"
        return verb

    def _iter_client_changes(self, parts: State, position: int, idle: bool) -> Iterator[Change]:
        for label, trigger, model_id, _ in self.step_cache.list_client_actions(parts[position]):
            budget, fault = self._charge_fault_budget(parts[self.budget], trigger, idle, False)
            if budget >= 0:
                yield self._make_change(
                    parts, {position: model_id, self.budget: budget}, label, fault
                )

    def _iter_message_changes(self, parts: State, message_id: int) -> Iterator[Change]:
        """Yield the possible effects of one message in flight: delivery, duplication or loss."""
        message = self.participants.messages.items[message_id]
        position = NODES + message.index
        if message.kind == TO_DIRECTORY:
            yield from self._iter_directory_deliveries(parts, message_id)
        elif self.step_cache.nodes.items[parts[position]].machine is None:
            yield self._make_change(parts, {}, (("undeliverable", message_id), NO_OUTPUTS), False)
        else:
            model_id, label = self.step_cache.deliver_to_node(parts[position], message_id)
            yield self._make_change(parts, {position: model_id}, label, False)
            yield from self._iter_duplicate(parts, {position: model_id}, label, message_id)
        drop = self.step_cache.spend_fault_budget(parts[self.budget], "drop")
        if drop >= 0:
            yield self._make_change(
                parts, {self.budget: drop}, (("drop", message_id), NO_OUTPUTS), True
            )

    def _iter_duplicate(
        self, parts: State, new: dict[int, int], label: Label, message_id: int
    ) -> Iterator[Change]:
        """Yield a delivery that leaves its message in flight, if the budget allows one."""
        budget = self.step_cache.spend_fault_budget(parts[self.budget], "duplicate")
        if budget >= 0:
            _, outputs = label
            label = (("duplicate", message_id), outputs)
            yield self._make_change(parts, new | {self.budget: budget}, label, True, message_id)

    def _iter_directory_deliveries(self, parts: State, message_id: int) -> Iterator[Change]:
        step_cache = self.step_cache
        budget = parts[self.budget]
        if step_cache.directories.items[parts[DIR]].machine is not None:
            step = model_id, label, persisted = step_cache.deliver_to_directory(
                parts[DIR], message_id
            )
            yield from self._iter_directory_step(parts, step, budget, False)
            yield from self._iter_duplicate(parts, {DIR: model_id}, label, message_id)
            if persisted:
                description = ("crash in a commit that did not happen", message_id)
                yield from self._iter_directory_crash(parts, parts[DIR], budget, description)
        if step_cache.directories.items[parts[DEPOSED]].messages_left:
            model_id, label, _ = step_cache.deliver_to_directory(parts[DEPOSED], message_id)
            self.deposed_has_sent |= _has_outputs(label)
            yield self._make_change(parts, {DEPOSED: model_id}, label, False)

    def _iter_directory_step(
        self, parts: State, step: DirectoryStep, budget: int, fault: bool
    ) -> Iterator[Change]:
        """Yield a directory step, and a variant that crashes between commit and send."""
        model_id, label, persisted = step
        yield self._make_change(parts, {DIR: model_id, self.budget: budget}, label, fault)
        if persisted and not self.file.pipelined:
            description = (*label[0], f"and {CRASH_BEFORE_SEND}")
            yield from self._iter_directory_crash(parts, model_id, budget, description)

    def _iter_directory_crash(
        self,
        parts: State,
        model_id: int,
        budget: int,
        description: Description,
        committed: bool = False,
    ) -> Iterator[Change]:
        """Yield a crash of the directory in the state `model_id`, if `budget` allows one."""
        budget = self.step_cache.spend_fault_budget(budget, "crash_directory")
        if budget >= 0:
            if committed:
                self.seen_kinds.add((CRASH_DURING_COMMIT, True))
            new = {DIR: self.step_cache.crash_directory(model_id, committed), self.budget: budget}
            yield self._make_change(parts, new, (description, NO_OUTPUTS), True)

    def _iter_directory_changes(
        self, parts: State, idle: bool, needed_store_repair: str
    ) -> Iterator[Change]:
        step_cache = self.step_cache
        if step_cache.directories.items[parts[DIR]].machine is None:
            model_id, label, _ = step_cache.restart_directory(parts[DIR])
            yield self._make_change(parts, {DIR: model_id}, label, False)
            return
        for action in step_cache.list_directory_actions(parts[DIR]):
            needs_repair = bool(needed_store_repair) and action.subject == needed_store_repair
            trigger = self._choose_action_enabling_condition(parts, action)
            budget, fault = self._charge_fault_budget(
                parts[self.budget], trigger, idle, needs_repair
            )
            if budget < 0:
                continue
            step = step_cache.run_directory_action(action)
            model_id, label, _ = step
            if model_id != parts[DIR] or _has_outputs(label):
                yield from self._iter_directory_step(parts, step, budget, fault)
        yield from self._iter_directory_faults(parts)
        if parts[DEPOSED] != step_cache.no_directory:
            yield from self._iter_superseded_directory_steps(parts)

    def _choose_action_enabling_condition(
        self, parts: State, action: directory_model.DirectoryAction
    ) -> str:
        """Return the condition under which a directory action can run in this state.

        The expiry of a dead client's session, or of a dead node's lease, does not count as a fault.
        """
        if action.subject == "node" and self._has_node_exited(parts, action.subject_id):
            return WHEN_IDLE
        if action.subject == "session":
            step_cache = self.step_cache
            directory = step_cache.directories.items[parts[DIR]].machine
            assert directory is not None
            session = SessionId(action.subject_id)
            if self.file.quick_exit and not _owns_anything(directory.state, session):
                return action.trigger
            name = directory.state.sessions[session].client.partition("/")[2]
            position = self.clients + self.participants.clients.index(name)
            if not step_cache.clients.items[parts[position]].alive:
                return WHEN_IDLE
        return action.trigger

    def _has_node_exited(self, parts: State, index: int) -> bool:
        """Return whether the recorded node process has exited, even if the node restarted."""
        node = self.step_cache.nodes.items[parts[NODES + index]].machine
        directory = self.step_cache.directories.items[parts[DIR]].machine
        return node is None or (
            directory is not None and directory.state.nodes[node.config.name].boot != node.boot
        )

    def _iter_directory_faults(self, parts: State) -> Iterator[Change]:
        step_cache = self.step_cache
        budget = parts[self.budget]
        yield from self._iter_directory_crash(parts, parts[DIR], budget, ("crash", "directory"))
        if step_cache.directories.items[parts[DIR]].uncommitted:
            description = ("crash after the commit", "directory")
            yield from self._iter_directory_crash(parts, parts[DIR], budget, description, True)
        depose = step_cache.spend_fault_budget(budget, "depose")
        if depose >= 0 and parts[DEPOSED] == step_cache.no_directory:
            old, new, label = step_cache.supersede_directory(parts[DIR])
            yield self._make_change(
                parts, {DIR: new, DEPOSED: old, self.budget: depose}, label, True
            )

    def _iter_superseded_directory_steps(self, parts: State) -> Iterator[Change]:
        """Yield the steps of a deposed directory: a tick, and its eventual exit."""
        for action in self.step_cache.list_directory_actions(parts[DEPOSED]):
            if action.label[0] == "tick":
                model_id, (_, outputs), _ = self.step_cache.run_directory_action(action)
                if model_id != parts[DEPOSED] or outputs != NO_OUTPUTS:
                    self.deposed_has_sent |= outputs != NO_OUTPUTS
                    label = (("tick of the deposed",), outputs)
                    yield self._make_change(parts, {DEPOSED: model_id}, label, False)
        label = (("the deposed directory ends",), NO_OUTPUTS)
        yield self._make_change(parts, {DEPOSED: self.step_cache.no_directory}, label, False)

    def _iter_node_changes(
        self, parts: State, position: int, idle: bool, needs_repair: bool
    ) -> Iterator[Change]:
        step_cache = self.step_cache
        for action in step_cache.list_node_actions(parts[position], parts[STORE]):
            if (
                action.dead_client >= 0
                and step_cache.clients.items[parts[self.clients + action.dead_client]].alive
            ):
                continue
            budget, fault = self._charge_fault_budget(
                parts[self.budget], action.trigger, idle, needs_repair
            )
            if budget < 0:
                continue
            model_id, store, label = step_cache.run_node_action(action)
            if model_id != parts[position] or _has_outputs(label):
                new = {position: model_id, STORE: store, self.budget: budget}
                yield self._make_change(parts, new, label, fault)


def _has_outputs(label: Label) -> bool:
    _, outputs = label
    return outputs != NO_OUTPUTS


def _is_client_exit(change: Change) -> bool:
    _, _, _, (description, _), _ = change
    return description[1:] == ("die",)


def _owns_anything(state: DirectoryState, session: SessionId) -> bool:
    """Return whether the end of a session would release a hold, a write or a deferred command."""
    return (
        session in state.admission.deferred
        or any(hold.session == session for hold in state.holds)
        or any(group.writer == session for group in state.groups.values())
    )


LOST_RESPONSE = "the answer is lost"


class ResponseDelivery:
    """The delivery of a step's responses to clients, whose effect depends on the clients' states.

    The loss of a response is generated as an alternative step.
    """

    def __init__(
        self,
        generator: SuccessorGenerator,
        budget: int,
        delta: int,
        sent: tuple[int, ...],
        fault: bool,
        label: Label,
    ) -> None:
        self.generator = generator
        self.delta = delta
        self.sent = sent
        self.fault = fault
        self.label = label
        self.budget_after_drop = generator.step_cache.spend_fault_budget(budget, "drop")
        self.drop_delta = (
            self.budget_after_drop - budget << generator.layout.shifts[generator.budget]
        )
        _, (_, received) = label
        self.mask = generator.layout.mask_for_fields(
            {generator.clients + index for index, _ in received}
        )
        self.cached_changes: dict[int, list[Change]] = {}

    def get_state_changes(self, packed_parts: int) -> list[Change]:
        key = packed_parts & self.mask
        changes = self.cached_changes.get(key)
        if changes is None:
            changes = self.cached_changes[key] = self._compute_delivery_transitions(
                self.generator.layout.unpack(packed_parts)
            )
        return changes

    def _compute_delivery_transitions(self, parts: State) -> list[Change]:
        generator = self.generator
        description, (sent, received) = self.label
        after = list(parts)
        outgoing = self.sent
        for index, message_id in received:
            position = generator.clients + index
            after[position], replies = generator.step_cache.deliver_to_client(
                after[position], message_id
            )
            outgoing += replies
        clients_delta = generator.layout.pack(after) - generator.layout.pack(parts)
        set_id = generator.message_sets.intern_set(outgoing)
        changes: list[Change] = [(self.delta + clients_delta, set_id, self.fault, self.label, None)]
        if self.budget_after_drop >= 0:
            set_id = generator.message_sets.intern_set(self.sent)
            for index, message_id in received:
                if generator.step_cache.clients.items[parts[generator.clients + index]].alive:
                    lost = ((*description, f"and {LOST_RESPONSE}:", message_id), (sent, ()))
                    generator.seen_kinds.add((LOST_RESPONSE, True))
                    changes.append((self.delta + self.drop_delta, set_id, True, lost, None))
        return changes
