"""The edits to an engine's model that are found: to its rotary tables, weights and code."""

from functools import partial, wraps

import pytest

torch = pytest.importorskip("torch", reason="needs torch: make torch")

from pinfold.engines.identity.model_edits import (  # noqa: E402
    checksum_rotary_tables,
    find_foreign_code,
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


def test_sample_has_each_plain_weight_once_and_no_single_value():
    class Sharded(torch.Tensor):
        pass

    layer = torch.nn.Linear(4, 4, bias=False)
    other = torch.nn.Module()
    other.tied = layer.weight
    other.kv_scale = torch.nn.Parameter(torch.ones(1))
    other.sharded = torch.nn.Parameter(torch.ones(8).as_subclass(Sharded))
    assert sample_weights([layer, other]) == sample_weights([layer]) != b""


def test_tables_without_memory_have_no_checksum():
    layer = torch.nn.Module()
    layer.register_buffer("inv_freq", None)
    layer.register_buffer("cos_sin_cache", torch.ones(8, device="meta"))
    assert checksum_rotary_tables([layer], torch.float32, "cpu") == {}


@wraps(torch.nn.Identity.forward)
def steer(*_):
    pass


class SteeredLayer(torch.nn.Identity):
    forward = steer


@pytest.mark.parametrize("name", ["forward", "_forward_method"])
@pytest.mark.parametrize(
    ("function", "is_foreign"),
    [
        (torch.nn.Identity().forward, False),
        (torch.no_grad()(partial(torch.tanh)), False),
        (steer, True),
        (partial(steer), True),
        (SteeredLayer().forward, True),
        (torch.no_grad()(steer), True),
    ],
    ids=["own method", "own wrapped", "function", "partial", "method", "wrapped"],
)
def test_replaced_forward_is_judged_by_the_package_with_its_code(name, function, is_foreign):
    model = torch.nn.Sequential(torch.nn.Identity(), torch.nn.Identity())
    setattr(model[1], name, function)
    assert find_foreign_code([model], []) == "1" * is_foreign
    assert find_foreign_code([model], [__name__.partition(".")[0]]) == ""


def test_model_with_a_foreign_forward_is_named_by_its_class():
    assert find_foreign_code([SteeredLayer()], []) == "SteeredLayer"


@pytest.mark.parametrize("kind", ["forward_hook", "forward_pre_hook"])
def test_foreign_hook_is_found_among_known_ones(kind):
    model = torch.nn.Sequential(torch.nn.Identity())
    for register, place in (
        (getattr(model[0], f"register_{kind}"), "0"),
        (getattr(torch.nn.modules.module, f"register_module_{kind}"), "every layer"),
    ):
        with register(torch.is_tensor):
            assert find_foreign_code([model], []) == ""
            with register(steer):
                assert find_foreign_code([model], []) == place
