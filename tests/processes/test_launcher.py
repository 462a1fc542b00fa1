"""The launcher gives tests real child processes on a slow clock, and can stall them."""

import json
import signal
import subprocess
import time
from pathlib import Path

import pytest

import pinfold
from pinfold.system import clock
from pinfold.testing import ChaosCluster
from tests.support.launcher import constants, stalls
from tests.support.launcher.slow_clock import SLOWDOWN
from tests.support.processes import PINFOLD, make_small_cluster, suspend
from tests.support.waiting import wait_until

KEY = pinfold.Key("t", "m", "1", pinfold.Layout(), "chunk", 1)


def is_suspended(process):
    return "State:\tT" in Path(f"/proc/{process.pid}/status").read_text()


@pytest.mark.processes
def test_only_the_monotonic_clock_is_slow():
    subprocess.check_output([PINFOLD, "--version"])
    real_s = time.monotonic()
    wall_s = clock.wall_time()
    slow_s = clock.monotonic()
    wait_until(lambda: clock.monotonic() >= slow_s + 0.02, "the slow clock advances")
    assert min(time.monotonic() - real_s, clock.wall_time() - wall_s) >= 0.019 * SLOWDOWN


@pytest.mark.processes
def test_servers_run_on_the_slow_clock():
    ttl_ms = 400
    with make_small_cluster("n1") as cluster, pinfold.connect(cluster.endpoint) as cache:
        started_s = time.monotonic()
        cache.put_cache(KEY, [b"x"], ttl_ms=ttl_ms)
        wait_until(lambda: not cache.list_groups().groups, "the chunk expires")
        assert time.monotonic() - started_s >= (ttl_ms - 1) / 1_000 * SLOWDOWN


@pytest.mark.processes
def test_fork_gets_its_streams_folder_variables_and_exit_code(tmp_path):
    (tmp_path / "own.toml").write_text('[node]\nname = "from-file"\n')
    command = [PINFOLD, "--config=own.toml", "config", "show", "--json"]
    shown = subprocess.check_output(command, cwd=tmp_path, env={"PINFOLD_NODE_DRAM": "3MiB"})
    values = {row["key"]: row["value"] for row in json.loads(shown)}
    assert (values["node.name"], values["node.dram"]) == ("from-file", "3MiB")
    refused = subprocess.run([PINFOLD, "nonsense"], capture_output=True, text=True, check=False)
    assert (refused.returncode, "unknown command" in refused.stderr) == (2, True)


@pytest.mark.processes
def test_constant_is_changed_or_refused():
    changed = constants.build_command({"pinfold.cli.root:HEADINGS": {"serve": "Changed"}})
    assert "Changed Commands" in subprocess.check_output([*changed, "--help"], text=True)
    unknown = constants.build_command({"pinfold.cli.root:RENAMED": 1})
    done = subprocess.run([*unknown, "--help"], capture_output=True, text=True, check=False)
    assert "has no attribute 'RENAMED'" in done.stderr


def test_start_needs_the_marker():
    with pytest.raises(pytest.fail.Exception, match="mark it with `processes`"):
        subprocess.call([PINFOLD, "--version"])


def test_chaos_kit_needs_real_time():
    with pytest.raises(pytest.fail.Exception, match="needs real time"):
        ChaosCluster()


def test_stall_ends_unless_the_test_has_paused_the_process(monkeypatch):
    monkeypatch.setattr(stalls, "STALL_S", 600)
    staller = stalls.Staller()
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE) as process:
        staller.add(process)
        try:
            with staller:
                wait_until(lambda: is_suspended(process), "the process stalls")
            assert not is_suspended(process)
            with staller:
                wait_until(lambda: is_suspended(process), "the process stalls again")
                suspend(process)
            assert is_suspended(process)
        finally:
            process.send_signal(signal.SIGCONT)
