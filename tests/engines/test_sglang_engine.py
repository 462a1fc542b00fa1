"""Whole SGLang engines on the CPU, and the backend's behavior across ranks and threads."""

import json
import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from multiprocessing import Pipe
from threading import Event, Semaphore
from types import SimpleNamespace

import pytest

from pinfold import connect
from tests.engines.forked import EngineProxy, make_prompt
from tests.engines.helpers import SLOW, list_run_lengths, read_command_from_docs, require_engine
from tests.engines.patches import change_sglang_worker, hold_first_sglang_load
from tests.engines.sharing import check_engines_share_cache, run_process
from tests.engines.test_sglang import storage_factory, stub_imports_fixture  # noqa: F401  fixtures
from tests.support.waiting import wait_until

# ruff: noqa: F811  the imported fixture `storage_factory` is an argument of the tests

pytestmark = require_engine("sglang")
KEYS = ["a" * 64, "b" * 64]
CPU_FLAGS = [
    "--device=cpu",
    "--attention-backend=torch_native",
    "--dtype=float32",
    "--skip-tokenizer-init",
    "--max-total-tokens=8192",
    "--context-length=2048",
    "--disable-overlap-schedule",
    "--grammar-backend=none",
    "--hicache-ratio=2",
]
LONG_PREFETCH = {"prefetch_timeout_base": 600}
"""Keeps SGLang's default prefetch policy from giving up a hit on a slow host."""


@contextmanager
def start_engines(
    model, endpoint, folder, flags=CPU_FLAGS, extras=({}, {}), patches=None, prefetch=LONG_PREFETCH
):
    """Start an engine with the documented flags for each dict of backend options in `extras`.

    `patches` has functions that first run in an engine's process, by the engine's position.
    `prefetch` has the deadline of every engine's prefetches.
    """
    *documented, config = read_command_from_docs("sglang", endpoint)[3:]
    documented[documented.index("MODEL")] = str(model)
    pipes = [Pipe() for _ in extras]
    descriptors = [child_end.fileno() for _, child_end in pipes]
    logs = [folder / f"engine-{number}.log" for number in range(len(extras))]
    command = [sys.executable, "-m", "tests.engines.sglang_process"]
    command += [f"{descriptor}:{log}" for descriptor, log in zip(descriptors, logs, strict=True)]
    environment = os.environ | {"TORCHDYNAMO_DISABLE": "1"}
    with ExitStack() as stack:
        outputs = [stack.enter_context(log.open("w+")) for log in logs]
        process = stack.enter_context(run_process(command, pass_fds=descriptors, env=environment))
        engines = []
        for (parent_end, child_end), output, extra in zip(pipes, outputs, extras, strict=True):
            child_end.close()
            engine = EngineProxy(process, stack.enter_context(parent_end), output)
            stack.callback(lambda engine=engine: print(engine.read_log()))
            own_flags = [
                json.dumps(json.loads(config) | prefetch | extra),
                f"--file-storage-path={output.name}.files",
            ]
            if patches and len(engines) in patches:
                engine.run(patches[len(engines)])
            engine.start([*documented, *own_flags, *flags])
            engines.append(engine)
        yield engines


@SLOW
def test_engines_share_cached_prompts_across_a_node_restart(cluster, model, tmp_path):
    """With the overlap scheduler, which is the default."""
    flags = [flag for flag in CPU_FLAGS if flag != "--disable-overlap-schedule"]
    with start_engines(model, cluster.endpoint, tmp_path, flags) as (first, second):
        check_engines_share_cache(cluster, first.generate, second.generate, chunk_tokens=64)


@SLOW
def test_engines_share_unless_the_worker_differs(cluster, model, tmp_path):
    import torch

    patches = {
        2: partial(change_sglang_worker, {"model_config.hf_config.rms_norm_eps": 0.1}),
        3: partial(change_sglang_worker, {"kv_cache_dtype": torch.float8_e4m3fnuz}),
    }
    prompts = [make_prompt(1, 516)]
    started = start_engines(model, cluster.endpoint, tmp_path, extras=[{}] * 4, patches=patches)
    with started as (first, equal, *changed), connect(cluster.endpoint) as cache:
        [(_, tokens)] = first.generate(prompts)
        wait_until(lambda: sum(list_run_lengths(cache)) == 8, "all pages are stored", wait_s=120)
        assert equal.generate(prompts) == [(512, tokens)]
        for engine in changed:
            assert engine.generate(prompts) == [(0, tokens)]


