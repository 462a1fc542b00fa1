"""A LoRA adapter's KV is named by what the workers have read, in whole engines.

They hold one adapter at a time, as by default. Each adapter is written after their start.
"""

import shutil
from contextlib import ExitStack
from itertools import count

import pytest

from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import SLOW, make_lora, make_tier_config, require_engine
from tests.engines.lora_probes import (
    HubCache,
    add_lora,
    ask_with_load_inplace,
    call_with_load_inplace,
    pretend_hub_is_online,
    remove_lora,
)
from tests.engines.variations import LAYOUTS

pytestmark = require_engine("vllm")
ALL = 512
PROMPTS = map(make_prompt, count())
IDS = count(1)
CONFIGURATIONS = [
    "default",
    pytest.param("tensor parallel", marks=SLOW),
    pytest.param("staging pool", marks=SLOW),
    pytest.param("secondary tier", marks=SLOW),
]


@pytest.fixture(scope="module")
def hub(tmp_path_factory):
    return tmp_path_factory.mktemp("hub")


@pytest.fixture(scope="module", params=CONFIGURATIONS)
def engines(request, module_cluster, model, hub):
    extra = {"tenant": request.param.replace(" ", "-")}
    options = LAYOUTS.get(request.param, {}) | {"enable_lora": True}
    if request.param == "staging pool":
        extra["eviction_policy"] = "lru"
    elif request.param == "secondary tier":
        tier = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm", "revision": "1"}
        config = make_tier_config(**tier | extra, endpoint=module_cluster.endpoint)
        config["kv_connector_extra_config"]["blocks_per_chunk"] = 8
        options["kv_transfer_config"] = config
    options["patches"] = [HubCache(hub)]
    with ExitStack() as stack:
        yield [
            stack.enter_context(start_engine(model, module_cluster.endpoint, extra, **options))
            for _ in range(2)
        ]


def overwrite_in_place(folder, seed):
    """Keep the inode, so that a mapping of the file changes too."""
    other = make_lora(folder.with_name("other"), seed)
    with (folder / "adapter_model.safetensors").open("r+b") as file:
        file.write((other / "adapter_model.safetensors").read_bytes())


def make_prompts(lora, number):
    return [{"tokens": next(PROMPTS), "lora": lora} for _ in range(number)]


@pytest.fixture
def lora(tmp_path):
    return next(IDS), make_lora(tmp_path / "adapter", 1)


@pytest.mark.parametrize("is_added", [True, False], ids=["add_lora", "first request"])
def test_adapter_that_is_written_after_the_start_is_shared(engines, lora, is_added):
    one, other = engines
    for llm in engines * is_added:
        llm.run(add_lora, lora)
    [prompt] = make_prompts(lora, 1)
    assert (one.check(prompt), other.check(prompt)) == (0, ALL)


def test_loaded_adapter_keeps_its_name_when_its_files_change(engines, lora):
    one, other = engines
    (before, after, deleted) = make_prompts(lora, 3)
    _, folder = lora
    one.run(add_lora, lora)
    expected = one.ask(before)
    overwrite_in_place(folder, 2)
    one.ask(after)
    assert (other.check(before), other.check(after)) == (0, 0)
    shutil.rmtree(folder)
    one.ask(deleted)
    assert one.reset("connector")
    assert one.check(deleted) == ALL
    assert one.ask(before)["tokens"] == expected["tokens"]


def test_inactive_adapter_does_not_follow_its_overwritten_file(cluster, model, lora, tmp_path):
    """A worker keeps such an adapter in host memory, and copies it again when it is next used."""
    [prompt] = make_prompts(lora, 1)
    [other] = make_prompts((next(IDS), make_lora(tmp_path / "second", 3)), 1)
    with start_engine(model, cluster.endpoint, enable_lora=True, max_cpu_loras=2) as llm:
        expected = llm.ask(prompt, salt="a")
        llm.ask(other)
        overwrite_in_place(lora[1], 2)
        assert llm.ask(prompt, salt="b")["tokens"] == expected["tokens"]
        assert llm.reset("plain")
        assert llm.check(other) == ALL, "a return to the slot must not look like a write"
        assert "has written" not in llm.read_log()


def test_queued_requests_store_nothing_under_a_replaced_adapter(engines, lora, tmp_path):
    one, other = engines
    number, _ = lora
    replacement = number, make_lora(tmp_path / "v2", 2)
    (before, *queued) = make_prompts(lora, 4)
    one.ask(before)
    one.add_requests(queued, 1)
    one.run(add_lora, replacement, True)
    one.run_steps(None)
    one.settle()
    assert [other.check(each) for each in (before, *queued)] == [ALL, 0, 0, 0]
    other.run(add_lora, replacement, True)
    [prompt] = make_prompts(replacement, 1)
    assert (one.check(prompt), other.check(prompt)) == (0, ALL)


def test_queued_request_loads_nothing_of_a_replaced_adapter(engines, lora):
    one, other = engines
    [prompt] = make_prompts(lora, 1)
    other.ask(prompt)
    one.run(add_lora, lora)
    [request] = one.add_requests([prompt], 1)
    make_lora(lora[1], 2)
    one.run(add_lora, lora, True)
    assert one.run_steps(None)[request]["cached"] == 0
    one.settle()


