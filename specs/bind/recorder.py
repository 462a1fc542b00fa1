"""A recorder that translates runs of the embedded cluster into traces of model actions.

Each directory or node step that changes its projection, or sends a new message, becomes one action.
If the model needs several actions for the step, only the last is observed. A step without a
matching action raises `UnmappedStep`. A step beyond the model's bounds (a session opened later, or
one copy too many) ends the trace before it.

As in the model, `n`, `s` and `c` are the numbers of a node, a session and a copy, from 1.
"""

from __future__ import annotations

import random
from typing import Any

from attrs import define, field
from slices import Slice
from values import States, record
from world import DURABLE, SPEC, Projection, World, heard, learnt, node_name

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.backends.tiers.executor import InlineByteWork
from pinfold.core import commands, orders, reports, requests
from pinfold.core.commands import Command
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.effects import Ready
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import Role
from pinfold.core.node import Node
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig, Member

ROLES = ("GONE", "INCOMING", "AUTHORITATIVE", "REPLICA", "RETIRING", "FREEING")
PHASES = (
    "none",
    "reserved",
    "storing",
    "stored",
    "verifying",
    "asked",
    "filling",
    "checking",
    "verified",
    "failed",
    "freeing",
)
PATHS = {
    ("reserved", "storing"): ("Write",),
    ("stored", "storing"): ("WriteAgain",),
    ("storing", "stored"): ("Stored",),
    ("storing", "verifying"): ("Stored", "EndWrite"),
    ("stored", "verifying"): ("EndWrite",),
    ("verifying", "verified"): ("Verified",),
    ("asked", "filling"): ("BlocksCame",),
    ("filling", "checking"): ("Filled",),
    ("checking", "verified"): ("Checked",),
}
"""The model actions for each change `(before, after)` of a copy's phase on a node."""

Action = tuple[str, tuple[Any, ...]]


class Unmapped(Exception):
    """Raised for a state machine step that corresponds to no action of the model."""


@define
class Event:
    """One model action in a trace.

    `observed` is the state after it, or None if it is not the last action of its step.
    """

    name: str
    arguments: tuple[Any, ...]
    observed: tuple[Any, ...] | None = None


@define
class Trace:
    """The recorded actions of one run. `end_reason` is why recording stopped early, or ""."""

    seed: int
    events: list[Event] = field(factory=list)
    ends: str = ""


class SlowWork:
    """A storage executor that delays completions randomly, so that other events interleave."""

    def __init__(
        self, inner: InlineByteWork, cluster: EmbeddedCluster, chance: random.Random
    ) -> None:
        self._inner = inner
        self._cluster = cluster
        self._chance = chance
        self._waiting: list[tuple[int, Any]] = []

    def submit(self, work: Any) -> None:
        self._inner.submit(work)

    def poll(self) -> list[Any]:
        now = self._cluster.now
        self._waiting += [
            (now + self._chance.choice((0, 0, 3, 30, 300)), done) for done in self._inner.poll()
        ]
        due = [done for at, done in self._waiting if at <= now]
        self._waiting = [(at, done) for at, done in self._waiting if at > now]
        return due


