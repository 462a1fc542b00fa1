"""vLLM recomputes hits whose load is slow. Loads run on a fake clock, so no speed matters."""

from contextlib import contextmanager

import pytest

from pinfold import Tier, connect
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    SLOW,
    make_engine_config,
    make_kv_transfer_config,
    make_model,
    require_engine,
)
from tests.engines.patches import ignore_probes, probe_every_declined_load
from tests.engines.probes import set_fetch_time
from tests.engines.variations import LAYOUTS
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
PROMPT = make_prompt(1)
HOUR_S = 3_600
OPTIONS = {"disable_log_stats": False, "worker_extension_cls": "tests.engines.faults.WorkerFaults"}


def count_loaded_tokens(llm, prompt=PROMPT, **options):
    assert llm.reset("plain")
    return llm.check(prompt, **options)


@contextmanager
def start_engine_with_slow_loads(
    model, cluster, extra=None, patch=probe_every_declined_load, **options
):
    options |= OPTIONS | {
        "kv_transfer_config": make_kv_transfer_config(cluster.endpoint, **extra or {})
    }
    with start_engine(model, cluster.endpoint, patches=[patch], **options) as llm:
        llm.run(set_fetch_time, HOUR_S)
        yield llm


@pytest.mark.parametrize(
    ("family", "options"),
    [
        pytest.param("Llama", {}, id="one rank"),
        pytest.param("Llama", LAYOUTS["tensor parallel"], id="one slow rank of two", marks=SLOW),
        pytest.param(
            "Llama",
            {"async_scheduling": True, "max_num_batched_tokens": 128},
            id="async",
            marks=SLOW,
        ),
        pytest.param("Gemma2", {}, id="sliding window", marks=SLOW),
    ],
)
def test_idle_engine_recomputes_slow_hits_until_they_recover(cluster, tmp_path, family, options):
    model = make_model(tmp_path / "model", family=family)
    with start_engine_with_slow_loads(model, cluster, **options) as llm:
        ticket = llm.ask(PROMPT, params={"do_remote_decode": True})["params"]
        assert [count_loaded_tokens(llm) for _ in range(5)] == [512, 512, 512, 0, 0]
        metrics = llm.read_metrics()
        assert (metrics["tokens", "used"], metrics["tokens", "declined"]) == (3 * 512, 2 * 512)
        assert count_loaded_tokens(llm, params=ticket) == 512, "a hand-off is never declined"

        assert llm.reset("plain")
        others = llm.add_requests([[5]], 900)
        [name] = llm.add_requests([PROMPT], 1)
        answers = {}
        while name not in answers:
            answers |= llm.run_steps(1)
        assert answers[name]["cached"] == 0, "a busy engine recomputes too"
        for other in others:
            llm.abort(other)
        llm.settle()

        assert count_loaded_tokens(llm) == 0
        llm.run(set_fetch_time, 0)
        wait_until(lambda: count_loaded_tokens(llm) == 512, "a probe is fast", wait_s=60)


def test_declined_chain_is_prefetched_and_then_loads_from_memory(cluster, model):
    """Without probes, only the lookup that marks the chain as used can promote it."""
    with (
        start_engine_with_slow_loads(model, cluster, {"tier": "ssd"}, ignore_probes) as llm,
        connect(cluster.endpoint) as cache,
    ):

        def list_groups():
            return {line.group for line in cache.list_groups().groups}

        for seed in range(40):
            older = list_groups()
            llm.ask(prompt := make_prompt(seed))
            [group] = list_groups() - older
            assert cache.locate([group], touch=False).routes[0].tier is Tier.SSD
            if not count_loaded_tokens(llm, prompt):
                break
        assert llm.read_metrics()["tokens", "declined"] == 512
        wait_until(
            lambda: cache.locate([group], touch=False).routes[0].tier is Tier.DRAM,
            "the chain is promoted",
        )
        assert count_loaded_tokens(llm, prompt) == 512
        wait_until(lambda: not cache.status().holds, "all pins are released")


@SLOW
def test_option_makes_the_engine_load_every_hit(cluster, model):
    with start_engine_with_slow_loads(model, cluster, {"recompute_slow_loads": False}) as llm:
        assert [count_loaded_tokens(llm) for _ in range(6)] == [0] + 5 * [512]


def test_option_must_be_a_boolean(model):
    from pinfold.engines.vllm.config import make_config_with_offloading_spec

    with pytest.raises(TypeError, match="must be true or false, not 'false'"):
        make_config_with_offloading_spec(
            make_engine_config(model, {"recompute_slow_loads": "false"})
        )
