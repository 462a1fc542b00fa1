"""pinfold shares only KV that vLLM itself would reuse, in whole engines.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

import inspect
from types import SimpleNamespace

import pytest

from pinfold import connect
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    EMBEDDINGS,
    IMAGES,
    SLOW,
    list_run_lengths,
    make_image_model,
    make_model,
    make_tier_config,
    make_tokenizer,
    require_engine,
)
from tests.engines.test_vllm_guards import make_kv_group

pytestmark = require_engine("vllm")
UNCACHED = {"enable_prefix_caching": False}
COUNTED = UNCACHED | {"mm_processor_cache_gb": 0}
"""With these flags, vLLM names an image by a counter."""


@pytest.fixture(scope="module")
def image_model(tmp_path_factory):
    return make_image_model(tmp_path_factory.mktemp("blip") / "model")


def show(color, **more):
    return {"tokens": [5, 6, 7], "image": color} | more


@pytest.mark.parametrize(
    ("extra", "flags"),
    [
        ({}, {}),
        ({}, {"mm_processor_kwargs": {"do_resize": True}} | COUNTED),
        pytest.param({}, COUNTED, marks=SLOW),
        pytest.param({}, UNCACHED, marks=SLOW),
        pytest.param({}, {"mm_processor_cache_gb": 0}, marks=SLOW),
        pytest.param({"eviction_policy": "lru"}, COUNTED, marks=SLOW),
    ],
    ids=str,
)
def test_images_are_shared_only_if_hashed_by_content(cluster, image_model, extra, flags):
    is_counted = COUNTED.items() <= flags.items()
    with start_engine(image_model, cluster.endpoint, extra, **IMAGES | flags) as llm:
        red = llm.ask(show("red"))
        llm.ask(show("red", uuid="photo-1"))
        llm.ask(make_prompt(1))
    with connect(cluster.endpoint) as cache:
        assert sum(list_run_lengths(cache)) == (2 if is_counted else 4)
    with start_engine(image_model, cluster.endpoint, extra, **IMAGES | flags) as llm:
        blue = llm.ask(show("blue"))
        named = llm.ask(show("blue", uuid="photo-1"))
        assert (blue["cached"], named["cached"]) == (0, 0)
        assert named["tokens"] == blue["tokens"] != red["tokens"]
        again = llm.ask(show("red"))
        assert (again["cached"], again["tokens"]) == (0 if is_counted else 256, red["tokens"])
        assert llm.check(make_prompt(1)) == 512
        assert llm.read_log().count("pinfold: not caching") == is_counted
        assert llm.read_log().count("--mm-processor-cache-gb 0") == is_counted


@SLOW
def test_secondary_tier_bypasses_images_that_are_named_by_a_counter(cluster, image_model):
    config = make_tier_config(
        type="PinfoldTier", module_path="pinfold.engines.vllm", endpoint=cluster.endpoint
    )
    with start_engine(image_model, "", kv_transfer_config=config, **IMAGES | COUNTED) as llm:
        llm.ask(show("red"))
        llm.ask(make_prompt(1))
        assert llm.read_log().count("--mm-processor-cache-gb 0") == 1
    with connect(cluster.endpoint) as cache:
        assert list_run_lengths(cache) == [600 // 32], "only the blocks of the text"


@pytest.mark.parametrize(
    ("family", "options", "message"),
    [
        ("Llama", EMBEDDINGS | {"pooler_config": "MEAN"}, "not reuse prefixes .* MEAN"),
        pytest.param(
            "Llama",
            EMBEDDINGS | UNCACHED | {"pooler_config": "CLS"},
            "not reuse prefixes .* CLS",
            marks=SLOW,
        ),
        pytest.param(
            "Llama",
            EMBEDDINGS | UNCACHED | {"hf_overrides": {"is_causal": False}},
            "not reuse prefixes .*encoder_only",
            marks=SLOW,
        ),
        pytest.param(
            "Qwen3Next",
            UNCACHED | {"dtype": "bfloat16"},
            "prefix caching is off, .* MambaManager",
            marks=SLOW,
        ),
    ],
    ids=["mean pooling", "first-token pooling", "bidirectional", "recurrent without prefixes"],
)
def test_models_whose_prefixes_vllm_does_not_reuse_are_refused(
    unreachable_endpoint, tmp_path, family, options, message
):
    from vllm.config import PoolerConfig

    if pooling := options.get("pooler_config"):
        options = options | {"pooler_config": PoolerConfig(seq_pooling_type=pooling)}
    model = make_model(tmp_path / "model", family=family)
    make_tokenizer().save_pretrained(model)
    refusal = pytest.raises(AssertionError, match=f"pinfold: .*{message}")
    with refusal, start_engine(model, unreachable_endpoint, **options):
        pass


def make_config(architecture="LlamaForCausalLM", is_caching=False, **changes):
    model = {
        "architecture": architecture,
        "architectures": [architecture],
        "attn_type": "decoder",
        "is_diffusion": False,
        "is_prefix_caching_supported": True,
        "multimodal_config": None,
        "pooler_config": None,
    }
    return SimpleNamespace(
        model_config=SimpleNamespace(**model | changes),
        cache_config=SimpleNamespace(enable_prefix_caching=is_caching),
    )


def check_model(config, *kinds):
    from pinfold.engines.vllm.reuse import check_model_reuses_prefixes

    groups = [make_kv_group(kind) for kind in kinds or ["FullAttention"]]
    check_model_reuses_prefixes(config, SimpleNamespace(kv_cache_groups=groups))


def test_every_architecture_that_turns_prefix_caching_off_is_refused():
    """These models need a GPU, so this reads vLLM's hooks instead of running them."""
    from vllm.model_executor.models.config import MODELS_CONFIG_MAP

    disabling = [
        name
        for name, hook in MODELS_CONFIG_MAP.items()
        if "enable_prefix_caching" in "".join(map(inspect.getsource, hook.__mro__[:-1]))
    ]
    assert "UnlimitedOCRForCausalLM" in disabling
    for name in disabling:
        with pytest.raises(ValueError, match=f"prefix caching is off, .* architecture {name};"):
            check_model(make_config(name))
    check_model(make_config("GptOssForCausalLM"), "FullAttention", "SlidingWindow")


