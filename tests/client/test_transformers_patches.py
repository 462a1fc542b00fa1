"""`PrefixCache` in programs that patch transformers or torch, or that steer a model with hooks."""

import inspect
import textwrap
from contextlib import ExitStack
from functools import partial, wraps
from importlib import import_module
from importlib.util import find_spec
from unittest.mock import Mock

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    list_engine_warnings,
    short_pieces,
    single_torch_thread,
)
from tests.client.test_transformers_changes import PROMPT, count_hits, wrap
from tests.support.architectures import CallAtToken, ask, build_model, make_inputs

LLAMA = "transformers.models.llama.modeling_llama"


def find(path):
    module, _, names = path.partition(":")
    found = import_module(module)
    for name in filter(None, names.split(".")):
        found = getattr(found, name)
    return found


def wrap_function(function):
    @wraps(function)
    def wrapper(*arguments, **options):
        return function(*arguments, **options)

    return wrapper


def compile_again(function):
    """As libraries do that rewrite a function's source."""
    names = {}
    exec(textwrap.dedent(inspect.getsource(function)), function.__globals__, names)  # noqa: S102
    return names[function.__name__]


class Wrapper:
    def __init__(self, function):
        self._function = function

    def __call__(self, *arguments, **options):
        return self._function(*arguments, **options)


@pytest.mark.parametrize(
    ("owner", "name", "replace"),
    [
        (f"{LLAMA}:LlamaRotaryEmbedding", "forward", wrap_function),
        (f"{LLAMA}:LlamaMLP", "forward", lambda old: torch.no_grad()(wrap_function(old))),
        (f"{LLAMA}:LlamaMLP", "__call__", wrap_function),
        (
            f"{LLAMA}:LlamaRMSNorm",
            "forward",
            lambda _: find("transformers.models.olmo2.modeling_olmo2:Olmo2RMSNorm.forward"),
        ),
        (LLAMA, "apply_rotary_pos_emb", Wrapper),
        (LLAMA, "rotate_half", lambda old: Mock(wraps=old)),
        (LLAMA, "rotate_half", compile_again),
        (LLAMA, "rotate_half", lambda _: torch.neg),
        (LLAMA, "create_causal_mask", wrap_function),
        ("transformers.cache_utils:DynamicLayer", "update", wrap_function),
        ("transformers.integrations.sdpa_attention", "repeat_kv", wrap_function),
        ("torch.nn:Linear", "forward", wrap_function),
        ("torch.nn.functional", "silu", lambda _: torch.tanh),
        ("torch.nn.functional", "gelu", lambda _: torch.tanh),
        ("torch.nn.functional", "scaled_dot_product_attention", lambda old: partial(old, scale=1)),
        ("torch", "rsqrt", wrap_function),
        ("torch:Tensor", "cos", wrap_function),
    ],
)
def test_patched_call_runs_uncached_and_names_the_patch(cache, caplog, owner, name, replace):
    cached = wrap(build_model("Llama-3"), cache)
    ask(cached, PROMPT[:40])
    owner = find(owner)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, replace(getattr(owner, name)))
        assert count_hits(cached) == [0, 0]
    (warning,) = list_engine_warnings(caplog)
    assert f"{owner.__name__}.{name} is patched" in warning
    assert count_hits(cached) == [32, 48]


@pytest.mark.parametrize(
    "path",
    [
        "transformers.modeling_utils:ALL_ATTENTION_FUNCTIONS",
        "transformers.masking_utils:ALL_MASK_ATTENTION_FUNCTIONS",
    ],
)
@pytest.mark.parametrize("table", ["_global_mapping", "_local_mapping"])
def test_patched_registry_counts_only_for_the_entry_in_use(cache, caplog, monkeypatch, path, table):
    registry = find(path)
    cached = wrap(build_model("Llama-3"), cache)
    monkeypatch.setitem(getattr(registry, table), "unused", wrap_function(registry["sdpa"]))
    assert count_hits(cached) == [0, 48]
    monkeypatch.setitem(getattr(registry, table), "sdpa", registry["unused"])
    assert count_hits(cached) == [0, 0]
    assert f"{path.partition(':')[2]}['sdpa'] is patched" in list_engine_warnings(caplog)[0]


