"""A recorder that translates runs of the embedded cluster into traces of TLA+ model actions.

A directory or node step becomes one action if it changes the corresponding model state or sends a
new message. If the model needs several actions for the step, only the last one records the
resulting state. A step without a matching action raises `UnmappedStep`. The trace ends before the
first step that exceeds the model's bounds, such as a session opened later or one copy too many.

As in the model, `n`, `session_number` and `c` are the numbers of a node, a session and a copy, from
1.
"""

from __future__ import annotations

import random
from typing import Any

from attrs import define, field
from slices import ModelConfiguration
from values import StatePool, make_tla_record
from world import (
    FACT_NAMES,
    SPEC,
    Projection,
    World,
    map_fetch_tokens_to_model_copies,
    node_name,
    record_ids_issued_by_directory,
)

from pinfold.backends.metadata.memory import MemoryStore
from pinfold.backends.tiers.executor import InlineExecutor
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
PHASE_ACTIONS = {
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


class UnmappedStep(Exception):
    """Raised for a state machine step that corresponds to no action of the model."""


@define
class TraceEvent:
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
    events: list[TraceEvent] = field(factory=list)
    end_reason: str = ""


class DelayedStorage:
    """A storage executor that delays completions randomly, so that other events interleave."""

    def __init__(self, inner: InlineExecutor, cluster: EmbeddedCluster, rng: random.Random) -> None:
        self._inner = inner
        self._cluster = cluster
        self._rng = rng
        self._waiting: list[tuple[int, Any]] = []

    def submit(self, work: Any) -> None:
        self._inner.submit(work)

    def poll(self) -> list[Any]:
        now = self._cluster.now
        self._waiting += [
            (now + self._rng.choice((0, 0, 3, 30, 300)), completion)
            for completion in self._inner.poll()
        ]
        due = [completion for due_at, completion in self._waiting if due_at <= now]
        self._waiting = [
            (due_at, completion) for due_at, completion in self._waiting if due_at > now
        ]
        return due


class RecordedCluster(EmbeddedCluster):
    """An embedded cluster that records its steps as model actions after `start_recording`."""

    def __init__(self, config: EmbeddedConfig, model_slice: ModelConfiguration, seed: int) -> None:
        self.trace = Trace(seed)
        self._world: World | None = None
        self._projection = Projection(model_slice, StatePool())
        self._rng = random.Random(seed)
        super().__init__(config, store=MemoryStore(RECORD_TYPES, store_id="spec"))

    def has_sent_register_message(self, name: str) -> bool:
        """Return whether the node's current process has sent `Register` since recording began.

        Only then does the TLA+ model allow a duplicate `Register` to arrive.
        """
        assert self._world is not None
        sent = {"k": "register", "n": int(name[1:]), "boot": self.boots[name], "over": 0}
        number = self._projection.states.messages.number.get(make_tla_record(**sent))
        return number in self._world.msgs

    def inject_message(self, message: Any, to: str = DIRECTORY) -> None:
        """Inject a message, as if it were delayed or duplicated."""
        self._step_state_machine(self.members[to], message)

    def _make_storage_executor(self, name: str) -> Any:
        return DelayedStorage(super()._make_storage_executor(name), self, self._rng)

    def start_recording(self) -> None:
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

    def _step_state_machine(self, member: Member, event: Any) -> None:
        world = self._world
        if world is None or self.trace.end_reason or member.port.name.startswith("client/"):
            super()._step_state_machine(member, event)
            return
        if member.port.name == DIRECTORY:
            causes = self._find_expiring_timers() if isinstance(event, Tick) else None
            before = self._directory_model_state(world)
            world_before = world
            ready = self._step_and_flush(member, event)
            self._record_directory_step(world_before, event, before, causes, ready)
        else:
            n = int(member.port.name[6:])
            before = self._node_model_state(world, n)
            ready = self._step_and_flush(member, event)
            self._record_node_step(world, n, event, before, ready)

    def _step_and_flush(self, member: Member, event: Any) -> Ready:
        self.steps += 1
        ready = member.driver.handle(event, self.now)
        member.driver.flush()
        return ready

    def _directory_model_state(self, world: World) -> dict[str, Any]:
        return dict(self._projection._project_directory(world))

    def _node_model_state(self, world: World, node_number: int) -> dict[str, Any]:
        return dict(self._projection._project_node(world, node_number))

    def _append_actions(self, actions: list[Action], observed: tuple[Any, ...]) -> None:
        for name, arguments in actions[:-1]:
            self.trace.events.append(TraceEvent(name, arguments))
        name, arguments = actions[-1]
        self.trace.events.append(TraceEvent(name, arguments, observed))

    def _add_sent_messages(self, world: World, ready: Ready) -> tuple[World, bool]:
        sent = self._projection.project_messages(world, ready)
        fresh = not sent.keys() <= world.msgs.keys()
        return (evolve(world, msgs={**sent, **world.msgs}) if fresh else world), fresh

    def _find_expiring_timers(self) -> tuple[tuple[int, ...], tuple[int, ...], tuple[int, ...]]:
        """Return the sessions, nodes and copies whose timers expire at the next `Tick`."""
        assert self._world is not None
        state = self.state
        config = self.directory.config
        last = self.now if state.last_now is None else state.last_now
        clock = state.meta.clock_ms + min(max(0, self.now - last), config.max_step_ms)
        sessions = [
            self._model_session_index(number)
            for number, due in state.leases.session_due.items()
            if due <= clock
        ]
        nodes = [int(name[1:]) for name, due in state.leases.node_due.items() if due <= clock]
        overdue = [name for name, due in state.membership.absence_due.items() if due <= clock]
        copies = [
            self._world.copy_ids.index(copy.id) + 1
            for copy in state.copies.get(SPEC.group, ())
            if copy.node in overdue
            or (0 < copy.due <= clock and (copy.absent or copy.role is Role.INCOMING))
        ]
        return tuple(sorted(sessions)), tuple(sorted(nodes)), tuple(sorted(copies))

    def _model_session_index(self, number: int) -> int:
        assert self._world is not None
        if number not in self._world.sessions:
            self.trace.end_reason = "a new session"
            return 1
        return self._world.sessions.index(number) + 1

    def _record_directory_step(
        self, world: World, event: Any, before: dict[str, Any], causes: Any, ready: Ready
    ) -> None:
        if any(number not in world.sessions for number in self.state.sessions):
            self.trace.end_reason = "a new session"
            return
        world = record_ids_issued_by_directory(world, ready)
        if len(world.copy_ids) > self._projection.slice.copies:
            self.trace.end_reason = "the model's copy limit was reached"
            return
        after = self._directory_model_state(world)
        self._world, fresh = self._add_sent_messages(world, ready)
        if self.trace.end_reason or (before == after and not fresh):
            return
        actions = self._infer_directory_actions(event, before, after, causes, ready)
        if self.trace.end_reason:
            return
        if not actions:
            raise UnmappedStep(f"the directory at {event}: {before} -> {after}")
        self._append_actions(actions, summarize_directory_state(after))

    def _infer_directory_actions(
        self, event: Any, before: dict[str, Any], after: dict[str, Any], causes: Any, ready: Ready
    ) -> list[Action]:
        world = self._world
        assert world is not None
        if isinstance(event, Tick):
            return [("Tick", tuple([frozenset(expired) for expired in causes]))]
        if isinstance(event, Command):
            return self._infer_command_actions(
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
            fact_actions = (
                self._infer_heartbeat_actions(n, inc, event, before, after, ready)
                if current
                else []
            )
            wants_inventory = any(
                isinstance(send.message, orders.HeartbeatSeen) and send.message.inventory
                for send in ready.send
            )
            return (
                [*fact_actions, ("HearHeartbeat", (n, inc, event.term))]
                if wants_inventory or not fact_actions
                else fact_actions
            )
        if isinstance(event, reports.Inventory):
            if not current:
                return [("StaleReport", ("inventory", n, inc))]
            has = dict(self._projection._project_inventory(world, event))["has"]
            return [("HearInventory", (n, inc, event.term, event.number, has))]
        if isinstance(event, reports.Report):
            if not current:
                return [("StaleReport", ("fact", n, inc))]
            return [
                ("HearFact", (n, inc, FACT_NAMES[type(fact)], world.copy_ids.index(fact.copy) + 1))
                for fact in event.facts
            ]
        return []

    def _infer_heartbeat_actions(
        self,
        node_number: int,
        incarnation_number: int,
        heartbeat: reports.Heartbeat,
        before: dict[str, Any],
        after: dict[str, Any],
        ready: Ready,
    ) -> list[Action]:
        """Return the TLA+ action `HearFact` for each fact in a heartbeat that had an effect.

        In the model, heartbeats carry no facts. Instead, a node's reports can be delivered at any
        time.
        """
        assert self._world is not None
        freed = {
            send.message.body.copy
            for send in ready.send
            if isinstance(getattr(send.message, "body", None), orders.Free)
        }
        actions = []
        for fact in heartbeat.facts:
            c = self._world.copy_ids.index(fact.copy) + 1
            if before["list"][c - 1] == after["list"][c - 1] and fact.copy not in freed:
                continue
            message = make_tla_record(
                k="fact", n=node_number, inc=incarnation_number, f=FACT_NAMES[type(fact)], c=c
            )
            if self._projection.states.messages.number.get(message) not in self._world.msgs:
                self.trace.end_reason = (
                    "a fact is resent in a later registration; the model's nodes leave that "
                    "to the inventory"
                )
            actions.append(
                ("HearFact", (node_number, incarnation_number, FACT_NAMES[type(fact)], c))
            )
        return actions

    def _infer_command_actions(
        self, session_number: int, body: Any, before: dict[str, Any], after: dict[str, Any]
    ) -> list[Action]:
        pins = [
            new - old
            for old, new in zip(
                before["pins"][session_number - 1], after["pins"][session_number - 1], strict=True
            )
        ]
        refs = after["refs"][session_number - 1] - before["refs"][session_number - 1]
        if (
            isinstance(body, commands.Create)
            and body.avoid
            and before["state"] == "WRITING" != after["state"]
        ):
            # A `Create` with `avoid` has aborted the current write. The TLA+ model represents this
            # as the expiry of that write's deadline.
            return [("Tick", (frozenset(), frozenset(), frozenset({before["target"]})))]
        if after["born"] > before["born"]:
            node = dict(after["list"][after["born"] - 1])["node"]
            if isinstance(body, commands.Create):
                return [("Create", (session_number, node, int(body.pin)))]
            if isinstance(body, commands.Replicate):
                return [("Replicate", (node,))]
            return [("Move", (node, body.allow_pinned))]
        if isinstance(body, commands.Move):
            return [("Adopt", (int(body.target[1:]), body.allow_pinned))]
        if isinstance(body, commands.Evict):
            return [("EvictWaiting" if after["leaving"] else "Evict", ())]
        if isinstance(body, commands.CancelMove):
            return [("CancelMove", ())]
        if isinstance(body, commands.DropReplica):
            assert self._world is not None
            return [("DropReplica", (self._world.copy_ids.index(body.copy) + 1,))]
        actions: list[Action] = []
        for c, change in enumerate(pins, 1):
            actions += [("Pin" if change > 0 else "Unpin", (session_number, c))] * abs(change)
        return actions + [("Ref" if refs > 0 else "Unref", (session_number,))] * abs(refs)

    def _record_node_step(
        self, world: World, node_number: int, event: Any, before: dict[str, Any], ready: Ready
    ) -> None:
        world = map_fetch_tokens_to_model_copies(world, self.node(str(node_name(node_number))))
        after = self._node_model_state(world, node_number)
        self._world, fresh = self._add_sent_messages(world, ready)
        if before == after and not fresh:
            return
        actions = self._infer_node_actions(node_number, event, before, after, ready)
        if not actions:
            raise UnmappedStep(f"{node_name(node_number)} at {event}: {before} -> {after}")
        self._append_actions(actions, summarize_node_state(after))

    def _infer_node_actions(
        self,
        node_number: int,
        event: Any,
        before: dict[str, Any],
        after: dict[str, Any],
        ready: Ready,
    ) -> list[Action]:
        world = self._world
        assert world is not None
        if isinstance(event, orders.Order):
            inc = world.incarnations[node_number - 1].index(event.incarnation) + 1
            return [("TakeOrder", (node_number, inc, event.term, event.number))]
        if type(event) in NOTICE_ACTIONS:
            inc = world.incarnations[node_number - 1].index(event.incarnation) + 1
            return [(NOTICE_ACTIONS[type(event)], (node_number, inc, event.term))]
        if isinstance(event, requests.Read) and event.token in dict(world.tokens):
            return [("ServeRead", (node_number, dict(world.tokens)[event.token]))]
        actions: list[Action] = []
        for c, (before_copy, after_copy) in enumerate(
            zip(before["has"], after["has"], strict=True), 1
        ):
            actions += self._infer_copy_actions(
                node_number, c, event, dict(before_copy), dict(after_copy)
            )
        if any(isinstance(send.message, reports.Inventory) for send in ready.send):
            actions.append(("TellInventory", (node_number,)))
        if not actions and isinstance(event, requests.EndWrite):
            actions.append(("EndWriteAgain", (node_number, world.copy_ids.index(event.copy) + 1)))
        return actions

    def _infer_copy_actions(
        self,
        node_number: int,
        copy_number: int,
        event: Any,
        before_copy: dict[str, Any],
        after_copy: dict[str, Any],
    ) -> list[Action]:
        """Infer the model actions from the change in one copy's state on a node."""
        ended = [
            ("Served", (node_number, copy_number, t))
            for t in sorted(before_copy["serve"] - after_copy["serve"])
        ]
        if (before_copy["ph"], after_copy["ph"]) in PHASE_ACTIONS:
            return [
                (name, (node_number, copy_number))
                for name in PHASE_ACTIONS[(before_copy["ph"], after_copy["ph"])]
            ]
        if before_copy["ph"] == "freeing" and after_copy["ph"] == "none":
            return [("Released", (node_number, copy_number))]
        if after_copy["ph"] == "failed" and before_copy["ph"] != "failed":
            if isinstance(event, requests.AbortWrite):
                return [("AbortWrite", (node_number, copy_number))]
            return [
                (
                    "SourceRefused" if isinstance(event, requests.NodeRefused) else "JobDeadline",
                    (node_number, copy_number),
                )
            ]
        if before_copy["ph"] != after_copy["ph"]:
            raise UnmappedStep(
                f"{node_name(node_number)} at {event}: copy {copy_number} {before_copy} -> "
                f"{after_copy}"
            )
        change = after_copy["touch"] - before_copy["touch"]
        if change > 0:
            return [*ended, *[("ReaderComes", (node_number, copy_number))] * change]
        return [
            *ended,
            *[
                (
                    "ReaderGoes" if after_copy["ph"] == "verified" else "AccessEnds",
                    (node_number, copy_number),
                )
            ]
            * -change,
        ]

    def start_directory(self) -> None:
        super().start_directory()
        if self._world is not None and not self.trace.end_reason:
            self._world = evolve(self._world, directory=self.directory)
            self._append_actions(
                [("Restart", ())],
                summarize_directory_state(self._directory_model_state(self._world)),
            )

    def start_node(self, name: str) -> None:
        """Start a node, and record the TLA+ action `Crash`.

        That action also covers the node's restart and its new `Register` message.
        """
        world, self._world = self._world, None
        super().start_node(name)
        if world is None or self.trace.end_reason:
            self._world = world
            return
        n = int(name[1:])
        machine: Node = self.node(name)
        boots = (*world.boots[: n - 1], self.boots[name], *world.boots[n:])
        world = evolve(world, nodes=(*world.nodes[: n - 1], machine, *world.nodes[n:]), boots=boots)
        register = self._projection.states.messages.intern_value(
            make_tla_record(k="register", n=n, boot=self.boots[name], over=0)
        )
        self._world = evolve(world, msgs={**world.msgs, register: (DIRECTORY, None)})
        self._append_actions(
            [("Crash", (n,))], summarize_node_state(self._node_model_state(self._world, n))
        )


NOTICE_ACTIONS: dict[type, str] = {
    orders.Registered: "TakeRegistered",
    orders.HeartbeatSeen: "TakeAsk",
    orders.NameTaken: "OnNameTaken",
    orders.RegisterAgain: "TakeAgain",
    orders.FencedOff: "TakeFenced",
}


def encode_base12(digits: list[int]) -> int:
    return sum(digit * 12**position for position, digit in enumerate(digits))


def summarize_directory_state(model_state: dict[str, Any]) -> tuple[Any, ...]:
    """Return the observed directory state, as `SeenDirectory` in specs/pinfold_trace.tla does."""
    listed = [dict(copy) for copy in model_state["list"]]
    roles = [ROLES.index(copy["role"]) + (6 if copy["absent"] else 0) for copy in listed]
    held = [sum(1 for pins in model_state["pins"] if pins[c] > 0) for c in range(len(listed))]
    return (
        model_state["state"],
        model_state["term"],
        model_state["epoch"],
        model_state["born"],
        encode_base12(roles),
        encode_base12(held),
        model_state["leaving"],
    )


def summarize_node_state(model_state: dict[str, Any]) -> tuple[Any, ...]:
    """Return the observed node state, as `SeenNode` in specs/pinfold_trace.tla does."""
    has = [dict(copy) for copy in model_state["has"]]
    phases = encode_base12([PHASES.index(copy["ph"]) for copy in has])
    return (
        model_state["term"],
        model_state["inc"],
        model_state["num"],
        phases,
        sum(copy["touch"] for copy in has),
    )
