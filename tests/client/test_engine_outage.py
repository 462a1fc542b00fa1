"""Engines keep their hits while no directory responds."""

import shutil
import socket
from contextlib import closing

import pytest

import pinfold
from pinfold.client.loop import Loop
from pinfold.engines.chunks import Chunks
from pinfold.engines.outage import KnownChunks
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.waiting import Stopwatch, spend_time, wait_until

SIZE = 256 * 1024
ROUTE = object()
NEEDS_ETCD = pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd")


def make_prompt(name, tenant="team"):
    return [pinfold.Key(tenant, "m", "r", pinfold.Layout(), f"{name}/{n}", 1) for n in range(4)]


def make_content(key):
    return f"{key.tenant} {key.prefix}".encode().ljust(SIZE, b".")


def store(chunks, prompt):
    assert chunks.store([(key, [make_content(key)]) for key in prompt]) == [True] * 4


def serve(scheduler, worker, prompt):
    """Look up and load a prompt as vLLM's processes do. Return whether all of it was loaded."""
    scheduler.begin("request")
    found = scheduler.find(prompt, 4 * SIZE, "request")
    targets = [(key, bytearray(SIZE)) for key, is_hit in zip(prompt, found, strict=True) if is_hit]
    loaded = worker.load(targets, 2_000)
    scheduler.end("request")
    for (key, buffer), is_loaded in zip(targets, loaded, strict=True):
        assert not is_loaded or buffer == make_content(key)
    return loaded == [True] * 4


@pytest.fixture(name="cluster", scope="module")
def cluster_fixture():
    values = {"node.dram": "32MiB", "node.ssd": "64MiB"}
    with ChaosCluster(ClusterOptions(("n1",), values=values, stores=())) as cluster:
        yield cluster


@pytest.mark.processes
def test_loaded_prompts_hit_while_the_directory_is_frozen(cluster):
    admin = cluster.connect()
    kept = make_prompt("kept")
    purged = make_prompt("old", "gone")
    unseen = make_prompt("unseen")
    with (
        closing(Chunks(cluster.endpoint)) as scheduler,
        closing(Chunks(cluster.endpoint)) as worker,
    ):
        for prompt in (kept, purged):
            store(worker, prompt)
            assert serve(scheduler, worker, prompt)
        store(worker, unseen)
        assert admin.await_purged(admin.purge("gone").purge).outcome == "purged"
        cluster.pause("directory")
        try:
            assert serve(scheduler, worker, kept)
            assert not serve(scheduler, worker, purged)
            assert not serve(scheduler, worker, unseen)
            with pytest.raises(pinfold.CallFailed):
                scheduler._cache.find_prefix(kept, request="pins", timeout_ms=50)
            # The worker read from shared memory, and must also know the routes without it.
            with pytest.MonkeyPatch.context() as patch:
                patch.setattr(Loop, "shared_memory", {})
                assert serve(scheduler, worker, kept)
            wait_until(lambda: worker._known.is_directory_down)
            worker.take_counts()
            worker.load([(key, bytearray(SIZE)) for key in purged])
            assert worker.take_counts().keys() <= {"Unreachable", "BreakerOpen"}
        finally:
            cluster.resume("directory")
        wait_until(lambda: serve(scheduler, worker, unseen))


@pytest.fixture(name="known")
def known_chunks_fixture(request):
    """Two known chunks, on a connection whose directory never responds."""
    degradation = getattr(request, "param", "error")
    with (
        socket.create_server(("127.0.0.1", 0)) as silent,
        pinfold.connect(
            f"tcp://127.0.0.1:{silent.getsockname()[1]}", degradation=degradation
        ) as cache,
    ):
        known = KnownChunks(cache)
        known.update([b"a", b"b"], [ROUTE, ROUTE])
        assert known.find_during_outage([b"a"]) is None
        with pytest.raises(pinfold.CallFailed) as failed:
            cache.find_prefix(make_prompt("any"), timeout_ms=10)
        known.on_lookup_failed(failed.value)
        yield known
        cache.close(timeout_ms=0)


def test_chunk_that_the_directory_reported_missing_is_forgotten(known):
    known.update([b"b"], [None])
    assert known.find_during_outage([b"a", b"b", b"c"]) == [ROUTE, None, None]


@pytest.mark.parametrize("known", ["refuse"], indirect=True)
def test_degradation_refuse_gets_no_fallback(known):
    assert known.is_directory_down
    assert known.find_during_outage([b"a"]) is None


def test_load_without_a_route_fails_at_once_during_an_outage(known):
    [failed] = known.load([(make_prompt("any")[0], bytearray(SIZE))], 300)
    assert failed.refusal.detail == "no working route is cached"


@NEEDS_ETCD
@pytest.mark.parametrize(
    "seconds",
    [pytest.param(8, marks=pytest.mark.slow), pytest.param(60, marks=pytest.mark.nightly)],
)
def test_engine_keeps_its_hits_while_etcd_is_down(seconds):
    values = {"node.dram": "16MiB", "node.ssd": "32MiB"}
    options = ClusterOptions(("n1", "n2"), values=values, directories=2, etcd_members=1)
    with (
        ChaosCluster(options) as cluster,
        closing(Chunks(cluster.endpoint)) as scheduler,
        closing(Chunks(cluster.endpoint)) as worker,
    ):
        for number in range(120):  # fill the cache
            store(worker, make_prompt(f"filler {number}"))
        prompts = [make_prompt(number) for number in range(40)]
        for prompt in prompts:
            store(worker, prompt)
        prompts = [prompt for prompt in prompts if serve(scheduler, worker, prompt)]
        assert len(prompts) >= 30
        cluster.kill("etcd1")
        hits = []
        outage = Stopwatch()
        while outage.elapsed_s < seconds:
            hits += [serve(scheduler, worker, prompt) for prompt in prompts]
            spend_time(0.5)
        assert scheduler._known.is_directory_down
        assert sum(hits) >= 0.9 * len(hits)
        assert all(hits[-len(prompts) :])
        print(f"{sum(hits)} of {len(hits)} prompts hit")
