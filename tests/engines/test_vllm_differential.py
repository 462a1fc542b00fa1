"""vLLM with pinfold against vLLM without a cache, on random models, engines, inputs and faults.

`test_newest.py` repeats some seeds on newer releases of vLLM. To run others on the newest:

    PINFOLD_SEEDS="100 101" tests/engines/run --quick --newest -k test_tokens_equal

A differential test compares vLLM's answers with those of an engine without a cache. Each of its 80
seeds draws a model family, a parallel layout, prompt lengths around chunk boundaries, and aborts,
preemptions, evictions and restarts. Seeds from 50 also draw images, pooling, LoRA or speculation,
resets and reloads, and for each engine its flags, its layout, TCP and the SSD tier. Tokens must be
equal up to a numerical tie, and log probabilities and embeddings within 0.002 (0.25 for the
recurrent model, which runs in bfloat16). CI runs three seeds, and one of them on vLLM 0.36 too. The
test must fail with two swapped shards.

Twenty more seeds draw two engines that differ in one flag or variable, some with EAGLE or MTP. The
second must give the tokens of a reference with its own setting, and must hit if that is neutral.
This must fail if the identity omits the settings.

Of these 100 seeds, a run has the quarter that the version selects (`seed_share.py`), and CI's.

Four seeds run MLA with MTP on one and two ranks, which share through the option `shards`. They must
fail if loads lose a layer.

Seven seeds send the arguments of a request that change its scheduling or its blocks: streaming
input, priorities, several samples, prompt log probabilities, immediate aborts and KV hints.

It leaves out two cases that vLLM's CPU build gets wrong without any cache: batches in which only
some requests have a LoRA adapter, and reloads of the recurrent model.
"""

from contextlib import ExitStack
from functools import partial

import pytest

from tests.engines.differential import References, Scenario, WrongAnswer
from tests.engines.drafts import skip_without_speculation
from tests.engines.helpers import SLOW, list_seeds, require_engine
from tests.engines.patches import (
    omit_settings_from_identity,
    renew_in_every_step,
    skip_layer_in_loads,
    skip_self_test_of_shards,
    swap_two_shards,
)
from tests.engines.variations import (
    ARGUMENT_CASES,
    draw_differing_engines,
    draw_equal_engines,
    draw_request_arguments,
    draw_sharded_mtp,
    draw_variation,
)

pytestmark = require_engine("vllm")
CI_SEEDS = (8, 12, 60)
FIRST_VARIED_SEED = 50


@pytest.fixture(scope="module")
def references(tmp_path_factory):
    with ExitStack() as engines:
        yield References(tmp_path_factory.mktemp("models"), engines)


def draw(seed):
    from tests.engines.newest_on_cpu import IS_NEWEST

    if seed < FIRST_VARIED_SEED:
        return draw_equal_engines(seed)
    return draw_variation(seed, can_speculate=not IS_NEWEST)


@pytest.mark.parametrize("seed", list_seeds(80, CI_SEEDS))
@pytest.mark.seed_share
def test_tokens_equal_those_without_a_cache(references, seed, tmp_path):
    patches = () if seed % 3 else (renew_in_every_step,)
    scenario = Scenario(seed, draw(seed), references, patches=patches)
    scenario.run(tmp_path / "cluster")
    print(f"seed {seed}: {scenario.counts}")


@pytest.mark.parametrize("seed", list_seeds(20, in_ci=()))
@pytest.mark.seed_share
def test_engine_with_another_setting_misses_or_gives_its_own_tokens(references, seed, tmp_path):
    from tests.engines.newest_on_cpu import IS_NEWEST

    scenario = Scenario(seed, draw_differing_engines(seed, not IS_NEWEST), references)
    scenario.run(tmp_path / "cluster")
    print(f"seed {seed}: {scenario.counts}")


@pytest.mark.parametrize("seed", list_seeds(4, in_ci=()))
def test_mla_with_mtp_shares_across_parallel_sizes(references, seed, tmp_path):
    skip_without_speculation()
    scenario = Scenario(seed, draw_sharded_mtp(seed), references)
    scenario.run(tmp_path / "cluster")
    print(f"seed {seed}: {scenario.counts}")


@pytest.mark.parametrize("seed", list_seeds(len(ARGUMENT_CASES), in_ci=(0,)))
def test_request_arguments_change_no_token(references, seed, tmp_path):
    scenario = Scenario(seed, draw_request_arguments(seed), references)
    scenario.run(tmp_path / "cluster")
    print(f"seed {seed}: {scenario.counts}")


@SLOW
def test_mtp_scenario_detects_a_lost_layer(references, tmp_path):
    skip_without_speculation()
    patches = (partial(skip_layer_in_loads, 0),)
    with pytest.raises(WrongAnswer, match=r"after [1-9]\d* cached"):
        Scenario(0, draw_sharded_mtp(0), references, patches=patches).run(tmp_path / "cluster")


@SLOW
def test_scenarios_detect_a_setting_that_the_identity_omits(references, tmp_path):
    patches = (omit_settings_from_identity,)
    scenario = Scenario(1, draw_differing_engines(1), references, patches=patches)
    with pytest.raises(WrongAnswer, match=r"after [1-9]\d* cached"):
        scenario.run(tmp_path / "cluster")


@SLOW
def test_scenarios_detect_two_swapped_shards(references, tmp_path):
    scenario = Scenario(
        79, draw(79), references, patches=(swap_two_shards, skip_self_test_of_shards)
    )
    with pytest.raises(WrongAnswer, match=r"after [1-9]\d* cached"):
        scenario.run(tmp_path / "cluster")
