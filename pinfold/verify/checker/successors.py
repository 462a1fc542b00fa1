"""Successor generation: the enabled steps of a world state, combined from its parts.

Each action of a client, node or directory, and each message delivery, depends on only a few parts
of a state. So it is computed once per combination of those parts, and cached as a change: an amount
to add to the packed state, and the messages to put in flight. Computing a state's successors then
takes only additions.
"""

from __future__ import annotations

from typing import Any

from pinfold.verify.checker import directory_model, quiescence
from pinfold.verify.checker.node_model import BEAT, FREE, QUIET
from pinfold.verify.checker.participants import SILENCE, TO_DIRECTORY
from pinfold.verify.checker.pool import (
    CLIENT_BITS,
    DIRECTORY_BITS,
    NODE_BITS,
    STORE_BITS,
    Fields,
    UnderWay,
)
from pinfold.verify.checker.step_cache import DirectoryStep, Label, Parties
from pinfold.verify.checker.world_file import WorldFile

State = tuple[int, ...]
DIR, OLD, STORE, NODES = 0, 1, 2, 3

Successor = tuple[int, bool, Label]
"""`(packed state, whether the step is a fault, label)`."""

Change = tuple[int, int, bool, Label, "Answers | None"]
"""`(delta of the packed state, ID of the sent set, whether it is a fault, label, responses)`.

If the step responds to clients, `ResponseDelivery.changes_for` completes the change.
"""

NEEDS = ("", "repair", "scan")
HELD = "crash directory with a commit under way"
LAST_WORDS = "it dies after the commit, before it speaks"


