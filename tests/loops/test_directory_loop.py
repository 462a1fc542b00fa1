"""Tests of the directory loop: timers without input, failed commits and new terms.

Each test runs the iterations itself, on a virtual clock.
"""

from __future__ import annotations

from typing import Any
from unittest.mock import Mock

import pytest

from pinfold.backends.base import StoreFenced, StoreUncertain
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core import commands, reports
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig, Hold
from pinfold.core.driver import Driver
from pinfold.core.effects import HOLDS, TENANTS, Ready
from pinfold.core.ids import (
    NO_COPY,
    GroupId,
    HoldId,
    HoldKind,
    Key,
    Layout,
    NodeName,
    Peer,
    SessionId,
    group_id,
)
from pinfold.core.limits import TenantLimits
from pinfold.loops.broken_links import CutOffReport, list_broken_links
from pinfold.loops.directory.loop import RESTART_PAUSE_MS, ClusterIdentity, DirectoryLoop
from pinfold.loops.logs import make_log
from pinfold.loops.refused_clients import list_refused_clients
from pinfold.loops.roles import ALLOWED_PREFIX, MATCHES_COUNTER, Roles
from pinfold.settings.sources import load
from pinfold.transport.base import Counters, Problem
from pinfold.transport.keys import Allowlist, KeyPair, make_client_identity
from tests.core.directory.handlers.test_runs import put_run
from tests.support import directory_harness
from tests.support.directory_harness import N1, group_id_of

A = Peer("client/a")
NODE = Peer("tcp://127.0.0.1:9")
OPEN_SESSION = A, commands.OpenSession(A, "t")
KEY = Key("t", "m", "1", Layout(), "hello", 1)
CREATE = (
    A,
    commands.Command(
        A, SessionId(1), 1, 1, commands.Create(commands.Spec(group_id(KEY), KEY, (4,)))
    ),
)


class DirectoryHarness:
    """A directory loop with a fake host, transport and store.

    A poll without a message advances the clock by its full timeout.
    """

    stop_reason = ""
    fds = ()
    ready_fds = ()

    def __init__(self, roles: Roles | None = None, **settings: str) -> None:
        self.now = 1_000
        self.arrived: list[tuple[Peer, Any]] = []
        self.sent: list[Any] = []
        self.pauses: list[int] = []
        self.problems: list[Problem] = []
        self.counters = Counters()
        self.store = MemoryStore(RECORD_TYPES, store_id="s")
        config = load(
            {f"directory.{name}": value for name, value in settings.items()}
        ).settings.directory_config()
        log = make_log("directory", level="error")
        host = self
        self.loop = DirectoryLoop(
            config,
            host,
            self,
            self.reopen_store,
            log,
            identity=ClusterIdentity(cluster="c1"),
            roles=roles,
        )  # type: ignore[arg-type]
        self.loop.start(self.store)

    def reopen_store(self) -> MemoryStore:
        assert self.store._closed
        self.store.reopen()
        return self.store

    def run_iteration(self, *arrived: tuple[Peer, Any]) -> None:
        """Deliver the given `(source, message)` pairs, and run one loop iteration."""
        self.arrived += arrived
        assert self.loop.run_once() is None

    def query_status(self) -> Any:
        self.run_iteration((A, commands.Status(A, "s")))
        return self.sent[-1].answer

    def clock_us(self) -> int:
        return self.now * 1_000

    def pause(self, ms: int) -> None:
        self.pauses.append(ms)

    def on_readable(self, ready: Any) -> None:
        pass

    def poll(self, timeout_ms: int, fds: Any) -> list[tuple[Peer, Any]]:
        arrived, self.arrived = self.arrived, []
        self.now += 0 if arrived else timeout_ms
        return arrived

    def send(self, target: str, message: Any) -> None:
        self.sent.append(message)

    def unreachable(self) -> list[Any]:
        return []

    def take_problems(self) -> list[Problem]:
        problems, self.problems = self.problems, []
        return problems


def test_node_lease_expires_on_time_without_input() -> None:
    harness = DirectoryHarness(node_lease="2700ms")
    harness.run_iteration((NODE, reports.Register(NodeName("n"), "boot", NODE, 8, cluster="c1")))
    nodes = harness.loop.machine.state.nodes
    started_ms = harness.now
    expired_ms = list[int]()
    for _ in range(20):
        harness.run_iteration()
        expired_ms += [] if nodes[NodeName("n")].alive else [harness.now]
    assert expired_ms[0] == started_ms + 2_700


def test_host_learns_of_a_registration_that_waits_for_the_nodes_old_copies() -> None:
    harness = DirectoryHarness()
    put_off = list[reports.Register]()
    harness.loop.on_put_off = put_off.append
    harness.run_iteration((NODE, reports.Register(NodeName("n"), "old", NODE, 8, cluster="c1")))
    assert put_off == []
    harness.loop.machine.state.membership.expiring_nodes[NodeName("n")] = NO_COPY
    restarted = reports.Register(NodeName("n"), "new", NODE, 8, cluster="c1")
    harness.run_iteration((NODE, restarted))
    assert put_off == [restarted]


