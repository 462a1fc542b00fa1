"""What a run measures, at which sizes, and where it keeps its files."""

from __future__ import annotations

import os
from enum import StrEnum
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.gpu.shapes import SHAPES

MIB: Final = 2**20
GIB: Final = 2**30
CHUNK_TOKENS: Final = 256


class Device(StrEnum):
    GPU = "gpu"
    STAND_IN = "stand-in"
    """The CUDA runtime of `tests/engines/cuda`, whose kernels do nothing."""
    CPU = "cpu"

    @property
    def torch_name(self) -> str:
        return "cpu" if self is Device.CPU else "cuda"


class Cache(StrEnum):
    """Where an engine keeps the KV that has left its device."""

    NONE = "none"
    OFFLOADING = "offloading"
    SHARED_MEMORY = "pinfold"
    TIERED = "tiered"
    """Shared memory too, but the node has its default SSD tier, to which a full one demotes."""
    TCP = "tcp"
    SSD = "ssd"

    @property
    def uses_shared_memory(self) -> bool:
        return self in (Cache.SHARED_MEMORY, Cache.TIERED)

    @property
    def is_pinfold(self) -> bool:
        return self not in (Cache.NONE, Cache.OFFLOADING)


class Sizes(NamedTuple):
    large_shape: str
    small_shape: str
    full_attention_shape: str
    sliding_window_shape: str
    lengths: tuple[int, ...]
    """The prompts of single requests, in tokens."""
    transformers_lengths: tuple[int, ...]
    document_tokens: int
    device_cache_bytes: int
    host_cache_bytes: int
    tiered_ssd_bytes: int
    client_bytes: int
    measurement_s: float
    """The least time over which a rate of requests is measured."""
    exact_documents: int
    patience: int
    """The factor of every timeout."""


FULL: Final = Sizes(
    large_shape="llama-8b",
    small_shape="qwen-0.6b",
    full_attention_shape="llama-1b",
    sliding_window_shape="gemma",
    lengths=(256, 512, 1_024, 2_048, 4_096, 16_384, 32_768),
    transformers_lengths=(1_024, 4_096, 16_384, 32_768),
    document_tokens=8_192,
    device_cache_bytes=8 * GIB,
    host_cache_bytes=20 * GIB,
    tiered_ssd_bytes=8 * GIB,
    client_bytes=GIB,
    measurement_s=3.0,
    exact_documents=24,
    patience=1,
)
REHEARSAL: Final = Sizes(
    large_shape="tiny-llama",
    small_shape="tiny-qwen",
    full_attention_shape="tiny-llama",
    sliding_window_shape="tiny-gemma",
    lengths=(256, 1_024),
    transformers_lengths=(1_024,),
    document_tokens=1_024,
    device_cache_bytes=16 * MIB,
    host_cache_bytes=40 * MIB,
    tiered_ssd_bytes=16 * MIB,
    client_bytes=32 * MIB,
    measurement_s=0.5,
    exact_documents=4,
    patience=5,
)


class Plan(NamedTuple):
    device: Device
    sizes: Sizes
    caches: tuple[Cache, ...]
    """The engines that the user has selected. Empty for each part's own."""
    out: Path
    checkpoints: Path
    scratch: Path = Path()
    """A folder that is deleted after the part, even if that is killed."""

    def select_caches(self, *defaults: Cache) -> list[Cache]:
        """Return them with the references first, so that a ratio can be printed at once."""
        selected = [each for each in Cache if each in (self.caches or defaults)]
        if self.device is Device.CPU and Cache.OFFLOADING in selected:
            selected.remove(Cache.OFFLOADING)  # vLLM offloads only from a device
        return selected

    def count_tokens_in(self, size_bytes: int, shape: str) -> int:
        return size_bytes // SHAPES[shape].token_bytes


def find_device(requested: str) -> Device:
    if requested == "cpu":
        return Device.CPU
    return Device.STAND_IN if os.environ.get("PINFOLD_CUDA_STAND_IN") else Device.GPU
