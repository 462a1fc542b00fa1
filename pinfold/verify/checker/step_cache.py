"""Memoized steps of a world's participants, each computed once per state of that participant."""

from __future__ import annotations

from typing import Any

from pinfold.core.ids import SessionId
from pinfold.verify.checker import (
    directory_model,
    node_model,
    real_client,
    responses,
    scripted_client,
)
from pinfold.verify.checker.directory_model import NO_DIRECTORY, DirectoryModel
from pinfold.verify.checker.node_model import NodeModel
from pinfold.verify.checker.participants import Outputs, Participants
from pinfold.verify.checker.pool import (
    CLIENT_BITS,
    DIRECTORY_BITS,
    NODE_BITS,
    STORE_BITS,
    Pool,
    compute_key_digest,
)
from pinfold.verify.checker.scripted_client import ClientModel, parse_script
from pinfold.verify.checker.storage_model import StoredBlocks
from pinfold.verify.checker.world_file import FAULTS, WorldFile

Description = tuple[Any, ...]
"""A step's description: a verb and its arguments, among which may be message IDs."""

Label = tuple[Description, Outputs]
"""`(description of a step, its outputs)`."""

DirectoryStep = tuple[int, Label, bool]
"""`(ID of the new directory state, label, whether the step persisted anything)`."""

NodeStep = tuple[int, int, Label]
"""`(ID of the new node state, ID of the shared stores' new contents, label)`."""


