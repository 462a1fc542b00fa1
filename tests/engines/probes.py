"""Functions that tests run inside an engine's process, with `Engine.run`."""

import os
from contextlib import contextmanager
from functools import partial
from types import SimpleNamespace
from unittest.mock import patch


def count_chunks_kept_for_kv_events(engine):
    return len(engine.core.scheduler.connector.scheduler._events_tracker._pending_event_metadata)


def reset_prefix_cache_twice(engine):
    return [engine.llm.reset_prefix_cache(reset_connector=True) for _ in range(2)]


def allocate_block_and_list_reallocated(engine):
    """Allocate one new block, and return the blocks that vLLM then knows to be reallocated."""
    connector = engine.core.scheduler.connector
    new = SimpleNamespace(block_id=5, block_hash=None)
    cached = SimpleNamespace(block_id=6, block_hash=b"hit")
    # vLLM announces each request to all connectors, also if another one loads it.
    connector._catalog.places.add_request("other", priority=0, tokens=1)
    connector.update_state_after_alloc(
        SimpleNamespace(request_id="other", block_hashes=[]),
        SimpleNamespace(blocks=([cached, new],)),
        0,
    )
    reported = connector.scheduler._current_batch_allocated_block_ids
    return [reported.pop() for _ in range(len(reported))]


def change_one_weight(engine, reset):
    """Write to one value of the last worker's weights, as a trainer in the same process can."""

    def write(worker):
        if worker.rank == worker.parallel_config.world_size - 1:
            worker.get_model().model.layers[0].input_layernorm.weight.data[-1] += 1

    return engine.reset(reset, lambda: engine.llm.collective_rpc(write))


def scale_first_norm(engine, factor):
    """A power of two can be undone exactly, and 1 changes nothing."""
    engine.llm.apply_model(partial(_scale_first_norm_of, factor=factor))


def _scale_first_norm_of(model, factor):
    """Not a closure, because vLLM pickles it for the workers of a tensor-parallel engine."""
    model.model.layers[0].input_layernorm.weight.data *= factor


def call_workers(engine, method):
    engine.llm.collective_rpc(method)


def make_checksums_seem_slow(_):
    """Each checksum advances the budget's clock by 3 s, and nothing else does."""
    from pinfold.engines.identity import comparison_budget
    from pinfold.engines.vllm import hooks

    now_s = comparison_budget.monotonic()
    compute = hooks.compute_weight_checksum

    def compute_slowly(models):
        nonlocal now_s
        now_s += 3
        return compute(models)

    hooks.compute_weight_checksum = compute_slowly
    comparison_budget.monotonic = lambda: now_s


@contextmanager
def hide_one_weight(engine):
    """As a kernel does that packs a layer's weight into an object of its own."""
    import torch

    layer = engine.core.model_executor.driver_worker.get_model().model.layers[0]
    layer.experts = torch.nn.ParameterDict({"w2_weight": torch.nn.Parameter(torch.empty(0))})
    yield
    del layer.experts


@contextmanager
def pretend_data_parallel_experts(engine):
    """Only for the hooks: vLLM's CPU build has no data-parallel experts."""
    config = SimpleNamespace(
        model_config=SimpleNamespace(is_moe=True),
        offload_config=SimpleNamespace(prefetch=SimpleNamespace(offload_group_size=0)),
        parallel_config=SimpleNamespace(data_parallel_size=2, enable_eplb=False),
    )
    from pinfold.engines.vllm import hooks

    describe = hooks._describe_config_gap
    with patch.object(hooks, "_describe_config_gap", lambda _: describe(config)):
        yield


def reset_and_ask_within(engine, context, prompt):
    with context(engine):
        assert engine.reset("plain")
        return engine.ask(prompt)


def count_workers(engine):
    return engine.core.vllm_config.parallel_config.world_size


def update_as_a_trainer(engine, folder):
    """Use vLLM's weight transfer, with a file in place of NCCL or CUDA IPC, which need a GPU."""

    def connect_trainer(wrapper):
        from safetensors.torch import load_file
        from vllm.distributed.weight_transfer.ipc_engine import IPCWeightTransferEngine

        class FileTransfer(IPCWeightTransferEngine):
            def update_weights(self, update_info):
                self.model.load_weights(load_file(update_info["file"]).items())

        worker = wrapper.worker
        worker.weight_transfer_engine = FileTransfer(
            None, worker.vllm_config, worker.device, worker.get_model()
        )

    call = engine.llm.collective_rpc
    call(connect_trainer)
    call("start_weight_update")
    call("update_weights", args=({"file": folder / "model.safetensors"},))
    call("finish_weight_update")


def set_fetch_time(engine, seconds):
    last_rank = engine.core.vllm_config.parallel_config.world_size - 1
    engine.llm.collective_rpc("set_fetch_time", args=(seconds, last_rank))


def measure_store_windows(engine):
    return engine.llm.collective_rpc(measure_store_window)


def measure_store_window(_):
    """Return the size of the window's memory file, in chunks."""
    from vllm.distributed.kv_transfer import get_kv_transfer_group

    worker = get_kv_transfer_group()._worker
    return os.fstat(worker._store_window.descriptor).st_size // worker._downloader.row_bytes


def _get_worker(engine):
    return engine.core.model_executor.driver_worker


def scale_norm(engine, factor):
    _get_worker(engine).get_model().model.layers[0].input_layernorm.weight.data *= factor


def scale_rotary_table(engine, factor):
    """vLLM 0.36 runs Llama on its transformers backend, which has only the frequencies."""
    buffers = _get_worker(engine).get_model().named_buffers()
    [table] = [each for name, each in buffers if name.endswith((".cos_sin_cache", ".inv_freq"))]
    table.data *= factor


def scale_by_hook(engine, factor):
    """A factor below 1 removes the hook."""
    if factor < 1:
        engine.hook.remove()
        return
    mlp = _get_worker(engine).get_model().model.layers[0].mlp
    engine.hook = mlp.register_forward_hook(lambda _layer, _inputs, output: output * factor)


def scale_adapter(engine, place, factor, is_call=True):
    import torch

    def write(worker):
        manager = worker.model_runner.lora_manager._adapter_manager
        if place == "slot":
            layer = manager.modules["model.layers.0.self_attn.qkv_proj"]
            matrices = [each[manager.lora_index_to_id.index(1)] for each in layer.lora_b_stacked]
        else:
            matrices = manager.list_adapters()[1].loras["model.layers.0.self_attn.qkv_proj"].lora_b
        for matrix in matrices:
            if matrix is not None:
                matrix.data.mul_(factor)

    with torch.inference_mode():
        if is_call:
            engine.llm.collective_rpc(write)
        else:
            write(_get_worker(engine))


def scale_offloaded_weight(engine, factor):
    """The parameter is only a buffer, into which the prefetching offloader copies this weight."""
    import torch
    from vllm.model_executor.offloader import get_offloader

    def write(_):
        [offloaded] = get_offloader().module_offloaders[1]._param_offloaders.values()
        offloaded._cpu_storage.mul_(factor)

    with torch.inference_mode():
        engine.llm.collective_rpc(write)


def remove_adapter(engine):
    engine.llm.llm_engine.remove_lora(1)


def ask_with_embeddings(engine, seed):
    import torch

    from tests.engines.engine_process import describe_output, make_sampling_params

    embeddings = torch.randn(600, 256, generator=torch.Generator().manual_seed(seed)) / 5
    prompt = {"prompt_embeds": embeddings}
    [output] = engine.llm.generate([prompt], make_sampling_params(8), use_tqdm=False)
    engine.settle()
    return describe_output(output)
