"""Real clients and servers of release 0.11 are told at once that they need an upgrade."""

import json
import subprocess
import sys

import pytest

import pinfold
from tests.compatibility.releases import ROOT, run_python, run_server

pytestmark = [pytest.mark.processes, pytest.mark.parametrize("old", ["0.11"], indirect=True)]
ANY_PORT = "--bind=tcp://127.0.0.1:0"
UPGRADE = "is older than release 0.12: upgrade it"
CLIENT = """
import sys, pinfold

key = pinfold.Key("t", "m", "r", pinfold.Layout(), "p", 1)
with pinfold.connect(sys.argv[1], timeout_ms=3_600_000) as cache:
    for call in lambda: cache.put_cache(key, [b"x"]), lambda: cache.locate([key]):
        try:
            call()
        except pinfold.CallFailed as failed:
            print(failed)
"""


def run_directory(tree, folder):
    return run_server(tree, "directory", ANY_PORT, f"--data={folder}/directory")


def read_log_until_upgrade_error(tree, folder, endpoint):
    """Run a node until it logs that error, and return the line."""
    flags = "--name=n1", f"--endpoints={endpoint}", ANY_PORT, "--dram=8MiB", "--ssd=0"
    command = [sys.executable, "-P", "-m", "pinfold", "node", *flags, f"--data={folder}/n1"]
    environment = {"PYTHONPATH": str(tree)}
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as node:
        try:
            return next(line for line in node.stderr if UPGRADE in line)
        finally:
            node.kill()


def test_old_client_is_refused(old, tmp_path):
    with run_directory(ROOT, tmp_path) as ready:
        errors = run_python(old, "-c", CLIENT, ready["endpoint"]).splitlines()
    assert [UPGRADE in error for error in errors] == [True, True]


def test_old_directory_is_refused_by_clients_and_nodes(old, tmp_path):
    with run_directory(old, tmp_path) as ready:
        endpoint = ready["endpoint"]
        with (
            pytest.raises(pinfold.CallFailed, match=f"{endpoint} {UPGRADE}"),
            pinfold.connect(endpoint, timeout_ms=3_600_000) as cache,
        ):
            cache.status()
        assert endpoint in read_log_until_upgrade_error(ROOT, tmp_path, endpoint)


def test_old_node_is_refused(old, tmp_path):
    with run_directory(ROOT, tmp_path) as ready:
        assert "WrongVersion" in read_log_until_upgrade_error(old, tmp_path, ready["endpoint"])
        flags = f"--endpoints={ready['endpoint']}", "status", "--json"
        nodes = json.loads(run_python(ROOT, "-m", "pinfold", *flags))["nodes"]
    assert not any(node["ready"] for node in nodes)
