"""Random draft models for the models of `helpers.make_model`."""

import json

import pytest

MTP = {"method": "mtp", "num_speculative_tokens": 1}
MTP_SHAPE = {"family": "Qwen3Next", "mlp_only_layers": [2]}
"""vLLM treats the MTP layer as layer 0, and needs experts in it."""


def skip_without_speculation():
    from tests.engines.newest_on_cpu import IS_NEWEST

    if IS_NEWEST:
        pytest.skip("this vLLM has no CPU kernels for speculation")


def _copy_layer(weights, number, prefix):
    """Return one of the target's layers under another name, and with other values."""
    source = f"model.layers.{number}."
    return {
        prefix + name.removeprefix(source): weight.flip(0).contiguous()
        for name, weight in weights.items()
        if name.startswith(source)
    }


def make_eagle(folder, target, seed=3):
    """Save an EAGLE head for a Llama, and return vLLM's `speculative_config`."""
    import torch
    from safetensors.torch import load_file, save_file

    torch.manual_seed(seed)
    config = json.loads((target / "config.json").read_text())
    width = config["hidden_size"]
    weights = _copy_layer(load_file(target / "model.safetensors"), 0, "layers.0.")
    del weights["layers.0.input_layernorm.weight"]
    weights["fc.weight"] = torch.randn(width, 2 * width) / width**0.5
    folder.mkdir(exist_ok=True)
    save_file(weights, folder / "model.safetensors")
    (folder / "config.json").write_text(json.dumps(config | {"num_hidden_layers": 1}))
    return {"method": "eagle", "model": str(folder), "num_speculative_tokens": 2}


def add_mtp_layer(model, seed=3):
    """Add a multi-token prediction layer to DeepSeek V3, or to a model of `MTP_SHAPE`."""
    import torch
    from safetensors.torch import load_file, save_file

    torch.manual_seed(seed)
    weights = load_file(model / "model.safetensors")
    [width] = weights["model.norm.weight"].shape
    projection = torch.randn(width, 2 * width) / width**0.5
    config = json.loads((model / "config.json").read_text())
    if config["model_type"] == "deepseek_v3":
        prefix = f"model.layers.{config['num_hidden_layers']}."
        weights |= _copy_layer(weights, 1, prefix)
        weights[f"{prefix}eh_proj.weight"] = projection
        weights[f"{prefix}embed_tokens.weight"] = weights["model.embed_tokens.weight"].clone()
        weights[f"{prefix}shared_head.head.weight"] = weights["lm_head.weight"].clone()
        for name in ("enorm", "hnorm", "shared_head.norm"):
            weights[f"{prefix}{name}.weight"] = torch.ones(width)
    else:
        weights |= _copy_layer(weights, 1, "mtp.layers.0.")
        weights["mtp.fc.weight"] = projection
        for name in ("norm", "pre_fc_norm_hidden", "pre_fc_norm_embedding"):
            weights[f"mtp.{name}.weight"] = torch.zeros(width)
    save_file(weights, model / "model.safetensors", {"format": "pt"})