@pytest.mark.parametrize("owner", ["transformers:GenerationMixin", f"{LLAMA}:LlamaForCausalLM"])
def test_wrapped_generate_still_hits(cache, monkeypatch, owner):
    monkeypatch.setattr(find(owner), "generate", wrap_function(find(owner).generate))
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 48]


def test_kernels_that_transformers_has_loaded_are_no_patch(cache, monkeypatch):
    flash = import_module("transformers.modeling_flash_attention_utils")
    monkeypatch.setattr(flash, "_flash_fn", wrap_function(torch.neg))
    monkeypatch.setattr(flash, "_process_flash_kwargs_fn", partial(dict))
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 48]


def test_patched_layer_of_a_recurrent_cache_runs_uncached(cache, monkeypatch):
    layer = find("transformers.cache_utils:LinearAttentionLayer")
    monkeypatch.setattr(layer, "update_conv_state", wrap_function(layer.update_conv_state))
    assert count_hits(wrap(build_model("LFM2"), cache)) == [0, 0]


def test_patch_of_another_models_class_still_hits(cache, monkeypatch):
    other = find("transformers.models.olmo2.modeling_olmo2:Olmo2RMSNorm")
    monkeypatch.setattr(other, "forward", wrap_function(other.forward))
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 48]


def test_arguments_of_a_partial_are_part_of_the_identity(cache):
    cached = wrap(build_model("Llama-3"), cache)
    mlp = cached.model.model.layers[0].mlp
    del mlp.act_fn
    for slope, hit in (0.1, 0), (0.5, 0), (0.1, 48):
        mlp.act_fn = partial(torch.nn.functional.leaky_relu, negative_slope=slope)
        assert count_hits(cached) == [hit, 48]
    mlp.act_fn = partial(torch.mul, torch.tensor(2.0))
    assert count_hits(cached) == [0, 0]


def test_reduced_matmul_precision_is_part_of_the_identity(cache, request):
    request.addfinalizer(lambda: torch.set_float32_matmul_precision("highest"))
    cached = wrap(build_model("Llama-3"), cache)
    hits = []
    for precision in None, "medium", "high", "highest", "medium":
        if precision:
            torch.set_float32_matmul_precision(precision)
        hits.append(ask(cached, PROMPT, tolerance=0.05).hit)
    assert hits == [0, 0, 0, 48, 48]


def hook_a_layer(model):
    return model.model.layers[0].mlp.register_forward_hook(lambda _, __, output: output + 1)


def hook_all_modules(_):
    return torch.nn.modules.module.register_module_forward_pre_hook(lambda *_: None)


def hook_one_pass(model):
    def steer_and_leave(_module, _inputs, output):
        handle.remove()
        return output + 1

    handle = model.get_input_embeddings().register_forward_hook(steer_and_leave)
    return handle


@pytest.mark.parametrize("add_hook", [hook_a_layer, hook_all_modules, hook_one_pass])
def test_hook_for_part_of_a_reply_prevents_its_store(cache, caplog, add_hook):
    cached = wrap(build_model("Llama-3"), cache)
    hooks = ExitStack()
    streamer = CallAtToken({1: lambda: hooks.enter_context(add_hook(cached.model)), 3: hooks.close})
    options = {"min_new_tokens": 6, "max_new_tokens": 6, "streamer": streamer}
    chat = cached.generate(**make_inputs(PROMPT), **options)[0].tolist()
    assert [ask(cached, chat).hit for _ in range(2)] == [0, 64]
    (warning,) = list_engine_warnings(caplog)
    assert "the model changed" in warning


def test_hooks_that_transformers_adds_during_a_call_prevent_no_store(cache):
    model = build_model("Llama-3")
    cached = wrap(model, cache)
    ids = torch.tensor([PROMPT[:3]])
    streamer = CallAtToken({1: lambda: model(ids, output_hidden_states=True)})
    assert not model.model.layers[0]._forward_hooks
    cached.generate(**make_inputs(PROMPT), min_new_tokens=2, max_new_tokens=2, streamer=streamer)
    assert model.model.layers[0]._forward_hooks
    assert ask(cached, PROMPT).hit == 48


