"""The history recorder on an embedded cluster: real histories pass, and corrupted ones fail."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest
from attrs import evolve

from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import Call, Do, GetGroup, PutGroup
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve as changed
from pinfold.core.ids import HoldId, Key, Layout, NodeName, Peer, Role, group_id
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig
from pinfold.transport.inproc import Faults
from pinfold.verify.history import History, Op, load_history
from pinfold.verify.history.check import check_history
from pinfold.verify.history.record import Recorder
from pinfold.verify.history.search import is_checkable_by_sorting, search_orderings

LAYOUT = Layout()
ROUGH = Faults(loss=0.08, duplicate=0.1, reorder=0.2, reorder_ms=40, delay_ms=(0, 8))
CLIENTS = ("client/a", "client/b", "client/c")


def spec(name: str) -> c.Spec:
    key = Key("t", "m", "1", LAYOUT, name, 2)
    return c.Spec(group_id(key), key, (16, 16))


SPECS = [spec(f"g{at}") for at in range(4)]


class Run:
    """An embedded cluster with a recorder and three clients that make seeded random calls.

    Nodes and the directory crash and restart.
    """

    def __init__(self, seed: int, faults: Faults = ROUGH) -> None:
        self.random = Random(seed)
        directory = DirectoryConfig(
            node_lease_ms=1_000,
            absent_limit_ms=3_000,
            grace_ms=50,
            write_ms=1_000,
            move_ms=1_000,
            backoff_ms=20,
            repair_ms=200,
        )
        config = EmbeddedConfig(
            ("n1", "n2"), directory=directory, seed=seed, faults=faults, heartbeat_ms=200
        )
        self.cluster = EmbeddedCluster(config)
        self.recorder = Recorder()
        self.holds: list[tuple[str, HoldId, str]] = []
        self.calls: dict[int, str] = {}
        self.count = 0
        self.cluster.advance(1_000)
        for at, client in enumerate(CLIENTS):
            self.add(client, at)

    def add(self, client: str, life: int) -> None:
        config = ClientConfig(
            Peer(client),
            (DIRECTORY,),
            f"{client}-{life}",
            seed=life,
            attempt_ms=50,
            lease_ms=3_000,
            await_slice_ms=200,
        )
        self.cluster.add_client(config)
        self.recorder.watch(client, self.cluster.members[client].driver)

    def ask(self, client: str, op: Any) -> None:
        self.count += 1
        self.calls[self.count] = client
        self.cluster.tell(client, Call(self.count, op, 1_500))

    def go(self, steps: int) -> None:
        for _ in range(steps):
            self.one()
            self.cluster.advance(self.random.choice((1, 5, 20, 60)))
            self.collect()

    def one(self) -> None:
        """Make one random call from a random client, or crash a process."""
        random, group = self.random, self.random.choice(SPECS)
        client = random.choice([client for client in CLIENTS if client in self.cluster.members])
        kind = random.randrange(20)
        if kind < 4:
            self.ask(client, PutGroup(group, (7, 9), keep_pin=random.random() < 0.3))
        elif kind < 9:
            self.ask(client, random.choice((Do(c.Pin(group.group)), Do(c.Ref(group.group)))))
        elif kind < 12 and self.holds:
            owner, hold, word = self.holds.pop(random.randrange(len(self.holds)))
            if owner in self.cluster.members:
                self.ask(owner, Do(c.Unref(hold) if word == "ref" else c.Unpin(hold)))
        elif kind < 14:
            self.ask(client, Do(c.Evict(group.group, wait=random.random() < 0.3)))
        elif kind < 16:
            self.ask(
                client,
                Do(
                    c.Move(
                        group.group,
                        NodeName(random.choice(("n1", "n2"))),
                        allow_pinned=random.random() < 0.2,
                    )
                ),
            )
        elif kind < 17:
            self.ask(client, Do(c.PinPrefix(tuple(one.group for one in SPECS))))
        elif kind < 18:
            self.ask(
                client, Do(c.Batch((c.Pin(group.group), c.Ref(group.group), c.Evict(group.group))))
            )
        elif kind < 19:
            self.ask(client, GetGroup(group.group))
        else:
            self.crash()

    def crash(self) -> None:
        kind = self.random.randrange(3)
        if kind == 0:
            self.cluster.restart_node(self.random.choice(("n1", "n2")))
        elif kind == 1:
            self.cluster.crash_directory()
            self.cluster.start_directory()
        else:
            client = self.random.choice(
                [client for client in CLIENTS if client in self.cluster.members]
            )
            self.cluster.remove_client(client)
            self.holds = [hold for hold in self.holds if hold[0] != client]
            self.count += 1
            self.add(client, 100 + self.count)

    def collect(self) -> None:
        """Collect the holds from the responses received so far."""
        for client in CLIENTS:
            member = self.cluster.members.get(client)
            if member is None:
                continue
            for _, message in member.replies:
                value = getattr(message, "value", None)
                answers = value.items if isinstance(value, a.BatchAnswer) else (value,)
                for answer in answers:
                    if isinstance(answer, a.Pinned | a.Referred | a.Exists):
                        self.holds.append(
                            (
                                client,
                                answer.hold,
                                "ref" if isinstance(answer, a.Referred) else "pin",
                            )
                        )
            member.replies.clear()

    def history(self) -> History:
        self.cluster.advance(5_000)
        self.collect()
        return self.recorder.history(complete=True)


@pytest.fixture(scope="module")
def real() -> History:
    """A history long enough to contain every operation often, in any message order."""
    run = Run(11)
    run.go(2_400)
    return run.history()


@pytest.mark.parametrize("seed", range(4))
def test_a_run_under_faults_is_a_history_that_checks(seed: int, tmp_path: Path) -> None:
    run = Run(seed)
    run.go(150)
    history = run.history()
    history.save(tmp_path / "h.jsonl")
    verdict = check_history(load_history(tmp_path / "h.jsonl"))
    assert verdict.status == "ok", list(verdict.format_lines())
    assert verdict.ops > 150
    words = {op.outcome for op in history.ops}
    assert {"ok", "refused"} <= words


def test_the_same_seed_gives_the_same_history() -> None:
    def lines(seed: int) -> list[str]:
        run = Run(seed)
        run.go(60)
        return list(run.history().format_lines())

    assert lines(5) == lines(5)
    assert lines(5) != lines(6)


def test_a_history_may_be_taken_piece_by_piece() -> None:
    """Runs that are too long to keep in memory need this."""
    pieces, whole = Run(5), Run(5)
    taken = []
    for _ in range(3):
        for run in (pieces, whole):
            run.go(50)
        taken.append(pieces.recorder.take_completed())
    assert all(taken)
    assert pieces.recorder.take_completed() == []
    ended = [evolve(op, line=0) for op in whole.history().ops if op.returned is not None]
    assert all(op in ended for piece in taken for op in piece)
    assert sum(map(len, taken)) + len(
        [op for op in pieces.history().ops if op.returned is not None]
    ) == len(ended)


def test_recording_changes_nothing() -> None:
    def digest(watched: bool) -> list[tuple[Any, ...]]:
        cluster = EmbeddedCluster(EmbeddedConfig(nodes=("n1",), seed=3, faults=ROUGH))
        cluster.advance(500)
        cluster.add_client(ClientConfig(Peer("client/a"), (DIRECTORY,), "boot"))
        if watched:
            Recorder().watch("client/a", cluster.members["client/a"].driver)
        told = [
            cluster.call("client/a", PutGroup(SPECS[0], (7, 9))),
            cluster.call("client/a", GetGroup(SPECS[0].group)),
        ]
        return [(cluster.now, cluster.steps, str(told))]

    assert digest(True) == digest(False)


def test_a_late_command_of_an_earlier_life_is_not_applied() -> None:
    """The command gets no response, and arrives after the next process has resumed the session
    name.
    """
    cluster = EmbeddedCluster(EmbeddedConfig(nodes=("n1",)))
    cluster.advance(500)
    recorder = Recorder()
    group = SPECS[0].group

    def live(boot: str) -> None:
        cluster.add_client(ClientConfig(Peer("client/a"), (DIRECTORY,), boot, session_name="job"))
        recorder.watch("client/a", cluster.members["client/a"].driver)

    live("one")
    cluster.call("client/a", PutGroup(SPECS[0], (7, 9)))
    first = cluster.members["client/a"].driver.machine.state
    late = c.Command(
        Peer("client/a"), first.session.id, first.next_sequence, first.next_sequence, c.Evict(group)
    )
    cluster.wire.cut("client/a", DIRECTORY)
    cluster.tell("client/a", Call(1, Do(c.Evict(group)), 100))
    cluster.remove_client("client/a")
    cluster.wire.heal_all()
    live("two")
    cluster.call("client/a", Do(c.Ref(group)))
    history = recorder.history(complete=True)
    evict, ref = (next(op for op in history.ops if op.op == word) for word in ("evict", "ref"))
    assert (evict.session, evict.number) == (late.session, late.sequence)
    ready = cluster.directory.step(late, cluster.now)
    assert ready.reply[0].message.answer.refusal.reason == "SessionEnded"
    assert (evict.outcome, ref.outcome, ref.hold) == (
        "unknown",
        "ok",
        f"h{ref.session}.{ref.number}.0",
    )
    assert check_history(history).status == "ok"


def test_the_history_has_everything_that_happened(real: History) -> None:
    ok = {op.op for op in real.ops if op.outcome == "ok"}
    assert {
        "create",
        "pin",
        "ref",
        "unpin",
        "unref",
        "pin_prefix",
        "evict",
        "move",
        "write",
        "read",
        "await",
        "open",
    } <= ok
    assert {op.term for op in real.ops} > {1, 2}, "the directory must have restarted several times"
    assert all(is_checkable_by_sorting(op) for op in real.ops)
    assert check_history(real).status == "ok"
    searched = {op.group for op in real.ops if op.group}
    for group in sorted(searched):
        few = [op for op in real.ops if op.group == group][:40]
        assert search_orderings(few, changed_to(real, complete=False)).status in ("ok", "unknown")


def changed_to(history: History, **fields: Any) -> History:
    return evolve(history, **fields)


def pick(history: History, wanted: Callable[[Op], bool]) -> tuple[int, Op]:
    found = [(at, op) for at, op in enumerate(history.ops) if wanted(op)]
    assert found, "the run is too short for this fault"
    return found[len(found) // 2]


def stale_read(history: History) -> History:
    """Answer a query from a state that a client had seen superseded before the query began."""

    def passed(op: Op) -> bool:
        known = (
            one for one in history.ops if one.returned is not None and one.returned < op.invoke
        )
        return any(one.revision > op.epoch and (one.number or one.term == op.term) for one in known)

    at, op = pick(history, lambda op: not op.number and op.epoch > 0 and passed(op))
    return replaced(history, at, evolve(op, revision=op.epoch))


def old_epoch(history: History) -> History:
    """Answer a pin with an epoch that other clients had seen superseded."""

    def seen(op: Op) -> bool:
        return any(
            one.group == op.group and one.epoch == op.epoch and one is not op for one in history.ops
        )

    at, op = pick(history, lambda op: op.op == "pin" and op.epoch > 0 and seen(op))
    return replaced(history, at, evolve(op, epoch=op.epoch - 1))


def lost_hold(history: History) -> History:
    """Answer a successful release with `UnknownHold`."""
    at, op = pick(
        history,
        lambda op: op.op in ("unpin", "unref") and op.outcome == "ok" and takers(history, op) != [],
    )
    return replaced(history, at, evolve(op, outcome="refused", reason="UnknownHold", effect=False))


def double_release(history: History) -> History:
    """Release a hold again under another sequence number, successfully."""
    at, op = pick(history, lambda op: op.op in ("unpin", "unref") and op.outcome == "ok")
    last = max(one.revision for one in history.ops) + 1
    end = max(one.returned or 0 for one in history.ops)
    return replaced(
        history,
        at,
        op,
        evolve(op, number=op.number + 1_000, revision=last, invoke=end + 1, returned=end + 2),
    )


def double_effect(history: History) -> History:
    """Apply a repeated command a second time."""
    at, op = pick(history, lambda op: op.op == "ref" and op.outcome == "ok")
    return replaced(history, at, op, evolve(op, revision=op.revision + 1))


def forked_directory(history: History) -> History:
    """Give two commands the same revision, as two active directories would."""
    at, op = pick(history, lambda op: op.op == "pin" and op.outcome == "ok")
    other = next(
        one
        for one in history.ops
        if one.effect and one.session != op.session and one.revision > op.revision
    )
    fork = evolve(
        op, revision=other.revision, epoch=0, returned=max(op.returned or 0, other.returned or 0)
    )
    return replaced(history, at, fork)


def evict_under_a_ref(history: History) -> History:
    """Evict a group while a client holds a ref on it."""
    ends = {
        one.hold: one.revision for one in history.ops if one.op == "unref" and one.outcome == "ok"
    }
    used = {one.revision for one in history.ops if one.effect}

    def free(op: Op) -> list[int]:
        return [
            revision
            for revision in range(op.revision + 1, ends.get(op.hold, 0))
            if revision not in used
        ]

    at, op = pick(history, lambda op: op.op == "ref" and op.outcome == "ok" and free(op) != [])
    evict = evolve(
        op,
        op="evict",
        hold="",
        number=op.number + 2_000,
        revision=free(op)[0],
        epoch=0,
        returned=10**9,
    )
    return replaced(history, at, op, evict)


def wrong_bytes(history: History) -> History:
    """Make a read return other bytes than another operation wrote or read."""
    seen = Counter(op.copy for op in history.ops if op.content and op.outcome == "ok")
    at, op = pick(history, lambda op: op.op == "read" and op.content != {} and seen[op.copy] > 1)
    return replaced(
        history,
        at,
        evolve(op, content={block: checksum + 1 for block, checksum in op.content.items()}),
    )


def term_goes_back(history: History) -> History:
    """Attribute a change to a superseded directory."""
    at, op = pick(history, lambda op: op.effect and op.term > 1)
    return replaced(history, at, evolve(op, term=op.term - 1))


def takers(history: History, op: Op) -> list[Op]:
    return [
        one
        for one in history.ops
        if one.hold == op.hold and one.outcome == "ok" and one.op in ("pin", "ref", "pin_prefix")
    ]


def replaced(history: History, at: int, *ops: Op) -> History:
    return History(
        [*history.ops[:at], *ops, *history.ops[at + 1 :]], history.clock, history.complete
    )


FAULTS = {
    stale_read: "LIN-1",
    old_epoch: "LIN-1",
    lost_hold: "HOLD-1",
    double_release: "HOLD-1",
    double_effect: "ONCE-1",
    forked_directory: "ONCE-1",
    evict_under_a_ref: "HOLD-1",
    wrong_bytes: "BYTES-1",
    term_goes_back: "EPOCH-1",
}


@pytest.mark.parametrize("fault", FAULTS, ids=lambda fault: fault.__name__)
def test_a_lie_in_a_real_history_is_found(
    fault: Callable[[History], History], real: History
) -> None:
    verdict = check_history(fault(real))
    assert verdict.status == "violated"
    found = [violation for violation in verdict.violations if violation.rule == FAULTS[fault]]
    assert found, list(verdict.format_lines())
    assert all(1 <= len(violation.ops) <= 3 for violation in found)


def test_a_directory_that_forgets_a_hold_is_found(monkeypatch: pytest.MonkeyPatch) -> None:
    """The bug is in the directory, not the history: it drops a hold and later denies that it
    existed.
    """
    run = Run(2, Faults())
    for at, group in enumerate(SPECS[:2]):
        run.cluster.call("client/a", PutGroup(group, (7, 9 + at)))
    done = run.cluster.call("client/a", Do(c.Ref(SPECS[0].group)))
    hold = done.value.hold  # type: ignore[union-attr]
    state = run.cluster.state
    record = state.holds.pop(hold)
    state.referred.pop(record.group)
    state.held[record.id.session].pop(hold)  # type: ignore[index]
    assert run.cluster.call("client/a", Do(c.Unref(hold)))
    verdict = check_history(run.recorder.history(complete=True))
    assert verdict.status == "violated"
    assert "lost hold" in verdict.violations[0].sentence


def test_a_directory_that_answers_from_an_old_record_is_found() -> None:
    run = Run(3, Faults())
    run.cluster.call("client/a", PutGroup(SPECS[0], (7, 9)))
    state = run.cluster.state
    old = state.groups[SPECS[0].group]
    run.cluster.call("client/b", Do(c.Move(SPECS[0].group, NodeName("n2"))))
    run.cluster.call("client/b", Do(c.Move(SPECS[0].group, NodeName("n1"))))
    run.cluster.advance(2_000)
    now = state.groups[SPECS[0].group]
    assert now.epoch > old.epoch
    state.routes[SPECS[0].group] = changed(state.routes[SPECS[0].group], epoch=old.epoch)
    run.cluster.call("client/c", Do(c.Pin(SPECS[0].group)))
    verdict = check_history(run.recorder.history(complete=True))
    assert verdict.status == "violated"
    assert "stale read" in verdict.violations[0].sentence
    assert any(copy.role is Role.AUTHORITATIVE for copy in state.copies[SPECS[0].group])


def test_a_refusal_that_does_not_say_whether_it_happened_is_written_down_as_unknown() -> None:
    """A repeated release whose first response was lost gets `SessionEnded`, which hides its
    outcome.
    """
    for reason, outcome in (("SessionEnded", "unknown"), ("AlreadyDone", "refused")):
        recorder = Recorder()
        recorder.on_request(
            (7, 5), [Op("unpin", "client/a", 1, session=7, number=5, hold="h7.2.0")]
        )
        recorder.on_response((7, 5), a.Refused(Refusal(reason), 9), 1, 9)
        (op,) = recorder.history().ops
        assert (op.outcome, op.returned is None) == (outcome, outcome == "unknown")
