"""Moves blocks between page-locked host memory and a GPU, which computes their checksums.

The host's CPU copies and hashes a few GB/s per core, and the bus carries ten times as much. So a
load from a node on the same host goes from its shared memory straight to the device.

| Module | Job |
|---|---|
| `segments` | Describes where a block's bytes are in device memory |
| `buffer` | The layout of a batch on the device |
| `kernels` | XXH3, and the copy between a buffer and segments, in Triton |
| `driver` | The CUDA calls |
| `copier` | Uploads and downloads in batches |
| `registration` | Page-locks the used parts of a node's shared memory |
| `staging` | The page-locked memory for the blocks of puts |
| `availability` | Tests each device once, and logs why the path through host memory serves |

That path (`backends/tensors.py`) remains for everything that this one cannot do.
"""

import os
from typing import Final

TRIAL_VARIABLE: Final = "_PINFOLD_GPU_KERNELS"


def are_kernels_on() -> bool:
    """Return whether to use pinfold's Triton kernels. Only `make gpu` and tests turn them on."""
    return TRIAL_VARIABLE in os.environ
