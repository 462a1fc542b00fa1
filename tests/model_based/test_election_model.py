"""Directories elect a leader and yield: at most one lease is valid, and handovers end.

`Election`, `Tenure` and `Claims` are the real code, on virtual time. etcd is a dictionary, and
`Process` stands for the threads and sockets of `ElectedDirectory`.
"""

from contextlib import suppress
from enum import Enum, auto
from types import SimpleNamespace

import pytest
from hypothesis import strategies as st
from hypothesis.stateful import RuleBasedStateMachine, initialize, precondition, rule

from pinfold.backends.base import StoreError, StoreUnreachable
from pinfold.backends.metadata import election
from pinfold.backends.metadata.etcd_client import EtcdClient, EtcdView
from pinfold.backends.metadata.etcd_journal import TERM
from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryConfig, Node, NodeLink
from pinfold.processes.yielding import Claims, Tenure

NODES = ("a", "b", "c")
CONFIG = DirectoryConfig()
STEP_MS = 200
STABLE_MS = 30_000
"""A leader that stays this long has outlasted every reason to yield."""
SETTLE_MS = 240_000
"""The limit for all handovers. It ends before a directory claims a failed node again."""
ROOT = b"/"


class Link(Enum):
    """The connection between a directory and a node."""

    WORKS = auto()
    CUT = auto()
    HANDSHAKES_ONLY = auto()


class EtcdFault(Enum):
    NONE = auto()
    UNREACHABLE = auto()
    RESPONSES_LOST = auto()
    WRITES_DELAYED = auto()


class Etcd:
    def __init__(self):
        self.keys = EtcdView()
        self.revision = 0
        self.delayed = []

    def apply(self, conditions, operations):
        for condition in conditions:
            entry = self.keys[condition["key"].removeprefix(ROOT)]
            compared = "value" if "value" in condition else "mod_revision"
            if getattr(entry, compared) != condition[compared]:
                return 0
        self.revision += 1
        for operation in operations:
            if put := operation.get("put"):
                entry = SimpleNamespace(value=put["value"], mod_revision=self.revision)
                self.keys[put["key"].removeprefix(ROOT)] = entry
            else:
                self.keys.pop(operation["delete"]["key"].removeprefix(ROOT), None)
        return self.revision


class Connection(EtcdClient):
    def __init__(self, etcd):
        super().__init__((), "")
        self.etcd = etcd
        self.fault = EtcdFault.NONE
        self.stalls = {}
        """What happens "before" or "after" etcd applies the next transaction."""

    def read_prefix_snapshot(self, *_):
        if self.fault is EtcdFault.UNREACHABLE:
            raise StoreUnreachable("no connection")
        return EtcdView(self.etcd.keys)

    def run_transaction(self, conditions, operations, *_):
        self.stalls.pop("before", int)()
        if self.fault is EtcdFault.WRITES_DELAYED:
            self.etcd.delayed.append((conditions, operations))
            raise StoreUnreachable("timed out")
        revision = self.etcd.apply(conditions, operations)
        self.stalls.pop("after", int)()
        if self.fault is EtcdFault.RESPONSES_LOST:
            raise StoreUnreachable("timed out")
        return revision


class Process:
    def __init__(self, cell, name, lease_ms, clock_rate):
        self.cell = cell
        self.name = name
        self.lease_ms = lease_ms
        self.clock_rate = clock_rate
        self.links = dict.fromkeys(NODES, Link.WORKS)
        self.connection = Connection(cell.etcd)
        self.is_paused = False
        self.restart()

    @property
    def now_ms(self):
        return round(self.cell.now_ms * self.clock_rate)

    def list_nodes(self, *kinds):
        return frozenset(node for node, link in self.links.items() if link in kinds)

    def restart(self):
        self.election = election.Election(self.connection, self.name, self.lease_ms / 1_000)
        self.claims = Claims()
        self.term_revision = None
        self.stand_by(wait_ms=0)

    def stand_by(self, wait_ms):
        self.tenure = None
        self.standby_since_ms = self.now_ms + self.cell.cleanup_ms
        self.eligible_ms = max(self.now_ms + wait_ms, self.standby_since_ms)

    def step(self):
        is_eligible = self.now_ms >= self.eligible_ms
        with suppress(StoreError):
            lag_ms = 0 if is_eligible else None
            self.election.step(candidate=is_eligible, lag_ms=lag_ms, nodes=self.claims.nodes)
            if self.election.leading and not self.tenure:
                self.begin_term()
        if self.now_ms < self.standby_since_ms:
            return  # it is still freeing the records of its term
        if not self.tenure:
            # A new standby knows no node until their handshakes arrive.
            is_greeted = self.now_ms - self.standby_since_ms >= self.cell.greeting_ms
            greeted = self.list_nodes(Link.WORKS, Link.HANDSHAKES_ONLY)
            self.claims.update(greeted if is_greeted else frozenset(), self.now_ms)
        elif self.election.leading:
            self.serve()
        else:
            self.stand_by(wait_ms=0)

    def begin_term(self):
        term = self.cell.etcd.keys.get_int(TERM) + 1
        put = self.connection.make_put(TERM, b"%d" % term)
        if revision := self.connection.run_transaction([self.election.condition], [put]):
            self.term_revision = revision
            self.inputs = 0
            self.state = state = Directory.blank("")
            state.nodes = {node: Node(node, node, "boot", 1, 1, ()) for node in NODES}
            state.leases.node_due = dict.fromkeys(
                self.cell.alive, self.now_ms + CONFIG.node_lease_ms
            )
            self.tenure = Tenure(self.election, self.claims, CONFIG, self.now_ms)

    def serve(self):
        state = self.state
        self.inputs += self.cell.has_clients
        for node in self.list_nodes(Link.WORKS):
            self.inputs += 1
            state.leases.node_due[node] = self.now_ms + CONFIG.node_lease_ms
            state.membership.links[node] = NodeLink(0, self.now_ms, ready=True)
        state.leases.node_due = {
            node: due for node, due in state.leases.node_due.items() if due > self.now_ms
        }
        self.cell.alive = tuple(state.leases.node_due)
        if self.tenure.find_reason_to_yield(state, self.inputs, self.now_ms):
            self.stand_by(wait_ms=self.lease_ms)


