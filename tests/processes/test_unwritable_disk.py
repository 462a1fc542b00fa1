"""A real node, and `LocalCache`, cache in memory while the disk refuses writes, and then resume."""

import errno
import os
from contextlib import contextmanager
from hashlib import shake_128
from itertools import count

import pytest

import pinfold
from pinfold.cli import main
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.processes import read_counters
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
NUMBERS = count()
DRAM_PROMPTS = 16


def make_bytes(key):
    return shake_128(key.prefix.encode()).digest(64) * 1_024


def is_hit(cache, keys):
    loaded = [bytes(got.data[0]) for got in cache.load_prefix(keys[: cache.find_prefix(keys)])]
    assert loaded == [make_bytes(key) for key in keys[: len(loaded)]]
    return len(loaded) == len(keys)


def store_prompt(cache):
    number = next(NUMBERS)
    keys = [pinfold.Key("t", "m", "1", pinfold.Layout(), f"{number}.{n}", 1) for n in range(4)]
    cache.store_chain(keys, [[make_bytes(key)] for key in keys], run=32)
    return keys


def can_turn_memory_over(cache):
    return all(is_hit(cache, store_prompt(cache)) for _ in range(2 * DRAM_PROMPTS))


def list_symptoms(cache):
    return [symptom.detail for line in cache.status().nodes for symptom in line.symptoms]


def has_only_a_disk_symptom(cache):
    return [symptom.split()[0] for symptom in list_symptoms(cache)] == ["disk"]


def check_fault_costs_only_the_disk(cache, fault, while_it_lasts=bool):
    old = [store_prompt(cache) for _ in range(3 * DRAM_PROMPTS)]
    with fault:
        wait_until(lambda: can_turn_memory_over(cache), "new prompts hit")
        wait_until(lambda: has_only_a_disk_symptom(cache), "the node reports just its disk")
        while_it_lasts()
    wait_until(lambda: not list_symptoms(cache), "the symptom ends")
    assert all(is_hit(cache, keys) for keys in old[:DRAM_PROMPTS])
    new = [store_prompt(cache) for _ in range(2 * DRAM_PROMPTS)]
    assert all(is_hit(cache, keys) for keys in new)


def test_only_node_stays_in_service_and_is_reported(capsys):
    values = {"node.dram": "4MiB", "node.ssd": "64MiB", "node.heartbeat": "200ms"}
    with ChaosCluster(ClusterOptions(("n1",), values=values, stores=())) as cluster:
        config = ["--config", str(cluster.config_file)]

        @contextmanager
        def protect():  # the kit's faults begin when they are created
            with cluster.write_protect_disk("n1"):
                yield

        def check_health():
            assert read_counters(cluster)["process.ready"]
            for command in (["status", "--check"], ["doctor", "--timeout=20s"]):
                assert main([*config, *command]) == 1
                assert "disk refuses writes" in capsys.readouterr().out

        check_fault_costs_only_the_disk(cluster.connect(), protect(), check_health)
        wait_until(lambda: main([*config, "status", "--check"]) == 0, "the check passes")


@contextmanager
def move_away(folder):
    away = folder.rename(folder.with_name("away"))
    yield
    away.rename(folder)


@contextmanager
def fail_syncs(folder):
    sync = os.fsync

    def sync_or_fail(fd):
        if os.readlink(f"/proc/self/fd/{fd}").startswith(str(folder)):
            raise OSError(errno.EIO, os.strerror(errno.EIO))
        sync(fd)

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "fsync", sync_or_fail)
        yield


@pytest.mark.parametrize("fault", [move_away, fail_syncs])
def test_local_cache_outlasts_its_disk(tmp_path, fault):
    settings = {"node.heartbeat": "200ms"}
    with pinfold.LocalCache(dram="4MiB", ssd="64MiB", path=tmp_path, settings=settings) as cache:
        (folder,) = tmp_path.rglob("ssd")
        check_fault_costs_only_the_disk(cache, fault(folder))
