"""When the hooks in vLLM's engine core compare the weights, and what they conclude."""

from functools import partial, wraps
from unittest.mock import MagicMock, Mock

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
    """Count the checksums since the start."""
    from pinfold.engines.vllm.hooks import _checksum_worker

    return core.model_executor.calls.count(_checksum_worker) - 1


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


@pytest.fixture
def budget(monkeypatch):
    """Its `has_time_left` returns False until the test changes that."""
    budget = Mock(return_value=False)
    monkeypatch.setattr("pinfold.engines.vllm.hooks.ComparisonBudget.has_time_left", budget)
    return budget


def run_request(core):
    """Return the kind of name under which a request is computed."""
    core.add()
    core.scheduler.schedule()
    _, revision = core.identity.name
    return revision.partition("#")[0].partition("-")[0]


@pytest.mark.parametrize(
    ("weights", "name", "resets"),
    [([0], "initial", 0), ([1], "private", 0), ([0, 0, 0], "initial", 1), ([1, 0], "initial", 1)],
    ids=str,
)
def test_postponed_comparison_runs_once_it_is_affordable(start, budget, weights, name, resets):
    """After several calls, vLLM's own cache may hold KV of weights that no checksum has seen."""
    core = start()
    for weight in weights:
        core.call("write", weight)
        assert [run_request(core), run_request(core)] == ["private"] * 2
    assert count_comparisons(core) == core.scheduler.resets == 0
    budget.return_value = True
    assert [run_request(core), run_request(core)] == [name] * 2
    assert (count_comparisons(core), core.scheduler.resets) == (1, resets)


def test_postponed_comparison_outlasts_a_resume_and_a_failed_reset(start, budget):
    core = start()
    core.call("write", 0)
    run_request(core)
    core.resume_scheduler()
    assert run_request(core) == "private"
    budget.return_value = True
    core.scheduler.can_reset = False
    assert run_request(core) == "private"
    assert count_comparisons(core) == 1
    core.scheduler.can_reset = True
    assert run_request(core) == "initial"


def test_postponed_comparison_waits_for_the_end_of_a_pause(start, budget):
    core = start()
    core.call("write", 0)
    run_request(core)
    budget.return_value = True
    core.is_scheduler_paused = lambda: True
    assert run_request(core) == "private"
    assert count_comparisons(core) == 0


def test_postponed_comparison_ends_no_update(start, budget):
    core = start()
    core.call("write", 0)
    run_request(core)
    core.call("start_weight_update")
    core.call("write", 0)
    run_request(core)
    budget.return_value = True
    assert run_request(core) == "private"


def steer(_module, _inputs, *_output):
    """Stands for a program's hook or `forward`."""


def patch_class(model):
    model.__class__ = type("Linear", (type(model),), {"forward": steer})


def list_edits():
    import torch

    return {
        "hook": lambda model: model.register_forward_hook(steer),
        "pre-hook": lambda model: model.register_forward_pre_hook(partial(steer, None)),
        "forward": lambda model: setattr(model, "forward", wraps(model.forward)(lambda: None)),
        "decorated": lambda model: setattr(model, "forward", torch.no_grad()(steer)),
        "object": lambda model: setattr(model, "_forward_method", Mock()),
        "class": patch_class,
    }


@pytest.mark.parametrize("has_time", [True, False])
@pytest.mark.parametrize("edit", ["hook", "pre-hook", "forward", "decorated", "object", "class"])
def test_foreign_code_in_one_worker_makes_the_engine_bypass(start, budget, edit, has_time):
    budget.return_value = has_time
    core = start()
    list_edits()[edit](core.workers[1].model)
    core.call("apply_model")
    assert run_request(core) == "private"
    assert core.catalog.is_bypassed
    assert any("Linear has a hook" in line for line in core.list_warnings())


def test_engine_shares_again_after_a_global_hook_and_its_kv_are_gone(start):
    import torch

    core = start()
    with torch.nn.modules.module.register_module_forward_hook(steer):
        core.scheduler.reset_prefix_cache()
        run_request(core)
        assert core.catalog.is_bypassed
    core.call("apply_model")
    assert run_request(core) == "private"
    assert not core.catalog.is_bypassed
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"


@pytest.mark.parametrize("kind", ["vLLM's hooks", "torch.compile", "torch.fx"])
def test_code_of_the_libraries_keeps_sharing(start, kind):
    import torch
    from vllm.utils.nvtx_pytorch_hooks import PytHooks

    core = start()
    model = core.workers[0].model
    if kind == "vLLM's hooks":
        PytHooks().register_hooks(model)
        assert model._forward_hooks
    elif kind == "torch.compile":
        model.forward = torch.compile(model.forward, backend="eager")
    else:
        code = torch.fx.symbolic_trace(model).graph.python_code("self")
        namespace = dict(code.globals)
        exec(code.src, namespace)  # noqa: S102  as vLLM's transformers backend does
        model.forward = namespace["forward"]
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"
    assert not core.catalog.is_bypassed