INDEXES = st.integers(0, 2)
DURATIONS_MS = st.sampled_from((200, 600, 1_200, 3_400, 9_000))
LINKS = st.fixed_dictionaries(dict.fromkeys(NODES, st.sampled_from(Link)))
HOSTS = st.tuples(st.sampled_from((3_000, 1_000, 6_000)), st.sampled_from((1, 0.8, 1.2)), LINKS)


class Cell(RuleBasedStateMachine):
    def __init__(self):
        super().__init__()
        self.now_ms = 1_000
        self.etcd = Etcd()
        self.alive = NODES
        self.processes = []
        self.has_changed = True
        self.running = None
        """The process whose clock the election reads."""
        self.patches = pytest.MonkeyPatch()
        self.patches.setattr(
            election, "seconds_since_host_boot", lambda: self.running.now_ms / 1_000
        )

    def teardown(self):
        self.patches.undo()

    @initialize(
        hosts=st.lists(HOSTS, min_size=2, max_size=3),
        has_clients=st.booleans(),
        greeting_ms=st.sampled_from((2_000, 0)),
        cleanup_ms=st.sampled_from((3_000, 0)),
    )
    def start(self, hosts, has_clients, greeting_ms, cleanup_ms):
        self.cleanup_ms = cleanup_ms
        self.has_clients = has_clients
        self.greeting_ms = greeting_ms
        for number, (lease_ms, clock_rate, links) in enumerate(hosts):
            process = Process(self, f"d{number}", lease_ms, clock_rate)
            process.links = links
            self.processes.append(process)

    def disturb(self, index):
        self.has_changed = True
        return self.processes[index % len(self.processes)]

    def find_valid_leader(self):
        """Return the process that may answer without asking etcd. Only the latest term may."""
        leader = None
        for process in self.processes:
            self.running = process
            revision = process.term_revision
            if process.election.has_valid_lease(revision):
                assert revision == self.etcd.keys[TERM].mod_revision, "a deposed leader answers"
                leader = process
        return leader

    @rule(duration_ms=DURATIONS_MS)
    def pass_time(self, duration_ms):
        for _ in range(duration_ms // STEP_MS):
            self.now_ms += STEP_MS
            for process in self.processes:
                if not process.is_paused:
                    self.running = process
                    process.step()
                    self.find_valid_leader()

    @rule(index=INDEXES, links=LINKS)
    def change_links(self, index, links):
        self.disturb(index).links = links

    @rule(index=INDEXES, fault=st.sampled_from(EtcdFault), duration_ms=DURATIONS_MS)
    def change_etcd_connection(self, index, fault, duration_ms):
        self.disturb(index).connection.fault = fault
        self.pass_time(duration_ms)

    @precondition(lambda self: self.etcd.delayed)
    @rule(index=st.sampled_from((0, -1)))
    def apply_delayed_write(self, index):
        self.etcd.apply(*self.etcd.delayed.pop(index))

    @rule(index=INDEXES)
    def crash_and_restart(self, index):
        self.disturb(index).restart()

    @rule(index=INDEXES, moment=st.sampled_from(("before", "after")), duration_ms=DURATIONS_MS)
    def stall_in_next_write(self, index, moment, duration_ms):
        process = self.disturb(index)

        def let_the_others_run():
            process.is_paused = True
            self.pass_time(duration_ms)
            process.is_paused = False
            self.running = process

        process.connection.stalls[moment] = let_the_others_run

    @precondition(lambda self: self.has_changed)
    @rule()
    def handovers_end(self):
        """Once etcd works and the links stay as they are, one leader stays."""
        self.has_changed = False
        for process in self.processes:
            process.connection.fault = EtcdFault.NONE
            process.connection.stalls.clear()
        deadline_ms = self.now_ms + SETTLE_MS
        leader = None
        stable_since_ms = self.now_ms
        while self.now_ms - stable_since_ms < STABLE_MS:
            assert self.now_ms < deadline_ms, "the handovers do not end"
            self.pass_time(STEP_MS)
            previous = leader
            leader = self.find_valid_leader()
            if leader is None or leader is not previous:
                stable_since_ms = self.now_ms
        served = leader.list_nodes(Link.WORKS)
        for standby in self.processes:
            # One that has led may still withhold the nodes that it failed to serve, and the
            # reports of one with a longer lease may be too rare for the leader.
            if standby.term_revision is None and standby.lease_ms <= leader.lease_ms:
                assert len(standby.list_nodes(Link.WORKS)) <= len(served), "a better standby waits"


TestCell = Cell.TestCase


def test_slow_step_down_does_not_forget_a_failed_claim():
    links = {"a": Link.WORKS, "b": Link.HANDSHAKES_ONLY, "c": Link.CUT}
    cell = Cell()
    try:
        cell.start([(3_000, 1, links)] * 2, has_clients=True, greeting_ms=2_000, cleanup_ms=3_000)
        cell.handovers_end()
    finally:
        cell.teardown()
    assert cell.etcd.keys.get_int(TERM) <= 3
