"""The implementation of each kind of transfer on a node's tiers.

`executor.py` decides when a transfer runs, and in which thread.
"""

from __future__ import annotations

import errno
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext, suppress
from functools import partial
from time import sleep
from typing import Any, Final

from pinfold.backends.tier import (
    ByteTier,
    TierCorrupt,
    TierError,
    TierLost,
    TierRefused,
    split_into_adjacent_blocks,
)
from pinfold.backends.tiers.arrivals import ArrivingRun
from pinfold.backends.tiers.fence import FencedStore
from pinfold.backends.tiers.filetier import FileTier
from pinfold.backends.tiers.shared import SharedStore, Sweep, try_read_metadata
from pinfold.backends.tiers.ssd import SsdTier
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
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Reason, Tier, manifest_hash
from pinfold.core.reports import Condition, InventoryEntry
from pinfold.system.clock import monotonic

CLONE_BYTES_MAX: Final = 8 << 20
"""The maximum bytes that a clone buffers at a time, unless a single block is larger."""
YIELD_S: Final = 0.002
YIELD_S_MAX: Final = 1.0
"""How long a run's load from a shared store may pause in all, while clients read that store."""
_RESOURCE_ERRORS: Final = (errno.EMFILE, errno.ENFILE, errno.ENOMEM)


class ProbeWrite(VerifyInstance):
    """A test of whether the tier of `instance` accepts writes. It leaves nothing there.

    A tier without a `probe_write` method always passes.
    """

    __slots__ = ()