@pytest.mark.parametrize(("change", "name"), [("cast", "initial"), ("edit", "private")])
def test_rotary_table_counts_unless_it_is_only_cast(start, change, name):
    core = start()
    model = core.workers[1].model
    table = model.cos_sin_cache
    model.cos_sin_cache = table.bfloat16() if change == "cast" else table * 2
    core.call("apply_model")
    assert run_request(core) == name


@pytest.mark.parametrize(("has_faults", "name"), [(True, "private"), (False, "initial")])
def test_mixed_batch_on_faulty_kernels_ends_sharing_until_a_reset(start, has_faults, name):
    from vllm.lora.request import LoRARequest

    core = start(has_lora=True, has_faults=has_faults)
    lora = LoRARequest("adapter", 1, "/missing")
    core.add(lora)
    core.scheduler.schedule()
    assert run_request(core) == "initial"
    core.add(lora)
    assert run_request(core) == name
    core.resume_scheduler()
    assert run_request(core) == name
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"


def test_mixed_batch_on_faulty_kernels_cancels_a_postponed_comparison(start, budget):
    from vllm.lora.request import LoRARequest

    core = start(has_lora=True, has_faults=True)
    core.call("write", 0)
    core.add(LoRARequest("adapter", 1, "/missing"))
    assert run_request(core) == "private"
    budget.return_value = True
    assert run_request(core) == "private"


def test_engine_without_lora_ignores_the_adapter_of_a_request(start):
    from vllm.lora.request import LoRARequest

    core = start()
    core.model_executor.calls.clear()
    assert core.add(LoRARequest("adapter", 1, "/missing"))() == ""
    core.scheduler.schedule()
    assert core.model_executor.calls == []


def test_reset_after_a_write_drops_the_connectors_transfers(start):
    core = start()
    core.call("write", 1)
    core.scheduler.reset_prefix_cache()
    run_request(core)
    core.connector.forget_transfers.assert_called_once()


def test_bypass_for_a_hook_is_logged_once(start, budget):
    core = start()
    core.workers[1].model.register_forward_hook(steer)
    for _ in range(2):
        core.call("apply_model")
        run_request(core)
    assert [line for line in core.list_warnings() if "not caching" in line] == [
        "pinfold: not caching while Linear has a hook or a replaced forward"
    ]


def test_sleeping_weights_and_tables_are_not_read(start, monkeypatch):
    core = start()
    read_tables = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.inspection.checksum_rotary_tables", read_tables)
    core.model_executor.sleeping_tags.add("weights")
    core.scheduler.reset_prefix_cache()
    assert name_next_request(core) == "private"
    assert count_comparisons(core) == read_tables.call_count == 0
    assert "the weights cannot be read" in core.list_warnings()[-1]


@pytest.fixture
def start_in_program(monkeypatch):
    """By default, the core is like that of `vllm.LLM` with its one worker in the same process."""
    from tests.engines import stand_in_core

    def start_core(kind="EngineCore", *, has_driver=True, offload_group_size=0, **config):
        offload = stand_in_core.OffloadConfig()
        offload.prefetch.offload_group_size = offload_group_size
        monkeypatch.setattr(stand_in_core, "OffloadConfig", lambda: offload)
        if has_driver:
            monkeypatch.setattr(stand_in_core.Executor, "driver_worker", Mock(), raising=False)
        return type(kind, (stand_in_core.Core,), {})(monkeypatch, **config)

    return start_core


def edit_table(core):
    core.workers[1].model.cos_sin_cache.mul_(2)


def add_hook(core):
    core.workers[1].model.register_forward_hook(steer)


@pytest.mark.parametrize("edit", [edit_table, add_hook])
def test_edit_without_a_call_makes_a_programs_engine_private(start_in_program, budget, edit):
    budget.return_value = True
    core = start_in_program()
    assert (run_request(core), count_comparisons(core)) == ("initial", 0)
    edit(core)
    assert [run_request(core), run_request(core)] == ["private"] * 2
    assert count_comparisons(core) == 1


@pytest.mark.parametrize(("call", "cause"), [("", "of a trainer in this process"), ("f", "f")])
def test_edit_without_time_for_a_checksum_renames_once(start_in_program, budget, call, cause):
    core = start_in_program()
    edit_table(core)
    if call:
        core.call(call)
    assert run_request(core) == "private"
    assert f"the call {cause} may change the weights" in core.list_warnings()[-1]
    name = core.identity.name
    run_request(core)
    assert core.identity.name == name


@pytest.mark.parametrize(("ranks", "name"), [(1, "initial"), (2, "private")])
def test_changed_sample_ends_the_sharing_if_the_checksum_misses_experts(
    start_in_program, ranks, name
):
    core = start_in_program(is_moe=True, data_parallel_size=ranks)
    model = core.workers[1].model
    model.cos_sin_cache = model.cos_sin_cache.bfloat16()  # which changes no checksum
    assert run_request(core) == name


