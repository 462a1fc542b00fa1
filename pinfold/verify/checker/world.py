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
from pinfold.core.ids import Peer, SessionId
from pinfold.verify.checker import (
    directory_model,
    node_model,
    properties,
    quiescence,
    responses,
    scripted_client,
)
from pinfold.verify.checker.directory_model import DirectorySite
from pinfold.verify.checker.formatting import what_happened
from pinfold.verify.checker.node_model import NodeSite
from pinfold.verify.checker.participants import TO_CLIENT, TO_DIRECTORY, Cast, said
from pinfold.verify.checker.scripted_client import ActorSite, parse_script
from pinfold.verify.checker.step_cache import Label, Parties
from pinfold.verify.checker.storage_model import Cells
from pinfold.verify.checker.successors import DIR as DIR
from pinfold.verify.checker.successors import NODES as NODES
from pinfold.verify.checker.successors import OLD as OLD
from pinfold.verify.checker.successors import STORE as STORE
from pinfold.verify.checker.successors import Possible
from pinfold.verify.checker.successors import State as State
from pinfold.verify.checker.successors import Successor as PackedSuccessor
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
        self.parties = Parties(file)
        self.cast = self.parties.cast
        self.possible = possible = Possible(file, self.parties)
        self.clients, self.budget, self.fixed = possible.clients, possible.budget, possible.fixed
        self.packed = Packed(self)

    @property
    def trying(self) -> Label:
        return self.parties.trying

    @trying.setter
    def trying(self, label: Label) -> None:
        self.parties.trying = label

    def pack(self, state: State) -> int:
        possible = self.possible
        return (
            possible.fields.pack(state[: self.fixed])
            | possible.under_way.number(state[self.fixed :]) << possible.top
        )

    def unpack(self, packed: int) -> State:
        possible = self.possible
        return (*possible.fields.unpack(packed), *possible.under_way.items[packed >> possible.top])

    def initial(self) -> State:
        """Return the state after the setup, with nodes registered and sessions open."""
        parties = self.parties
        begin = opened(self.cast)
        parties.sessions = begin.sessions
        head = [
            parties.put_directory(begin.directory),
            parties.nobody,
            parties.put_store(begin.store),
        ]
        head += [parties.put_node(site) for site in begin.nodes]
        head += [parties.first_actor(at, session) for at, session in enumerate(begin.sessions)]
        head.append(parties.put_budget(tuple(limit for _, limit in self.file.faults)))
        state = tuple(head)
        self.check(state)
        return state

    def successors(self, state: State) -> list[Successor]:
        """Return the enabled steps of a state, in a deterministic order.

        The caller must check the invariants of the states that it has not seen before.
        """
        return [
            (self.unpack(after), fault, label)
            for after, fault, label in self.possible.successors(self.pack(state))
        ]

    def check(self, state: State) -> None:
        """Check the invariants across participants. Each one's own were checked when it stepped."""
        self.packed.check(self.pack(state))

    def why_not_quiescent(self, state: State) -> str:
        """Return the reason why the state is not quiescent (LIVE-1), or "" if it is.

        In a quiescent state, nothing is in flight, no client is waiting, no dead client has holds,
        and the directory and the nodes agree.
        """
        return self.packed.why_not_quiescent(self.pack(state))


