"""The SGLang adapter: a HiCache storage backend that several servers share.

    --hicache-storage-backend dynamic --hicache-storage-backend-extra-config
        '{"backend_name": "pinfold", "interface_v1": 1, "module_path": "pinfold.engines.sglang",
          "class_name": "PinfoldStorage", "endpoint": "tcp://HOST:7400"}'

SGLang calls the backend from threads that may block. With `interface_v1`, pages move directly
between SGLang's host pool and the cache. See `docs/engines/sglang.md`.
"""

from __future__ import annotations

import logging
import os
import time
from itertools import accumulate, compress
from pathlib import Path
from typing import Any, Final
from uuid import uuid4

import torch
from sglang.srt import runtime_context
from sglang.srt.mem_cache.hicache_storage import HiCacheStorage, PoolHitPolicy, PoolTransferResult
from sglang.version import __version__

from pinfold.core.ids import Key, Layout
from pinfold.engines.chunks import Chunks, count_chunk_blocks, view_memory_at_address
from pinfold.engines.identity import (
    Identity,
    Unidentified,
    Weights,
    check_version,
    extract_model_config_fields,
    find_cached_hub_commit,
    hash_json_value,
    identify_model_weights,
    read_non_none_attributes,
)

log = logging.getLogger(__name__)
THEIRS: Final = frozenset(
    {
        "backend_name",
        "module_path",
        "class_name",
        "interface_v1",
        "file_storage_path",
        "hicache_storage_pass_prefix_keys",
        "prefetch_threshold",
        "prefetch_timeout_base",
        "prefetch_timeout_per_ki_token",
    }
)
"""The options that SGLang itself reads or adds."""
TESTED: Final = ("0.5.23", "1.0.1")
POOLS: Final = ("kv", "swa", "mamba", "draft", "draft_swa")
"""The supported host pools."""


