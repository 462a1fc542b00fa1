"""How each kind of storage I/O is done on the tiers of a node.

`bytework.py` decides when, and in which thread.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from typing import Any, Final

from pinfold.backends.tier import ByteTier, TierCorrupt, TierError, TierLost, TierRefused, runs
from pinfold.backends.tiers.fence import FencedStore
from pinfold.backends.tiers.shared import SharedStore, header_of
from pinfold.backends.tiers.volatile import VolatileTier
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.events import (
    BlocksLoaded,
    BlocksStored,
    Completion,
    InstanceCloned,
    InstanceReleased,
    InstanceVerified,
    StoreListed,
    WorkFailed,
)
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Tier, manifest_hash
from pinfold.core.reports import Condition, InventoryEntry

CLONE_BYTES_MAX: Final = 8 << 20
"""A clone goes through memory in pieces of at most this size (or one block)."""


class TierSet:
    """The tiers of a node and the stores that it can reach, and how each kind of work is done on
    them.
    """

    def __init__(self, tiers: Mapping[Tier, ByteTier], stores: Mapping[NodeName, ByteTier]) -> None:
        self.tiers = dict(tiers)
        self.stores = dict(stores)

    def tier_of(self, instance: Instance) -> ByteTier:
        """Raises TierRefused if this node has no such tier or store."""
        found = self.stores.get(instance.place) if instance.place else self.tiers.get(instance.tier)
        if found is None:
            raise TierRefused(f"this node has no {instance.place or instance.tier.name}")
        return found

    def touched(self, work: Transfer) -> list[ByteTier]:
        """The tiers that `work` uses and this node has."""
        if isinstance(work, ListStore):
            return [self.stores[work.store]] if work.store in self.stores else []
        instances = (
            [work.source, work.target] if isinstance(work, CloneInstance) else [work.instance]
        )
        found = [self.stores.get(i.place) if i.place else self.tiers.get(i.tier) for i in instances]
        return [tier for tier in found if tier is not None]

    def run(self, work: Transfer) -> Completion:
        """Do `work` and say how it ended. Only bugs are raised."""
        try:
            return self._do(work)
        except TierError as error:
            return WorkFailed(work.job, subject(work), error.reason, str(error))

    def run_together(self, works: Sequence[Transfer]) -> list[Completion]:
        """As `run` for each.

        Several must all change the SSD tier, which then syncs at most once for them.
        """
        ssd: Any = self.tiers.get(Tier.SSD)
        try:
            with ssd.together() if len(works) > 1 else nullcontext():
                return [self.run(work) for work in works]
        except TierError as error:
            return [
                WorkFailed(work.job, subject(work), _of_target(error).reason, str(error))
                for work in works
            ]

    def _do(self, work: Transfer) -> Completion:
        if isinstance(work, StoreBlocks):
            tier = self.tier_of(work.instance)
            tier.write(work.instance, work.spec, work.blocks, work.checksums, work.data)
            return BlocksStored(work.job, work.instance.copy)
        if isinstance(work, LoadBlocks):
            checksums, data = self.tier_of(work.instance).load(
                work.instance, work.spec, work.blocks
            )
            return BlocksLoaded(work.job, work.instance.copy, checksums, data)
        if isinstance(work, VerifyInstance):
            found = self.tier_of(work.instance).verify(work.instance, work.spec, work.manifest)
            # The tier should have said so; look twice before anyone is told (COPY-1).
            if found != work.manifest:
                raise TierCorrupt(f"{work.instance.copy} does not match its manifest")
            return InstanceVerified(work.job, work.instance.copy, found)
        if isinstance(work, CloneInstance):
            return self._clone(work)
        if isinstance(work, ReleaseInstance):
            tier = self.tier_of(work.instance)
            if work.term and isinstance(tier, FencedStore):
                tier.release_in(work.term, work.instance)
            else:
                tier.release(work.instance)
            return InstanceReleased(work.job, work.instance.copy)
        store = self.stores.get(work.store)
        if store is None:
            raise TierRefused(f"this node has no store {work.store}")
        if work.fence is not None and isinstance(store, FencedStore):
            store.fence(*work.fence)
        if not (work.page and isinstance(store, SharedStore)):
            return StoreListed(
                work.job, work.store, store.copies(work.sought), _whole(store, work.sought)
            )
        if work.fence is None:
            store.scrub()
        page, more, objects = store.page(work.page, work.sought)
        return StoreListed(work.job, work.store, objects, _whole(store, work.sought), page, more)

    def _clone(self, work: CloneInstance) -> InstanceCloned:
        """Source to target in pieces, then verify the target.

        CORRUPT and LOST speak of the source alone: a target that does not turn out well is FAILED
        or NO_SPACE, and is released here if this clone began it.
        """
        source, target, spec = self.tier_of(work.source), self.tier_of(work.target), work.spec
        load = source.peek if isinstance(source, VolatileTier) else source.load
        piece = source.run_bytes if isinstance(source, SharedStore) else CLONE_BYTES_MAX
        begun = False
        checksums: list[int] = []
        try:
            for run in runs(spec.sizes, range(len(spec.sizes)), piece) if spec.sizes else [[]]:
                sums, data = load(work.source, spec, run)
                checksums += sums
                try:
                    target.write(work.target, spec, run, sums, data)
                except TierError as error:
                    # A refusal of the first piece may be about a target that was sealed before: not
                    # ours to release.
                    begun = begun or not isinstance(error, TierRefused)
                    raise _of_target(error) from error
                begun = True
            if manifest_hash(spec.checksum, spec.sizes, tuple(checksums)) != work.manifest:
                raise TierCorrupt(
                    f"{work.source.copy} does not match the manifest of the requested clone"
                )
            try:
                found = target.verify(work.target, spec, work.manifest)
                if found != work.manifest:
                    raise TierCorrupt(f"{work.target.copy} does not match its manifest")
            except TierError as error:
                raise _of_target(error) from error
        except TierError as error:
            if begun:
                self._give_up(target, work.target, error)
            raise
        return InstanceCloned(
            work.job, work.target.copy, found, tuple(checksums) if work.source.place else ()
        )

    def _give_up(self, target: ByteTier, instance: Instance, cause: TierError) -> None:
        try:
            target.release(instance)
        except TierError as error:
            cause.args = (f"{cause}; releasing it also failed: {error}",)


def _whole(store: ByteTier, sought: Sequence[CopyId]) -> tuple[InventoryEntry, ...]:
    """What the objects of `sought` say of themselves. Their bytes are compared when they are
    read.
    """
    headers = (
        store.adoptable(sought)
        if isinstance(store, SharedStore)
        else [header_of(store, copy) for copy in sought]
    )
    return tuple(
        InventoryEntry(
            found.copy,
            Condition.VERIFIED,
            found.manifest,
            Tier.REMOTE_SSD,
            len(found.spec.sizes),
            found.spec,
        )
        for found in headers
        if found
    )


def _of_target(error: TierError) -> TierError:
    """The same failure, as the target's: its own corruption or loss must not be taken for the
    source's.
    """
    if isinstance(error, TierCorrupt | TierLost):
        return TierError(f"at the target: {error}", definite=error.definite)
    return error


def subject(work: Transfer) -> CopyId:
    """The copy that a completion names: a clone's is its target."""
    if isinstance(work, ListStore):
        return NO_COPY
    return work.target.copy if isinstance(work, CloneInstance) else work.instance.copy


def copies_of(work: Transfer) -> set[CopyId]:
    """The copies that `work` touches: work about one copy is done in the order of its
    submission.
    """
    if isinstance(work, ListStore):
        return set()
    if isinstance(work, CloneInstance):
        return {work.source.copy, work.target.copy}
    return {work.instance.copy}
