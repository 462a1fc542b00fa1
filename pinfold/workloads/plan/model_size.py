"""The bytes that the vLLM adapter stores for a model, from its Hugging Face `config.json`.

Most layers keep KV for every token. Of a sliding window or a recurrent state, vLLM stores only
what it needs to continue from the end of each prompt: the prompt's *tail*.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Hashable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from attrs import frozen

from pinfold.settings.units import format_rounded_size
from pinfold.workloads.plan.model_config import (
    COMPRESSED_4,
    COMPRESSED_128,
    FULL,
    NO_KV,
    RECURRENT,
    REMEDY,
    SPARSE,
    WINDOW,
    Config,
    apply_layer_overrides,
    get_count,
    get_section,
    has_own_index,
    list_layer_types,
    read_config,
    refine_layer_type,
)

PRESETS: Final = {"8b": 128 * 2**10, "70b": 320 * 2**10}
"""K and V for 32 or 80 layers, 8 heads, head size 128 and 2-byte values."""
CHUNK_TOKENS: Final = 256
KV_CACHE_DTYPES: Final = ("auto", "bfloat16", "float16", "fp8", "fp8_e4m3", "fp8_e5m2")

_VALUE_BYTES: Final = {"float16": 2, "bfloat16": 2, "float32": 4}
_SCALE_BYTES: Final = 4
_VALUES_PER_SCALE: Final = 128
_RECURRENT_BLOCK_STEP: Final = 64
"""vLLM rounds the block size of a recurrent model up to a multiple of this."""
_TYPICAL_PROMPT_CHUNKS: Final = 32
_DRAFT_LAYERS_MAX: Final = 64

# vLLM's layout for compressed attention.
_PAGE_STEP_BYTES: Final = 576
_WINDOW_PAGE_TOKENS: Final = 64
_COMPRESSOR_PAGES: Final = {COMPRESSED_4: 2, COMPRESSED_128: 16}
"""The pages that the state of one layer's compressor takes."""


class Tail(NamedTuple):
    """The KV of a prompt's last `tokens` tokens. A recurrent state counts as one token."""

    tokens: int
    size_bytes: int


@frozen
class KvLayout:
    """What a model stores: `token_bytes` for each token of a whole chunk, and its tails."""

    token_bytes: int
    tails: tuple[Tail, ...] = ()
    chunk_tokens: int = CHUNK_TOKENS
    notes: tuple[str, ...] = ()
    """The assumptions, as sentences for a report."""

    def count_stored_bytes(self, chains: Sequence[Sequence[Hashable]], chunk_tokens: int) -> int:
        """Return the bytes of these prompts, which are lists of chained chunk hashes."""
        total = _count_distinct(chains) * chunk_tokens * self.token_bytes
        for tail in self.tails:
            # The windows of a conversation's turns overlap, and share those chunks.
            length = _divide_up(tail.tokens, chunk_tokens)
            chunks = _count_distinct([chain[-length:] for chain in chains])
            total += chunks * tail.size_bytes // length
        return total

    def average_token_bytes(self, chains: Sequence[Sequence[Hashable]], chunk_tokens: int) -> int:
        """Return the bytes per stored token, with the tails spread over all chunks."""
        tokens = _count_distinct(chains) * chunk_tokens
        if not tokens:
            return self.typical_token_bytes
        return _divide_up(self.count_stored_bytes(chains, chunk_tokens), tokens)

    @property
    def typical_token_bytes(self) -> int:
        """The bytes per token where no trace gives the prompts."""
        return self.average_token_bytes([range(_TYPICAL_PROMPT_CHUNKS)], self.chunk_tokens)


class _Layer(NamedTuple):
    token_bytes: int = 0
    window_tokens: int = 0
    """0 if the layer keeps every token."""
    state_bytes: int = 0


