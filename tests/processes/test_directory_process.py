"""The directory process: group commit, load shedding, term changes and sender checks."""

import io
import signal
import socket
import subprocess
import sys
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
from pinfold.loops.directory.loop import (
    RESTART_PAUSE_MS,
    UNSTORED_PAUSE_MS,
    is_exempt_from_shedding,
)
from pinfold.loops.logs import make_log
from pinfold.loops.stats import count_samples, extract_histograms
from pinfold.metrics.endpoint import CannotListen
from pinfold.processes.directory import DirectoryProcess
from pinfold.processes.serving import ProcessHost
from pinfold.settings.sources import load
from pinfold.transport.base import Counters, MisuseError
from tests.support.launcher import slow_clock

CLIENT_A = Peer("client/a")
GROUP = GroupId(bytes(16))
UNPIN = commands.Unpin(commands.HoldId(1, 1, 0))
PIN = commands.Pin(GROUP)
KEY = Key("t", "m", "1", Layout(), "hello", 1)
CREATE = commands.Create(commands.Spec(group_id(KEY), KEY, (4,)))


@pytest.fixture(autouse=True)
def disable_clock_based_ids(monkeypatch):
    """Make IDs independent of the clock, because the scripted messages contain fixed incarnation
    numbers.
    """
    monkeypatch.setattr("pinfold.processes.directory.starting_revision_for_time", lambda _now: 0)


class FakeWire:
    """A transport that delivers one scripted batch per iteration, then raises SIGTERM.

    Sent messages are recorded in `sent`.
    """

    def __init__(
        self,
        script: list[list[tuple[Peer, Any]]],
        on_iteration: Callable[[int], None] = lambda _: None,
    ) -> None:
        self.script = script
        self.sent: list[tuple[str, Any]] = []
        self.iterations = 0
        self.closed = 0
        self.ready_fds: tuple[int, ...] = ()
        self.address = Peer("tcp://127.0.0.1:1")
        self.counters = Counters()
        self.separates_batches = True
        self._on_iteration = on_iteration
        self._batch_ended = False

    def poll(self, timeout_ms: int, fds: Any = ()) -> list[tuple[Peer, Any]]:
        if self._batch_ended:  # ends the batch that the previous poll delivered
            self._batch_ended = False
            return []
        if self.script:
            self.iterations += 1
            self._on_iteration(self.iterations)
            self._batch_ended = self.separates_batches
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


class RecordingStore(MemoryStore):
    """A metadata store that records the size of each commit."""

    def __init__(self) -> None:
        super().__init__(RECORD_TYPES, store_id="watched")
        self.commits: list[int] = []
        self.opened = 0

    def commit(self, writes: Any) -> Outcome:
        outcome = super().commit(writes)
        self.commits.append(len(writes))
        return outcome

    def open_and_count_opens(self) -> "RecordingStore":
        """Simulate opening the store: count the call, reopen the store after the first call, and
        return it.
        """
        self.opened += 1
        if self.opened > 1:
            self.reopen()
        return self


def run_script(
    script: list[list[tuple[Peer, Any]]], store: RecordingStore | None = None, **settings: str
) -> tuple[int, FakeWire, RecordingStore, str]:
    """Run a directory on `script`. Return its exit code, transport, store and log text."""
    store = store or RecordingStore()
    wire = FakeWire(script)
    exit_code, log_text = run_directory(store, wire, **settings)
    return exit_code, wire, store, log_text


def run_directory(store: RecordingStore, wire: FakeWire, **settings: str) -> tuple[int, str]:
    """Run a directory until it exits. Return its exit code and log text."""
    log = make_log("directory", level="debug", form="human")
    log.stream = stream = io.StringIO()
    flags = {
        name if "." in name else f"directory.{name}": value for name, value in settings.items()
    }
    process = DirectoryProcess(
        load(flags).settings, log, open_store=store.open_and_count_opens, make_wire=lambda _: wire
    )
    with slow_clock.freeze():  # the loop would end a batch after a stall
        exit_code = process.run()
    assert wire.closed == 1
    return exit_code, stream.getvalue()


