"""A prefill and a decode engine with NIXL beside pinfold, as the guide configures them."""

import json
import re
from functools import partial

import pytest

from pinfold import connect
from pinfold.processes.probe import find_free_port
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    ALWAYS_LOAD,
    ROOT,
    SLOW,
    list_run_lengths,
    make_model,
    require_engine,
)
from tests.engines.patches import import_from
from tests.engines.variations import ENGINE_OPTIONS, MODELS

pytestmark = [*require_engine("vllm"), SLOW]
OVER_LOOPBACK = {
    "UCX_TLS": "tcp",
    "UCX_NET_DEVICES": "lo",
    "VLLM_NIXL_SIDE_CHANNEL_HOST": "127.0.0.1",
    "VLLM_SSM_CONV_STATE_LAYOUT": "DS",
}
PROMPT = make_prompt(1, 650)
"""The recurrent model has chunks of 96 or 160 tokens, depending on the CPU."""


def read_transfer_config_from_guide(role, endpoint):
    guide = (ROOT / "docs" / "engines" / "vllm.md").read_text(encoding="utf-8")
    section = guide.partition("### With NIXL")[2].partition("###")[0]
    producer, consumer = map(json.loads, re.findall(r"'(\{.*?)'", section, re.DOTALL))
    if role == "decode":
        return consumer | {"kv_buffer_device": "cpu"}
    nixl, ours = producer["kv_connector_extra_config"]["connectors"]
    nixl["kv_buffer_device"] = "cpu"
    ours["kv_connector_extra_config"] = {"endpoint": endpoint, "handoff_wait": "1h"} | ALWAYS_LOAD
    if role == "decode with pinfold":
        for config in (producer, nixl, ours):
            config["kv_role"] = "kv_consumer"
    return producer


def start_role(role, model, endpoint, **options):
    return start_engine(
        model,
        "",
        environment=OVER_LOOPBACK | {"VLLM_NIXL_SIDE_CHANNEL_PORT": str(find_free_port())},
        patches=[partial(import_from, ROOT / "build" / "nixl")],
        kv_transfer_config=read_transfer_config_from_guide(role, endpoint),
        **options,
    )


def prefill(engine, prompt, **limits):
    """The engine keeps the request's blocks until the decode engine has read them."""
    params = {"do_remote_decode": True, "do_remote_prefill": False} | limits
    return engine.ask(prompt, params=params, tokens=1, settle=False)


def decode(engine, prompt, params):
    [request] = engine.add_requests([prompt], 8, params)
    engine.run_steps(1)
    assert engine.list_request_states() == ["WAITING_FOR_REMOTE_KVS"], "NIXL starts in one step"
    return engine.run_steps(None)[request]


@pytest.mark.parametrize("role", ["decode", "decode with pinfold"])
@pytest.mark.parametrize("family", ["full", "recurrent"])
def test_nixl_transfers_without_delay_and_prefill_reuses_the_cache(cluster, tmp_path, family, role):
    model = make_model(tmp_path / "model", **MODELS[family])
    options = ENGINE_OPTIONS.get(family, {})
    with start_engine(model, "", None, OVER_LOOPBACK, kv_transfer_config=None, **options) as llm:
        expected = llm.ask(PROMPT)["tokens"]
    with (
        start_role("prefill", model, cluster.endpoint, **options) as producer,
        start_role(role, model, cluster.endpoint, **options) as consumer,
        connect(cluster.endpoint) as cache,
    ):
        # The producer stores nothing, so the chunks of its hand-off never arrive.
        first = prefill(producer, PROMPT, max_offload_tokens=0)
        assert "pinfold_handoff" in first["params"]
        assert decode(consumer, PROMPT, first["params"])["tokens"] == expected
        consumer.settle()
        producer.settle()
        assert list_run_lengths(cache) == []

        assert producer.reset("plain")
        assert producer.ask(PROMPT)["cached"] == 0
        assert producer.reset("plain")
        second = prefill(producer, PROMPT)
        assert second["cached"] >= 512
        assert consumer.reset("plain")
        assert decode(consumer, PROMPT, second["params"])["tokens"] == expected
        producer.settle()

        assert consumer.reset("plain")
        direct = consumer.ask(PROMPT)
        cached = 0 if role == "decode" else second["cached"]
        assert (direct["cached"], direct["tokens"]) == (cached, expected)