def test_loop_iteration_is_time_bounded_with_slow_steps(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = DirectoryHarness()
    step = harness.loop.machine.step

    def slow_step(event: Any, now: int) -> Ready:
        harness.now += 40
        return step(event, now)

    monkeypatch.setattr(harness.loop.machine, "step", slow_step)
    harness.run_iteration(*[(A, commands.Locate(A, str(number), ())) for number in range(10)])
    assert len(harness.sent) == 3
    while harness.loop.next_wakeup_ms == 0:
        harness.run_iteration()
    assert [message.token for message in harness.sent] == [str(number) for number in range(10)]


def test_failed_terms_restart_with_exponential_backoff() -> None:
    harness = DirectoryHarness()
    harness.store.inject(*[Fault.UNKNOWN_LOST] * 3)
    harness.run_iteration(OPEN_SESSION)
    assert harness.pauses == [RESTART_PAUSE_MS, 2 * RESTART_PAUSE_MS, 4 * RESTART_PAUSE_MS]
    harness.run_iteration(OPEN_SESSION)
    assert harness.query_status().sessions == 1


def test_directory_with_full_disk_still_stops_when_fenced() -> None:
    harness = DirectoryHarness()
    harness.store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES)
    harness.run_iteration(OPEN_SESSION)
    harness.store.rival().fence(9)
    with pytest.raises(StoreFenced):
        harness.loop.run_once()


def test_commit_with_unknown_outcome_during_recovery_ends_the_term() -> None:
    """After a full disk, the directory starts a new term, and that term's first commit has an
    unknown outcome.
    """
    harness = DirectoryHarness()
    harness.store.inject(*[Fault.REFUSED] * Driver.COMMIT_TRIES, Fault.UNKNOWN_LOST)
    harness.problems = [Problem(A, "BadBytes", "no message")]
    harness.run_iteration(OPEN_SESSION)
    harness.run_iteration()
    harness.run_iteration(OPEN_SESSION)
    counters = dict(harness.query_status().counters)
    assert [
        counters[f"process.{name}"]
        for name in ("commits_not_done", "terms_ended", "problem_BadBytes")
    ] == [1, 1, 1]


def test_uncommitted_hold_is_not_reported_in_status() -> None:
    harness = DirectoryHarness()
    harness.run_iteration(OPEN_SESSION)
    hold = Hold(HoldId(1, 1, 0), HoldKind.REF, GroupId(b"g" * 16), NO_COPY, "")
    harness.loop.stats.observe_state_machine_step(None, Ready(((HOLDS, hold.id, hold),)), 0)
    refused = [Fault.REFUSED] * Driver.COMMIT_TRIES
    harness.store.inject(*refused * 2)
    harness.run_iteration((A, commands.OpenSession(A, "other")))
    assert (harness.query_status().holders, harness.loop.has_term) == ((), False)


def test_directory_refuses_changes_until_its_term_is_persisted() -> None:
    """While the store is full, a `Create` fails to commit, and so does the start of the next term.

    Answering a query afterwards must not make the directory accept changes again.
    """
    harness = DirectoryHarness()
    harness.run_iteration(OPEN_SESSION)
    refused = [Fault.REFUSED] * Driver.COMMIT_TRIES
    harness.store.inject(*refused)
    harness.run_iteration(CREATE)
    harness.run_iteration()
    harness.now += 60_000
    harness.store.inject(*refused * 2)
    harness.run_iteration(CREATE)
    assert "refused" in harness.query_status().trouble
    harness.run_iteration((A, commands.OpenSession(A, "other")))
    assert harness.sent[-1].answer.refusal.reason == "NotStored"


@pytest.mark.parametrize(
    ("role", "asked", "is_told"),
    [("admin", "admin", True), ("admin", "", False), ("client:a", "client:a", False)],
)
def test_only_an_admin_who_asks_learns_of_keys(role: str, asked: str, is_told: bool) -> None:
    key = KeyPair("k" * 43, "")
    peer = Peer(make_client_identity("c", key))
    harness = DirectoryHarness(Roles(Allowlist(lambda: {key.public: role})))
    harness.run_iteration((peer, commands.Status(peer, "s", asked)))
    counters = dict(harness.sent[-1].answer.counters)
    assert (MATCHES_COUNTER in counters) is is_told
    assert (ALLOWED_PREFIX + key.public in counters) is is_told


def test_directory_without_keys_answers_a_question_about_them() -> None:
    harness = DirectoryHarness()
    harness.run_iteration((A, commands.Status(A, "s", "admin")))
    assert MATCHES_COUNTER not in dict(harness.sent[-1].answer.counters)


