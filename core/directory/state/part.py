"""The base of the parts of the directory's state, and the events that reach all of them."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Self

from attrs import define, field

from pinfold.core.evolve import evolve
from pinfold.core.ids import GroupId, NodeName
from pinfold.core.state_fields import Kind, UpdatedInPlace


@define
class TickTimes:
    """The directory times (ms) from which a part chooses when it needs the next `Tick`."""

    now: int
    after_retry_delay: int
    next_repair_pass: int
    after_repair_interval: int


@define
class Part(UpdatedInPlace):
    """The background state of one concern, which a restart loses.

    Any module may read a part's fields, but only its owners change them. Other modules call a
    method that says what happened. `DirectoryState` calls the methods below on each part that
    overrides them, so they must not depend on another part.
    """

    def on_lease_ended(self, node: NodeName) -> None:
        """Drop what applies only while the node is alive."""

    def on_node_forgotten(self, node: NodeName) -> None:
        """Drop what remains of a node whose record was deleted."""

    def on_group_deleted(self, group: GroupId) -> None:
        """Drop what remains of a group whose record was deleted."""

    def on_repair_interval(self) -> None:
        """Allow the retries that wait for the next repair pass."""

    def list_due_times(self, times: TickTimes) -> Iterable[int]:
        """Return the times at which this part needs a `Tick`. Only the earliest counts."""
        return ()

    def copy_for_dry_run(self) -> Self:
        """Return a copy that shares only the tables that no refused command changes."""
        return evolve(self)


def part(kind: type[Part], *owners: str) -> Any:
    """Declare a part, and the modules of `core/directory` that may change its fields."""
    return field(factory=kind, metadata={"kind": Kind.SOFT, "part": kind, "owners": owners})