def test_only_known_layers_are_shared_without_prefix_caching(monkeypatch):
    check_model(make_config(is_caching=True), "FullAttention", "Mamba")
    for kind in ("RSWA", "Mamba"):
        with pytest.raises(ValueError, match=f"the layers of {kind}Manager"):
            check_model(make_config(), "FullAttention", kind)
    with pytest.raises(ValueError, match="a diffusion model"):
        check_model(make_config(is_diffusion=True))
    monkeypatch.setenv("VLLM_BATCH_INVARIANT", "1")
    with pytest.raises(ValueError, match="VLLM_BATCH_INVARIANT"):
        check_model(make_config())


def test_request_with_an_unknown_input_is_not_shared():
    from vllm import PoolingParams, SamplingParams
    from vllm.v1.request import Request

    from pinfold.engines.vllm.reuse import find_unhashed_input

    class NewRequest(Request):
        def __init__(self, request_id, steering=None):
            super().__init__(request_id, [1], SamplingParams(), None)
            self.steering = steering

    config = make_config()
    assert not find_unhashed_input(config, Request("a", [1], SamplingParams(), None))
    assert not find_unhashed_input(config, NewRequest("a"))
    assert "argument steering" in find_unhashed_input(config, NewRequest("a", [0.5]))
    types = PoolingParams(task="embed", extra_kwargs={"compressed_token_type_ids": 1})
    assert "token types" in find_unhashed_input(config, Request("a", [1], None, types))


@pytest.mark.parametrize(("token", "is_hashed"), [(5, True), (0, False)])
def test_token_zero_beside_embeddings_bypasses_the_cache(token, is_hashed):
    import torch
    from vllm import SamplingParams
    from vllm.v1.request import Request

    from pinfold.engines.vllm.reuse import find_unhashed_input

    mixed = {"prompt_embeds": torch.zeros(2, 4), "prompt_is_token_ids": [True, False]}
    request = Request("id", [token, 0], SamplingParams(), None, **mixed)
    assert (not find_unhashed_input(None, request)) == is_hashed
