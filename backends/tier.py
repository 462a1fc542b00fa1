"""The storage tier interface and its errors.

A tier stores **instances**: the data of one copy in one place. An instance is *unsealed* and
unreadable while blocks arrive. `verify` rereads every block and *seals* the instance if the
manifest hash matches (file tiers also publish it durably). A sealed instance is immutable and
readable until `release`. Every tier guarantees:

1. `load` returns the sealed data, with checksums computed over the returned buffers, or it raises
   (BYTES-1).
2. Unsealed data is unreadable and does not survive a crash (COPY-1).
3. A call that raises has not sealed or released anything, or altered sealed data.
4. `release` is idempotent and affects no other instance (USE-1).
5. Returned buffers belong to the caller, and buffers passed in are not retained.

Calls for different copies may be concurrent. `tiers/executor.py` serializes calls for one copy,
except that loads of a run from a `FileTier` may overlap. `load` should read only its own blocks.
Tiers never wait for capacity and never retry: the node state machine makes those decisions.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from typing import Any, ClassVar, Protocol

from attrs import define

from pinfold.core.commands import Spec
from pinfold.core.effects import Instance
from pinfold.core.errors import InvariantViolation, WorldError
from pinfold.core.events import InstanceFound
from pinfold.core.ids import CopyId, Reason, Tier
from pinfold.core.requests import Payload


class TierError(WorldError):
    """Base class of storage tier failures. `reason` is reported to the node state machine."""

    reason: ClassVar[Reason] = Reason.FAILED


class TierFull(TierError):
    """The tier's capacity, the file system or a quota is exhausted. Nothing was written."""

    reason = Reason.NO_SPACE


class TierCorrupt(TierError):
    """The stored data failed verification. Corrupt data is never returned."""

    reason = Reason.CORRUPT


class TierLost(TierError):
    """The data does not exist: it was never written, is not sealed yet, was released, or was lost
    by the medium.
    """

    reason = Reason.LOST


class TierIo(TierError):
    """The medium failed (EIO, failed fsync, permission denied).

    If `definite` is false, the operation may have taken effect.
    """


class TierRefused(TierError):
    """The request is invalid: an unknown checksum algorithm, a block index or size outside the
    spec, a write to a sealed instance, or an unsupported file format. Nothing was changed.
    """


@define(frozen=True)
class Found:
    """A sealed instance that a scan found, with one checksum per block in the spec's algorithm."""

    copy: CopyId
    spec: Spec
    manifest: bytes
    checksums: tuple[int, ...]

    def event(self, tier: Tier, *, compared: bool = True) -> InstanceFound:
        """Return the event that reports this instance to the node state machine at startup."""
        is_read_in_parts = bool(self.spec.members) or (
            len(self.checksums) > 1 and self.spec.size_bytes > 1 << 20
        )
        return InstanceFound(
            self.copy,
            self.spec,
            self.manifest,
            tier,
            compared,
            self.checksums if is_read_in_parts else (),
        )


@define(frozen=True)
class Damage:
    """An unusable instance of `copy`, with the error message in `sentence`.

    The tier's `release` method frees its space.
    """

    copy: CopyId
    sentence: str


@define(frozen=True)
class ScanReport:
    """The result of scanning a tier.

    Only the instances in `found` are readable. Only the files in `removed` were deleted; all others
    are left untouched.
    """

    found: tuple[Found, ...] = ()
    damaged: tuple[Damage, ...] = ()
    """Instances that are definitely corrupt."""
    unread: tuple[Damage, ...] = ()
    """Instances that hit an I/O error. They may be intact and readable later."""
    refused: tuple[Damage, ...] = ()
    """Apparently intact files of another format version, kept for a release that can read them."""
    foreign: tuple[str, ...] = ()
    """File names that do not belong to pinfold."""
    removed: tuple[str, ...] = ()
    """Incomplete files left by a previous process, which were deleted when the tier was opened."""


