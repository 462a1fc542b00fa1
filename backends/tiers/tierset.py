"""The implementation of each kind of transfer on a node's tiers.

`executor.py` decides when a transfer runs, and in which thread.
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
"""The maximum bytes that a clone buffers at a time, unless a single block is larger."""


class TierSet:
    """A node's tiers and reachable shared stores, with the code that runs transfers on them."""

    def __init__(self, tiers: Mapping[Tier, ByteTier], stores: Mapping[NodeName, ByteTier]) -> None:
        self.tiers = dict(tiers)
        self.stores = dict(stores)

    def tier_of(self, instance: Instance) -> ByteTier:
        """Return the tier or shared store of `instance`, or raise TierRefused if it is absent."""
        found = self.stores.get(instance.place) if instance.place else self.tiers.get(instance.tier)
        if found is None:
            raise TierRefused(f"this node has no {instance.place or instance.tier.name}")
        return found

    def touched(self, work: Transfer) -> list[ByteTier]:
        """Return the tiers and shared stores of this node that `transfer` uses."""
        if isinstance(work, ListStore):
            return [self.stores[work.store]] if work.store in self.stores else []
        instances = (
            [work.source, work.target] if isinstance(work, CloneInstance) else [work.instance]
        )
        found = [self.stores.get(i.place) if i.place else self.tiers.get(i.tier) for i in instances]
        return [tier for tier in found if tier is not None]

    def run(self, work: Transfer) -> Completion:
        """Run `transfer` and return its completion.

        A tier error becomes `WorkFailed`. Only bugs raise.
        """
        try:
            return self._do(work)
        except TierError as error:
            return WorkFailed(work.job, subject(work), error.reason, str(error))

    def run_together(self, works: Sequence[Transfer]) -> list[Completion]:
        """Run several transfers and return their completions.

        If there is more than one, all must modify the SSD tier, which then syncs at most once.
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
            # The tier should have raised on a mismatch. Check again before reporting success
            # (COPY-1).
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
        """Copy the source instance to the target in pieces, then verify the target.

        CORRUPT and LOST always refer to the source. A failure of the target is FAILED or NO_SPACE.
        A target that this clone started to write is released on failure.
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
                    # If the first piece is refused, the target may already be sealed, and this
                    # clone must not release it.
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
    """Return inventory entries for the objects in `sought`, based on their headers.

    Their blocks are verified later, when they are read.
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
    """Convert a target's corruption or loss into a generic failure, so the source is not blamed."""
    if isinstance(error, TierCorrupt | TierLost):
        return TierError(f"at the target: {error}", definite=error.definite)
    return error


def subject(work: Transfer) -> CopyId:
    """Return the copy that the transfer's completion names. For a clone, that is the target."""
    if isinstance(work, ListStore):
        return NO_COPY
    return work.target.copy if isinstance(work, CloneInstance) else work.instance.copy


def copies_of(work: Transfer) -> set[CopyId]:
    """Return the copies that `transfer` accesses. Transfers of one copy run in submission order."""
    if isinstance(work, ListStore):
        return set()
    if isinstance(work, CloneInstance):
        return {work.source.copy, work.target.copy}
    return {work.instance.copy}
