"""Estimates whether continuing after a prefix is faster than computing the whole prompt.

With an empty cache, transformers' default attention uses a causal kernel. After a prefix, even a
compact mask (`attention.py`) is somewhat slower. Costs are one layer's multiplications, fitted on
a CPU.
"""

from __future__ import annotations

from typing import Any, Final

from pinfold.engines.transformers.layers import CacheFormat

PIECE_TOKENS: Final = 2_048
"""The longest pass after a prefix. Its mask has this many entries for each token before it.

Each pass also copies the earlier tokens' KV, so shorter ones would take longer.
"""
QUERY_TOKENS: Final = 1_024
"""The queries that attend together on a CPU. Each is also paired with the later ones."""
MASK_ENTRIES_MAX: Final = 2**20
"""The largest mask that is left to `generate`. Reading it costs about as much as another pass."""
SHORT_TOKENS: Final = 2_048
"""A prefix is always used if at most this many tokens follow it."""
MATRICES_PER_LAYER: Final = 10
"""A usual layer's active weights, in squares of the hidden size."""
MASKED_ATTENTION_FACTOR: Final = 1.1
MASK_ENTRY_COST: Final = 60
COLOR_CHANNELS: Final = 3


def is_prefix_worth_using(
    config: Any, layers: CacheFormat, prefix: int, total: int, encoder_cost: float = 0
) -> bool:
    """Return whether a prompt of `total` tokens should continue after its first `prefix`."""
    rest = total - prefix
    if rest <= SHORT_TOKENS or not _has_causal_shortcut(config, layers, total):
        return True
    keys, values = next(iter(layers.kv.values()))
    token_cost: int = MATRICES_PER_LAYER * config.hidden_size**2
    pair_cost: int = config.num_attention_heads * (keys.shape[-1] + values.shape[-1])
    masked_pair_cost = MASKED_ATTENTION_FACTOR * pair_cost + MASK_ENTRY_COST
    masked_pairs = rest * (prefix + total + QUERY_TOKENS) / 2
    with_prefix = rest * token_cost + masked_pairs * masked_pair_cost
    without_prefix = encoder_cost + total * token_cost + total**2 / 2 * pair_cost
    return with_prefix <= without_prefix


def estimate_encoder_cost(config: Any, pixel_values: int) -> float:
    """Return the cost of encoding this many values, divided among the text model's layers.

    It leaves out the encoder's attention, so that a doubtful hit is ignored.
    """
    vision = config.vision_config
    depth = getattr(vision, "depth", 0) or getattr(vision, "num_hidden_layers", 0)
    if not depth:  # the text model gets the patches directly
        return 0
    frames = getattr(vision, "temporal_patch_size", 1)  # Qwen repeats each image
    patches = pixel_values / (frames * COLOR_CHANNELS * vision.patch_size**2)
    cost: float = patches * depth * MATRICES_PER_LAYER * vision.hidden_size**2
    text_layers: int = config.get_text_config(decoder=True).num_hidden_layers
    return cost / text_layers


def _has_causal_shortcut(config: Any, layers: CacheFormat, total: int) -> bool:
    """Return whether a miss needs no mask. With recurrent layers, it pauses to store states."""
    fills_window = any(window <= total for window in layers.windows.values())
    return config._attn_implementation == "sdpa" and not layers.states and not fills_window
