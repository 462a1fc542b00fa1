"""The shapes of published models. Times depend on the shape, and not on the weights."""

from __future__ import annotations

from typing import Any, Final, NamedTuple

BFLOAT16_BYTES: Final = 2
VOCABULARY_MIN: Final = 32_000


class Shape(NamedTuple):
    model_type: str
    layers: int
    hidden: int
    intermediate: int
    heads: int
    kv_heads: int
    head_size: int = 128
    vocabulary: int = VOCABULARY_MIN
    has_tied_embeddings: bool = True
    window: int = 0
    """The tokens of a sliding window, or 0 for full attention in all layers."""

    @property
    def token_bytes(self) -> int:
        """The size of one token's keys and values in all layers."""
        return 2 * self.layers * self.kv_heads * self.head_size * BFLOAT16_BYTES

    def make_config(self) -> dict[str, Any]:
        """Return the arguments of transformers' `AutoConfig.for_model`."""
        config = {
            "model_type": self.model_type,
            "num_hidden_layers": self.layers,
            "hidden_size": self.hidden,
            "intermediate_size": self.intermediate,
            "num_attention_heads": self.heads,
            "num_key_value_heads": self.kv_heads,
            "head_dim": self.head_size,
            "vocab_size": self.vocabulary,
            "tie_word_embeddings": self.has_tied_embeddings,
            "max_position_embeddings": 131_072,
            "pad_token_id": 0,
            "bos_token_id": 1,
            "eos_token_id": 2,
            "dtype": "bfloat16",
        }
        return config | ({"sliding_window": self.window} if self.window else {})


TINY: Final = {"hidden": 256, "intermediate": 512, "heads": 2, "kv_heads": 2}
SHAPES: Final = {
    # Llama 3.1 8B
    "llama-8b": Shape(
        "llama",
        layers=32,
        hidden=4_096,
        intermediate=14_336,
        heads=32,
        kv_heads=8,
        vocabulary=128_256,
        has_tied_embeddings=False,
    ),
    # Llama 3.2 1B
    "llama-1b": Shape(
        "llama",
        layers=16,
        hidden=2_048,
        intermediate=8_192,
        heads=32,
        kv_heads=8,
        head_size=64,
        vocabulary=128_256,
    ),
    # Qwen3 0.6B, which computes a byte of KV the fastest, so that a hit gains the least
    "qwen-0.6b": Shape(
        "qwen3",
        layers=28,
        hidden=1_024,
        intermediate=3_072,
        heads=16,
        kv_heads=8,
        vocabulary=151_936,
    ),
    # Gemma 3, cut to two groups of five layers with a window and one without
    "gemma": Shape(
        "gemma3_text", layers=12, hidden=1_152, intermediate=4_096, heads=8, kv_heads=4, window=512
    ),
    "tiny-llama": Shape("llama", layers=2, has_tied_embeddings=False, **TINY),
    "tiny-qwen": Shape("qwen3", layers=2, **TINY),
    "tiny-gemma": Shape("gemma3_text", layers=6, window=512, **TINY),
}
