"""The soak test's data-loss check: a process that puts groups, holds refs and rereads them.

    stdin    {"endpoint": ..., ...}     once, a `WorkerOptions`; then {"keep": 4}
    stdout   {"ready": "keeper"}
             {"kept": 4, "lost": ["5f..."], "tally": {...}, "problems": [...]}

A group with a ref must never be evicted, so a missing group means data loss. The runner in `soak`
decides whether the loss was allowed. Each group is read once more before its release makes it
evictable, and all groups are read at the end.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterable
from itertools import islice
from typing import Any, Final

from pinfold.core.answers import Described, Referred
from pinfold.core.client.calls import Ask, Do, GetGroup, PutDone
from pinfold.core.commands import Describe, Ref, ReleaseRequest, Unref
from pinfold.core.ids import GroupId, HoldId, NodeName, Peer, State
from pinfold.workloads import generator
from pinfold.workloads.calls import Caller, Outcome
from pinfold.workloads.client import CALL_MS, READ_MS, ClientJob, ReplayingClient, batches
from pinfold.workloads.trace import TraceRequest
from pinfold.workloads.workers import lines, say

PUTS: Final = 16
"""Groups to put and read per finished client request, which fills the default caches in minutes."""
AT_ONCE: Final = 256
"""The most calls in flight, so that many share a commit. Also the most puts per round."""
KEPT_MAX: Final = 3_000
"""The most groups held at a time. The oldest is released for each new one."""
PATIENCE_S: Final = 60.0
"""How long an existing group may stay unreadable, which exceeds every soak fault's duration."""
NEW: Final = "new"
"""The request ID of the pins that protect new groups until they have a ref."""


class Keeper(ReplayingClient):
    """A client that holds refs on groups and rereads them to detect data loss.

    - `refs`: each group's ref, oldest first; None while the group has only the pin from its put.
    - `read_order`: the same groups, least recently read first.
    - `unreadable_since`: the groups whose last read failed, and since when. They are retried in
      every round.
    """

    def __init__(self, job: ClientJob, caller: Caller) -> None:
        super().__init__(job, (), caller)
        self.family = generator.Family("kept", block_bytes=job.block_bytes)
        self.kept: dict[GroupId, HoldId | None] = {}
        self.unread: dict[GroupId, None] = {}
        self.silent: dict[GroupId, float] = {}
        self.lost: list[str] = []
        self._blocks = 0

    def keep(self, count: int) -> int:
        """Put `count` new groups, reread some older ones, and return the acknowledged put count."""
        puts = [
            generator.puts([self._fresh()], request=NEW, keep_pin=True)[0] for _ in range(count)
        ]
        outcomes = self._many("put", puts, CALL_MS)
        acknowledged = [
            outcome.value.group for outcome in outcomes if isinstance(outcome.value, PutDone)
        ]
        self.kept |= dict.fromkeys(acknowledged)
        self.unread |= dict.fromkeys(acknowledged)
        self._refer()
        self.check(dict.fromkeys([*islice(self.silent, AT_ONCE), *islice(self.unread, count)]))
        self._let_go(self.check(islice(self.kept, max(0, len(self.kept) - KEPT_MAX))))
        return len(acknowledged)

    def check(self, groups: Iterable[GroupId]) -> list[GroupId]:
        """Read the groups and return those that are intact.

        The others are either lost or temporarily unreadable because of a fault.
        """
        asked, now = list(groups), time.monotonic()
        silent = [group for batch in batches(asked, AT_ONCE) for group in self._unread(batch)]
        gone = self._gone(silent)
        self.lost += [group.hex() for group in gone]
        self._let_go(gone)
        for group in [group for group in asked if group in self.kept]:
            self.unread[group] = self.unread.pop(group)
            since = self.silent.pop(group, now)
            if group in silent:
                self.silent[group] = since
            if now - since > PATIENCE_S and group in silent:
                self.problems.append(
                    f"LIVE-1: {group.hex()} exists but has been unreadable for {PATIENCE_S:.0f} s"
                )
                self._let_go([group])
        return [group for group in asked if group in self.kept and group not in self.silent]

    def _fresh(self) -> generator.Member:
        first, self._blocks = self._blocks, self._blocks + self.job.group_blocks
        [member] = generator.members(
            TraceRequest(0, 0, 0, tuple(range(first, self._blocks))),
            self.job.group_blocks,
            self.family,
        )
        return member

    def _refer(self) -> None:
        """Take a ref on each new group, then release the pins, which allows the groups to move."""
        new = [group for group, hold in self.kept.items() if hold is None]
        for outcome in self._many("ref", [Do(Ref(group)) for group in new], CALL_MS):
            if isinstance(outcome.value, Referred):
                self.kept[outcome.value.group] = outcome.value.hold
        if new and None not in self.kept.values():
            self._one("unpin", Do(ReleaseRequest(NEW)), CALL_MS)

    def _unread(self, asked: list[GroupId]) -> list[GroupId]:
        ops = [GetGroup(group, near=NodeName(self.job.near)) for group in asked]
        outcomes = self._many("get", ops, READ_MS)
        blocks = self.job.group_blocks
        return [
            group
            for group, outcome in zip(asked, outcomes, strict=True)
            if not self._verify(group, blocks, outcome)
        ]

    def _gone(self, groups: list[GroupId]) -> list[GroupId]:
        outcomes = self._many(
            "describe", [Ask(Describe(Peer(""), "", group)) for group in groups], CALL_MS
        )
        return [group for group, outcome in zip(groups, outcomes, strict=True) if _is_over(outcome)]

    def _let_go(self, groups: list[GroupId]) -> None:
        holds = [self.kept.pop(group) for group in groups]
        for group in groups:
            del self.unread[group]
            self.silent.pop(group, None)
        self._many("unref", [Do(Unref(hold)) for hold in holds if hold is not None], CALL_MS)

    def account(self) -> dict[str, Any]:
        told = {"lost": self.lost} | super().account()
        self.lost = []
        return told


def _is_over(described: Outcome) -> bool:
    if isinstance(described.value, Described):
        return described.value.state in (State.EVICTING, State.EVICTED)
    return described.reason == "UnknownGroup"


def main() -> int:
    """Put and read groups on request until stdin closes, then verify all held groups."""
    said = lines()
    job = ClientJob(**next(said))
    with job.caller() as caller:
        keeper = Keeper(job, caller)
        say({"ready": job.name})
        for line in said:
            say({"kept": keeper.keep(min(PUTS * line["keep"], AT_ONCE))} | keeper.account())
        keeper.check(keeper.kept)
        while keeper.silent:
            keeper.check(keeper.silent)
        say({"kept": 0} | keeper.account())
    return 0


if __name__ == "__main__":
    sys.exit(main())
