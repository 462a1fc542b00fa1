"""The keeper of a soak, as a process: it puts groups, holds each with a REF, and reads them again
and again.

    stdin    {"endpoint": ..., ...}      once, a `ClientJob`; then  {"keep": 4}
    stdout   {"ready": "keeper"}    {"kept": 4, "lost": ["5f..."], "tally": {...}, "problems":
             [...]}

Nobody may evict a group that has a REF. So one that is gone has lost its bytes, and whether it may
have is for the runner to say (`soak`). Each group is read a last time before it is let go, and all
at the end; then they may be evicted for room.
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
"""Groups that are put, and read, for each request that the clients have done: the default caches
are full in minutes.
"""
AT_ONCE: Final = 256
"""Calls that are on their way together, so that many share a commit; no more groups are put in one
turn.
"""
KEPT_MAX: Final = 3_000
"""Groups that are held at a time; the oldest is let go for a new one."""
PATIENCE_S: Final = 60.0
"""How long a group that is not gone may be unreadable: longer than any fault of a soak lasts."""
NEW: Final = "new"
"""The request whose pins keep groups until they have their REF."""


class Keeper(ReplayingClient):
    """See the module.

    `kept`: group -> its REF, None while it has only the pin of its put; the oldest first. `unread`:
    the same groups, the one that was read the longest ago first. `silent`: those that could not be
    read the last time, and since when; they are tried again each time.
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
        """Put so many new groups. Gives how many of these puts were acknowledged."""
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
        """Read these groups; gives those that are as they were put.

        Others are gone, or a fault is in the way and may be for a while.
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
        """A REF for each new group.

        Only then its pin may go, and with it the last reason to stay where it is.
        """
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
    """Put and read when told to, until the lines end."""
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
