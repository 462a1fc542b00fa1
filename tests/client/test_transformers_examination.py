"""Which functions and settings the adapter accepts when it examines a model. No model runs."""

import sys
from functools import cache, partial, partialmethod
from importlib import import_module
from importlib.util import find_spec, module_from_spec, spec_from_file_location

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from pinfold.engines.transformers import patches
from pinfold.engines.transformers.live_model import _describe_reduced_precision
from pinfold.engines.transformers.models import Uncacheable, find_package, find_reason_not_to_reuse
from pinfold.engines.transformers.patches import PatchFinder
from pinfold.engines.transformers.prompts import read_prompt
from tests.support.architectures import build_model
from tests.support.images import Image, make_prompt

LLAMA = "transformers.models.llama.modeling_llama"
HUB_KERNEL = "kernels-community/flash-attn"


def double(hidden):
    return 2 * hidden


class Doubler:
    def apply(self, hidden):
        return 2 * hidden


@pytest.fixture(name="model")
def model_fixture():
    return build_model("Llama-3", num_hidden_layers=1)


@pytest.fixture(name="finder", scope="module")
def finder_fixture():
    return PatchFinder()


@pytest.mark.parametrize(
    ("function", "package"),
    [
        (torch.tanh, "torch"),
        (torch.nn.SiLU, "torch"),
        (torch.nn.SiLU().forward, "torch"),
        (torch.no_grad()(double), "torch"),
        ([].append, "builtins"),
    ],
)
def test_callable_belongs_to_the_package_with_its_code(function, package):
    assert find_package(function) == package


@pytest.mark.parametrize(
    ("function", "is_known"),
    [
        (torch.no_grad()(torch.tanh), True),
        (partial(torch.softmax, dim=-1, dtype=torch.float32), True),
        (partial(torch.nn.functional.pad, pad=(0, 0)), True),
        (torch.no_grad()(double), False),
        (partial(double), False),
        (partial(torch.add, torch.ones(1), alpha=2), False),
        (Doubler().apply, False),
    ],
)
def test_activation_needs_a_known_function_and_plain_arguments(model, function, is_known):
    mlp = model.model.layers[0].mlp
    del mlp.act_fn
    mlp.act_fn = function
    reason = "" if is_known else "act_fn of a LlamaMLP is replaced by an unknown function"
    assert find_reason_not_to_reuse(model, {}) == reason


@pytest.mark.parametrize("kind", [staticmethod, classmethod, property, partialmethod])
def test_programs_function_in_a_descriptor_is_a_patch(model, finder, monkeypatch, kind):
    assert finder.find_patch(model) == ""
    monkeypatch.setattr(f"{LLAMA}.LlamaMLP.scale", kind(double), raising=False)
    assert finder.find_patch(model) == "LlamaMLP.scale"


def test_programs_bound_method_is_a_patch(model, finder, monkeypatch):
    monkeypatch.setattr(f"{LLAMA}.rotate_half", Doubler().apply)
    assert finder.find_patch(model) == f"{LLAMA}.rotate_half"


@pytest.mark.parametrize(
    "path", ["torch.nn.functional.silu", "torch.nn.functional.gelu", f"{LLAMA}.rotate_half"]
)
@pytest.mark.parametrize(
    "replacement",
    [
        torch.nn.Tanh(),
        torch.nn.Tanh().forward,
        torch.no_grad()(torch.nn.Tanh()),
        torch.Tensor.tanh,
        torch.ops.aten.tanh,
        torch.ops.aten.tanh.default,
    ],
    ids=["layer", "bound method", "wrapped layer", "method", "operator", "overload"],
)
def test_torchs_callable_in_the_place_of_a_function_is_a_patch(
    model, finder, monkeypatch, path, replacement
):
    monkeypatch.setattr(path, replacement)
    assert finder.find_patch(model) == path


def test_first_of_several_patches_is_named(model, finder, monkeypatch):
    """Each reason is logged once, so it must not depend on the order of a set."""
    for name in "LlamaRMSNorm", "LlamaMLP":
        monkeypatch.setattr(f"{LLAMA}.{name}.forward", double)
    assert finder.find_patch(model) == "LlamaMLP.forward"


def test_class_that_the_model_does_not_use_is_no_patch(model, finder, monkeypatch):
    monkeypatch.setattr(f"{LLAMA}.LlamaMLP", Doubler)
    assert finder.find_patch(model) == ""


