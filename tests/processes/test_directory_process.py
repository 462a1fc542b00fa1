"""The directory process: group commit, load shedding, term changes and sender checks."""

import io
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from typing import Any

import pytest

from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core import answers, commands, orders, reports
from pinfold.core.commands import Command
from pinfold.core.directory.state import RECORD_TYPES
from pinfold.core.driver import Driver, Outcome
from pinfold.core.ids import (
    NO_COPY,
    CopyId,
    GroupId,
    Key,
    Layout,
    NodeName,
    Peer,
    SessionId,
    group_id,
)
from pinfold.loops.directory import RESTART_PAUSE_MS, UNSTORED_PAUSE_MS, is_exempt_from_shedding
from pinfold.loops.logs import make_log
from pinfold.loops.stats import count_samples, extract_histograms
from pinfold.metrics.endpoint import CannotListen
from pinfold.processes.directory import DirectoryProcess
from pinfold.processes.serving import ProcessHost
from pinfold.settings.sources import load
from pinfold.transport.base import Counters, MisuseError

A = Peer("client/a")
GROUP = GroupId(bytes(16))
UNPIN = commands.Unpin(commands.HoldId(1, 1, 0))
PIN = commands.Pin(GROUP)
KEY = Key("t", "m", "1", Layout(), "hello", 1)
CREATE = commands.Create(commands.Spec(group_id(KEY), KEY, (4,)))


@pytest.fixture(autouse=True)
def small_ids(monkeypatch):
    """Scripted messages name incarnations in advance, so IDs must not derive from the clock."""
    monkeypatch.setattr("pinfold.processes.directory.floor_at", lambda _now: 0)


class FakeWire:
    """A transport that delivers one scripted batch per iteration, then raises SIGTERM.

    Sent messages are recorded in `sent`.
    """

    def __init__(
        self, script: list[list[tuple[Peer, Any]]], on_turn: Callable[[int], None] = lambda _: None
    ) -> None:
        self.script = script
        self.sent: list[tuple[str, Any]] = []
        self.turns = 0
        self.closed = 0
        self.ready_fds: tuple[int, ...] = ()
        self.address = Peer("tcp://127.0.0.1:1")
        self.counters = Counters()
        self.pauses = True
        self._on_turn = on_turn
        self._empty = False

    def poll(self, timeout_ms: int, fds: Any = ()) -> list[tuple[Peer, Any]]:
        if self._empty:  # ends the batch that the previous poll delivered
            self._empty = False
            return []
        if self.script:
            self.turns += 1
            self._on_turn(self.turns)
            self._empty = self.pauses
            return self.script.pop(0)
        signal.raise_signal(signal.SIGTERM)
        self.ready_fds = tuple(fds)[:1]
        return []

    def send(self, target: str, message: Any) -> None:
        self.sent.append((target, message))

    def unreachable(self) -> list[Any]:
        return []

    def take_problems(self) -> list[Any]:
        return []

    def close(self) -> int:
        self.closed += 1
        return 0


class Watched(MemoryStore):
    """A metadata store that records the size of each commit."""

    def __init__(self) -> None:
        super().__init__(RECORD_TYPES, store_id="watched")
        self.commits: list[int] = []
        self.opened = 0

    def commit(self, writes: Any) -> Outcome:
        outcome = super().commit(writes)
        self.commits.append(len(writes))
        return outcome

    def again(self) -> "Watched":
        """Return this store as if it had been opened again."""
        self.opened += 1
        if self.opened > 1:
            self.reopen()
        return self


def serve(
    script: list[list[tuple[Peer, Any]]], store: Watched | None = None, **settings: str
) -> tuple[int, FakeWire, Watched, str]:
    """Run a directory on `script`. Return its exit code, transport, store and log text."""
    store, wire = store or Watched(), FakeWire(script)
    code, said = run(store, wire, **settings)
    return code, wire, store, said


def run(store: Watched, wire: FakeWire, **settings: str) -> tuple[int, str]:
    """Run a directory until it exits. Return its exit code and log text."""
    log = make_log("directory", level="debug", form="human")
    log.stream = stream = io.StringIO()
    flags = {
        name if "." in name else f"directory.{name}": value for name, value in settings.items()
    }
    process = DirectoryProcess(
        load(flags).settings, log, open_store=store.again, make_wire=lambda _: wire
    )
    code = process.run()
    assert wire.closed == 1
    return code, stream.getvalue()


