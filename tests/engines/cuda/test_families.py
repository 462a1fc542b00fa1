"""Current model families in vLLM's CUDA build, on a simulated device: hits, but no tokens."""

import re

import pytest

from pinfold import connect
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.workloads.plan.model_size import count_prompt_bytes
from tests.engines.cuda.families import FAMILIES, TWO_RANKS
from tests.engines.cuda.forked import NEEDS_STAND_IN, run_scenario
from tests.engines.helpers import ALWAYS_LOAD, ROOT, make_kv_transfer_config

pytestmark = NEEDS_STAND_IN
PROMPT_TOKENS = 5_000
STEP_S = 3.0
COPY_S = 0.02


@pytest.fixture
def large_cluster():
    with LocalCluster(ClusterOptions(("n1",), values={"node.dram": "2GiB"})) as cluster:
        yield cluster


def read_cached_tokens_from_guide(name):
    guide = (ROOT / "docs" / "engines" / "vllm.md").read_text(encoding="utf-8")
    row = re.search(
        rf"^\| {re.escape(name)}( \(.*\))? \|.*\| ([\d,]+) \| ([\d,]+) \|$", guide, re.MULTILINE
    )
    return row and tuple(int(cell.replace(",", "")) for cell in row.groups()[1:])


@pytest.mark.parametrize("name", FAMILIES)
def test_family_hits_as_the_guide_says(large_cluster, tmp_path, name):
    family = FAMILIES[name]
    transfer = make_kv_transfer_config(large_cluster.endpoint, **ALWAYS_LOAD)
    model = family.save_config(tmp_path)
    cached, log = run_scenario(
        "repeat_long_prompt", model, PROMPT_TOKENS, kv_transfer_config=transfer, **family.flags
    )
    with connect(large_cluster.endpoint) as cache:
        groups = cache.list_groups(limit=1_000).groups
    stored_bytes = sum(line.size_bytes for line in groups)
    dtype = family.flags.get("kv_cache_dtype", "auto")
    has_mtp = "speculative_config" in family.flags
    planned_bytes = count_prompt_bytes(model, PROMPT_TOKENS, dtype, mtp=has_mtp)
    assert planned_bytes == pytest.approx(stored_bytes, rel=0.01), "`pinfold plan` is wrong"
    assert not re.search(r"pinfold: .* at 0x", log), "an address would split the cache"
    assert re.search(r"pinfold: checksum of the weights: \w+ \(complete\)", log)
    assert cached == read_cached_tokens_from_guide(name)


@pytest.mark.parametrize("name", ["Gemma 4", "gpt-oss"])
def test_sliding_window_prompts_keep_their_stores_under_load(large_cluster, tmp_path, name):
    """A step reuses window blocks of the step before, which the device is still computing."""
    model = FAMILIES[name].save_config(tmp_path)
    transfer = make_kv_transfer_config(large_cluster.endpoint, **ALWAYS_LOAD)
    result, _ = run_scenario(
        "queue_eight_prompts", model, STEP_S, COPY_S, kv_transfer_config=transfer
    )
    assert result["idle_waits_s"], "no step reused a block that was being stored"
    assert all(result["cached"])


def test_interleave_of_context_parallelism_splits_the_cache(unreachable_endpoint, tmp_path):
    model = FAMILIES["DeepSeek V3"].save_config(tmp_path)
    options = TWO_RANKS | {"kv_transfer_config": make_kv_transfer_config(unreachable_endpoint)}

    def read_digest(tokens):
        parallel = {"decode_context_parallel_size": 2, "cp_kv_cache_interleave_size": tokens}
        _, log = run_scenario("start_simulated_engine", model, **options | parallel)
        return re.search(r"pinfold: identity: .*#(\w+)", log)[1]

    assert read_digest(1) != read_digest(16)