def test_directory_process_imports_without_lmdb() -> None:
    script = "import sys; sys.modules['lmdb'] = None; import pinfold.processes.directory"
    result = subprocess.run(
        [sys.executable, "-c", script], capture_output=True, text=True, timeout=60, check=False
    )
    assert (result.returncode, result.stderr) == (0, "")


def make_open_session(token: str = "t", client: Peer = CLIENT_A) -> tuple[Peer, Any]:
    return client, commands.OpenSession(client, token)


def make_command(sequence: int, body: Any, session: int = 1) -> tuple[Peer, Any]:
    return CLIENT_A, Command(CLIENT_A, SessionId(session), sequence, 1, body)


def list_refusal_reasons(wire: FakeWire) -> list[str]:
    return [
        response.answer.refusal.reason
        for _, response in wire.sent
        if isinstance(getattr(response, "answer", None), answers.Refused)
    ]


def test_batch_shares_one_commit_before_any_response() -> None:
    sent_at_commit: list[int] = []
    store = RecordingStore()
    wire = FakeWire(
        [[make_open_session(), *(make_command(n, commands.Ref(GROUP)) for n in range(1, 9))]]
    )
    commit = store.commit

    def record_commit(writes: Any) -> Outcome:
        sent_at_commit.append(len(wire.sent))
        return commit(writes)

    store.commit = record_commit  # type: ignore[method-assign]
    exit_code, _ = run_directory(store, wire)
    assert exit_code == 0
    assert len(sent_at_commit) == 2  # one for the start of the term, one for the iteration
    assert sent_at_commit == [0, 0]
    assert len(wire.sent) == 9


def test_directory_iteration_is_limited_to_the_maximum_batch_size() -> None:
    _, wire, store, _ = run_script(
        [[make_open_session(), *(make_command(n, commands.Ref(GROUP)) for n in range(1, 8))]],
        batch_max="4",
    )
    assert len(store.commits) == 3
    assert len(wire.sent) == 8


def test_directory_answers_queued_commands_before_stopping() -> None:
    script = [[make_open_session(), *(make_command(n, commands.Ref(GROUP)) for n in range(1, 30))]]
    exit_code, wire, _, log_text = run_script(script, batch_max="5")
    assert exit_code == 0
    assert len(wire.sent) == 30
    assert "stopping  " in log_text