class PinfoldStorage(HiCacheStorage):
    """Stores SGLang's pages in a cluster. `docs/engines/sglang.md` lists the options."""

    def __init__(self, storage_config: Any, kwargs: Any = None) -> None:
        options = {
            name: value for name, value in storage_config.extra_config.items() if name not in THEIRS
        }
        self._tenant = options.pop("tenant", "default")
        self._identity_options = {
            name: options.pop(name, "") for name in ("model", "revision", "revision_file")
        }
        self._config = storage_config
        served = (
            runtime_context.get_serving().served_model_name
            if _is_running_in_sglang_server()
            else storage_config.model_name
        )
        self._label = self._identity_options["model"] or served or ""
        self._chunks = Chunks(**options, label=self._label, log=log)
        self._buffers_per_page = 1
        self._pools: dict[str, tuple[str, int]] = {}
        """For each extra pool: the suffix of its page names, and the number of blocks per page."""

    def register_mem_pool_host(self, mem_pool_host: Any) -> None:
        """Register the host pool, and compute the model identity, which covers its layout."""
        super().register_mem_pool_host(mem_pool_host)
        pool, config = mem_pool_host, self._config
        direct = bool(config.extra_config.get("interface_v1"))
        sizes = (
            pool.get_page_buffer_meta(torch.arange(pool.page_size))[1]
            if direct
            else [pool.get_dummy_flat_data_page().nbytes]
        )
        self._buffers_per_page, self._blocks_per_page = len(sizes), count_chunk_blocks(*sizes)
        is_replicated = getattr(config, "is_rank_replicated", config.is_mla_model)
        heads = () if is_replicated else ("tp_rank", "tp_size")
        ranks = read_non_none_attributes(
            config,
            *heads,
            "pp_rank",
            "pp_size",
            "attn_cp_rank",
            "attn_cp_size",
            "dcp_rank",
            "dcp_size",
        )
        layout = {
            "parallel": ranks,
            "pool": _collect_pool_identity_fields(pool),
            "interface_v1": direct,
        }
        server_id = uuid4().hex
        if is_replicated and config.tp_size > 1 and torch.distributed.is_initialized():
            # All ranks attach the backend together, so none waits here for long.
            server_id = runtime_context.get_parallel().attn_tp_group.broadcast_object(server_id)
        self.identity = _build_identity(layout, self._label, server_id, **self._identity_options)

    def register_mem_host_pool_v2(self, host_pool: Any, host_pool_name: str) -> None:
        """Register an extra pool of a hybrid model.

        Unless it is an MLA pool, each rank has its own pages.
        """
        name = str(host_pool_name)
        if name not in POOLS:
            raise ValueError(
                f"pinfold does not support this model's {name} pool (only {', '.join(POOLS)}); "
                "use another backend"
            )
        super().register_mem_host_pool_v2(host_pool, host_pool_name)
        if name != "kv":
            rank = (
                None
                if type(host_pool).__name__.startswith("MLA")
                else (self._config.tp_rank, self._config.tp_size)
            )
            layout = hash_json_value([_collect_pool_identity_fields(host_pool), rank])
            self._pools[name] = (
                f".{name}.{layout}",
                count_chunk_blocks(host_pool.get_dummy_flat_data_page().nbytes),
            )

    def clear(self) -> None:
        """Clear the cache by switching to a new identity.

        Deleting the old pages would not be enough: another server may still be writing them.
        """
        self.identity.reset()

    def _make_key(self, page: str, pool: str = "kv") -> Key:
        suffix, blocks = ("", self._blocks_per_page) if pool == "kv" else self._pools[str(pool)]
        return Key(self._tenant, *self.identity.name, Layout(), page + suffix, blocks)

    def batch_exists(self, keys: list[str], extra_info: Any = None) -> int:
        """Return the number of leading pages that are cached."""
        if prefix := _get_prefix_keys(extra_info):
            self._chunks.use(list(map(self._make_key, prefix + keys)))
        found = self._chunks.find(list(map(self._make_key, keys)), 0, chain=not prefix)
        return [*found, False].index(False)

    def exists(self, key: str) -> bool:
        return self.batch_exists([key]) == 1

    def batch_exists_v2(
        self, keys: list[str], pool_transfers: Any = None, extra_info: Any = None
    ) -> Any:
        """Return the prefix lengths that all pools can restore.

        A sliding window or a recurrent state needs only the last pages of a prefix.
        """
        pages = self.batch_exists(keys, extra_info)
        hits, lengths = {"kv": pages}, list(range(1, pages + 1))
        for transfer in pool_transfers or ():
            found = self._chunks.find(
                [self._make_key(key, transfer.name) for key in keys[:pages]], 0, chain=False
            )
            needed = (
                max(1, len(transfer.keys or ()))
                if transfer.hit_policy == PoolHitPolicy.TRAILING_PAGES
                else pages
            )
            runs = list(accumulate(found, lambda run, hit: run + 1 if hit else 0, initial=0))
            usable = {length for length, run in enumerate(runs) if run >= min(length, needed)}
            hits[transfer.name], lengths = (
                max(usable),
                [length for length in lengths if length in usable],
            )
        return PoolTransferResult(
            max(lengths, default=0), {name: count for name, count in hits.items() if count}, lengths
        )

    def batch_set_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[str, list[bool]]:
        return {transfer.name: self._transfer_pages(transfer, store=True) for transfer in transfers}

    def batch_get_v2(self, transfers: list[Any], extra_info: Any = None) -> dict[str, list[bool]]:
        return {
            transfer.name: self._transfer_pages(transfer, store=False) for transfer in transfers
        }

    def _transfer_pages(self, transfer: Any, *, store: bool) -> list[bool]:
        pool, keys, indices = (
            self.registered_pools[transfer.name],
            transfer.keys or [],
            transfer.host_indices,
        )
        if not keys or indices is None or len(indices) != len(keys) * pool.page_size:
            return [False] * len(keys)
        if transfer.name == "kv" and self._config.extra_config.get("interface_v1"):
            return (self.batch_set_v1 if store else self.batch_get_v1)(keys, indices)
        starts = indices[:: pool.page_size].tolist()
        pages = [
            pool.get_data_page(start).contiguous() if store else pool.get_dummy_flat_data_page()
            for start in starts
        ]
        chunks = [
            (self._make_key(key, transfer.name), [view_page_as_bytes(page)])
            for key, page in zip(keys, pages, strict=True)
        ]
        if store:
            return self._chunks.store(chunks)
        loaded = self._chunks.load(chunks)
        for start, page in compress(zip(starts, pages, strict=True), loaded):
            pool.set_from_flat_data_page(start, page)
        return loaded

    def _make_keys_and_buffers(
        self, keys: list[str], host_indices: Any
    ) -> list[tuple[Key, list[memoryview]]]:
        """Return each page's cache key and its memory in the host pool, for zero-copy transfers."""
        memory = [
            view_memory_at_address(*part)
            for part in zip(*self.mem_pool_host.get_page_buffer_meta(host_indices), strict=True)
        ]
        return [
            (
                self._make_key(key),
                memory[index * self._buffers_per_page : (index + 1) * self._buffers_per_page],
            )
            for index, key in enumerate(keys)
        ]

    def batch_set_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        self._chunks.link(list(map(self._make_key, _get_prefix_keys(extra_info)[-1:] + keys)))
        return self._chunks.store(self._make_keys_and_buffers(keys, host_indices))

    def batch_get_v1(
        self, keys: list[str], host_indices: Any, extra_info: Any = None
    ) -> list[bool]:
        return self._chunks.load(self._make_keys_and_buffers(keys, host_indices))

    def batch_set(
        self,
        keys: list[str],
        values: Any = None,
        target_locations: Any = None,
        target_sizes: Any = None,
    ) -> bool:
        self._chunks.link(list(map(self._make_key, keys)))
        pages = [page.contiguous() for page in values]
        return all(
            self._chunks.store(
                [
                    (self._make_key(key), [view_page_as_bytes(page)])
                    for key, page in zip(keys, pages, strict=True)
                ]
            )
        )

    def batch_get(
        self, keys: list[str], target_locations: Any = None, target_sizes: Any = None
    ) -> list[Any]:
        loaded = self._chunks.load(
            [
                (self._make_key(key), [view_page_as_bytes(page)])
                for key, page in zip(keys, target_locations, strict=True)
            ]
        )
        return [
            page if is_loaded else None
            for page, is_loaded in zip(target_locations, loaded, strict=True)
        ]

    def set(
        self, key: str, value: Any = None, target_location: Any = None, target_sizes: Any = None
    ) -> bool:
        return self.batch_set([key], [value])

    def get(self, key: str, target_location: Any = None, target_sizes: Any = None) -> Any:
        return self.batch_get([key], [target_location])[0]

    def close(self) -> None:
        log.info("pinfold: pages by outcome: %s", dict(self._chunks.take_counts()))
        self._chunks.close()