class Possible:
    """The generator of one world's enabled steps.

    If it raises `InvariantViolation`, `step_cache.trying` is the label of the violating step.
    """

    def __init__(self, file: WorldFile, parties: Parties) -> None:
        self.file = file
        self.parties = parties
        self.cast = cast = parties.cast
        self.clients = NODES + len(cast.nodes)
        self.budget = self.clients + len(cast.clients)
        self.fixed = self.budget + 1
        budgets = 1
        for _, limit in file.faults:
            budgets *= limit + 1
        old, stores = (
            DIRECTORY_BITS if file.budget("depose") else 0,
            STORE_BITS if cast.stores else 0,
        )
        nodes, clients = [NODE_BITS] * len(cast.nodes), [CLIENT_BITS] * len(cast.clients)
        self.fields = fields = Fields(
            [DIRECTORY_BITS, old, stores, *nodes, *clients, budgets.bit_length()]
        )
        self.top, self.low = fields.top, fields.low
        all_nodes, all_clients = range(NODES, self.clients), range(self.clients, self.budget)
        self.nodes_mask, self.clients_mask = fields.mask(all_nodes), fields.mask(all_clients)
        self.rest_mask = fields.mask(range(self.clients))
        self._idle_mask = fields.masks[DIR] | self.nodes_mask
        self._idle_mask |= fields.mask(
            [self.clients + at for at, script in enumerate(parties.scripts) if script[0][0].is_call]
        )
        self._to_directory_mask = fields.mask([DIR, OLD, self.budget])
        self._to_node_masks = [fields.mask([place, self.budget]) for place in all_nodes]
        self._of_clients: list[tuple[int, int, dict[int, list[Change]]]] = [
            (place, fields.mask([place, self.budget]), {}) for place in all_clients
        ]
        self._of_nodes: list[tuple[int, int, dict[int, list[Change]]]] = [
            (place, fields.mask([place, STORE, self.budget]), {}) for place in all_nodes
        ]
        self._of_directory: dict[int, list[Change]] = {}
        self._of_messages: dict[int, list[Change]] = {}
        self.happened: set[tuple[str, bool]] = set()
        """`(kind of step, whether it was a fault)` of each change in a reachable state."""
        self.deposed_spoke = False
        self._alive: dict[int, int] = {}
        self._down: dict[int, int] = {}
        self._idle: dict[int, int] = {}
        self._repairs: dict[int, bool] = {}
        self._store_needs: dict[int, int] = {}
        masks = [self._to_directory_mask, *self._to_node_masks]
        self.under_way = UnderWay(self.top, lambda number: masks[self._meets(number)])

    def _meets(self, number: int) -> int:
        """Return 0 for a message to the directory, else 1 plus the receiving node's index."""
        message = self.cast.messages.items[number]
        return 0 if message.kind == TO_DIRECTORY else 1 + message.at

    def successors(self, state: int) -> list[Successor]:
        """Return the enabled steps of a packed state, in a deterministic order.

        The caller must check the invariants of the states that it has not seen before.
        """
        found: list[Successor] = []
        add, grown, top = found.append, self.under_way.grown, self.top
        head = state & self.low
        for changes, others in self._changes(head, state >> top):
            base = head | others << top
            for change in changes:
                answers = change[4]
                for added, sent, fault, label, _ in (
                    (change,) if answers is None else answers.changes_at(head)
                ):
                    add((base + added + (grown(others, sent) if sent else 0), fault, label))
        return found

    def _changes(self, head: int, net: int) -> list[tuple[list[Change], int]]:
        """Return lists of enabled changes, each with the ID of the messages that stay in flight."""
        top = self.top
        alive = self._alive.get(head & self.clients_mask, -1)
        if alive < 0:
            alive = self._alive_of(head)
        quiet = 0
        if not net and self.file.repair:
            quiet = self._idle.get(head & self._idle_mask, -1)
            if quiet < 0:
                quiet = self._idle_of(head)
        all_changes = []
        more = quiet << top
        for place, mask, cache in self._of_clients:
            key = head & mask | more
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = self._client_changes(
                    self.fields.unpack(head), place, bool(quiet)
                )
            if changes:
                all_changes.append((changes, net))
        if net:
            for number, mask, others in self.under_way.each(net):
                key = head & mask | number
                changes = self._of_messages.get(key)
                if changes is None:
                    changes = self._of_messages[key] = self._message_changes(
                        self.fields.unpack(head), number >> top
                    )
                all_changes.append((changes, others))
        for place, mask, cache in self._of_nodes:
            broken = quiet and self._needs_repair(head, place)
            key = head & mask | (quiet | broken << 1 | alive << 2) << top
            changes = cache.get(key)
            if changes is None:
                changes = cache[key] = self._node_changes(
                    self.fields.unpack(head), place, bool(quiet), bool(broken)
                )
            if changes:
                all_changes.append((changes, net))
        wanted = self._stores_need(head) if quiet and self.cast.stores else 0
        down = self._down.get(head & self.nodes_mask, -1)
        if down < 0:
            down = self._down_of(head)
        key = (
            head & self._to_directory_mask
            | (quiet | wanted << 1 | (alive | down << len(self._of_clients)) << 3) << top
        )
        changes = self._of_directory.get(key)
        if changes is None:
            found = self._directory_changes(self.fields.unpack(head), bool(quiet), NEEDS[wanted])
            changes = self._of_directory[key] = found
        if changes:
            all_changes.append((changes, net))
        return all_changes

    def _alive_of(self, head: int) -> int:
        """Compute and cache the bit mask of the clients that are alive."""
        actors = self.parties.actors.items
        sites = self.fields.unpack(head)[self.clients : self.budget]
        found = sum([actors[number].alive << at for at, number in enumerate(sites)])
        self._alive[head & self.clients_mask] = found
        return found

    def _down_of(self, head: int) -> int:
        """Compute and cache the bit mask of the nodes that are down."""
        nodes = self.parties.nodes.items
        sites = self.fields.unpack(head)[NODES : self.clients]
        found = sum([(nodes[number].machine is None) << at for at, number in enumerate(sites)])
        self._down[head & self.nodes_mask] = found
        return found

    def _idle_of(self, head: int) -> int:
        """Compute and cache whether all I/O, commits and real clients' inboxes are drained."""
        parts = self.fields.unpack(head)
        nodes = self.parties.nodes.items
        held = self.parties.directories.items[parts[DIR]].held
        found = not held and not any(nodes[number].works for number in parts[NODES : self.clients])
        callers = [
            self.parties.actors.items[number].caller for number in parts[self.clients : self.budget]
        ]
        found = found and not any(caller and caller.inbox for caller in callers)
        self._idle[head & self._idle_mask] = found
        return found

    def _needs_repair(self, head: int, place: int) -> bool:
        """Return whether this node's heartbeat or inventory could repair something."""
        key = head & (self.fields.masks[DIR] | self.fields.masks[place])
        known = self._repairs.get(key)
        if known is None:
            parts = self.fields.unpack(head)
            machine = self.parties.directories.items[parts[DIR]].machine
            site = self.parties.nodes.items[parts[place]]
            known = self._repairs[key] = machine is not None and quiescence.node_needs_repair(
                machine.state, site
            )
        return known

    def _stores_need(self, head: int) -> int:
        """Return the repair that the shared stores need, as an index into `STORE_REPAIRS`."""
        key = head & self.rest_mask
        known = self._store_needs.get(key)
        if known is None:
            parts = self.fields.unpack(head)
            machine = self.parties.directories.items[parts[DIR]].machine
            sites = [self.parties.nodes.items[number] for number in parts[NODES : self.clients]]
            cells = self.parties.stores.items[parts[STORE]]
            found = (
                ""
                if machine is None
                else quiescence.stores_need(self.cast, machine.state, sites, cells)
            )
            known = self._store_needs[key] = NEEDS.index(found)
        return known

    def _price(self, budget: int, when: str, quiet: bool, broken: bool) -> tuple[int, bool]:
        """Return `(budget after an action, whether it is a fault)`. Budget -1: it cannot run."""
        if when == FREE or (when == QUIET and quiet) or (when == BEAT and broken):
            return budget, False
        return self.parties.spend(
            budget, "early" if when == QUIET else "beat" if when == BEAT else when
        ), True

    def _put(
        self,
        found: list[Change],
        head: State,
        after: list[int],
        label: Label,
        fault: bool,
        again: tuple[int, ...] = (),
    ) -> None:
        """Append the change from `parts` to `after`, with the step's messages and responses.

        `duplicates` are delivered messages that also stay in flight.
        """
        sent, heard = label[1]
        self.happened.add((self._kind(label[0]), fault))
        added = self.fields.pack(after) - self.fields.pack(head)
        answers = (
            Answers(self, after[self.budget], added, (*sent, *again), fault, label)
            if heard
            else None
        )
        found.append((added, self.under_way.number((*sent, *again)), fault, label, answers))

    def _kind(self, words: tuple[Any, ...]) -> str:
        """Return the kind of a step, without the participant and the IDs, for topic coverage."""
        head = str(words[0])
        if words[-1] == f"and {LAST_WORDS}":
            return LAST_WORDS
        if head in self.cast.clients:
            return str(words[1])
        if head == "due":
            return f"due {words[2] if words[1] in self.cast.nodes else words[1]}"
        if head == "crash":
            return "crash node" if words[1] in self.cast.nodes else "crash directory"
        return head

    def _client_changes(self, head: State, place: int, quiet: bool) -> list[Change]:
        found: list[Change] = []
        for label, when, site in self.parties.actor_moves(head[place]):
            budget, fault = self._price(head[self.budget], when, quiet, False)
            if budget >= 0:
                after = list(head)
                after[place], after[self.budget] = site, budget
                self._put(found, head, after, label, fault)
        return found

    def _message_changes(self, head: State, number: int) -> list[Change]:
        """Return the changes for one message in flight: it is delivered, duplicated or dropped."""
        found: list[Change] = []
        twice = self.parties.spend(head[self.budget], "duplicate")
        if self.cast.messages.items[number].kind == TO_DIRECTORY:
            self._to_directory(found, head, number, twice)
        else:
            self._to_node(found, head, number, twice)
        self._spent(found, head, "drop", ("drop", number))
        return found

    def _spent(self, found: list[Change], head: State, fault: str, words: tuple[Any, ...]) -> None:
        """Append a fault that changes only the budget, unless the budget is exhausted."""
        budget = self.parties.spend(head[self.budget], fault)
        if budget >= 0:
            self._put(found, head, [*head[: self.budget], budget], (words, SILENCE), True)

    def _to_node(self, found: list[Change], head: State, number: int, twice: int) -> None:
        place = NODES + self.cast.messages.items[number].at
        if self.parties.nodes.items[head[place]].machine is None:
            self._put(found, head, list(head), (("nobody is there", number), SILENCE), False)
            return
        site, label = self.parties.node_takes(head[place], number)
        after = list(head)
        after[place] = site
        self._put(found, head, after, label, False)
        if twice >= 0:
            self._put(
                found,
                head,
                [*after[: self.budget], twice],
                (("duplicate", number), label[1]),
                True,
                (number,),
            )

    def _to_directory(self, found: list[Change], head: State, number: int, twice: int) -> None:
        parties = self.parties
        if parties.directories.items[head[DIR]].machine is not None:
            step = parties.directory_takes(head[DIR], number)
            self._directory_after(found, head, step, head[self.budget], False)
            if twice >= 0:
                after = [step[0], *head[OLD : self.budget], twice]
                self._put(found, head, after, (("duplicate", number), step[1][1]), True, (number,))
            crash = parties.spend(head[self.budget], "crash_directory")
            if crash >= 0 and step[2]:
                self._crash(
                    found,
                    head,
                    head[DIR],
                    False,
                    crash,
                    ("crash in a commit that did not happen", number),
                )
        if parties.directories.items[head[OLD]].patience:
            site, label, _ = parties.directory_takes(head[OLD], number)
            self.deposed_spoke |= label[1] != SILENCE
            self._put(found, head, [head[DIR], site, *head[STORE:]], label, False)

    def _directory_after(
        self, found: list[Change], head: State, step: DirectoryStep, budget: int, fault: bool
    ) -> None:
        """Append a directory step, and a variant that crashes between commit and send."""
        site, label, persisted = step
        self._put(found, head, [site, *head[OLD : self.budget], budget], label, fault)
        crash = (
            self.parties.spend(budget, "crash_directory")
            if persisted and not self.file.pipelined
            else -1
        )
        if crash >= 0:
            self._crash(found, head, site, False, crash, (*label[0], f"and {LAST_WORDS}"))

    def _crash(
        self,
        found: list[Change],
        head: State,
        site: int,
        committed: bool,
        budget: int,
        words: tuple[Any, ...],
    ) -> None:
        asleep = self.parties.directory_crashes(site, committed)
        self._put(found, head, [asleep, *head[OLD : self.budget], budget], (words, SILENCE), True)

    def _directory_changes(self, head: State, quiet: bool, wanted: str) -> list[Change]:
        found: list[Change] = []
        parties = self.parties
        if parties.directories.items[head[DIR]].machine is None:
            site, label, _ = parties.directory_restarts(head[DIR])
            self._put(found, head, [site, *head[OLD:]], label, False)
            return found
        for move in parties.directory_moves(head[DIR]):
            broken = bool(wanted) and move.about == wanted
            budget, fault = self._price(head[self.budget], self._when(head, move), quiet, broken)
            if budget < 0:
                continue
            step = parties.done_directory(move)
            if step[0] != head[DIR] or step[1][1] != SILENCE:
                self._directory_after(found, head, step, budget, fault)
        self._directory_faults(found, head)
        if head[OLD] != parties.nobody:
            self._deposed_changes(found, head)
        return found

    def _when(self, head: State, move: directory_model.Move) -> str:
        """Return the trigger of a directory action in this state.

        The expiry of a dead client's session, or of a dead node's lease, does not count as a fault.
        """
        if move.about == "node" and self._is_dead(head, move.who):
            return QUIET
        if move.about == "session":
            gone = [at for at, session in enumerate(self.parties.sessions) if session == move.who]
            if not gone or not self.parties.actors.items[head[self.clients + gone[0]]].alive:
                return QUIET
        return move.when

    def _is_dead(self, head: State, at: int) -> bool:
        """Return whether the recorded node process has exited, even if the node restarted."""
        node = self.parties.nodes.items[head[NODES + at]].machine
        directory = self.parties.directories.items[head[DIR]].machine
        return node is None or (
            directory is not None and directory.state.nodes[node.config.name].boot != node.boot
        )

    def _directory_faults(self, found: list[Change], head: State) -> None:
        parties = self.parties
        crash = parties.spend(head[self.budget], "crash_directory")
        if crash >= 0:
            self._crash(found, head, head[DIR], False, crash, ("crash", "directory"))
            if parties.directories.items[head[DIR]].held:
                self.happened.add((HELD, True))
                self._crash(
                    found, head, head[DIR], True, crash, ("crash after the commit", "directory")
                )
        depose = parties.spend(head[self.budget], "depose")
        if depose >= 0 and head[OLD] == parties.nobody:
            old, new, label = parties.directory_deposed(head[DIR])
            self._put(found, head, [new, old, *head[STORE : self.budget], depose], label, True)

    def _deposed_changes(self, found: list[Change], head: State) -> None:
        """Append the steps of a deposed directory: a tick, and its eventual exit."""
        for move in self.parties.directory_moves(head[OLD]):
            if move.label[0] == "tick":
                site, (_, out), _ = self.parties.done_directory(move)
                if site != head[OLD] or out != SILENCE:
                    self.deposed_spoke |= out != SILENCE
                    self._put(
                        found,
                        head,
                        [head[DIR], site, *head[STORE:]],
                        (("tick of the deposed",), out),
                        False,
                    )
        ended = [head[DIR], self.parties.nobody, *head[STORE:]]
        self._put(found, head, ended, (("the deposed directory ends",), SILENCE), False)

    def _node_changes(self, head: State, place: int, quiet: bool, broken: bool) -> list[Change]:
        found: list[Change] = []
        parties = self.parties
        for move in parties.node_moves(head[place], head[STORE]):
            if move.who >= 0 and parties.actors.items[head[self.clients + move.who]].alive:
                continue
            budget, fault = self._price(head[self.budget], move.when, quiet, broken)
            if budget < 0:
                continue
            site, store, label = parties.done_node(move)
            if site == head[place] and label[1] == SILENCE:
                continue
            after = list(head)
            after[place], after[STORE], after[self.budget] = site, store, budget
            self._put(found, head, after, label, fault)
        return found