def test_queued_lease_renewal_is_applied_before_expiry(monkeypatch: pytest.MonkeyPatch) -> None:
    """A heartbeat or keep-alive that has arrived counts, however many messages precede it."""
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    heartbeat = reports.Heartbeat(NodeName("n"), 2, 1, 0)
    burst = [(CLIENT_A, commands.Locate(CLIENT_A, f"q{number}", (GROUP,))) for number in range(20)]
    renewals = [(node, heartbeat), (CLIENT_A, commands.KeepAlive(CLIENT_A, "k", SessionId(1)))]

    now_us = 1_000_000
    monkeypatch.setattr(ProcessHost, "clock_us", lambda _: now_us)

    def stall_third_iteration(iteration: int) -> None:
        nonlocal now_us
        if iteration == 3:
            now_us += 300_000  # longer than both leases

    open_session = (CLIENT_A, commands.OpenSession(CLIENT_A, "t", lease_ms=200))
    wire = FakeWire(
        [
            [open_session],
            [(node, register)],
            burst + renewals,
            [(CLIENT_A, commands.Status(CLIENT_A, "s"))],
        ],
        stall_third_iteration,
    )
    run_directory(
        RecordingStore(),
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


def test_directory_responds_during_a_continuous_flood(monkeypatch: pytest.MonkeyPatch) -> None:
    answered: list[int] = []

    def advance_clock(iteration: int) -> None:
        monkeypatch.setattr(ProcessHost, "clock_us", lambda _: iteration * 10_000)
        answered.append(len(wire.sent))

    wire = FakeWire(
        [[(CLIENT_A, commands.Status(CLIENT_A, str(number)))] for number in range(50)],
        advance_clock,
    )
    wire.separates_batches = False
    run_directory(RecordingStore(), wire)
    assert answered[-1] > 30


def test_status_includes_directory_process_counters() -> None:
    _, wire, _, _ = run_script(
        [[make_open_session()], [(CLIENT_A, commands.Status(CLIENT_A, "s"))]]
    )
    report = wire.sent[-1][1].answer
    assert count_samples(extract_histograms(dict(report.counters))["process.commit"]) == 1
    assert ("process.inputs", 2) in report.counters
    assert ("wire.received", 0) in report.counters
    assert list(report.counters) == sorted(report.counters)


def test_overloaded_directory_sheds_pins_but_accepts_unpins() -> None:
    """A command that is refused because of overload does not use up its sequence number."""
    pins = [make_command(n, PIN) for n in range(2, 12)]
    exempt = [
        make_command(1, UNPIN),
        (CLIENT_A, commands.KeepAlive(CLIENT_A, "k", SessionId(1))),
        (CLIENT_A, reports.Heartbeat(NodeName("n"), 1, 1, 1)),
    ]
    exit_code, wire, _, _ = run_script([[make_open_session()], pins + exempt], inbox_max="2")
    assert exit_code == 0
    overloaded = [
        response
        for _, response in wire.sent
        if getattr(response, "sequence", 0) and is_refused_with(response, "Overloaded")
    ]
    assert [response.sequence for response in overloaded] == list(range(4, 12))
    assert {(response.shard, response.term, response.session) for response in overloaded} == {
        (0, 1, SessionId(1))
    }
    assert all(
        response.answer.refusal.info.definite and response.answer.refusal.check == "inbox_max"
        for response in overloaded
    )
    assert all(response.answer.refusal.retry_after_ms > 0 for response in overloaded)
    answered = [response for _, response in wire.sent if getattr(response, "sequence", 0) == 1]
    # The unpin was applied, so it has used up its sequence number.
    assert [response.answer.refusal.reason for response in answered] == ["UnknownHold"]
    assert any(
        isinstance(getattr(response, "answer", None), answers.KeptAlive)
        for _, response in wire.sent
    )


def is_refused_with(message: Any, reason: str) -> bool:
    return isinstance(message.answer, answers.Refused) and message.answer.refusal.reason == reason


@pytest.mark.parametrize(
    ("message", "reserved"),
    [
        (Command(CLIENT_A, SessionId(1), 1, 1, UNPIN), True),
        (
            Command(
                CLIENT_A, SessionId(1), 1, 1, commands.Batch((UNPIN, commands.ReleaseRequest("r")))
            ),
            True,
        ),
        (Command(CLIENT_A, SessionId(1), 1, 1, commands.Cancel()), True),
        (Command(CLIENT_A, SessionId(1), 1, 1, commands.Batch((UNPIN, PIN))), False),
        (Command(CLIENT_A, SessionId(1), 1, 1, PIN), False),
        (commands.KeepAlive(CLIENT_A, "t", SessionId(1)), True),
        (commands.CloseSession(CLIENT_A, "t", SessionId(1)), True),
        (commands.OpenSession(CLIENT_A, "t"), False),
        (commands.Status(CLIENT_A, "t"), False),
        (commands.Locate(CLIENT_A, "t", (GROUP,)), False),
        (reports.Report(NodeName("n"), 1, (reports.Freed(CopyId(0, 1, 0)),)), True),
        (reports.Register(NodeName("n"), "b", "tcp://h:1", 8), True),
    ],
)
def test_releases_and_renewals_are_exempt_from_shedding(message: Any, reserved: bool) -> None:
    assert is_exempt_from_shedding(message) is reserved


def test_unknown_commit_outcome_starts_a_new_term() -> None:
    store = RecordingStore()

    def inject_unknown_outcome(iteration: int) -> None:
        if iteration == 2:
            store.inject(Fault.UNKNOWN_DONE)

    wire = FakeWire(
        [
            [make_open_session("first")],
            [make_open_session("second", Peer("client/b"))],
            [(CLIENT_A, commands.Status(CLIENT_A, "s"))],
        ],
        inject_unknown_outcome,
    )
    exit_code, log_text = run_directory(store, wire)
    assert exit_code == 0
    assert "term ended" in log_text
    responses = {message.token: message for _, message in wire.sent}
    assert "second" not in responses  # the session was opened, but no response was sent
    assert responses["s"].term == 2
    assert responses["s"].answer.sessions == 2
    assert ("process.terms_ended", 1) in responses["s"].answer.counters


def test_input_from_an_ended_term_gets_no_response() -> None:
    store = RecordingStore()
    wire = FakeWire(
        [[make_open_session("1"), make_open_session("2"), make_open_session("3")]],
        lambda _: store.inject(Fault.UNKNOWN_LOST),
    )
    exit_code, _ = run_directory(store, wire, batch_max="1")
    assert (exit_code, wire.sent) == (0, [])
    assert store.term == 2  # each term has fenced the store


@pytest.mark.parametrize(
    ("term_starts", "expected"), [(False, "cannot serve"), (True, "commits keep failing")]
)
def test_repeated_commit_failures_exit_with_code_3(
    monkeypatch: pytest.MonkeyPatch, term_starts: bool, expected: str
) -> None:
    """Covers a term that fails to start, and a term that starts but cannot commit."""
    monkeypatch.setattr(ProcessHost, "pause", lambda *_: None)
    store = RecordingStore()
    wire = FakeWire(
        [[make_open_session()]] * 9,
        lambda _: store.inject(*[Fault.UNKNOWN_LOST] * (1 if term_starts else 9)),
    )
    exit_code, log_text = run_directory(store, wire, restarts_max="2")
    assert exit_code == 3
    assert wire.sent == []
    assert store.opened == 3
    assert expected in log_text


def test_directory_serves_queries_while_its_disk_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    """A failed write leaves no state and no success response, and its sequence number is
    reusable.
    """
    store = RecordingStore()
    now = 1_000
    monkeypatch.setattr(ProcessHost, "clock_us", lambda _: 1_000 * now)

    def toggle_full_disk(iteration: int) -> None:
        nonlocal now
        store.full = 2 <= iteration < 5
        now += UNSTORED_PAUSE_MS if iteration in (5, 6) else 1

    while_full = (
        [make_open_session()],
        [make_command(1, CREATE)],
        [make_command(1, CREATE), make_command(1, UNPIN)],
        [(CLIENT_A, commands.Status(CLIENT_A, "full"))],
    )
    later = (
        [make_open_session("other", Peer("client/b"))],
        [make_command(1, CREATE)],
        [(CLIENT_A, commands.Status(CLIENT_A, "room"))],
    )
    wire = FakeWire([*while_full, *later], toggle_full_disk)
    exit_code, log_text = run_directory(store, wire)
    assert exit_code == 0
    assert list_refusal_reasons(wire) == ["NotStored", "NotStored", "NotStored", "NoSpace"]
    responses = {
        message.token: message.answer
        for _, message in wire.sent
        if isinstance(message, answers.Told)
    }
    assert "is full" in responses["full"].trouble
    assert responses["full"].sessions == 1
    assert responses["room"].trouble == ""
    assert "accepting new groups again" in log_text
    assert store.opened == 1


def test_full_directory_disk_refuses_creates_but_not_unpins() -> None:
    store = RecordingStore()

    def refuse_second_commit(iteration: int) -> None:
        if iteration == 2:
            store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES)

    script = [
        [make_open_session()],
        [make_command(1, CREATE)],
        [make_command(1, commands.Batch((UNPIN, CREATE)))],
        [make_command(1, UNPIN)],
    ]
    wire = FakeWire(script, refuse_second_commit)
    exit_code, _ = run_directory(store, wire)
    assert exit_code == 0
    assert list_refusal_reasons(wire) == ["NotStored", "UnknownHold"]


