"""The measures against the faults of some vLLM versions apply only to those versions."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine

pytestmark = require_engine("vllm")


@pytest.fixture
def log(monkeypatch):
    log = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.model.log", log)
    return log


def set_kernels(monkeypatch, version="0.32.0", *, is_cpu=True):
    platform = SimpleNamespace(is_cpu=lambda: is_cpu)
    monkeypatch.setattr("pinfold.engines.vllm.compat.current_platform", platform)
    monkeypatch.setattr("pinfold.engines.vllm.compat.__version__", version)


def make_config(custom_ops=("all",), *, has_mla=True, has_lora=True):
    return SimpleNamespace(
        lora_config=Mock() if has_lora else None,
        model_config=SimpleNamespace(use_mla=has_mla),
        compilation_config=SimpleNamespace(custom_ops=custom_ops),
    )


@pytest.mark.parametrize(
    ("version", "is_cpu", "is_faulty"),
    [("0.32.1+cpu", True, True), ("0.32.0", False, False), ("0.35.0", True, False)],
)
def test_lora_and_mla_are_faulty_only_in_vllm_0_32_on_a_cpu(
    monkeypatch, version, is_cpu, is_faulty
):
    from pinfold.engines.vllm.compat import miscomputes_mixed_lora_batches, miscomputes_mla

    set_kernels(monkeypatch, version, is_cpu=is_cpu)
    assert miscomputes_mixed_lora_batches(make_config()) == is_faulty
    assert miscomputes_mla(make_config()) == is_faulty
    assert not miscomputes_mixed_lora_batches(make_config(has_lora=False))
    assert not miscomputes_mla(make_config(has_mla=False))


@pytest.mark.parametrize(
    ("custom_ops", "is_private"),
    [
        (["all"], True),
        (["none", "+rotary_embedding"], True),
        (["none"], False),
        (["none", "-rms_norm", "+gelu_and_mul", "+quant_fp8"], False),
    ],
    ids=str,
)
def test_mla_with_custom_operations_is_private_and_warns(monkeypatch, log, custom_ops, is_private):
    from pinfold.engines.vllm.model import isolate_faulty_kernels

    set_kernels(monkeypatch)
    one, other = (isolate_faulty_kernels(make_config(custom_ops)) for _ in range(2))
    assert (one != other) == is_private
    assert ("compute MLA wrongly" in str(log.warning.call_args)) == is_private


@pytest.mark.parametrize(
    ("is_since_0_35", "preempted", "shown"),
    [
        (False, {"loading", "waiting"}, {"waiting"}),
        (True, {"loading", "waiting"}, {"loading", "waiting"}),
        (False, None, None),
    ],
    ids=["0.32", "0.35", "no preemption"],
)
def test_preemption_of_a_loading_request_is_hidden_only_before_0_35(
    is_since_0_35, preempted, shown
):
    from pinfold.engines.vllm.compat import hide_preemptions_of_loading_requests

    scheduler = SimpleNamespace(_current_batch_load_jobs={1: SimpleNamespace(req_id="loading")})
    if is_since_0_35:
        scheduler._job_statuses = {}
    step = SimpleNamespace(preempted_req_ids=preempted and set(preempted))
    assert hide_preemptions_of_loading_requests(scheduler, step).preempted_req_ids == shown
    assert step.preempted_req_ids == preempted, "the workers get the original step"


@pytest.mark.usefixtures("long_lookup_timeouts")
def test_engine_with_faulty_kernels_shares_with_no_other(monkeypatch, empty_tenant_options):
    from tests.engines.modelless import Model, start_modelless_engine

    monkeypatch.setattr("pinfold.engines.vllm.compat.miscomputes_mla", lambda _: True)
    for _ in range(2):
        with start_modelless_engine(Model(), **empty_tenant_options) as engine:
            assert engine.serve_cold([1, 2]) == [0]
