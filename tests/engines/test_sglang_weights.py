"""The checksum of an SGLang server's weights, and when the hooks take it, without a cluster."""

from functools import cache
from inspect import unwrap
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pinfold.engines.identity import Weights
from pinfold.engines.identity.weight_tracker import Checksum
from tests.engines.helpers import require_engine
from tests.engines.test_sglang import stub_imports_fixture  # noqa: F401  a fixture
from tests.engines.test_sglang_hooks import (  # noqa: F401  a fixture
    UPDATE,
    make_scheduler,
    read_revision,
    server_context,
)

# ruff: noqa: F811  the imported fixture `server_context` is an argument of the tests

pytestmark = require_engine("sglang")


@pytest.fixture
def scheduler(server_context):
    scheduler = make_scheduler()
    scheduler.weight_updater = SimpleNamespace(offload_tags=set(), _session=None)
    return scheduler


@pytest.fixture
def attach(scheduler, server_context, monkeypatch):
    """Attaches a stand-in for a backend, in a process that has no hooks yet."""
    from sglang.srt.managers.scheduler import ScheduleBatch, TypeBasedDispatcher

    from pinfold.engines.sglang import hooks
    from pinfold.engines.sglang.identity import ServerIdentity

    monkeypatch.setattr(hooks, "_install_hooks", cache(unwrap(hooks._install_hooks)))
    monkeypatch.setattr(hooks, "find_scheduler", lambda: scheduler)
    monkeypatch.setattr(hooks, "may_have_missed_updates", lambda: False)
    monkeypatch.setattr(TypeBasedDispatcher, "__call__", unwrap(TypeBasedDispatcher.__call__))
    monkeypatch.setattr(ScheduleBatch, "prepare_for_extend", lambda _: None)
    monkeypatch.setattr(ScheduleBatch, "prepare_for_decode", lambda _: None)
    monkeypatch.setattr(hooks.HybridCacheController, "reset", lambda _: None)

    def attach_backend():
        backend = Mock(identity=ServerIdentity("server", "m", {}, lambda: Weights("m", "initial")))
        backend.clear = hooks.follow_weights(backend, backend.identity)
        return backend

    return attach_backend


def get_model(scheduler):
    [(_, runner)] = scheduler.tp_worker.weight_update_runners()
    return runner.model


def write_weights(scheduler):
    get_model(scheduler).weight.data += 1


def read_weights(scheduler):
    from pinfold.engines.sglang.weights import ServerWeights

    return ServerWeights(scheduler)


def send(name, **fields):
    from sglang.srt.managers.scheduler import TypeBasedDispatcher

    kind = type(name, (), fields)
    TypeBasedDispatcher([(kind, lambda _: None)])(kind())


def send_prompt(mm_inputs=None):
    send("TokenizedGenerateReqInput", mm_inputs=mm_inputs)


def run_batch():
    from sglang.srt.managers.scheduler import ScheduleBatch

    ScheduleBatch.prepare_for_decode(None)


def flush():
    from pinfold.engines.sglang.hooks import HybridCacheController

    HybridCacheController.reset(SimpleNamespace(storage_backend=Mock()))


def read_kind_of_name(backend):
    """Return "initial", "checksum" or "private"."""
    return read_revision(backend).partition("-")[0]


def test_start_costs_one_checksum_and_prompts_cost_none(attach, scheduler):
    runners = Mock(wraps=scheduler.tp_worker.weight_update_runners)
    scheduler.tp_worker.weight_update_runners = runners
    backend = attach()
    send_prompt()
    run_batch()
    runners.assert_called_once()
    backend.clear()
    assert read_kind_of_name(backend) == "initial"


@pytest.mark.parametrize("use", [send_prompt, run_batch])
@pytest.mark.parametrize("announce", [lambda: send(UPDATE), flush], ids=["update", "flush"])
def test_new_weights_get_their_name_before_their_first_use(attach, scheduler, announce, use):
    backend = attach()
    write_weights(scheduler)
    announce()
    use()
    assert read_kind_of_name(backend) == "checksum"


def test_checksum_waits_until_the_weights_are_awake(attach, scheduler):
    backend = attach()
    scheduler.weight_updater.offload_tags.add("weights")
    flush()
    send_prompt()
    scheduler.weight_updater.offload_tags.clear()
    write_weights(scheduler)
    run_batch()
    assert read_kind_of_name(backend) == "checksum"


def test_unknown_call_ends_the_sharing_even_if_the_weights_are_equal(attach, caplog):
    backend = attach()
    send("RpcReqInput", method="add_hook")
    send_prompt()
    assert read_kind_of_name(backend) == "private"
    assert "the call add_hook may change more than them" in caplog.text


def test_backend_attached_after_a_direct_write_is_private_until_a_checksum(attach, scheduler):
    attach()
    write_weights(scheduler)
    backend = attach()
    assert read_kind_of_name(backend) == "private"
    backend.clear()
    assert read_kind_of_name(backend) == "checksum"


