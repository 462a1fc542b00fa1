"""No value of a request's `kv_transfer_params` ends an engine.

`test_newest.py` repeats most tests on newer releases of vLLM.
"""

from dataclasses import make_dataclass
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.forked import make_prompt
from tests.engines.helpers import SLOW, make_model, require_engine
from tests.engines.transfer_paths import PATHS, start_engine_on_path

pytestmark = require_engine("vllm")
NAMES = (
    "max_offload_tokens",
    "max_load_tokens",
    "kv_load_tiers",
    "pinfold_handoff",
    "do_remote_decode",
    "do_remote_prefill",
)
ODD_VALUES = (0, 1, -1, 2**62, 1.5, True, "256", [], [1, {"medium": 1}], {"a": 1})
NOT_OBJECTS = ("text", 7, ["max_offload_tokens"], True)
PARTIAL_TAILS = {"dtype": "bfloat16", "block_size": 128, "prefix_match_unit": 32}


def ask_without_own_cache(llm, prompt, params=None):
    assert llm.reset("connector")  # which empties the pool too
    llm.settle()
    return llm.ask(prompt, params=params, tokens=2)


@pytest.mark.parametrize(
    "path", [PATHS[0], *[pytest.param(each, marks=SLOW) for each in PATHS[1:]]]
)
def test_odd_values_change_no_token(empty_tenant_options, model, path):
    prompt = make_prompt(1, 260)
    odd = [{name: value} for name in NAMES for value in ODD_VALUES]
    with start_engine_on_path(model, path, empty_tenant_options) as llm:
        expected = llm.ask(prompt, tokens=2)["tokens"]
        for params in NOT_OBJECTS:
            # `LLM` fails such a request itself, but the engine core has other clients too.
            llm.add_part("session", prompt, 2, params=params)
            assert llm.run_until_a_session_waits() == {"session": prompt + expected}, params
            llm.end_session("session")
            llm.settle()
        for params in odd:
            assert ask_without_own_cache(llm, prompt, params)["tokens"] == expected, params


@SLOW
@pytest.mark.parametrize("path", PATHS)
def test_limits_hold_with_the_partial_tail_of_a_recurrent_model(
    empty_tenant_options, tmp_path, path
):
    model = make_model(tmp_path / "model", family="Qwen3Next")
    with start_engine_on_path(model, path, empty_tenant_options, **PARTIAL_TAILS) as llm:
        without_tail = make_prompt("aligned", 520)
        llm.ask(without_tail, tokens=2)
        assert ask_without_own_cache(llm, without_tail)["cached"] == 512
        prompt = make_prompt("unlimited")
        expected = llm.ask(prompt, tokens=2)["tokens"]
        for limit in (0, 1, 256, 575):
            answer = ask_without_own_cache(llm, prompt, {"max_load_tokens": limit})
            assert answer["cached"] <= limit
            assert answer["tokens"] == expected
            # Below a block, the tail alone would be a hit.
            limited = make_prompt(limit, 600 if limit else 100)
            llm.ask(limited, params={"max_offload_tokens": limit}, tokens=2)
            assert ask_without_own_cache(llm, limited)["cached"] <= limit


@pytest.fixture
def guarded(monkeypatch):
    """A scheduler whose guarded method returns its argument."""
    from pinfold.engines.vllm import transfer_params

    guarded = Mock(add_request=lambda request: request)
    monkeypatch.setattr(transfer_params, "find_starting_scheduler", lambda: guarded)
    monkeypatch.setattr(transfer_params, "log", guarded.log)
    transfer_params.guard_transfer_params()
    return guarded


@pytest.mark.parametrize("params", NOT_OBJECTS, ids=str)
def test_params_that_are_no_object_are_dropped_with_a_warning(guarded, params):
    request = guarded.add_request(SimpleNamespace(kv_transfer_params=params))
    assert request.kv_transfer_params is None
    guarded.log.warning_once.assert_called_once()


@pytest.mark.parametrize(("limit", "offered"), [(None, 2), (96, 2), (95, 1), (0, 0)])
def test_only_states_within_the_limit_are_offered(limit, offered):
    from pinfold.engines.vllm.transfer_params import hide_states_beyond_limits

    states = [(1, 7, 64), (1, 8, 96)]
    block_state = make_dataclass("BlockState", ["boundary_state_offloads"])({"request": states})
    scheduler = Mock(_req_status={"request": SimpleNamespace(max_offload_tokens=limit)})
    step = hide_states_beyond_limits(
        scheduler, SimpleNamespace(kv_connector_block_state=block_state)
    )
    assert step.kv_connector_block_state.boundary_state_offloads == {"request": states[:offered]}
    assert block_state.boundary_state_offloads == {"request": states}, "other connectors get these"


def test_step_without_a_block_state_is_passed_on():
    from pinfold.engines.vllm.transfer_params import hide_states_beyond_limits

    step = SimpleNamespace(kv_connector_block_state=None)
    assert hide_states_beyond_limits(Mock(), step) is step
