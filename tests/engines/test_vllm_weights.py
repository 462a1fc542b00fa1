"""The identity follows the weights in whole engines, whose outputs are compared with uncached runs.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

import shutil
from contextlib import ExitStack
from functools import partial
from itertools import count

import pytest

from tests.engines.forked import RESETS, make_prompt, start_engine
from tests.engines.helpers import SLOW, make_model, make_tier_config, require_engine
from tests.engines.patches import discard_kv_cache_in_sleep, log_weight_checksums, skip
from tests.engines.probes import (
    call_workers,
    change_one_weight,
    count_workers,
    hide_one_weight,
    make_checksums_seem_slow,
    pretend_data_parallel_experts,
    reset_and_ask_within,
    scale_first_norm,
    update_as_a_trainer,
)
from tests.engines.variations import LAYOUTS

pytestmark = require_engine("vllm")
ALL = 512
PROMPTS = map(make_prompt, count())
CONFIGURATIONS = [
    "default",
    pytest.param("layerwise reloads", marks=SLOW),
    pytest.param("tensor parallel", marks=SLOW),
    pytest.param("staging pool", marks=SLOW),
    pytest.param("secondary tier", marks=SLOW),
]


@pytest.fixture(scope="module")
def trained(model, tmp_path_factory):
    """The model after training of one projection. vLLM's CPU kernels hide exactly such weights."""
    from safetensors.torch import load_file, save_file

    folder = shutil.copytree(model, tmp_path_factory.mktemp("trained") / "model")
    name = "model.layers.0.self_attn.v_proj.weight"
    file = folder / "model.safetensors"
    other = load_file(make_model(folder.with_name("other"), 8) / file.name)
    save_file(load_file(model / file.name) | {name: other[name]}, file)
    return folder


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def engine_pair(request, module_cluster, model):
    extra = {"tenant": request.param.replace(" ", "-")}
    options = LAYOUTS.get(request.param, {})
    if request.param == "staging pool":
        extra["eviction_policy"] = "lru"
    elif request.param == "layerwise reloads":  # vLLM 0.36 otherwise writes the weights in place
        options = {"environment": {"VLLM_RELOAD_MODE": "layerwise"}}
    elif request.param == "secondary tier":
        tier = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm"}
        config = make_tier_config(**tier | extra, endpoint=module_cluster.endpoint, revision="1")
        config["kv_connector_extra_config"]["blocks_per_chunk"] = 8
        options = {"kv_transfer_config": config}
    options = options | {"patches": [discard_kv_cache_in_sleep, log_weight_checksums]}
    with ExitStack() as stack:
        yield [
            stack.enter_context(start_engine(model, module_cluster.endpoint, extra, **options))
            for _ in range(2)
        ]


@pytest.fixture
def engines(engine_pair, model):
    """An engine that the test changes, and one that keeps the original weights."""
    assert engine_pair[0].reload_weights(model)
    engine_pair[0].ask([3], tokens=1)  # the first request restores the shared identity
    return engine_pair


def count_shared_tokens(one, other):
    """Return the tokens that each engine loads of a new prompt of the other."""
    first, second = next(PROMPTS), next(PROMPTS)
    one.ask(first)
    other.ask(second)
    return other.check(first), one.check(second)


@pytest.mark.parametrize("reset", RESETS)
def test_sharing_continues_while_the_weights_are_equal(engines, model, reset):
    one, other = engines
    assert one.reset(reset)
    assert count_shared_tokens(one, other) == (ALL, ALL)
    assert one.reload_weights(model, reset)
    assert count_shared_tokens(one, other) == (ALL, ALL)


@pytest.mark.parametrize("reset", RESETS)
def test_updated_engine_shares_nothing_until_it_has_the_old_weights(engines, model, trained, reset):
    (one, other) = engines
    prompt = next(PROMPTS)
    before = one.ask(prompt)
    assert one.reload_weights(trained, reset)
    assert one.check(prompt) == 0
    assert one.ask(prompt)["tokens"] != before["tokens"]
    assert count_shared_tokens(one, other) == (0, 0)
    assert one.reload_weights(model, reset)
    assert count_shared_tokens(one, other) == (ALL, ALL)


