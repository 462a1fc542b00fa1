"""Chooses the puts that take the device path (`device_puts.py`), without importing torch."""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import starmap
from typing import Any

from pinfold.backends.device import are_kernels_on
from pinfold.client.buffers import is_tensor
from pinfold.client.device import LocalDevice, Puts, choose_checksum
from pinfold.core.ids import Key, Tier, group_id


def should_stage(
    device: LocalDevice | None, puts: object, tier: Tier, *, keep_pin: bool, checksum: str = ""
) -> bool:
    """Return whether these puts are for `stage_puts`. `make_put_request` reports invalid ones."""

    def is_for_device_path(key: object, blocks: Sequence[Any]) -> bool:
        if not (isinstance(key, Key) and _starts_with_cuda_tensor(blocks)):
            return False
        algorithm = checksum or choose_checksum(device, group_id(key), tier)
        return len(blocks) == key.blocks and algorithm == "xxh3"

    # An interrupt or a cancellation after a round would lose that round's pins.
    if keep_pin or not (isinstance(puts, list | tuple) and puts):
        return False
    return all(starmap(is_for_device_path, puts)) and are_kernels_on()


def stage_puts(puts: Puts, run: int = 1) -> Generator[Puts, None, None]:
    """Yield the puts in rounds, with their device tensors as `HashedBlocks` where that is possible.

    The puts of a round must have ended before the next is requested, or the generator is closed.
    """
    from pinfold.client.device_puts import iter_staged_rounds

    return iter_staged_rounds(puts, run)


def _starts_with_cuda_tensor(blocks: Any) -> bool:
    while isinstance(blocks, list | tuple) and blocks:
        blocks = blocks[0]
    return is_tensor(blocks) and _is_cuda_array(blocks)


def _is_cuda_array(tensor: Any) -> bool:
    return bool(tensor.is_cuda) and tensor.dim() > 0