def test_a_store_of_ones_own_needs_no_library_of_ours() -> None:
    alone = "import sys; sys.modules['lmdb'] = None; import pinfold.processes.directory"
    ran = subprocess.run(
        [sys.executable, "-c", alone], capture_output=True, text=True, timeout=60, check=False
    )
    assert (ran.returncode, ran.stderr) == (0, "")


def opening(token: str = "t", client: Peer = A) -> tuple[Peer, Any]:
    return client, commands.OpenSession(client, token)


def command(sequence: int, body: Any, session: int = 1) -> tuple[Peer, Any]:
    return A, Command(A, SessionId(session), sequence, 1, body)


def refusals(wire: FakeWire) -> list[str]:
    return [
        m.answer.refusal.reason
        for _, m in wire.sent
        if isinstance(getattr(m, "answer", None), answers.Refused)
    ]


def test_all_inputs_of_a_turn_share_one_commit_and_leave_after_it() -> None:
    at_commit: list[int] = []
    store, wire = (
        Watched(),
        FakeWire([[opening(), *(command(n, commands.Ref(GROUP)) for n in range(1, 9))]]),
    )
    commit = store.commit

    def look(writes: Any) -> Outcome:
        at_commit.append(len(wire.sent))
        return commit(writes)

    store.commit = look  # type: ignore[method-assign]
    code, _ = run(store, wire)
    assert code == 0
    assert len(at_commit) == 2  # one for the start of the term, one for the iteration
    assert at_commit == [0, 0]
    assert len(wire.sent) == 9


def test_a_turn_steps_no_more_than_the_batch() -> None:
    _, wire, store, _ = serve(
        [[opening(), *(command(n, commands.Ref(GROUP)) for n in range(1, 8))]], batch_max="4"
    )
    assert len(store.commits) == 3
    assert len(wire.sent) == 8


def test_what_has_been_read_is_answered_before_a_clean_end() -> None:
    script = [[opening(), *(command(n, commands.Ref(GROUP)) for n in range(1, 30))]]
    code, wire, _, said = serve(script, batch_max="5")
    assert code == 0
    assert len(wire.sent) == 30
    assert "stopping  " in said


def test_a_renewal_that_has_arrived_is_stepped_before_its_lease_ends_whatever_waits_before_it() -> (
    None
):
    """A heartbeat or keep-alive that has arrived counts, however many messages precede it."""
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    beat = reports.Heartbeat(NodeName("n"), 2, 1, 0)
    burst = [(A, commands.Locate(A, f"q{number}", (GROUP,))) for number in range(20)]
    renewals = [(node, beat), (A, commands.KeepAlive(A, "k", SessionId(1)))]

    def pause(turn: int) -> None:
        if turn == 3:
            time.sleep(0.3)  # longer than both leases

    opening_ = (A, commands.OpenSession(A, "t", lease_ms=200))
    wire = FakeWire(
        [[opening_], [(node, register)], burst + renewals, [(A, commands.Status(A, "s"))]], pause
    )
    run(
        Watched(),
        wire,
        cluster="c1",
        batch_max="4",
        node_lease="200ms",
        **{"node.heartbeat": "50ms"},
    )
    (report,) = [message.answer for _, message in wire.sent if getattr(message, "token", "") == "s"]
    assert [(line.node, line.alive) for line in report.nodes] == [("n", True)]
    assert report.sessions == 1
    assert dict(report.counters).get("lapses", 0) == 0


