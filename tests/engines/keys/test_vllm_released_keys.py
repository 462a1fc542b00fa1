"""Whole vLLM engines store a prompt under the keys that the releases used."""

from collections.abc import Callable
from functools import partial
from importlib import metadata
from typing import NamedTuple

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    ALWAYS_LOAD,
    SLOW,
    make_llama_4,
    make_lora,
    make_model,
    make_tier_config,
    require_engine,
)
from tests.engines.keys.neutral import neutralize_engine
from tests.engines.keys.recorded import RecordedKeys, list_stored_keys
from tests.engines.test_vllm_identity import FP8
from tests.engines.variations import LAYOUTS, MULTIPROCESS

pytestmark = require_engine("vllm")
TIER = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm"}
LLAMA_4 = {"kv_cache_memory_bytes": 200 << 20} | MULTIPROCESS
RELEASED_FORMAT = {"chunk_format": 2}
"""With vLLM 0.32, releases up to 0.11 could misplace chunks, so the adapter left this format."""


class Case(NamedTuple):
    make_model: Callable = make_model
    flags: dict | None = None
    revision: str = ""
    is_secondary_tier: bool = False
    has_lora: bool = False
    cold: tuple[str, ...] = ()
    """The releases whose chunks may be wrong, and must miss."""
    redundant: tuple[str, ...] = ()
    """The releases that stored the equal KV of several ranks once for each."""
    depends_on_host: bool = False
    """The CPU decides the size or the format of the chunks."""
    marks: tuple = (SLOW,)


CASES = {
    "plain": Case(marks=()),
    "LoRA adapter": Case(flags={"enable_lora": True}, has_lora=True),
    "revision": Case(revision="v1"),
    "secondary tier with a revision": Case(revision="v1", is_secondary_tier=True),
    "sliding window": Case(partial(make_model, family="Gemma2")),
    "two ranks": Case(flags=LAYOUTS["tensor parallel"]),
    "one head": Case(
        partial(make_model, num_key_value_heads=1), LAYOUTS["tensor parallel"], redundant=("0.6",)
    ),
    "derived fields": Case(partial(make_model, family="Qwen2"), MULTIPROCESS),
    "Llama 4": Case(make_llama_4, LLAMA_4 | {"max_model_len": 32_000}, cold=("0.7",)),
    "long Llama 4": Case(make_llama_4, LLAMA_4 | {"max_model_len": 65_536}, cold=("0.7",)),
    "recurrent": Case(
        partial(make_model, family="Qwen3Next"),
        {"dtype": "bfloat16"},
        cold=("0.6",),
        depends_on_host=True,
    ),
    "quantized KV": Case(
        flags={"dtype": "bfloat16", "kv_cache_dtype": "fp8"},
        cold=("0.7",),
        depends_on_host=True,
        marks=(SLOW, FP8),
    ),
}


def is_vllm_0_32():
    return metadata.version("vllm").startswith("0.32.")


def store_prompt(case, endpoint, folder, replaced_parts):
    """Return the keys under which a new engine stores a prompt."""
    case.make_model(folder / "model")
    make_lora(folder / "lora", 1)
    options = {"revision": case.revision} if case.revision else {}
    flags = dict(case.flags or {})
    if case.is_secondary_tier:
        flags["kv_transfer_config"] = make_tier_config(**TIER, **options, endpoint=endpoint)
    patches = [partial(neutralize_engine, folder, replaced_parts)]
    with start_engine("model", endpoint, ALWAYS_LOAD | options, patches=patches, **flags) as llm:
        llm.ask(make_prompt(5), lora="lora" if case.has_lora else None, tokens=1)
    return list_stored_keys(endpoint)


def open_recorded_keys(record):
    return RecordedKeys("vllm", metadata.version("vllm"), record=record)


@pytest.mark.parametrize("name", [pytest.param(name, marks=CASES[name].marks) for name in CASES])
def test_keys_equal_the_released_ones_unless_those_may_be_wrong(record, cluster, tmp_path, name):
    case = CASES[name]
    # With vLLM 0.32, these are not the keys that this release stores.
    recorded = open_recorded_keys(record and not is_vllm_0_32())
    keys = store_prompt(case, cluster.endpoint, tmp_path, RELEASED_FORMAT if is_vllm_0_32() else {})
    recorded.check(
        name, keys, cold=case.cold, redundant=case.redundant, depends_on_host=case.depends_on_host
    )


@pytest.mark.parametrize(
    "name", ["plain", pytest.param("secondary tier with a revision", marks=SLOW)]
)
def test_vllm_0_32_misses_chunks_of_the_released_format(record, cluster, tmp_path, name):
    if not is_vllm_0_32():
        pytest.skip("later versions have kept the format")
    recorded = open_recorded_keys(record)
    keys = store_prompt(CASES[name], cluster.endpoint, tmp_path, {})
    released_keys = recorded.read()[name]["0.11"]
    assert len(keys) == len(released_keys)
    assert not set(keys) & set(released_keys)
    recorded.check(f"{name}, in format 3", keys)