class Packed:
    """The view of a world that `explore` searches, with each state packed into an integer."""

    def __init__(self, world: World) -> None:
        self.world = world
        self.parties = world.parties
        self.cast = world.cast
        self.possible = possible = world.possible
        self.successors: Callable[[int], list[PackedSuccessor]] = possible.successors
        mask = possible.fields.mask
        self._checks: list[tuple[int, set[int], Callable[[State], None]]] = [
            (mask([DIR, STORE]), set(), self._check_stores),
            (mask([DIR, possible.budget]), set(), self._check_losses),
        ]
        for place in range(NODES, possible.clients):
            self._checks.append((mask([DIR, place]), set(), self._check_node_at(place)))
        for place in range(possible.clients, possible.budget):
            self._checks.append((mask([DIR, place]), set(), self._check_client_at(place)))
            self._checks.append(
                (
                    mask([place, *range(NODES, possible.clients)]),
                    set(),
                    self._check_reader_at(place),
                )
            )
        self._rest: dict[int, str] = {}
        self._running = mask([OLD, *range(possible.clients, possible.budget)])
        self._ended: dict[int, str] = {}

    @property
    def trying(self) -> Label:
        return self.parties.trying

    @trying.setter
    def trying(self, label: Label) -> None:
        self.parties.trying = label

    def initial(self) -> int:
        return self.world.pack(self.world.initial())

    def shown(self, state: int) -> State:
        """Unpack a state into the tuple of IDs that counterexamples show."""
        return self.world.unpack(state)

    def told(self, label: Label) -> str:
        """Format a step's label as text."""
        return what_happened(self.cast, label[0])

    def check(self, state: int) -> None:
        for mask, fine, look in self._checks:
            pair = state & mask
            if pair not in fine:
                look(self.possible.fields.unpack(state))
                fine.add(pair)

    def _check_stores(self, head: State) -> None:
        record = self.parties.directories.items[head[DIR]].machine
        if record is not None:
            properties.record_and_stores(
                record.state, self.parties.stores.items[head[STORE]], self.cast.stores
            )

    def _check_losses(self, head: State) -> None:
        record = self.parties.directories.items[head[DIR]].machine
        if record is not None:
            left = self.parties.budgets.items[head[self.possible.budget]]
            properties.nothing_lost_without_a_fault(record.state, self.world.file, left)

    def _check_node_at(self, place: int) -> Callable[[State], None]:
        def look(head: State) -> None:
            record = self.parties.directories.items[head[DIR]].machine
            node = self.parties.nodes.items[head[place]]
            if record is not None and node.machine is not None:
                properties.record_and_node(
                    record.state, node.machine, node.machine.boot, node.injured
                )

        return look

    def _check_client_at(self, place: int) -> Callable[[State], None]:
        def look(head: State) -> None:
            record = self.parties.directories.items[head[DIR]].machine
            site = self.parties.actors.items[head[place]]
            if record is not None and site.alive:
                responses.believes_record(site, record.state)

        return look

    def _check_reader_at(self, place: int) -> Callable[[State], None]:
        def look(head: State) -> None:
            site = self.parties.actors.items[head[place]]
            if site.alive and site.touched:
                for number in head[NODES : self.possible.clients]:
                    responses.believes_bytes(self.cast, site, self.parties.nodes.items[number])

        return look

    def why_not_quiescent(self, state: int) -> str:
        if state >> self.possible.top:
            return "messages are in flight"
        key = state & self._running
        known = self._ended.get(key)
        if known is None:
            known = self._ended[key] = self._who_has_not_ended(state)
        if known:
            return known
        key = state & self.possible.rest_mask
        known = self._rest.get(key)
        if known is None:
            parties, head = self.parties, self.possible.fields.unpack(state)
            sites = [parties.nodes.items[number] for number in head[NODES : self.possible.clients]]
            known = quiescence.why_not(
                self.cast,
                parties.directories.items[head[DIR]],
                sites,
                parties.stores.items[head[STORE]],
            )
            self._rest[key] = known
        return known

    def _who_has_not_ended(self, state: int) -> str:
        head = self.possible.fields.unpack(state)
        if head[OLD] != self.parties.nobody:
            return "a deposed directory runs"
        for number in head[self.possible.clients : self.possible.budget]:
            site = self.parties.actors.items[number]
            if site.alive:
                return f"client {self.cast.clients[site.at]} has not finished"
        return ""


STEPS_MAX = 10_000
SETUP = "setup"


@define
class Beginning:
    directory: DirectorySite
    nodes: list[NodeSite]
    store: Cells
    sessions: list[SessionId]


