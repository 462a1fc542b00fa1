"""A test harness for the client state machine, in which the test plays directory and nodes."""

from __future__ import annotations

import zlib
from typing import Any

from pinfold.core import answers as answers
from pinfold.core import commands as commands
from pinfold.core import requests as requests
from pinfold.core.client import Client, earliest_timer_deadline
from pinfold.core.client.calls import Call, CancelCall, Failed, PutGroup
from pinfold.core.client.rpc import StepContext
from pinfold.core.client.state import ClientConfig, audit_client_state
from pinfold.core.effects import Ready
from pinfold.core.errors import Refusal
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    CopyId,
    HoldId,
    Key,
    Layout,
    NodeName,
    Peer,
    Reason,
    SessionId,
    Tier,
    group_id,
    manifest_hash,
)

CLIENT = Peer("client/1")
DIRECTORY = Peer("directory/0")
NODE = Peer("node/n1")
COPY = CopyId(0, 5, 0)
LAYOUT = Layout()


def make_spec(name: str, blocks: int = 2) -> commands.Spec:
    key = Key("tenant", "model", "1", LAYOUT, name, blocks)
    return commands.Spec(group_id(key), key, (4,) * blocks)


def make_put_op(name: str, blocks: int = 2, **changes: Any) -> PutGroup:
    data = tuple(f"{name[:3]:3}{index}".encode() for index in range(blocks))
    return PutGroup(make_spec(name, blocks), tuple(map(zlib.crc32, data)), data, **changes)


def manifest_of(put: PutGroup) -> bytes:
    return manifest_hash(put.spec.checksum, put.spec.sizes, put.checksums)


def make_config(**changes: Any) -> ClientConfig:
    return ClientConfig(CLIENT, (DIRECTORY,), "boot", seed=1, **changes)


class ClientHarness:
    """A client state machine with a virtual clock, its sent messages and its replies to calls.

    `sent` contains only the messages that the test has not yet removed with `take_message`.
    """

    def __init__(self, **changes: Any) -> None:
        self.client = Client(make_config(**changes))
        self.now = 1_000
        self.sent: list[Any] = []
        self.replies: dict[Any, Any] = {}
        self.alarm: int | None = None

    def step(self, event: Any) -> Ready:
        ready = self.client.step(event, self.now)
        self.alarm = ready.alarm
        self.sent += [(send.target, send.message) for send in ready.send]
        for reply in ready.reply:
            assert reply.target not in self.replies, f"second reply to call {reply.target}"
            self.replies[reply.target] = reply.message
        assert audit_client_state(self.client.state, self.client.config) == ()
        due = earliest_timer_deadline(StepContext(self.client.state, self.client.config, self.now))
        assert due is None or (ready.alarm is not None and ready.alarm <= due), (
            "a timer is due, but no alarm is set in time for it"
        )
        return ready

    def call(self, call: Any, op: Any, timeout_ms: int = 10_000) -> None:
        self.step(Call(call, op, timeout_ms))

    def cancel(self, call: Any) -> None:
        self.step(CancelCall(call))

    def advance(self, ms: int) -> None:
        """Advance the clock, and deliver a `Tick` at each alarm and at the end."""
        until = self.now + ms
        while self.alarm is not None and self.alarm <= until:
            self.now = max(self.now, self.alarm)
            self.step(Tick())
        self.now = until
        self.step(Tick())

    def take_message(self, kind: type) -> Any:
        """Remove and return the oldest sent message of `kind`, discarding all earlier messages."""
        while self.sent:
            _, message = self.sent.pop(0)
            if isinstance(message, kind):
                return message
        raise AssertionError(f"no {kind.__name__} was sent")

    def take_command(self, kind: type) -> commands.Command:
        """Remove and return the oldest command whose body is a `kind`, discarding earlier ones."""
        while True:
            command: commands.Command = self.take_message(commands.Command)
            if isinstance(command.body, kind):
                return command

    def has_no_sent_message(self, kind: type) -> bool:
        """Return whether no message or command body of `kind` is waiting in `sent`."""
        found = [
            message
            for _, message in self.sent
            if isinstance(message, kind) or isinstance(getattr(message, "body", None), kind)
        ]
        return not found

    def answer_query(
        self, token: str, answer: answers.QueryAnswer, revision: int = 1, term: int = 1
    ) -> None:
        self.step(answers.Told(0, term, revision, token, answer))

    def answer_command(self, command: commands.Command, answer: Any, term: int = 1) -> None:
        self.step(answers.Answered(0, term, command.session, command.sequence, answer))

    def refuse_command(self, command: commands.Command, reason: str, **changes: Any) -> None:
        self.answer_command(command, answers.Refused(Refusal(reason, **changes), 1))

    def refuse_node_request(self, request: Any, reason: str, **changes: Any) -> None:
        self.step(
            requests.NodeRefused(
                NodeName("n1"), request.token, request.copy, Refusal(reason, **changes)
            )
        )

    def open_session(self, session: int = 7, lease_ms: int = 9_000) -> None:
        """Accept the `OpenSession` request that the client must have sent."""
        opening = self.take_message(commands.OpenSession)
        self.answer_query(opening.token, answers.SessionOpened(SessionId(session), lease_ms))

    def failure_reason(self, call: Any) -> str:
        reply = self.replies[call]
        assert isinstance(reply, Failed), reply
        return reply.refusal.reason

    def answer_locate(
        self, *puts: PutGroup, revision: int = 6, loadable: bool = False, **changes: Any
    ) -> commands.Locate:
        """Answer the client's `Locate` with routes to the groups in `puts`.

        All other requested groups are reported as missing.
        """
        query: commands.Locate = self.take_message(commands.Locate)
        routes = {
            put.spec.group: evolve(make_route(put, **changes), loadable=loadable) for put in puts
        }
        missing = tuple(
            [
                answers.Missing(group, -1, Reason.NONE)
                for group in query.groups
                if group not in routes
            ]
        )
        self.answer_query(
            query.token,
            answers.Located(
                tuple([routes[group] for group in query.groups if group in routes]), missing
            ),
            revision,
        )
        return query


def make_hold_id(command: commands.Command, ordinal: int = 0) -> HoldId:
    return HoldId(command.session, command.sequence, ordinal)


def make_route(put: PutGroup, copy: CopyId = COPY, address: Peer = NODE) -> answers.Route:
    spec = put.spec
    node = NodeName("n1" if address else "store")
    return answers.Route(
        spec.group,
        copy,
        node,
        address,
        Tier.DRAM,
        5,
        manifest_of(put),
        len(spec.sizes),
        spec.size_bytes,
    )


def make_pinned_response(
    command: commands.Command, put: PutGroup, **changes: Any
) -> answers.Pinned:
    return answers.Pinned(put.spec.group, make_route(put, **changes), make_hold_id(command), 6)


def make_blocks(read: requests.Read, put: PutGroup) -> requests.Blocks:
    checksums = tuple(put.checksums[block] for block in read.blocks)
    data = tuple(put.data[block] for block in read.blocks)
    sizes = tuple(put.spec.sizes[block] for block in read.blocks)
    algorithm = put.spec.checksum
    return requests.Blocks(
        NodeName("n1"),
        read.token,
        read.copy,
        read.blocks,
        sizes,
        algorithm,
        checksums,
        Tier.DRAM,
        data,
    )
