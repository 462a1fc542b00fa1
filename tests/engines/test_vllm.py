"""Whole vLLM engines on one cluster (`make engines`): hand-off, events and faults."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import count
from pathlib import Path
from threading import Event, Thread
from typing import Any

import pytest

from pinfold import CallFailed, Connection, Key, Layout, connect
from pinfold.backends.tiers.runfiles import parse_hard_link_name
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, make_tier_config, require_engine, run_upstream_tests
from tests.engines.probes import count_chunks_kept_for_kv_events
from tests.support.waiting import Stopwatch, wait_until

pytestmark = require_engine("vllm")
PROMPT = make_prompt(5, 780)
ALL = 768
PREFILL = {"params": {"do_remote_decode": True}, "tokens": 1, "settle": False}
SOURCE = Path(os.environ.get("PINFOLD_VLLM_SOURCE", "."))
THEIR_TESTS = "tests/v1/kv_offload/tiering/test_fs_tier.py"
NOT_OURS = {
    "test_invalid_path_raises_at_construction": "needs an unwritable folder",
    "test_shutdown_discards_pending_tasks": "inspects vLLM's thread pool",
    "test_store_load_roundtrip_without_o_direct": "tests a flag of vLLM's files",
    "test_failed_load_corrects_verdict_and_removes_corrupt_file": "damages a tier file",
    "test_batched_partial_load_failure_keeps_loaded_blocks": "the same",
    "test_batched_load_first_block_fails_marks_whole_batch": "the same",
    "test_transient_load_failure_leaves_file": "the same",
    "test_mixed_job_results_emit_event_only_for_successful_job": "makes the folder read-only",
    "test_partially_failed_store_emits_no_event": "the same",
    "test_events_disabled_by_default": "inspects a private table",
    "test_events_require_global_kv_events_flag": "the same",
    "test_fs_tier_cross_tp_round_trip": "compares the names of folders",
}
"""The excluded tests of vLLM's file tier, which inspect files or private names.

