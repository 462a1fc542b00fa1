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
from collections.abc import Iterable
from itertools import compress, islice
from typing import Any, Final

from pinfold.core.answers import Described, Referred
from pinfold.core.client.calls import Do, GetGroup, PutDone
from pinfold.core.commands import Ref, ReleaseRequest, Unref
from pinfold.core.ids import GroupId, HoldId, NodeName, State
from pinfold.system.clock import monotonic
from pinfold.workloads.calls import Caller, CallResult
from pinfold.workloads.client import (
    CHAIN_CHUNKS,
    READ_MS,
    ReplayingClient,
    WorkerOptions,
    split_batches,
)
from pinfold.workloads.traces import generator
from pinfold.workloads.workers import read_parent_messages, send_to_parent

PUTS_PER_REQUEST: Final = 16
"""How many groups the checker puts and reads for each request that the workload's clients finish.

At this rate, the caches fill within minutes.
"""
CALLS_IN_FLIGHT_MAX: Final = 256
"""The limit on concurrent calls, and on the puts in one `put_and_hold_new_groups`.

It is high so that the directory can apply many calls in one commit.
"""
HELD_GROUPS_MAX: Final = 3_000
"""The most groups that have a ref at one time. At the limit, each new ref replaces the oldest."""
UNREADABLE_LIMIT_S: Final = 60.0
"""How long an existing group may stay unreadable before that is reported as a problem.

It is longer than any fault of the soak test.
"""
NEW_GROUPS_REQUEST: Final = "new"
"""The request ID of the pins that protect new groups until they have a ref."""


class HoldChecker(ReplayingClient):
    """A client that holds refs on groups and rereads them to detect data loss.

    - `refs`: each group's ref, oldest first; None while the group has only the pin from its put.
    - `read_order`: the same groups, least recently read first.
    - `unreadable_since`: the groups whose last read failed, and since when. They are retried in
      every round.
    """

    def __init__(self, options: WorkerOptions, caller: Caller) -> None:
        super().__init__(options, (), caller)
        self.template = generator.GroupTemplate("kept", block_bytes=options.block_bytes)
        self.refs: dict[GroupId, HoldId | None] = {}
        self.read_order: dict[GroupId, None] = {}
        self.unreadable_since: dict[GroupId, float] = {}
        self.lost: list[str] = []

    def put_and_hold_new_groups(self, count: int) -> int:
        """Put `count` new groups, reread some older ones, and return the acknowledged put count."""
        puts = [
            put
            for chain in split_batches(range(count), CHAIN_CHUNKS)
            for put in self._make_puts_of_new_chain(
                len(chain), request=NEW_GROUPS_REQUEST, keep_pin=True
            )
        ]
        outcomes = self._call_all_and_record("put", puts)
        acknowledged = [
            outcome.value.group for outcome in outcomes if isinstance(outcome.value, PutDone)
        ]
        self.refs |= dict.fromkeys(acknowledged)
        self.read_order |= dict.fromkeys(acknowledged)
        self._replace_pins_with_refs()
        self.find_intact_groups(
            dict.fromkeys(
                [
                    *islice(self.unreadable_since, CALLS_IN_FLIGHT_MAX),
                    *islice(self.read_order, count),
                ]
            )
        )
        self._release_groups(
            self.find_intact_groups(islice(self.refs, max(0, len(self.refs) - HELD_GROUPS_MAX)))
        )
        return len(acknowledged)

    def find_intact_groups(self, groups: Iterable[GroupId]) -> list[GroupId]:
        """Read the groups and return those that are intact.

        The others are either lost or temporarily unreadable because of a fault.
        """
        requested = list(groups)
        now = monotonic()
        unreadable = [
            group
            for batch in split_batches(requested, CALLS_IN_FLIGHT_MAX)
            for group in self._find_unreadable_groups(batch)
        ]
        lost = list(compress(unreadable, map(_is_group_gone, self._describe_groups(unreadable))))
        self.lost += [group.hex() for group in lost]
        self._release_groups(lost)
        for group in [group for group in requested if group in self.refs]:
            self.read_order[group] = self.read_order.pop(group)
            since = self.unreadable_since.pop(group, now)
            if group in unreadable:
                self.unreadable_since[group] = since
            if now - since > UNREADABLE_LIMIT_S and group in unreadable:
                self.problems.append(
                    f"LIVE-1: {group.hex()} exists but has been unreadable for "
                    f"{UNREADABLE_LIMIT_S:.0f} s"
                )
                self._release_groups([group])
        return [
            group
            for group in requested
            if group in self.refs and group not in self.unreadable_since
        ]

    def _replace_pins_with_refs(self) -> None:
        """Take a ref on each new group, then release the pins from its put, so that the group can
        be moved.
        """
        new = [group for group, hold in self.refs.items() if hold is None]
        for outcome in self._call_all_and_record("ref", [Do(Ref(group)) for group in new]):
            if isinstance(outcome.value, Referred):
                self.refs[outcome.value.group] = outcome.value.hold
        if new and None not in self.refs.values():
            self._call_and_record("unpin", Do(ReleaseRequest(NEW_GROUPS_REQUEST)))

    def _find_unreadable_groups(self, groups: list[GroupId]) -> list[GroupId]:
        ops = [GetGroup(group, near=NodeName(self.options.near)) for group in groups]
        outcomes = self._call_all_and_record("get", ops, READ_MS)
        blocks = self.options.group_blocks
        return [
            group
            for group, outcome in zip(groups, outcomes, strict=True)
            if not self._verify_read(group, blocks, outcome)
        ]

    def _release_groups(self, groups: list[GroupId]) -> None:
        holds = [self.refs.pop(group) for group in groups]
        for group in groups:
            del self.read_order[group]
            self.unreadable_since.pop(group, None)
        self._call_all_and_record("unref", [Do(Unref(hold)) for hold in holds if hold is not None])

    def take_statistics(self) -> dict[str, Any]:
        report = {"lost": self.lost} | super().take_statistics()
        self.lost = []
        return report


def _is_group_gone(describe_result: CallResult) -> bool:
    if isinstance(describe_result.value, Described):
        return describe_result.value.state in (State.EVICTING, State.EVICTED)
    return describe_result.reason == "UnknownGroup"


def main() -> int:
    """Put and read groups on request until stdin closes, then verify all held groups."""
    messages = read_parent_messages()
    options = WorkerOptions(**next(messages))
    with options.make_caller() as caller:
        checker = HoldChecker(options, caller)
        send_to_parent({"ready": options.name})
        for message in messages:
            send_to_parent(
                {
                    "kept": checker.put_and_hold_new_groups(
                        min(PUTS_PER_REQUEST * message["keep"], CALLS_IN_FLIGHT_MAX)
                    )
                }
                | checker.take_statistics()
            )
        checker.find_intact_groups(checker.refs)
        while checker.unreadable_since:
            checker.find_intact_groups(checker.unreadable_since)
        send_to_parent({"kept": 0} | checker.take_statistics())
    return 0


if __name__ == "__main__":
    sys.exit(main())
