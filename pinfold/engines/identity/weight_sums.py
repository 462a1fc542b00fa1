"""A Triton kernel that computes the row sums of `tensor_checksums.py` in one launch."""

from collections.abc import Sequence
from itertools import accumulate
from typing import Any, Final

import torch
import triton
import triton.language as tl

STEP_WORDS: Final = 2_048
OPTIONS: Final = {"num_warps": 8, "enable_fp_fusion": False}
"""Triton 3.9 warns unless the second is given, even if a kernel has no floats."""


@triton.jit  # type: ignore[untyped-decorator, unused-ignore]
def _sum_row(
    owners: tl.tensor,
    origins: tl.tensor,
    ends: tl.tensor,
    factors: tl.tensor,
    sums: tl.tensor,
    row_words: tl.constexpr,
    step_words: tl.constexpr,
) -> None:
    row = tl.program_id(0).to(tl.int64)
    span = tl.load(owners + row)
    address = tl.load(origins + span) + row * (4 * row_words)
    length = tl.minimum((tl.load(ends + span) - address) // 4, row_words).to(tl.int32)
    words = address.to(tl.pointer_type(tl.int32))
    total = tl.full((step_words,), 0, tl.int64)
    for first in tl.static_range(0, row_words, step_words):  # pyright: ignore[reportGeneralTypeIssues]
        places = first + tl.arange(0, step_words)
        word = tl.load(words + places, places < length, 0)
        total += word.to(tl.int64) * tl.load(factors + places)
    tl.store(sums + row, tl.sum(total))


def sum_rows(spans: Sequence[Any], row_counts: list[int], factors: Any) -> Any:
    """Return the sums of all spans' rows. Each span must be aligned, and have only whole words.

    The kernel runs on the current device, which must be that of the tensors.
    """
    row_words = len(factors)
    first_rows = list(accumulate(row_counts, initial=0))
    total_rows = first_rows.pop()
    # A span's origin is where row 0 would be, because the rows of all spans are numbered together.
    origins = [
        span.data_ptr() - first * 4 * row_words
        for span, first in zip(spans, first_rows, strict=True)
    ]
    ends = [span.data_ptr() + span.nbytes for span in spans]
    # Views of one table would vary in their alignment, and Triton compiles anew for each.
    counts, *bounds = [
        torch.tensor(each, dtype=torch.int64, device=factors.device)
        for each in (row_counts, origins, ends)
    ]
    owners = torch.repeat_interleave(counts, output_size=total_rows)
    sums = torch.empty_like(owners)
    kernel: Any = _sum_row
    step_words = min(STEP_WORDS, row_words)
    kernel[(total_rows,)](owners, *bounds, factors, sums, row_words, step_words, **OPTIONS)
    return sums