class ByteTier(Protocol):
    """A storage tier.

    Every method may raise `TierIo`, and a tier may raise only `TierError` subclasses.
    """

    def write(
        self,
        instance: Instance,
        spec: Spec,
        blocks: Sequence[int],
        checksums: Sequence[int],
        data: Payload,
    ) -> None:
        """Write `data[i]` as block `blocks[i]` of an unsealed instance.

        `data[i]` is a C-contiguous buffer of `spec.sizes[blocks[i]]` bytes. `checksums[i]` is the
        writer's checksum, which lets `verify` name a mismatching block. Rewriting a block before
        sealing replaces it. Must validate all arguments before changing anything. Raises TierFull
        or TierRefused.
        """
        ...

    def verify(self, instance: Instance, spec: Spec, manifest: bytes) -> bytes:
        """Reread every block, seal the instance, and return the manifest hash of the stored data.

        The result equals `manifest`. File tiers publish durably before returning. A sealed instance
        is verified again. Raises TierCorrupt on a mismatch (without sealing), or TierLost if the
        instance or a block is missing.
        """
        ...

    def load(
        self, instance: Instance, spec: Spec, blocks: Sequence[int]
    ) -> tuple[tuple[int, ...], Payload]:
        """Return `(checksums, buffers)` for `blocks` of a sealed instance, in the requested order.

        The checksums must be computed over the returned buffers and equal the sealed ones. Raises
        TierCorrupt, TierLost or TierRefused.
        """
        ...

    def release(self, instance: Instance) -> None:
        """Delete the instance, sealed or not.

        Does nothing if it is missing or is stored in different slots.
        """
        ...

    def scan(self) -> ScanReport:
        """List all sealed instances. File tiers read and verify every byte on disk."""
        ...

    def find(self, copy: CopyId, *, verify_bytes: bool = True) -> Found:
        """Look up one sealed copy, as `scan` would report it.

        Without `verify_bytes`, only its metadata is checked. Raises TierLost if it is missing,
        TierCorrupt if it is corrupt, or TierIo if it is temporarily unreadable.
        """
        ...

    def copies(self, sought: Sequence[CopyId] = ()) -> tuple[CopyId, ...]:
        """Return the IDs of all copies that occupy space, sealed or not, in ascending order.

        Does not read their data. Copies in `sought` are also looked up by name, because a network
        file system's listing may be seconds old.
        """
        ...

    def close(self) -> None:
        """Release memory, files and locks. Idempotent. Other calls afterwards raise TierRefused."""
        ...


class FolderTier(ByteTier, Protocol):
    """A persistent tier in a folder, which may be unmounted or belong to another cluster or node.

    While the folder's mark is missing or wrong, every call raises `TierIo` or `TierRefused`, and
    nothing is listed, declared lost or released.
    """

    def claim(self, mark: str, *, marked: bool, used: bool) -> None:
        """Require the folder's mark file to equal `mark` from now on.

        `marked` is true if the folder has had a mark before, and `used` if the caller has used the
        folder before. A missing mark is written only if the folder is new or predates marks. So
        none is written if the folder was `marked` (its disk is unmounted), or if it holds copies
        and was not `used`. Raises TierIo if the mark is missing, or TierRefused if it names another
        cluster, node or store.

        A node claims its disk once it knows its cluster. Until then, `release` should raise TierIo.
        """
        ...

    def scan(self, *, verify_bytes: bool = True) -> ScanReport:
        """List all sealed instances.

        Without `verify_bytes`, check at most names, lengths and headers; `load` verifies blocks.
        """
        ...


class BlobStore(Protocol):
    """A key-value store, of which `BlobTier` makes a disk tier or a shared store.

    Several threads call it at once. Each call must see the puts and deletions that have returned,
    also those of other nodes. A method may raise any exception, and `put` should raise `TierFull`
    if there is no space. Keys are short ASCII strings, and values have at most 1 MiB. A key may
    have slashes, and may be the start of another, as `a` is of `a/0`.

    Two more methods are used if they exist. `get_range(key, start, length)` is like
    `get(key)[start : start + length]`, and returns None or no bytes for a missing key. `close()`
    is the last call.
    """

    def put(self, key: str, value: bytes) -> object:
        """Create or replace a value, atomically. It must be durable when the call returns."""
        ...

    def get(self, key: str) -> bytes | None:
        """Return a value, which may be empty, or None if the key is missing."""
        ...

    def delete(self, key: str) -> object:
        """Delete a value. A missing key is not an error."""
        ...

    def keys(self) -> Iterable[str | bytes]:
        """List at least the keys that exist throughout the call, in any order."""
        ...


def describes_same_bytes(spec: Spec, other: Spec) -> bool:
    """Return whether two specs have the same group, block sizes and checksum algorithm."""
    return spec is other or (
        spec.group == other.group and spec.sizes == other.sizes and spec.checksum == other.checksum
    )


def check_blocks(instance: Instance, spec: Spec, blocks: Sequence[int]) -> None:
    """Raise TierRefused unless every index in `blocks` is a block of the spec."""
    count = len(spec.sizes)
    for block in blocks:
        if not 0 <= block < count:
            raise TierRefused(f"{instance.copy} has {count} blocks; there is no block {block}")