LOST_ANSWER = "the answer is lost"


class Answers:
    """A change that sends responses to clients, so that its result depends on their states.

    A response can also be lost.
    """

    def __init__(
        self,
        possible: Possible,
        budget: int,
        added: int,
        sent: tuple[int, ...],
        fault: bool,
        label: Label,
    ) -> None:
        self.possible, self.added, self.sent, self.fault, self.label = (
            possible,
            added,
            sent,
            fault,
            label,
        )
        self.lossy = possible.parties.spend(budget, "drop")
        self.paid = self.lossy - budget << possible.fields.shifts[possible.budget]
        self.mask = possible.fields.mask({possible.clients + at for at, _ in label[1][1]})
        self.known: dict[int, list[Change]] = {}

    def changes_at(self, head: int) -> list[Change]:
        key = head & self.mask
        changes = self.known.get(key)
        if changes is None:
            changes = self.known[key] = self._worked_out(self.possible.fields.unpack(head))
        return changes

    def _worked_out(self, head: State) -> list[Change]:
        possible = self.possible
        words, (sent, heard) = self.label
        after, more = list(head), self.sent
        for at, message in heard:
            place = possible.clients + at
            after[place], replies = possible.parties.hears(after[place], message)
            more += replies
        heard_by_all = possible.fields.pack(after) - possible.fields.pack(head)
        number = possible.under_way.number(more)
        found: list[Change] = [(self.added + heard_by_all, number, self.fault, self.label, None)]
        if self.lossy >= 0:
            number = possible.under_way.number(self.sent)
            for at, message in heard:
                if possible.parties.actors.items[head[possible.clients + at]].alive:
                    lost = ((*words, f"and {LOST_ANSWER}:", message), (sent, ()))
                    possible.happened.add((LOST_ANSWER, True))
                    found.append((self.added + self.paid, number, True, lost, None))
        return found