def test_heartbeat_counts_its_reads_as_groups_and_chunks() -> None:
    stats = DirectoryHarness().loop.stats
    heartbeat = reports.Heartbeat(NodeName("n"), 1, 1, 1, reads=((NO_COPY, 2),), chunks_read=7)
    stats.observe_state_machine_step(heartbeat, Ready(), 0)
    assert (stats.counts["hits"], stats.counts["chunk_hits"]) == (2, 7)


def start_directory(store: MemoryStore, **identity: Any) -> DirectoryHarness:
    harness = DirectoryHarness()
    harness.store = store
    harness.loop = DirectoryLoop(
        DirectoryConfig(),
        harness,
        harness,
        harness.reopen_store,
        harness.loop.log,
        identity=ClusterIdentity(**identity),
    )
    harness.loop.start(store)
    return harness


def test_revisions_start_at_the_floor() -> None:
    harness = start_directory(MemoryStore(RECORD_TYPES), floor=lambda: 2**40)
    assert harness.loop.machine.state.meta.revision >= 2**40


def test_only_the_first_term_of_a_store_takes_the_sites_limits() -> None:
    limits = TenantLimits("t", write_bytes_per_s=1)
    harness = start_directory(MemoryStore(RECORD_TYPES), fetch_limits=lambda: [limits])
    assert harness.loop.machine.state.tenants == harness.store.load()[TENANTS] == {"t": limits}
    change = commands.Command(A, SessionId(1), 1, 1, commands.SetLimits("t", write_bytes_per_s=2))
    harness.run_iteration(OPEN_SESSION, (A, change))

    harness.store.inject(Fault.UNKNOWN_LOST)
    harness.run_iteration((A, commands.OpenSession(A, "other")))

    assert harness.loop.machine.state.meta.term == 2
    assert harness.store.load()[TENANTS]["t"].write_bytes_per_s == 2


def test_superseded_directory_answers_no_query() -> None:
    harness = DirectoryHarness()
    harness.store.rival().fence(9)
    with pytest.raises(StoreFenced):
        harness.query_status()
    assert harness.sent == []


def test_directory_that_is_superseded_while_it_loads_claims_no_term(monkeypatch) -> None:
    store = MemoryStore(RECORD_TYPES)
    tables = store.load()
    monkeypatch.setattr(store, "load", lambda: store.rival().fence(9) or tables)
    with pytest.raises(StoreFenced, match="superseding"):
        start_directory(store)
    assert store.term == 9


def test_store_is_not_loaded_after_a_claim_with_an_unknown_outcome(monkeypatch) -> None:
    store = MemoryStore(RECORD_TYPES)
    error = StoreUncertain("no response")
    error.definite = False
    monkeypatch.setattr(store, "fence", Mock(side_effect=error))
    monkeypatch.setattr(store, "load", lambda: pytest.fail("the predecessor may still commit"))
    with pytest.raises(StoreUncertain):
        start_directory(store)


def test_status_lists_a_refused_client() -> None:
    harness = DirectoryHarness()
    harness.problems = [Problem(A, "UnknownKey", "why")]
    assert list_refused_clients(dict(harness.query_status().counters)) == [(0, "client/a: why")]


def test_link_that_a_client_reports_is_hidden_from_other_tenants() -> None:
    roles = {"n" * 43: "node:n", "a" * 43: "client:a", "b" * 43: "client:b", "c" * 43: "admin"}
    node = Peer(f"{NODE}#{'n' * 43}")
    peers = [Peer(f"client/{name}#{name * 43}") for name in "abc"]
    harness = DirectoryHarness(Roles(Allowlist(lambda: roles)))
    harness.run_iteration((node, reports.Register(NodeName("n"), "boot", node, 8, cluster="c1")))
    harness.run_iteration((peers[0], CutOffReport(peers[0], (node,)).encode()))
    seen = []
    for peer in peers:
        harness.run_iteration((peer, commands.Status(peer, "s")))
        seen.append(list_broken_links(dict(harness.sent[-1].answer.counters)))
    assert seen == [["client a <-> node n"], [], ["client a <-> node n"]]


@pytest.mark.parametrize(("named", "correction"), [("ABCDEF", ()), ("AF", (4, 4, 0))])
def test_hit_estimate_sees_the_whole_chain_of_a_lookup(named, correction) -> None:
    """Half of the node's capacity is too small for the chain, so that size has an estimate."""
    world = directory_harness.DirectoryHarness(N1, capacity=8)
    world.run_slots = {N1: 6}
    world.send_inventory(N1)
    put_run(world, "ABCDEF")
    harness = start_directory(world.store.rival())
    groups = tuple(map(group_id_of, named))
    harness.run_iteration(
        (A, commands.Locate(A, "t", groups, chain=True, correction=correction, by_run=True))
    )
    counters = dict(harness.query_status().counters)
    assert [counters[f"process.estimate_{name}.0.5"] for name in ("chunks", "misses")] == [6, 6]