class TierSet:
    """A node's tiers and reachable shared stores, with the code that runs transfers on them."""

    def __init__(self, tiers: Mapping[Tier, ByteTier], stores: Mapping[NodeName, ByteTier]) -> None:
        self.tiers = dict(tiers)
        self.stores = dict(stores)
        self._promoted: dict[CopyId, Instance] = {}
        """The memory instances that were filled from the SSD tier, until they are released."""
        self._arriving: dict[CopyId, ArrivingRun] = {}
        """The shared clones, by the copy IDs of their sources and of their targets."""
        self.has_readers: Callable[[NodeName], bool] = lambda _store: False
        self.written_pieces = 0
        """Changes whenever a clone has written a piece to the SSD tier."""

    def try_share_clone(self, clone: CloneInstance) -> bool:
        """Let loads share a submitted clone's work, if it brings a run from a file into DRAM."""
        source = self._find_tier(clone.source)
        target: Any = self._find_tier(clone.target)
        is_from_file = clone.source.tier >= Tier.SSD
        if source is None or not (
            clone.spec.members and is_from_file and hasattr(target, "expose")
        ):
            return False
        run = ArrivingRun(clone, source, target)
        self._arriving[clone.source.copy] = self._arriving[clone.target.copy] = run
        return True

    def is_concurrent_load(self, load: LoadBlocks) -> bool:
        """Return whether a load may overlap the other transfers of its copy."""
        instance = load.instance
        is_shared = bool(instance.place) or instance.copy in self._arriving
        return is_shared and isinstance(self._find_tier(instance), FileTier)

    def _end_sharing(self, target: Instance) -> None:
        run = self._arriving.get(target.copy)
        if run is not None and run.clone.target == target:
            run.close()
            del self._arriving[target.copy]
            if self._arriving.get(run.clone.source.copy) is run:
                self._arriving.pop(run.clone.source.copy, None)

    def _find_tier(self, instance: Instance) -> ByteTier | None:
        return self.stores.get(instance.place) if instance.place else self.tiers.get(instance.tier)

    def tier_of(self, instance: Instance) -> ByteTier:
        """Return the tier or shared store of `instance`, or raise TierRefused if it is absent."""
        tier = self._find_tier(instance)
        if tier is None:
            raise TierRefused(f"this node has no {instance.place or instance.tier.name}")
        return tier

    def tiers_used_by(self, transfer: Transfer) -> list[ByteTier]:
        if isinstance(transfer, ListStore):
            return [self.stores[transfer.store]] if transfer.store in self.stores else []
        instances = (
            [transfer.source, transfer.target]
            if isinstance(transfer, CloneInstance)
            else [transfer.instance]
        )
        return [tier for tier in map(self._find_tier, instances) if tier is not None]

    def run(self, transfer: Transfer) -> Completion:
        """Run `transfer` and return its completion.

        A tier error becomes `WorkFailed`. Only bugs raise.
        """
        try:
            return self._dispatch_transfer(transfer)
        except (TierError, OSError, MemoryError) as error:
            return _make_failure(transfer, error)

    def run_batch(self, transfers: Sequence[Transfer]) -> list[Completion]:
        """Run several transfers and return their completions.

        If there is more than one, all must modify the SSD tier, which then syncs at most once.
        """
        ssd: Any = self.tiers.get(Tier.SSD)
        try:
            with _blame_target(), ssd.batch_writes() if len(transfers) > 1 else nullcontext():
                return [self.run(transfer) for transfer in transfers]
        except TierError as error:
            return [
                WorkFailed(
                    transfer.job, get_copy_id_for_completion(transfer), error.reason, str(error)
                )
                for transfer in transfers
            ]

    def _dispatch_transfer(self, transfer: Transfer) -> Completion:
        if isinstance(transfer, StoreBlocks):
            tier = self.tier_of(transfer.instance)
            tier.write(
                transfer.instance, transfer.spec, transfer.blocks, transfer.checksums, transfer.data
            )
            return BlocksStored(transfer.job, transfer.instance.copy)
        if isinstance(transfer, LoadBlocks):
            loaded = self._load_from_memory_or_source(transfer)
            if transfer.instance.place and transfer.spec.members:
                loaded.sealed_checksums = self._read_sealed_checksums(transfer)
            return loaded
        if isinstance(transfer, ProbeWrite):
            if probe := getattr(self.tier_of(transfer.instance), "probe_write", None):
                probe()
            return InstanceVerified(transfer.job, transfer.instance.copy, transfer.manifest)
        if isinstance(transfer, VerifyInstance):
            tier = self.tier_of(transfer.instance)
            seal = getattr(tier, "seal_unverified", None) if transfer.unverified else None
            manifest = (seal or tier.verify)(transfer.instance, transfer.spec, transfer.manifest)
            # The tier should have raised on a mismatch. Check again before reporting success
            # (COPY-1).
            if manifest != transfer.manifest:
                raise TierCorrupt(f"{transfer.instance.copy} does not match its manifest")
            return InstanceVerified(transfer.job, transfer.instance.copy, manifest)
        if isinstance(transfer, CloneInstance):
            if cloned := self._complete_shared_clone(transfer):
                return cloned
            cloned = self._clone_instance(transfer)
            # The loads of a shared clone are not ordered with its target's release.
            if is_promotion_from_ssd(transfer) and transfer.target.copy not in self._arriving:
                self._promoted[transfer.source.copy] = transfer.target
            return cloned
        if isinstance(transfer, ReleaseInstance):
            self._end_sharing(transfer.instance)
            if self._promoted.get(transfer.instance.copy) == transfer.instance:
                del self._promoted[transfer.instance.copy]
            tier = self.tier_of(transfer.instance)
            if transfer.term and isinstance(tier, FencedStore):
                tier.release_in(transfer.term, transfer.instance)
            else:
                tier.release(transfer.instance)
            return InstanceReleased(transfer.job, transfer.instance.copy)
        store = self.stores.get(transfer.store)
        if store is None:
            raise TierRefused(f"this node has no store {transfer.store}")
        if transfer.page and isinstance(store, SharedStore):
            store.maintain_mark()
        if transfer.fence is not None and isinstance(store, FencedStore):
            store.fence(*transfer.fence)
        if transfer.page and isinstance(store, SharedStore):
            if transfer.fence is None:
                store.scrub()
            page, more, objects = store.page(transfer.page, transfer.sought)
        else:
            page = 0
            more = False
            objects = store.copies(transfer.sought)
        found = _read_inventory_entries(store, transfer.sought)
        sweep = Sweep()
        if isinstance(store, SharedStore) and not more:
            sweep = store.sweep(transfer.store)
        return StoreListed(
            transfer.job, transfer.store, objects, found, page, more, sweep.uploads, sweep.leftovers
        )

    def _load_from_memory_or_source(self, load: LoadBlocks) -> BlocksLoaded:
        """Use the bytes that a clone brings into memory. If that fails, the file decides."""
        instance = load.instance
        run = self._arriving.get(instance.copy)
        promoted = self._promoted.get(instance.copy)
        with suppress(TierError):
            if run is not None and run.clone.source == instance:
                return BlocksLoaded(load.job, instance.copy, *run.load(load.blocks))
            # A load that was submitted during any other promotion runs after it.
            if promoted is not None and instance.tier is Tier.SSD:
                return self._load_blocks(load, promoted)
        return self._load_blocks(load, instance)

    def _read_sealed_checksums(self, load: LoadBlocks) -> tuple[int, ...]:
        store = self.tier_of(load.instance)
        if isinstance(store, FileTier):
            return store.read_sealed_checksums(load.instance.copy, load.spec)
        return store.find(load.instance.copy, verify_bytes=False).checksums

    def _complete_shared_clone(self, clone: CloneInstance) -> InstanceCloned | None:
        """Return None if the clone is not shared, or if a plain one must locate damage."""
        run = self._arriving.get(clone.target.copy)
        if run is None or run.clone is not clone:
            return None
        store = clone.source.place
        paused_s = 0.0

        def yield_to_readers() -> None:
            nonlocal paused_s
            while paused_s < YIELD_S_MAX and self.has_readers(store):
                began_s = monotonic()
                sleep(YIELD_S)
                paused_s += monotonic() - began_s

        try:
            checksums = run.complete(yield_to_readers)
        except (TierError, OSError, MemoryError) as error:
            run.close()
            self._release_failed_target(self.tier_of(clone.target), clone.target, error)
            if isinstance(error, TierCorrupt | TierLost):
                return None
            raise
        return InstanceCloned(
            clone.job, clone.target.copy, clone.manifest, checksums if store else ()
        )

    def _load_blocks(self, transfer: LoadBlocks, instance: Instance) -> BlocksLoaded:
        tier = self.tier_of(instance)
        load = getattr(tier, "lend_blocks", tier.load) if transfer.unverified else tier.load
        checksums, data = load(instance, transfer.spec, transfer.blocks)
        return BlocksLoaded(transfer.job, instance.copy, checksums, data)

    def _clone_instance(self, transfer: CloneInstance) -> InstanceCloned:
        """Copy the source instance to the target in pieces, then verify the target.

        CORRUPT and LOST always refer to the source. A failure of the target is FAILED or NO_SPACE.
        A target that this clone started to write is released on failure.
        """
        source = self.tier_of(transfer.source)
        target = self.tier_of(transfer.target)
        spec = transfer.spec
        # The shortcuts here and below would bypass the `load` and `verify` of a subclass. After a
        # mismatch, copying in pieces finds out which tier is at fault.
        if type(source) is SsdTier and isinstance(target, VolatileTier):
            read = partial(source.read_unverified, transfer.source.copy, spec)
            if target.fill_in_place(transfer.target, spec, transfer.manifest, read):
                return InstanceCloned(transfer.job, transfer.target.copy, transfer.manifest, ())
        load = source.peek if isinstance(source, VolatileTier) else source.load
        piece_bytes = source.run_bytes if isinstance(source, SharedStore) else CLONE_BYTES_MAX
        has_started = False
        checksums: list[int] = []
        try:
            for run in (
                split_into_adjacent_blocks(spec.sizes, range(len(spec.sizes)), piece_bytes)
                if spec.sizes
                else [[]]
            ):
                run_checksums, data = load(transfer.source, spec, run)
                checksums += run_checksums
                try:
                    with _blame_target():
                        target.write(transfer.target, spec, run, run_checksums, data)
                except TierError as error:
                    # If the target refuses the first write, it may already hold a complete
                    # instance, which must not be released.
                    has_started = has_started or not isinstance(error, TierRefused)
                    raise
                has_started = True
                if transfer.target.tier is Tier.SSD:
                    self.written_pieces += 1
            if manifest_hash(spec.checksum, spec.sizes, tuple(checksums)) != transfer.manifest:
                raise TierCorrupt(
                    f"{transfer.source.copy} does not match the manifest of the requested clone"
                )
            with _blame_target():
                if type(target) is SsdTier and isinstance(source, VolatileTier):
                    target.publish_verified(transfer.target.copy, checksums, transfer.manifest)
                elif target.verify(transfer.target, spec, transfer.manifest) != transfer.manifest:
                    raise TierCorrupt(f"{transfer.target.copy} does not match its manifest")
        except (TierError, OSError, MemoryError) as error:
            if has_started:
                self._release_failed_target(target, transfer.target, error)
            raise
        return InstanceCloned(
            transfer.job,
            transfer.target.copy,
            transfer.manifest,
            tuple(checksums) if transfer.source.place else (),
        )

    def _release_failed_target(
        self, target: ByteTier, instance: Instance, cause: Exception
    ) -> None:
        try:
            target.release(instance)
        except TierError as error:
            cause.args = (f"{cause}; releasing it also failed: {error}",)