Counting parameters, they are 16 of 44.
"""


@pytest.fixture(scope="module")
def reference_output(model):
    """vLLM's output when it hits its own prefix cache.

    Without any cache, the last bits of the logprobs differ.
    """
    with start_engine(model, "", kv_transfer_config=None) as llm:
        llm.ask(PROMPT)
        return llm.ask(PROMPT)


def run_prompt_on_new_engine(model, endpoint, **options):
    with start_engine(model, endpoint, **options) as llm:
        return llm.ask(PROMPT)


def corrupt_files(folder: Path, pattern: str) -> int:
    """Corrupt every 64th byte at the end of each matching file's payload. Return the number of
    files.
    """
    files = list(folder.rglob(pattern))
    for path in files:
        data = bytearray(path.read_bytes())
        end = (
            link[1].offset + link[1].length
            if (link := parse_hard_link_name(path.name))
            else len(data)
        )
        for offset in range(end - 48 * 1024 + 3, end, 64):
            data[offset] ^= 0x41
        path.write_bytes(data)
    return len(files)


@SLOW
def test_tier_passes_upstream_vllm_file_tier_tests(cluster: LocalCluster) -> None:
    output = run_upstream_tests("upstream_vllm", THEIR_TESTS, NOT_OURS, cluster.endpoint, SOURCE)
    assert "28 passed, 16 deselected" in output, output


def test_prefill_decode_handoff_gives_same_tokens_despite_crash(cluster, model):
    with (
        start_engine(model, cluster.endpoint) as first,
        start_engine(model, cluster.endpoint) as second,
    ):
        ticket = first.ask(PROMPT, **PREFILL)["params"]
        first.settle()
        answer = second.ask(PROMPT, params=ticket)
        assert (answer["cached"], answer) == (ALL, first.ask(PROMPT)), (
            "the output must equal that from vLLM's own prefix cache, bit for bit"
        )
        with connect(cluster.endpoint) as cache:
            specs = [cache.describe(line.group).spec for line in cache.list_groups().groups]
        assert [len(spec.chunks) for spec in specs] == [3], "the three chunks form a run"
        ticket = first.ask(make_prompt(6), **PREFILL)["params"]
        first.kill()
        stopwatch = Stopwatch()
        assert second.check(make_prompt(6), params=ticket) == 0
        assert stopwatch.elapsed_s >= 2
        print(f"computed {stopwatch.elapsed_s:.2f} s after the prefill engine was killed")


def test_kv_events_are_published_and_outage_is_logged_once(cluster, model, tmp_path_factory):
    import msgspec
    import zmq
    from vllm.config import KVEventsConfig
    from vllm.distributed.kv_events import KVEventBatch

    address = f"ipc://{tmp_path_factory.mktemp('events')}/socket"
    events = []

    def published_hashes(kind):
        llm.ask([5], tokens=1)  # an idle engine publishes nothing
        while router.poll(100):
            events.extend(
                msgspec.msgpack.decode(router.recv_multipart()[2], type=KVEventBatch).events
            )
        storage_events = [
            event for event in events if type(event).__name__ == kind and event.medium == "STORAGE"
        ]
        return sorted(each for event in storage_events for each in event.block_hashes)

    config = KVEventsConfig(enable_kv_cache_events=True, publisher="zmq", endpoint=address)
    started = start_engine(model, cluster.endpoint, {"timeout": "3s"}, kv_events_config=config)
    with started as llm, zmq.Context() as context, context.socket(zmq.SUB) as router:
        router.subscribe(b"")
        router.connect(address)
        seeds = count(100)
        wait_until(
            lambda: llm.ask(make_prompt(next(seeds), 40)) and router.poll(100),
            "the router is subscribed",
        )
        llm.ask(PROMPT)
        wait_until(
            lambda: len(published_hashes("BlockStored")) == ALL // 32, "the stores are published"
        )
        assert [
            token for event in events if event.medium == "STORAGE" for token in event.token_ids
        ] == PROMPT[:ALL]
        with connect(cluster.endpoint) as cache:
            cache.purge("default", str(model))
        wait_until(
            lambda: published_hashes("BlockRemoved") == published_hashes("BlockStored"),
            "the removals are published",
        )
        assert llm.run(count_chunks_kept_for_kv_events) == 0
        cluster.kill("directory")
        assert llm.check(make_prompt(6)) == 0
        cluster.restart("directory")
        wait_until(
            lambda: llm.ask(make_prompt(next(seeds))) and "reachable again" in llm.read_log(),
            "the recovery is logged",
        )
        assert (
            llm.read_log().count("is unreachable; prompts")
            == llm.read_log().count("reachable again")
            == 1
        )


@SLOW
def test_secondary_tier_shares_kv_bit_for_bit(cluster, model, reference_output):
    config = make_tier_config(
        type="PinfoldTier",
        module_path="pinfold.engines.vllm",
        endpoint=cluster.endpoint,
        revision="1",
    )
    first, second = [
        run_prompt_on_new_engine(model, "", kv_transfer_config=config) for _ in range(2)
    ]
    assert (first["cached"], first["tokens"], second["cached"], second) == (
        0,
        reference_output["tokens"],
        ALL,
        reference_output,
    )


@SLOW
def test_common_prefix_survives_in_a_full_cluster(tmp_path, model):
    small = {"node.dram": "6MiB", "node.group": "512KiB", "node.ssd": "0B"}
    prompts = [make_prompt(0, 256) + make_prompt(seed, 272) for seed in range(1, 17)]
    with LocalCluster(ClusterOptions(("n1",), tmp_path / "cluster", small, stores=())) as cluster:
        with start_engine(model, cluster.endpoint) as first:
            for prompt in prompts:
                first.ask(prompt)
        with start_engine(model, cluster.endpoint) as second:
            assert second.check(prompts[-1]) == 512


@SLOW
def test_node_killed_before_load_changes_no_token(cluster, model, reference_output):
    run_prompt_on_new_engine(model, cluster.endpoint)
    with start_engine(model, cluster.endpoint) as llm, connect(cluster.endpoint) as cache:
        cluster.kill(cache.list_groups().groups[0].node)
        assert llm.ask(PROMPT)["tokens"] == reference_output["tokens"]


@SLOW
def test_eviction_under_running_engine_changes_no_token(
    tmp_path: Path, model: Path, reference_output: dict[str, Any]
) -> None:
    small = {"node.dram": "4MiB", "node.ssd": "0B", "node.group": "512KiB"}
    with LocalCluster(
        ClusterOptions(("n1", "n2"), tmp_path / "cluster", small, stores=())
    ) as cluster:
        run_prompt_on_new_engine(model, cluster.endpoint)
        with connect(cluster.endpoint) as cache, apply_eviction_pressure(cache):
            result = run_prompt_on_new_engine(model, cluster.endpoint)
            assert dict(cache.status().counters)["evictions"] > 0
    assert result["tokens"] == reference_output["tokens"]


@contextmanager
def apply_eviction_pressure(cache: Connection) -> Iterator[None]:
    """Cause evictions: a background thread keeps putting groups of one chunk's size."""
    stopped = Event()

    def put_until_stopped() -> None:
        for number in count():
            if stopped.wait(0.02):
                return
            with suppress(CallFailed):
                cache.put_cache(Key("other", "m", "", Layout(), str(number), 1), [bytes(512 << 10)])

    thread = Thread(target=put_until_stopped)
    thread.start()
    try:
        yield
    finally:
        stopped.set()
        thread.join()


@SLOW
def test_drain_and_engine_crash_keep_hits_and_free_holds(
    cluster: LocalCluster, model: Path, reference_output: dict[str, Any]
) -> None:
    with connect(cluster.endpoint) as cache:
        with start_engine(model, cluster.endpoint) as killed:
            killed.ask(PROMPT)
            killed.kill()
        assert cache.drain("n1").node == "n1"
        third = run_prompt_on_new_engine(model, cluster.endpoint)
        assert third["cached"] == ALL
        assert third == reference_output
        assert cache.await_drained("n1", timeout_ms=60_000).outcome == "drained"
        wait_until(
            lambda: not cache.status().holds, "the killed engine's holds are released", wait_s=60
        )


@SLOW
@pytest.mark.server_warns("storage I/O failed", "damaged copy")
def test_pinfold_detects_disk_corruption_that_vllm_file_tier_misses(
    tmp_path: Path, model: Path, reference_output: dict[str, Any]
) -> None:
    """pinfold detects the corruption, so vLLM recomputes. vLLM's own file tier does not."""
    options = ClusterOptions(
        ("n1",), tmp_path / "cluster", {"node.dram": "64MiB", "node.ssd": "1GiB"}, stores=()
    )
    with LocalCluster(options) as cluster:
        run_prompt_on_new_engine(model, cluster.endpoint)
    assert corrupt_files(tmp_path / "cluster", "*.blocks")
    with LocalCluster(options) as cluster:
        assert (
            run_prompt_on_new_engine(model, cluster.endpoint)["tokens"]
            == reference_output["tokens"]
        )
    files = make_tier_config(type="fs", root_dir=str(tmp_path / "files"))
    run_prompt_on_new_engine(model, "", kv_transfer_config=files)
    assert corrupt_files(tmp_path / "files", "*.bin")
    assert (
        run_prompt_on_new_engine(model, "", kv_transfer_config=files)["tokens"]
        != reference_output["tokens"]
    )
