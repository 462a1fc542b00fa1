"""Gives vLLM's loader flags the default's spelling, where they select the default's files."""

from __future__ import annotations

from fnmatch import fnmatch
from pathlib import Path
from typing import Any

from vllm.transformers_utils.repo_utils import list_filtered_repo_files

from pinfold.engines.identity.loaders import (
    SAFETENSORS_FORMATS,
    STREAMING_FORMAT,
    has_one_set_of_safetensors,
    remove_speed_options,
)
from pinfold.engines.vllm.shards import has_draft_model


def respell_loader_flags(config: Any) -> dict[str, Any]:
    """Return the fields of `load_config` that count under another value than they have."""
    load = config.load_config
    models = [config.model_config]
    if has_draft_model(config) and config.speculative_config.draft_model_config is not None:
        models.append(config.speculative_config.draft_model_config)
    fields: dict[str, Any] = {}
    if all(_selects_default_files(load.load_format, model) for model in models):
        fields["load_format"] = "auto"
    if isinstance(load.model_loader_extra_config, dict):
        fields["model_loader_extra_config"] = remove_speed_options(load.model_loader_extra_config)
    return fields


def _selects_default_files(load_format: str, model: Any) -> bool:
    if model.model_weights:  # object storage, which has a default of its own
        return False
    if load_format == STREAMING_FORMAT:
        return has_one_set_of_safetensors(model.model) and _selects_default_files("hf", model)
    if load_format not in {"hf", "mistral", *SAFETENSORS_FORMATS}:
        return False
    # `auto` asks the same question, and also gets no names if the hub is unreachable.
    files = list_filtered_repo_files(model.model, ["*"], revision=model.revision)
    names = [Path(file).name for file in files]
    if any(fnmatch(name, "consolidated*.safetensors") for name in names):
        return load_format == "mistral"
    if "params.json" in names:  # Mistral's weights may be missing from a partial download
        return False
    return load_format != "mistral" and any(name.endswith(".safetensors") for name in names)
