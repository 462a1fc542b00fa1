"""A clean stop saves the memory. A full cache drops its coldest groups for the ones in use."""

import json
import os
import re
import signal
import subprocess
from contextlib import contextmanager
from hashlib import shake_128

import pytest
from attrs import evolve

import pinfold
from pinfold.processes.serving import REPEAT_S
from pinfold.testing import ChaosCluster, ClusterOptions
from tests.support.launcher.slow_clock import SLOWDOWN
from tests.support.processes import PINFOLD, is_running
from tests.support.waiting import spend_time, wait_until


def make_chain(name, chunks):
    return [pinfold.Key("t", "m", "1", pinfold.Layout(), f"{name}.{n}", 1) for n in range(chunks)]


def make_bytes(key):
    return shake_128(key.prefix.encode()).digest(64) * 1_024


def count_usable(cache, prompts):
    loaded = [
        bytes(got.data[0]) == make_bytes(key)
        for keys in prompts
        for key, got in zip(keys, cache.load_prefix(keys[: cache.find_prefix(keys)]), strict=False)
    ]
    assert all(loaded)
    return len(loaded)


def serve(cache, prompts, run=1):
    for keys in prompts:
        hits = count_usable(cache, [keys])
        cache.store_chain(keys, [[make_bytes(key)] for key in keys[hits:]], start=hits, run=run)


OLD = [make_chain(f"old{n}", 16) for n in range(72)]
RECENT = [make_chain(f"system{n % 2}", 2) + make_chain(f"talk{n}", 6) for n in range(4)]


@pytest.mark.processes
def test_rolling_restart_of_full_nodes_keeps_used_and_held_chunks():
    values = {"node.dram": "2MiB", "node.ssd": "32MiB", "node.group": "128KiB"}
    options = ClusterOptions(nodes=("n1", "n2"), stores=(), values=values)
    with ChaosCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        serve(cache, [coldest := make_chain("pinned", 1)])
        cache.ref(coldest[0], request="held")
        serve(cache, OLD + RECENT + RECENT, run=2)
        # Groups beyond what fits with the files' headers are due for eviction without any stop.
        groups_max = 2_048 // 128 + 32_768 // (128 + 4)
        wait_until(lambda: all(node.copies <= groups_max for node in cache.status().nodes))
        before = sum(len(cache.locate(keys, touch=False).routes) for keys in OLD)
        assert before < 16 * len(OLD), "the cache is not full"
        for node in options.nodes:
            cluster.terminate(node)
            log = cluster.nodes[node].log_file.read_text()
            assert re.search(r"groups evicted for the flush.*count=[1-9].*complete=True", log)
            cluster.restart(node)
            cluster.wait_ready([node])
        wait_until(lambda: count_usable(cache, [coldest, *RECENT]) == 33)
        assert count_usable(cache, OLD) >= before - 64, "more than the DRAM was evicted"


@pytest.mark.parametrize("ssd", ["16MiB", "2MiB"])
def test_full_local_cache_keeps_its_used_chunks(tmp_path, ssd):
    options = {"dram": "4MiB", "ssd": ssd, "path": tmp_path}
    with pinfold.LocalCache(**options) as cache:
        serve(cache, OLD[:24] + RECENT + RECENT)
    with pinfold.LocalCache(**options) as cache:
        assert count_usable(cache, RECENT) == 32


@pytest.mark.processes
def test_local_cluster_waits_for_a_flush_beyond_its_stop_timeout():
    options = ClusterOptions(nodes=("n1",), stores=(), values={"node.dram": "4MiB"})
    with ChaosCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        serve(cache, RECENT[:1])
        fault = cluster.hang_disk("n1")
        reports = []

        def resume_disk_later(node, groups_left):
            reports.append((node, groups_left))
            if len(reports) == 3:
                fault.heal()

        cluster.on_flush = resume_disk_later
        cluster.options = evolve(options, stop_ms=500)
        assert cluster.terminate("n1") == 0
        assert reports[:3] == [("n1", 8)] * 3
        cluster.options = options
        cluster.restart("n1")
        wait_until(lambda: count_usable(cache, RECENT[:1]) == 8)


@contextmanager
def run_up_with_a_gated_disk(folder, prompts):
    """Yield `up` and its description once it has these prompts, and its disk's writes wait."""
    values = {
        "node.ssd_backend": "tests.support.gated_disk:GatedDisk",
        "node.ssd_options": f"gate={folder}/gate",
        "node.group": "128KiB",
    }
    command = [PINFOLD, "--json", "up", "--nodes=1", "--dram=4MiB", "--ssd=8MiB"]
    command += [f"--data={folder}", *(f"--set={name}={value}" for name, value in values.items())]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as up:
        try:
            cluster = json.loads(up.stdout.readline())
            with pinfold.connect(cluster["endpoint"]) as cache:
                serve(cache, prompts)
            (folder / "gate").touch()
            yield up, cluster
        finally:
            (folder / "gate").unlink(missing_ok=True)
            up.kill()


@pytest.mark.processes
def test_signal_to_every_process_of_up_flushes_into_a_full_disk(tmp_path):
    with run_up_with_a_gated_disk(tmp_path, OLD[:16] + RECENT) as (up, cluster):
        for pid in (cluster["directory"]["pid"], cluster["nodes"]["n1"]["pid"], up.pid):
            os.kill(pid, signal.SIGTERM)
        spend_time(2.5 * REPEAT_S / SLOWDOWN)
        os.kill(cluster["nodes"]["n1"]["pid"], signal.SIGTERM)
        assert is_running(cluster["directory"]["pid"])
        (tmp_path / "gate").unlink()
        assert up.wait(30) == 0
        assert re.search(r"node=n1 lost_groups=0 evicted_groups=[1-9]", up.stderr.read())


@pytest.mark.processes
def test_up_fails_if_a_node_dies_in_its_flush(tmp_path):
    with run_up_with_a_gated_disk(tmp_path, RECENT[:1]) as (up, cluster):
        up.send_signal(signal.SIGHUP)
        wait_until(lambda: "stopping" in (tmp_path / "logs" / "n1.log").read_text())
        os.kill(cluster["nodes"]["n1"]["pid"], signal.SIGKILL)
        assert up.wait(30) == 1
        assert "has not flushed its groups to SSD  node=n1 exit_code=-9" in up.stderr.read()


@pytest.mark.processes
def test_second_signal_to_up_ends_its_nodes(tmp_path):
    with run_up_with_a_gated_disk(tmp_path, RECENT[:1]) as (up, cluster):
        wait_until(lambda: up.terminate() or up.poll() is not None)
        assert up.returncode < 0
        for process in (cluster["nodes"]["n1"], cluster["directory"]):
            wait_until(lambda pid=process["pid"]: not is_running(pid), "it has exited")
    assert "evicted for the flush" not in (tmp_path / "logs" / "n1.log").read_text()