class RecordedCluster(EmbeddedCluster):
    """An embedded cluster that records its steps as model actions after `start_recording`."""

    def __init__(self, config: EmbeddedConfig, one: Slice, seed: int) -> None:
        self.trace = Trace(seed)
        self._world: World | None = None
        self._projection = Projection(one, States())
        self._chance = random.Random(seed)
        super().__init__(config, store=MemoryStore(RECORD_TYPES, store_id="spec"))

    def was_registered(self, name: str) -> bool:
        """Return whether the node's current boot has sent `Register` since recording began.

        Only then does the model allow a duplicate of it to arrive.
        """
        assert self._world is not None
        sent = {"k": "register", "n": int(name[1:]), "boot": self.boots[name], "over": 0}
        number = self._projection.states.messages.number.get(record(**sent))
        return number in self._world.msgs

    def deliver(self, message: Any, to: str = DIRECTORY) -> None:
        """Inject a message, as if it were delayed or duplicated."""
        self._step(self.members[to], message)

    def _bytework(self, name: str) -> Any:
        return SlowWork(super()._bytework(name), self, self._chance)

    def record(self) -> None:
        """Start recording. The cluster must be in the model's initial state.

        Every node is registered and ready, all sessions are open, and nothing is in flight.
        """
        state = self.state
        count = self._projection.slice.nodes
        self._world = World(
            self.directory,
            tuple([self.node(str(node_name(n))) for n in range(1, count + 1)]),
            {},
            (),
            tuple(state.sessions),
            incarnations=tuple(
                [(state.nodes[node_name(n)].incarnation,) for n in range(1, count + 1)]
            ),
            boots=(1,) * count,
        )

    def _step(self, member: Member, event: Any) -> None:
        world = self._world
        if world is None or self.trace.ends or member.port.name.startswith("client/"):
            super()._step(member, event)
            return
        if member.port.name == DIRECTORY:
            causes = self._causes() if isinstance(event, Tick) else None
            before, answered = self._directory_part(world), world
            ready = self._handle(member, event)
            self._after_directory(answered, event, before, causes, ready)
        else:
            n = int(member.port.name[6:])
            before = self._node_part(world, n)
            ready = self._handle(member, event)
            self._after_node(world, n, event, before, ready)

    def _handle(self, member: Member, event: Any) -> Ready:
        self.steps += 1
        ready = member.driver.handle(event, self.now)
        member.driver.flush()
        return ready

    def _directory_part(self, world: World) -> dict[str, Any]:
        return dict(self._projection._directory(world))

    def _node_part(self, world: World, n: int) -> dict[str, Any]:
        return dict(self._projection._node(world, n))

    def _write(self, actions: list[Action], observed: tuple[Any, ...]) -> None:
        for name, arguments in actions[:-1]:
            self.trace.events.append(Event(name, arguments))
        name, arguments = actions[-1]
        self.trace.events.append(Event(name, arguments, observed))

    def _sent(self, world: World, ready: Ready) -> tuple[World, bool]:
        sent = self._projection.translate(world, ready)
        fresh = not sent.keys() <= world.msgs.keys()
        return (evolve(world, msgs={**sent, **world.msgs}) if fresh else world), fresh

    def _causes(self) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
        """Return the sessions, nodes and copies whose timers expire at the next `Tick`."""
        assert self._world is not None
        state, config = self.state, self.directory.config
        last = self.now if state.last_now is None else state.last_now
        clock = state.meta.clock_ms + min(max(0, self.now - last), config.max_step_ms)
        sessions = [
            self._session(number) for number, due in state.session_due.items() if due <= clock
        ]
        nodes = [int(name[1:]) for name, due in state.node_due.items() if due <= clock]
        copies = [
            self._world.born.index(copy.id) + 1
            for copy in state.copies.get(SPEC.group, ())
            if copy.due and copy.due <= clock and (copy.absent or copy.role is Role.INCOMING)
        ]
        return tuple(sorted(sessions)), tuple(sorted(nodes)), tuple(sorted(copies))

    def _session(self, number: int) -> int:
        assert self._world is not None
        if number not in self._world.sessions:
            self.trace.ends = "a new session"
            return 1
        return self._world.sessions.index(number) + 1

    def _after_directory(
        self, world: World, event: Any, before: dict[str, Any], causes: Any, ready: Ready
    ) -> None:
        if any(number not in world.sessions for number in self.state.sessions):
            self.trace.ends = "a new session"
            return
        world = learnt(world, ready)
        if len(world.born) > self._projection.slice.copies:
            self.trace.ends = "the model's copy limit was reached"
            return
        after = self._directory_part(world)
        self._world, fresh = self._sent(world, ready)
        if self.trace.ends or (before == after and not fresh):
            return
        actions = self._named(event, before, after, causes, ready)
        if self.trace.ends:
            return
        if not actions:
            raise Unmapped(f"the directory at {event}: {before} -> {after}")
        self._write(actions, seen_directory(after))

    def _named(
        self, event: Any, before: dict[str, Any], after: dict[str, Any], causes: Any, ready: Ready
    ) -> list[Action]:
        world = self._world
        assert world is not None
        if isinstance(event, Tick):
            return [("Tick", tuple([frozenset(some) for some in causes]))]
        if isinstance(event, Command):
            return self._commanded(
                world.sessions.index(event.session) + 1, event.body, before, after
            )
        if isinstance(event, commands.CloseSession):
            return [("CloseSession", (world.sessions.index(event.session) + 1,))]
        n = int(event.node[1:])
        if isinstance(event, reports.Register):
            over = world.incarnations[n - 1].index(event.over) + 1 if event.over else 0
            return [("HearRegister", (n, int(event.boot.rpartition("-")[2]), over))]
        inc = world.incarnations[n - 1].index(event.incarnation) + 1
        current = before["alive"][n - 1] and before["inc"][n - 1] == inc
        if isinstance(event, reports.Heartbeat):
            new = self._heard(n, inc, event, before, after, ready) if current else []
            asks = any(
                isinstance(send.message, orders.HeartbeatSeen) and send.message.inventory
                for send in ready.send
            )
            return [*new, ("HearHeartbeat", (n, inc, event.term))] if asks or not new else new
        if isinstance(event, reports.Inventory):
            if not current:
                return [("StaleReport", ("inventory", n, inc))]
            has = dict(self._projection._inventory(world, event))["has"]
            return [("HearInventory", (n, inc, event.term, event.number, has))]
        if isinstance(event, reports.Report):
            if not current:
                return [("StaleReport", ("fact", n, inc))]
            return [
                ("HearFact", (n, inc, DURABLE[type(fact)], world.born.index(fact.copy) + 1))
                for fact in event.facts
            ]
        return []

    def _heard(
        self,
        n: int,
        inc: int,
        beat: reports.Heartbeat,
        before: dict[str, Any],
        after: dict[str, Any],
        ready: Ready,
    ) -> list[Action]:
        """Return a `HearFact` action for each fact in a heartbeat that had an effect.

        The model's heartbeats carry no facts. Instead, its reports can be delivered at any time.
        """
        assert self._world is not None
        freed = {
            send.message.body.copy
            for send in ready.send
            if isinstance(getattr(send.message, "body", None), orders.Free)
        }
        heard = []
        for fact in beat.facts:
            c = self._world.born.index(fact.copy) + 1
            if before["list"][c - 1] == after["list"][c - 1] and fact.copy not in freed:
                continue
            told = record(k="fact", n=n, inc=inc, f=DURABLE[type(fact)], c=c)
            if self._projection.states.messages.number.get(told) not in self._world.msgs:
                self.trace.ends = (
                    "a fact is resent in a later registration; the model's nodes leave that "
                    "to the inventory"
                )
            heard.append(("HearFact", (n, inc, DURABLE[type(fact)], c)))
        return heard

    def _commanded(
        self, s: int, body: Any, before: dict[str, Any], after: dict[str, Any]
    ) -> list[Action]:
        pins = [b - a for a, b in zip(before["pins"][s - 1], after["pins"][s - 1], strict=True)]
        refs = after["refs"][s - 1] - before["refs"][s - 1]
        if (
            isinstance(body, commands.Create)
            and body.avoid
            and before["state"] == "WRITING" != after["state"]
        ):
            # The model treats a write that `avoid` aborts as one whose deadline has expired.
            return [("Tick", (frozenset(), frozenset(), frozenset({before["target"]})))]
        if after["born"] > before["born"]:
            place = dict(after["list"][after["born"] - 1])["node"]
            if isinstance(body, commands.Create):
                return [("Create", (s, place, int(body.pin)))]
            if isinstance(body, commands.Replicate):
                return [("Replicate", (place,))]
            return [("Move", (place, body.allow_pinned))]
        if isinstance(body, commands.Move):
            return [("Adopt", (int(body.target[1:]), body.allow_pinned))]
        if isinstance(body, commands.Evict):
            return [("EvictWaiting" if after["leaving"] else "Evict", ())]
        if isinstance(body, commands.CancelMove):
            return [("CancelMove", ())]
        if isinstance(body, commands.DropReplica):
            assert self._world is not None
            return [("DropReplica", (self._world.born.index(body.copy) + 1,))]
        actions: list[Action] = []
        for c, change in enumerate(pins, 1):
            actions += [("Pin" if change > 0 else "Unpin", (s, c))] * abs(change)
        return actions + [("Ref" if refs > 0 else "Unref", (s,))] * abs(refs)

    def _after_node(
        self, world: World, n: int, event: Any, before: dict[str, Any], ready: Ready
    ) -> None:
        world = heard(world, self.node(str(node_name(n))))
        after = self._node_part(world, n)
        self._world, fresh = self._sent(world, ready)
        if before == after and not fresh:
            return
        actions = self._at_node(n, event, before, after, ready)
        if not actions:
            raise Unmapped(f"{node_name(n)} at {event}: {before} -> {after}")
        self._write(actions, seen_node(after))

    def _at_node(
        self, n: int, event: Any, before: dict[str, Any], after: dict[str, Any], ready: Ready
    ) -> list[Action]:
        world = self._world
        assert world is not None
        if isinstance(event, orders.Order):
            inc = world.incarnations[n - 1].index(event.incarnation) + 1
            return [("TakeOrder", (n, inc, event.term, event.number))]
        if type(event) in NOTICES:
            inc = world.incarnations[n - 1].index(event.incarnation) + 1
            return [(NOTICES[type(event)], (n, inc, event.term))]
        if isinstance(event, requests.Read) and event.token in dict(world.tokens):
            return [("ServeRead", (n, dict(world.tokens)[event.token]))]
        actions: list[Action] = []
        for c, (was, now) in enumerate(zip(before["has"], after["has"], strict=True), 1):
            actions += self._changed(n, c, event, dict(was), dict(now))
        if any(isinstance(send.message, reports.Inventory) for send in ready.send):
            actions.append(("TellInventory", (n,)))
        if not actions and isinstance(event, requests.EndWrite):
            actions.append(("EndWriteAgain", (n, world.born.index(event.copy) + 1)))
        return actions

    def _changed(
        self, n: int, c: int, event: Any, was: dict[str, Any], now: dict[str, Any]
    ) -> list[Action]:
        """Infer the model actions from the change in one copy's state on a node."""
        ended = [("Served", (n, c, t)) for t in sorted(was["serve"] - now["serve"])]
        if (was["ph"], now["ph"]) in PATHS:
            return [(name, (n, c)) for name in PATHS[(was["ph"], now["ph"])]]
        if was["ph"] == "freeing" and now["ph"] == "none":
            return [("Released", (n, c))]
        if now["ph"] == "failed" and was["ph"] != "failed":
            if isinstance(event, requests.AbortWrite):
                return [("AbortWrite", (n, c))]
            return [
                (
                    "SourceRefused" if isinstance(event, requests.NodeRefused) else "JobDeadline",
                    (n, c),
                )
            ]
        if was["ph"] != now["ph"]:
            raise Unmapped(f"{node_name(n)} at {event}: copy {c} {was} -> {now}")
        change = now["touch"] - was["touch"]
        if change > 0:
            return [*ended, *[("ReaderComes", (n, c))] * change]
        return [
            *ended,
            *[("ReaderGoes" if now["ph"] == "verified" else "TouchEnds", (n, c))] * -change,
        ]

    def start_directory(self) -> None:
        super().start_directory()
        if self._world is not None and not self.trace.ends:
            self._world = evolve(self._world, directory=self.directory)
            self._write([("Restart", ())], seen_directory(self._directory_part(self._world)))

    def start_node(self, name: str) -> None:
        """Start a node and record the model's `Crash`, which includes the new `Register`."""
        world, self._world = self._world, None
        super().start_node(name)
        if world is None or self.trace.ends:
            self._world = world
            return
        n = int(name[1:])
        machine: Node = self.node(name)
        boots = (*world.boots[: n - 1], self.boots[name], *world.boots[n:])
        world = evolve(world, nodes=(*world.nodes[: n - 1], machine, *world.nodes[n:]), boots=boots)
        register = self._projection.states.messages.put(
            record(k="register", n=n, boot=self.boots[name], over=0)
        )
        self._world = evolve(world, msgs={**world.msgs, register: (DIRECTORY, None)})
        self._write([("Crash", (n,))], seen_node(self._node_part(self._world, n)))


