"""Recovers the copies on a node's disk at its start, and checks who owns its folders."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping

from pinfold.backends.tier import Damage, FolderTier, Found, TierError, TierFull, TierIo
from pinfold.core import events, orders
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, NodeName, Tier
from pinfold.core.node import Node
from pinfold.loops.logs import Log
from pinfold.loops.node.disk_size import check_default_disk_size
from pinfold.system.progress import report_progress

Step = Callable[[events.InstanceFound | events.InstanceUnread], None]


class DiskRecovery:
    """Deletes nothing before the directory has shown that the disk belongs to its cluster.

    `NodeLoop` describes the arguments. Each method takes the loop's log, which changes with the
    node's incarnation.
    """

    def __init__(
        self,
        machine: Node,
        folders: Mapping[NodeName, FolderTier],
        found: deque[Found | Damage],
        retry_unreadable: Callable[[list[CopyId]], None],
    ) -> None:
        self._machine = machine
        self._name = machine.config.name
        self._folders = folders
        self._found = found
        self._retry_unreadable = retry_unreadable
        self._damaged: tuple[Damage, ...] = ()

    def recover_disk(self, step: Step, log: Log, *, may_shrink: bool) -> None:
        """Report the copies on disk to the state machine.

        Only file headers are read, or after a clean stop their index. Reading all the data would
        take so long that the directory would stop waiting for the node to return.
        """
        if self._name not in self._folders:
            return
        report = self._folders[self._name].scan(verify_bytes=False)
        for found in report.found:
            report_progress()
            step(found.event(Tier.SSD, compared=False))
        for damage in report.unread:
            log.warning(
                "copy temporarily unreadable",
                copy=damage.copy,
                device=Tier.SSD.name,
                reason=damage.sentence,
            )
            step(events.InstanceUnread(damage.copy, Tier.SSD))
        if not may_shrink:
            check_default_disk_size(self._machine.state)
        self._damaged = report.damaged
        if report.unread:
            self._retry_unreadable([damage.copy for damage in report.unread])
        for damage in report.refused:
            log.warning(
                "unreadable copy kept",
                copy=damage.copy,
                device=Tier.SSD.name,
                reason=damage.sentence,
            )
        if report.foreign:
            log.warning(
                "unrecognized files ignored",
                device=Tier.SSD.name,
                count=len(report.foreign),
                first=report.foreign[0],
            )
        log.info(
            "recovered",
            device=Tier.SSD.name,
            copies=len(report.found),
            damaged=len(report.damaged),
            unread=len(report.unread),
            unpublished=len(report.removed),
        )

    def report_retried_copies(self, step: Step, log: Log) -> None:
        """Report what became of the copies that could not be read at startup."""
        while self._found:
            if isinstance(result := self._found[0], Found):
                step(result.event(Tier.SSD, compared=False))
            elif self._machine.state.link.registered:
                _log_release(log, result)
                step(events.InstanceUnread(result.copy, Tier.SSD, is_lost=True))
            else:
                return  # the disk may belong to another cluster
            self._found.popleft()

    def release_damaged_copies(self, log: Log) -> None:
        """Free the corrupt copies found at startup, which the directory treats as missing."""
        for damage in self._damaged:
            _log_release(log, damage)
            try:
                self._folders[self._name].release(Instance(damage.copy, Tier.SSD))
            except TierError as error:
                log.warning(
                    "damaged copy not released",
                    copy=damage.copy,
                    device=Tier.SSD.name,
                    reason=str(error),
                )
        self._damaged = ()

    def claim_folders(self, message: orders.OtherCluster, log: Log, *, is_ephemeral: bool) -> None:
        """Check the marks of the node's folders against the cluster that it is about to join.

        Raise TierError if a folder belongs to another cluster, or if the node's disk is
        unavailable. An unavailable shared store does not stop the node: operations on it fail until
        it returns.
        """
        for name, folder in self._folders.items():
            marked = name in message.marked and not (name == message.node and is_ephemeral)
            try:
                folder.claim(f"{message.cluster} {name}", marked=marked, used=name in message.used)
            except (TierIo, TierFull) as error:
                if name == message.node:
                    raise
                log.warning("shared store unavailable", store=name, reason=str(error))


def _log_release(log: Log, damage: Damage) -> None:
    log.warning(
        "damaged copy released", copy=damage.copy, device=Tier.SSD.name, reason=damage.sentence
    )