def test_a_turn_reads_for_a_bounded_time_however_much_arrives(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    answered: list[int] = []

    def on_turn(turn: int) -> None:
        monkeypatch.setattr(ProcessHost, "clock_us", lambda _: turn * 10_000)
        answered.append(len(wire.sent))

    wire = FakeWire([[(A, commands.Status(A, str(number)))] for number in range(50)], on_turn)
    wire.pauses = False
    run(Watched(), wire)
    assert answered[-1] > 30


def test_status_tells_what_the_process_counts() -> None:
    _, wire, _, _ = serve([[opening()], [(A, commands.Status(A, "s"))]])
    report = wire.sent[-1][1].answer
    assert count_samples(extract_histograms(dict(report.counters))["process.commit"]) == 1
    assert ("process.inputs", 2) in report.counters
    assert ("wire.received", 0) in report.counters
    assert list(report.counters) == sorted(report.counters)


def test_what_only_gives_back_has_reserved_room_and_the_rest_is_told_so_with_its_number_unused() -> (
    None
):
    """Shed commands do not use up their sequence numbers."""
    asks = [command(n, PIN) for n in range(2, 12)]
    gives = [
        command(1, UNPIN),
        (A, commands.KeepAlive(A, "k", SessionId(1))),
        (A, reports.Heartbeat(NodeName("n"), 1, 1, 1)),
    ]
    code, wire, _, _ = serve([[opening()], asks + gives], inbox_max="2")
    assert code == 0
    overloaded = [
        m for _, m in wire.sent if getattr(m, "sequence", 0) and refused_as(m, "Overloaded")
    ]
    assert [m.sequence for m in overloaded] == list(range(4, 12))
    assert {(m.shard, m.term, m.session) for m in overloaded} == {(0, 1, SessionId(1))}
    assert all(
        m.answer.refusal.info.definite and m.answer.refusal.check == "inbox_max" for m in overloaded
    )
    assert all(m.answer.refusal.retry_after_ms > 0 for m in overloaded)
    answered = [m for _, m in wire.sent if getattr(m, "sequence", 0) == 1]
    # The unpin was applied, so its sequence number is used.
    assert [m.answer.refusal.reason for m in answered] == ["UnknownHold"]
    assert any(isinstance(getattr(m, "answer", None), answers.KeptAlive) for _, m in wire.sent)


def refused_as(message: Any, reason: str) -> bool:
    return isinstance(message.answer, answers.Refused) and message.answer.refusal.reason == reason


@pytest.mark.parametrize(
    ("message", "reserved"),
    [
        (Command(A, SessionId(1), 1, 1, UNPIN), True),
        (
            Command(A, SessionId(1), 1, 1, commands.Batch((UNPIN, commands.ReleaseRequest("r")))),
            True,
        ),
        (Command(A, SessionId(1), 1, 1, commands.Cancel()), True),
        (Command(A, SessionId(1), 1, 1, commands.Batch((UNPIN, PIN))), False),
        (Command(A, SessionId(1), 1, 1, PIN), False),
        (commands.KeepAlive(A, "t", SessionId(1)), True),
        (commands.CloseSession(A, "t", SessionId(1)), True),
        (commands.OpenSession(A, "t"), False),
        (commands.Status(A, "t"), False),
        (commands.Locate(A, "t", (GROUP,)), False),
        (reports.Report(NodeName("n"), 1, (reports.Freed(CopyId(0, 1, 0)),)), True),
        (reports.Register(NodeName("n"), "b", "tcp://h:1", 8), True),
    ],
)
def test_reserved_is_what_gives_back(message: Any, reserved: bool) -> None:
    assert is_exempt_from_shedding(message) is reserved


def test_a_commit_nobody_can_tell_of_ends_the_term_and_the_next_one_serves_from_the_store() -> None:
    store = Watched()

    def break_it(turn: int) -> None:
        if turn == 2:
            store.inject(Fault.UNKNOWN_DONE)

    wire = FakeWire(
        [[opening("first")], [opening("second", Peer("client/b"))], [(A, commands.Status(A, "s"))]],
        break_it,
    )
    code, said = run(store, wire)
    assert code == 0
    assert "term ended" in said
    told = {message.token: message for _, message in wire.sent}
    assert "second" not in told  # the session was opened, but no response was sent
    assert told["s"].term == 2
    assert told["s"].answer.sessions == 2
    assert ("process.terms_ended", 1) in told["s"].answer.counters


def test_what_was_read_in_a_term_that_has_ended_is_not_answered_in_the_next() -> None:
    store = Watched()
    wire = FakeWire(
        [[opening("1"), opening("2"), opening("3")]], lambda _: store.inject(Fault.UNKNOWN_LOST)
    )
    code, _ = run(store, wire, batch_max="1")
    assert (code, wire.sent) == (0, [])
    assert store.term == 2  # each term has fenced the store


@pytest.mark.parametrize(
    ("begins", "why"), [(False, "cannot serve"), (True, "commits keep failing")]
)
def test_commits_that_keep_failing_end_the_process_with_3_after_a_bounded_number_of_terms(
    monkeypatch: pytest.MonkeyPatch, begins: bool, why: str
) -> None:
    """Covers a term that fails to start, and a term that starts but cannot commit."""
    monkeypatch.setattr(ProcessHost, "pause", lambda *_: None)
    store = Watched()
    wire = FakeWire(
        [[opening()]] * 9, lambda _: store.inject(*[Fault.UNKNOWN_LOST] * (1 if begins else 9))
    )
    code, said = run(store, wire, restarts_max="2")
    assert code == 3
    assert wire.sent == []
    assert store.opened == 3
    assert why in said


def test_a_full_disk_costs_no_directory_and_no_query_and_changes_go_on_when_there_is_room(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """A failed write leaves no state and no success response, and its sequence number is
    reusable.
    """
    store, now = Watched(), 1_000
    monkeypatch.setattr(ProcessHost, "clock_us", lambda _: 1_000 * now)

    def on_turn(turn: int) -> None:
        nonlocal now
        store.full = 2 <= turn < 5
        now += UNSTORED_PAUSE_MS if turn in (5, 6) else 1

    asks = (
        [opening()],
        [command(1, CREATE)],
        [command(1, CREATE), command(1, UNPIN)],
        [(A, commands.Status(A, "full"))],
    )
    later = (
        [opening("other", Peer("client/b"))],
        [command(1, CREATE)],
        [(A, commands.Status(A, "room"))],
    )
    wire = FakeWire([*asks, *later], on_turn)
    code, said = run(store, wire)
    assert code == 0
    assert refusals(wire) == ["NotStored", "NotStored", "NotStored", "NoSpace"]
    told = {
        message.token: message.answer
        for _, message in wire.sent
        if isinstance(message, answers.Told)
    }
    assert "is full" in told["full"].trouble
    assert told["full"].sessions == 1
    assert told["room"].trouble == ""
    assert "accepting new groups again" in said
    assert store.opened == 1


def test_a_full_disk_refuses_new_groups_for_a_while_and_takes_what_is_small() -> None:
    store = Watched()

    def on_turn(turn: int) -> None:
        if turn == 2:
            store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES)

    script = [
        [opening()],
        [command(1, CREATE)],
        [command(1, commands.Batch((UNPIN, CREATE)))],
        [command(1, UNPIN)],
    ]
    wire = FakeWire(script, on_turn)
    code, _ = run(store, wire)
    assert code == 0
    assert refusals(wire) == ["NotStored", "UnknownHold"]


def test_a_directory_that_a_later_one_has_replaced_ends_with_5() -> None:
    store = Watched()
    wire = FakeWire([[opening()]], lambda _: store.rival().fence(7))
    code, said = run(store, wire)
    assert code == 5
    assert wire.sent == []
    assert store.opened == 1  # the directory does not try to reclaim the store
    assert "term 7 has claimed this store" in said


def test_a_directory_that_was_replaced_answers_no_question() -> None:
    store = Watched()
    wire = FakeWire(
        [[opening()], [(A, commands.Status(A, "s"))]],
        lambda turn: store.rival().fence(7) if turn == 2 else None,
    )
    code, said = run(store, wire)
    assert code == 5
    assert [message.token for _, message in wire.sent] == ["t"]
    assert "term 7 has claimed this store" in said


@pytest.mark.parametrize("fault", [Fault.UNKNOWN_LOST, Fault.REFUSED])
def test_a_directory_that_is_replaced_while_it_starts_again_does_not_take_its_store_back(
    fault: Fault,
) -> None:
    store = Watched()
    load = store.load

    def replaced() -> Any:
        store.rival().fence(7)
        return load()

    def on_turn(turn: int) -> None:
        if turn == 2:
            store.inject(*[fault] * Driver.COMMIT_TRIES)
            store.load = replaced  # type: ignore[method-assign]

    code, _ = run(store, FakeWire([[opening()], [opening("second")], []], on_turn))
    assert (code, store.term) == (5, 7)


def test_a_store_that_has_gone_back_in_time_stops_the_directory_for_good() -> None:
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    newer = reports.InventoryEntry(CopyId(0, 999, 0), reports.Condition.VERIFIED, bytes(16), 1, 1)  # type: ignore[arg-type]
    inventory = reports.Inventory(NodeName("n"), 1, 1, 0, 1, 0, 1, (newer,))
    code, _, _, said = serve([[(node, register)], [(node, inventory)], [opening()]], cluster="c1")
    assert code == 5
    assert "StoreRegressed" in said


def test_copies_of_another_cluster_say_nothing_about_the_store() -> None:
    """The node of another cluster is never registered, so its inventory is ignored."""
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c2")
    newer = reports.InventoryEntry(CopyId(0, 999, 0), reports.Condition.VERIFIED, bytes(16), 1, 1)  # type: ignore[arg-type]
    inventory = reports.Inventory(NodeName("n"), 1, 1, 0, 1, 0, 1, (newer,))
    code, wire, _, said = serve(
        [[(node, register)], [(node, inventory)], [opening()]], cluster="c1"
    )
    assert code == 0
    assert (node, orders.OtherCluster(0, 1, NodeName("n"), "boot", "c1")) in wire.sent
    assert "node registered" not in said


def test_a_message_that_is_not_for_a_directory_is_dropped_and_counted() -> None:
    from pinfold.core.requests import Read

    stray = Read(A, "t", NO_COPY, (0,))
    code, wire, _, said = serve([[(A, stray)], [(A, commands.Status(A, "s"))]])
    assert code == 0
    assert "not a directory message" in said
    assert ("process.dropped", 1) in wire.sent[-1][1].answer.counters


def test_nobody_speaks_for_another_client() -> None:
    code, wire, _, said = serve([[(Peer("client/b"), commands.OpenSession(A, "t"))]])
    assert code == 0
    assert wire.sent == []
    assert "sent on behalf of another client" in said


def test_an_answer_that_cannot_be_encoded_is_an_error_in_the_log_and_others_are_served() -> None:
    store, wire = Watched(), FakeWire([[opening()], [opening("next", Peer("client/b"))]])
    send = wire.send

    def refuse(target: str, message: Any) -> None:
        if target == A:
            raise MisuseError("Told can't be encoded: Integer value out of range")
        send(target, message)

    wire.send = refuse  # type: ignore[method-assign]
    code, said = run(store, wire)
    assert code == 0
    assert "Integer value out of range" in said
    assert [target for target, _ in wire.sent] == ["client/b"]


def test_a_node_speaks_from_its_own_address() -> None:
    node, other = Peer("tcp://127.0.0.1:9"), Peer("tcp://127.0.0.1:8")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    beat = reports.Heartbeat(NodeName("n"), 1, 1, 0)
    stranger = [
        (other, register),
        (other, beat),
        (A, beat),
        (A, reports.Report(NodeName("n"), 1, ())),
    ]
    script = [
        [(other, register)],
        [(node, register)],
        stranger,
        [(node, beat)],
        [(A, commands.Status(A, "s"))],
    ]
    _, wire, _, said = serve(script, cluster="c1")
    assert [type(message).__name__ for _, message in wire.sent[:-1]] == [
        "Registered",
        "HeartbeatSeen",
    ]
    assert {target for target, _ in wire.sent[:-1]} == {node}
    assert ("process.dropped", 5) in wire.sent[-1][1].answer.counters
    assert "sent on behalf of another node" in said


def test_a_replaced_boot_is_told_so_at_its_own_address() -> None:
    old, new = Peer("tcp://127.0.0.1:9"), Peer("tcp://127.0.0.1:8")
    first = reports.Register(NodeName("n"), "1", old, 8, cluster="c1")
    second = reports.Register(NodeName("n"), "2", new, 8, over=1, cluster="c1")
    last, beat = [
        reports.Heartbeat(NodeName("n"), 1, 1, 0, address=old, last=last) for last in (True, False)
    ]
    _, wire, _, _ = serve(
        [[(old, first)], [(old, last)], [(new, second)], [(old, beat)]], cluster="c1"
    )
    assert (wire.sent[-1][0], type(wire.sent[-1][1]).__name__) == (old, "FencedOff")


def test_only_its_client_speaks_in_a_session() -> None:
    b, session = Peer("client/b"), SessionId(1)
    words = [
        commands.CloseSession(b, "c", session),
        commands.KeepAlive(b, "k", session),
        Command(b, session, 1, 1, UNPIN),
    ]
    _, wire, _, _ = serve(
        [[opening()], [(b, word) for word in words], [command(1, commands.ReleaseRequest("r"))]]
    )
    # Client b has no session, so its CloseSession is not refused.
    assert refusals(wire) == ["SessionEnded"] * 2
    assert {
        target for target, message in wire.sent if isinstance(message.answer, answers.Refused)
    } == {b}
    # The session is still open, and sequence number 1 is unused.
    assert isinstance(wire.sent[-1][1].answer, answers.RequestReleased)


def test_the_pause_before_a_new_term_is_short() -> None:
    assert RESTART_PAUSE_MS <= 500


def test_a_port_that_somebody_has_is_named() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(CannotListen, match=f"cannot serve metrics at {address}"):
            serve([], metrics=address)
