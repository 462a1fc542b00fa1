"""A world: its initial state, its enabled steps, and the invariants of each state.

A state is a tuple of IDs: the directory, a deposed directory, the contents of the shared stores,
each node, each client, the remaining fault budgets, and then the sorted messages in flight. Each ID
refers to a value in a pool, and a participant's steps are computed once per state of that
participant (see `pool.py` and `step_cache.py`). The search sees each state as one integer
(`PackedWorld`).

A client receives a response immediately, unless the response is dropped. This hides no behavior: a
waiting client does nothing else, no state machine can observe whether the response has arrived, and
the client's next send is a separate step.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from attrs import define

from pinfold.core.answers import SessionOpened, Told
from pinfold.core.commands import OpenSession
from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.ids import SessionId
from pinfold.verify.checker import (
    directory_model,
    node_model,
    properties,
    quiescence,
    real_client,
    responses,
    scripted_client,
)
from pinfold.verify.checker.directory_model import DirectoryModel
from pinfold.verify.checker.expressions import Restart
from pinfold.verify.checker.formatting import format_step
from pinfold.verify.checker.node_model import NodeModel
from pinfold.verify.checker.participants import (
    DIRECTORY,
    TO_CLIENT,
    TO_DIRECTORY,
    Participants,
    outgoing_messages,
)
from pinfold.verify.checker.scripted_client import ClientModel, parse_script
from pinfold.verify.checker.step_cache import Label, StepCache
from pinfold.verify.checker.storage_model import StoredBlocks
from pinfold.verify.checker.successors import DEPOSED as DEPOSED
from pinfold.verify.checker.successors import DIR as DIR
from pinfold.verify.checker.successors import NODES as NODES
from pinfold.verify.checker.successors import STORE as STORE
from pinfold.verify.checker.successors import State as State
from pinfold.verify.checker.successors import Successor as PackedSuccessor
from pinfold.verify.checker.successors import SuccessorGenerator
from pinfold.verify.checker.world_file import WorldFile, WorldFileError

Successor = tuple[State, bool, Label]
"""`(state, whether the step is a fault, label)`."""


class World:
    """A bounded configuration of the cluster, whose states are tuples of IDs.

    If `initial`, `successors` or `check` raises `InvariantViolation`, `trying` is the label of the
    violating step.
    """

    def __init__(self, file: WorldFile) -> None:
        self.file = file
        self.step_cache = StepCache(file)
        self.participants = self.step_cache.participants
        self.generator = generator = SuccessorGenerator(file, self.step_cache)
        self.clients, self.budget, self.fixed = generator.clients, generator.budget, generator.fixed
        self.packed = PackedWorld(self)

    @property
    def trying(self) -> Label:
        return self.step_cache.trying

    @trying.setter
    def trying(self, label: Label) -> None:
        self.step_cache.trying = label

    def pack(self, state: State) -> int:
        generator = self.generator
        return (
            generator.layout.pack(state[: self.fixed])
            | generator.message_sets.intern_set(state[self.fixed :]) << generator.top
        )

    def unpack(self, packed: int) -> State:
        generator = self.generator
        return (
            *generator.layout.unpack(packed),
            *generator.message_sets.items[packed >> generator.top],
        )

    def initial(self) -> State:
        """Return the state after the setup, with nodes registered and sessions open."""
        step_cache = self.step_cache
        cluster = build_initial_cluster(self.participants)
        step_cache.sessions = cluster.sessions
        parts = [
            step_cache.intern_directory(cluster.directory),
            step_cache.no_directory,
            step_cache.intern_store(cluster.store),
        ]
        parts += [step_cache.intern_node(model) for model in cluster.nodes]
        parts += [
            step_cache.make_initial_client(index, session)
            for index, session in enumerate(cluster.sessions)
        ]
        parts.append(step_cache.intern_fault_budget(tuple(limit for _, limit in self.file.faults)))
        state = tuple(parts)
        self.check(state)
        return state

    def successors(self, state: State) -> list[Successor]:
        """Return the enabled steps of a state, in a deterministic order.

        The caller must check the invariants of the states that it has not seen before.
        """
        return [
            (self.unpack(after), fault, label)
            for after, fault, label in self.generator.successors(self.pack(state))
        ]

    def check(self, state: State) -> None:
        """Check the invariants that span several participants.

        Each participant's own invariants were already checked when it took its step.
        """
        self.packed.check(self.pack(state))

    def why_not_quiescent(self, state: State) -> str:
        """Return the reason why the state is not quiescent (LIVE-1), or "" if it is.

        In a quiescent state, nothing is in flight, no client is waiting, no dead client has holds,
        and the directory and the nodes agree.
        """
        return self.packed.why_not_quiescent(self.pack(state))


class PackedWorld:
    """The view of a world that `explore` searches, with each state packed into an integer."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.step_cache = world.step_cache
        self.participants = world.participants
        self.generator = generator = world.generator
        self.successors: Callable[[int], list[PackedSuccessor]] = generator.successors
        mask = generator.layout.mask_for_fields
        self._checks: list[tuple[int, set[int], Callable[[State], None]]] = [
            (mask([DIR, STORE]), set(), self._check_stores_have_recorded_objects),
            (mask([DIR, generator.budget]), set(), self._check_no_spurious_data_loss),
        ]
        for position in range(NODES, generator.clients):
            self._checks.append(
                (mask([DIR, position]), set(), self._make_node_has_copies_check(position))
            )
        for position in range(generator.clients, generator.budget):
            self._checks.append(
                (mask([DIR, position]), set(), self._make_acknowledged_commands_check(position))
            )
            self._checks.append(
                (
                    mask([position, *range(NODES, generator.clients)]),
                    set(),
                    self._make_zero_copy_read_stability_check(position),
                )
            )
        self._pending_work: dict[int, str] = {}
        self._running_mask = mask([DEPOSED, *range(generator.clients, generator.budget)])
        self._still_running: dict[int, str] = {}

    @property
    def trying(self) -> Label:
        return self.step_cache.trying

    @trying.setter
    def trying(self, label: Label) -> None:
        self.step_cache.trying = label

    def initial(self) -> int:
        return self.world.pack(self.world.initial())

    def shown(self, state: int) -> State:
        """Unpack a state into the tuple of IDs that counterexamples show."""
        return self.world.unpack(state)

    def told(self, label: Label) -> str:
        """Format a step's label as text."""
        return format_step(self.participants, label[0])

    def check(self, state: int) -> None:
        for mask, passed, run_check in self._checks:
            pair = state & mask
            if pair not in passed:
                run_check(self.generator.layout.unpack(state))
                passed.add(pair)

    def _check_stores_have_recorded_objects(self, parts: State) -> None:
        directory = self.step_cache.directories.items[parts[DIR]].machine
        if directory is not None:
            properties.check_stores_have_objects(
                directory.state,
                self.step_cache.stores.items[parts[STORE]],
                self.participants.stores,
            )

    def _check_no_spurious_data_loss(self, parts: State) -> None:
        directory = self.step_cache.directories.items[parts[DIR]].machine
        if directory is not None:
            budgets_left = self.step_cache.budgets.items[parts[self.generator.budget]]
            properties.check_no_spurious_loss(directory.state, self.world.file, budgets_left)

    def _make_node_has_copies_check(self, position: int) -> Callable[[State], None]:
        def check_node(parts: State) -> None:
            directory = self.step_cache.directories.items[parts[DIR]].machine
            node = self.step_cache.nodes.items[parts[position]]
            if directory is not None and node.machine is not None:
                properties.check_node_has_copies(
                    directory.state, node.machine, node.machine.boot, node.had_io_fault
                )

        return check_node

    def _make_acknowledged_commands_check(self, position: int) -> Callable[[State], None]:
        def check_client_commands_are_retained(parts: State) -> None:
            directory = self.step_cache.directories.items[parts[DIR]].machine
            model = self.step_cache.clients.items[parts[position]]
            if directory is not None and model.alive:
                responses.check_acknowledged_commands_are_retained(model, directory.state)

        return check_client_commands_are_retained

    def _make_zero_copy_read_stability_check(self, position: int) -> Callable[[State], None]:
        def check_zero_copy_reads_are_stable(parts: State) -> None:
            model = self.step_cache.clients.items[parts[position]]
            if model.alive and model.guarded_reads:
                for model_id in parts[NODES : self.generator.clients]:
                    responses.check_data_in_use_is_unchanged(
                        self.participants, model, self.step_cache.nodes.items[model_id]
                    )

        return check_zero_copy_reads_are_stable

    def why_not_quiescent(self, state: int) -> str:
        if state >> self.generator.top:
            return "messages are in flight"
        key = state & self._running_mask
        cached = self._still_running.get(key)
        if cached is None:
            cached = self._still_running[key] = self._find_unfinished_participant(state)
        if cached:
            return cached
        key = state & self.generator.cluster_mask
        cached = self._pending_work.get(key)
        if cached is None:
            step_cache, parts = self.step_cache, self.generator.layout.unpack(state)
            models = [
                step_cache.nodes.items[model_id]
                for model_id in parts[NODES : self.generator.clients]
            ]
            cached = quiescence.find_pending_work(
                self.participants,
                step_cache.directories.items[parts[DIR]],
                models,
                step_cache.stores.items[parts[STORE]],
            )
            self._pending_work[key] = cached
        return cached

    def _find_unfinished_participant(self, state: int) -> str:
        parts = self.generator.layout.unpack(state)
        if parts[DEPOSED] != self.step_cache.no_directory:
            return "a deposed directory runs"
        for model_id in parts[self.generator.clients : self.generator.budget]:
            model = self.step_cache.clients.items[model_id]
            if model.alive:
                return f"client {self.participants.clients[model.index]} has not finished"
        return ""