@pytest.mark.parametrize(
    ("owner", "name"),
    [
        ("torch", "compile"),
        ("torch", "set_printoptions"),
        ("torch:Tensor", "__repr__"),
        ("torch:Tensor", "p"),
        ("torch.nn:Module", "summarize"),
    ],
)
def test_patch_that_no_pass_reaches_still_hits(cache, monkeypatch, owner, name):
    owner = find(owner)
    monkeypatch.setattr(owner, name, wrap_function(getattr(owner, name, repr)), raising=False)
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 48]


def test_patched_operator_runs_uncached(cache, monkeypatch):
    monkeypatch.setattr(torch.Tensor, "__rsub__", wrap_function(torch.Tensor.__rsub__))
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 0]


@pytest.mark.parametrize("place", ["forward", "generate", "class"])
def test_autocast_as_a_decorator_runs_uncached(cache, caplog, monkeypatch, place):
    model = build_model("Llama-3")
    owner, name = (type(model), "forward") if place == "class" else (model, place)
    decorate = torch.autocast("cpu", torch.bfloat16)
    monkeypatch.setattr(owner, name, torch.no_grad()(decorate(getattr(owner, name))))
    assert count_hits(wrap(model, cache)) == [0, 0]
    assert "autocast is a decorator" in list_engine_warnings(caplog)[0]


def test_layer_that_turns_autocast_off_still_hits(cache, monkeypatch):
    norm = find(f"{LLAMA}:LlamaRMSNorm")
    monkeypatch.setattr(norm, "forward", torch.autocast("cpu", enabled=False)(norm.forward))
    assert count_hits(wrap(build_model("Llama-3"), cache)) == [0, 48]


class FunctionMode(torch.overrides.TorchFunctionMode):
    def __torch_function__(self, function, _types, arguments=(), options=None):
        return function(*arguments, **options or {})


class DispatchMode(find("torch.utils._python_dispatch:TorchDispatchMode")):
    def __torch_dispatch__(self, function, _types, arguments=(), options=None):
        return function(*arguments, **options or {})


@pytest.mark.parametrize(
    ("mode", "hits"),
    [(FunctionMode, [0, 0]), (DispatchMode, [0, 0]), (partial(torch.device, "cpu"), [0, 48])],
    ids=["function", "dispatch", "default device"],
)
def test_only_a_foreign_torch_mode_runs_uncached(cache, mode, hits):
    cached = wrap(build_model("Llama-3"), cache)
    with mode():
        assert count_hits(cached) == hits


@pytest.mark.parametrize(
    "dtypes", [(torch.float32, torch.float64), (torch.float64, torch.float32)], ids=str
)
def test_entry_of_another_size_is_a_miss(cache, monkeypatch, dtypes):
    monkeypatch.setattr("pinfold.engines.identity.model.Identity.make_name", lambda *_: ("m", "1"))
    first, second = [wrap(build_model("Llama-3").to(dtype), cache) for dtype in dtypes]
    assert count_hits(first) == [0, 48]
    assert count_hits(second) == [0, 0]


def test_lora_on_experts_hits_and_keeps_its_kv_from_the_base_model(cache):
    import peft
    import transformers

    def build_experts():
        sizes = {"hidden_size": 32, "num_hidden_layers": 1, "moe_intermediate_size": 16}
        heads = {"num_attention_heads": 2, "num_key_value_heads": 2}
        config = transformers.Qwen3MoeConfig(
            vocab_size=1_000, num_experts=4, num_experts_per_tok=2, **sizes, **heads
        )
        torch.manual_seed(0)
        return transformers.Qwen3MoeForCausalLM(config).eval()

    targets = ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]
    config = peft.LoraConfig(init_lora_weights=False, target_modules=[], target_parameters=targets)
    assert count_hits(wrap(peft.get_peft_model(build_experts(), config).eval(), cache)) == [0, 48]
    assert count_hits(wrap(build_experts(), cache)) == [0, 48]
