"""No adapter gives a request the KV of other weights or inputs, unless it has warned at start."""

import re
from importlib.util import find_spec

import pytest

from tests.engines.helpers import SLOW, make_lora, require_engine
from tests.engines.safety.drivers import (
    ALL,
    PROMPTS,
    LMCache,
    SGLang,
    Transformers,
    Vllm,
    are_equal,
    count_shared_tokens,
)

# transformers is tested in the main environment. That of the engines has vLLM's version of it.
NEEDS_PEFT = pytest.mark.skipif(not find_spec("peft"), reason="run `make transformers`")
pytestmark = pytest.mark.parametrize(
    "driver",
    [
        pytest.param(Vllm, id="vllm", marks=require_engine("vllm")),
        pytest.param(SGLang, id="sglang", marks=require_engine("sglang")),
        pytest.param(LMCache, id="lmcache", marks=[*require_engine("lmcache"), SLOW]),
        pytest.param(Transformers, id="transformers", marks=NEEDS_PEFT),
    ],
)


def check_nothing_is_shared(one, other, change, **inputs):
    """Check two engines that differ by `change`."""
    prompt = next(PROMPTS)
    computed = other.compute(prompt, **inputs)
    assert not are_equal(one.ask(prompt, **inputs), computed), "the change has no effect"
    if change in one.unseen:
        assert re.search(f"WARNING.*pinfold: cannot see .*{change}", one.startup_log)
        assert not are_equal(other.ask(prompt, **inputs), computed), "the warning is obsolete"
    else:
        assert count_shared_tokens(one, other, **inputs) == (0, 0)


def test_only_equal_weights_share(driver, get_engines, initial, trained):
    one, other = get_engines(driver)
    prompt = next(PROMPTS)
    one.ask(prompt)
    assert other.check(prompt) == ALL
    one.update_weights(trained)
    if "weight updates" not in driver.unseen:
        assert one.check(prompt) == 0
    check_nothing_is_shared(one, other, "weight updates")
    one.restore_weights(initial)
    assert count_shared_tokens(one, other) == (ALL, ALL)


def test_only_equal_lora_adapters_share(driver, get_engines):
    one, other = get_engines(driver)
    prompt = next(PROMPTS)
    one.ask(prompt, with_lora=True)
    assert other.check(prompt, with_lora=True) == ALL
    if "LoRA adapters" not in driver.unseen:
        assert other.check(prompt) == 0
    make_lora(one.lora, 2)  # the name and the path stay
    one.reload_lora()
    check_nothing_is_shared(one, other, "LoRA adapters", with_lora=True)
    other.reload_lora()  # leaves equal engines to the next case


def test_only_equal_salts_share(driver, get_engines):
    one, other = get_engines(driver)
    prompt = next(PROMPTS)
    one.ask(prompt, salt="a")
    assert [other.check(prompt, salt=salt) for salt in (None, "b", "a")] == [0, 0, ALL]


@SLOW
def test_only_equal_images_share(driver, endpoint, tmp_path):
    model = driver.make_image_model(tmp_path / "model")
    prompt = next(PROMPTS)
    with driver.start_pair(model, endpoint, tmp_path, None) as (one, other):
        red = one.ask(prompt, image="red")
        assert not are_equal(red, other.compute(prompt, image="blue"))
        assert other.check(prompt, image="blue") == 0
        assert (other.check(prompt, image="red") >= ALL) == driver.shares_images