def test_reset_after_an_edit_costs_one_sample_and_one_comparison(start_in_program):
    from pinfold.engines.vllm.inspection import _sample_worker

    core = start_in_program()
    edit_table(core)
    core.scheduler.reset_prefix_cache()
    before = core.model_executor.calls.count(_sample_worker)
    assert run_request(core) == "checksum"
    assert core.model_executor.calls.count(_sample_worker) == before + 1
    assert (run_request(core), count_comparisons(core)) == ("checksum", 1)


@pytest.mark.parametrize("state", ["server", "worker processes", "asleep", "busy"])
def test_request_costs_no_call_unless_a_programs_engine_is_idle_and_awake(start_in_program, state):
    kind = "EngineCoreProc" if state == "server" else "EngineCore"
    core = start_in_program(kind, has_driver=state != "worker processes")
    if state == "asleep":
        core.model_executor.sleeping_tags.add("weights")
    elif state == "busy":
        core.add()
    core.model_executor.calls.clear()
    core.add()
    assert core.model_executor.calls == []


@pytest.mark.parametrize(
    ("config", "gap"),
    [
        ({"enable_eplb": True}, "expert load balancing"),
        ({"offload_group_size": 1}, "the prefetching offloader"),
    ],
    ids=str,
)
def test_weights_that_vllm_moves_are_shared_until_an_unknown_call(start_in_program, config, gap):
    core = start_in_program(**config)
    table = core.workers[1].model.cos_sin_cache
    table.mul_(2)
    assert (run_request(core), count_comparisons(core)) == ("initial", 0)
    table.div_(2)
    core.call("write", 0)
    assert run_request(core) == "private"
    assert gap in core.list_warnings()[-1]


@pytest.mark.parametrize(
    ("function", "error", "name"),
    [
        ("sample_weights", "cannot sample the weights", "initial"),
        ("find_foreign_code", "cannot look for hooks", "private"),
        ("checksum_rotary_tables", "cannot compute a checksum of the rotary tables", "private"),
    ],
)
def test_failed_inspection_is_logged_and_fails_no_request(
    start_in_program, monkeypatch, function, error, name
):
    core = start_in_program()
    failure = Mock(side_effect=RuntimeError("out of memory"))
    monkeypatch.setattr(f"pinfold.engines.vllm.inspection.{function}", failure)
    core.resume_scheduler()
    assert run_request(core) == name
    core.log.exception.assert_called_with(f"pinfold: {error}")


@pytest.mark.parametrize("calls", [1, 2])
def test_postponed_comparison_is_charged_to_the_budget(start, monkeypatch, calls):
    """Each checksum takes 3 s, which a pause of a minute repays."""
    core = start()
    pause_s = 0
    monkeypatch.setattr(
        "pinfold.engines.identity.comparison_budget.monotonic",
        lambda: 10**9 + 3 * count_comparisons(core) + pause_s,
    )
    for name in ["initial"] + ["private"] * calls:
        core.call("write", 0)
        assert run_request(core) == name
    pause_s = 60
    assert run_request(core) == "initial"
    core.call("write", 0)
    assert (run_request(core), count_comparisons(core)) == ("private", 2)


def test_reset_replaces_a_postponed_comparison(start, budget):
    core = start()
    core.call("write", 0)
    run_request(core)
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"
    budget.return_value = True
    run_request(core)
    assert (count_comparisons(core), core.scheduler.resets) == (1, 1)


def test_reset_that_finds_no_name_is_not_repeated(start, budget):
    core = start(enable_eplb=True)
    core.call("write", 0)
    run_request(core)
    core.scheduler.reset_prefix_cache()
    run_request(core)
    budget.return_value = True
    assert (run_request(core), core.scheduler.resets) == ("private", 1)


def test_resume_before_any_computation_replaces_a_postponed_comparison(start, budget):
    core = start()
    core.call("write", 0)
    assert name_next_request(core) == "private"
    core.resume_scheduler()
    assert run_request(core) == "initial"
    budget.return_value = True
    run_request(core)
    assert (count_comparisons(core), core.scheduler.resets) == (1, 0)


def test_server_takes_no_samples(start_in_program):
    from pinfold.engines.vllm.inspection import _sample_worker

    core = start_in_program("EngineCoreProc")
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"
    assert _sample_worker not in core.model_executor.calls


def test_programs_engine_without_lora_needs_no_manager_of_adapters(start_in_program):
    core = start_in_program()
    for worker in core.workers:
        del worker.model_runner.lora_manager
    core.scheduler.reset_prefix_cache()
    assert run_request(core) == "initial"


def test_reset_of_vllms_own_connector_compares_the_weights(start, monkeypatch):
    """That connector holds a secondary tier."""
    from pinfold.engines.vllm import foreign_connector

    core = start()
    monkeypatch.setattr(foreign_connector, "EngineHooks", lambda *_: core._hooks)
    for name in ("StreamingGuard", "guard_transfer_params"):
        monkeypatch.setattr(foreign_connector, name, Mock())
    connector = MagicMock()
    foreign_connector.ForeignConnector(connector, core.catalog)
    core.workers[1].write(1)
    connector.reset_cache()
    assert name_next_request(core) == "private"