SETUP_STEPS_MAX = 10_000
SETUP = "setup"


@define
class InitialCluster:
    directory: DirectoryModel
    nodes: list[NodeModel]
    store: StoredBlocks
    sessions: list[SessionId]


class _SetupRun:
    """A sequential, fault-free run that brings a world to its initial state."""

    def __init__(self, participants: Participants) -> None:
        self.participants = participants
        self.directory = directory_model.restart_directory(
            participants, directory_model.NO_DIRECTORY
        ).model
        self.nodes = [
            node_model.make_unstarted_node(participants, index)
            for index in range(len(participants.nodes))
        ]
        self.store: StoredBlocks = {}
        self.queue: list[int] = []
        self.received: list[int] = []
        self.steps = 0

    def enqueue_outputs(self, ready: Ready) -> None:
        for output in outgoing_messages(ready):
            self.queue.append(self.participants.intern_message(output.target, output.message))

    def step_directory(self, event: Any) -> None:
        for ready in self.commit_directory_step(
            directory_model.step_directory(self.participants, self.directory, event)
        ):
            self.enqueue_outputs(ready)

    def commit_directory_step(self, step: directory_model.DirectoryResult) -> list[Ready]:
        """Apply a directory step, commit its pending writes, and return the outputs to send."""
        self.directory = step.model
        readies = list(step.readies)
        if step.model.uncommitted:
            step = directory_model.commit_pending_steps(self.participants, step.model)
            self.directory = step.model
            readies += step.readies
        return readies

    def apply_node_step(self, step: node_model.NodeResult) -> None:
        self.nodes[step.model.index] = step.model
        self.store = step.store
        self.enqueue_outputs(step.ready)

    def run(self) -> None:
        """Deliver messages and complete storage I/O until nothing is in flight."""
        while True:
            self.steps += 1
            if self.steps > SETUP_STEPS_MAX:
                raise WorldFileError(
                    f"world {self.participants.file.name}: the setup does not terminate"
                )
            if self.queue:
                self._deliver_message(self.queue.pop(0))
                continue
            busy_node = next((model for model in self.nodes if model.operations), None)
            if busy_node is None:
                return
            actions = node_model.iter_node_actions(self.participants, busy_node, self.store)
            self.apply_node_step(
                next(
                    action
                    for action in actions
                    if action.label[0] == "work" and action.trigger == node_model.ANY_TIME
                ).execute()
            )

    def _deliver_message(self, message_id: int) -> None:
        message = self.participants.messages.items[message_id]
        if message.kind == TO_DIRECTORY:
            self.step_directory(message.body)
        elif message.kind == TO_CLIENT:
            self.received.append(message_id)
        else:
            self.apply_node_step(
                node_model.step_node(
                    self.participants, self.nodes[message.index], self.store, message.body
                )
            )


