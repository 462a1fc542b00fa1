"""Which content names a LoRA request, and when the workers read an adapter's files."""

import os
import shutil
from itertools import count
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.lora_probes import HubCache, make_request

pytestmark = require_engine("vllm")


@pytest.fixture
def core(monkeypatch):
    from tests.engines.stand_in_core import Core

    return Core(monkeypatch, has_lora=True)


@pytest.fixture
def program_core(monkeypatch):
    """An engine whose workers are in the process of a program."""
    from tests.engines.stand_in_core import Core

    monkeypatch.setattr("pinfold.engines.vllm.inspection._is_in_program", lambda _: True)
    return Core(monkeypatch, has_lora=True)


@pytest.fixture
def make_adapter(tmp_path):
    """A factory of adapters that differ."""
    numbers = count(1)

    def make(number=1, **options):
        folder = tmp_path / str(next(numbers))
        folder.mkdir()
        (folder / "adapter_model.safetensors").write_bytes(b"a" + folder.name.encode())
        return make_request(number, folder, **options)

    return make


def overwrite(lora):
    """Keep the inode, so that a mapping of the file changes too."""
    with open(os.path.join(lora.lora_path, "adapter_model.safetensors"), "r+b") as file:
        file.write(b"b")


def set_inplace(lora):
    return make_request(lora.lora_int_id, lora.lora_path, load_inplace=True)


def serve(core, lora):
    """Return the names of a request's lookup and of its stores. None bypasses pinfold."""
    fingerprint = core.add(lora)
    at_lookup = fingerprint()
    core.scheduler.schedule()
    return at_lookup, fingerprint()


def get_warning(core):
    [warning] = core.list_warnings()
    return warning


def test_loaded_adapter_costs_no_call_and_outlasts_its_files(core, make_adapter):
    lora = make_adapter()
    looked_up, stored = serve(core, lora)
    assert looked_up == stored is not None
    overwrite(lora)
    core.model_executor.calls.clear()
    core.call("execute_model")
    assert serve(core, lora) == (stored, stored)
    assert core.model_executor.calls == ["execute_model"]
    assert core.workers[0].adapters[1].loras["layer"].lora_a.tolist() == list(b"a")


def test_added_adapter_is_reported_once_before_the_next_lookup(core, make_adapter):
    lora = make_adapter()
    core.call("add_lora", lora)
    shutil.rmtree(lora.lora_path)
    assert core.add(lora)() is not None
    core.model_executor.calls.clear()
    core.scheduler.schedule()
    assert core.model_executor.calls == []


def train(core, lora):
    core.workers[1].adapters[lora.lora_int_id].loras["layer"].lora_a.add_(1)


@pytest.mark.parametrize("load", ["step", "add_lora"])
def test_direct_write_ends_the_sharing_of_that_adapter_alone(program_core, make_adapter, load):
    trained, other = make_adapter(1), make_adapter(2)
    names = serve(program_core, other)
    if load == "step":
        serve(program_core, trained)
    else:
        program_core.call("add_lora", trained)
    train(program_core, trained)
    assert serve(program_core, other) == names != (None, None)
    assert serve(program_core, trained) == (None, None)


def test_resume_shows_a_direct_write_to_a_waiting_request(program_core, make_adapter):
    lora = make_adapter()
    serve(program_core, lora)
    fingerprint = program_core.add(lora)
    assert fingerprint() is not None
    train(program_core, lora)
    program_core.resume_scheduler()
    program_core.scheduler.schedule()
    assert fingerprint() is None


def test_batch_checks_only_its_own_adapter_and_only_once(program_core, make_adapter, monkeypatch):
    from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

    used, unused = make_adapter(1), make_adapter(2)
    serve(program_core, used)
    serve(program_core, unused)
    checksum = Mock(wraps=compute_tensor_checksums)
    monkeypatch.setattr("pinfold.engines.vllm.lora_reads.compute_tensor_checksums", checksum)
    assert None not in [program_core.add(used)() for _ in range(3)]
    assert checksum.call_count == len(program_core.workers)


def test_written_adapter_is_not_checked_again(program_core, make_adapter, monkeypatch):
    from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

    lora = make_adapter()
    serve(program_core, lora)
    train(program_core, lora)
    assert serve(program_core, lora) == (None, None)
    checksum = Mock(wraps=compute_tensor_checksums)
    monkeypatch.setattr("pinfold.engines.vllm.lora_reads.compute_tensor_checksums", checksum)
    program_core.resume_scheduler()
    assert serve(program_core, lora) == (None, None)
    assert checksum.call_count == 1, "only by the worker whose tensors are unchanged"


