"""The base of in-memory tiers: a table of instances, sealing and verified reads.

Subclasses store the bytes.
"""

from __future__ import annotations

from collections.abc import Sequence
from threading import Lock
from typing import Any

from attrs import define

from pinfold.backends.checksums import checksum
from pinfold.backends.tier import (
    Found,
    ScanReport,
    SlotLedger,
    TierCorrupt,
    TierLost,
    TierRefused,
    check_blocks,
    check_write,
    differing,
    name_blocks,
    same_bytes,
)
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Runs, manifest_hash
from pinfold.core.requests import Payload


@define(eq=False)
class Holding:
    """A tier's record of one instance.

    `checksums` holds the writer's checksums (None for a missing block) until the instance is
    sealed, and then those computed from the stored data.
    """

    instance: Instance
    spec: Spec
    checksums: list[int | None]
    sealed: bytes = b""
    """The manifest hash, or b"" while unsealed."""


class VolatileTier:
    """A `ByteTier` whose instances are lost when the process exits.

    Subclasses define how a block is written, viewed and copied out. Instances are keyed by copy ID
    *and* slots, so a late release that names a copy's former slots has no effect.
    """

    def __init__(self) -> None:
        self._lock = Lock()  # protects only the tables; data is copied outside the lock
        self._held: dict[tuple[CopyId, Runs], Holding] = {}
        self._slots = SlotLedger()
        self._closed = False

    # The following methods are hooks for subclasses.

    def _check(self, instance: Instance, spec: Spec) -> None:
        """Raise TierRefused if this tier could never store the instance."""

    def _admit(self, instance: Instance, spec: Spec) -> None:
        """Reserve space for a new instance, or raise TierFull.

        Called with the lock held, once per instance.
        """

    def _put(self, instance: Instance, block: int, view: memoryview) -> None:
        """Store a copy of the block's bytes."""
        raise TierRefused(f"{type(self).__name__} stores no data")

    def _see(self, instance: Instance, block: int, size: int) -> Any:
        """Return a zero-copy buffer of the block's `size` bytes, for use only inside the tier."""
        raise TierRefused(f"{type(self).__name__} stores no data")

    def _take(self, instance: Instance, blocks: Sequence[int], sizes: Sequence[int]) -> Payload:
        """Return copies of the given blocks, which the caller owns."""
        return tuple(
            [
                bytes(self._see(instance, block, size))
                for block, size in zip(blocks, sizes, strict=True)
            ]
        )

    def _sealed(self, holding: Holding) -> None:
        """Handle an instance that has become readable.

        Called with the lock held, once per instance.
        """

    def _drop(self, instance: Instance, spec: Spec) -> None:
        """Free the data of an instance. Called with the lock held."""

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self._open()
        views = check_write(instance, spec, blocks, checksums, data)
        # Reject an unknown checksum algorithm now, instead of after all blocks have arrived.
        checksum(spec.checksum)
        self._check(instance, spec)
        holding = self._holding_for(instance, spec)
        for block, announced, view in zip(blocks, checksums, views, strict=True):
            self._put(instance, block, view)
            holding.checksums[block] = announced

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        holding = self._find(instance, spec)
        missing = [block for block, announced in enumerate(holding.checksums) if announced is None]
        if missing:
            raise TierLost(f"{instance.copy} is incomplete: missing {name_blocks(missing)}")
        actual = self._sums(holding)
        found = manifest_hash(spec.checksum, spec.sizes, actual)
        if found != manifest:
            wrong = differing(range(len(actual)), holding.checksums, actual)
            raise TierCorrupt(
                f"{instance.copy} does not match its manifest"
                + (f": {name_blocks(wrong)}" if wrong else "")
            )
        with self._lock:
            if not holding.sealed:
                holding.checksums[:] = actual
                holding.sealed = found
                self._sealed(holding)
        return found

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        holding = self._find_sealed(instance, spec, blocks)
        data = self._take(instance, blocks, [spec.sizes[block] for block in blocks])
        return self._checked(holding, blocks, data), data

    def peek(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        """Load blocks like `load`, but possibly without copying them.

        The caller must stop using the buffers before the instance is released.
        """
        return self.load(instance, spec, blocks)

    def release(self, instance: Instance) -> None:
        self._open()
        with self._lock:
            holding = self._held.pop((instance.copy, instance.slots), None)
            if holding is not None:
                self._slots.drop(instance)
                self._drop(instance, holding.spec)

    def scan(self) -> ScanReport:
        self._open()
        with self._lock:
            sealed = [holding for holding in self._held.values() if holding.sealed]
        return ScanReport(
            tuple(
                Found(
                    h.instance.copy,
                    h.spec,
                    h.sealed,
                    tuple([c for c in h.checksums if c is not None]),
                )
                for h in sorted(sealed, key=lambda h: h.instance.copy)
            )
        )

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        for found in self.scan().found:
            if found.copy == copy:
                return found
        raise TierLost(f"{copy} is not in this tier")

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        self._open()
        with self._lock:
            return tuple(sorted({copy for copy, _ in self._held}))

    def close(self) -> None:
        with self._lock:
            self._closed = True
            for holding in self._held.values():
                self._drop(holding.instance, holding.spec)
            self._held.clear()

    def _open(self) -> None:
        if self._closed:
            raise TierRefused(f"this {type(self).__name__} is closed")

    def _holding_for(self, instance: Instance, spec: Spec) -> Holding:
        key = (instance.copy, instance.slots)
        with self._lock:
            holding = self._held.get(key)
            if holding is None:
                self._admit(instance, spec)
                self._slots.claim(instance)
                holding = self._held[key] = Holding(instance, spec, [None] * len(spec.sizes))
            elif holding.sealed:
                raise TierRefused(f"{instance.copy} is sealed and cannot be modified")
            elif not same_bytes(holding.spec, spec):
                raise TierRefused(f"{instance.copy} is being written with a different spec")
        return holding

    def _find(self, instance: Instance, spec: Spec) -> Holding:
        self._open()
        holding = self._held.get((instance.copy, instance.slots))
        if holding is None:
            raise TierLost(f"{instance.copy} is not in this tier")
        if not same_bytes(holding.spec, spec):
            raise TierRefused(f"{instance.copy} is stored with a different spec")
        return holding

    def _find_sealed(self, instance: Instance, spec: Spec, blocks: Sequence[int]) -> Holding:
        holding = self._find(instance, spec)
        check_blocks(instance, spec, blocks)
        if not holding.sealed:
            raise TierLost(f"{instance.copy} is not sealed yet")
        return holding

    def _sums(self, holding: Holding) -> tuple[int, ...]:
        function = checksum(holding.spec.checksum)
        return tuple(
            [
                function(self._see(holding.instance, block, size))
                for block, size in enumerate(holding.spec.sizes)
            ]
        )

    def _checked(self, holding: Holding, blocks: Sequence[int], data: Payload) -> tuple[int, ...]:
        """Return the checksums of `data`, or raise TierCorrupt if they changed since sealing."""
        function = checksum(holding.spec.checksum)
        actual = tuple([function(buffer) for buffer in data])
        wrong = differing(blocks, [holding.checksums[block] for block in blocks], actual)
        if wrong:
            raise TierCorrupt(
                f"{name_blocks(wrong)} of {holding.instance.copy} changed since it was sealed"
            )
        return actual