def build_initial_cluster(participants: Participants) -> InitialCluster:
    """Start the cluster, run the setup script and open each client's session."""
    setup = _SetupRun(participants)
    for index in range(len(participants.nodes)):
        setup.apply_node_step(node_model.start_node(participants, setup.nodes[index], setup.store))
    setup.run()
    if participants.file.setup:
        _run_setup_script(participants, setup)
    if participants.file.restored:
        setup.directory = directory_model.restart_directory(
            participants, setup.directory, Restart("blank", restore=True)
        ).model
    sessions = [_open_session(participants, setup, name) for name in participants.clients]
    setup.step_directory(Tick())
    setup.run()
    setup.step_directory(Tick())
    participants.backup = setup.directory.tables
    return InitialCluster(setup.directory, setup.nodes, setup.store, sessions)


def _open_session(participants: Participants, setup: _SetupRun, name: str) -> SessionId:
    config = real_client.make_client_config(participants, name)
    event = OpenSession(config.client, f"token-{name}", config.session_name, join=True)
    event = participants.expressions.override("message", event, target=DIRECTORY)
    response = (
        setup.commit_directory_step(
            directory_model.step_directory(participants, setup.directory, event)
        )[0]
        .reply[0]
        .message
    )
    assert isinstance(response, Told)
    assert isinstance(response.answer, SessionOpened)
    return response.answer.session


