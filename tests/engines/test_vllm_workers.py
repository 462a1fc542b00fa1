"""Transfers in vLLM's workers: concurrency, long prompts, failures, metrics and the self-test."""

import random

import pytest

from pinfold import connect
from tests.engines.drafts import make_eagle, skip_without_speculation
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    ALWAYS_LOAD,
    SLOW,
    list_run_lengths,
    make_kv_transfer_config,
    make_model,
    require_engine,
)
from tests.engines.probes import change_one_weight, measure_store_windows, reset_prefix_cache_twice
from tests.engines.variations import ENGINE_OPTIONS, LAYOUTS, MODELS
from tests.support.waiting import Stopwatch, wait_until

pytestmark = require_engine("vllm")
CHUNK_BYTES = 512 << 10
"""256 tokens of the default model."""
METRICS = {"disable_log_stats": False}
FAULTS = {"worker_extension_cls": "tests.engines.faults.WorkerFaults"}


def store_prompts(model, endpoint, prompts, extra=None, **options):
    """Return the answers of an engine that computes and stores the prompts one by one."""
    with start_engine(model, endpoint, extra, **options) as llm:
        return [llm.ask(prompt, tokens=1) for prompt in prompts]


def count_stored_bytes(cluster):
    with connect(cluster.endpoint) as cache:
        return sum(line.size_bytes for line in cache.list_groups().groups)


def list_tokens(answers):
    return [answer["tokens"] for answer in answers]


@pytest.mark.parametrize(
    "extra",
    [
        {"cpu_bytes_to_use": 8 * CHUNK_BYTES},
        pytest.param({"cpu_bytes_to_use": 8 * CHUNK_BYTES, "eviction_policy": "lru"}, marks=SLOW),
    ],
    ids=["window", "staging pool"],
)
def test_concurrent_prompts_all_get_full_cache_hits(cluster, model, extra):
    prompts = [make_prompt(seed) for seed in range(34)]
    expected = store_prompts(model, cluster.endpoint, prompts, extra)
    with start_engine(model, cluster.endpoint, extra, **METRICS) as llm:
        answers = llm.generate_for_concurrent_prompts(
            prompts[:10]
        ) + llm.generate_for_concurrent_prompts(prompts[10:])
        assert [answer["cached"] for answer in answers] == [512] * 34
        assert list_tokens(answers) == list_tokens(expected)
        llm.ask([5])  # metrics are published with the next step
        assert llm.read_metrics()["tokens", "used"] == 34 * 512
    with connect(cluster.endpoint) as cache:
        wait_until(lambda: not cache.status().holds, "all pins are released")


@SLOW
@pytest.mark.parametrize("extra", [{}, {"eviction_policy": "lru"}], ids=["window", "staging pool"])
def test_long_batch_reuses_what_it_has_stored(cluster, model, extra):
    """Four questions about each of 100 documents take over 30 s. vLLM holds about 16 prompts."""
    documents = [make_prompt(number, 512) for number in range(100)]
    asked = documents * 4
    random.Random(0).shuffle(asked)
    prompts = [each + make_prompt(1_000 + number, 200) for number, each in enumerate(asked)]
    options = {"max_num_seqs": 64, "kv_cache_memory_bytes": 48 * CHUNK_BYTES}
    with start_engine(model, cluster.endpoint, extra | ALWAYS_LOAD, **options) as llm:
        answers = llm.generate_batch(prompts, step_s=0.25)
    share = sum(answer["cached"] for answer in answers) / (3 * 512 * len(documents))
    print(f"reused {share:.1%}")
    assert share >= 0.95