class _ServerIdentity(Identity):
    """An identity whose private names are equal on all ranks that have the same `server_id`.

    With MLA, every rank loads the pages that rank 0 stores. SGLang sends each reset to all ranks,
    so their reset counts are equal.
    """

    def __init__(self, server_id: str, *args: Any, **options: Any) -> None:
        self._server_id, self._resets = server_id, 0
        super().__init__(*args, **options)

    def reset(self) -> None:
        self._resets += 1
        super().reset()

    def switch_to_unshared_identity(self, reason: str) -> None:
        log.warning("pinfold: not sharing KV with other engines: %s", reason)
        self._set_name_from_weights(
            Weights(self._model, f"private-{hash_json_value([self._server_id, self._resets])}")
        )


def _get_prefix_keys(extra_info: Any) -> list[str]:
    """Return the keys of the pages that precede those of a call.

    SGLang passes them only with `hicache_storage_pass_prefix_keys`.
    """
    return list(getattr(extra_info, "prefix_keys", None) or ())


def _collect_pool_identity_fields(pool: Any) -> dict[str, Any]:
    names = (
        "dtype",
        "temporal_dtype",
        "layout",
        "page_size",
        "size_per_token",
        "start_layer",
        "end_layer",
        "storage_format_tag",
    )
    return {"type": type(pool).__name__} | read_non_none_attributes(pool, *names)


