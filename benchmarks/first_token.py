"""Time to first token when a prefix's KV is loaded from each tier, against recomputing it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pinfold
from benchmarks.bytes_rate import FarWire
from benchmarks.measure import Found, Side, Size, calls, compare
from pinfold.core.ids import Key, Layout, Tier
from pinfold.processes.cluster import ClusterOptions, LocalCluster

LAYERS, HEADS, DIM, VOCABULARY, PREFIX = 8, 8, 64, 1_000, 1_024
VALUES = {"node.dram": "256MiB", "node.ssd": "1GiB"}


def run(size: Size) -> Found:
    found = Found("")
    try:
        import torch

        from benchmarks.toy import Toy
    except ImportError:
        found.missing.append("torch is not installed: run `make torch`")
        return found
    device = os.environ.get("PINFOLD_DEVICE", "cpu")
    toy = Toy(LAYERS, HEADS, DIM, VOCABULARY, device)
    name = torch.cuda.get_device_name() if device != "cpu" else "the CPU"
    found.about = (
        f"A transformer of {LAYERS} layers on {name}; a prefix of {PREFIX} tokens, whose KV takes "
        f"{LAYERS * 4} MiB."
    )
    tokens, layout = (
        [i % VOCABULARY for i in range(PREFIX)],
        Layout("float32", (2, HEADS, PREFIX, DIM)),
    )
    key = Key("bench", "toy", "0", layout, "prefix", LAYERS)
    kept = [each.clone() for each in toy(tokens)[1]]
    past = [torch.empty(layout.shape, device=device) for _ in range(LAYERS)]

    def again() -> None:
        toy([*tokens, 1])

    def from_cache(cache: Any, before: Callable[[], object] = int) -> Callable[[], None]:
        def first_token() -> None:
            before()
            cache.get_into(key, past)
            toy([1], past)

        return first_token

    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1",), Path(folder, "cluster"), VALUES, stores=()))
        )
        near = stack.enter_context(pinfold.connect(cluster.endpoint))
        far = stack.enter_context(pinfold.connect(cluster.endpoint, make_wire=FarWire))
        near.put_cache(key, kept)
        ways = [("Shared memory", from_cache(near)), ("DRAM over TCP", from_cache(far))]
        cold = stack.enter_context(pinfold.LocalCache("1MiB", "1GiB", Path(folder, "disk")))
        cold.put_cache(key, kept, tier=Tier.SSD)
        ways.append(("SSD, cold", from_cache(cold, lambda: forget(Path(folder, "disk")))))
        if device != "cpu":
            hbm = stack.enter_context(pinfold.LocalCache("1MiB", hbm="1GiB", device=device))
            hbm.put_cache(key, kept, tier=Tier.HBM)
            ways.append(("HBM tier", from_cache(hbm)))
        for way, first_token in ways:
            ours = Side("pinfold", "verified", calls(first_token, size.slice_s))
            found.lines.append(
                compare(
                    way, ours, Side("recomputation", "", calls(again, size.slice_s)), size.rounds
                )
            )
    return found


def forget(folder: Path) -> None:
    """Evict the block files under `folder` from the kernel's page cache."""
    for path in folder.rglob("*.blocks"):
        descriptor = os.open(path, os.O_RDONLY)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(descriptor)
