"""The adapters with the newest releases, which `tests/engines/run` unpacks into `build/newest`."""

import os
import subprocess
import sys

from tests.engines.helpers import ROOT, require_engine

pytestmark = require_engine("vllm")
NEWEST = ROOT / "build" / "newest"


def test_adapters_pass_with_newest_vllm_and_sglang():
    assert (NEWEST / "vllm").is_dir()
    assert (NEWEST / "sglang").is_dir()
    names = ("vllm_tier", "vllm_guards", "vllm_fences", "sglang", "sglang_engine")
    files = [f"tests/engines/test_{name}.py" for name in names]
    command = [sys.executable, "-m", "pytest", "-q", "-m", "not nightly", *files]
    subprocess.run(
        command,
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": str(NEWEST), "VLLM_TARGET_DEVICE": "cpu"},
        check=True,
    )
