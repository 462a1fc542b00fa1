"""Whole vLLM engines with a draft model.

A wrong draft KV changes no token, because the model verifies each proposal. So these tests also
compare the proposals.
"""

import pytest

from tests.engines.drafts import MTP, MTP_SHAPE, add_mtp_layer, make_eagle, skip_without_speculation
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import ALWAYS_LOAD, SLOW, make_model, require_engine
from tests.engines.patches import skip_last_layer_in_loads
from tests.engines.variations import ENGINE_OPTIONS, LAYOUTS, MORE_MODELS

pytestmark = require_engine("vllm")
PROMPT = make_prompt(1, 900)
HIT_TOKENS = {"eagle": 768, "mtp": 640}
"""The MTP model has chunks of 160 tokens, and vLLM recomputes the last of the prompt's five."""


def make_model_with_draft(folder, method):
    """Return the model, and vLLM's options for it."""
    skip_without_speculation()
    if method == "eagle":
        model = make_model(folder / "model")
        return model, {"speculative_config": make_eagle(folder / "draft", model)}
    model = make_model(folder / "model", **MTP_SHAPE)
    add_mtp_layer(model)
    # The state's size decides the block size, and its default type depends on the CPU.
    dtypes = {"dtype": "bfloat16", "mamba_ssm_cache_dtype": "float32"}
    return model, {"speculative_config": MTP} | dtypes


def select_output(answer):
    return answer["tokens"], answer["proposals"]


@pytest.mark.parametrize("method", [pytest.param("eagle", marks=SLOW), "mtp"])
def test_draft_model_hits_with_equal_tokens_and_proposals(cluster, tmp_path, method):
    model, options = make_model_with_draft(tmp_path, method)
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, **options) as llm:
        assert llm.ask(PROMPT)["cached"] == 0
        from_own_cache = llm.ask_with_proposals(PROMPT)
        assert llm.reset("plain")
        after_reset = llm.ask_with_proposals(PROMPT)
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, **options) as llm:
        after_restart = llm.ask_with_proposals(PROMPT)
    assert from_own_cache["proposals"]
    assert after_reset["cached"] == after_restart["cached"] == HIT_TOKENS[method]
    assert select_output(after_reset) == select_output(from_own_cache)
    assert select_output(after_restart) == select_output(from_own_cache)


@SLOW
def test_proposals_show_a_lost_draft_layer(cluster, tmp_path):
    model, options = make_model_with_draft(tmp_path, "eagle")
    patches = [skip_last_layer_in_loads]
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, patches=patches, **options) as llm:
        computed = llm.ask_with_proposals(PROMPT)
        assert llm.reset("plain")
        loaded = llm.ask_with_proposals(PROMPT)
    assert loaded["tokens"] == computed["tokens"]
    assert loaded["proposals"] != computed["proposals"]


@SLOW
def test_mla_with_mtp_proposes_equally_across_parallel_sizes(cluster, tmp_path):
    skip_without_speculation()
    model = make_model(tmp_path / "model", **MORE_MODELS["mla with MTP"])
    add_mtp_layer(model)
    extra = ALWAYS_LOAD | {"shards": 1}

    def ask(**options):
        options |= ENGINE_OPTIONS["mla"] | {"speculative_config": MTP}
        with start_engine(model, cluster.endpoint, extra, **options) as llm:
            return llm.ask_with_proposals(PROMPT, tokens=32)

    computed = ask(**LAYOUTS["tensor parallel"])
    loaded = ask()
    assert computed["cached"] == 0
    assert loaded["cached"] >= 512
    assert select_output(loaded) == select_output(computed)
    assert ask(patches=[skip_last_layer_in_loads])["proposals"] != computed["proposals"]