def _run_setup_script(participants: Participants, setup: _SetupRun) -> None:
    """Run the setup script with a temporary client, which is then closed and removed."""
    script = parse_script(
        participants.file.name,
        (*participants.file.setup, "close"),
        participants.groups,
        [*participants.nodes, *participants.stores],
    )
    clients = participants.clients
    participants.clients = [*clients, SETUP]
    model = ClientModel(len(clients), _open_session(participants, setup, SETUP))
    while model.alive:
        action = next(
            each
            for each in scripted_client.iter_client_actions(participants, script, model)
            if each.trigger == node_model.ANY_TIME
        )
        model = action.model
        setup.queue += [participants.intern_message(*send) for send in action.send]
        setup.run()
        while setup.received:
            model, sends = responses.on_message(participants, script, model, setup.received.pop(0))
            setup.queue += [participants.intern_message(*send) for send in sends]
            setup.run()
        step = _expire_grace_period(participants, setup)
        while step is not None:
            setup.run()
            step = _expire_grace_period(participants, setup)
    participants.clients = clients


def _expire_grace_period(
    participants: Participants, setup: _SetupRun
) -> directory_model.DirectoryResult | None:
    """End one retiring copy's grace period, and return the step, or None if there is no such copy.

    This keeps retiring copies out of a world's initial state.
    """
    for action in directory_model.iter_directory_actions(participants, setup.directory):
        if action.label[:2] == ("due", "grace over"):
            step = action.execute()
            for ready in setup.commit_directory_step(step):
                setup.enqueue_outputs(ready)
            return step
    return None
