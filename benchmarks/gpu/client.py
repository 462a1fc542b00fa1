"""The rates at which the client stores and loads tensors on the device."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from statistics import median
from typing import Final

import torch

import pinfold
from benchmarks.gpu.node import run_node
from benchmarks.gpu.plan import Plan
from benchmarks.gpu.report import CheckError, Figures, Report
from benchmarks.gpu.shapes import BFLOAT16_BYTES
from benchmarks.gpu.timing import time_call

CHUNKS: Final = 32
BLOCK_COUNTS: Final = (1, 32)
"""A chunk as one tensor, and as one for each layer."""
CHAIN_TOKENS: Final = 64
"""The tokens of a chunk in `chain_keys`."""
STORES: Final = 4
LOADS_PER_STORE: Final = 2
CAPACITY_CHAINS: Final = 10
"""More than all stores, so that nothing is evicted."""


def measure_client(plan: Plan, report: Report) -> None:
    capacity = CAPACITY_CHAINS * plan.sizes.client_bytes
    device = plan.device.torch_name
    local_cache = partial(pinfold.LocalCache, dram=f"{capacity}B")
    targets = {
        "node": (partial(_connect_to_new_node, plan, capacity), pinfold.Tier.DRAM),
        "local-dram": (local_cache, pinfold.Tier.DRAM),
        "local-hbm": (partial(local_cache, hbm=f"{capacity}B", device=device), pinfold.Tier.HBM),
    }
    for name, (open_cache, tier) in targets.items():
        with report.step(f"client {name}"), open_cache() as cache:
            for blocks in BLOCK_COUNTS:
                with report.step(f"client {name} {blocks}-block"):
                    figures = _measure_chains(plan, cache, tier, blocks)
                    report.add("client", f"{name} {blocks}-block", figures)


@contextmanager
def _connect_to_new_node(plan: Plan, capacity: int) -> Iterator[pinfold.Connection]:
    with (
        run_node(plan, "client", dram_bytes=capacity) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        yield cache


def _measure_chains(
    plan: Plan, cache: pinfold.Connection, tier: pinfold.Tier, blocks: int
) -> Figures:
    values = plan.sizes.client_bytes // (CHUNKS * blocks * BFLOAT16_BYTES)
    layout = pinfold.Layout(torch.bfloat16, (values,))
    options = {"device": plan.device.torch_name, "dtype": torch.bfloat16}
    stores_s = []
    loads_s = []
    for number in range(STORES):
        source = torch.randn(CHUNKS, blocks, values, **options)
        target = torch.empty_like(source)
        model = ("model", f"{blocks} blocks, store {number}")
        chain = pinfold.chain_keys(range(CHUNKS * CHAIN_TOKENS), model, layout, blocks=blocks)
        chunks = [list(chunk) for chunk in source]
        stores_s.append(time_call(cache.store_chain, chain, chunks, run=CHUNKS, tier=tier).seconds)
        if (stored := cache.find_prefix(chain)) != CHUNKS:
            raise CheckError(f"only {stored} of {CHUNKS} chunks were stored")
        destinations = list(zip(chain, map(list, target), strict=True))
        for _ in range(LOADS_PER_STORE):
            target.zero_()
            loads_s.append(time_call(cache.get_into_many, destinations).seconds)
            if not torch.equal(source.view(torch.int16), target.view(torch.int16)):
                raise CheckError("the loaded tensors differ from the stored ones")
    store_rates = [plan.sizes.client_bytes / 1e9 / seconds for seconds in stores_s]
    load_rates = [plan.sizes.client_bytes / 1e9 / seconds for seconds in loads_s]
    return {
        "store_gb_per_s": median(store_rates[1:]),
        "load_gb_per_s": median(load_rates[1:]),
        "first_store_gb_per_s": store_rates[0],
        "first_load_gb_per_s": load_rates[0],
        "stores_gb_per_s": store_rates,
        "loads_gb_per_s": load_rates,
    }