def check_write(
    instance: Instance, spec: Spec, blocks: Sequence[int], checksums: Sequence[int], data: Payload
) -> list[memoryview]:
    """Validate the arguments of a write, and return its buffers as flat byte views, one per block.

    Raises TierRefused, without changing anything.
    """
    check_blocks(instance, spec, blocks)
    if not len(blocks) == len(checksums) == len(data):
        raise TierRefused(
            f"a write to {instance.copy} has {len(blocks)} blocks, {len(checksums)} checksums and "
            f"{len(data)} buffers"
        )
    views = []
    for block, buffer in zip(blocks, data, strict=True):
        view = as_byte_view(buffer)
        if view.nbytes != spec.sizes[block]:
            raise TierRefused(
                f"block {block} of {instance.copy} has {view.nbytes} bytes; its spec requires "
                f"{spec.sizes[block]}"
            )
        views.append(view)
    return views


class DeviceBuffer:
    """A block to be written that is still in device memory.

    The HBM tier copies `tensor` directly. For other tiers, `as_byte_view` downloads it to the host,
    on the CUDA stream that `use_stream` makes current.
    """

    def __init__(
        self, tensor: Any, use_stream: Callable[[], AbstractContextManager[Any]] = nullcontext
    ) -> None:
        self._use_stream = use_stream
        self.tensor = tensor
        self.nbytes: int = tensor.nbytes

    def __len__(self) -> int:
        return self.nbytes

    def download(self) -> memoryview:
        try:
            with self._use_stream():
                return memoryview(self.tensor.cpu().numpy())
        except RuntimeError as error:
            raise TierIo(f"cannot copy a block from the device: {error}") from None


def as_byte_view(buffer: Any) -> memoryview:
    """Return a one-dimensional byte view of `buffer`, without copying host memory.

    Raises TierRefused if `buffer` is not a C-contiguous buffer.
    """
    if type(buffer) is DeviceBuffer:
        return buffer.download()
    try:
        view = memoryview(buffer)
        if view.nbytes == 0:
            return memoryview(b"")  # memoryview cannot cast a view with a zero in its shape
        return view.cast("B")
    except TypeError as error:
        raise TierRefused(
            f"a {type(buffer).__name__} is not a C-contiguous buffer: {error}"
        ) from None


def find_mismatched_blocks(
    blocks: Sequence[int], expected: Sequence[int | None], actual: Sequence[int]
) -> list[int]:
    return [
        block
        for block, wanted_sum, actual_sum in zip(blocks, expected, actual, strict=True)
        if wanted_sum != actual_sum
    ]


def format_blocks(blocks: Sequence[int]) -> str:
    """Format block indexes as `block 3` or `blocks 3, 4, 5`, truncating a long list."""
    shown = ", ".join(str(block) for block in blocks[:8]) + (", ..." if len(blocks) > 8 else "")
    return f"block{'' if len(blocks) == 1 else 's'} {shown}"


def split_into_adjacent_blocks(
    sizes: Sequence[int], blocks: Sequence[int], bytes_max: int
) -> Iterator[list[int]]:
    """Split `blocks` into lists of consecutive indexes, each covering at most `bytes_max` bytes.

    A larger block gets a list of its own.
    """
    run: list[int] = []
    run_bytes = 0
    for block in blocks:
        if run and (block != run[-1] + 1 or run_bytes + sizes[block] > bytes_max):
            yield run
            run = []
            run_bytes = 0
        run.append(block)
        run_bytes += sizes[block]
    if run:
        yield run


class SlotLedger:
    """A record of the slab slots that are in use.

    The node state machine allocates the slots. This class is an independent check of its allocator.
    """

    def __init__(self) -> None:
        self._used = bytearray()

    def claim(self, instance: Instance) -> None:
        """Mark the slots of a new instance as used.

        Raises InvariantViolation (USE-1) if a slot still belongs to another instance or is listed
        twice.
        """
        for index, (first, count) in enumerate(instance.slots):
            end = first + count
            self._used.extend(bytes(max(0, end - len(self._used))))
            if self._used.find(1, first, end) >= 0:
                for other_first, other_count in instance.slots[:index]:
                    self._used[other_first : other_first + other_count] = bytes(other_count)
                raise InvariantViolation(
                    "USE-1",
                    f"slots {instance.slots} are assigned to {instance.copy}, but one is already "
                    "in use",
                )
            self._used[first:end] = b"\x01" * count

    def is_any_used(self, instance: Instance) -> bool:
        return any(self._used.find(1, first, first + count) >= 0 for first, count in instance.slots)

    def drop(self, instance: Instance) -> None:
        """Mark the slots of a claimed instance as free."""
        for first, count in instance.slots:
            self._used[first : first + count] = bytes(count)
