"""LMCache's real classes on a cluster, and LMCache's own adapter tests (`make engines`).

The tests are skipped if LMCache is not installed.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

from pinfold.processes.cluster import LocalCluster
from pinfold.processes.probe import find_free_port
from tests.engines.helpers import SLOW, read_command_from_docs, require_engine, run_upstream_tests
from tests.support.waiting import wait_until

pytestmark = require_engine("lmcache")
THEIR_TESTS = Path(
    os.environ.get("PINFOLD_LMCACHE_SOURCE", "."), "tests/v1/distributed/test_mock_l2_adapter.py"
)
NOT_OURS = {
    "test_store_completion_is_delayed_by_bandwidth": "tests the simulated delay of LMCache's mock"
}
"""The excluded tests among LMCache's 44 adapter tests, with the reason."""


@SLOW
def test_adapter_passes_upstream_lmcache_tests(cluster: LocalCluster) -> None:
    output = run_upstream_tests(
        "upstream_lmcache", THEIR_TESTS.resolve(), NOT_OURS, cluster.endpoint
    )
    assert "43 passed, 1 deselected" in output, output


@contextmanager
def open_storage_manager(endpoint: str) -> Iterator[Any]:
    """Yield an LMCache storage manager with little memory, configured by the documented command."""
    from lmcache.v1.distributed.config import get_arg_parser, parse_args_to_config
    from lmcache.v1.distributed.storage_manager import StorageManager

    command = read_command_from_docs("lmcache", endpoint)
    assert command[:2] == ["lmcache", "server"]
    parsed = get_arg_parser().parse_args([*command[2:], "--l1-size-gb", "0.05", "--no-l1-use-lazy"])
    manager = StorageManager(parse_args_to_config(parsed))
    try:
        yield manager
    finally:
        manager.close()


def prefetch_chunks(manager: Any, keys: list[Any], layout: Any) -> int:
    """Prefetch `keys`, and return how many of the chunks are then in this server's memory."""
    from lmcache.v1.distributed.api import GroupedObjectKeys, PrefetchTaskSpec

    handle = manager.submit_prefetch_task(PrefetchTaskSpec([GroupedObjectKeys(keys, 0, layout)]))
    found: int = (
        wait_until(lambda: manager.query_prefetch_status(handle), "the prefetch has finished")
        .hit_cells[0]
        .popcount()
    )
    return found


def test_lmcache_servers_share_chunks_only_with_equal_dtype(cluster: LocalCluster) -> None:
    import torch
    from lmcache.v1.distributed.api import MemoryLayoutDesc, ObjectKey
    from lmcache.v1.distributed.storage_manager import l1_owners_of

    keys = [ObjectKey(ObjectKey.IntHash2Bytes(number), "model+pinfold", 0) for number in range(8)]
    layout = MemoryLayoutDesc([torch.Size([2, 4, 256, 64])], [torch.bfloat16])
    with open_storage_manager(cluster.endpoint) as first:
        reserved = first.reserve_write(keys[:6], layout)
        for number, key in enumerate(keys[:6]):
            reserved[key].tensor.fill_(number + 1)
        first.finish_write(list(reserved), l1_owners_of(reserved))
        wait_until(
            lambda: first.report_status()["l2_adapters"][0]["chunks"].get("stored") == 6,
            "all chunks are stored",
        )
    with open_storage_manager(cluster.endpoint) as second:
        assert prefetch_chunks(second, keys, layout) == 6
        with second.read_prefetched_results(keys[:6]) as objects:
            assert [each.tensor.unique().tolist() for each in objects] == [
                [number + 1] for number in range(6)
            ]
    with open_storage_manager(cluster.endpoint) as other:
        assert prefetch_chunks(other, keys, MemoryLayoutDesc(layout.shapes, [torch.float16])) == 0


@SLOW
def test_documented_lmcache_command_reports_the_adapter(cluster: LocalCluster) -> None:
    port = find_free_port()
    http = find_free_port()
    command = [
        *read_command_from_docs("lmcache", cluster.endpoint),
        "--l1-size-gb",
        "0.05",
        "--no-l1-use-lazy",
        "--port",
        str(port),
    ]
    command[0] = str(Path(sys.executable).with_name("lmcache"))

    def fetch_status() -> Any:
        with suppress(URLError), urlopen(f"http://127.0.0.1:{http}/status", timeout=5) as response:
            return json.load(response)

    with subprocess.Popen(
        [*command, "--host", "127.0.0.1", "--http-host", "127.0.0.1", "--http-port", str(http)]
    ) as server:
        try:
            adapters = wait_until(fetch_status, "the server answers", wait_s=120)[
                "storage_manager"
            ]["l2_adapters"]
            assert adapters == [{"is_healthy": True, "type": "pinfold", "chunks": {}}]
        finally:
            server.terminate()