def test_backend_attached_after_a_logged_update_is_private(attach, server_context):
    server_context.override("test", weight_version="2")
    assert read_kind_of_name(attach()) == "private"


def test_hashes_of_a_prompts_media_are_checked_if_sglang_trusts_them(attach):
    import torch
    from sglang.version import __version__

    attach()
    item = Mock(hash=1, identity=None, feature=torch.ones(2))
    send_prompt(Mock(mm_items=[item]))
    assert item.set_hash.called == __version__.startswith("0.")


@pytest.mark.parametrize("name", ["FlushCacheReqInput", "ContinueGenerationReqInput"])
def test_renamed_request_is_refused(attach, monkeypatch, name):
    monkeypatch.delattr(f"sglang.srt.managers.io_struct.{name}")
    with pytest.raises(RuntimeError, match=f"has no {name}"):
        attach()


def test_weights_are_not_read_while_asleep_or_in_a_session(scheduler):
    weights = read_weights(scheduler)
    updater = scheduler.weight_updater
    updater.offload_tags = {"kv_cache"}
    assert weights.compute_checksum() == weights.first_checksum
    assert not weights.first_checksum.gap
    updater.offload_tags = {"weights"}
    assert weights.compute_checksum() is None
    updater.offload_tags = set()
    updater._session = object()
    assert weights.compute_checksum() is None


def test_weights_that_cannot_be_read_at_the_start_are_never_read(scheduler, caplog):
    worker = scheduler.tp_worker
    scheduler.tp_worker = Mock(weight_update_runners=Mock(side_effect=MemoryError))
    weights = read_weights(scheduler)
    assert "cannot compute a checksum of the weights" in caplog.text
    assert weights.first_checksum.gap == "they could not be read at the start"
    scheduler.tp_worker = worker
    assert weights.compute_checksum() == weights.first_checksum


def test_checksum_includes_those_of_the_other_ranks(scheduler):
    from sglang.srt import runtime_context

    other = Mock(return_value=Checksum("first"))
    parallel = runtime_context.get_parallel()
    parallel.tp_size = 2
    parallel.attn_tp_group = Mock(world_size=2, all_gather_object=lambda own: [own, other()])
    weights = read_weights(scheduler)
    assert not weights.first_checksum.gap
    other.return_value = Checksum("second", gap="a test")
    assert weights.compute_checksum().value != weights.first_checksum.value
    assert weights.compute_checksum().gap == "a test"
    other.return_value = None
    assert weights.compute_checksum() is None


@pytest.mark.parametrize(
    ("arguments", "gap"),
    [
        ({"enable_eplb": True}, "expert load balancing moves them"),
        ({"elastic_ep_backend": "mooncake"}, "expert load balancing moves them"),
        ({"kt_weight_path": "/experts"}, "KTransformers has some of the experts"),
    ],
    ids=str,
)
def test_checksum_is_partial_if_it_misses_experts(scheduler, server_context, arguments, gap):
    server_context.override("test", **arguments)
    assert read_weights(scheduler).first_checksum.gap == gap


def test_checksum_names_what_it_does_not_cover(scheduler):
    from sglang.srt import runtime_context

    assert read_weights(None).first_checksum.gap == "no scheduler has attached the backend"
    weight = get_model(scheduler).weight
    weight.data = weight.new_empty(0)
    assert read_weights(scheduler).first_checksum.gap == "a kernel hides the weights of Linear"
    runtime_context.get_parallel().pp_size = 2
    assert "other pipeline stages" in read_weights(scheduler).first_checksum.gap


def test_checksum_is_partial_only_if_an_existing_vision_encoder_is_skipped(scheduler, monkeypatch):
    from sglang.srt import runtime_context

    is_skipped = Mock()
    monkeypatch.setattr(runtime_context, "should_skip_vision_tower", is_skipped, raising=False)
    for skips, is_multimodal in [(True, True), (True, False), (False, True)]:
        is_skipped.return_value = skips
        runtime_context.process_model_config().is_multimodal = is_multimodal
        assert ("vision" in read_weights(scheduler).first_checksum.gap) == (skips and is_multimodal)


def test_renamed_state_of_the_scheduler_is_refused(scheduler, monkeypatch):
    from pinfold.engines.sglang.weights import runtime_context, weight_updater

    def expect_refusal(names):
        with pytest.raises(RuntimeError, match=f"has no {names}"):
            read_weights(scheduler)

    with monkeypatch.context() as changes:
        changes.setattr(runtime_context, "get_exec", lambda: SimpleNamespace(moe=object()))
        expect_refusal("enable_eplb, elastic_ep_backend")
    monkeypatch.setattr(weight_updater, "SchedulerWeightUpdaterManager", object)
    expect_refusal("offload_tags, _session")
    [draft] = {"draft_worker", "spec_worker"} & vars(scheduler).keys()
    delattr(scheduler, draft)
    expect_refusal("spec_worker")
    del scheduler.init_weight_updater
    expect_refusal("init_weight_updater")
