"""The arguments and environment variables of an SGLang server that may change its KV.

`settings.toml` classifies them. A setting counts only if it differs from its default.
"""

from __future__ import annotations

import os
from collections.abc import Collection
from pathlib import Path
from typing import Any, Final

from sglang.srt import runtime_context
from sglang.srt.configs.hybrid_arch import mambaish_config
from sglang.srt.configs.model_config import is_deepseek_dsa, is_minimax_sparse
from sglang.srt.environ import EnvField, Envs
from sglang.srt.model_loader.utils import ModelImpl, get_resolved_model_impl
from sglang.srt.server_args import ServerArgs
from sglang.version import __version__

from pinfold.engines.identity.classification import Classification
from pinfold.engines.versions import require_attributes

SETTINGS: Final = Classification(Path(__file__).with_suffix(".toml"))
READ_AS_GIVEN: Final = frozenset(
    {
        "enable_megamoe_for_layernorm_sp",
        "enable_tf32_matmul",
        "flashinfer_a2a_dispatch_type",
        "fp4_gemm_runner_backend",
        "fp8_gemm_runner_backend",
        "mm_process_config",
        "moe_runner_backend",
        "prefill_kv_cache_dequant_dtype",
        "speculative_moe_runner_backend",
    }
)
"""Arguments whose default SGLang replaces by model, device or role, without changing the format of
the KV. Only the operator's own choice counts. All others count as SGLang has resolved them.
"""
IDENTITY_TRAITS: Final = frozenset(
    {"compressed_attention", "context_parallel", "draft", "recurrent", "sparse_attention"}
)
"""Traits that are part of the identity themselves. Release 0.6 could give such servers one identity
for different formats, so they must not find its pages, even with default settings.
"""
QUICK_REDUCE_VARIABLES: Final = (
    "ROCM_QUICK_REDUCE_QUANTIZATION",
    "ROCM_QUICK_REDUCE_CAST_BF16_TO_FP16",
    "ROCM_QUICK_REDUCE_MAX_SIZE_BYTES_MB",
)
"""The first turns on a lossy all-reduce. The others have no effect without it."""
ALWAYS_RUNS_CHECKPOINT_CODE: Final = __version__.partition("+")[0] in ("0.5.23", "1.0.1")
"""Whether SGLang's transformers backend ignores `--trust-remote-code`."""


def describe_settings(storage_config: Any) -> dict[str, Any]:
    """Return the settings of this server's identity. A plain server with defaults has none."""
    traits = _find_traits(storage_config)
    settings = SETTINGS.describe(_read_changed_arguments(traits) | _read_changed_variables(traits))
    if included := traits & IDENTITY_TRAITS:
        settings["traits"] = sorted(included)
    return settings


def _find_traits(storage_config: Any) -> set[str]:
    model = runtime_context.process_model_config()
    require_attributes("SGLang", model, "quantization")
    traits = {
        # DeepSeek V4 and ERNIE 5.5, each of which has only this backend.
        "compressed_attention": {"dsv4", "ernie55"} & set(runtime_context.attention_backends()),
        "context_parallel": storage_config.attn_cp_size > 1 or storage_config.dcp_size > 1,
        # N-gram drafts come from a table, and have no KV.
        "draft": runtime_context.get_spec().speculative_algorithm not in (None, "NGRAM"),
        "optional_code": _has_optional_code(model),
        "quantized": model.quantization,
        "recurrent": mambaish_config(model) is not None,
        "sparse_attention": is_deepseek_dsa(model.hf_config) or is_minimax_sparse(model.hf_config),
    }
    return {name for name, applies in traits.items() if applies}


def _has_optional_code(model: Any) -> bool:
    """Return whether `--trust-remote-code` chooses between two implementations of the model."""
    own_classes = getattr(model.hf_config, "auto_map", None) or ()
    if ALWAYS_RUNS_CHECKPOINT_CODE or "AutoModel" not in own_classes:
        return False
    return bool(get_resolved_model_impl(model) == ModelImpl.TRANSFORMERS)


def _read_changed_arguments(traits: Collection[str]) -> dict[str, Any]:
    context = runtime_context.get_context()
    require_attributes("SGLang", context, "server_args", "config_leaf")
    defaults = ServerArgs(model_path="")
    changed = {}
    for name in ServerArgs.__struct_fields__:
        if not SETTINGS.may_change_kv(f"args.{name}", traits):
            continue
        if name in READ_AS_GIVEN:
            value = getattr(context.server_args, name)
        else:
            value = context.config_leaf(name)
        if value != getattr(defaults, name):
            changed[f"args.{name}"] = value
    return changed


def _read_changed_variables(traits: Collection[str]) -> dict[str, Any]:
    changed = {}
    for name, variable in vars(Envs).items():
        if isinstance(variable, EnvField) and SETTINGS.may_change_kv(f"envs.{name}", traits):
            default = variable.default() if callable(variable.default) else variable.default
            if (value := variable.get()) != default:
                changed[f"envs.{name}"] = value
    return changed | _read_undeclared_variables()


def _read_undeclared_variables() -> dict[str, str]:
    """SGLang reads these without declaring them."""
    names = ["SGLANG_PP_LAYER_PARTITION"]
    if os.environ.get("ROCM_QUICK_REDUCE_QUANTIZATION") not in (None, "", "NONE"):
        names += QUICK_REDUCE_VARIABLES
    return {f"envs.{name}": value for name in names if (value := os.environ.get(name))}
