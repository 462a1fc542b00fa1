"""vLLM's workers store runs: large chunks, a small window, a hand-off and an interrupted store."""

import pytest

from pinfold import connect
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, list_run_lengths, make_model, require_engine
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
PROMPT = make_prompt(1, 3 * 256 + 5)


@SLOW
@pytest.mark.parametrize(
    ("mib", "window", "expected"), [(32, 4, [3]), (80, 4, [3]), (80, 2, [1] * 3)]
)
def test_large_chunks_are_handed_off_and_hit_in_part(tmp_path, mib, window, expected):
    """A run of these chunks is larger than a batch. Half of a window of two is for loads."""
    heads = {"num_attention_heads": 16, "num_key_value_heads": 16, "head_dim": 128}
    model = make_model(tmp_path / "model", num_hidden_layers=mib // 4, hidden_size=64, **heads)
    extra = {"cpu_bytes_to_use": window * mib << 20}
    options = {"max_model_len": 1_024, "kv_cache_memory_bytes": 6 * mib << 20}
    values = {"node.dram": "4GiB", "node.ssd": "0"}
    with (
        LocalCluster(ClusterOptions(("n1",), values=values)) as cluster,
        connect(cluster.endpoint) as cache,
        start_engine(model, cluster.endpoint, extra, **options) as first,
        start_engine(model, cluster.endpoint, extra, **options) as second,
    ):
        ticket = first.ask(PROMPT, params={"do_remote_decode": True}, tokens=1)["params"]
        assert list_run_lengths(cache) == expected
        assert sum(line.size_bytes for line in cache.list_groups().groups) == 3 * mib << 20
        branch = PROMPT[:512] + make_prompt(2, 5)
        for prompt, params, cached in (branch, None, 512), (PROMPT, ticket, 768):
            answer = second.ask(prompt, params=params)
            assert (answer["cached"], answer) == (cached, first.ask(prompt))


def test_interrupted_store_keeps_the_copied_chunks(cluster, model):
    from tests.engines.faults import call_workers

    faults = {"worker_extension_cls": "tests.engines.faults.WorkerFaults"}
    with start_engine(model, cluster.endpoint, **faults) as llm, connect(cluster.endpoint) as cache:
        llm.run(call_workers, "drop_stores_after", 2)
        llm.ask(PROMPT, tokens=1)
        wait_until(lambda: list_run_lengths(cache) == [2], "two chunks are stored")
    with start_engine(model, cluster.endpoint) as llm:
        assert llm.check(PROMPT) == 512