def _is_running_in_sglang_server() -> bool:
    """Return whether this is an SGLang server, and not library use without server arguments."""
    try:
        runtime_context.get_model()
    except ValueError:
        return False
    return True


def _build_identity(
    layout: dict[str, Any],
    alias: str,
    server_id: str,
    *,
    model: str,
    revision: str,
    revision_file: str,
) -> Identity:
    if not _is_running_in_sglang_server():
        return _ServerIdentity(
            server_id,
            alias,
            layout,
            lambda: identify_model_weights(""),
            revision=revision,
            revision_file=revision_file,
            log=log,
        )
    args, draft, started_ns = (
        runtime_context.get_model(),
        runtime_context.get_spec(),
        _process_start_ns(),
    )

    def identify_weights(
        path: str, version: str | None, load_format: str, file: str = "config.json"
    ) -> Weights:
        commit = find_cached_hub_commit(path, version, args.download_dir, file)
        return identify_model_weights(path, commit, load_format=load_format, loaded_ns=started_ns)

    parts = layout | {
        "engine": check_version("SGLang", __version__, TESTED, log),
        "config": extract_model_config_fields(runtime_context.process_model_config().hf_config),
        "model": read_non_none_attributes(
            args,
            "load_format",
            "model_loader_extra_config",
            "model_impl",
            "json_model_override_args",
            "context_length",
            "dtype",
            "quantization",
            "modelopt_quant",
            "rl_quant_profile",
            "kv_cache_dtype",
            "is_embedding",
        ),
        "attention": runtime_context.attention_backends(),
        "draft": read_non_none_attributes(
            draft,
            "speculative_algorithm",
            "speculative_draft_model_quantization",
            "speculative_draft_kv_cache_dtype",
            "speculative_draft_attention_backend",
        ),
    }
    try:
        if draft.speculative_draft_model_path not in (None, args.model_path):
            source = draft.speculative_draft_model_path, draft.speculative_draft_model_revision
            parts["draft"]["weights"] = identify_weights(
                *source, draft.speculative_draft_load_format or args.load_format
            )
        if args.quantization_param_path:
            parts["kv_scales"] = identify_weights(args.quantization_param_path, None, "auto")
        # Page hashes contain the LoRA adapter's ID. The ID is random for adapters loaded at run
        # time, but depends only on name and path for those given at startup, so identify their
        # weights.
        adapters = runtime_context.get_lora().lora_paths or ()
        parts["lora"] = {
            each.lora_name: identify_weights(each.lora_path, None, "auto", "adapter_config.json")
            for each in adapters
        }
    except Unidentified as error:
        log.warning(
            "pinfold: not sharing KV with other engines: cannot identify a draft model or "
            "adapter: %s",
            error,
        )
        parts["private"] = server_id
    log.info(
        "pinfold: PYTHONHASHSEED=%s (SGLang's page hashes do not depend on it)",
        os.environ.get("PYTHONHASHSEED"),
    )
    identity = _ServerIdentity(
        server_id,
        model or args.model_path.rstrip("/"),
        parts,
        lambda: identify_weights(args.model_path, args.revision, args.load_format),
        revision=revision,
        revision_file=revision_file,
        loaded_ns=started_ns,
        dummy=args.load_format == "dummy",
        log=log,
    )
    if any(
        {"weight_version", "model_path"} & fields.keys()
        for _, fields in runtime_context.get_context().overrides_log()
    ):
        identity.switch_to_unshared_identity(
            "the weights were updated before the storage backend was attached"
        )
    return identity


def _process_start_ns() -> int:
    """Return this process's wall-clock start time, which precedes its loading of any weights."""
    ticks = int(Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])
    return (
        time.time_ns()
        - time.clock_gettime_ns(time.CLOCK_BOOTTIME)
        + ticks * 10**9 // os.sysconf("SC_CLK_TCK")
    )


def view_page_as_bytes(page: Any) -> memoryview:
    """Return a flat byte view of a contiguous tensor."""
    return view_memory_at_address(page.data_ptr(), page.nbytes)
