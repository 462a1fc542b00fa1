"""What vLLM's real scheduler stores of streaming input and after a reset, without a model."""

from contextlib import ExitStack
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.support.waiting import wait_until

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
PROMPT = [1, 2, 3, 4]


@pytest.fixture
def start(empty_tenant_options):
    from tests.engines.modelless import Model, start_modelless_engine

    def start_engine(**model):
        options = empty_tenant_options | {"timeout": "60s", "transfer_process": False}
        layout = Model(prompt_chunks_max=64, **model)
        return stack.enter_context(start_modelless_engine(layout, **options))

    with ExitStack() as stack:
        yield start_engine


def run_until_computed(engine, request, tokens):
    wait_until(
        lambda: engine.step() or request.num_computed_tokens >= tokens, "the tokens are computed"
    )


def stream_prompt(engine, first_tokens):
    """Compute `PROMPT` in two parts, and return its session."""
    tokens = list(engine.make_request(PROMPT).prompt_token_ids)
    session = engine.make_token_request(tokens[:first_tokens])
    later_part = engine.make_token_request(tokens[first_tokens:])
    later_part.request_id = session.request_id
    for part, end in ((session, first_tokens), (later_part, len(tokens))):
        part.resumable = True
        engine.add_request(part)
        run_until_computed(engine, session, end)
    return session


def abort_and_count_stored_chunks(engine, request):
    from vllm.v1.request import RequestStatus

    engine.scheduler.finish_requests(request.request_id, RequestStatus.FINISHED_ABORTED)
    engine.finish()
    [chunks] = engine.serve_cold(PROMPT, max_offload_tokens=0)
    return chunks


def read_block_tables(engine, request):
    """Return the blocks of each group: those from which vLLM would store, and the request's."""
    status = engine.scheduler.connector.scheduler._req_status[request.request_id]
    own = engine.scheduler.kv_cache_manager.get_block_ids(request.request_id)
    return [state.block_ids for state in status.group_states], list(own)


@pytest.mark.parametrize("first_tokens", [8, 33], ids=["less than a block", "two chunks"])
def test_all_parts_are_stored_from_the_sessions_blocks(start, first_tokens):
    engine = start()
    session = stream_prompt(engine, first_tokens)
    offered, own = read_block_tables(engine, session)
    assert offered == own
    assert abort_and_count_stored_chunks(engine, session) == len(PROMPT)


@pytest.mark.parametrize("reason", ["recurrent layers", "speculative decoding"])
def test_later_part_that_may_be_inexact_is_not_stored(start, monkeypatch, reason):
    log = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.streaming.log", log)
    engine = start(recurrent_groups=int(reason == "recurrent layers"))
    if reason == "speculative decoding":
        engine.scheduler.connector._vllm_config.speculative_config = Mock()
    assert abort_and_count_stored_chunks(engine, stream_prompt(engine, 33)) == 2
    assert reason in log.warning_once.call_args.args[1]


def test_reset_offers_no_block_that_a_window_has_left(start):
    engine = start(window_groups=1, window_chunks=1)
    if hasattr(engine.scheduler.connector.scheduler, "bind_core_block_ids"):
        pytest.skip("since 0.36, vLLM reads the engine's own tables")
    request = engine.make_request(PROMPT)
    request.resumable = True
    engine.add_request(request)
    run_until_computed(engine, request, request.num_tokens)
    engine.scheduler.connector.reset_cache()
    (chain, window), (own_chain, _) = read_block_tables(engine, request)
    assert chain == own_chain
    assert not any(window)


@pytest.mark.parametrize(("is_reset", "stored"), [(False, 2), (True, len(PROMPT))])
def test_inexact_blocks_of_a_session_are_not_stored_by_a_later_request(start, is_reset, stored):
    from vllm.v1.request import RequestStatus

    engine = start()
    engine.scheduler.connector._vllm_config.speculative_config = Mock()
    session = stream_prompt(engine, 33)
    engine.scheduler.finish_requests(session.request_id, RequestStatus.FINISHED_ABORTED)
    engine.finish()
    if is_reset:
        assert engine.scheduler.reset_prefix_cache()
    for prompt in (PROMPT, [1, 2, 5, 6]):
        engine.add_request(engine.make_request(prompt))
        engine.finish()
    assert engine.serve_cold(PROMPT, max_offload_tokens=0) == [stored]
    assert engine.serve_cold([1, 2, 5, 6], max_offload_tokens=0) == [4]


def test_inexact_blocks_of_a_session_are_not_stored_after_other_requests(start):
    from vllm.v1.request import RequestStatus

    engine = start()
    engine.scheduler.connector._vllm_config.speculative_config = Mock()
    session = stream_prompt(engine, 33)
    engine.scheduler.finish_requests(session.request_id, RequestStatus.FINISHED_ABORTED)
    for prompt in ([7], PROMPT):
        engine.finish(engine.add(prompt))
    assert engine.serve_cold(PROMPT, max_offload_tokens=0) == [2]
