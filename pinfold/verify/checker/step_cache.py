"""Memoized steps of a world's participants, each computed once per state of that participant."""

from __future__ import annotations

from typing import Any, NamedTuple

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
from pinfold.verify.checker.participants import NO_OUTPUTS, Outputs, Participants
from pinfold.verify.checker.pool import (
    CLIENT_BITS,
    DIRECTORY_BITS,
    NODE_BITS,
    STORE_BITS,
    Pool,
    cached_method,
    compute_key_digest,
)
from pinfold.verify.checker.scripted_client import ClientModel, LineResult, parse_script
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


class ClientStep(NamedTuple):
    label: Label
    trigger: str
    model_id: int
    """The ID of the new client state."""
    results: tuple[LineResult, ...]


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
            parse_script(file.name, lines, participants.groups, places, f"client {name}")
            for name, lines in file.clients
        ]
        self.sessions: list[SessionId] = []
        self.directories: Pool[DirectoryModel] = Pool(DIRECTORY_BITS)
        self.stores: Pool[StoredBlocks] = Pool(STORE_BITS)
        self.nodes: Pool[NodeModel] = Pool(NODE_BITS)
        self.clients: Pool[ClientModel] = Pool(CLIENT_BITS)
        self.budgets: Pool[tuple[int, ...]] = Pool()
        self.trying: Label = ((), NO_OUTPUTS)
        self.no_directory = self.intern_directory(NO_DIRECTORY)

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

    @cached_method
    def spend_fault_budget(self, budget: int, fault: str) -> int:
        """Return the ID of the budget after one use of `fault`, or -1 if none is left."""
        left = self.budgets.items[budget]
        index = FAULTS.index(fault)
        if not left[index]:
            return -1
        return self.intern_fault_budget((*left[:index], left[index] - 1, *left[index + 1 :]))

    def _run_directory_step(self, description: Description, execute: Any) -> DirectoryStep:
        self.trying = (description, NO_OUTPUTS)
        step: directory_model.DirectoryResult = execute()
        return (
            self.intern_directory(step.model),
            (description, self.participants.intern_messages_of_steps(*step.readies)),
            step.persisted,
        )

    @cached_method
    def deliver_to_directory(self, model_id: int, message_id: int) -> DirectoryStep:
        body = self.participants.messages.items[message_id].body
        model = self.directories.items[model_id]
        description = ("deliver to the deposed" if model.deposed else "deliver", message_id)
        return self._run_directory_step(
            description, lambda: directory_model.step_directory(self.participants, model, body)
        )

    @cached_method
    def list_directory_actions(self, model_id: int) -> list[directory_model.DirectoryAction]:
        model = self.directories.items[model_id]
        return list(directory_model.iter_directory_actions(self.participants, model))

    @cached_method
    def run_directory_action(self, action: directory_model.DirectoryAction) -> DirectoryStep:
        return self._run_directory_step(action.label, action.execute)

    def _start_directory(self, verb: str, model: DirectoryModel) -> DirectoryStep:
        return self._run_directory_step(
            (verb, "directory"), lambda: directory_model.restart_directory(self.participants, model)
        )

    @cached_method
    def restart_directory(self, model_id: int) -> DirectoryStep:
        return self._start_directory("restart", self.directories.items[model_id])

    @cached_method
    def supersede_directory(self, model_id: int) -> tuple[int, int, Label]:
        """Start a new directory term while the old directory keeps running.

        Return `(ID of the old directory's state, ID of the new directory's state, label)`.
        """
        model = self.directories.items[model_id]
        stopped = directory_model.crash_directory(model, committed=True)
        new, label, _ = self._start_directory("depose", stopped)
        return self.intern_directory(directory_model.make_superseded_directory(model)), new, label

    @cached_method
    def crash_directory(self, model_id: int, committed: bool) -> int:
        model = self.directories.items[model_id]
        return self.intern_directory(directory_model.crash_directory(model, committed=committed))

    @cached_method
    def deliver_to_node(self, model_id: int, message_id: int) -> tuple[int, Label]:
        description = ("deliver", message_id)
        self.trying = (description, NO_OUTPUTS)
        body = self.participants.messages.items[message_id].body
        step = node_model.step_node(self.participants, self.nodes.items[model_id], {}, body)
        label = (description, self.participants.intern_messages_of_steps(step.ready))
        return self.intern_node(step.model), label

    @cached_method
    def list_node_actions(self, model_id: int, store: int) -> list[node_model.NodeAction]:
        model = self.nodes.items[model_id]
        return list(
            node_model.iter_node_actions(self.participants, model, self.stores.items[store])
        )

    @cached_method
    def run_node_action(self, action: node_model.NodeAction) -> NodeStep:
        self.trying = (action.label, NO_OUTPUTS)
        step = action.execute()
        label = (action.label, self.participants.intern_messages_of_steps(step.ready))
        return self.intern_node(step.model), self.intern_store(step.store), label

    def make_initial_client(self, index: int, session: SessionId) -> int:
        model = ClientModel(index, session)
        if self.scripts[index][0][0].is_call:
            model.application = real_client.make_caller_with_open_session(self.participants, model)
        return self.intern_client(model)

    def _intern_sends(self, sends: responses.Sends) -> tuple[int, ...]:
        return tuple([self.participants.intern_message(*send) for send in sends])

    @cached_method
    def list_client_actions(self, model_id: int) -> list[ClientStep]:
        model = self.clients.items[model_id]
        iter_actions = (
            real_client.iter_application_actions
            if model.application
            else scripted_client.iter_client_actions
        )
        return [
            ClientStep(
                (action.label, (self._intern_sends(action.send), ())),
                action.trigger,
                self.intern_client(action.model),
                action.results,
            )
            for action in iter_actions(self.participants, self.scripts[model.index], model)
        ]

    @cached_method
    def deliver_to_client(self, model_id: int, message_id: int) -> tuple[int, tuple[int, ...]]:
        """Deliver a response, and return the client's new ID and the messages that it sends."""
        before = self.clients.items[model_id]
        after, sends = responses.on_message(
            self.participants, self.scripts[before.index], before, message_id
        )
        return self.intern_client(after), self._intern_sends(sends)
