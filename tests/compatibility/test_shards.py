"""The data that release 0.2 stored as the second of two shards, on a node that served both."""

from contextlib import ExitStack

import pytest

from tests.compatibility.releases import ROOT, run_python, run_server
from tests.support.processes import LONG_LEASE

pytestmark = pytest.mark.processes
ANY_PORT = "--bind=tcp://127.0.0.1:0"
PROGRAM = """
import sys, time, pinfold
from pinfold.core.ids import Tier

step, endpoint = sys.argv[1:]
with pinfold.connect(endpoint) as cache:
    deadline = time.monotonic() + 60
    while not any(node.ready for node in cache.status().nodes):
        assert time.monotonic() < deadline, "the node has not joined"
        time.sleep(0.05)
    for number in range(16):
        key = pinfold.Key("t", "m", "r", pinfold.Layout(), str(number), 1)
        block = bytes([number]) * 5_000
        try:
            if step == "put":
                cache.put_cache(key, [block], tier=Tier.SSD)
            assert bytes(cache.get_cache(key).data[0]) == block
            print(number)
        except pinfold.CallFailed as failed:
            assert failed.refusal.reason in ("WrongShard", "UnknownGroup"), failed
"""


def run_node(tree, folder, endpoints):
    flags = "--name=n1", f"--endpoints={','.join(endpoints)}", "--dram=8MiB", "--ssd=64MiB"
    return run_server(tree, "node", ANY_PORT, *flags, f"--data={folder}/n1")


def run_step(tree, step, endpoint):
    return set(run_python(tree, "-c", PROGRAM, step, endpoint).split())


@pytest.mark.parametrize("old", ["0.2"], indirect=True)
def test_each_shard_opens_with_its_own_number(old, tmp_path, monkeypatch):
    monkeypatch.setenv("PINFOLD_DIRECTORY_NODE_LEASE", LONG_LEASE)
    monkeypatch.setenv("PINFOLD_DIRECTORY_CLUSTER", "both")
    folders = [f"--data={tmp_path}/{shard}" for shard in (0, 1)]
    with ExitStack() as stack:
        endpoints = []
        for shard, folder in enumerate(folders):
            flags = "directory", ANY_PORT, folder, f"--shard={shard}", "--shards=2"
            endpoints.append(stack.enter_context(run_server(old, *flags))["endpoint"])
        stack.enter_context(run_node(old, tmp_path, endpoints))
        stored = [run_step(old, "put", endpoint) for endpoint in endpoints]
    assert all(stored)
    files = set(tmp_path.glob("n1/ssd/c0.*"))

    with (
        run_server(ROOT, "directory", ANY_PORT, folders[1]) as ready,
        run_node(ROOT, tmp_path, [ready["endpoint"]]),
    ):
        assert run_step(ROOT, "get", ready["endpoint"]) == stored[1]
        assert run_step(ROOT, "put", ready["endpoint"]) == stored[0] | stored[1]
    assert set(tmp_path.glob("n1/ssd/c0.*")) == files != set()