def test_prompt_much_larger_than_staging_buffer_loads_all_whole_chunks(cluster, model):
    extra = {"blocks_per_chunk": 1, "cpu_bytes_to_use": 4 * CHUNK_BYTES // 8}
    prompt = make_prompt(1, 20 * 4 * 32 + 5)
    [expected] = store_prompts(model, cluster.endpoint, [prompt], extra, max_model_len=4_096)
    with start_engine(model, cluster.endpoint, extra, max_model_len=4_096) as llm:
        answer = llm.ask(prompt, tokens=1)
        assert (answer["cached"], answer["tokens"]) == (20 * 4 * 32, expected["tokens"])
        assert "transfers through 4 chunks" in llm.read_log()
        wait_until(
            lambda: llm.read_log().count("a node runs on this host") == 1,
            "the local node is logged once",
            wait_s=30,
        )


@SLOW
def test_load_that_fails_in_one_rank_is_recomputed_and_counted(cluster, model):
    from tests.engines.faults import call_workers

    layout = LAYOUTS["tensor parallel"]
    prompts = [make_prompt(1), make_prompt(2)]
    store_prompts(model, cluster.endpoint, prompts, **layout)
    with start_engine(model, cluster.endpoint, **layout | METRICS | FAULTS) as llm:
        assert llm.check(prompts[0]) == 512
        llm.run(call_workers, "fail_loads", 1)
        llm.check(prompts[1])
        metrics = llm.read_metrics()
        assert (metrics["tokens", "used"], metrics["tokens", "failed"]) == (512, 512)


@SLOW
@pytest.mark.parametrize(("family", "shards"), [("Llama", 2), ("DeepseekV2", 1)])
def test_replicated_kv_is_stored_once(cluster, tmp_path, family, shards):
    model = make_model(tmp_path / "model", family=family)
    options = LAYOUTS["tensor parallel"] | (ENGINE_OPTIONS["mla"] if shards == 1 else {})
    store_prompts(model, cluster.endpoint, [make_prompt(1)], **options)
    with connect(cluster.endpoint) as cache:
        assert sum(list_run_lengths(cache)) == 2 * shards


@SLOW
@pytest.mark.parametrize(("draft_heads", "copies"), [(None, 1), (1, 1), (2, 2)])
def test_repeated_kv_heads_are_stored_once(cluster, tmp_path, draft_heads, copies):
    """With two heads, each rank has one of the draft's, like one of the target's."""
    model = make_model(tmp_path / "model", num_key_value_heads=1)
    options = dict(LAYOUTS["tensor parallel"])
    if draft_heads:
        skip_without_speculation()
        like = make_model(tmp_path / "like", num_key_value_heads=draft_heads)
        options["speculative_config"] = make_eagle(tmp_path / "draft", like)
    prompt = make_prompt(1, 900)
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, **options) as llm:
        computed = llm.ask_with_proposals(prompt)
        assert llm.reset("plain")
        loaded = llm.ask_with_proposals(prompt)
    assert loaded["cached"] == 768
    assert (loaded["tokens"], loaded["proposals"]) == (computed["tokens"], computed["proposals"])
    layer_bytes = 768 * 2 * 64 * 4  # tokens, K and V, one head, float32
    assert count_stored_bytes(cluster) == copies * (2 + bool(draft_heads)) * layer_bytes


def test_hybrid_stores_repeated_heads_once_and_the_state_of_each_rank(cluster, tmp_path):
    model = make_model(tmp_path / "model", family="Qwen3Next", num_key_value_heads=1)
    options = LAYOUTS["tensor parallel"] | ENGINE_OPTIONS["recurrent"]
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, **options) as llm:
        prompt = make_prompt(1, 4 * llm.chunk_tokens() + 1)
        llm.ask(prompt)
        from_own_cache = llm.ask(prompt)
        assert llm.reset("plain")
        assert llm.ask(prompt) == from_own_cache
    assert from_own_cache["cached"] == len(prompt) - 1
    with connect(cluster.endpoint) as cache:
        assert list_run_lengths(cache) == [1, 1, 4], "two states, and one chain"


@pytest.mark.parametrize(
    "extra", [{}, pytest.param({"eviction_policy": "lru"}, marks=SLOW)], ids=["workers", "pool"]
)
def test_consumer_loads_but_stores_nothing(cluster, model, extra):
    store_prompts(model, cluster.endpoint, [make_prompt(1)], extra)
    stored_bytes = count_stored_bytes(cluster)
    transfer = make_kv_transfer_config(cluster.endpoint, **extra) | {"kv_role": "kv_consumer"}
    with start_engine(model, "", kv_transfer_config=transfer) as llm:
        assert llm.check(make_prompt(1)) == 512
        answer = llm.ask(make_prompt(2), params={"do_remote_decode": True})
        if not extra:
            assert llm.run(measure_store_windows) == [1]
    assert not answer["params"], "a decode engine must not wait for its chunks"
    assert count_stored_bytes(cluster) == stored_bytes