@pytest.mark.parametrize("is_loaded", [False, True])
def test_failed_checksum_only_bypasses_pinfold(program_core, make_adapter, monkeypatch, is_loaded):
    lora = make_adapter()
    if is_loaded:
        serve(program_core, lora)
    checksum = Mock(side_effect=RuntimeError("out of memory"))
    monkeypatch.setattr("pinfold.engines.vllm.lora_reads.compute_tensor_checksums", checksum)
    _, stored = serve(program_core, lora)
    assert stored is None
    assert "checksum of a LoRA adapter" in program_core.log.exception.call_args.args[0]


def test_request_without_an_adapter_shares_a_step_with_one(core, make_adapter):
    plain = core.add()
    looked_up, stored = serve(core, make_adapter())
    assert plain() == ""
    assert looked_up == stored != ""


def test_waiting_request_bypasses_pinfold_once_its_adapter_is_replaced(core, make_adapter):
    lora = make_adapter()
    serve(core, lora)
    fingerprint = core.add(lora)
    overwrite(lora)
    core.call("add_lora", set_inplace(lora))
    core.scheduler.schedule()
    assert fingerprint() is None


def test_second_content_of_a_path_bypasses_pinfold_until_a_reset(core, make_adapter):
    lora = make_adapter(load_inplace=True)
    _, old = serve(core, lora)
    overwrite(lora)
    assert [serve(core, lora) for _ in range(2)] == [(None, None)] * 2
    assert "that name and path have had other weights" in get_warning(core)
    core.scheduler.reset_prefix_cache()
    looked_up, stored = serve(core, lora)
    assert looked_up == stored not in (None, old)
    core.scheduler.reset_encoder_cache.assert_called_once()


def test_kv_of_a_request_without_a_lookup_counts_as_a_content(core, make_adapter):
    lora = make_adapter(load_inplace=True)
    core.add(lora)
    core.scheduler.schedule()
    overwrite(lora)
    assert core.add(lora)() is None


def test_load_inplace_reads_only_files_that_differ(core, make_adapter):
    lora = make_adapter(load_inplace=True)
    for _ in range(2):
        core.add(lora)
        [sent] = core.scheduler.schedule().scheduled_new_reqs
        assert not sent.lora_request.load_inplace, "or the worker's step would read them"
    assert lora.load_inplace
    assert len(core.workers[0].read_paths) == 1
    overwrite(lora)
    serve(core, lora)
    assert len(core.workers[0].read_paths) == 2


def test_load_inplace_always_reads_files_that_have_no_fingerprint(core, make_adapter, monkeypatch):
    monkeypatch.setattr("pinfold.engines.identity.model.WEIGHT_SUFFIXES", ())
    lora = make_adapter(load_inplace=True)
    assert [serve(core, lora) for _ in range(2)] == [(None, None)] * 2
    assert len(core.workers[0].read_paths) == 2


def test_files_are_examined_once_for_a_step(core, make_adapter, monkeypatch):
    fingerprint = core.add(make_adapter())
    first = fingerprint()
    monkeypatch.delattr("pinfold.engines.vllm.lora.identify_files")
    assert fingerprint() == first


def test_latest_path_of_an_id_is_read(core, make_adapter):
    loras = [make_adapter(load_inplace=True) for _ in range(2)]
    for lora in loras:
        core.add(lora)
    core.scheduler.schedule()
    assert core.workers[0].read_paths == [loras[-1].lora_path]


def test_new_adapter_evicts_none_of_its_step(core, make_adapter):
    oldest, unused, new = map(make_adapter, (1, 2, 3))
    serve(core, oldest)
    serve(core, unused)
    core.add(oldest)
    serve(core, new)
    assert core.workers[0].adapters.keys() == {1, 3}


def test_failed_load_is_left_to_vllms_step(core, make_adapter):
    lora = make_adapter(load_inplace=True)
    serve(core, lora)
    core.scheduler.reset_prefix_cache()
    shutil.rmtree(lora.lora_path)
    fingerprint = core.add(lora)
    [sent] = core.scheduler.schedule().scheduled_new_reqs
    assert sent.lora_request.load_inplace
    assert fingerprint() is None
    assert get_warning(core).endswith("it failed to load")
    core.log.exception.assert_called_with(
        "pinfold: vLLM cannot load the LoRA adapter %s", "adapter"
    )


def test_files_that_change_during_the_read_have_no_name(core, make_adapter):
    lora = make_adapter()
    worker = core.workers[0]
    core.workers[1:] = []
    worker.after_read = lambda: overwrite(lora)
    core.call("add_lora", lora)
    assert serve(core, lora) == (None, None)
    assert get_warning(core).endswith("changed while it was being read")


def test_workers_that_have_read_different_files_have_no_name(core, make_adapter):
    lora = make_adapter()
    core.workers[0].add_lora(lora)
    overwrite(lora)
    core.call("add_lora", lora)
    assert serve(core, lora) == (None, None)
    assert get_warning(core).endswith("the workers have read different files")


