"""Downloads the device tensors of puts in large copies, and lets the device hash them.

A call is divided into rounds, each of which fits into the staging area (`backends/device/`). This
module needs torch and NumPy, so it is imported only once a put has device tensors.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import accumulate, islice, takewhile
from typing import Any

from pinfold.backends.device.availability import (
    UNSUPPORTED_LAYOUT,
    FallbackOnError,
    get_device_copier,
    log_fallback,
)
from pinfold.backends.device.copier import BlockCopy, DeviceCopier
from pinfold.backends.device.segments import Segments, describe_tensors
from pinfold.backends.device.staging import StagingArea, get_staging_area
from pinfold.backends.tensors import Streams
from pinfold.client.buffers import make_source_blocks
from pinfold.client.device import DEVICE_PATH_BYTES_MIN, HashedBlocks, Puts


def iter_staged_rounds(puts: Puts, run: int) -> Generator[Puts, None, None]:
    """Yield all puts, in consecutive parts. A part's memory is valid until the next is requested.

    Whatever the device path cannot download is yielded as it is. Raises ValueError, before the
    first part, for a block that contradicts its key.
    """
    groups = [make_source_blocks(blocks, key.layout) for key, blocks in puts]
    blocks = [block for group in groups for block in group]
    if sum([block.size for block in blocks]) < DEVICE_PATH_BYTES_MIN:
        yield puts
        return
    tensors = [part for block in blocks for part in block.parts]
    is_torch = all(block.is_torch for block in blocks)
    if not is_torch or len({each.device for each in tensors}) > 1:
        log_fallback(UNSUPPORTED_LAYOUT)
    elif copier := get_device_copier(tensors[0].device):
        sources = [_describe_group(copier, [block.parts for block in group]) for group in groups]
        if all(sources):
            Streams(tensors[:1]).wait()  # the caller's queued work may still write the tensors
            done = yield from _download_in_rounds(copier, puts, sources, run)
            puts = puts[done:]
        else:
            log_fallback(UNSUPPORTED_LAYOUT)
    if puts:
        yield puts


def _describe_group(copier: DeviceCopier, blocks: Sequence[Sequence[Any]]) -> list[Segments]:
    """Return each block's segments, or none unless the copier can take them all."""
    described = [each for each in map(describe_tensors, blocks) if each and copier.can_copy(each)]
    return described if len(described) == len(blocks) else []


def _download_in_rounds(
    copier: DeviceCopier, puts: Puts, sources: Sequence[Sequence[Segments]], run: int
) -> Generator[Puts, None, int]:
    """Return the number of puts that were yielded."""
    area = get_staging_area(copier.driver)
    sizes = [sum([block.size_bytes for block in group]) for group in sources]
    done = 0
    with area.lease(sum(sizes)) as space:
        while count := _count_next_round(sizes[done:], len(space), run):
            part = slice(done, done + count)
            staged = None
            with FallbackOnError():
                staged = _download(copier, area, space.start, sources[part])
            if staged is None:
                break
            yield [(key, blocks) for (key, _), blocks in zip(puts[part], staged, strict=True)]
            done += count
    return done


def _count_next_round(sizes: Sequence[int], space_bytes: int, run: int) -> int:
    """Return how many groups fit. If more follow, end the round with a run."""
    count = len(list(takewhile(lambda end: end <= space_bytes, accumulate(sizes))))
    return count - count % run if run <= count < len(sizes) else count


def _download(
    copier: DeviceCopier, area: StagingArea, start: int, groups: Sequence[Sequence[Segments]]
) -> list[HashedBlocks]:
    copies = []
    views = []
    for group in groups:
        for block in group:
            end = start + block.size_bytes
            copies.append(BlockCopy(area.registration.locate([(start, end)]), block))
            views.append(area.memory[start:end])
            start = end
    checksums = iter(copier.download(copies))
    blocks = iter(views)
    return [
        HashedBlocks(list(islice(blocks, len(group))), list(islice(checksums, len(group))))
        for group in groups
    ]