@SLOW
@pytest.mark.parametrize(
    ("family", "heads", "stores"),
    [("mla", 4, [True, False]), ("full", 1, [True, False]), ("full", 2, [True, True])],
    ids=["mla", "repeated head", "own heads"],
)
def test_rank_that_never_stores_keeps_one_row(cluster, tmp_path, family, heads, stores):
    model = make_model(tmp_path / "model", **MODELS[family], num_key_value_heads=heads)
    options = ENGINE_OPTIONS.get(family, {}) | LAYOUTS["tensor parallel"]
    with start_engine(model, cluster.endpoint, ALWAYS_LOAD, **options) as llm:
        assert [rows > 1 for rows in llm.run(measure_store_windows)] == stores
        llm.ask(make_prompt(1))
        assert llm.reset("plain")
        assert llm.check(make_prompt(1)) == 512


@SLOW
@pytest.mark.parametrize("frozen", [("n1", "n2"), ("directory",)], ids=["nodes", "directory"])
def test_frozen_cluster_fails_no_request(cluster, model, frozen):
    prompts = [make_prompt(seed) for seed in range(12)]
    expected = store_prompts(model, cluster.endpoint, prompts[:6])
    with start_engine(model, cluster.endpoint, **METRICS) as llm:
        llm.ask(make_prompt(99))
        stopwatch = Stopwatch()
        llm.generate_for_concurrent_prompts(prompts[6:])
        healthy_s = stopwatch.elapsed_s
        llm.settle()
        for name in frozen:
            cluster.pause(name)
        try:
            stopwatch = Stopwatch()
            answers = llm.generate_for_concurrent_prompts(prompts[:6])
            print(f"six prompts took {stopwatch.elapsed_s - healthy_s:.2f} s longer")
        finally:
            for name in frozen:
                cluster.resume(name)
        assert list_tokens(answers) == list_tokens(expected)


@SLOW
def test_slow_directory_loses_no_write_that_fits_staging_buffer(cluster, model):
    """The second prompt takes the blocks of the first while the directory is paused."""
    with start_engine(model, cluster.endpoint, num_gpu_blocks_override=33) as llm:
        llm.ask(make_prompt(99))
        cluster.pause("directory")
        try:
            llm.ask(make_prompt(1), tokens=1, settle=False)
            llm.ask(make_prompt(2, 1_000), tokens=1, params={"max_load_tokens": 0}, settle=False)
        finally:
            cluster.resume("directory")
        with connect(cluster.endpoint) as cache:
            wait_until(lambda: sum(list_run_lengths(cache)) >= 4, "the first prompt is stored")
        assert llm.check(make_prompt(1)) == 512


def test_stores_to_a_frozen_cluster_are_dropped_and_counted(cluster, model):
    """The device cache is so small that each prompt needs the blocks of the previous one."""
    extra = {"cpu_bytes_to_use": 2 * CHUNK_BYTES}
    options = {"num_gpu_blocks_override": 40}
    with start_engine(model, cluster.endpoint, extra, **options | METRICS) as llm:
        llm.ask(make_prompt(99))
        for node in cluster.nodes:
            cluster.pause(node)
        try:
            for seed in range(4):
                assert len(llm.ask(make_prompt(seed), settle=False)["tokens"]) == 8
        finally:
            for node in cluster.nodes:
                cluster.resume(node)
        wait_until(
            lambda: llm.ask([5]) and llm.read_metrics().get(("chunks", "dropped")),
            "dropped stores are counted",
        )


@SLOW
def test_cache_can_be_reset_twice_while_a_store_is_pending(cluster, model):
    with start_engine(model, cluster.endpoint) as llm:
        llm.ask(make_prompt(1), tokens=1, settle=False)
        llm.run(change_one_weight, None)
        assert llm.run(reset_prefix_cache_twice) == [True, True]
        assert llm.check(make_prompt(1)) == 0


def test_engine_does_not_start_if_kv_copy_self_test_fails(model, unreachable_endpoint):
    with start_engine(model, unreachable_endpoint) as llm:
        assert "the self-test passed" in llm.read_log(), "the self-test needs no cluster"
    broken = {"PINFOLD_TEST_SKIP_LAST_TENSOR": "1"}
    refusal = pytest.raises(AssertionError, match="the self-test failed: the KV of layer model")
    with refusal, start_engine(model, unreachable_endpoint, environment=broken, **FAULTS):
        pass