def test_subclass_of_a_request_has_no_name(core, make_adapter):
    """It can bring its own tensors."""
    lora = make_adapter()
    subclass = type("TensorRequest", (type(lora),), {})
    core.call("add_lora", subclass(lora.lora_name, 1, lora.lora_path))
    assert serve(core, lora) == (None, None)
    assert get_warning(core).endswith("it was not read from files")


@pytest.fixture
def hub(tmp_path, monkeypatch):
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    hub = HubCache(tmp_path / "hub")
    hub.download("team/adapter", 1)
    return hub


@pytest.mark.parametrize("is_offline", [False, True])
def test_hub_adapter_is_read_from_one_commit_and_predicted_only_offline(
    core, hub, make_adapter, monkeypatch, is_offline
):
    monkeypatch.setattr("huggingface_hub.is_offline_mode", lambda: is_offline)
    looked_up, stored = serve(core, make_request(1, "team/adapter"))
    assert stored is not None
    assert looked_up == (stored if is_offline else None)
    assert core.workers[0].read_paths[0].endswith(f"snapshots/{1:040x}")
    assert None not in serve(core, make_adapter(2))


def test_vllm_gets_the_callers_path_of_an_adapter_that_is_missing(core, monkeypatch, tmp_path):
    monkeypatch.setenv("HOME", str(tmp_path))
    assert serve(core, make_request(1, "~/missing")) == (None, None)
    assert core.workers[0].read_paths == ["~/missing"]


def test_second_engine_of_a_process_adds_no_second_fingerprinting(core):
    from vllm.lora.worker_manager import WorkerLoRAManager

    from pinfold.engines.vllm.lora_reads import watch_reads

    reader = WorkerLoRAManager._load_adapter
    watch_reads(core.workers[0])
    assert WorkerLoRAManager._load_adapter is reader


def test_renamed_reader_or_list_of_adapters_is_refused(core, monkeypatch):
    from pinfold.engines.vllm.lora_reads import watch_reads

    one, other = core.workers
    del one.model_runner.lora_manager._adapter_manager.list_adapters
    with pytest.raises(RuntimeError, match=r"has no \S*list_adapters"):
        watch_reads(one)
    monkeypatch.delattr("vllm.lora.worker_manager.WorkerLoRAManager._load_adapter")
    with pytest.raises(RuntimeError, match="has no _load_adapter"):
        watch_reads(other)


def test_renamed_list_of_slots_is_refused(core):
    from pinfold.engines.vllm.lora_reads import watch_reads

    del core.workers[0].model_runner.lora_manager._adapter_manager.lora_index_to_id
    with pytest.raises(RuntimeError, match="has no lora_index_to_id"):
        watch_reads(core.workers[0])


def test_unknown_call_passes_over_an_adapter_that_was_not_read_from_files(core, make_adapter):
    lora = make_adapter()
    subclass = type("TensorRequest", (type(lora),), {})
    core.call("add_lora", subclass(lora.lora_name, 1, lora.lora_path))
    core.call("apply_model")
    assert serve(core, lora) == (None, None)
    assert get_warning(core).endswith("it was not read from files")


def test_unknown_call_that_writes_to_an_adapter_ends_its_sharing(core, make_adapter):
    lora = make_adapter()
    serve(core, lora)
    core.call(lambda _: train(core, lora))
    assert serve(core, lora) == (None, None)


class Slots:
    """Gives one worker two empty slots for adapters on its device."""

    def __init__(self, core):
        import torch

        self.weights = torch.zeros(2, 4)
        manager = core.workers[1].model_runner.lora_manager._adapter_manager
        manager.modules["layer"] = SimpleNamespace(lora_a_stacked=(self.weights,))
        self._numbers = manager.lora_index_to_id = [None, None]

    def move(self, lora, slot):
        """The slot None evicts the adapter."""
        self._numbers[:] = [None, None]
        self.weights.zero_()
        if slot is not None:
            self._numbers[slot] = lora.lora_int_id
            self.weights[slot] = 1


@pytest.mark.parametrize("moves", [[None, 0], [0, None, 1]], ids=str)
def test_adapter_is_shared_in_any_slot_until_a_write_to_it(core, make_adapter, moves):
    slots = Slots(core)
    lora = make_adapter()
    names = serve(core, lora)
    for slot in moves:
        slots.move(lora, slot)
        core.call("apply_model")
        assert serve(core, lora) == names != (None, None)
    slots.weights[moves[-1]] = 2
    core.call("apply_model")
    assert serve(core, lora) == (None, None)


def test_slot_is_not_read_while_the_weights_sleep(core, make_adapter):
    slots = Slots(core)
    lora = make_adapter()
    names = serve(core, lora)
    slots.move(lora, 0)
    core.call("apply_model")
    core.model_executor.sleeping_tags.add("weights")
    slots.weights.zero_()
    core.call("apply_model")
    slots.move(lora, 0)
    core.model_executor.sleeping_tags.clear()
    assert serve(core, lora) == names != (None, None)
