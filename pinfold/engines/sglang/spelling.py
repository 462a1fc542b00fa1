"""Gives SGLang's arguments the default's spelling, where they select the same files and kernels."""

from __future__ import annotations

import json
from copy import copy
from typing import Any, Final

from sglang.srt import runtime_context
from sglang.srt.configs import model_config

from pinfold.engines.identity.loaders import (
    SAFETENSORS_FORMATS,
    STREAMING_FORMAT,
    has_one_set_of_safetensors,
    remove_speed_options,
)
from pinfold.engines.versions import require_attributes

PLAIN_METHODS: Final = frozenset(
    {"awq", "awq_marlin", "compressed-tensors", "fp8", "gptq", "gptq_marlin", "quark", "w4afp8"}
)
"""SGLang chooses kernels by whether `--quantization` names others, such as `modelopt_fp4`."""
FLAG_READERS: Final = ("gpt_oss", "minimax_m3", "nemotron4")
"""The model types for which SGLang reads or fills in `--quantization` on every device."""


def respell_arguments() -> dict[str, Any]:
    """Return the arguments that count under another value than they have."""
    args = runtime_context.get_model()
    draft = runtime_context.get_spec()
    given = runtime_context.get_context().server_args
    model = runtime_context.process_model_config()
    require_attributes("SGLang", args, "load_format", "model_loader_extra_config", "model_path")
    require_attributes("SGLang", draft, "speculative_draft_model_path")
    values: dict[str, Any] = {}
    if _has_only_speed_options(args.model_loader_extra_config):
        values["model_loader_extra_config"] = "{}"
    # Where `auto` would read other files, SGLang has already replaced it, as by `mistral`.
    if args.load_format in SAFETENSORS_FORMATS:
        values["load_format"] = "auto"
    if draft.speculative_draft_model_path not in (None, args.model_path):
        return values  # the other flags also apply to the draft model's own checkpoint
    if args.load_format == STREAMING_FORMAT and has_one_set_of_safetensors(given.model_path):
        values["load_format"] = "auto"
    if given.dtype != "auto" and _has_default_dtype(given, model):
        values["dtype"] = "auto"
    if given.quantization in PLAIN_METHODS and _has_default_quantization(model):
        if not _may_read_quantization_flag(model):
            values["quantization"] = None
        if given.speculative_draft_model_quantization is None:  # it has inherited the flag
            values["speculative_draft_model_quantization"] = None
    return values


def _has_only_speed_options(options: Any) -> bool:
    parsed = json.loads(options) if options and isinstance(options, str) else options
    return bool(parsed) and not remove_speed_options(parsed)


def _has_default_dtype(given: Any, model: Any) -> bool:
    require_attributes("SGLang", given, "_resolved_overrides")
    require_attributes("SGLang", model_config, "_get_and_verify_dtype")
    if any("dtype" in fields for _, fields in given._resolved_overrides):
        return False  # SGLang sets it for this model, so the default is not spelled `auto`
    return bool(model.dtype == model_config._get_and_verify_dtype(model.hf_text_config, "auto"))


def _has_default_quantization(model: Any) -> bool:
    """`--quantization awq` repeats an AWQ checkpoint's method, but turns Marlin's kernels off."""
    require_attributes("SGLang", model, "_verify_quantization")
    without_flag = copy(model)
    without_flag.quantization = None
    try:
        without_flag._verify_quantization()
    except ValueError:  # the checkpoint needs the flag
        return False
    return bool(without_flag.quantization == model.quantization)


def _may_read_quantization_flag(model: Any) -> bool:
    """On Blackwell, SGLang fills the flag in for models with experts, or chooses kernels by it."""
    configs = model.hf_config, model.hf_text_config
    if any(config.model_type.startswith(FLAG_READERS) for config in configs):
        return True
    has_experts = any("experts" in name for name in vars(model.hf_text_config))
    return has_experts and bool(runtime_context.get_platform().is_sm100)
