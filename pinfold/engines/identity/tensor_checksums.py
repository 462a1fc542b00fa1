"""Checksums of all bytes of tensors, which are fast enough for every call of a model.

They detect accidental changes. A CPU's checksums are not comparable with those of a device.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from functools import cache
from hashlib import shake_128
from itertools import islice
from typing import Any, Final

import torch

from pinfold.backends.checksums import start_xxh3_128
from pinfold.backends.device import are_kernels_on
from pinfold.backends.tensors import is_out_of_memory, select_device, view_storage_bytes
from pinfold.engines.identity.model import LOG

SLICE_BYTES: Final = 16 * 2**20
"""The work of one thread at a time. A device needs up to three times as much free memory."""
ROW_BYTES: Final = 64 * 1_024
"""A device reduces this many bytes to one sum."""
WORD: Final = torch.int32
"""It has half the bits of a factor, so a changed row keeps its sum with a chance below 2**-32."""
KERNEL_DEVICES: Final = frozenset({"cuda"})
"""The types of devices that try the Triton kernel. All others use torch's operations."""

RowSummer = Callable[[Sequence[Any], list[int], Any], Any]
"""Takes spans of bytes, their numbers of rows and the factors. Returns one tensor of all sums."""


def compute_tensor_checksums(tensors: Sequence[Any]) -> list[str]:
    """Return a checksum for each tensor. It covers the strides, but not the dtype or the shape.

    Raises torch's error if a device has no free memory.
    """
    numbers_by_device = defaultdict[Any, list[int]](list)
    for number, tensor in enumerate(tensors):
        numbers_by_device[tensor.device].append(number)
    checksums = [""] * len(tensors)
    for device, numbers in numbers_by_device.items():
        spans = [view_storage_bytes(tensors[number]) for number in numbers]
        digests = _hash_on_host(spans) if device.type == "cpu" else _sum_on_device(spans, device)
        for number, digest in zip(numbers, digests, strict=True):
            hasher = start_xxh3_128(f"{tensors[number].stride()}".encode())
            hasher.update(digest)
            checksums[number] = hasher.hexdigest()
    return checksums


def _hash_on_host(spans: list[Any]) -> list[bytes]:
    """The slices have a fixed size, so the result does not depend on the number of threads."""
    slices = [span.split(SLICE_BYTES) for span in spans]
    arrays = [each.numpy() for parts in slices for each in parts]
    digests = _hash_arrays(arrays, torch.get_num_threads())
    return [b"".join(islice(digests, len(parts))) for parts in slices]


def _hash_arrays(arrays: list[Any], threads: int) -> Iterator[bytes]:
    if threads > 1:
        # Python starts no pool after the main thread has returned.
        with suppress(RuntimeError), ThreadPoolExecutor(threads, "pinfold-checksum") as pool:
            return iter(list(pool.map(_hash_array, arrays)))
    return map(_hash_array, arrays)


def _hash_array(array: Any) -> bytes:
    hasher = start_xxh3_128(b"")
    hasher.update(array)  # unlike the constructor, this releases the GIL
    return bytes(hasher.digest())


def _sum_on_device(spans: list[Any], device: torch.device) -> list[bytes]:
    """Multiply each row's words by random factors, and download only the rows' sums.

    Integers wrap around, so a sum is exact in whatever order the device adds.
    """
    numbers_by_summer = defaultdict[RowSummer, list[int]](list)
    for number, span in enumerate(spans):
        has_whole_words = (span.data_ptr() | span.nbytes) % WORD.itemsize == 0
        summer = _choose_summer(device) if has_whole_words else _sum_with_torch
        numbers_by_summer[summer].append(number)
    digests = [b""] * len(spans)
    for summer, numbers in numbers_by_summer.items():
        results = _download_sums(summer, [spans[number] for number in numbers], device)
        for number, digest in zip(numbers, results, strict=True):
            digests[number] = digest
    return digests


def _download_sums(summer: RowSummer, spans: list[Any], device: torch.device) -> list[bytes]:
    row_counts = [span.nbytes // ROW_BYTES + 1 for span in spans]
    factors = _draw_bytes(2 * ROW_BYTES, device).view(torch.int64)
    with select_device(device):
        downloaded = summer(spans, row_counts, factors).cpu()
    return [each.numpy().tobytes() for each in downloaded.split(row_counts)]


def _draw_bytes(size: int, device: torch.device) -> Any:
    """Return the same random bytes in every process."""
    noise = shake_128(b"pinfold weights").digest(size)
    return torch.frombuffer(bytearray(noise), dtype=torch.uint8).to(device)


@cache
def _choose_summer(device: torch.device) -> RowSummer:
    """Return the kernel if it compiles for this device, and there gives the sums of torch."""
    if device.type not in KERNEL_DEVICES or not are_kernels_on():
        return _sum_with_torch
    sample = _draw_bytes(4 * ROW_BYTES, device)
    spans = [sample[: 2 * ROW_BYTES], sample[:0], sample[WORD.itemsize :]]
    expected = _download_sums(_sum_with_torch, spans, device)
    try:
        from pinfold.engines.identity.weight_sums import sum_rows

        if _download_sums(sum_rows, spans, device) == expected:
            return sum_rows
        problem = "its results are wrong"
    except Exception as error:  # Triton also runs a C compiler, so it can fail in many ways
        if is_out_of_memory(error):
            raise  # the next checksum tries again
        problem = repr(error)
    LOG.info("pinfold: checksums of weights on %s are slower without Triton: %s", device, problem)
    return _sum_with_torch


def _sum_with_torch(spans: Sequence[Any], _row_counts: list[int], factors: Any) -> Any:
    return torch.cat([(rows * factors).sum(1) for each in spans for rows in _split_into_rows(each)])


def _split_into_rows(span: Any) -> Iterator[Any]:
    """Yield matrices of words. The last is one row with the remaining bytes, padded with zeros."""
    whole_bytes = len(span) - len(span) % ROW_BYTES
    for start in range(0, whole_bytes, SLICE_BYTES):
        part = span[start : min(start + SLICE_BYTES, whole_bytes)]
        is_aligned = part.storage_offset() % WORD.itemsize == 0
        yield (part if is_aligned else part.clone()).view(-1, ROW_BYTES).view(WORD)
    rest = span[whole_bytes:]
    yield torch.cat([rest, rest.new_zeros(ROW_BYTES - len(rest))]).view(1, -1).view(WORD)
