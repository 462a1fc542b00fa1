"""The adapters with the newer releases that `tests/engines/run` unpacks into `build`."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.engines.helpers import ROOT, SLOW, require_engine

# Each of the inner tests has a timeout, and on a slow host their sum exceeds it.
pytestmark = [*require_engine("vllm"), pytest.mark.timeout(0)]
LATEST = os.environ.get("PINFOLD_LATEST_ENGINES")
NEWEST = Path(LATEST or ROOT / "build" / "newest")
MIDDLE = ROOT / "build" / "vllm-0.35.0"
MIDDLE_SGLANG = ROOT / "build" / "sglang-1.0.1"
PATHS = "test_vllm_guards.py::test_each_transfer_path_restores_a_prompt"
SEED = "test_vllm_differential.py::test_tokens_equal_those_without_a_cache[{}]"
ARGUMENT_SEED = "test_vllm_differential.py::test_request_arguments_change_no_token[{}]"
VLLM_SAMPLE = [
    SEED.format(60),  # reloads weights
    f"{PATHS}[Llama-secondary tier]",
    "test_vllm_fences.py",
    "test_vllm_internals.py",
    "test_vllm_lookups.py",
    "test_vllm_settings.py",
]
VLLM = [
    "test_request_logs.py",
    "test_vllm.py",
    "test_vllm_busy_device.py",
    "test_vllm_edits.py",
    "test_vllm_fences.py",
    "test_vllm_guards.py",
    "test_vllm_internals.py",
    "test_vllm_lora.py",
    "test_vllm_media.py",
    "test_vllm_partial_failures.py",
    "test_vllm_queue.py",
    "test_vllm_races.py",
    "test_vllm_recompute.py",
    "test_vllm_renewals.py",
    "test_vllm_reuse.py",
    "test_vllm_settings.py",
    "test_vllm_shards.py",
    "test_vllm_sources.py",
    "test_vllm_staging_pool.py",
    "test_vllm_streaming.py",
    "test_vllm_tier.py",
    "test_vllm_transfer_params.py",
    "test_vllm_transfer_process.py",
    "test_vllm_weights.py",
    "test_vllm_workers.py",
    "test_vllm_workloads.py",
]
VLLM_MODELS = [
    PATHS,
    SEED.format(57),  # recurrent layers
    SEED.format(76),  # images
    "keys/test_vllm_released_keys.py",
    ARGUMENT_SEED.format(1),  # streaming input with a sliding window
    ARGUMENT_SEED.format(2),  # streaming input through the staging pool
    ARGUMENT_SEED.format(4),  # requests that read no cache, and several samples
    ARGUMENT_SEED.format(6),  # KV hints, which only these releases read
    "test_vllm_nixl.py",
    "test_vllm_resolved.py",
    "test_vllm_serve.py::test_readiness_probes_cost_no_hit_and_no_checksum",
    "test_vllm_serve.py::test_two_servers_of_the_readme_share_a_prompt_and_agree",
    "test_vllm_staging_pool.py::test_batch_loads_every_hit_beside_its_own_stores",
    "test_vllm_transfer_params.py::test_limits_hold_with_the_partial_tail_of_a_recurrent_model",
    "test_vllm_weights.py::test_update_makes_the_identity_private_without_a_reset",
]
SGLANG = [
    "test_sglang.py",
    "test_sglang_engine.py",
    "test_sglang_guards.py",
    "test_sglang_hooks.py",
    "test_sglang_pools.py",
    "test_sglang_windows.py",
]
SGLANG_ENGINES = [
    "keys/test_sglang_released_keys.py",
    "test_sglang_engine.py::test_engines_share_unless_the_worker_differs",
    "test_sglang_settings.py",
    "test_sglang_engine.py::test_engines_share_cached_prompts_across_a_node_restart",
    "safety/test_all_adapters.py::test_only_equal_lora_adapters_share[sglang]",
    "safety/test_all_adapters.py::test_only_equal_salts_share[sglang]",
    "safety/test_all_adapters.py::test_only_equal_images_share[sglang]",
    "safety/test_sglang_updates.py",
]


def run_tests(site, names, markers, engine="vllm"):
    """Run engine tests with the packages in `site` in place of the installed ones."""
    assert (site / engine).is_dir()
    tests = [f"tests/engines/{name}" for name in names]
    options = ["-q", "-W", "ignore", "-o", "timeout=1800", "-m", markers]
    subprocess.run(
        [sys.executable, "-m", "pytest", *options, *tests],
        cwd=ROOT,
        env=os.environ | {"PYTHONPATH": f"{site}{os.pathsep}{ROOT}", "VLLM_TARGET_DEVICE": "cpu"},
        check=True,
    )


@pytest.mark.parametrize(
    ("names", "markers"),
    [
        pytest.param(VLLM_SAMPLE, "not nightly", id="vllm"),
        pytest.param(SGLANG, "not nightly", id="sglang"),
        pytest.param(VLLM, "not nightly", id="vllm transfers", marks=SLOW),
        pytest.param(VLLM_MODELS, "", id="vllm models", marks=SLOW),
        pytest.param(SGLANG_ENGINES, "", id="sglang engines", marks=SLOW),
    ],
)
def test_adapters_pass_with_the_newest_release(names, markers):
    assert (NEWEST / "sglang").is_dir()
    run_tests(NEWEST, names, markers)


@pytest.mark.skipif(bool(LATEST), reason="only the latest releases are tried")
@pytest.mark.parametrize(
    ("names", "markers"),
    [
        pytest.param([f"{PATHS}[Llama-workers]"], "", id="smoke", marks=SLOW),
        pytest.param(VLLM, "not nightly", id="transfers", marks=SLOW),
        pytest.param(VLLM_MODELS, "", id="models", marks=SLOW),
    ],
)
def test_connector_passes_with_vllm_0_35(names, markers):
    run_tests(MIDDLE, names, markers)


@SLOW
@pytest.mark.skipif(bool(LATEST), reason="only the latest releases are tried")
@pytest.mark.parametrize(
    ("names", "markers"), [(SGLANG, "not nightly"), (SGLANG_ENGINES, "")], ids=["quick", "engines"]
)
def test_backend_passes_with_sglang_1_0_1(names, markers):
    run_tests(MIDDLE_SGLANG, names, markers, "sglang")


@pytest.mark.skipif(not LATEST, reason="run tests/engines/run --latest")
def test_adapter_passes_with_the_latest_lmcache():
    assert (NEWEST / "lmcache").is_dir()
    names = sorted(file.name for file in Path(__file__).parent.glob("test_lmcache*.py"))
    run_tests(NEWEST, names, "not nightly")
