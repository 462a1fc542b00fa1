"""One side of `sglang_loads`: SGLang's host pool and adapter, and a site of the same checkout."""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from typing import Any
from unittest.mock import patch

import torch

from benchmarks import delayed_link
from benchmarks.clusters import CELL, TENANT, RunningSite, run_site
from benchmarks.engine_probes import answer_requests
from tests.engines import test_sglang

PAGES = 128
"""What SGLang passes at once."""
PAGE_TOKENS = 64
HEAD_DIM = 1_536
"""Gives pages of 2.25 MiB."""
WARM_UP_S = 1.5
"""A kernel may keep all threads on one core until they have been busy for about a second."""
DRAM_FLAG = "--dram=1280MiB"


@contextmanager
def run_distant_site(round_trip_s: float) -> Iterator[RunningSite]:
    far = delayed_link.enter_new_host(delayed_link.FAR_HOST)
    # The socket folder would bypass the link.
    with run_site(DRAM_FLAG, "--set=node.socket_folder=", host=delayed_link.FAR_HOST) as site:
        near = delayed_link.enter_new_host(delayed_link.NEAR_HOST)
        with delayed_link.join_hosts(near, far, round_trip_s):
            yield site


def build_storage(site: RunningSite) -> Any:
    test_sglang.install_import_stubs()
    from sglang.srt.mem_cache.pool_host import base

    base.HICACHE_HOST_MEMORY_RESERVE_BYTES = 0  # or SGLang requires 10 GiB of free memory
    os.environ["PINFOLD_KEYS_FILE"] = str(site.key)
    make_pool = partial(test_sglang.make_host_pool, head_dim=HEAD_DIM)
    # The host pool has twice the device's pages.
    with patch.multiple(test_sglang, PAGE=PAGE_TOKENS, PAGES=PAGES // 2, make_host_pool=make_pool):
        return test_sglang.build_storage(
            site.endpoint, page=PAGE_TOKENS, cell=CELL, tenant=TENANT, revision="1", timeout="60s"
        )


def measure_gb_per_s(storage: Any, keys: list[str], seconds: float) -> float:
    slots = torch.arange(PAGES * PAGE_TOKENS)
    assert storage.batch_exists(keys) == PAGES
    loaded_bytes = 0
    started_s = time.perf_counter()
    while (elapsed_s := time.perf_counter() - started_s) < seconds:
        assert all(storage.batch_get_v1(keys, slots))
        loaded_bytes += len(slots) * storage.mem_pool_host.size_per_token
    return loaded_bytes / elapsed_s / 1e9


def measure_round(storage: Any, keys: list[str], seconds: float) -> float:
    measure_gb_per_s(storage, keys, WARM_UP_S)
    return measure_gb_per_s(storage, keys, seconds)


def main(round_trip_s: float) -> None:
    keys = [os.urandom(32).hex() for _ in range(PAGES)]
    with (
        run_distant_site(round_trip_s) if round_trip_s else run_site(DRAM_FLAG) as site,
        closing(build_storage(site)) as storage,
    ):
        assert all(storage.batch_set_v1(keys, torch.arange(PAGES * PAGE_TOKENS)))
        measure_gb_per_s(storage, keys, WARM_UP_S)  # opens the streams
        assert storage._chunks.has_local_node() == (not round_trip_s)
        answer_requests(partial(measure_round, storage, keys))


if __name__ == "__main__":
    main(float(sys.argv[1]))