class StepCache:
    """The interned states of a world's participants, and the cached steps between their IDs.

    `trying` is the label of the step being computed. If a step raises an exception, `trying`
    identifies that step.
    """

    def __init__(self, file: WorldFile) -> None:
        self.file = file
        self.participants = participants = Participants(file)
        places = [*participants.nodes, *participants.stores]
        self.scripts = [
            parse_script(file.name, lines, participants.groups, places) for _, lines in file.clients
        ]
        self.sessions: list[SessionId] = []
        self.directories: Pool[DirectoryModel] = Pool(DIRECTORY_BITS)
        self.stores: Pool[StoredBlocks] = Pool(STORE_BITS)
        self.nodes: Pool[NodeModel] = Pool(NODE_BITS)
        self.clients: Pool[ClientModel] = Pool(CLIENT_BITS)
        self.budgets: Pool[tuple[int, ...]] = Pool()
        self.trying: Label = ((), ((), ()))
        self.no_directory = self.intern_directory(NO_DIRECTORY)
        self._directory_deliveries: dict[tuple[int, int], DirectoryStep] = {}
        self._directory_actions: dict[int, list[directory_model.DirectoryAction]] = {}
        self._restarts: dict[int, DirectoryStep] = {}
        self._deposals: dict[int, tuple[int, int, Label]] = {}
        self._crashes: dict[tuple[int, bool], int] = {}
        self._node_deliveries: dict[tuple[int, int], tuple[int, Label]] = {}
        self._node_actions: dict[tuple[int, int], list[node_model.NodeAction]] = {}
        self._client_actions: dict[int, list[tuple[Label, str, int]]] = {}
        self._client_deliveries: dict[tuple[int, int], tuple[int, tuple[int, ...]]] = {}
        self._spent_budgets: dict[tuple[int, str], int] = {}

    def intern_directory(self, model: DirectoryModel) -> int:
        return self.directories.intern(compute_key_digest(model.key), model)

    def intern_store(self, store_data: StoredBlocks) -> int:
        return self.stores.intern(compute_key_digest(tuple(sorted(store_data.items()))), store_data)

    def intern_node(self, model: NodeModel) -> int:
        return self.nodes.intern(compute_key_digest(model.key), model)

    def intern_client(self, model: ClientModel) -> int:
        return self.clients.intern(compute_key_digest(model.key), model)

    def intern_fault_budget(self, budget: tuple[int, ...]) -> int:
        return self.budgets.intern(compute_key_digest(budget), budget)

    def spend_fault_budget(self, budget: int, fault: str) -> int:
        """Return the ID of the budget after one use of `fault`, or -1 if none is left."""
        key = (budget, fault)
        cached = self._spent_budgets.get(key)
        if cached is None:
            left = self.budgets.items[budget]
            index = FAULTS.index(fault)
            cached = self._spent_budgets[key] = (
                self.intern_fault_budget((*left[:index], left[index] - 1, *left[index + 1 :]))
                if left[index]
                else -1
            )
        return cached

    def _run_directory_step(self, description: Description, execute: Any) -> DirectoryStep:
        self.trying = (description, ((), ()))
        step: directory_model.DirectoryResult = execute()
        return (
            self.intern_directory(step.model),
            (description, self.participants.intern_messages_of_steps(step.readies)),
            step.persisted,
        )

    def deliver_to_directory(self, model_id: int, message_id: int) -> DirectoryStep:
        key = (model_id, message_id)
        cached = self._directory_deliveries.get(key)
        if cached is None:
            body = self.participants.messages.items[message_id].body
            model = self.directories.items[model_id]
            description = ("deliver to the deposed" if model.deposed else "deliver", message_id)
            cached = self._directory_deliveries[key] = self._run_directory_step(
                description, lambda: directory_model.step_directory(self.participants, model, body)
            )
        return cached

    def list_directory_actions(self, model_id: int) -> list[directory_model.DirectoryAction]:
        """Return a directory's internal actions. `run_directory_action` executes one."""
        cached = self._directory_actions.get(model_id)
        if cached is None:
            cached = self._directory_actions[model_id] = list(
                directory_model.iter_directory_actions(
                    self.participants, self.directories.items[model_id]
                )
            )
        return cached

    def run_directory_action(self, action: directory_model.DirectoryAction) -> DirectoryStep:
        if action.cached_step is None:
            action.cached_step = self._run_directory_step(action.label, action.execute)
        finished: DirectoryStep = action.cached_step
        return finished

    def restart_directory(self, model_id: int) -> DirectoryStep:
        cached = self._restarts.get(model_id)
        if cached is None:
            model = self.directories.items[model_id]
            description = ("restart", "directory")
            cached = self._restarts[model_id] = self._run_directory_step(
                description, lambda: directory_model.restart_directory(self.participants, model)
            )
        return cached

    def supersede_directory(self, model_id: int) -> tuple[int, int, Label]:
        """Start a new directory term while the old directory keeps running.

        Return `(ID of the old directory's state, ID of the new directory's state, label)`.
        """
        cached = self._deposals.get(model_id)
        if cached is None:
            model = self.directories.items[model_id]
            stopped = directory_model.crash_directory(model, committed=True)
            new, label, _ = self._run_directory_step(
                ("depose", "directory"),
                lambda: directory_model.restart_directory(self.participants, stopped),
            )
            cached = self._deposals[model_id] = (
                self.intern_directory(directory_model.make_superseded_directory(model)),
                new,
                label,
            )
        return cached

    def crash_directory(self, model_id: int, committed: bool) -> int:
        key = (model_id, committed)
        cached = self._crashes.get(key)
        if cached is None:
            after = directory_model.crash_directory(
                self.directories.items[model_id], committed=committed
            )
            cached = self._crashes[key] = self.intern_directory(after)
        return cached

    def deliver_to_node(self, model_id: int, message_id: int) -> tuple[int, Label]:
        key = (model_id, message_id)
        cached = self._node_deliveries.get(key)
        if cached is None:
            description = ("deliver", message_id)
            self.trying = (description, ((), ()))
            step = node_model.step_node(
                self.participants,
                self.nodes.items[model_id],
                {},
                self.participants.messages.items[message_id].body,
            )
            cached = self._node_deliveries[key] = (
                self.intern_node(step.model),
                (description, self.participants.intern_messages_of_step(step.ready)),
            )
        return cached

    def list_node_actions(self, model_id: int, store: int) -> list[node_model.NodeAction]:
        """Return a node's internal actions. `run_node_action` executes one."""
        key = (model_id, store)
        cached = self._node_actions.get(key)
        if cached is None:
            actions = node_model.iter_node_actions(
                self.participants, self.nodes.items[model_id], self.stores.items[store]
            )
            cached = self._node_actions[key] = list(actions)
        return cached

    def run_node_action(self, action: node_model.NodeAction) -> NodeStep:
        if action.cached_step is None:
            self.trying = (action.label, ((), ()))
            step = action.execute()
            label = (action.label, self.participants.intern_messages_of_step(step.ready))
            action.cached_step = (
                self.intern_node(step.model),
                self.intern_store(step.store),
                label,
            )
        finished: NodeStep = action.cached_step
        return finished

    def make_initial_client(self, index: int, session: SessionId) -> int:
        model = ClientModel(index, session)
        if self.scripts[index][0][0].is_call:
            model.application = real_client.make_caller_with_open_session(self.participants, model)
        return self.intern_client(model)

    def list_client_actions(self, model_id: int) -> list[tuple[Label, str, int]]:
        """Return `(label, trigger, ID of the new client state)` for each action of a client."""
        cached = self._client_actions.get(model_id)
        if cached is None:
            cached = self._client_actions[model_id] = []
            model = self.clients.items[model_id]
            for action in (
                real_client.iter_application_actions
                if model.application
                else scripted_client.iter_client_actions
            )(self.participants, self.scripts[model.index], model):
                sent = tuple([self.participants.intern_message(*send) for send in action.send])
                cached.append(
                    ((action.label, (sent, ())), action.trigger, self.intern_client(action.model))
                )
        return cached

    def deliver_to_client(self, model_id: int, message_id: int) -> tuple[int, tuple[int, ...]]:
        """Deliver a response, and return the client's new ID and the messages that it sends."""
        key = (model_id, message_id)
        cached = self._client_deliveries.get(key)
        if cached is None:
            before = self.clients.items[model_id]
            after, sends = responses.on_message(
                self.participants, self.scripts[before.index], before, message_id
            )
            cached = self._client_deliveries[key] = (
                self.intern_client(after),
                tuple([self.participants.intern_message(*send) for send in sends]),
            )
        return cached
