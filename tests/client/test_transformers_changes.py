"""Changes to a model, before and during a call, after which `PrefixCache` must not share KV."""

import sys
from functools import wraps
from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    list_engine_warnings,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    CallAtToken,
    ask,
    build_model,
    draw_tokens,
    make_inputs,
)

PROMPT = draw_tokens(62, seed=0)


def wrap(model, cache):
    return make_prefix_cache(model, cache, chunk_tokens=16)


def count_hits(cached):
    return [ask(cached, PROMPT).hit for _ in range(2)]


def quantize_dynamically(layer):
    torch.ao.quantization.quantize_dynamic(layer, {torch.nn.Linear}, inplace=True)


def add_own_module(layer):
    class Doubling(torch.nn.Module):
        def forward(self, hidden):
            return 2 * hidden

    layer.mlp = Doubling()


def patch_forward(layer):
    forward = layer.mlp.forward
    layer.mlp.forward = wraps(forward)(lambda hidden: forward(hidden) + 1)


def patch_forward_without_gradients(layer):
    layer.mlp.forward = torch.no_grad()(lambda hidden: hidden)


def borrow_forward(layer):
    layer.mlp.up_proj.forward = layer.mlp.gate_proj.forward


def add_accelerate_hook(layer):
    hooks = import_module("accelerate.hooks")

    class Steering(hooks.ModelHook):
        def post_forward(self, _module, output):
            return output + 1

    hooks.add_hook_to_module(layer.mlp, Steering())


@pytest.mark.filterwarnings("ignore:.*quantiz")
@pytest.mark.parametrize(
    "change",
    [
        quantize_dynamically,
        add_own_module,
        patch_forward,
        borrow_forward,
        patch_forward_without_gradients,
        add_accelerate_hook,
    ],
)
def test_module_with_hidden_state_runs_uncached(cache, change, caplog):
    cached = wrap(build_model("Llama-3"), cache)
    ask(cached, PROMPT)
    change(cached.model.model.layers[0])
    assert count_hits(cached) == [0, 0]
    assert len(list_engine_warnings(caplog)) == 1


def test_global_forward_hook_runs_uncached(cache):
    cached = wrap(build_model("Llama-3"), cache)
    with torch.nn.modules.module.register_module_forward_hook(lambda *_: None):
        assert count_hits(cached) == [0, 0]


def test_placement_by_accelerate_still_hits(cache):
    model = build_model("Llama-3")
    ask(wrap(model, cache), PROMPT)
    import_module("accelerate").dispatch_model(model, {"": "cpu"}, force_hooks=True)
    assert count_hits(wrap(model, cache)) == [48, 48]


def set_epsilon(model, value):
    model.layers[0].input_layernorm.variance_epsilon = value


def set_rope_scale(model, value):
    model.rotary_emb.attention_scaling = value


def replace_activation(model, value):
    model.layers[0].mlp.act_fn = torch.nn.LeakyReLU(value)


def replace_parameter_with_tensor(model, value):
    projection = model.layers[0].self_attn.v_proj
    weight = value * projection.weight.detach()
    del projection.weight
    projection.weight = weight


@pytest.mark.parametrize(
    "edit", [set_epsilon, set_rope_scale, replace_activation, replace_parameter_with_tensor]
)
def test_edited_attribute_is_part_of_the_identity(cache, edit):
    for value, hit in (0.25, 0), (0.5, 0), (0.25, 48):
        model = build_model("Llama-3")
        edit(model.model, value)
        assert count_hits(wrap(model, cache)) == [hit, 48]


@pytest.mark.parametrize("is_undone", [False, True])
@pytest.mark.parametrize("kind", ["weights", "adapter", "disabled"])
def test_change_during_the_reply_stores_nothing(cache, kind, is_undone, caplog):
    peft = import_module("peft")
    config = peft.LoraConfig(
        task_type="CAUSAL_LM", target_modules=["v_proj"], init_lora_weights=False
    )
    model = peft.get_peft_model(build_model("Llama-3"), config)
    model.add_adapter("other", config)
    negate = model.get_input_embeddings().weight.detach().neg_
    change, undo = {
        "weights": (negate, negate),
        "adapter": (lambda: model.set_adapter("other"), lambda: model.set_adapter("default")),
        "disabled": (model.disable_adapter_layers, model.enable_adapter_layers),
    }[kind]
    cached = wrap(model.eval(), cache)
    streamer = CallAtToken({1: change, 3: undo} if is_undone else {1: change})
    chat = cached.generate(
        **make_inputs(PROMPT), min_new_tokens=6, max_new_tokens=6, streamer=streamer
    )[0].tolist()
    if not is_undone:
        assert ask(cached, chat).hit == 0
        undo()
    assert [ask(cached, chat).hit for _ in range(2)] == [0, 64]
    (warning,) = list_engine_warnings(caplog)
    assert "the model changed" in warning


@pytest.mark.parametrize(("name", "samples"), [("LFM2", 1), ("Mamba-2", 1), ("Llama-3", 2)])
def test_change_before_the_prefill_stores_nothing(cache, name, samples):
    cached = wrap(build_model(name), cache)
    norms = [each for each in cached.model.modules() if hasattr(each, "variance_epsilon")]
    call_class = import_module("pinfold.engines.transformers.cached_call").CachedCall
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(call_class, "load", lambda _: patch.setattr(norms[0], "variance_epsilon", 1))
        ask(cached, PROMPT, do_sample=True, num_return_sequences=samples)
    assert count_hits(cached) == [0, 48]


@pytest.fixture
def load_quantized(tmp_path, monkeypatch):
    # On some CPUs, bitsandbytes would download a kernel.
    monkeypatch.setitem(sys.modules, "kernels", None)
    pytest.importorskip("bitsandbytes", reason="needs bitsandbytes: make transformers")
    monkeypatch.undo()
    library = import_module("transformers")
    build_model("Llama-3").save_pretrained(tmp_path)
    return lambda **options: library.AutoModelForCausalLM.from_pretrained(
        tmp_path, quantization_config=library.BitsAndBytesConfig(**options), device_map="cpu"
    )


@pytest.mark.parametrize("is_double", [False, True])
def test_four_bit_weights_hit_until_their_scales_change(cache, load_quantized, is_double):
    for hit in 0, 48:
        model = load_quantized(
            load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=is_double
        )
        for module in model.modules():
            if hasattr(module, "support_avx512bf16_for_cpu"):  # that path rounds to bfloat16
                module.support_avx512bf16_for_cpu = False
        cached = wrap(model, cache)
        assert count_hits(cached) == [hit, 48]
    state = model.model.layers[0].self_attn.v_proj.weight.quant_state
    for scale in (state.state2.absmax, state.offset) if is_double else (state.absmax,):
        scale.mul_(2)
        assert count_hits(cached) == [0, 48]


@pytest.mark.filterwarnings("ignore:::bitsandbytes")
def test_eight_bit_model_runs_uncached(cache, load_quantized):
    assert count_hits(wrap(load_quantized(load_in_8bit=True), cache)) == [0, 0]
