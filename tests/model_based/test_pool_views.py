"""Stateless model checking of views and reservations in an embedded node's pool (USE-1).

Real endpoints run each sequence of faults on virtual time, and other groups then compete for the
pool. The host opens and releases its blocks after every possible pair of the node's changes. The
checks read only the pool's bytes and the client's responses. `pytest -s` prints the number of runs.
"""

from contextlib import suppress
from itertools import permutations

import pytest

from pinfold.client.calls import make_long_poll_request, make_put_request
from pinfold.core import commands
from pinfold.core.client.calls import BeginGroup, Do, GetGroup
from pinfold.core.ids import group_id
from pinfold.embed import CallFailed, ClientEndpoint, DictStore, Key, Layout, NodeEndpoint
from tests.support.embed_hosts import SteppedHost

KEY = Key("owner", "m", "1", Layout(), "viewed", 1)
GROUP = group_id(KEY)
DATA = b"v" * 4_096


class World(SteppedHost):
    """`moments` are the numbers of the node's changes after which the host opens and releases."""

    pool_bytes = 2 * len(DATA)

    def __init__(self, is_writer, moments):
        self.is_writer = is_writer
        self.moments = moments
        self.outcomes = set()
        self.view = self.changes = self.seen = self.cut = self.purge_name = None
        self.store = DictStore()
        self.others = []
        super().__init__(self.store)
        self.node = self.endpoints["w1"]
        operator = self.client
        self.client = self.add(
            ClientEndpoint("host", clock_ms=self.clock_ms, lease_ms=3_000, seed=2)
        )
        if is_writer:
            self.held = self.call(BeginGroup(make_put_request(KEY, [DATA]).op.spec))
        else:
            self.put(KEY, [DATA])
            self.held = self.call(Do(commands.Pin(GROUP)))
        self.client = operator
        self.changes = 0
        self.after_step()

    def deliver(self, address, data):
        if address != self.cut:
            super().deliver(address, data)

    def after_step(self):
        if self.changes is None:
            return
        if self.view and self.is_writer:
            self.view.blocks[0][:] = DATA
        elif self.view:
            assert self.view.blocks[0] == DATA, "a view's bytes changed"
        state = self.node.driver.machine.state
        seen = {c.id: c.condition for c in state.copies.values()}, state.link.incarnation
        if seen != self.seen:
            if self.changes in self.moments[:1]:
                self.open()
            elif self.changes in self.moments:
                self.release()
            self.seen = seen
            self.changes += 1

    def open(self):
        try:
            if self.is_writer:
                self.view = self.node._guards.open_for_writing(self.held.copy, "host")
            else:
                with self.node.view(self.held):  # its release must not end the other view
                    self.view = self.node.view(self.held)
        except CallFailed:
            self.outcomes.add("refused")

    def release(self):
        if self.view:
            self.view = self.view.release()

    def attempt(self, op, timeout_ms=300):
        future = self.client.submit(op, timeout_ms)
        while not future.done():
            self.advance(100)
        with suppress(CallFailed):
            return future.result()

    def unpin(self):
        if self.held.hold:
            self.endpoints["host"].submit(Do(commands.Unpin(self.held.hold)))
            self.advance(10)

    def evict(self):
        self.unpin()
        self.attempt(Do(commands.Evict(GROUP)))

    def move(self):
        self.add(NodeEndpoint("w2", bytearray(len(DATA)), clock_ms=self.clock_ms))
        self.advance(100)
        self.attempt(Do(commands.Move(GROUP, "w2", allow_pinned=True)))
        self.unpin()

    def purge(self):
        self.purge_name = self.call(Do(commands.Purge("owner", ""))).purge
        self.unpin()

    def stall(self, name):
        endpoint = self.endpoints.pop(name)
        self.cut = name
        self.advance(11_000 if self.is_writer else 4_500)
        self.endpoints[name] = endpoint
        self.cut = None
        self.advance(500)

    def expire_session(self):
        self.stall("host")

    def expire_node(self):
        self.stall("w1")

    def restart_directory(self):
        self.start_directory(self.store)
        self.advance(1_500)

    def lose_metadata(self):
        self.store = DictStore()
        self.purge_name = None
        self.restart_directory()
        self.advance(4_000)
        self.attempt(Do(commands.ReleaseRequest("")))  # fails, and opens a new session

    def put_other(self, blocks, timeout_ms=300):
        self.others.append(key := Key("other", "m", "1", Layout(), str(len(self.others)), blocks))
        data = [b"o" * len(DATA)] * blocks
        if done := self.attempt(make_put_request(key, data, keep_pin=True).op, timeout_ms):
            assert list(self.call(GetGroup(done.group)).data) == data
            self.call(Do(commands.Unpin(done.hold)))
        return done

    def is_purged(self, timeout_ms):
        op = make_long_poll_request("purged", node=self.purge_name).op
        return self.attempt(op, timeout_ms).outcome != "timeout"

    def run(self, faults):
        for fault in faults:
            getattr(self, fault)()
            self.put_other(1)
            if self.purge_name and self.view:
                assert not (self.is_purged(4_000) and self.view), "a purge ignored a view"
                self.outcomes.add("purge waited")
        assert not (self.put_other(2) and self.view), "a group took a view's slots"
        changes, self.changes = self.changes, None
        self.release()
        self.unpin()
        # The old client's circuit breaker may still be open after the node's outage.
        self.client = self.add(ClientEndpoint("last", clock_ms=self.clock_ms, seed=3))
        assert self.put_other(2, 40_000), "the slots were never freed"
        # After a node's outage, only its next inventory shows that the copy is gone.
        assert not self.purge_name or self.is_purged(70_000)
        return changes


FAULTS = [
    "evict",
    "move",
    "purge",
    "expire_session",
    "expire_node",
    "restart_directory",
    "lose_metadata",
]


def explore(is_writer, depth, *, varies_moments):
    runs = 0
    outcomes = set()
    for faults in permutations(FAULTS, depth):
        pending = [()] if varies_moments else [(0,)]
        for moments in pending:
            world = World(is_writer, moments)
            try:
                changes = world.run(faults)
            except Exception as error:
                error.add_note(f"faults {faults}, moments {moments}")
                raise
            if varies_moments and len(moments) < 2 and "refused" not in world.outcomes:
                pending += [(*moments, n) for n in range(max(moments, default=-1) + 1, changes)]
            runs += 1
            outcomes = outcomes | world.outcomes
    print(f"{runs} runs")
    return outcomes


ROLES = pytest.mark.parametrize("is_writer", [False, True], ids=["view", "reservation"])


@ROLES
@pytest.mark.parametrize("depth", [1, pytest.param(2, marks=pytest.mark.nightly)])
def test_blocks_are_safe_whenever_opened_and_released(is_writer, depth):
    assert explore(is_writer, depth, varies_moments=True) == {"refused", "purge waited"}


@ROLES
@pytest.mark.parametrize("depth", [2, pytest.param(3, marks=pytest.mark.nightly)])
def test_open_blocks_survive_every_order_of_faults(is_writer, depth):
    assert explore(is_writer, depth, varies_moments=False) == {"purge waited"}
