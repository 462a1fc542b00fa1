"""Time to first token when a prefix's KV is loaded from each tier, against recomputing it."""

from __future__ import annotations

import os
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import pinfold
from benchmarks.clusters import RemoteClientWire
from benchmarks.measure import (
    MeasuredSystem,
    RunSize,
    SectionResult,
    compare_systems,
    make_timed_loop,
)
from pinfold.core.ids import Key, Layout, Tier
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.system.callbacks import do_nothing

LAYERS = 8
HEADS = 8
DIM = 64
VOCABULARY = 1_000
PREFIX = 1_024
SETTINGS = {"node.dram": "256MiB", "node.ssd": "1GiB"}


def run(size: RunSize) -> SectionResult:
    result = SectionResult("")
    try:
        import torch

        from benchmarks.toy import ToyTransformer
    except ImportError:
        result.missing.append("torch is not installed: run `make torch`")
        return result
    device = os.environ.get("PINFOLD_DEVICE", "cpu")
    toy = ToyTransformer(LAYERS, HEADS, DIM, VOCABULARY, device)
    device_name = torch.cuda.get_device_name() if device != "cpu" else "the CPU"
    result.about = (
        f"A transformer of {LAYERS} layers on {device_name}; a prefix of {PREFIX} tokens, whose "
        f"KV takes {LAYERS * 4} MiB."
    )
    tokens = [i % VOCABULARY for i in range(PREFIX)]
    layout = Layout("float32", (2, HEADS, PREFIX, DIM))
    key = Key("bench", "toy", "0", layout, "prefix", LAYERS)
    kv = [each.clone() for each in toy(tokens)[1]]
    past = [torch.empty(layout.shape, device=device) for _ in range(LAYERS)]

    def recompute_prefix() -> None:
        toy([*tokens, 1])

    def make_load_and_decode_call(
        cache: Any, before: Callable[[], object] = do_nothing
    ) -> Callable[[], None]:
        def load_and_decode() -> None:
            before()
            cache.get_into(key, past)
            toy([1], past)

        return load_and_decode

    with TemporaryDirectory(prefix="pinfold-bench-") as folder, ExitStack() as stack:
        cluster = stack.enter_context(
            LocalCluster(ClusterOptions(("n1",), Path(folder, "cluster"), SETTINGS, stores=()))
        )
        local_client = stack.enter_context(pinfold.connect(cluster.endpoint))
        remote_client = stack.enter_context(
            pinfold.connect(cluster.endpoint, make_wire=RemoteClientWire)
        )
        local_client.put_cache(key, kv)
        sources = [
            ("Shared memory", make_load_and_decode_call(local_client)),
            ("DRAM over TCP", make_load_and_decode_call(remote_client)),
        ]
        ssd_cache = stack.enter_context(pinfold.LocalCache("1MiB", "1GiB", Path(folder, "disk")))
        ssd_cache.put_cache(key, kv, tier=Tier.SSD)
        sources.append(
            (
                "SSD, cold",
                make_load_and_decode_call(ssd_cache, lambda: drop_page_cache(Path(folder, "disk"))),
            )
        )
        if device != "cpu":
            hbm = stack.enter_context(pinfold.LocalCache("1MiB", hbm="1GiB", device=device))
            hbm.put_cache(key, kv, tier=Tier.HBM)
            sources.append(("HBM tier", make_load_and_decode_call(hbm)))
        for source, load_and_decode in sources:
            ours = MeasuredSystem(
                "pinfold", "verified", make_timed_loop(load_and_decode, size.slice_s)
            )
            result.lines.append(
                compare_systems(
                    source,
                    ours,
                    MeasuredSystem(
                        "recomputation", "", make_timed_loop(recompute_prefix, size.slice_s)
                    ),
                    size.rounds,
                )
            )
    return result


def drop_page_cache(folder: Path) -> None:
    """Evict the block files under `folder` from the kernel's page cache."""
    for path in folder.rglob("*.blocks"):
        descriptor = os.open(path, os.O_RDONLY)
        os.posix_fadvise(descriptor, 0, 0, os.POSIX_FADV_DONTNEED)
        os.close(descriptor)
