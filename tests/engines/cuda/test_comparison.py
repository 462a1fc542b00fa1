"""The verdicts of `make gpu`, without an engine."""

import os
import subprocess
from runpy import run_path
from types import SimpleNamespace

import pytest

from tests.engines.helpers import ROOT

EXAMPLE = SimpleNamespace(**run_path(str(ROOT / "examples/vllm_shared_cache/__main__.py")))


def make_samples(stored=(1, 2), loaded=(1, 3), cached=512, own_cached=512):
    """Rounding gives the engine without pinfold other tokens from its own cache."""
    return {
        "computed": [EXAMPLE.Completion(1.0, 0, [1, 2])],
        "its own cache": [EXAMPLE.Completion(0.1, own_cached, [1, 3])],
        "computed and stored": [EXAMPLE.Completion(1.0, 0, list(stored))],
        "pinfold": [EXAMPLE.Completion(0.2, cached, list(loaded))],
    }


@pytest.mark.parametrize(
    ("changes", "wrong", "missing"),
    [
        ({}, 0, 0),
        ({"stored": (1, 3)}, 1, 0),
        ({"loaded": (1, 2)}, 1, 0),
        ({"cached": 256}, 0, 1),
        ({"cached": 0, "own_cached": 0}, 0, 1),
    ],
)
def test_comparison_finds_wrong_tokens_and_missing_hits(changes, wrong, missing):
    samples = make_samples(**changes)
    assert len(EXAMPLE.list_wrong_outputs(samples)) == wrong
    assert len(EXAMPLE.list_missing_hits(samples)) == missing


def test_report_hides_values_of_unknown_flags():
    flags = ["--dtype=half", "--api-key", "a", "b", "--block-size", "32", "--hf-token=c"]
    assert EXAMPLE.hide_private_flag_values(flags) == (
        "--dtype half --api-key (hidden) (hidden) --block-size 32 --hf-token (hidden)"
    )


def test_make_gpu_stops_before_using_python_if_there_is_no_gpu(tmp_path):
    (tmp_path / "nvidia-smi").write_text("#!/bin/sh\necho No devices were found; exit 6\n")
    (tmp_path / "nvidia-smi").chmod(0o755)
    environment = os.environ | {"PATH": f"{tmp_path}:{os.environ['PATH']}", "PYTHON": "false"}
    script = ROOT / "tests/engines/cuda/run_on_gpu"
    result = subprocess.run([script], env=environment, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "finds no GPU" in result.stderr