def test_superseded_directory_exits_with_code_5() -> None:
    store = RecordingStore()
    wire = FakeWire([[make_open_session()]], lambda _: store.rival().fence(7))
    exit_code, log_text = run_directory(store, wire)
    assert exit_code == 5
    assert wire.sent == []
    assert store.opened == 1  # the directory does not reopen the store to start another term
    assert "term 7 has claimed this store" in log_text


def test_superseded_directory_answers_no_queries() -> None:
    store = RecordingStore()
    wire = FakeWire(
        [[make_open_session()], [(CLIENT_A, commands.Status(CLIENT_A, "s"))]],
        lambda iteration: store.rival().fence(7) if iteration == 2 else None,
    )
    exit_code, log_text = run_directory(store, wire)
    assert exit_code == 5
    assert [message.token for _, message in wire.sent] == ["t"]
    assert "term 7 has claimed this store" in log_text


@pytest.mark.parametrize("fault", [Fault.UNKNOWN_LOST, Fault.REFUSED])
def test_directory_superseded_while_restarting_its_term_exits(fault: Fault) -> None:
    store = RecordingStore()
    load = store.load

    def load_after_takeover() -> Any:
        store.rival().fence(7)
        return load()

    def fail_second_commit(iteration: int) -> None:
        if iteration == 2:
            store.inject(*[fault] * Driver.COMMIT_TRIES)
            store.load = load_after_takeover  # type: ignore[method-assign]

    exit_code, _ = run_directory(
        store,
        FakeWire([[make_open_session()], [make_open_session("second")], []], fail_second_commit),
    )
    assert (exit_code, store.term) == (5, 7)


