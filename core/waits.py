"""What an `Await` waits for, and how it ends. Messages carry the values, as plain strings."""

from __future__ import annotations

from enum import StrEnum


class WaitCondition(StrEnum):
    """The values of `Await.want`."""

    READABLE = "readable"
    """The group can be read, or `Await.copy` if that is given."""
    SETTLED = "settled"
    """The migration `Await.copy` has ended."""
    GONE = "gone"
    """The group's record is deleted."""
    DRAINED = "drained"
    """The node `Await.node` is empty."""
    PURGED = "purged"
    """The purge that `Await.node` names has deleted all its data."""
    LOADED = "loaded"
    """A node has loaded the group from its shared store. The wait itself queues that load."""

    @property
    def is_about_group(self) -> bool:
        """False if `Await.node` names the subject, and `Await.group` is not used."""
        return self not in (WaitCondition.DRAINED, WaitCondition.PURGED)


class WaitOutcome(StrEnum):
    """The values of `Awaited.outcome`: the condition that was met, or why it was not."""

    READABLE = "readable"
    SETTLED = "settled"
    GONE = "gone"
    """Also ends any other wait for a group, once the group or the awaited copy is gone."""
    DRAINED = "drained"
    PURGED = "purged"
    LOADED = "loaded"
    FAILED = "failed"
    """The load did not happen, or the reader could not use it."""
    RELAYED = "relayed"
    """Instead of a load, `Awaited.relay` serves the reads."""
    TIMEOUT = "timeout"
    UNFINISHED = "unfinished"
    """A drain has ended early. This is never sent: the waiter gets a refusal."""
