"""The option `shards`: chunks that engines of different tensor-parallel sizes can share.

Each shard holds a fixed range of KV heads. In vLLM's head-major layout, such a range is one range
of bytes in a page, so a worker splits its pages into equal parts.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final, NoReturn

import torch

LAYOUT: Final = "LBHNC"
SPECULATION_WITHOUT_KV: Final = ("ngram", "ngram_gpu", "suffix")


def _refuse(what: str) -> NoReturn:
    raise ValueError(f"pinfold: the option shards does not support {what}; remove the option")


def has_draft_model(config: Any) -> bool:
    speculative = config.speculative_config
    return speculative is not None and speculative.method not in SPECULATION_WITHOUT_KV


def has_context_parallelism(config: Any) -> bool:
    parallel = config.parallel_config
    sizes = parallel.decode_context_parallel_size, parallel.prefill_context_parallel_size
    return bool(max(sizes) > 1)


def is_quantized_while_loading(model: Any) -> bool:
    """Each rank then chooses its scales from its own part of the weights."""
    return bool(model.quantization) and model.model_arch_config.quantization_config is None


def _is_mla_with_mtp(config: Any) -> bool:
    """Every rank then has the whole KV of the draft layers, as of the model's own."""
    speculative = config.speculative_config
    if speculative.method != "mtp" or not config.model_config.use_mla:
        return False
    draft = speculative.draft_model_config
    return bool(draft.use_mla) and not is_quantized_while_loading(draft)


def check_engine_can_be_sharded(config: Any, shards: Any, *, uses_pool: bool) -> None:
    """Raise ValueError unless the engine's KV is the same at every tensor-parallel size."""
    model = config.model_config
    parallel = config.parallel_config
    if type(shards) is not int or shards < 1:
        raise ValueError(f"pinfold: the option shards must be a positive integer, not {shards!r}")
    if uses_pool:
        _refuse("vLLM's staging pool")
    if parallel.pipeline_parallel_size > 1:
        _refuse("pipeline parallelism")
    if has_context_parallelism(config):
        _refuse("context parallelism")
    if has_draft_model(config) and not _is_mla_with_mtp(config):
        _refuse(f"the draft model of the speculative method {config.speculative_config.method}")
    if is_quantized_while_loading(model):
        _refuse("quantization during loading, whose scales depend on the tensor-parallel size")
    if model.use_mla and shards != 1:
        raise ValueError(f"pinfold: the option shards must be 1 for an MLA model, not {shards}")
    if not model.use_mla and (heads := model.get_total_num_kv_heads()) % shards:
        raise ValueError(
            f"pinfold: the option shards is {shards}, but must divide the model's {heads} KV heads"
        )


def count_shards_per_worker(shards: int, distinct_workers: int) -> int:
    """`distinct_workers` counts ranks with equal KV once."""
    if shards % distinct_workers:
        raise ValueError(
            f"pinfold: the option shards is {shards}, but must be a multiple of "
            f"{distinct_workers}, the number of this engine's ranks with different KV heads"
        )
    return shards // distinct_workers


def check_layers_can_be_sharded(
    layout: str, layers: Mapping[str, Any], refs: Sequence[Any]
) -> None:
    """Raise ValueError unless vLLM certifies that each page is one range of whole heads.

    `layers` are one group's KV tensors, and `refs` are vLLM's descriptions of them.
    """
    if layout != LAYOUT:
        _refuse(f"the KV cache layout {layout}, only {LAYOUT}")
    if len(refs) != len(layers) or any(ref.mapping is None for ref in refs):
        _refuse("layers that are packed into common pages")
    for (name, layer), ref in zip(layers.items(), refs, strict=True):
        runs = ref.mapping.runs
        is_one_range = len(runs) == 1 == runs[0].num_fragments
        if not (ref.mapping.parallelism_agnostic and is_one_range and layer.dim() == 4):
            _refuse(f"the layer {name}, whose KV depends on the parallel layout")


def find_misplaced_heads(
    layers: Mapping[str, Any],
    refs: Sequence[Any],
    shards: int,
    blocks_per_chunk: int,
    store: Callable[[list[int]], Mapping[int, Any]],
) -> str:
    """Test the split on the model's own KV tensors. Describe the first wrong shard, or return "".

    A round trip cannot find this error, because a store and a load would be wrong alike. `store`
    returns the chunk of the given blocks, by shard. The tensors are restored afterwards.
    """
    pages = [layer[1].view(torch.uint8) for layer in layers.values()]
    expected: dict[int, list[Any]] = {}
    with torch.inference_mode():
        saved = [page.to("cpu", copy=True) for page in pages]
        for page, ref in zip(pages, refs, strict=True):
            # vLLM's mapping gives the position of this worker's heads among all heads.
            head_bytes = page[0].numel()
            first = ref.mapping.runs[0].canonical_offset // head_bytes
            per_shard = ref.mapping.canonical_page_size_bytes // head_bytes // shards
            heads = torch.arange(first, first + len(page), device="cpu")
            marks = (heads % 255 + 1).to(torch.uint8)[:, None].repeat(1, head_bytes)
            page.copy_(marks.view(page.shape))
            for shard in (heads // per_shard).unique().tolist():
                expected.setdefault(shard, []).append(marks[heads // per_shard == shard].view(-1))
        stored = store([1] * blocks_per_chunk)
        for page, original in zip(pages, saved, strict=True):
            page.copy_(original)
    for shard in sorted(expected.keys() | stored.keys()):
        if shard not in stored or shard not in expected:
            return f"this worker has the heads of shards {sorted(expected)}, not {sorted(stored)}"
        chunk = torch.cat([marks.repeat(blocks_per_chunk) for marks in expected[shard]])
        if not torch.equal(stored[shard].view(torch.uint8), chunk):
            return f"shard {shard} contains other KV heads than its own"
    return ""
