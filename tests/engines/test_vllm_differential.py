"""vLLM with pinfold against vLLM without a cache, on random models, layouts and faults."""

import subprocess
from contextlib import ExitStack
from functools import cache

import pytest

from tests.engines.differential import (
    ENGINE_OPTIONS,
    MODELS,
    Scenario,
    WrongAnswer,
    pick_model_family_and_layout,
)
from tests.engines.forked import start_engine
from tests.engines.helpers import ROOT, SLOW, make_model, require_engine

pytestmark = require_engine("vllm")
CI_SEEDS = (1, 8, 12)


@pytest.fixture(scope="module")
def make_scenario(tmp_path_factory):
    @cache
    def start_reference_engine(family):
        model = make_model(tmp_path_factory.mktemp(family) / "model", **MODELS[family])
        options = ENGINE_OPTIONS.get(family, {}) | {"kv_transfer_config": None}
        return model, engines.enter_context(start_engine(model, "", **options))

    with ExitStack() as engines:
        yield lambda seed, *rest: Scenario(
            seed, *start_reference_engine(pick_model_family_and_layout(seed)[0]), *rest
        )


@pytest.mark.parametrize(
    "seed", [pytest.param(seed, marks=() if seed in CI_SEEDS else SLOW) for seed in range(50)]
)
def test_tokens_equal_those_without_a_cache(make_scenario, seed, tmp_path):
    scenario = make_scenario(seed)
    scenario.run(tmp_path / "cluster")
    print(f"seed {seed}: {scenario.counts}")


@SLOW
@pytest.mark.parametrize(
    "seed", [8, 12, 45], ids=["two hosts", "unequal stages", "partly filled chunk"]
)
def test_scenarios_detect_the_wrong_tokens_of_release_0_3(
    make_scenario, seed, tmp_path, monkeypatch
):
    archive = subprocess.run(
        ["git", "archive", "5e679a6"], cwd=ROOT, capture_output=True, check=False
    )
    if archive.returncode:
        pytest.skip("release 0.3 is not in this checkout's git history")
    subprocess.run(["tar", "-xC", tmp_path], input=archive.stdout, check=True)
    (tmp_path / "modules").mkdir()
    (tmp_path / "modules" / "pinfold_0_3").symlink_to(tmp_path / "pinfold")
    monkeypatch.syspath_prepend(tmp_path / "modules")  # the engine's process inherits the path
    with pytest.raises(WrongAnswer):
        make_scenario(seed, "pinfold_0_3.engines.vllm").run(tmp_path / "cluster")