class _Play:
    """A sequential, fault-free run that brings a world to its initial state."""

    def __init__(self, cast: Cast) -> None:
        self.cast = cast
        self.directory = directory_model.born(cast)
        self.nodes = [node_model.first(cast, at) for at in range(len(cast.nodes))]
        self.store: Cells = {}
        self.queue: list[int] = []
        self.heard: list[int] = []
        self.steps = 0

    def say(self, ready: Ready) -> None:
        for one in said(ready):
            self.queue.append(self.cast.post(one.target, one.message))

    def directory_takes(self, event: Any) -> None:
        for ready in self.let_out(directory_model.takes(self.cast, self.directory, event)):
            self.say(ready)

    def let_out(self, step: directory_model.Step) -> list[Ready]:
        """Adopt a directory step, commit any held writes, and return the released outputs."""
        self.directory = step.site
        readies = list(step.readies)
        if step.site.held:
            step = directory_model.flushed(self.cast, step.site)
            self.directory = step.site
            readies += step.readies
        return readies

    def node_step(self, step: node_model.Step) -> None:
        self.nodes[step.site.at] = step.site
        self.store = step.store
        self.say(step.ready)

    def run(self) -> None:
        """Deliver messages and complete storage I/O until nothing is in flight."""
        while True:
            self.steps += 1
            if self.steps > STEPS_MAX:
                raise WorldFileError(f"world {self.cast.file.name}: the setup does not terminate")
            if self.queue:
                self._deliver(self.queue.pop(0))
                continue
            working = next((site for site in self.nodes if site.works), None)
            if working is None:
                return
            moves = node_model.moves(self.cast, working, self.store)
            self.node_step(
                next(
                    move
                    for move in moves
                    if move.label[0] == "work" and move.when == node_model.FREE
                ).take()
            )

    def _deliver(self, number: int) -> None:
        message = self.cast.messages.items[number]
        if message.kind == TO_DIRECTORY:
            self.directory_takes(message.body)
        elif message.kind == TO_CLIENT:
            self.heard.append(number)
        else:
            self.node_step(
                node_model.takes(self.cast, self.nodes[message.at], self.store, message.body)
            )


def opened(cast: Cast) -> Beginning:
    """Start the cluster, run the setup script and open each client's session."""
    play = _Play(cast)
    for at in range(len(cast.nodes)):
        play.node_step(node_model.start(cast, play.nodes[at], play.store))
    play.run()
    if cast.file.setup:
        _play_setup(cast, play)
    if cast.file.restored:
        play.directory = directory_model.restored(cast)
    sessions = [_open(cast, play, name) for name in cast.clients]
    play.directory_takes(Tick())
    play.run()
    play.directory_takes(Tick())
    return Beginning(play.directory, play.nodes, play.store, sessions)


def _open(cast: Cast, play: _Play, name: str) -> SessionId:
    event = OpenSession(Peer(f"client/{name}"), f"token-{name}", "", 10_000)
    told = play.let_out(directory_model.takes(cast, play.directory, event))[0].reply[0].message
    assert isinstance(told, Told)
    assert isinstance(told.answer, SessionOpened)
    return told.answer.session


def _play_setup(cast: Cast, play: _Play) -> None:
    """Run the setup script with a temporary client, which is then closed and removed."""
    script = parse_script(
        cast.file.name, (*cast.file.setup, "close"), cast.groups, [*cast.nodes, *cast.stores]
    )
    clients = cast.clients
    cast.clients = [*clients, SETUP]
    site = ActorSite(len(clients), _open(cast, play, SETUP))
    while site.alive:
        move = next(
            m for m in scripted_client.moves(cast, script, site) if m.when == node_model.FREE
        )
        site = move.site
        play.queue += [cast.post(*send) for send in move.send]
        play.run()
        while play.heard:
            site, sends = responses.hears(cast, script, site, play.heard.pop(0))
            play.queue += [cast.post(*send) for send in sends]
            play.run()
        step = _grace(cast, play)
        while step is not None:
            play.run()
            step = _grace(cast, play)
    cast.clients = clients


def _grace(cast: Cast, play: _Play) -> directory_model.Step | None:
    """End one retiring copy's grace period, and return the step, or None if there is no such copy.

    This keeps retiring copies out of a world's initial state.
    """
    for move in directory_model.moves(cast, play.directory):
        if move.label[:2] == ("due", "grace over"):
            step = move.take()
            for ready in play.let_out(step):
                play.say(ready)
            return step
    return None