NOTICES: dict[type, str] = {
    orders.Registered: "TakeRegistered",
    orders.HeartbeatSeen: "TakeAsk",
    orders.NameTaken: "TakeTaken",
    orders.RegisterAgain: "TakeAgain",
    orders.FencedOff: "TakeFenced",
}


def code(digits: list[int]) -> int:
    return sum(digit * 12**at for at, digit in enumerate(digits))


def seen_directory(part: dict[str, Any]) -> tuple[Any, ...]:
    """Return the observed directory state, as `SeenDirectory` in specs/pinfold_trace.tla does."""
    listed = [dict(copy) for copy in part["list"]]
    roles = [ROLES.index(copy["role"]) + (6 if copy["absent"] else 0) for copy in listed]
    held = [sum(1 for pins in part["pins"] if pins[c] > 0) for c in range(len(listed))]
    return (
        part["state"],
        part["term"],
        part["epoch"],
        part["born"],
        code(roles),
        code(held),
        part["leaving"],
    )


def seen_node(part: dict[str, Any]) -> tuple[Any, ...]:
    """Return the observed node state, as `SeenNode` in specs/pinfold_trace.tla does."""
    has = [dict(copy) for copy in part["has"]]
    phases = code([PHASES.index(copy["ph"]) for copy in has])
    return part["term"], part["inc"], part["num"], phases, sum(copy["touch"] for copy in has)
