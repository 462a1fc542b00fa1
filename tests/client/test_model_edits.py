"""The rotary tables of transformers' models, which vLLM's transformers backend runs."""

import pytest

torch = pytest.importorskip("torch", reason="needs torch: make torch")

from pinfold.engines.identity.model_edits import (  # noqa: E402
    checksum_rotary_tables,
    sample_weights,
)


@pytest.mark.parametrize(
    ("name", "rope_type", "is_noticed"),
    [
        ("cos_sin_cache", None, True),
        ("inv_freq", "default", True),
        ("sliding_attention_inv_freq", {"sliding_attention": "default"}, True),
        ("inv_freq", "dynamic", False),
        ("full_attention_inv_freq", {"full_attention": "longrope", "other": "default"}, False),
        ("kv_scales", None, False),
    ],
    ids=str,
)
def test_write_is_noticed_unless_the_engine_makes_such_writes(name, rope_type, is_noticed):
    layer = torch.nn.Module()
    layer.rope_type = rope_type
    layer.register_buffer(name, torch.ones(8))
    models = [torch.nn.Sequential(layer)]

    def observe():
        return checksum_rotary_tables(models, torch.float32, "cpu"), sample_weights(models)

    before = observe()
    layer.get_buffer(name).mul_(4)
    assert [old != new for old, new in zip(before, observe(), strict=True)] == [is_noticed] * 2


def test_sample_leaves_out_a_parameter_without_memory():
    layer = torch.nn.Linear(4, 4)
    offloaded = torch.nn.Linear(4, 4, device="meta")
    assert sample_weights([layer, offloaded]) == sample_weights([layer])
