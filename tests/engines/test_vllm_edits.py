"""Whole engines whose program changes more than their parameters, or makes no call for it."""

from contextlib import ExitStack
from itertools import count

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, make_lora, make_model, require_engine
from tests.engines.patches import run_prefetch_offloader_on_cpu
from tests.engines.probes import (
    remove_adapter,
    scale_adapter,
    scale_by_hook,
    scale_norm,
    scale_offloaded_weight,
    scale_rotary_table,
)
from tests.engines.variations import MODELS

pytestmark = require_engine("vllm")
ALL = 512
PROMPTS = map(make_prompt, count())
PREFETCH = {
    "offload_group_size": 1,
    "offload_params": {"input_layernorm"},  # the CPU's kernels take the matrices over
    "patches": [run_prefetch_offloader_on_cpu],
}


@pytest.fixture(scope="module")
def engines(module_cluster, model):
    """An engine that a test changes and restores, and one that stays as it is."""
    with ExitStack() as stack:
        yield [
            stack.enter_context(start_engine(model, module_cluster.endpoint, enable_lora=True))
            for _ in range(2)
        ]


def count_shared_tokens(one, other, **options):
    """Return the tokens that each engine loads of a new prompt of the other."""
    first, second = next(PROMPTS), next(PROMPTS)
    one.ask(first, **options)
    other.ask(second, **options)
    return other.check(first, **options), one.check(second, **options)


@pytest.mark.parametrize("edit", [scale_norm, scale_rotary_table, scale_by_hook])
def test_edit_without_a_call_ends_sharing_until_it_is_undone(engines, edit):
    one, other = engines
    one.ask([3], tokens=1)
    one.run(edit, 4)
    assert count_shared_tokens(one, other) == (0, 0)
    one.run(edit, 1 / 4)
    assert one.reset("plain")
    assert count_shared_tokens(one, other) == (ALL, ALL)


@pytest.mark.parametrize(("place", "is_call"), [("slot", True), ("host", True), ("slot", False)])
def test_adapter_is_shared_until_a_program_writes_to_it(engines, tmp_path, place, is_call):
    one, other = engines
    lora = make_lora(tmp_path / "adapter", 1)
    one.ask([3], lora=lora, tokens=1)
    one.run(scale_adapter, place, 1, is_call)
    assert count_shared_tokens(one, other, lora=lora) == (ALL, ALL)
    one.run(scale_adapter, place, -2, is_call)
    assert one.reset("connector")
    assert count_shared_tokens(one, other, lora=lora) == (0, 0)
    assert "a program has written to its tensors" in one.read_log()
    for engine in engines:
        engine.run(remove_adapter)
        assert engine.reset("plain")


@SLOW
@pytest.mark.parametrize(
    "options",
    [{"model_impl": "transformers"}, {"cpu_offload_gb": 1}, PREFETCH],
    ids=["transformers backend", "offloader", "prefetch offloader"],
)
def test_vllms_own_changes_to_a_model_keep_sharing(model, empty_tenant_options, options):
    extra = dict(empty_tenant_options)
    with start_engine(model, extra.pop("endpoint"), extra, **options) as llm:
        prompt = next(PROMPTS)
        llm.ask(prompt)
        assert llm.reset("plain")
        assert llm.check(prompt) == ALL
        assert llm.read_log().count("pinfold: identity: ") == 1
        assert "pinfold: not " not in llm.read_log()


@SLOW
def test_write_to_an_offloaded_weight_ends_sharing(model, empty_tenant_options):
    extra = dict(empty_tenant_options)
    with start_engine(model, extra.pop("endpoint"), extra, **PREFETCH) as llm:
        prompt = next(PROMPTS)
        llm.ask(prompt)
        llm.run(scale_offloaded_weight, 4)
        assert llm.reset("plain")
        assert llm.check(prompt) == 0


@SLOW
def test_mla_on_faulty_operations_is_private(tmp_path, empty_tenant_options):
    from vllm import __version__

    extra = dict(empty_tenant_options)
    model = make_model(tmp_path / "model", **MODELS["mla"])
    with start_engine(model, extra.pop("endpoint"), extra, block_size=16) as llm:
        log = llm.read_log()
    is_faulty = __version__.startswith("0.32.")
    assert ("compute MLA wrongly" in log) == ('"private": ' in log) == is_faulty
