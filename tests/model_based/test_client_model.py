"""Test the client against a fake cluster, over a network that drops, duplicates and reorders.

After every step, the client's audit must pass, no call may have two replies, and no command may
have been applied twice (ONCE-1). At the end the network heals and time passes. Then:

- Every call has a reply (ANSWER-1).
- A call that returned `Done` took effect once, and a definite failure had no effect.
- The bytes read are the bytes written (BYTES-1).
- The remaining holds are exactly those returned to callers (HOLD-1).
"""

from __future__ import annotations

from typing import Any

from hypothesis import settings
from hypothesis import strategies as st
from hypothesis.stateful import invariant

from pinfold.core import commands as commands
from pinfold.core.client.calls import (
    Ask,
    Call,
    CancelCall,
    Do,
    Done,
    Failed,
    GetGroup,
    GotGroup,
    Op,
    PutDone,
)
from pinfold.core.client.state import Degradation
from pinfold.core.events import PeerReturned, PeerUnreachable, Tick
from pinfold.core.ids import HoldId, Peer
from tests.model_based.failure_transcript import RecordingMachine, initialize, rule
from tests.support.client_harness import DIRECTORY, NODE, ClientHarness, make_put_op
from tests.support.fake_cluster import FakeCluster, run_until_idle

NAMES = ("a", "b", "c")
PUTS = {make_put_op(name, blocks=3).spec.group: make_put_op(name, blocks=3) for name in NAMES}
GROUP = {put.spec.key.prefix: group for group, put in PUTS.items()}
GROUPS = st.sampled_from(NAMES)
WIRE_MAX = 60
PICK = st.integers(0, 1_000)
"""An index into a collection, taken modulo its length."""


