"""Makes identities equal on all hosts, and leaves the rest of each key to the adapter."""

import hashlib
import json
import os
import sys
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import patch


def hash_file_name(file, algorithm):
    """The bytes of a generated checkpoint depend on the CPU and on the libraries' versions."""
    return hashlib.new(algorithm, Path(file.name).name.encode())


def omit_defaults(config):
    """Return how a model's configuration differs from the defaults, which transformers changes."""
    from transformers import AutoConfig

    defaults = AutoConfig.for_model(config["model_type"]).to_dict()
    defaults = json.loads(json.dumps(defaults, default=str))
    return {
        "changed": {name: value for name, value in config.items() if defaults.get(name) != value},
        "omitted": sorted(defaults.keys() - config.keys()),
    }


def neutralize_parts(parts):
    parts = dict(parts)
    if "config" in parts:  # SGLang
        parts["config"] = omit_defaults(parts["config"])
        on_amx = {"intel_amx": "torch_native"}
        parts["attention"] = [on_amx.get(backend, backend) for backend in parts["attention"]]
    elif "model" in parts:  # vLLM's connector
        parts["model"] = parts["model"] | {"config": omit_defaults(parts["model"]["config"])}
        parts["attention"] = parts["attention"] | {"cpu": ["x86_64", False]}
        # vLLM sets this for every model if the CPU has AVX-512 BF16.
        parts["cache"] = parts["cache"] | {"mamba_ssm_cache_dtype": "float32"}
    if "quantized_kv" in parts:
        parts["quantized_kv"] = parts["quantized_kv"] | {"device": "cpu"}
    return parts


def neutralize_host(folder, replaced_parts):
    """Patch this process until the returned stack is closed. `folder` is a temporary one."""
    from pinfold.engines.identity import Identity, identify_model_weights

    initialize = Identity.__init__

    def initialize_neutrally(identity, model, parts, *args, **options):
        initialize(identity, model, neutralize_parts(parts) | replaced_parts, *args, **options)

    stack = ExitStack()
    # Other tests must not find the replaced fingerprints.
    stack.enter_context(patch.dict(os.environ, XDG_CACHE_HOME=str(folder / "cache")))
    os.environ.pop("PYTHONHASHSEED", None)
    fingerprints = sys.modules[identify_model_weights.__module__]
    stack.enter_context(patch.object(fingerprints, "file_digest", hash_file_name))
    stack.enter_context(patch.object(Identity, "__init__", initialize_neutrally))
    return stack


def neutralize_engine(folder, replaced_parts, engine):
    """For an engine's process. It runs in `folder`, so that paths in keys can be relative."""
    os.chdir(folder)
    engine.neutral_host = neutralize_host(folder, replaced_parts)