def test_rolled_back_metadata_store_stops_the_directory() -> None:
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    newer = reports.InventoryEntry(CopyId(0, 999, 0), reports.Condition.VERIFIED, bytes(16), 1, 1)  # type: ignore[arg-type]
    inventory = reports.Inventory(NodeName("n"), 1, 1, 0, 1, 0, 1, (newer,))
    exit_code, _, _, log_text = run_script(
        [[(node, register)], [(node, inventory)], [make_open_session()]], cluster="c1"
    )
    assert exit_code == 5
    assert "StoreRegressed" in log_text


def test_foreign_cluster_inventory_is_not_seen_as_rollback() -> None:
    """The node of another cluster is never registered, so its inventory is ignored."""
    node = Peer("tcp://127.0.0.1:9")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c2")
    newer = reports.InventoryEntry(CopyId(0, 999, 0), reports.Condition.VERIFIED, bytes(16), 1, 1)  # type: ignore[arg-type]
    inventory = reports.Inventory(NodeName("n"), 1, 1, 0, 1, 0, 1, (newer,))
    exit_code, wire, _, log_text = run_script(
        [[(node, register)], [(node, inventory)], [make_open_session()]], cluster="c1"
    )
    assert exit_code == 0
    assert (node, orders.OtherCluster(0, 1, NodeName("n"), "boot", "c1")) in wire.sent
    assert "node registered" not in log_text


def test_non_directory_message_is_dropped_and_counted() -> None:
    from pinfold.core.requests import Read

    stray = Read(CLIENT_A, "t", NO_COPY, (0,))
    exit_code, wire, _, log_text = run_script(
        [[(CLIENT_A, stray)], [(CLIENT_A, commands.Status(CLIENT_A, "s"))]]
    )
    assert exit_code == 0
    assert "not a directory message" in log_text
    assert ("process.dropped", 1) in wire.sent[-1][1].answer.counters


