"""Reads the settings of vLLM that may change the KV: all that `settings.toml` does not exempt.

Only values other than the default are read, so a setting that nobody uses changes no identity.
"""

from __future__ import annotations

import dataclasses
import os
from collections.abc import Iterator
from importlib.util import module_from_spec
from pathlib import Path
from types import SimpleNamespace
from typing import Any, Final

from vllm import envs

from pinfold.engines.identity.classification import Classification

SETTINGS: Final = Classification(Path(__file__).with_suffix(".toml"))
SECTIONS: Final = (
    "model_config",
    "load_config",
    "cache_config",
    "attention_config",
    "mamba_config",
    "parallel_config",
    "speculative_config",
)
"""The parts of `VllmConfig` whose fields are classified one by one. The others count as a whole."""


def read_changed_settings(config: Any) -> dict[str, Any]:
    """Return the settings of this process that are not neutral, and not at their defaults."""
    sections = {name: getattr(config, name) for name in SECTIONS}
    sections["vllm_config"] = config
    sections["multimodal_config"] = config.model_config.multimodal_config
    changed = dict(_list_changed_variables())
    for name, section in sections.items():
        changed.update(_list_changed_fields(name, section))
    # vLLM gives these values to the two settings if they are not set.
    if str(changed.get("parallel_config.worker_cls")).startswith("vllm."):
        del changed["parallel_config.worker_cls"]
    if changed.get("envs.VLLM_SSM_CONV_STATE_LAYOUT") == "SD":
        del changed["envs.VLLM_SSM_CONV_STATE_LAYOUT"]
    return SETTINGS.describe(changed)


def read_changed_lora_settings(config: Any) -> dict[str, Any]:
    """Return the settings that change only the KV of requests with a LoRA adapter."""
    return SETTINGS.describe(dict(_list_changed_fields("lora_config", config.lora_config)))


def _list_changed_fields(section_name: str, section: Any) -> Iterator[tuple[str, Any]]:
    for field in () if section is None else dataclasses.fields(section):
        name = f"{section_name}.{field.name}"
        if not SETTINGS.is_neutral(name):
            value = getattr(section, field.name, None)
            if value != _get_default(field):
                yield name, value


def _get_default(field: dataclasses.Field[Any]) -> Any:
    default: Any = field.default
    if hasattr(default, "get_default"):  # a field of pydantic
        return default.get_default(call_default_factory=True, validated_data={})
    if field.default_factory is not dataclasses.MISSING:
        return field.default_factory()
    return default


def _list_changed_variables() -> Iterator[tuple[str, Any]]:
    """Only declared variables count: Kubernetes sets others, such as `VLLM_SERVICE_HOST`."""
    without_variables = _import_envs_without_variables()
    for variable in sorted(envs.environment_variables.keys() & os.environ.keys()):
        name = f"envs.{variable}"
        if SETTINGS.is_neutral(name):
            continue
        try:
            is_default = getattr(envs, variable) == getattr(without_variables, variable)
        except Exception:  # noqa: BLE001  # it is invalid, or only a plugin declares it
            yield name, os.environ[variable]
        else:
            if not is_default:
                yield name, getattr(envs, variable)


def _import_envs_without_variables() -> Any:
    """Return a second `vllm.envs`, which gives the defaults. Other threads read the real one."""
    module: Any = module_from_spec(envs.__spec__)
    envs.__spec__.loader.exec_module(module)
    module.os = SimpleNamespace(**vars(os))
    module.os.environ = {}
    module.os.getenv = lambda _key, default=None: default
    return module
