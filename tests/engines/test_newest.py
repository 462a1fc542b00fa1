"""The adapters with the newest releases, which `tests/engines/run` unpacks into `build/newest`."""

import os
import subprocess
import sys

import pytest

from tests.engines.helpers import ROOT, SLOW, require_engine

pytestmark = require_engine("vllm")
NEWEST = ROOT / "build" / "newest"
VLLM = [
    f"vllm_{name}.py"
    for name in ("fences", "guards", "internals", "reuse", "shards", "tier", "weights")
]
SEEDS = [
    f"vllm_differential.py::test_tokens_equal_those_without_a_cache[{seed}]" for seed in (60, 76)
]
SGLANG = ["sglang.py", "sglang_engine.py", "sglang_guards.py", "sglang_pools.py"]


@pytest.mark.parametrize(
    ("names", "markers"),
    [
        pytest.param(SEEDS + VLLM, "not nightly", id="vllm"),
        pytest.param(SGLANG, "not nightly", id="sglang"),
        pytest.param(
            ["vllm.py", "vllm_recompute.py", "vllm_workers.py"],
            "not nightly",
            id="vllm transfers",
            marks=SLOW,
        ),
        pytest.param(["sglang_engine.py"], "nightly", id="sglang engines", marks=SLOW),
    ],
)
def test_adapters_pass_with_the_newest_release(names, markers):
    assert (NEWEST / "vllm").is_dir()
    assert (NEWEST / "sglang").is_dir()
    files = [f"tests/engines/test_{name}" for name in names]
    options = ["-q", "-W", "ignore", "-o", "timeout=1800", "-m", markers]
    subprocess.run(
        [sys.executable, "-m", "pytest", *options, *files],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(NEWEST), "VLLM_TARGET_DEVICE": "cpu"},
        check=True,
    )