def _make_failure(transfer: Transfer, error: Exception) -> WorkFailed:
    """Return the completion for a tier's error or an exhausted resource. Raise any other error."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, MemoryError) or getattr(cause, "errno", 0) in _RESOURCE_ERRORS:
            return refuse_at_resource_limit(transfer, str(cause) or "out of memory")
        cause = cause.__context__
    if not isinstance(error, TierError):
        raise error
    return WorkFailed(transfer.job, get_copy_id_for_completion(transfer), error.reason, str(error))


def refuse_at_resource_limit(transfer: Transfer, detail: str) -> WorkFailed:
    """Fail a transfer without blaming its disk, whose copies would in time count as lost."""
    copy = get_copy_id_for_completion(transfer)
    text = f"the node is at a resource limit: {detail}"
    return WorkFailed(transfer.job, copy, Reason.FAILED, text, is_at_limit=True)


def _read_inventory_entries(
    store: ByteTier, sought: Sequence[CopyId]
) -> tuple[InventoryEntry, ...]:
    """Return inventory entries for the objects in `sought`, based on their headers.

    Their blocks are verified later, when they are read.
    """
    headers = (
        store.iter_adoptable_object_metadata(sought)
        if isinstance(store, SharedStore)
        else [try_read_metadata(store, copy) for copy in sought]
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


@contextmanager
def _blame_target() -> Iterator[None]:
    """Convert a target's corruption or loss into a generic failure, so the source is not blamed."""
    try:
        yield
    except (TierCorrupt, TierLost) as error:
        raise TierError(f"at the target: {error}", definite=error.definite) from error


def is_promotion_from_ssd(clone: CloneInstance) -> bool:
    return clone.source.tier is Tier.SSD and clone.target.tier < Tier.SSD


def get_copy_id_for_completion(transfer: Transfer) -> CopyId:
    """Return the copy that the transfer's completion names. For a clone, that is the target."""
    if isinstance(transfer, ListStore):
        return NO_COPY
    return transfer.target.copy if isinstance(transfer, CloneInstance) else transfer.instance.copy


def copies_used_by(transfer: Transfer) -> set[CopyId]:
    """Return the copies that `transfer` accesses. Transfers of one copy run in submission order."""
    if isinstance(transfer, ListStore):
        return set()
    if isinstance(transfer, CloneInstance):
        return {transfer.source.copy, transfer.target.copy}
    return {transfer.instance.copy}