class ClientModel(RecordingMachine):
    """A state machine whose rules are the actions of callers, network, clock and cluster."""

    NAME = "client"
    COMMAND = "python -m pytest tests/model_based/test_client_model.py"

    @initialize(
        window=st.sampled_from([1, 3, 32]),
        mode=st.sampled_from(list(Degradation)),
        batch=st.sampled_from([1, 2, 256]),
        seed=st.integers(0, 2**32),
    )
    def create_client(self, window: int, mode: Degradation, batch: int, seed: int) -> None:
        """Create the client and the fake cluster."""
        self.harness = ClientHarness(
            window=window,
            degradation=mode,
            batch_max=batch,
            write_chunk_bytes=8,
            read_chunk_bytes=4,
            timeout_ms=3_000,
            background_ms=20_000,
            node_attempts=2,
        )
        self.harness.client.state.random = seed
        self.cluster = FakeCluster(window=window)
        # (target, message) pairs; the target "" is the client.
        self.wire: list[tuple[str, Any]] = []
        self.calls = 0
        self.submitted: dict[int, Op] = {}
        self.caller_holds: list[HoldId] = []
        self.checked_calls: set[int] = set()

    def submit_call(self, op: Op, timeout_ms: int) -> None:
        self.calls += 1
        self.submitted[self.calls] = op
        self.step(Call(self.calls, op, timeout_ms))

    @rule(group=GROUPS, timeout_ms=st.sampled_from([50, 1_000, 8_000]), keep=st.booleans())
    def put_group(self, group: str, timeout_ms: int, keep: bool) -> None:
        put = make_put_op(group, blocks=3, keep_pin=keep, request=f"put {self.calls + 1}")
        self.submit_call(put, timeout_ms)

    @rule(group=GROUPS, timeout_ms=st.sampled_from([50, 1_000, 8_000]), keep=st.booleans())
    def get_group(self, group: str, timeout_ms: int, keep: bool) -> None:
        self.submit_call(
            GetGroup(GROUP[group], request=f"get {self.calls + 1}", keep_pin=keep), timeout_ms
        )

    @rule(group=GROUPS, timeout_ms=st.sampled_from([50, 1_000]))
    def take_ref(self, group: str, timeout_ms: int) -> None:
        self.submit_call(Do(commands.Ref(GROUP[group], f"ref {self.calls + 1}")), timeout_ms)

    @rule(group=GROUPS, other=GROUPS)
    def send_command_batch(self, group: str, other: str) -> None:
        request = f"batch {self.calls + 1}"
        self.submit_call(
            Do(
                commands.Batch(
                    (
                        commands.Ref(GROUP[group], request),
                        commands.Pin(GROUP[other], request=request + "b"),
                    )
                )
            ),
            1_000,
        )

    @rule(number=PICK)
    def release_caller_hold(self, number: int) -> None:
        if self.caller_holds:
            hold = self.caller_holds.pop(number % len(self.caller_holds))
            kind = self.cluster.holds.get(hold, ("ref",))[0]
            self.submit_call(
                Do(commands.Unref(hold) if kind == "ref" else commands.Unpin(hold)), 1_000
            )

    @rule(groups=st.lists(GROUPS, min_size=1, max_size=3).map(tuple))
    def locate_groups(self, groups: tuple[str, ...]) -> None:
        self.submit_call(
            Ask(commands.Locate(Peer(""), "", tuple(GROUP[name] for name in groups))), 1_000
        )

    @rule(number=PICK)
    def cancel_call(self, number: int) -> None:
        if self.calls:
            self.step(CancelCall(1 + number % self.calls))

    @rule(numbers=st.lists(PICK, min_size=1, max_size=6))
    def deliver_chosen_messages(self, numbers: list[int]) -> None:
        for number in numbers:
            if self.wire:
                self.deliver_message(*self.wire.pop(number % len(self.wire)))

    @rule(count=st.integers(1, 20))
    def deliver_in_order(self, count: int) -> None:
        for _ in range(count):
            if self.wire:
                self.deliver_message(*self.wire.pop(0))

    @rule(number=PICK)
    def drop_message(self, number: int) -> None:
        """Drop one message in flight."""
        if self.wire:
            self.wire.pop(number % len(self.wire))

    @rule(number=PICK)
    def duplicate_message(self, number: int) -> None:
        """Duplicate one message in flight."""
        if self.wire:
            self.wire.append(self.wire[number % len(self.wire)])

    @rule(peer=st.sampled_from([str(DIRECTORY), str(NODE)]))
    def report_peer_unreachable(self, peer: str) -> None:
        """Report to the client that a peer is unreachable."""
        self.step(PeerUnreachable(Peer(peer)))

    @rule(peer=st.sampled_from([str(DIRECTORY), str(NODE)]))
    def report_peer_reachable(self, peer: str) -> None:
        """Report to the client that a peer is reachable again."""
        self.step(PeerReturned(Peer(peer)))

    @rule(ms=st.sampled_from([1, 10, 100, 1_000, 5_000]))
    def pass_time(self, ms: int) -> None:
        self.harness.now += ms
        self.step(Tick())

    @rule()
    def advance_to_next_alarm(self) -> None:
        """Advance the clock to the client's next alarm."""
        if self.harness.alarm is not None:
            self.harness.now = max(self.harness.now, self.harness.alarm)
            self.step(Tick())

    @rule(group=GROUPS)
    def evict_group(self, group: str) -> None:
        self.cluster.evict(GROUP[group])

    @rule()
    def overload_cluster(self) -> None:
        """Make the cluster refuse the next two commands and the next create."""
        self.cluster.overloaded = 2
        self.cluster.full = 1

    @rule()
    def expire_sessions(self) -> None:
        """Expire every session at the directory."""
        for session in list(self.cluster.sessions):
            self.cluster.end_session(session)

    def step(self, event: Any) -> None:
        # Also checks the client's invariants, and that no call gets two replies.
        self.harness.step(event)
        self.collect_outputs()

    def collect_outputs(self) -> None:
        # A full network drops the oldest messages.
        self.wire = (self.wire + self.harness.sent)[-WIRE_MAX:]
        self.harness.sent = []
        for call, reply in self.harness.replies.items():
            if call not in self.checked_calls:
                self.checked_calls.add(call)
                self.check_reply(self.submitted[call], reply)

    def check_reply(self, op: Op, reply: Done | Failed) -> None:
        if isinstance(reply, Failed):
            return
        value = reply.value
        if isinstance(value, GotGroup):
            assert value.data == PUTS[value.group].data
            self.remember_hold(value.hold)
        elif isinstance(value, PutDone):
            self.remember_hold(value.hold)
        elif isinstance(op, Do):
            for item in getattr(value, "items", (value,)):
                if not isinstance(op.body, commands.Unpin | commands.Unref):
                    self.remember_hold(getattr(item, "hold", None))

    def remember_hold(self, hold: HoldId | None) -> None:
        if hold is not None:
            self.caller_holds.append(hold)

    def deliver_message(self, target: str, message: Any) -> None:
        if target == "":
            self.step(message)
        else:
            self.wire += [("", answer) for answer in self.cluster.receive(Peer(target), message)]

    @invariant()
    def check_applied_at_most_once(self) -> None:
        if hasattr(self, "cluster"):
            for request, times in self.cluster.applied.items():
                # Only a put or a get may apply more than one command under the same request name.
                assert times <= 1 or request.startswith(("put", "get")), request

    def check_final_state(self) -> None:
        if not hasattr(self, "harness"):
            return
        self.cluster.overloaded = self.cluster.full = 0
        for target, message in self.wire:  # deliver the messages still in flight
            for answer in (
                [message] if target == "" else self.cluster.receive(Peer(target), message)
            ):
                self.harness.step(answer)
        for _ in range(2):
            run_until_idle(self.harness, self.cluster, rounds=3_000)
            # Wait for a session renewal, which reports lost holds.
            self.harness.advance(self.harness.client.state.session.lease_ms // 3 + 1)
        run_until_idle(self.harness, self.cluster)
        self.wire = []
        self.collect_outputs()
        assert sorted(self.harness.replies) == list(range(1, self.calls + 1))
        for call, op in self.submitted.items():
            request = getattr(getattr(op, "body", None), "request", "")
            if request:
                reply = self.harness.replies[call]
                times = self.cluster.applied.get(request, 0)
                assert times == 1 if isinstance(reply, Done) else not (reply.definite and times), (
                    op,
                    reply,
                    times,
                )
        lost = self.harness.client.state.lost_holds
        expected_holds = sorted(hold for hold in set(self.caller_holds) if hold not in lost)
        orphans = [
            hold
            for hold in self.cluster.holds
            if hold.session != self.harness.client.state.session.id
        ]
        for hold in orphans:  # holds of an abandoned session end with its lease
            self.cluster.release_hold(hold)
        assert sorted(self.cluster.holds) == expected_holds
        assert sorted(self.harness.client.state.holds) == expected_holds


ClientModel.TestCase.settings = settings(max_examples=60, stateful_step_count=50)
TestClientModel = ClientModel.TestCase
