"""The launcher gives tests real child processes on a slow clock, and can stall them."""

import json
import os
import signal
import subprocess
import sys
import time
import venv
from pathlib import Path

import pytest

import pinfold
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.system import clock
from pinfold.testing import ChaosCluster
from tests.support.launcher import constants, stalls
from tests.support.launcher.fork_server import TEST_TREE
from tests.support.launcher.slow_clock import SLOWDOWN
from tests.support.processes import FAST, PINFOLD, suspend
from tests.support.waiting import wait_until

KEY = pinfold.Key("t", "m", "1", pinfold.Layout(), "chunk", 1)


def is_suspended(process):
    return "State:\tT" in Path(f"/proc/{process.pid}/status").read_text()


def test_only_the_monotonic_clock_is_slow():
    real_s = time.monotonic()
    wall_s = clock.wall_time()
    slow_s = clock.monotonic()
    wait_until(lambda: clock.monotonic() >= slow_s + 0.02, "the slow clock advances")
    assert min(time.monotonic() - real_s, clock.wall_time() - wall_s) >= 0.019 * SLOWDOWN


@pytest.mark.processes
@pytest.mark.parametrize("kind", [LocalCluster, ChaosCluster])
def test_servers_run_on_the_slow_clock(kind):
    ttl_ms = 400
    options = ClusterOptions(("n1",), values=FAST)
    with kind(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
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


def test_server_finds_dependencies_that_are_only_on_pythonpath(tmp_path):
    venv.create(tmp_path)
    environment = os.environ | {"PYTHONPATH": os.pathsep.join([TEST_TREE, *sys.path])}
    test = f"{__file__}::test_constant_is_changed_or_refused"
    command = [tmp_path / "bin/python", "-m", "pytest", "-p", "no:cacheprovider", test]
    assert subprocess.run(command, env=environment, check=False).returncode == 0


def test_start_needs_the_marker():
    with pytest.raises(pytest.fail.Exception, match="mark it with `processes`"):
        subprocess.call([PINFOLD, "--version"])


SCRIPT = """
import time
from pinfold.system.clock import monotonic
real_s = time.monotonic()
slow_s = monotonic()
time.sleep(0.05)
print((monotonic() - slow_s) / (time.monotonic() - real_s))
"""


def test_script_runs_on_the_slow_clock():
    assert 0 < float(subprocess.check_output([sys.executable, "-c", SCRIPT])) <= 1 / SLOWDOWN


def test_script_with_its_parents_import_path_runs_on_the_slow_clock():
    """A transfer process starts in this way."""
    environment = os.environ | {"PYTHONPATH": os.pathsep.join(sys.path)}
    rate = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment)
    assert 0 < float(rate) <= 1 / SLOWDOWN


@pytest.mark.processes
def test_script_with_a_chaos_agent_runs_on_the_slow_clock():
    with ChaosCluster(ClusterOptions(("n1",), values=FAST)) as cluster:
        for environment in (os.environ, cluster.environment("script")):
            rate = subprocess.check_output([sys.executable, "-c", SCRIPT], env=environment)
            assert 0 < float(rate) <= 1 / SLOWDOWN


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


STALLED_TEST = """
import signal
from tests.support.waiting import wait_until

def test_waits_for_its_resumption():
    resumed = []
    signal.signal(signal.SIGCONT, lambda *_: resumed.append(True))
    wait_until(lambda: resumed)
"""


def test_stall_suspends_and_resumes_the_tests_process(tmp_path):
    (tmp_path / "test_stalled.py").write_text(STALLED_TEST)
    command = [sys.executable, "-m", "pytest", "-p", "tests.conftest", "--stall"]
    environment = os.environ | {"PYTHONPATH": TEST_TREE}
    with subprocess.Popen(command, cwd=tmp_path, env=environment, process_group=0) as run:
        # The kernel keeps the report of a resumption, but not that of a stop that has ended.
        events = os.WSTOPPED | os.WCONTINUED | os.WEXITED | os.WNOWAIT
        assert os.waitid(os.P_PID, run.pid, events).si_code in (os.CLD_STOPPED, os.CLD_CONTINUED)
    assert run.returncode == 0
