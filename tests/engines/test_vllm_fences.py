"""vLLM waits for pending stores before it overwrites their blocks.

`test_newest.py` repeats the fast tests on the newest vLLM.
"""

from importlib import import_module
from types import SimpleNamespace
from unittest.mock import MagicMock

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, require_engine
from tests.engines.probes import allocate_block_and_list_reallocated

pytestmark = require_engine("vllm")


@pytest.mark.parametrize("is_child", [False, True], ids=["alone", "in a MultiConnector"])
def test_v2_model_runner_waits_for_kv_saves_before_zeroing_blocks(monkeypatch, is_child):
    """The runner needs a GPU, so only its real `update_requests` runs."""
    from pinfold.engines.vllm import PinfoldConnector, fences

    runner_class = import_module("vllm.v1.worker.gpu.model_runner").GPUModelRunner
    monkeypatch.setattr(runner_class, "update_requests", runner_class.update_requests)
    calls = []
    runner = MagicMock()
    output = MagicMock()
    monkeypatch.setattr("numpy.minimum", MagicMock())
    runner.kv_block_zeroer.zero_block_ids = calls.append
    group = connector = MagicMock(PinfoldConnector, handle_preemptions=calls.append)
    output.configure_mock(
        new_block_ids_to_zero=[7], kv_cache_block_copies=None, kv_connector_metadata="flush"
    )
    if is_child:
        group = SimpleNamespace(_connectors=[object(), connector])
        output.kv_connector_metadata = SimpleNamespace(metadata=("other", "flush"))
    monkeypatch.setattr("vllm.distributed.kv_transfer.get_kv_transfer_group", lambda: group)
    for _ in range(2):
        fences.patch_runners_to_wait_for_stores()
    runner_class.update_requests(runner, output)
    assert calls == ["flush", [7]]


@SLOW
def test_blocks_allocated_for_another_connector_are_reported_as_reused(cluster, model):
    with start_engine(model, cluster.endpoint) as llm:
        llm.ask(make_prompt(1))
        assert llm.run(allocate_block_and_list_reallocated) == [5]


def test_engine_with_an_unknown_model_runner_is_refused(monkeypatch):
    from pinfold.engines.vllm import fences
    from tests.engines.stand_in_core import Core

    core = Core(monkeypatch)
    monkeypatch.setattr("pinfold.engines.vllm.hooks.fences", fences)
    monkeypatch.setattr(fences, "RUNNERS", {})
    with pytest.raises(RuntimeError, match="could overwrite blocks that are being stored"):
        core._hooks.fence_pending_stores()
