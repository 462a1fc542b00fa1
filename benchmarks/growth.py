"""CPU time of the directory's steps with few groups and with many.

The setup is one node and one-block groups, with invariant checks and garbage collection off.

- `put`, `get`: all steps of one operation, in batches of 32.
- `full`: the longest step, for each policy, while new groups evict old ones and the node frees them
  at once.
- `query`: one query or refusal.
- `event`: the longest step caused by an event of a session that pins every group, or of the node
  that stores every group.
- `restart`: from opening the metadata store on disk until the directory can respond.
"""

from __future__ import annotations

import gc
import os
from collections.abc import Callable
from multiprocessing import get_context
from pathlib import Path
from tempfile import TemporaryDirectory
from time import thread_time
from typing import Any

from benchmarks.measure import Found, Size, Table, say
from benchmarks.step_rate import BARS, CLIENT, HASH, LAYOUT, NODE, Bench
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core import commands as c
from pinfold.core import effects
from pinfold.core.directory import Directory
from pinfold.core.directory.policy import ranking
from pinfold.core.directory.policy.policies import POLICIES
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, GroupRecord
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import Key, Peer, SessionId, Tier, group_id
from pinfold.core.orders import Free
from pinfold.core.reports import (
    Condition,
    Freed,
    Heartbeat,
    Inventory,
    InventoryEntry,
    Register,
    Report,
)

FEW = 1_000
BATCH = 32
SLICE, SLICES = 512, 10
"""Groups per slice, and slices. The fastest slice counts, because shared hosts add noise."""
PART = 4_096