@pytest.mark.parametrize("reset", RESETS)
def test_engines_share_after_equal_updates_only(request, engines, model, trained, reset):
    one, other = engines
    request.addfinalizer(partial(other.reload_weights, model))
    shared = 0 if "secondary tier" in request.node.name else ALL  # it knows no overrides
    for llm in engines:
        assert llm.reload_weights(trained, reset)
    assert count_shared_tokens(one, other) == (shared, shared)
    assert one.run(change_one_weight, reset)
    assert count_shared_tokens(one, other) == (0, 0)
    assert other.run(change_one_weight, reset)
    assert count_shared_tokens(one, other) == (shared, shared)


def test_update_makes_the_identity_private_without_a_reset(engines, trained):
    one, other = engines
    one.reload_weights(trained, None)
    assert count_shared_tokens(one, other) == (0, 0)
    assert "reload_weights changes the weights" in one.read_log()


@pytest.mark.parametrize("reset", RESETS)
def test_direct_write_is_found_by_a_reset(engines, reset):
    one, other = engines
    assert one.run(change_one_weight, reset)
    assert count_shared_tokens(one, other) == (0, 0)


def count_checksums(engine):
    return engine.read_log().count("reading all weights") / engine.run(count_workers)


@pytest.mark.parametrize("stop", ["sleep", "pause"])
def test_weights_are_read_once_per_update(engines, model, stop):
    one, other = engines
    before = count_checksums(one)
    one.ask(next(PROMPTS), tokens=1, settle=False)
    assert one.reload_weights(model, stop)
    one.settle()  # a server keeps stepping while it has stores
    assert one.reset("connector")
    assert count_shared_tokens(one, other) == (ALL, ALL)
    assert count_checksums(one) == before + 1


def test_only_an_unknown_call_costs_a_checksum_and_it_costs_no_hit(engines):
    one, other = engines
    before = count_checksums(one)
    one.run(call_workers, "get_model_inspection")
    assert count_shared_tokens(one, other) == (ALL, ALL)
    assert count_checksums(one) == before
    for _ in range(3):
        one.run(scale_first_norm, 1)
    assert count_shared_tokens(one, other) == (ALL, ALL)
    assert count_checksums(one) == before + 1


def test_kv_of_weights_that_a_call_has_briefly_changed_is_not_shared(engines):
    one, other = engines
    (stored, computed) = next(PROMPTS), next(PROMPTS)
    other.ask(stored)
    one.run(scale_first_norm, 2)
    assert one.check(stored) == 0
    one.ask(computed)
    one.run(scale_first_norm, 0.5)
    assert one.ask(computed)["cached"] >= ALL, "vLLM still has the KV of the other weights"
    assert other.check(computed) == 0
    assert one.reset("plain")
    assert count_shared_tokens(one, other) == (ALL, ALL)


def test_frequent_calls_end_the_comparisons_until_a_reset(cluster, model):
    """Without prefix caching, only pinfold could serve the KV of earlier weights."""
    (shared, private) = next(PROMPTS), next(PROMPTS)
    patches = [log_weight_checksums]
    with start_engine(model, cluster.endpoint, patches=patches, enable_prefix_caching=False) as llm:
        llm.ask(shared)
        llm.run(make_checksums_seem_slow)
        llm.run(scale_first_norm, 1)
        assert llm.check(shared) == ALL
        llm.run(scale_first_norm, 1)
        assert llm.check(shared) == 0
        assert llm.check(private) == 0
        assert llm.check(private) == ALL
        llm.run(scale_first_norm, 2)
        assert llm.check(private) == 0
        assert count_checksums(llm) == 2, "one at the start, and one after the first call"
        assert llm.read_log().count("the call apply_model may change the weights") == 1
        llm.run(scale_first_norm, 0.5)
        assert llm.reset("plain")
        assert llm.check(shared) == ALL


@pytest.mark.parametrize(
    ("hide", "reason"),
    [
        (hide_one_weight, "a kernel hides the weights of model.layers.0.experts"),
        (pretend_data_parallel_experts, "other data-parallel ranks have some of the experts"),
    ],
    ids=["hidden weight", "data-parallel experts"],
)
def test_checksum_that_misses_weights_is_no_name(cluster, model, trained, hide, reason):
    prompt = next(PROMPTS)
    with start_engine(model, cluster.endpoint) as llm:
        for _ in range(2):
            llm.reload_weights(trained, None)
            with_gap = llm.run(reset_and_ask_within, hide, prompt)
            assert with_gap["cached"] == 0
        assert reason in llm.read_log()