def test_spoofed_client_id_is_dropped() -> None:
    exit_code, wire, _, log_text = run_script(
        [[(Peer("client/b"), commands.OpenSession(CLIENT_A, "t"))]]
    )
    assert exit_code == 0
    assert wire.sent == []
    assert "sent on behalf of another client" in log_text


def test_unencodable_response_is_logged_and_serving_continues() -> None:
    store = RecordingStore()
    wire = FakeWire([[make_open_session()], [make_open_session("next", Peer("client/b"))]])
    send = wire.send

    def fail_send_to_client_a(target: str, message: Any) -> None:
        if target == CLIENT_A:
            raise MisuseError("Told can't be encoded: Integer value out of range")
        send(target, message)

    wire.send = fail_send_to_client_a  # type: ignore[method-assign]
    exit_code, log_text = run_directory(store, wire)
    assert exit_code == 0
    assert "Integer value out of range" in log_text
    assert [target for target, _ in wire.sent] == ["client/b"]


def test_node_message_from_a_wrong_address_is_dropped() -> None:
    node = Peer("tcp://127.0.0.1:9")
    other = Peer("tcp://127.0.0.1:8")
    register = reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")
    heartbeat = reports.Heartbeat(NodeName("n"), 1, 1, 0)
    spoofed = [
        (other, register),
        (other, heartbeat),
        (CLIENT_A, heartbeat),
        (CLIENT_A, reports.Report(NodeName("n"), 1, ())),
    ]
    script = [
        [(other, register)],
        [(node, register)],
        spoofed,
        [(node, heartbeat)],
        [(CLIENT_A, commands.Status(CLIENT_A, "s"))],
    ]
    _, wire, _, log_text = run_script(script, cluster="c1")
    assert [type(message).__name__ for _, message in wire.sent[:-1]] == [
        "Registered",
        "HeartbeatSeen",
    ]
    assert {target for target, _ in wire.sent[:-1]} == {node}
    assert ("process.dropped", 5) in wire.sent[-1][1].answer.counters
    assert "sent on behalf of another node" in log_text


def test_replaced_node_process_is_fenced_at_its_own_address() -> None:
    old, new = Peer("tcp://127.0.0.1:9"), Peer("tcp://127.0.0.1:8")
    first = reports.Register(NodeName("n"), "1", old, 8, cluster="c1")
    second = reports.Register(NodeName("n"), "2", new, 8, over=1, cluster="c1")
    last, beat = [
        reports.Heartbeat(NodeName("n"), 1, 1, 0, address=old, last=last) for last in (True, False)
    ]
    _, wire, _, _ = run_script(
        [[(old, first)], [(old, last)], [(new, second)], [(old, beat)]], cluster="c1"
    )
    assert (wire.sent[-1][0], type(wire.sent[-1][1]).__name__) == (old, "FencedOff")


def test_session_rejects_commands_from_another_client() -> None:
    other = Peer("client/b")
    session = SessionId(1)
    messages = [
        commands.CloseSession(other, "c", session),
        commands.KeepAlive(other, "k", session),
        Command(other, session, 1, 1, UNPIN),
    ]
    _, wire, _, _ = run_script(
        [
            [make_open_session()],
            [(other, foreign) for foreign in messages],
            [make_command(1, commands.ReleaseRequest("r"))],
        ]
    )
    # Client b has no session, so its CloseSession is not refused.
    assert list_refusal_reasons(wire) == ["SessionEnded"] * 2
    assert {
        target for target, message in wire.sent if isinstance(message.answer, answers.Refused)
    } == {other}
    # The session is still open, and sequence number 1 is unused.
    assert isinstance(wire.sent[-1][1].answer, answers.RequestReleased)


def test_directory_restart_delay_is_at_most_500_ms() -> None:
    assert RESTART_PAUSE_MS <= 500


def test_metrics_port_conflict_names_the_address() -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        with pytest.raises(CannotListen, match=f"cannot serve metrics at {address}"):
            run_script([], metrics=address)