def test_known_decorators_around_the_original_are_no_patch(model, finder, monkeypatch):
    llama = import_module(LLAMA)
    monkeypatch.setattr(llama, "rotate_half", torch.no_grad()(cache(llama.rotate_half)))
    assert finder.find_patch(model) == ""


@pytest.mark.parametrize(
    ("key", "function", "is_patch"),
    [
        (HUB_KERNEL, partial(torch.tanh), False),
        (HUB_KERNEL, torch.tanh, False),
        (HUB_KERNEL, partial(double), True),
        ("sdpa", partial(torch.tanh), True),
    ],
)
def test_only_a_kernel_from_the_hub_may_be_bound(
    model, finder, monkeypatch, key, function, is_patch
):
    registry = import_module("transformers.modeling_utils").ALL_ATTENTION_FUNCTIONS
    monkeypatch.setitem(registry._global_mapping, key, function)
    model.config._attn_implementation = key
    assert finder.find_patch(model) == f"ALL_ATTENTION_FUNCTIONS[{key!r}]" * is_patch


@pytest.mark.parametrize(
    ("name", "value", "description"),
    [("fp32_precision", "tf32", "tf32"), ("allow_fp16_accumulation", True, "fp16 accumulation")],
)
def test_reduced_precision_of_cuda_counts_only_there(request, name, value, description):
    assert _describe_reduced_precision("cuda") == []
    matmul = torch.backends.cuda.matmul
    request.addfinalizer(partial(setattr, matmul, name, getattr(matmul, name)))
    setattr(matmul, name, value)
    assert _describe_reduced_precision("cuda") == [description]
    assert _describe_reduced_precision("cpu") == []


def test_torch_without_a_setting_for_each_backend_has_one_precision(monkeypatch):
    monkeypatch.delattr(torch.backends.cuda, "matmul")
    monkeypatch.setattr(torch, "get_float32_matmul_precision", lambda: "high")
    assert _describe_reduced_precision("cuda") == ["high"]


def test_untested_multimodal_type_gets_neither_images_nor_positions():
    model = build_model("Qwen3-VL")
    tokens, inputs, _ = make_prompt(model, [5], Image(1), [5])
    model.config.model_type = "qwen2_vl"
    ids = torch.tensor([tokens])
    assert read_prompt(model, ids, None, {}).overrides == {}
    with pytest.raises(Uncacheable, match="pixel_values"):
        read_prompt(model, ids, None, inputs)


def test_token_types_without_pixels_are_a_prompt_of_text():
    ids = torch.tensor([[5, 6, 7]])
    prompt = read_prompt(build_model("Qwen3-VL"), ids, None, {"mm_token_type_ids": 0 * ids})
    assert (prompt.tokens, prompt.images.spans) == ([5, 6, 7], [])


@pytest.mark.parametrize(
    ("name", "is_patch"),
    [
        ("used_directly", True),
        ("used_by_name", True),
        ("__matmul__", True),
        ("never_used", False),
        ("__never_used", False),
        ("never_used__", False),
    ],
)
def test_method_is_a_patch_only_as_an_operator_or_if_the_code_names_it(
    model, finder, monkeypatch, tmp_path, name, is_patch
):
    file = tmp_path / "modeling.py"
    file.write_text('def run(mlp):\n    return mlp.used_directly(1), getattr(mlp, "used_by_name")')
    module = module_from_spec(spec_from_file_location("modeling", file))
    monkeypatch.setitem(sys.modules, "modeling", module)
    monkeypatch.setattr(patches, "SHARED_MODULES", ["modeling"])
    monkeypatch.setattr(f"{LLAMA}.LlamaMLP.{name}", lambda _: None, raising=False)
    assert finder.find_patch(model) == f"LlamaMLP.{name}" * is_patch


def test_function_that_moves_to_a_used_name_becomes_a_patch(model, finder, monkeypatch):
    with monkeypatch.context() as patch:
        patch.setattr(f"{LLAMA}.LlamaMLP.never_used", double, raising=False)
        assert finder.find_patch(model) == ""
    monkeypatch.setattr(f"{LLAMA}.LlamaMLP.__matmul__", double, raising=False)
    assert finder.find_patch(model) == "LlamaMLP.__matmul__"


def test_operator_that_a_program_adds_to_tensors_is_a_patch(model, finder, monkeypatch):
    monkeypatch.setattr(torch.Tensor, "__rdivmod__", double, raising=False)
    assert finder.find_patch(model) == "Tensor.__rdivmod__"
