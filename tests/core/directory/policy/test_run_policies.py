"""Eviction, quotas, spilling and balancing with runs, on the real state machines."""

from collections import Counter

import pytest

from benchmarks.engine_cluster import ENGINE, EngineCluster, make_cache_keys
from pinfold.core.client.calls import Ask, Done, GetGroup
from pinfold.core.commands import Locate
from pinfold.core.directory.state import StoreSpec
from pinfold.core.ids import group_id


def make_prompt(name, length=16):
    return [(name, at) for at in range(length)]


def read(cluster, chain, tenant="tenant"):
    """Return the node that served each chunk, or None for a miss."""
    gets = [GetGroup(group_id(key), request="r") for key in make_cache_keys(chain, tenant)]
    results = cluster.call_all(ENGINE, gets)
    return [each.value.route.node if isinstance(each, Done) else None for each in results]


@pytest.mark.parametrize("eviction", ["adaptive", "lru"])
@pytest.mark.parametrize("branches", [True, False])
@pytest.mark.parametrize("shared", [1, 8, 15])
def test_partial_hits_keep_only_the_head(eviction, branches, shared):
    cluster = EngineCluster({"n1": 320}, eviction=eviction)
    first = make_prompt("first")
    cluster.serve_request(first, run=16)
    for number in range(50):
        prompt = first[:shared] + make_prompt(number, 2 * branches)
        assert cluster.serve_request(prompt, run=16) == shared
        cluster.serve_request(make_prompt(("other", number)), run=16)
    assert read(cluster, first) == ["n1"] * shared + [None] * (16 - shared)
    cluster.check()


def test_prefix_that_was_requested_before_outlives_the_new_chunks_behind_it():
    cluster = EngineCluster({"n1": 320})
    document = make_prompt("document", 5)
    ids = tuple(map(group_id, make_cache_keys(document)))
    cluster.call(ENGINE, Ask(Locate("", "", ids, chain=True)))
    cluster.state.usage.reuse.bonus = {(False, 1, 1): 10_000}  # as learned for chunks that return
    cluster.serve_request(prompt := document + make_prompt("question", 3), run=16)
    for number in range(30):
        cluster.serve_request(make_prompt(number), run=16)
    assert read(cluster, prompt) == ["n1"] * 5 + [None] * 3


def test_chain_of_runs_is_evicted_from_its_end():
    cluster = EngineCluster({"n1": 320})
    long = make_prompt("long", 160)
    cluster.serve_request(long, run=16)
    for number in range(13):
        cluster.serve_request(make_prompt(number), run=16)
    found = list(map(bool, read(cluster, long)))
    assert found == sorted(found, reverse=True)
    assert 0 < sum(found) == cluster.usable_prefix_length(long) < 160


def test_tenant_evicts_only_its_own_runs_to_stay_within_its_quota():
    cluster = EngineCluster({"n1": 1_000}, quotas=(("small", 40),))
    cluster.serve_request(kept := make_prompt("kept"), run=16)
    prompts = [make_prompt(number) for number in range(10)]
    for prompt in prompts:
        cluster.serve_request(prompt, tenant="small", run=16)
    assert all(read(cluster, kept) + read(cluster, prompts[-1], "small"))
    assert sum(read(cluster, prompt, "small").count("n1") for prompt in prompts) <= 40
    assert cluster.failed_stores == 0


def test_spilled_runs_are_loaded_again():
    stores = (StoreSpec("shared", 10_000),)
    cluster = EngineCluster({"n1": 320}, stores=stores, spill=True)
    prompts = [make_prompt(number, 20) for number in range(30)]
    for prompt in prompts:
        cluster.serve_request(prompt, run=8)
        cluster.advance(200)
    for prompt in prompts:
        assert all(read(cluster, prompt[:11]))
        cluster.advance(3_000)
    cluster.check()


def test_reads_of_a_hot_run_are_spread_over_nodes():
    cluster = EngineCluster(dict.fromkeys(["n1", "n2", "n3"], 320), balance_mib_per_s=1)
    cluster.serve_request(hot := make_prompt("hot", 8), run=8, node="n1")
    served = Counter()
    for _ in range(150):
        served.update(read(cluster, hot))
        cluster.advance(100)
    assert None not in served
    assert served["n1"] < 0.7 * served.total()
