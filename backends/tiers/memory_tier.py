"""Pure-Python tiers for examples, simulations and tests.

`MemoryTier` supports fault injection, and `PhantomTier` stores no data.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any, Final

from attrs import define

from pinfold.backends.tier import ScanReport, TierError, TierFull, TierIo, TierRefused, check_blocks
from pinfold.backends.tiers.volatile import StoredInstance, VolatileTier
from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.ids import CopyId, Runs
from pinfold.core.requests import Payload

OPERATIONS: Final = ("write", "verify", "load", "release", "scan", "copies")


@define
class _InjectedFailure:
    operation: str
    error: TierError
    times: int


class MemoryTier(VolatileTier):
    """A dictionary-backed tier with fault injection.

    Shared by several nodes in one process, it can act as a shared store. If `durable`, sealed data
    survives `crash`. A `capacity_bytes` of None means no limit. The faults are `fail`, `corrupt`,
    `lose`, `delay` and `crash`.
    """

    def __init__(self, *, capacity_bytes: int | None = None, durable: bool = False) -> None:
        super().__init__()
        self.capacity_bytes = capacity_bytes
        self.durable = durable
        self.used_bytes = 0
        self.delayed = False
        """Whether the completions of this tier's I/O are withheld."""
        self._bytes: dict[tuple[CopyId, Runs, int], bytes] = {}
        self._faults: list[_InjectedFailure] = []

    def fail(self, operation: str, error: TierError | None = None, times: int = 1) -> None:
        """Make the next `times` calls of method `operation` raise `error` without any effect."""
        if operation not in OPERATIONS:
            raise TierRefused(
                f"unknown operation {operation!r}: choose one of {', '.join(OPERATIONS)}"
            )
        self._faults.append(
            _InjectedFailure(
                operation, error or TierIo(f"{operation} failed (injected fault)"), times
            )
        )

    def corrupt(self, copy: CopyId, block: int = 0) -> None:
        """Flip one stored bit of `block` in every instance of `copy`."""
        for key, data in self._bytes.items():
            stored_copy, _, stored_block = key
            if stored_copy == copy and stored_block == block and data:
                self._bytes[key] = bytes([data[0] ^ 1]) + data[1:]

    def lose(self, copy: CopyId) -> None:
        """Drop every instance of `copy`, as a failed medium would."""
        for stored in [each for each in self._instances.values() if each.instance.copy == copy]:
            super().release(stored.instance)

    def delay(self) -> None:
        """Withhold the completions of this tier's I/O until `resume`."""
        self.delayed = True

    def resume(self) -> None:
        self.delayed = False

    def crash(self) -> None:
        """Simulate a restart.

        Drops unsealed data (all data unless `durable`) and clears injected faults.
        """
        for stored in list(self._instances.values()):
            if not (self.durable and stored.sealed_manifest):
                super().release(stored.instance)
        self._faults.clear()
        self.delayed = False

    def _raise_injected_fault(self, operation: str) -> None:
        for fault in self._faults:
            if fault.operation == operation and fault.times > 0:
                fault.times -= 1
                raise fault.error

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self._raise_injected_fault("write")
        super().write(instance, spec, blocks, checksums, data)

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        self._raise_injected_fault("verify")
        return super().verify(instance, spec, manifest)

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        self._raise_injected_fault("load")
        return super().load(instance, spec, blocks)

    def release(self, instance: Instance) -> None:
        self._raise_injected_fault("release")
        super().release(instance)

    def probe_write(self) -> None:
        self._raise_injected_fault("write")

    def scan(self) -> ScanReport:
        self._raise_injected_fault("scan")
        return super().scan()

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        self._raise_injected_fault("copies")
        return super().copies()

    def _reserve_space(self, instance: Instance, spec: Spec) -> None:
        if (
            self.capacity_bytes is not None
            and self.used_bytes + spec.size_bytes > self.capacity_bytes
        ):
            raise TierFull(
                f"{instance.copy} needs {spec.size_bytes} bytes; {self.used_bytes} of "
                f"{self.capacity_bytes} are in use"
            )
        self.used_bytes += spec.size_bytes

    def _write_block(self, instance: Instance, block: int, view: memoryview) -> None:
        self._bytes[(instance.copy, instance.slots, block)] = bytes(view)

    def _view_block(self, instance: Instance, block: int, size: int) -> Any:
        return self._bytes[(instance.copy, instance.slots, block)]

    def _free_blocks(self, instance: Instance, spec: Spec) -> None:
        self.used_bytes -= spec.size_bytes
        for block in range(len(spec.sizes)):
            self._bytes.pop((instance.copy, instance.slots, block), None)


class PhantomTier(VolatileTier):
    """A tier that stores only checksums, for runs without payloads (`data == ()`).

    Manifests are the same as with data. The tier trusts the writer's checksums, so it models
    capacity and ordering but cannot detect corruption.
    """

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        self._check_open()
        check_blocks(instance, spec, blocks)
        if len(blocks) != len(checksums):
            raise TierRefused(
                f"a write to {instance.copy} has {len(blocks)} blocks and {len(checksums)} "
                "checksums"
            )
        stored = self._get_or_create_instance(instance, spec)
        for block, announced in zip(blocks, checksums, strict=True):
            stored.checksums[block] = announced

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        stored = self._find_verified_instance(instance, spec, blocks)
        checksums = self._compute_checksums(stored)
        return tuple([checksums[block] for block in blocks]), ()

    def _compute_checksums(self, stored: StoredInstance) -> tuple[int, ...]:
        return tuple([announced for announced in stored.checksums if announced is not None])
