"""Small instances of SGLang's real host pools, for all tested versions."""

import inspect
from types import SimpleNamespace

from tests.engines.test_sglang import PAGE, PAGES, make_host_pool

HOST_PAGES = 4 * PAGES
OPTIONS = {"layout": "page_first", "pin_memory": False}


def make_mha_pool():
    import torch

    return make_host_pool(torch.bfloat16, "page_first")


def make_mla_pool():
    import torch
    from sglang.srt.mem_cache.device_pool_info import MLABufferInfo
    from sglang.srt.mem_cache.pool_host.mla import MLATokenToKVPoolHost

    info = MLABufferInfo(
        buffers=tuple(torch.zeros(PAGE * PAGES, 1, 24, dtype=torch.bfloat16) for _ in range(2)),
        data_ptrs=torch.zeros(2, dtype=torch.uint64),
        layer_indices=(0, 1),
        device_layer_num=2,
        page_size=PAGE,
        kv_lora_rank=16,
        qk_rope_head_dim=8,
        kv_cache_dim=24,
        dtype=torch.bfloat16,
        device=torch.device("cpu"),
    )
    layers = {"start_layer": 0, "end_layer": 2, "target_layer_num": 2}
    return MLATokenToKVPoolHost(
        info, 2.0, 0, PAGE, device_capacity_tokens=PAGE * PAGES, **layers, **OPTIONS
    )


def make_logical_pool():
    from sglang.srt.mem_cache.memory_pool_host import LogicalHostPool

    return LogicalHostPool(HOST_PAGES * PAGE, PAGE, "page_first")


def make_indexer_pool(**options):
    import torch
    from sglang.srt.mem_cache import device_pool_info
    from sglang.srt.mem_cache.pool_host.dsa import DSAIndexerPoolHost

    buffers = tuple(torch.zeros(PAGES, PAGE * 132, dtype=torch.uint8) for _ in range(2))
    if "decl" in inspect.signature(DSAIndexerPoolHost).parameters:  # before SGLang 1.0
        from sglang.srt.mem_cache.pool_host.host_pool_decl import HostPoolStorageInfo

        layers = {"start_layer": 0, "end_layer": 2, "layer_num": 2, "layer_shard_enabled": False}
        declaration = SimpleNamespace(
            device_pool=SimpleNamespace(
                store_dtype=torch.uint8, device="cpu", index_k_with_scale_buffer=buffers, **layers
            ),
            storage_info=HostPoolStorageInfo(bytes_per_token_per_layer=132, dtype=torch.uint8),
            owned_device_layers=None,
        )
        return DSAIndexerPoolHost(declaration, make_mla_pool(), pin_memory=False)
    info = device_pool_info.IndexKeyBufferInfo(
        page_size=PAGE,
        buffers=buffers,
        compress_ratio=1,
        key_layout=device_pool_info.IndexKeyLayout.PAGED_FP8_KEYS_WITH_SCALES,
    )
    return DSAIndexerPoolHost(
        info,
        layer_mapping={0: 0, 1: 1},
        target_device_layer_num=2,
        num_host_pages=HOST_PAGES,
        transfer_page_size=PAGE,
        buffer_device="cpu",
        dtype=torch.uint8,
        io_backend="direct",
        **OPTIONS | options,
    )


def make_compressed_pool():
    import torch
    from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4PagedHostPool

    buffers = [torch.zeros(PAGES, 512, dtype=torch.uint8) for _ in range(2)]
    return DeepSeekV4PagedHostPool("pool", buffers, 512, HOST_PAGES, PAGE, **OPTIONS)


def make_state_pool():
    import torch
    from sglang.srt.mem_cache.memory_pool_host import DeepSeekV4StateHostPool

    pages = torch.zeros(PAGES, 256, dtype=torch.uint8)
    # SGLang 1.0 reads `pages`, and older versions `kv_score_buffer`.
    state = SimpleNamespace(
        ring_size=4, pages=pages, kv_score_buffer=SimpleNamespace(kv_score=pages.view(-1, 64))
    )
    return DeepSeekV4StateHostPool("pool", [state, state], HOST_PAGES, PAGE, **OPTIONS)
