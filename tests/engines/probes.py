"""Functions that tests run inside an engine's process, with `Engine.run`."""

from types import SimpleNamespace


def count_chunks_kept_for_kv_events(engine):
    return len(engine.core.scheduler.connector.scheduler._events_tracker._pending_event_metadata)


def reset_prefix_cache_twice(engine):
    return [engine.llm.reset_prefix_cache(reset_connector=True) for _ in range(2)]


def allocate_block_and_list_reallocated(engine):
    """Allocate one new block, and return the blocks that vLLM then knows to be reallocated."""
    connector = engine.core.scheduler.connector
    new, cached = (
        SimpleNamespace(block_id=5, block_hash=None),
        SimpleNamespace(block_id=6, block_hash=b"hit"),
    )
    connector.update_state_after_alloc(
        SimpleNamespace(request_id="other"), SimpleNamespace(blocks=([cached, new],)), 0
    )
    reported = connector.scheduler._current_batch_allocated_block_ids
    return [reported.pop() for _ in range(len(reported))]


def change_one_weight(engine, reset):
    """Write to one value of the last worker's weights, as a trainer in the same process can."""

    def write(worker):
        if worker.rank == worker.parallel_config.world_size - 1:
            worker.get_model().model.layers[0].input_layernorm.weight.data[-1] += 1

    return engine.reset(reset, lambda: engine.llm.collective_rpc(write))


def set_fetch_time(engine, seconds):
    last_rank = engine.core.vllm_config.parallel_config.world_size - 1
    engine.llm.collective_rpc("set_fetch_time", args=(seconds, last_rank))
