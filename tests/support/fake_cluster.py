"""A fake directory and node that respond to the client state machine and record all effects."""

from __future__ import annotations

from typing import Any

from attrs import define, field

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.errors import Refusal
from pinfold.core.events import Tick
from pinfold.core.ids import (
    CopyId,
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
)
from tests.support.client_harness import NODE, ClientHarness


@define
class FakeCopy:
    """A copy on the fake node. `sealed` is its manifest hash, or None during the write."""

    spec: commands.Spec
    blocks: dict[int, tuple[int, Any]] = field(factory=dict)
    sealed: bytes | None = None
    discarded: bool = False


@define
class FakeCluster:
    """A directory that applies commands exactly once and in order, and a node that stores blocks.

    `applied` counts the applied commands by the value of their `request` field.
    """

    window: int = 32
    revision: int = 0
    sessions: dict[int, dict[str, Any]] = field(factory=dict)
    tokens: dict[str, int] = field(factory=dict)
    holds: dict[HoldId, tuple[str, GroupId, CopyId]] = field(factory=dict)
    copies: dict[CopyId, FakeCopy] = field(factory=dict)
    groups: dict[GroupId, CopyId] = field(factory=dict)
    writers: dict[CopyId, int] = field(factory=dict)
    promises: dict[str, GroupId] = field(factory=dict)
    applied: dict[str, int] = field(factory=dict)
    overloaded: int = 0
    """The number of upcoming commands to refuse as `Overloaded`."""
    full: int = 0
    """The number of upcoming creates to refuse as `NoSpace`."""
    node_down: bool = False
    node_address: Peer = NODE

    def receive(self, target: Peer, message: Any) -> list[Any]:
        """Process one message from the client, and return the responses."""
        if target == self.node_address:
            responses = [] if self.node_down else [self.handle_node_request(message)]
            return responses + self.notify_waiters()
        if isinstance(message, commands.Command):
            return [self.handle_command(message)]
        answer: Any
        if isinstance(message, commands.OpenSession):
            answer = self.handle_open_session(message)
        elif isinstance(message, commands.KeepAlive):
            live = message.session in self.sessions
            answer = (
                answers.KeptAlive(message.session, 9_000, ())
                if live
                else answers.Refused(Refusal("SessionEnded"), self.revision)
            )
        elif isinstance(message, commands.CloseSession):
            answer = answers.SessionClosed(message.session, self.end_session(message.session))
        elif isinstance(message, commands.Await):
            self.promises[message.token] = message.group
            return self.notify_waiters()
        else:
            assert isinstance(message, commands.Locate), message
            found = {group: self.find_route(group) for group in message.groups}
            missing = tuple(
                [
                    answers.Missing(group, -1, Reason.NONE)
                    for group, route in found.items()
                    if route is None
                ]
            )
            answer = answers.Located(
                tuple([route for route in found.values() if route is not None]), missing
            )
        return [answers.Told(0, 1, self.revision, message.token, answer)]

    def handle_open_session(self, message: commands.OpenSession) -> answers.QueryAnswer:
        session = self.tokens.get(message.token)
        if session is None:
            self.revision += 1
            session = self.tokens[message.token] = self.revision
            self.sessions[session] = {"applied": 0, "low": 1, "answers": {}}
        if session not in self.sessions:
            return answers.Refused(Refusal("SessionEnded"), self.revision)
        return answers.SessionOpened(SessionId(session), 9_000)

    def end_session(self, session: int) -> int:
        """End a session, abort its unsealed writes, and return the number of holds released."""
        self.sessions.pop(session, None)
        session_holds = [hold for hold in self.holds if hold.session == session]
        for hold in session_holds:
            self.release_hold(hold)
        for copy in [
            copy
            for copy, writer in self.writers.items()
            if writer == session and self.copies[copy].sealed is None
        ]:
            self.copies[copy].discarded = True
            self.groups = {group: listed for group, listed in self.groups.items() if listed != copy}
        return len(session_holds)

    def release_hold(self, hold: HoldId) -> None:
        del self.holds[hold]

    def handle_command(self, message: commands.Command) -> answers.Answered:
        session = self.sessions.get(message.session)

        def make_response(answer: Any) -> answers.Answered:
            return answers.Answered(0, 1, message.session, message.sequence, answer)

        def refuse_without_applying(reason: str) -> answers.Answered:
            return make_response(answers.Refused(Refusal(reason), self.revision))

        if session is None:
            return refuse_without_applying("SessionEnded")
        if message.sequence <= session["applied"]:
            stored = session["answers"].get(message.sequence)
            return (
                make_response(stored)
                if stored is not None
                else refuse_without_applying("AlreadyDone")
            )
        if self.overloaded:
            self.overloaded -= 1
            return refuse_without_applying("Overloaded")
        if message.sequence >= message.low + self.window:
            return refuse_without_applying("WindowFull")
        if message.sequence != session["applied"] + 1:
            return refuse_without_applying("Early")
        session["low"] = max(session["low"], message.low)
        for sequence in [number for number in session["answers"] if number < session["low"]]:
            del session["answers"][sequence]
        session["applied"] = message.sequence
        self.revision += 1
        if isinstance(message.body, commands.Batch):
            items = tuple(
                self.apply_command(message, item, index)
                for index, item in enumerate(message.body.items)
            )
            answer: Any = answers.BatchAnswer(items, self.revision)
        else:
            answer = self.apply_command(message, message.body, 0)
        session["answers"][message.sequence] = answer
        return make_response(answer)

    def apply_command(
        self, message: commands.Command, body: Any, ordinal: int
    ) -> answers.ItemAnswer:
        hold = HoldId(message.session, message.sequence, ordinal)
        request = getattr(body, "request", "")
        if request:
            self.applied[request] = self.applied.get(request, 0) + 1
        if isinstance(body, commands.Cancel):
            return answers.CommandCancelled(self.revision)
        if isinstance(body, commands.Unpin | commands.Unref):
            if body.hold not in self.holds:
                return answers.Refused(Refusal("AlreadyDone"), self.revision)
            group = self.holds[body.hold][1]
            self.release_hold(body.hold)
            return answers.Released(group, body.hold, self.revision)
        if isinstance(body, commands.Ref):
            self.holds[hold] = ("ref", body.group, CopyId(-1, -1, -1))
            return answers.Referred(body.group, hold, self.revision)
        if isinstance(body, commands.Create):
            return self.handle_create(body, hold)
        assert isinstance(body, commands.Pin), body
        if body.policy is MovePolicy.RECOMPUTE:
            return answers.Refused(Refusal("Recompute"), self.revision)
        route = self.find_route(body.group)
        if route is None:
            return answers.Refused(Refusal("Unreadable"), self.revision)
        if body.copy.shard >= 0 and body.copy != route.copy:
            return answers.Refused(Refusal("StaleCopy"), self.revision)
        self.holds[hold] = ("pin", body.group, route.copy)
        return answers.Pinned(body.group, route, hold, self.revision)

    def handle_create(self, body: commands.Create, hold: HoldId) -> answers.ItemAnswer:
        group = body.spec.group
        if self.full:
            self.full -= 1
            return answers.Refused(Refusal("NoSpace", retry_after_ms=5), self.revision)
        route = self.find_route(group)
        if route is not None and body.pin:
            self.holds[hold] = ("pin", group, route.copy)
        if route is not None:
            return answers.Exists(group, route, hold if body.pin else None, self.revision)
        self.promises[body.promise] = group
        if group in self.groups:
            return answers.Joined(group, self.groups[group], self.revision)
        copy = CopyId(0, self.revision, hold.ordinal)
        self.groups[group] = copy
        self.copies[copy] = FakeCopy(body.spec)
        self.writers[copy] = hold.session
        if body.pin:
            self.holds[hold] = ("writer", group, copy)
        return answers.Created(
            group,
            copy,
            NodeName("n1"),
            self.node_address,
            hold if body.pin else None,
            self.revision,
            self.revision,
        )

    def notify_waiters(self) -> list[answers.Told]:
        """Return a notification for each waiter whose group has become readable or is gone."""
        notifications = []
        for token, group in list(self.promises.items()):
            readable = self.find_route(group) is not None
            if readable or group not in self.groups:
                del self.promises[token]
                outcome = "readable" if readable else "gone"
                notifications.append(
                    answers.Told(
                        0,
                        1,
                        self.revision,
                        token,
                        answers.Awaited(group, outcome, 1, 0, Reason.NONE),
                    )
                )
        return notifications

    def find_route(self, group: GroupId) -> answers.Route | None:
        copy = self.groups.get(group)
        record = None if copy is None else self.copies[copy]
        if copy is None or record is None or record.sealed is None:
            return None
        spec = record.spec
        count = len(spec.sizes)
        return answers.Route(
            group,
            copy,
            NodeName("n1"),
            self.node_address,
            Tier.DRAM,
            1,
            record.sealed,
            count,
            spec.size_bytes,
        )

    def evict(self, group: GroupId) -> None:
        """Evict a group without notifying the client. Do nothing if the group has a hold."""
        held = any(group == held for _, held, _ in self.holds.values())
        if not held and group in self.groups:
            self.revision += 1
            self.copies[self.groups.pop(group)].discarded = True

    def handle_node_request(self, message: Any) -> Any:
        name = NodeName("n1")
        record = self.copies.get(message.copy)

        def make_refusal(reason: str) -> requests.NodeRefused:
            return requests.NodeRefused(name, message.token, message.copy, Refusal(reason))

        if record is None or record.discarded:
            return make_refusal("StaleCopy")
        if isinstance(message, requests.Read):
            if record.sealed is None:
                return make_refusal("NotVerified")
            found = [record.blocks[block] for block in message.blocks]
            checksums = tuple(item[0] for item in found)
            data = tuple(item[1] for item in found)
            spec = record.spec
            sizes = tuple(spec.sizes[block] for block in message.blocks)
            return requests.Blocks(
                name,
                message.token,
                message.copy,
                message.blocks,
                sizes,
                spec.checksum,
                checksums,
                Tier.DRAM,
                data,
            )
        if (
            isinstance(message, requests.EndWrite | requests.Write)
            and record.sealed is not None
            and record.sealed == message.manifest
        ):
            return requests.WriteEnded(name, message.token, message.copy, message.manifest)
        if record.sealed is not None:
            return make_refusal("BadRequest")
        if isinstance(message, requests.Write):
            for block, checksum, data in zip(
                message.blocks, message.checksums, message.data, strict=True
            ):
                record.blocks[block] = (checksum, data)
            if not message.manifest or len(record.blocks) != len(record.spec.sizes):
                return requests.Written(name, message.token, message.copy, message.blocks)
        if isinstance(message, requests.AbortWrite):
            record.discarded = True
            self.groups = {
                group: copy for group, copy in self.groups.items() if copy != message.copy
            }
            return requests.WriteAborted(name, message.token, message.copy)
        assert isinstance(message, requests.EndWrite | requests.Write), message
        if len(record.blocks) != len(record.spec.sizes):
            return make_refusal("Incomplete")
        self.revision += 1
        record.sealed = message.manifest
        return requests.WriteEnded(name, message.token, message.copy, message.manifest)


def run_until_idle(harness: ClientHarness, cluster: FakeCluster, rounds: int = 500) -> None:
    """Deliver all messages without faults, and advance the clock until the client is idle."""
    for _ in range(rounds):
        sent, harness.sent = harness.sent, []
        for target, message in sent:
            for answer in cluster.receive(target, message):
                harness.step(answer)
        state = harness.client.state
        if harness.sent:
            continue
        if not (state.calls or state.numbers or state.queue or state.releases or state.exchanges):
            return
        assert harness.alarm is not None, (
            "the client is stuck: no message is in flight and no alarm is set"
        )
        harness.now = max(harness.now + 1, harness.alarm)
        harness.step(Tick())
    raise AssertionError("the client never became idle")
