"""When the hooks in vLLM's engine core compare the weights, and what they conclude."""

from functools import partial
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine

pytestmark = require_engine("vllm")
TRIGGERS = {
    "unknown call": lambda core: core.call("synchronize_trainer"),
    "resume": lambda core: core.resume_scheduler(),
    "reset of the connector": lambda core: core.connector.reset_cache(),
    "reset": lambda core: core.scheduler.reset_prefix_cache(),
}


@pytest.fixture
def start(monkeypatch):
    from tests.engines.stand_in_core import Core

    return partial(Core, monkeypatch)


def name_next_request(core):
    """Return "initial", "checksum" or "private". The request does not run."""
    core.add()
    core.scheduler.requests.clear()
    _, revision = core.identity.name
    return revision.partition("#")[0].partition("-")[0]


def count_comparisons(core):
    """Count the checksums since the start, for which the worker has provided its model."""
    return core.workers[0].checksums - 1


@pytest.mark.parametrize("method", ["execute_model", "get_model_inspection", "sleep"])
def test_known_call_costs_no_comparison(start, method):
    core = start()
    core.call(method)
    assert name_next_request(core) == "initial"
    assert count_comparisons(core) == 0


@pytest.mark.parametrize("trigger", TRIGGERS)
def test_equal_weights_cost_one_comparison_and_no_encoder_output(start, trigger):
    core = start()
    TRIGGERS[trigger](core)
    assert [name_next_request(core) for _ in range(2)] == ["initial"] * 2
    assert count_comparisons(core) == 1
    core.scheduler.reset_encoder_cache.assert_not_called()


@pytest.mark.parametrize("trigger", TRIGGERS)
def test_written_weights_get_a_name_and_new_encoder_outputs_only_by_a_reset(start, trigger):
    core = start()
    core.workers[1].write(1)
    TRIGGERS[trigger](core)
    is_reset = trigger == "reset"
    assert name_next_request(core) == ("checksum" if is_reset else "private")
    assert core.scheduler.reset_encoder_cache.called == is_reset
    assert core.model_executor.reset_encoder_cache.called == is_reset


def test_waiting_request_is_scheduled_under_the_compared_name(start):
    core = start()
    core.add()
    core.call("write", 1)
    core.scheduler.schedule()
    _, revision = core.identity.name
    assert revision.startswith("private-")


def test_update_lasts_until_a_later_resume(start):
    core = start()
    core.scheduler.reset_prefix_cache()
    core.call("start_weight_update")
    assert name_next_request(core) == "private"
    core.call("synchronize_trainer")
    assert name_next_request(core) == "private", "the weights are equal, but more steps may follow"
    core.resume_scheduler()
    assert name_next_request(core) == "initial"


@pytest.mark.parametrize(
    ("method", "name"),
    [("write", "write"), (lambda *_: None, "<lambda>")],
    ids=["name", "function"],
)
def test_call_after_a_slow_comparison_makes_the_engine_private(start, monkeypatch, method, name):
    core = start()
    monkeypatch.setattr(
        "pinfold.engines.identity.comparison_budget.monotonic",
        lambda: 10**9 + 3 * count_comparisons(core),
    )
    core.call(method, 0)
    assert name_next_request(core) == "initial"
    core.call(method, 0)
    assert name_next_request(core) == "private"
    assert count_comparisons(core) == 1
    assert f"the call {name} may change the weights" in core.list_warnings()[-1]


@pytest.mark.parametrize(
    ("config", "gap"),
    [
        ({"is_moe": True}, ""),
        ({"data_parallel_size": 2}, ""),
        ({"is_moe": True, "data_parallel_size": 2}, "other data-parallel ranks have some"),
        ({"is_moe": True, "enable_eplb": True}, "expert load balancing moves the weights"),
    ],
    ids=str,
)
def test_unknown_call_ends_the_sharing_if_the_checksum_misses_experts(start, config, gap):
    core = start(**config)
    core.call("write", 0)
    assert name_next_request(core) == ("private" if gap else "initial")
    assert [gap in line for line in core.list_warnings()] == [True] * bool(gap)


def test_weight_that_one_worker_hides_is_named(start):
    core = start()
    weight = core.workers[1].model.weight
    weight.data = weight.new_empty(0)
    core.scheduler.reset_prefix_cache()
    assert name_next_request(core) == "private"
    assert "a kernel hides the weights of Linear" in core.list_warnings()[-1]


def test_checksum_that_fails_in_one_worker_makes_the_engine_private(start):
    core = start()
    core.workers[1].get_model = Mock(side_effect=RuntimeError)
    core.scheduler.reset_prefix_cache()
    assert name_next_request(core) == "private"
    assert "the weights cannot be read" in core.list_warnings()[-1]
