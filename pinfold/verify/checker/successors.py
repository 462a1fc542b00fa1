"""Successor generation: the enabled steps of a world state.

A state consists of parts: one per participant, the shared stores and the fault budgets. Each action
of a client, node or directory, and each message delivery, depends on only a few of these parts. So
it is computed once per combination of those parts, and cached as a `Change`: an amount to add to
the packed state, and the messages to put in flight. Computing a state's successors then takes only
additions.
"""

from __future__ import annotations

from typing import Any

from pinfold.core.ids import SessionId
from pinfold.verify.checker import directory_model, quiescence
from pinfold.verify.checker.node_model import ANY_TIME, FOR_REPAIR, WHEN_IDLE
from pinfold.verify.checker.participants import NO_OUTPUTS, TO_DIRECTORY
from pinfold.verify.checker.pool import (
    CLIENT_BITS,
    DIRECTORY_BITS,
    NODE_BITS,
    STORE_BITS,
    BitLayout,
    MessageSets,
)
from pinfold.verify.checker.step_cache import DirectoryStep, Label, StepCache
from pinfold.verify.checker.world_file import WorldFile

State = tuple[int, ...]
DIR, DEPOSED, STORE, NODES = 0, 1, 2, 3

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
        budgets = 1
        for _, limit in file.faults:
            budgets *= limit + 1
        deposed_bits, stores = (
            DIRECTORY_BITS if file.get_fault_budget("depose") else 0,
            STORE_BITS if participants.stores else 0,
        )
        nodes, clients = (
            [NODE_BITS] * len(participants.nodes),
            [CLIENT_BITS] * len(participants.clients),
        )
        self.layout = layout = BitLayout(
            [DIRECTORY_BITS, deposed_bits, stores, *nodes, *clients, budgets.bit_length()]
        )
        self.top, self.low = layout.top, layout.low
        all_nodes, all_clients = range(NODES, self.clients), range(self.clients, self.budget)
        self.nodes_mask, self.clients_mask = (
            layout.mask_for_fields(all_nodes),
            layout.mask_for_fields(all_clients),
        )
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
        self._to_node_masks = [
            layout.mask_for_fields([position, self.budget]) for position in all_nodes
        ]
        self._changes_by_client: list[tuple[int, int, dict[int, list[Change]]]] = [
            (position, layout.mask_for_fields([position, self.budget]), {})
            for position in all_clients
        ]
        self._changes_by_node: list[tuple[int, int, dict[int, list[Change]]]] = [
            (position, layout.mask_for_fields([position, STORE, self.budget]), {})
            for position in all_nodes
        ]
        self._changes_by_directory: dict[int, list[Change]] = {}
        self._changes_by_message: dict[int, list[Change]] = {}
        self.seen_kinds: set[tuple[str, bool]] = set()
        """The kinds of step seen in reachable states, as `(kind, whether it was a fault)`."""
        self.deposed_has_sent = False
        self._alive: dict[int, int] = {}
        self._down: dict[int, int] = {}
        self._idle: dict[int, int] = {}
        self._repairs: dict[int, bool] = {}
        self._store_needs: dict[int, int] = {}
        masks = [self._to_directory_mask, *self._to_node_masks]
        self.message_sets = MessageSets(
            self.top, lambda message_id: masks[self._recipient_index(message_id)]
        )

    def _recipient_index(self, message_id: int) -> int:
        """Return 0 for a message to the directory, else 1 plus the receiving node's index."""
        message = self.participants.messages.items[message_id]
        return 0 if message.kind == TO_DIRECTORY else 1 + message.index

    def successors(self, state: int) -> list[Successor]:
        """Return the enabled steps of a packed state, in a deterministic order.

        The caller must check the invariants of the states that it has not seen before.
        """
        steps: list[Successor] = []
        add, send_delta, top = (
            steps.append,
            self.message_sets.compute_state_delta_for_sent_messages,
            self.top,
        )
        packed_parts = state & self.low
        for changes, others in self._list_transitions_of_enabled_steps(packed_parts, state >> top):
            base = packed_parts | others << top
            for change in changes:
                delivery = change[4]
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
        alive = self._alive.get(packed_parts & self.clients_mask, -1)
        if alive < 0:
            alive = self._compute_alive_clients(packed_parts)
        idle = 0
        if not in_flight and self.file.repair:
            idle = self._idle.get(packed_parts & self._idle_mask, -1)
            if idle < 0:
                idle = self._compute_is_idle(packed_parts)
        all_changes = []
        idle_bit = idle << top
        for position, mask, cache in self._changes_by_client:
            key = packed_parts & mask | idle_bit
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = self._compute_client_transitions(
                    self.layout.unpack(packed_parts), position, bool(idle)
                )
            if changes:
                all_changes.append((changes, in_flight))
        if in_flight:
            for shifted_id, mask, others in self.message_sets.list_deliverable_messages(in_flight):
                key = packed_parts & mask | shifted_id
                changes = self._changes_by_message.get(key)
                if changes is None:
                    changes = self._changes_by_message[key] = (
                        self._compute_message_delivery_transitions(
                            self.layout.unpack(packed_parts), shifted_id >> top
                        )
                    )
                all_changes.append((changes, others))
        for position, mask, cache in self._changes_by_node:
            needs_repair = idle and self._needs_repair(packed_parts, position)
            key = packed_parts & mask | (idle | needs_repair << 1 | alive << 2) << top
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = self._compute_node_transitions(
                    self.layout.unpack(packed_parts), position, bool(idle), bool(needs_repair)
                )
            if changes:
                all_changes.append((changes, in_flight))
        wanted = (
            self._find_needed_store_repair(packed_parts) if idle and self.participants.stores else 0
        )
        down = self._down.get(packed_parts & self.nodes_mask, -1)
        if down < 0:
            down = self._compute_down_nodes(packed_parts)
        key = (
            packed_parts & self._to_directory_mask
            | (idle | wanted << 1 | (alive | down << len(self._changes_by_client)) << 3) << top
        )
        changes = self._changes_by_directory.get(key)
        if changes is None:
            computed = self._compute_directory_transitions(
                self.layout.unpack(packed_parts), bool(idle), STORE_REPAIRS[wanted]
            )
            changes = self._changes_by_directory[key] = computed
        if changes:
            all_changes.append((changes, in_flight))
        return all_changes

    def _compute_alive_clients(self, packed_parts: int) -> int:
        """Compute and cache the bit mask of the clients that are alive."""
        clients = self.step_cache.clients.items
        model_ids = self.layout.unpack(packed_parts)[self.clients : self.budget]
        mask = sum([clients[model_id].alive << index for index, model_id in enumerate(model_ids)])
        self._alive[packed_parts & self.clients_mask] = mask
        return mask

    def _compute_down_nodes(self, packed_parts: int) -> int:
        """Compute and cache the bit mask of the nodes that are down."""
        nodes = self.step_cache.nodes.items
        model_ids = self.layout.unpack(packed_parts)[NODES : self.clients]
        mask = sum(
            [(nodes[model_id].machine is None) << index for index, model_id in enumerate(model_ids)]
        )
        self._down[packed_parts & self.nodes_mask] = mask
        return mask

    def _compute_is_idle(self, packed_parts: int) -> int:
        """Compute and cache whether all I/O, commits and real clients' inboxes are drained."""
        parts = self.layout.unpack(packed_parts)
        nodes = self.step_cache.nodes.items
        held = self.step_cache.directories.items[parts[DIR]].uncommitted
        is_idle = not held and not any(
            nodes[model_id].operations for model_id in parts[NODES : self.clients]
        )
        applications = [
            self.step_cache.clients.items[model_id].application
            for model_id in parts[self.clients : self.budget]
        ]
        is_idle = is_idle and not any(
            application and application.inbox for application in applications
        )
        self._idle[packed_parts & self._idle_mask] = is_idle
        return is_idle

    def _needs_repair(self, packed_parts: int, position: int) -> bool:
        """Return whether this node's heartbeat or inventory could repair something."""
        key = packed_parts & (self.layout.masks[DIR] | self.layout.masks[position])
        cached = self._repairs.get(key)
        if cached is None:
            parts = self.layout.unpack(packed_parts)
            machine = self.step_cache.directories.items[parts[DIR]].machine
            model = self.step_cache.nodes.items[parts[position]]
            cached = self._repairs[key] = machine is not None and quiescence.node_needs_repair(
                machine.state, model
            )
        return cached

    def _find_needed_store_repair(self, packed_parts: int) -> int:
        """Return the repair that the shared stores need, as an index into `STORE_REPAIRS`."""
        key = packed_parts & self.cluster_mask
        cached = self._store_needs.get(key)
        if cached is None:
            parts = self.layout.unpack(packed_parts)
            machine = self.step_cache.directories.items[parts[DIR]].machine
            models = [
                self.step_cache.nodes.items[model_id] for model_id in parts[NODES : self.clients]
            ]
            store_data = self.step_cache.stores.items[parts[STORE]]
            repair = (
                ""
                if machine is None
                else quiescence.find_needed_store_repair(
                    self.participants, machine.state, models, store_data
                )
            )
            cached = self._store_needs[key] = STORE_REPAIRS.index(repair)
        return cached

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

    def _append_state_transition(
        self,
        changes: list[Change],
        parts: State,
        after: list[int],
        label: Label,
        fault: bool,
        duplicates: tuple[int, ...] = (),
    ) -> None:
        """Append the `Change` that turns the state `parts` into `after`, with the step's outputs.

        `duplicates` are delivered messages that also stay in flight.
        """
        sent, received = label[1]
        self.seen_kinds.add((self._classify_step(label[0]), fault))
        delta = self.layout.pack(after) - self.layout.pack(parts)
        delivery = (
            ResponseDelivery(self, after[self.budget], delta, (*sent, *duplicates), fault, label)
            if received
            else None
        )
        changes.append(
            (delta, self.message_sets.intern_set((*sent, *duplicates)), fault, label, delivery)
        )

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

    def _compute_client_transitions(self, parts: State, position: int, idle: bool) -> list[Change]:
        changes: list[Change] = []
        for label, trigger, model_id in self.step_cache.list_client_actions(parts[position]):
            budget, fault = self._charge_fault_budget(parts[self.budget], trigger, idle, False)
            if budget >= 0:
                after = list(parts)
                after[position], after[self.budget] = model_id, budget
                self._append_state_transition(changes, parts, after, label, fault)
        return changes

    def _compute_message_delivery_transitions(self, parts: State, message_id: int) -> list[Change]:
        """Return the possible effects of one message in flight: delivery, duplication or loss."""
        changes: list[Change] = []
        duplicate_budget = self.step_cache.spend_fault_budget(parts[self.budget], "duplicate")
        if self.participants.messages.items[message_id].kind == TO_DIRECTORY:
            self._add_directory_deliveries(changes, parts, message_id, duplicate_budget)
        else:
            self._add_node_deliveries(changes, parts, message_id, duplicate_budget)
        self._add_fault_that_only_spends_budget(changes, parts, "drop", ("drop", message_id))
        return changes

    def _add_fault_that_only_spends_budget(
        self, changes: list[Change], parts: State, fault: str, description: tuple[Any, ...]
    ) -> None:
        """Append a fault step that only uses up fault budget, such as a message drop.

        Nothing is appended if the budget for that fault is exhausted.
        """
        budget = self.step_cache.spend_fault_budget(parts[self.budget], fault)
        if budget >= 0:
            self._append_state_transition(
                changes, parts, [*parts[: self.budget], budget], (description, NO_OUTPUTS), True
            )

    def _add_node_deliveries(
        self, changes: list[Change], parts: State, message_id: int, duplicate_budget: int
    ) -> None:
        position = NODES + self.participants.messages.items[message_id].index
        if self.step_cache.nodes.items[parts[position]].machine is None:
            self._append_state_transition(
                changes, parts, list(parts), (("nobody is there", message_id), NO_OUTPUTS), False
            )
            return
        model_id, label = self.step_cache.deliver_to_node(parts[position], message_id)
        after = list(parts)
        after[position] = model_id
        self._append_state_transition(changes, parts, after, label, False)
        if duplicate_budget >= 0:
            self._append_state_transition(
                changes,
                parts,
                [*after[: self.budget], duplicate_budget],
                (("duplicate", message_id), label[1]),
                True,
                (message_id,),
            )

    def _add_directory_deliveries(
        self, changes: list[Change], parts: State, message_id: int, duplicate_budget: int
    ) -> None:
        step_cache = self.step_cache
        if step_cache.directories.items[parts[DIR]].machine is not None:
            step = step_cache.deliver_to_directory(parts[DIR], message_id)
            self._add_directory_step(changes, parts, step, parts[self.budget], False)
            if duplicate_budget >= 0:
                after = [step[0], *parts[DEPOSED : self.budget], duplicate_budget]
                self._append_state_transition(
                    changes,
                    parts,
                    after,
                    (("duplicate", message_id), step[1][1]),
                    True,
                    (message_id,),
                )
            crash = step_cache.spend_fault_budget(parts[self.budget], "crash_directory")
            if crash >= 0 and step[2]:
                self._add_directory_crash(
                    changes,
                    parts,
                    parts[DIR],
                    False,
                    crash,
                    ("crash in a commit that did not happen", message_id),
                )
        if step_cache.directories.items[parts[DEPOSED]].messages_left:
            model_id, label, _ = step_cache.deliver_to_directory(parts[DEPOSED], message_id)
            self.deposed_has_sent |= label[1] != NO_OUTPUTS
            self._append_state_transition(
                changes, parts, [parts[DIR], model_id, *parts[STORE:]], label, False
            )

    def _add_directory_step(
        self, changes: list[Change], parts: State, step: DirectoryStep, budget: int, fault: bool
    ) -> None:
        """Append a directory step, and a variant that crashes between commit and send."""
        model_id, label, persisted = step
        self._append_state_transition(
            changes, parts, [model_id, *parts[DEPOSED : self.budget], budget], label, fault
        )
        crash = (
            self.step_cache.spend_fault_budget(budget, "crash_directory")
            if persisted and not self.file.pipelined
            else -1
        )
        if crash >= 0:
            self._add_directory_crash(
                changes, parts, model_id, False, crash, (*label[0], f"and {CRASH_BEFORE_SEND}")
            )

    def _add_directory_crash(
        self,
        changes: list[Change],
        parts: State,
        model_id: int,
        committed: bool,
        budget: int,
        description: tuple[Any, ...],
    ) -> None:
        crashed = self.step_cache.crash_directory(model_id, committed)
        self._append_state_transition(
            changes,
            parts,
            [crashed, *parts[DEPOSED : self.budget], budget],
            (description, NO_OUTPUTS),
            True,
        )

    def _compute_directory_transitions(
        self, parts: State, idle: bool, needed_store_repair: str
    ) -> list[Change]:
        changes: list[Change] = []
        step_cache = self.step_cache
        if step_cache.directories.items[parts[DIR]].machine is None:
            model_id, label, _ = step_cache.restart_directory(parts[DIR])
            self._append_state_transition(
                changes, parts, [model_id, *parts[DEPOSED:]], label, False
            )
            return changes
        for action in step_cache.list_directory_actions(parts[DIR]):
            needs_repair = bool(needed_store_repair) and action.subject == needed_store_repair
            budget, fault = self._charge_fault_budget(
                parts[self.budget],
                self._choose_action_enabling_condition(parts, action),
                idle,
                needs_repair,
            )
            if budget < 0:
                continue
            step = step_cache.run_directory_action(action)
            if step[0] != parts[DIR] or step[1][1] != NO_OUTPUTS:
                self._add_directory_step(changes, parts, step, budget, fault)
        self._add_directory_faults(changes, parts)
        if parts[DEPOSED] != step_cache.no_directory:
            self._add_superseded_directory_steps(changes, parts)
        return changes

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
            name = directory.state.sessions[SessionId(action.subject_id)].client.partition("/")[2]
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

    def _add_directory_faults(self, changes: list[Change], parts: State) -> None:
        step_cache = self.step_cache
        crash = step_cache.spend_fault_budget(parts[self.budget], "crash_directory")
        if crash >= 0:
            self._add_directory_crash(
                changes, parts, parts[DIR], False, crash, ("crash", "directory")
            )
            if step_cache.directories.items[parts[DIR]].uncommitted:
                self.seen_kinds.add((CRASH_DURING_COMMIT, True))
                self._add_directory_crash(
                    changes, parts, parts[DIR], True, crash, ("crash after the commit", "directory")
                )
        depose = step_cache.spend_fault_budget(parts[self.budget], "depose")
        if depose >= 0 and parts[DEPOSED] == step_cache.no_directory:
            old, new, label = step_cache.supersede_directory(parts[DIR])
            self._append_state_transition(
                changes, parts, [new, old, *parts[STORE : self.budget], depose], label, True
            )

    def _add_superseded_directory_steps(self, changes: list[Change], parts: State) -> None:
        """Append the steps of a deposed directory: a tick, and its eventual exit."""
        for action in self.step_cache.list_directory_actions(parts[DEPOSED]):
            if action.label[0] == "tick":
                model_id, (_, outputs), _ = self.step_cache.run_directory_action(action)
                if model_id != parts[DEPOSED] or outputs != NO_OUTPUTS:
                    self.deposed_has_sent |= outputs != NO_OUTPUTS
                    self._append_state_transition(
                        changes,
                        parts,
                        [parts[DIR], model_id, *parts[STORE:]],
                        (("tick of the deposed",), outputs),
                        False,
                    )
        ended = [parts[DIR], self.step_cache.no_directory, *parts[STORE:]]
        self._append_state_transition(
            changes, parts, ended, (("the deposed directory ends",), NO_OUTPUTS), False
        )

    def _compute_node_transitions(
        self, parts: State, position: int, idle: bool, needs_repair: bool
    ) -> list[Change]:
        changes: list[Change] = []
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
            if model_id == parts[position] and label[1] == NO_OUTPUTS:
                continue
            after = list(parts)
            after[position], after[STORE], after[self.budget] = model_id, store, budget
            self._append_state_transition(changes, parts, after, label, fault)
        return changes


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
        self.generator, self.delta, self.sent, self.fault, self.label = (
            generator,
            delta,
            sent,
            fault,
            label,
        )
        self.budget_after_drop = generator.step_cache.spend_fault_budget(budget, "drop")
        self.drop_delta = (
            self.budget_after_drop - budget << generator.layout.shifts[generator.budget]
        )
        self.mask = generator.layout.mask_for_fields(
            {generator.clients + index for index, _ in label[1][1]}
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
        after, outgoing = list(parts), self.sent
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
