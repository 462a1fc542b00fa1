"""A seed gives one schedule on `VirtualCluster`, with which Hypothesis shrinks failures."""

import asyncio
import os
import re
import subprocess
import sys
import time
from types import ModuleType

import pytest

from pinfold import CallFailed
from pinfold.testing import VirtualCluster
from tests.support.embed_hosts import ROOT, make_key
from tests.support.virtual_application import digest_run, record_run

GUIDE = (ROOT / "docs" / "chaos.md").read_text(encoding="utf-8")
PROGRAMS = dict(re.findall(r"```python\n# (\w+)\.py\n(.*?)```", GUIDE, re.DOTALL))


def load_guide_test(monkeypatch, engine_source):
    """Return the guide's test of this engine, and a list that receives the requests of each run."""
    engine = ModuleType("engine")
    exec(engine_source, vars(engine))  # noqa: S102  # trusted code from the docs
    monkeypatch.setitem(sys.modules, "engine", engine)
    names = {}
    exec(PROGRAMS["test_engine"], names)  # noqa: S102
    runs = []
    serve_requests = names["serve_requests"]

    def record_requests(cluster, requests):
        runs.append(requests)
        return serve_requests(cluster, requests)

    names["serve_requests"] = record_requests
    return names["test_engine_survives_faults"], runs


def test_engine_of_the_guide_passes_its_test(monkeypatch):
    test, runs = load_guide_test(monkeypatch, PROGRAMS["engine"])
    test()
    assert len(runs) >= 100


@pytest.mark.parametrize(
    ("right", "wrong", "symptom", "requests"),
    [
        ("return len(loaded)", "return found", AssertionError, 2),
        ("except embed.CallFailed:", "except OSError:", CallFailed, 1),
        ("start=cached, timeout_ms=500", "start=cached", TimeoutError, 1),
    ],
    ids=["trusts the lookup", "lets a failure through", "waits for the store"],
)
def test_guide_finds_and_shrinks_a_planted_bug(monkeypatch, right, wrong, symptom, requests):
    assert PROGRAMS["engine"].count(right) == 1
    test, runs = load_guide_test(monkeypatch, PROGRAMS["engine"].replace(right, wrong))
    with pytest.raises(symptom):
        test()
    faults, prompts = zip(*runs[-1], strict=True)  # Hypothesis replays the smallest failure last
    assert prompts == ([0],) * requests
    assert [fault == "none" for fault in faults] == [True] * (requests - 1) + [False]


def test_hundred_runs_of_a_seed_give_one_trace():
    first = record_run(7)
    for _ in range(99):
        assert record_run(7) == first
    assert record_run(8) != first


@pytest.mark.parametrize("hash_seed", ["1", "2"])
def test_trace_is_independent_of_the_hash_seed(hash_seed):
    command = [sys.executable, "-m", "tests.support.virtual_application", "7"]
    environment = os.environ | {"PYTHONHASHSEED": hash_seed}
    printed = subprocess.check_output(command, cwd=ROOT, env=environment, text=True)
    assert printed.strip() == digest_run(7)


@pytest.mark.parametrize("has_store", [True, False])
def test_cluster_recovers_from_the_faults_of_any_seed(has_store):
    for seed in range(10):
        assert record_run(seed, has_store=has_store) == record_run(seed, has_store=has_store)


def test_idle_hour_takes_seconds():
    async def hold_a_pin(cache):
        await cache.wait_for_nodes("w1", "w2", "w3")
        await cache.put_cache(make_key(1), [b"kv"], keep_pin=True)
        await asyncio.sleep(3_600)
        return await cache.status()

    started_s = time.process_time()
    with VirtualCluster() as cluster:
        for name in ("w1", "w2", "w3"):
            cluster.add_node(name, bytearray(1 << 20))
        status = cluster.run(hold_a_pin(cluster.add_client()))
    assert time.process_time() - started_s < 30
    assert cluster.now_ms > 3_600_000
    assert status.holds == 1
    assert [line.ready for line in status.nodes] == [True] * 3