def count_prompt_bytes(
    model: str | Path, tokens: int, kv_cache_dtype: str = "auto", *, mtp: bool = False
) -> int:
    """Return the bytes that one prompt takes in the cluster. See `load_kv_layout`."""
    layout = load_kv_layout(model, kv_cache_dtype, mtp=mtp)
    return layout.count_stored_bytes([range(tokens // layout.chunk_tokens)], layout.chunk_tokens)


def load_kv_layout(
    model: str | Path, kv_cache_dtype: str = "auto", *, mtp: bool = False
) -> KvLayout:
    """Return the layout of a preset, a `config.json` or its folder. Raises ValueError.

    `kv_cache_dtype` is as in vLLM. `mtp` adds the draft layers of multi-token prediction.
    """
    if kv_cache_dtype not in KV_CACHE_DTYPES:
        raise ValueError(f"the KV cache type must be one of {', '.join(KV_CACHE_DTYPES)}")
    if str(model) in PRESETS:
        if mtp:
            raise ValueError(f"the preset {model} has no layers for multi-token prediction")
        return KvLayout(PRESETS[str(model)] * _find_value_bits({}, kv_cache_dtype) // 16)
    config = read_config(Path(model))
    types = list_layer_types(config)
    is_compressed = COMPRESSED_4 in types or COMPRESSED_128 in types
    if mtp:
        draft = WINDOW if is_compressed else refine_layer_type(config, FULL, len(types))
        types += [draft] * _count_draft_layers(config)
    if is_compressed:
        return _make_compressed_layout(config, types)
    bits = _find_value_bits(config, kv_cache_dtype)
    layers = [_size_layer(config, kind, number, bits) for number, kind in enumerate(types)]
    return _sum_layers(layers, _describe_layers(types, bits))


def _count_draft_layers(config: Config) -> int:
    names = ("num_nextn_predict_layers", "mtp_num_hidden_layers", "mtp_transformer_layers")
    layers = get_count(config, *names, default=0)
    if not 0 < layers <= _DRAFT_LAYERS_MAX:
        raise ValueError(f"--mtp needs {names[0]} from 1 to {_DRAFT_LAYERS_MAX} in config.json")
    return layers


def _sum_layers(layers: Sequence[_Layer], description: str) -> KvLayout:
    token_bytes = sum(layer.token_bytes for layer in layers if not layer.window_tokens)
    windows = Counter[int]()
    for layer in layers:
        if layer.window_tokens:
            windows[layer.window_tokens] += layer.window_tokens * layer.token_bytes
    tails = [Tail(tokens, size) for tokens, size in windows.items()]
    parts = [
        f"the window of its last {tail.tokens:,} tokens ({format_rounded_size(tail.size_bytes)})"
        for tail in tails
    ]
    chunk_tokens = min([CHUNK_TOKENS, *windows])
    if state_bytes := sum(layer.state_bytes for layer in layers):
        tails.append(Tail(1, state_bytes))
        parts.append(f"one recurrent state ({format_rounded_size(state_bytes)})")
        if attention_bytes := max(layer.token_bytes for layer in layers):
            # A chunk is one block, which vLLM enlarges until an attention page holds a state.
            tokens = _divide_up(max(layer.state_bytes for layer in layers), attention_bytes)
            chunk_tokens = _round_up(tokens, _RECURRENT_BLOCK_STEP)
            description += (
                f" vLLM's block size is assumed to be {chunk_tokens:,} tokens. If it logs another, "
                "pass that as --chunk-tokens."
            )
    if not token_bytes and not tails:
        raise ValueError("config.json has no layer with a KV cache")
    notes = (description, *_describe_tails(token_bytes, parts))
    return KvLayout(token_bytes, tuple(tails), chunk_tokens, notes)


def _size_layer(config: Config, kind: str, number: int, bits: int) -> _Layer:
    if kind == NO_KV:
        return _Layer()
    if kind == RECURRENT:
        return _Layer(state_bytes=_count_state_bytes(config))
    config = apply_layer_overrides(config, kind, number)
    if kind == SPARSE:
        return _Layer(_count_sparse_bytes(config, number, bits))
    # Chunked attention has no window here, because vLLM stores all its tokens.
    window = get_count(config, "sliding_window") if kind == WINDOW else 0
    return _Layer(_divide_up(_count_attention_values(config) * bits, 8), window)


def _count_attention_values(config: Config) -> int:
    if config.get("kv_lora_rank"):  # latent attention keeps one vector for all heads
        return get_count(config, "kv_lora_rank") + _count_position_values(config)
    heads = get_count(config, "num_attention_heads", "n_head")
    kv_heads = get_count(
        config,
        "num_key_value_heads",
        "num_kv_heads",
        "n_head_kv",
        "multi_query_group_num",
        "num_attention_groups",
        default=heads,
    )
    if config.get("multi_query") and not config.get("new_decoder_architecture"):
        kv_heads = 1
    key_size = get_count(config, "head_dim", "kv_channels", default=0)
    key_size = key_size or get_count(config, "hidden_size", "n_embd", "n_embed") // heads
    if not key_size:
        raise ValueError("hidden_size in config.json is less than num_attention_heads")
    return kv_heads * (key_size + get_count(config, "v_head_dim", default=key_size))


def _count_position_values(config: Config) -> int:
    return 0 if config.get("qk_rope_head_dim") == 0 else get_count(config, "qk_rope_head_dim")


def _count_sparse_bytes(config: Config, number: int, bits: int) -> int:
    """Return a token's bytes in a layer that selects tokens by their index keys."""
    size = _count_attention_values(config) * bits // 8
    if not config.get("kv_lora_rank"):  # as in MiniMax M3, whose index keys are not quantized
        fields = config | get_section(config, "sparse_attention_config")
        index_values = get_count(fields, "sparse_index_dim", "index_head_dim")
        return size + index_values * _find_model_bytes(config)
    if bits == 8:  # the positional part keeps 16 bits
        size = _count_fp8_bytes(get_count(config, "kv_lora_rank"))
        size += 2 * _count_position_values(config)
    if has_own_index(config, number):
        size += _count_fp8_bytes(get_count(config, "index_head_dim"))
    return size


def _count_fp8_bytes(values: int) -> int:
    return values + _divide_up(values, _VALUES_PER_SCALE) * _SCALE_BYTES


def _count_state_bytes(config: Config) -> int:
    """Return the size of a recurrent layer's matrices and of its convolution's last inputs."""
    model_bytes = _find_model_bytes(config)
    matrix_bytes = _find_dtype_bytes(config, "mamba_ssm_cache_dtype", "mamba_ssm_dtype")
    linear = config | get_section(config, "linear_attn_config")
    if config.get("linear_num_value_heads"):  # Gated DeltaNet
        key_size = get_count(config, "linear_key_head_dim")
        values = get_count(config, "linear_num_value_heads")
        values *= get_count(config, "linear_value_head_dim")
        matrix = values * key_size
        channels = values + 2 * get_count(config, "linear_num_key_heads") * key_size
        kernel = get_count(config, "linear_conv_kernel_dim")
    elif linear.get("kda_layers") or linear.get("linear_num_heads"):  # Kimi Delta Attention
        head_size = get_count(linear, "linear_head_dim", "head_dim")
        values = get_count(linear, "linear_num_heads", "num_heads") * head_size
        matrix = values * head_size
        matrix_bytes = _VALUE_BYTES["float32"]
        channels = 3 * values
        kernel = get_count(linear, "short_conv_kernel_size", "linear_conv_kernel_dim")
    elif config.get("mamba_num_heads") or config.get("mamba_n_heads"):  # Mamba-2
        state_size = get_count(config, "ssm_state_size", "mamba_d_state")
        values = get_count(config, "mamba_num_heads", "mamba_n_heads")
        values *= get_count(config, "mamba_head_dim", "mamba_d_head")
        matrix = values * state_size
        channels = values + 2 * get_count(config, "n_groups", "mamba_n_groups") * state_size
        kernel = get_count(config, "conv_kernel", "mamba_d_conv")
    elif config.get("conv_L_cache"):  # a short convolution alone
        matrix = 0
        channels = get_count(config, "conv_dim", "hidden_size")
        kernel = get_count(config, "conv_L_cache")
    else:
        raise ValueError(
            "config.json has recurrent layers (linear_attention, mamba or conv) whose state has "
            f"an unknown shape: {REMEDY}"
        )
    return matrix * (matrix_bytes or model_bytes) + channels * (kernel - 1) * model_bytes


def _make_compressed_layout(config: Config, types: Sequence[str]) -> KvLayout:
    """Size DeepSeek V4, whose KV is always FP8.

    vLLM packs the compressed KV of all layers into one block. It keeps the windows and the
    compressors' states in further blocks of that size, which are stored whole.
    """
    if not set(types) <= {WINDOW, COMPRESSED_4, COMPRESSED_128}:
        raise ValueError(f"config.json mixes compressed attention with other layer types: {REMEDY}")
    head_size = get_count(config, "head_dim")
    window = get_count(config, "sliding_window")
    # The positional values keep 16 bits, and every 64 values have a scale of one byte.
    row_bytes = head_size + _count_position_values(config) + head_size // 64
    index_bytes = _count_fp8_bytes(get_count(config, "index_head_dim"))
    layers = Counter(types)

    def count_page_bytes(rows: int, size: int) -> int:
        return _round_up(rows * size, _PAGE_STEP_BYTES)

    block_bytes = layers[COMPRESSED_4] * count_page_bytes(CHUNK_TOKENS // 4, row_bytes)
    block_bytes += layers[COMPRESSED_4] * count_page_bytes(CHUNK_TOKENS // 4, index_bytes)
    block_bytes += layers[COMPRESSED_128] * count_page_bytes(CHUNK_TOKENS // 128, row_bytes)

    # A block of the tail has one page of each layer in a group. All groups have the same size:
    # the one that needs the least padding, and keeps the 4-fold layers together.
    layers[WINDOW] = len(types)  # every layer also has a window
    pages = _COMPRESSOR_PAGES | {WINDOW: _divide_up(window, _WINDOW_PAGE_TOKENS)}
    group = min(
        range(len(types), max(1, layers[COMPRESSED_4]) - 1, -1),
        key=lambda size: sum(-count % size for count in layers.values()),
    )
    block_bytes = max(block_bytes, group * count_page_bytes(_WINDOW_PAGE_TOKENS, row_bytes))
    tail_blocks = sum(_divide_up(layers[kind], group) * pages[kind] for kind in pages)
    tail_bytes = tail_blocks * block_bytes
    token_bytes = _divide_up(block_bytes, CHUNK_TOKENS)
    part = f"its last window and the compressors' states ({format_rounded_size(tail_bytes)})"
    notes = (_describe_layers(types, 8), *_describe_tails(token_bytes, [part]))
    return KvLayout(token_bytes, (Tail(window, tail_bytes),), notes=notes)


def _find_value_bits(config: Config, kv_cache_dtype: str) -> int:
    if kv_cache_dtype != "auto":
        return 8 if kv_cache_dtype.startswith("fp8") else 16
    quantization = get_section(config, "quantization_config")
    scheme = quantization.get("kv_cache_scheme") or quantization.get("kv_cache_quant_algo")
    if isinstance(scheme, dict):
        return get_count(scheme, "num_bits")
    if str(scheme).lower() == "fp8" and str(quantization.get("quant_method")).startswith(
        "modelopt"
    ):
        return 8
    return 8 * _find_model_bytes(config)


def _find_model_bytes(config: Config) -> int:
    return _find_dtype_bytes(config, "dtype", "torch_dtype") or _VALUE_BYTES["float16"]


def _find_dtype_bytes(config: Config, *names: str) -> int:
    """Return the size of the type in the first of these fields that is set, or 0."""
    for name in names:
        dtype = str(config.get(name) or "auto")
        if dtype in _VALUE_BYTES:
            return _VALUE_BYTES[dtype]
        if dtype != "auto":
            raise ValueError(f"config.json has the unknown {name} {dtype!r:.40}: {REMEDY}")
    return 0


def _describe_layers(types: Sequence[str], bits: int) -> str:
    counts = ", ".join(f"{count} {kind}" for kind, count in Counter(types).items())
    return f"Layers: {counts}. The KV cache has {bits}-bit values."


def _describe_tails(token_bytes: int, parts: Sequence[str]) -> list[str]:
    if not parts:
        return []
    return [
        (
            f"Besides {format_rounded_size(token_bytes)} per token, each prompt is assumed to "
            f"store {' and '.join(parts)}. The size per token is the average over this trace."
        ),
        (
            "Every shared chunk counts as a hit. With this model, vLLM misses a prefix the first "
            "time that a prompt branches off it, so the hits and the saving can be too high."
        ),
    ]


def _count_distinct(chains: Sequence[Sequence[Hashable]]) -> int:
    return len({chunk for chain in chains for chunk in chain})


def _divide_up(value: int, divisor: int) -> int:
    return -(-value // divisor)


def _round_up(value: int, step: int) -> int:
    return _divide_up(value, step) * step