def test_request_that_waits_during_a_direct_write_loads_nothing(engines):
    one, other = engines
    prompt = next(PROMPTS)
    other.ask(prompt)
    [request] = one.add_requests([prompt], 1)
    assert one.run(change_one_weight, "plain")
    assert one.run_steps(None)[request]["cached"] == 0
    one.settle()


def test_new_name_applies_to_the_weights_at_its_reset(cluster, model, trained, tmp_path):
    file = tmp_path / "revision"
    extra = {"revision_file": str(file)}
    prompt = next(PROMPTS)
    with start_engine(model, cluster.endpoint, extra, patches=[log_weight_checksums]) as llm:
        assert llm.reload_weights(trained, "sleep")
        file.write_text("step-1")
        assert llm.reset("connector")
        llm.ask(prompt)
        assert count_checksums(llm) == 2, "one at the start, and one for the update"
        file.write_text("step-1")
        assert llm.reset("connector")
        assert llm.run(change_one_weight, "plain")
        assert llm.check(prompt) == 0
        assert llm.reload_weights(trained)
        assert llm.check(prompt) == ALL


def test_identity_follows_a_weight_transfer_in_several_calls(engines, model, trained):
    one, other = engines
    one.run(update_as_a_trainer, trained)
    assert count_shared_tokens(one, other) == (0, 0)
    one.run(update_as_a_trainer, model)
    assert one.reset("plain")
    assert count_shared_tokens(one, other) == (ALL, ALL)


def test_kv_of_other_weights_in_the_engine_is_never_shared(engines, model, trained):
    (one, other) = engines
    prompt = next(PROMPTS)
    one.reload_weights(trained, None)
    one.ask(prompt)
    one.reload_weights(model, None)
    one.resume()
    assert one.ask(prompt)["cached"] >= ALL, "vLLM still has the KV of the other weights"
    assert other.check(prompt) == 0


def test_failed_reset_keeps_sharing_if_the_weights_are_equal(engines):
    one, other = engines
    one.start_request(next(PROMPTS))
    assert not one.reset("connector")
    one.settle()
    assert count_shared_tokens(one, other) == (ALL, ALL)


def test_store_that_is_pending_during_a_sleep_has_the_right_kv(engines):
    (one, other) = engines
    prompt = next(PROMPTS)
    one.ask(prompt, tokens=1, settle=False)
    one.reset("sleep")
    assert count_shared_tokens(one, other) == (ALL, ALL)
    other.check(prompt)


def test_request_that_runs_during_an_update_stores_nothing(cluster, model, trained):
    check_update_during_a_request(cluster, model, trained, [])


def check_update_during_a_request(cluster, model, trained, patches):
    """Without prefix caching, vLLM needs no reset, so only pinfold could serve the old KV."""
    prompt = next(PROMPTS)
    options = {"enable_prefix_caching": False, "max_num_batched_tokens": 160}
    with start_engine(model, cluster.endpoint, patches=patches, **options) as llm:
        llm.add_requests([prompt], 1)
        while not llm.count_running_requests():
            llm.run_steps(1)
        llm.reload_weights(trained, None)  # within the prompt's first chunk
        llm.run_steps(None)
        llm.settle()
        assert llm.check(prompt) == 0


@SLOW
@pytest.mark.parametrize(
    "mutant",
    [
        "identity.weight_tracker.WeightTracker.record_update",
        "identity.weight_tracker.WeightTracker.record_computation",
        "vllm.fences.finish_pending_stores",
        "vllm.catalog.Catalog.mark_requests_stale",
    ],
)
def test_mutant_fails_its_test(cluster, model, trained, mutant):
    patches = [discard_kv_cache_in_sleep, partial(skip, f"pinfold.engines.{mutant}")]
    with (
        start_engine(model, cluster.endpoint, patches=patches) as one,
        start_engine(model, cluster.endpoint) as other,
    ):
        tests = {
            "record_update": partial(
                test_update_makes_the_identity_private_without_a_reset, (one, other), trained
            ),
            "record_computation": partial(
                test_kv_of_other_weights_in_the_engine_is_never_shared, (one, other), model, trained
            ),
            "finish_pending_stores": partial(
                test_store_that_is_pending_during_a_sleep_has_the_right_kv, (one, other)
            ),
            "mark_requests_stale": partial(
                check_update_during_a_request, cluster, model, trained, patches
            ),
        }
        with pytest.raises(AssertionError, match=r"'cached': [1-9]"):
            tests[mutant.rpartition(".")[2]]()
