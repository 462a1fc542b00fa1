"""The ways to read a checkpoint that give the same weights, in vLLM and SGLang."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

SAFETENSORS_FORMATS: Final = frozenset({"safetensors", "fastsafetensors", "instanttensor"})
"""The load formats that read those of `*.safetensors` that the checkpoint's index names."""
STREAMING_FORMAT: Final = "runai_streamer"
"""It may also read the files that the index does not name."""
SPEED_OPTIONS: Final = frozenset(
    {
        "concurrency",
        "distributed",
        "enable_gds",
        "enable_multithread_load",
        "max_inflight_bytes",
        "memory_limit",
        "num_threads",
    }
)
"""The entries of `model_loader_extra_config` that choose only threads, buffers and I/O paths."""


def remove_speed_options(options: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in options.items() if name not in SPEED_OPTIONS}


def has_one_set_of_safetensors(model: str) -> bool:
    """Return whether a model is a local folder with no safetensors besides its weights."""
    folder = Path(model)
    index = folder / "model.safetensors.index.json"
    try:
        present = {str(file.relative_to(folder)) for file in folder.rglob("*.safetensors")}
        if index.exists():
            return present == set(json.loads(index.read_bytes())["weight_map"].values())
    except (OSError, ValueError, KeyError):
        return False
    return present == {"model.safetensors"}