@pytest.mark.parametrize("reset", ["plain", "connector"])
def test_new_weights_at_one_path_are_shared_only_after_a_reset(engines, lora, reset):
    one, other = engines
    (old, new) = make_prompts(lora, 2)
    warnings = one.read_log().count("have had other weights")
    one.ask(old)
    make_lora(lora[1], 2)
    one.run(add_lora, lora, True)
    assert one.ask(old)["cached"] >= ALL, "vLLM still has the KV of the old weights"
    assert other.check(old) == 0
    assert one.read_log().count("have had other weights") == warnings + 1
    assert one.reset(reset)
    assert one.check(old) == ALL
    assert (one.check(new), other.check(new)) == (0, ALL)


def test_adapter_that_is_read_again_after_an_eviction_has_a_new_name(engines, lora, tmp_path):
    one, other = engines
    (stored, new) = make_prompts(lora, 2)
    other.ask(stored)
    one.run(add_lora, lora)
    [evicting] = make_prompts((next(IDS), make_lora(tmp_path / "evicting", 3)), 1)
    one.ask(evicting)
    make_lora(lora[1], 2)
    assert (one.check(stored), one.check(new), other.check(new)) == (0, 0, 0)


def test_files_that_change_just_before_the_read_are_not_stored_under_their_old_name(engines, lora):
    one, other = engines
    other.run(add_lora, lora)
    [prompt] = make_prompts(lora, 1)
    one.add_requests([prompt], 1)
    make_lora(lora[1], 2)
    one.run_steps(None)
    one.settle()
    assert other.check(prompt) == 0


def test_request_with_load_inplace_is_named_by_what_it_reads(engines, lora):
    one, other = engines
    (first, second, third) = make_prompts(lora, 3)
    old = one.run(ask_with_load_inplace, first)
    assert other.check(first) == ALL
    other.ask(second)
    make_lora(lora[1], 2)
    assert one.reset("plain")
    new = one.run(ask_with_load_inplace, first)
    assert new["tokens"] != old["tokens"]
    assert (new["cached"], one.run(ask_with_load_inplace, second)["cached"]) == (0, 0)
    one.run(ask_with_load_inplace, third)
    assert other.check(third) == 0
    other.run(add_lora, lora, True)
    assert other.reset("plain")
    assert other.check(first) == ALL


def test_delayed_request_with_load_inplace_does_not_bring_its_adapter_back(engines, lora, tmp_path):
    one, other = engines
    replacement = lora[0], make_lora(tmp_path / "v2", 2)
    [old] = make_prompts(lora, 1)
    new = {"tokens": next(PROMPTS)[:30], "lora": replacement}
    other.ask(old)
    expected = other.run(call_with_load_inplace, replacement, "ask", new, None, None, None, 30)
    one.run(call_with_load_inplace, lora, "add_requests", [old], 1)
    [request] = one.run(call_with_load_inplace, replacement, "add_requests", [new], 30)
    assert one.run_steps(None)[request]["tokens"] == expected["tokens"]
    [prompt] = make_prompts(replacement, 1)
    one.run(ask_with_load_inplace, prompt)
    assert other.check(prompt) == ALL


def test_hub_adapter_is_named_by_the_commit_that_was_read(engines, hub):
    one, other = engines
    number = next(IDS)
    lora = number, f"team/adapter-{number}"
    (old, new) = make_prompts(lora, 2)
    HubCache(hub).download(lora[1], 1)
    one.run(add_lora, lora)
    HubCache(hub).download(lora[1], 2)
    assert (one.check(old), other.check(old), other.check(new)) == (0, 0, 0)
    one.run(add_lora, lora, True)
    assert one.reset("plain")
    assert one.check(new) == ALL


@pytest.mark.parametrize(("is_online", "cached"), [(False, ALL), (True, 0)])
def test_first_request_trusts_the_hub_cache_only_offline(
    request, engines, hub, lora, is_online, cached
):
    one, other = engines
    number = next(IDS)
    repository = f"team/adapter-{number}"
    (first, second) = make_prompts((number, repository), 2)
    HubCache(hub).download(repository, 1)
    one.ask(first)
    one.ask(second)
    other.run(pretend_hub_is_online, is_online)
    request.addfinalizer(lambda: other.run(pretend_hub_is_online, False))
    assert (other.check(first), other.check(second)) == (cached, ALL)
    [local] = make_prompts(lora, 1)
    assert (one.check(local), other.check(local)) == (0, ALL)


def test_removed_adapter_is_read_again_and_shared_after_a_weight_update(engines, model, lora):
    one, other = engines
    (first, second) = make_prompts(lora, 2)
    one.ask(first)
    make_lora(lora[1], 2)
    one.run(remove_lora, lora)
    assert one.reload_weights(model, "plain")
    assert (one.check(first), one.check(second), other.check(second)) == (0, 0, ALL)
