"""One step of the directory in progress: the state, the clock, and what will become the `Ready`."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Final

from attrs import define, field

from pinfold.core import orders
from pinfold.core.answers import Route
from pinfold.core.directory.state import DirectoryConfig, DirectoryState, Group
from pinfold.core.effects import Reply, Send, Write
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, NodeName

SOME: Final = 100
OF_OTHERS: Final = "groups_of_others"
"""Counts how often callers have named groups of other tenants."""


@define
class Turn:
    """One step in progress. `now` is directory time (ms); the lists become the `Ready`."""

    state: DirectoryState
    config: DirectoryConfig
    now: int
    persist: list[Write] = field(factory=list, init=False)
    send: list[Send] = field(factory=list, init=False)
    reply: list[Reply] = field(factory=list, init=False)
    touched: dict[GroupId, None] = field(factory=dict, init=False)
    """Groups whose record changed: their local invariants are checked, and their waiters answered,
    at the end of the step.
    """
    emptied: list[NodeName] = field(factory=list, init=False)
    """Places that have no copies any more."""
    revision: int = 0
    tenant: str = ""
    """The only one whose groups the caller may know of; "": it may know of all."""

    def group(self, group_id: GroupId) -> Group | None:
        """The group, as the caller may know of it: another tenant's is not there."""
        group = self.state.groups.get(group_id)
        if group is None or not self.tenant or self.tenant == group.spec.key.tenant:
            return group
        self.count(OF_OTHERS)
        return None

    def routes(self, groups: tuple[GroupId, ...]) -> Iterator[Route | None]:
        """Of each of these groups the route, if it is at rest and one that the caller may know
        of.
        """
        found = map(self.state.routes.get, groups)
        if not self.tenant:
            return found
        known = self.state.groups
        return (
            one if one is not None and known[one.group].spec.key.tenant == self.tenant else None
            for one in found
        )

    def next_revision(self, changes: int = 1) -> int:
        """The revision of a change that is being made now; of the last one, if there are more."""
        self.revision += changes
        return self.revision

    def wake(self, at: int) -> None:
        """A Tick is wanted at `at` (directory time) or earlier."""
        if at < self.state.alarm_at:
            self.state.alarm_at = at

    def count(self, name: str, by: int = 1) -> None:
        counters = self.state.counters
        counters[name] = counters.get(name, 0) + by

    def order(self, node: NodeName, body: orders.Instruction, copy: CopyId) -> int:
        """Send an order under the node's next number; 0 when the node is not alive (repair sends it
        later, rule 8).
        """
        state = self.state
        record = state.nodes.get(node)
        if record is None or not record.alive:
            return 0
        number = state.numbers.get(node, 0) + 1
        state.numbers[node] = number
        if copy is not NO_COPY:
            state.ordered[copy] = number
        meta = state.meta
        self.send.append(
            Send(
                record.address,
                orders.Order(meta.shard, meta.term, record.incarnation, number, body),
            )
        )
        return number

    def holds_on(self, place: CopyId | GroupId) -> tuple[HoldId, ...]:
        """The live holds on a copy (PIN) or group (REF), in order."""
        if place not in self.state.holders:
            return ()
        found = (
            hold for record in self.state.holders[place] for hold in self._parts_on(record, place)
        )
        return tuple(sorted(found))

    def some_hold_on(self, place: CopyId | GroupId) -> HoldId:
        """One of them, to be named: the first, if they are not too many to look at."""
        return min(self._parts_on(min(islice(self.state.holders[place], SOME)), place))

    def _parts_on(self, record: HoldId, place: CopyId | GroupId) -> list[HoldId]:
        if record.ordinal >= 0:
            return [record]
        run = self.state.holds[record].run
        return [
            HoldId(record.session, record.sequence, ~record.ordinal + at)
            for at, copy in enumerate(run)
            if copy == place
        ]