@SLOW
def test_default_prefetch_policy_recomputes_a_hung_load(cluster, model, tmp_path):
    """The load ends after its request, and must not disturb the next hit."""
    release_file = tmp_path / "release"
    patches = {1: partial(hold_first_sglang_load, release_file)}
    prompts = [make_prompt(seed, 516) for seed in (1, 2)]
    started = start_engines(model, cluster.endpoint, tmp_path, patches=patches, prefetch={})
    with started as (writer, reader), connect(cluster.endpoint) as cache:
        [(_, first_tokens), (_, second_tokens)] = writer.generate(prompts)
        wait_until(lambda: sum(list_run_lengths(cache)) == 16, "all pages are stored", wait_s=120)
        assert reader.generate(prompts[:1]) == [(0, first_tokens)]
        release_file.touch()
        assert reader.generate(prompts[1:]) == [(512, second_tokens)]


def transfer_pages(method, storage):
    import torch

    return method(KEYS, torch.arange(storage.mem_pool_host.page_size * len(KEYS)))


def store_pages(storage):
    assert all(transfer_pages(storage.batch_set_v1, storage))


def test_backend_ignores_extra_config_keys_added_by_sglang(storage_factory):
    """SGLang adds `file_storage_path`, and its decode offload leaves the others in place."""
    store_pages(
        storage_factory(
            file_storage_path="unused",
            hicache_storage_pass_prefix_keys=True,
            prefetch_threshold=256,
            prefetch_timeout_base=1,
            prefetch_timeout_per_ki_token=0.25,
        )
    )
    assert storage_factory().batch_exists(KEYS) == len(KEYS)
    with pytest.raises(TypeError, match="misspelled"):
        storage_factory(misspelled=1)


@pytest.fixture
def start_mla_ranks(storage_factory, monkeypatch):
    """Starts both ranks of an MLA server, one after the other, with a simulated broadcast."""
    from sglang.srt.runtime_context import ParallelContext

    def start_ranks(**options):
        sent = {}
        group = SimpleNamespace(broadcast_object=lambda value: sent.setdefault("rank 0", value))
        with monkeypatch.context() as patch:
            patch.setattr("torch.distributed.is_initialized", lambda: True)
            patch.setattr(ParallelContext, "attn_tp_group", group)
            return [
                storage_factory(
                    place={"is_mla_model": True, "tp_size": 2, "tp_rank": rank}, **options
                )
                for rank in range(2)
            ]

    return start_ranks


def test_mla_ranks_still_share_pages_after_cache_is_cleared(start_mla_ranks):
    """Only rank 0 stores, and a page is a hit only if every rank finds it."""
    ranks = start_mla_ranks()
    other_server = start_mla_ranks()
    for _ in range(2):
        for storage in ranks + other_server:
            storage.clear()
        assert [each.batch_exists(KEYS) for each in ranks] == [0, 0]
        store_pages(ranks[0])
        assert [each.batch_exists(KEYS) for each in ranks + other_server] == [2, 2, 0, 0]


@pytest.mark.parametrize(
    "resolved",
    [{"load_format": "dummy"}, {"weight_version": "2"}, {"quantization_param_path": "/absent"}],
)
def test_mla_ranks_share_pages_even_if_server_shares_none(start_mla_ranks, resolved):
    ranks = start_mla_ranks(resolved=resolved)
    other_server = start_mla_ranks(resolved=resolved)
    store_pages(ranks[0])
    assert [each.batch_exists(KEYS) for each in ranks + other_server] == [2, 2, 0, 0]


def test_load_overtakes_a_blocked_store(storage_factory, monkeypatch):
    """SGLang has one thread for each direction, and the backend adds no queue between them."""
    storage = storage_factory(threads=1)
    entered = Semaphore(0)
    resume = Event()
    store_pages(storage)

    def wait_for_resume_then_store(groups, **_):
        entered.release()
        resume.wait()
        return [SimpleNamespace(created=True) for _ in groups]

    monkeypatch.setattr(storage._chunks._cache, "put_many", wait_for_resume_then_store)
    with ThreadPoolExecutor(2) as threads:
        try:
            threads.submit(store_pages, storage)
            assert entered.acquire(timeout=30)
            assert all(threads.submit(transfer_pages, storage.batch_get_v1, storage).result(30))
        finally:
            resume.set()