class Growing(Bench):
    """A `DirectoryHarness` with a clock, which tracks the longest step.

    After each step, it delivers the `Tick`s that are due and the node's reports on `Free` orders.
    """

    def __init__(self, groups: int, churn: int) -> None:
        super().__init__(0)
        self.now, self.longest, self.churn = 0, 0.0, churn
        self.directory.state.nodes[NODE].capacity = 2 * groups + SLICE
        self.step = self.act
        self.made = 0
        self.put_more(groups, 256)

    def act(self, event: Any, _now: int = 0) -> Any:
        ready = answer = self.timed(event)
        while True:
            freed = [
                Freed(send.message.body.copy)
                for send in ready.send
                if type(getattr(send.message, "body", None)) is Free
            ]
            if freed:
                ready = self.timed(Report(NODE, self.incarnation, tuple(freed)))
            elif ready.alarm <= self.now:
                ready = self.timed(Tick())
            else:
                return answer

    def timed(self, event: Any) -> Any:
        begun = thread_time()
        ready = self.directory.step(event, self.now)
        self.longest = max(self.longest, thread_time() - begun)
        return ready

    def longest_ms(self, run: Callable[[], object]) -> float:
        """Call `run` and return the CPU time of its longest directory step."""
        self.longest = 0.0
        run()
        return round(self.longest * 1e3, 2)

    def fresh(self, count: int) -> list[c.Spec]:
        """Return the specs of `count` groups that have not been put yet."""
        first, self.made = self.made, self.made + count
        keys = [
            Key("t", "m", "r", LAYOUT, f"growth {number}", 1) for number in range(first, self.made)
        ]
        return [c.Spec(group_id(key), key, (4096,)) for key in keys]

    def let_go(self) -> None:
        holds = list(self.directory.state.holds)
        for at in range(0, len(holds), 256):
            self.command([c.Unpin(hold) for hold in holds[at : at + 256]])

    def put_more(self, count: int, batch: int = BATCH) -> None:
        """Put and unpin `count` new groups.

        With each batch, the clock advances by 1 ms and the node sends a heartbeat.
        """
        for at in range(0, count, batch):
            self.now += 1
            self.beat()
            self.put(batch, self.fresh(min(batch, count - at)))
            self.let_go()

    def steps_us(self) -> dict[str, float]:
        """Return the CPU time per group of each operation, and evict the groups that were put."""
        spent: dict[str, list[float]] = {kind: [] for kind in BARS}
        for _ in range(SLICES):
            some = self.fresh(SLICE)
            self.step = lambda event, _now=0: self.directory.step(event, self.now)
            for kind in BARS:
                begun = thread_time()
                getattr(self, kind)(BATCH, some)
                spent[kind].append((thread_time() - begun) / len(some) * 1e6)
            self.step = self.act
            self.let_go()
            for at in range(0, len(some), 256):
                self.command([c.Evict(spec.group) for spec in some[at : at + 256]])
        return {kind: round(min(found), 1) for kind, found in spent.items()}

    def turn_over(self, policy: str) -> None:
        """Shrink the node until it is nearly full, then put groups that force evictions."""
        state = self.directory.state
        # Leave headroom above the high watermark, because these puts do not wait for space.
        high = min(self.directory.config.high, 1000 - 2000 * BATCH // len(state.groups))
        self.directory.config = evolve(
            self.directory.config, eviction=policy, high=high, low=high - 5
        )
        ranking.rebuild_ranks(state, self.directory.config)
        state.nodes[NODE].capacity = state.used[NODE] * 1000 // high + BATCH
        before = state.counters.get("evictions", 0)
        self.put_more(self.churn)
        assert state.counters["evictions"] > before

    def session_ends(self) -> None:
        """Pin all groups in a new session, then close it. Only the close is timed."""
        self.step(c.OpenSession(CLIENT, "all", lease_ms=600_000), 0)
        mine = self.session, self.sequence
        self.session, self.sequence = SessionId(self.directory.state.tokens[CLIENT]["all"]), 0
        groups = list(self.directory.state.groups)
        for at in range(0, len(groups), 256):
            self.command([c.Pin(group) for group in groups[at : at + 256]])
        self.longest = 0.0
        self.step(c.CloseSession(CLIENT, "end", self.session), 0)
        assert not self.directory.state.holds
        self.session, self.sequence = mine

    def beat(self, last: bool = False) -> None:
        self.step(
            Heartbeat(
                NODE, self.incarnation, 1, self.directory.state.numbers.get(NODE, 0), (), last=last
            ),
            0,
        )

    def node_goes(self) -> None:
        self.beat(last=True)

    def node_comes(self) -> None:
        """Register the node again and send its inventory."""
        state = self.directory.state
        self.step(Register(NODE, "boot", Peer("node/n1"), state.nodes[NODE].capacity), 0)
        self.incarnation = state.nodes[NODE].incarnation
        self.node_tells()

    def node_tells(self) -> None:
        copies, number = (
            list(self.directory.state.copies_at[NODE]),
            self.directory.state.numbers.get(NODE, 0),
        )
        entries = [InventoryEntry(copy, Condition.VERIFIED, HASH, Tier.DRAM, 1) for copy in copies]
        parts = [tuple(entries[at : at + PART]) for at in range(0, len(entries), PART)]
        for part, some in enumerate(parts):
            self.step(
                Inventory(NODE, self.incarnation, 1, number, self.now, part, len(parts), some), 0
            )

    def restart_s(self, folder: str) -> float:
        state = self.directory.state
        records = [
            (effects.GROUPS, group, GroupRecord(record, state.copies[group]))
            for group, record in state.groups.items()
        ]
        with self.store(folder) as store:
            store.fence(1)
            store.commit([(effects.META, effects.META, state.meta)])
            for at in range(0, len(records), PART):
                store.commit(records[at : at + PART])
        begun = thread_time()
        with self.store(folder) as store:
            Directory(self.directory.config, Directory.load(store.load())).start(0, store.term)
            return thread_time() - begun

    def store(self, folder: str) -> LmdbStore:
        return LmdbStore(
            folder, RECORD_TYPES, owner="directory/0", shard=0, check=False, versions=FORMAT
        )


def resident() -> int:
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGESIZE")


def measure(groups: int, churn: int, folder: str) -> dict[str, float]:
    """Return all measurements of a directory with `groups` groups and its store in `folder`."""
    gc.disable()
    before = resident()
    bench = Growing(groups, churn)
    found: dict[str, float] = {"bytes per group": round((resident() - before) / groups)}
    found["restart, s"] = round(bench.restart_s(folder), 2)
    found |= {f"{kind}, us": figure for kind, figure in bench.steps_us().items()}
    some = next(iter(bench.directory.state.groups))
    bench.command([c.Pin(some)])
    questions = {
        "refused evict": lambda: bench.command([c.Evict(some)]),
        "explain": lambda: bench.step(c.Explain(CLIENT, "", bench.session, c.Pin(some))),
        "describe": lambda: bench.step(c.Describe(CLIENT, "", some)),
        "status": lambda: bench.step(c.Status(CLIENT, "")),
        "list": lambda: bench.step(c.ListGroups(CLIENT, "", some)),
        "list by node": lambda: bench.step(c.ListGroups(CLIENT, "", some, node=NODE)),
        "list without a match": lambda: bench.step(c.ListGroups(CLIENT, "", some, tenant="nobody")),
    }
    found |= {
        f"query: {name}, ms": min(bench.longest_ms(ask) for _ in range(3))
        for name, ask in questions.items()
    }
    bench.let_go()
    found |= {
        f"full: {policy}, ms": bench.longest_ms(lambda policy=policy: bench.turn_over(policy))
        for policy in POLICIES
    }
    ends = {
        "inventory": bench.node_tells,
        "session end": bench.session_ends,
        "node lease expiry": bench.node_goes,
        "node return": bench.node_comes,
    }
    return found | {f"event: {name}, ms": bench.longest_ms(run) for name, run in ends.items()}


def run(size: Size) -> Found:
    measured = []
    for groups in (FEW, size.groups):
        say(f"  {groups:,} groups")
        # Use a new process, so that one size leaves nothing in the memory of the next.
        with (
            TemporaryDirectory(prefix="pinfold-bench-") as folder,
            get_context("spawn").Pool(1) as pool,
        ):
            measured.append(pool.apply(measure, (groups, size.churn, folder)))
    few, many = measured
    rows = [(name, few[name], figure) for name, figure in many.items()]
    head = ("", f"{FEW:,} groups", f"{size.groups:,}")
    table = Table("Directory CPU time by size (ms: the longest step)", head, rows)
    return Found("One directory in one process, one node, one-block groups.", tables=[table])
