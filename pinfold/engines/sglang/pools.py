"""The host pools of SGLang that pinfold supports, and the names of their pages.

With MLA, rank 0 stores the pages that all ranks have in common, and each rank stores its own Mamba
state and draft heads. The main pool of DeepSeek V4 has no bytes, so each of its pages is a chunk of
one byte. On an NPU, that model needs the hit policy `BLOCK_GROUPS`, which is not supported.
"""

from __future__ import annotations

from typing import Any, Final

from pinfold.engines.identity import hash_json_value
from pinfold.engines.versions import read_identity_fields

POOLS: Final = (
    "kv",
    "swa",
    "mamba",
    "indexer",
    "draft",
    "draft_indexer",
    "draft_swa",
    "deepseek_v4_c1",
    "deepseek_v4_c1_indexer",
    "deepseek_v4_c1_indexer_scale",
    "deepseek_v4_c2",
    "deepseek_v4_c2_indexer",
    "deepseek_v4_c2_indexer_scale",
    "deepseek_v4_c4",
    "deepseek_v4_c4_indexer",
    "deepseek_v4_c4_indexer_scale",
    "deepseek_v4_c4_indexer_state",
    "deepseek_v4_c4_rope",
    "deepseek_v4_c4_state",
    "deepseek_v4_c128",
    "deepseek_v4_c128_rope",
    "deepseek_v4_c128_state",
    "ernie55_mla",
    "ernie55_mla_indexer",
)
"""The supported host pools."""
REPLICATED_CLASSES: Final = frozenset(
    {
        "MLATokenToKVPoolHost",
        "DSAIndexerPoolHost",
        "DeepSeekV4PagedHostPool",
        "DeepSeekV4StateHostPool",
    }
)
"""The classes of pools that are known to have equal bytes on all tensor-parallel ranks."""


def check_pool(name: str, pool: Any) -> None:
    """Raise ValueError for an unsupported pool."""
    if name not in POOLS:
        raise ValueError(f"pinfold does not support this model's {name} pool; use another backend")
    if name == "deepseek_v4_c128" and str(pool.gpu_device).startswith("npu"):
        raise ValueError(
            f"pinfold does not support this model's {name} pool on an NPU, where it has the hit "
            "policy BLOCK_GROUPS; use another backend"
        )


def make_page_suffix(
    name: str,
    pool: Any,
    config: Any,
    *,
    formats: dict[str, str],
    is_main_replicated: bool,
    is_stored_by_every_rank: bool,
) -> str:
    """Return the suffix of an extra pool's page names. `formats` adds to the pool's layout.

    A page's key has the rank if every rank stores the pool. Otherwise all ranks load rank 0's
    pages, so this raises ValueError unless their bytes are known to be equal.
    """
    has_equal_bytes = type(pool).__name__ in REPLICATED_CLASSES
    if not is_stored_by_every_rank and not has_equal_bytes and config.tp_size > 1:
        raise ValueError(
            f"pinfold does not support this model's {name} pool with several ranks: SGLang stores "
            f"only rank 0's part of a {type(pool).__name__}; use --tp-size 1"
            + (" or SGLang 1.0.1" if name in ("draft", "draft_swa") else "")
        )
    # The identity already has the rank, unless the main pool is replicated.
    has_rank = not has_equal_bytes or (is_stored_by_every_rank and is_main_replicated)
    rank = (config.tp_rank, config.tp_size) if has_rank else None
    return f".{name}.{hash_json_value([read_pool_layout(pool) | formats, rank])}"


def read_pool_layout(pool: Any) -> dict[str, Any]:
    """Return the attributes that determine the format of a pool's pages."""
    kind = type(pool).__name__
    own = ("temporal_dtype",) if "Mamba" in kind else ("start_layer", "end_layer")
    return {"type": kind} | read_identity_fields(
        "SGLang",
        pool,
        "dtype",
        "layout",
        "page_size",
        "size_per_token",
        "storage_format_tag",
        *own,
        optional=("storage_page_span",),  # only an indexer's
    )
