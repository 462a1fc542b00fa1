"""Streaming input stores each chunk from its own blocks, or not at all.

`test_newest.py` repeats the fast tests on newer releases of vLLM.
"""

from contextlib import suppress

import pytest

from pinfold import CallFailed, connect
from tests.engines.drafts import skip_without_speculation
from tests.engines.forked import make_prompt
from tests.engines.helpers import SLOW, make_model, require_engine
from tests.engines.transfer_paths import PATHS, start_engine_on_path
from tests.engines.variations import NGRAM
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
WITH_OUTPUT = {"offload_prompt_only": False}
SESSIONS = {
    "two parts": [(300, 1), (520, 1)],
    "first part shorter than a block": [(20, 1), (600, 1)],
    "dropped token would end a chunk": [(253, 3), (300, 2), (230, 1)],
    "output ends a chunk": [(240, 36), (230, 36), (120, 1)],
}
"""The length of each part, and the number of tokens that it generates."""


def send_part(llm, part, tokens, stop_tokens=()):
    """Return the session's tokens, of which the next part replaces the last."""
    llm.add_part("session", part, tokens, stop_tokens)
    return llm.run_until_a_session_waits()["session"]


def end_session_and_check(llm, text):
    """Return how much of the text loads from pinfold. The answer must be that without a cache."""
    llm.end_session("session")
    llm.settle()
    assert llm.reset("connector")  # which empties the pool too
    llm.settle()
    return llm.check(text)


def count_whole_chunk_tokens(llm, tokens):
    return tokens - tokens % llm.chunk_tokens()


@pytest.mark.parametrize(
    ("family", "path", "extra"),
    [
        ("Llama", "secondary tier", {}),
        pytest.param("Llama", "workers", {}, marks=SLOW),
        pytest.param("Gemma2", "workers", WITH_OUTPUT, marks=SLOW),
        pytest.param("Gemma2", "staging pool", {}, marks=SLOW),
    ],
)
def test_text_of_a_session_hits_with_the_right_tokens(
    empty_tenant_options, tmp_path, family, path, extra
):
    model = make_model(tmp_path / "model", family=family)
    with start_engine_on_path(model, path, empty_tenant_options, extra) as llm:
        for name, parts in SESSIONS.items():
            for number, (length, tokens) in enumerate(parts):
                text = send_part(llm, make_prompt(f"{name} {number}", length), tokens)
            expected = count_whole_chunk_tokens(llm, len(text) - 1)
            assert end_session_and_check(llm, text) == expected, name


def stream_past_a_stop_token(llm, first_tokens, second_tokens):
    """End the first part with a stop token, while vLLM computes the step that follows it."""
    first = make_prompt(1, first_tokens)
    output = llm.ask(first, salt="other", params={"max_offload_tokens": 0})["tokens"]
    assert send_part(llm, first, 8, [output[2]]) == first + output[:3]
    return send_part(llm, make_prompt(2, second_tokens), 1)


@SLOW
def test_step_in_flight_at_the_end_of_a_part_is_not_stored(empty_tenant_options, model):
    options = {"async_scheduling": True}
    with start_engine_on_path(
        model, "workers", empty_tenant_options, WITH_OUTPUT, **options
    ) as llm:
        assert end_session_and_check(llm, stream_past_a_stop_token(llm, 253, 300)) == 512


@SLOW
def test_preempted_session_loads_its_parts_and_stores_the_next(empty_tenant_options, model):
    options = {"disable_log_stats": False}
    with start_engine_on_path(model, "workers", empty_tenant_options, **options) as llm:
        send_part(llm, make_prompt(1, 300), 1)
        send_part(llm, make_prompt(2, 300), 1)
        llm.settle()
        llm.add_part("session", make_prompt(3, 10), 20)
        llm.run_core_steps(2)
        llm.preempt_all()
        llm.run_until_a_session_waits()
        text = send_part(llm, make_prompt(4, 200), 1)
        assert llm.read_metrics()["tokens", "used"] == 512
        assert end_session_and_check(llm, text) == 768


@SLOW
@pytest.mark.parametrize("path", PATHS)
def test_request_that_a_reset_preempts_ends_with_its_tokens(empty_tenant_options, model, path):
    """The step after the reset may already load the request."""
    prompt = make_prompt(1, 300)
    with start_engine_on_path(model, path, empty_tenant_options) as llm:
        expected = llm.ask(prompt)["tokens"]
        [name] = llm.add_requests([prompt], len(expected), {"max_offload_tokens": 0})
        llm.run_steps(4)
        llm.preempt_all()
        assert llm.run_steps(None)[name]["tokens"] == expected


@SLOW
@pytest.mark.parametrize("path", [PATHS[0], PATHS[2]])
def test_recurrent_model_stores_only_the_first_part(empty_tenant_options, tmp_path, path):
    model = make_model(tmp_path / "model", family="Qwen3Next", recurrent_gain=5)
    options = {"dtype": "bfloat16", "async_scheduling": True}
    with start_engine_on_path(model, path, empty_tenant_options, **options) as llm:
        chunk_tokens = llm.chunk_tokens()
        # A wrong state fades within a few tokens, so the first part ends just before a chunk does.
        text = stream_past_a_stop_token(llm, 2 * chunk_tokens - 4, 3)
        assert end_session_and_check(llm, text) == chunk_tokens
        assert "streaming input with recurrent layers" in llm.read_log()


@SLOW
@pytest.mark.parametrize("path", [PATHS[0], PATHS[2]])
def test_speculation_stores_only_the_first_part(empty_tenant_options, model, path):
    skip_without_speculation()
    options = {"speculative_config": NGRAM}
    with start_engine_on_path(model, path, empty_tenant_options, **options) as llm:
        send_part(llm, make_prompt(1, 300), 1)
        text = send_part(llm, make_prompt(2, 300), 1)
        llm.add_requests([text], 1)  # it finds the later part's blocks in vLLM's own cache
        llm.run_core_steps(3)
        assert end_session_and_check(llm, text) == count_whole_chunk_tokens(llm, 300)
        assert "streaming input with speculative decoding" in llm.read_log()


def test_part_that_ends_while_preempted_stops_the_stores(empty_tenant_options):
    """The step that ends the part is still in flight at the preemption."""
    from tests.engines.modelless import CHUNK_TOKENS, Model, start_modelless_engine

    with start_modelless_engine(Model(is_async=True), **empty_tenant_options) as engine:
        scheduler = engine.scheduler
        session = engine.make_request([1, 2])
        later_part = engine.make_request([3, 4, 5])
        later_part.request_id = session.request_id
        for part in (session, later_part):
            part.resumable = True
            engine.add_request(part)
        while not scheduler.running:
            step, output = engine.schedule()
        scheduler._preempt_request(scheduler.running.pop(), 0)
        scheduler.update_from_output(step, output)
        assert session.num_prompt_tokens > 5 * CHUNK_TOKENS
        assert scheduler.connector.scheduler._req_status[session.request_id].max_offload_tokens == 0


def evict_all(options):
    with connect(options["endpoint"]) as cache:

        def try_evict_all():
            lines = cache.list_groups(limit=1_000).groups
            for line in lines:
                with suppress(CallFailed):  # it is still pinned
                    cache.evict_cache(line.group)
            return not cache.list_groups(limit=1_000).groups

        wait_until(try_evict_all, "the cluster is empty")


@SLOW
def test_reset_offers_no_block_that_a_window_has_left(cluster, tmp_path):
    """A reset makes vLLM offer a session's chunks again, although it fails to empty the cache."""
    model = make_model(tmp_path / "model", family="Gemma2")
    options = {"endpoint": cluster.endpoint}
    prompt = make_prompt(1, 257)
    with start_engine_on_path(model, "secondary tier", options, num_gpu_blocks_override=70) as llm:
        send_part(llm, prompt, 140)
        for seed in (2, 3, 4):  # these reuse the blocks of its first window
            llm.ask(make_prompt(seed), tokens=1, params={"max_offload_tokens": 0})
        evict_all(options)
        assert not llm.reset("connector")
        assert end_session_and_check(llm, prompt) == 0
