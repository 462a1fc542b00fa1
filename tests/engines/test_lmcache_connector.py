"""Which requests share KV through `PinfoldLMCacheConnector`, and which are not cached."""

import weakref
from functools import partial
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.lora_probes import make_request

pytestmark = require_engine("lmcache")
TOKENS = 17


@pytest.fixture
def start(monkeypatch):
    """Starts engines that use the same LMCache server."""
    from tests.engines.stand_in_lmcache import Engine

    return partial(Engine, monkeypatch, set())


def embed(value, dtype="float32", token_position=None):
    """With `token_position`, that position of the prompt is a token."""
    import torch

    embeddings = torch.full((TOKENS, 2), value, dtype=getattr(torch, dtype))
    if token_position is None:
        return {"tokens": None, "prompt_embeds": embeddings}
    mask = [position == token_position for position in range(TOKENS)]
    return {"prompt_embeds": embeddings, "prompt_is_token_ids": mask}


def show(pixel, name="photo"):
    import torch
    from vllm.multimodal.inputs import MultiModalFeatureSpec, MultiModalKwargsItem, PlaceholderRange

    item = MultiModalKwargsItem({"pixel_values": SimpleNamespace(data=torch.full((2,), pixel))})
    return {"mm_features": [MultiModalFeatureSpec(item, "image", name, PlaceholderRange(10, 4))]}


def make_adapter(folder, content):
    folder.mkdir()
    (folder / "adapter_model.safetensors").write_bytes(content)
    return make_request(1, folder)


def test_model_whose_prefixes_vllm_does_not_reuse_is_refused(start):
    with pytest.raises(ValueError, match="vLLM does not reuse prefixes for LlamaForCausalLM"):
        start(reuses_prefixes=False)


def test_only_equal_inputs_share(start):
    prompts = [
        {},
        embed(1),
        embed(2),
        embed(0, "float16"),
        embed(0, "bfloat16"),
        embed(1, token_position=3),
        embed(1, token_position=4),
        show(1),
        show(2),
        show(1, "other photo"),
    ]
    for inputs in prompts:
        assert [start().serve(**inputs) for _ in range(2)] == [False, True], inputs


def test_only_equal_weights_share(start):
    one, other = start(), start()
    assert not one.serve()
    for weight in (1, 2):
        one.update(weight)
        other.update(weight)
        assert [one.serve(), other.serve()] == [False, True]
    one.update(0)
    assert one.serve()


def test_prompts_that_differ_only_in_their_first_token_do_not_share_after_an_update(start):
    engine = start()
    engine.update(1)
    assert [engine.serve(tokens=[first] + [5] * 16) for first in (1, 2, 1)] == [False, False, True]


def test_reset_of_the_connector_reveals_a_direct_write(start):
    engine = start()
    engine.serve()
    engine.core.workers[0].write(1)
    engine.connector.reset_cache()
    assert not engine.serve()


def test_engine_with_faulty_kernels_keeps_its_kv_to_itself(start, monkeypatch):
    start().serve()
    monkeypatch.setattr("pinfold.engines.vllm.compat.miscomputes_mla", lambda _: True)
    one, other = start(), start()
    assert [one.serve(), one.serve(), other.serve()] == [False, True, False]


def test_only_adapters_with_equal_content_share(start, tmp_path):
    start().serve()
    hits = []
    for number, content in enumerate([b"first", b"second", b"first"]):
        lora = make_adapter(tmp_path / str(number), content)
        engine = start(has_lora=True)
        hits.append(engine.serve(lora_request=lora))
        assert engine.core.workers[0].read_paths == [lora.lora_path], "read before the step"
    assert hits == [False, False, True]


@pytest.mark.parametrize("cause", ["streaming input", "token 0", "missing adapter", "hook"])
def test_request_that_no_key_describes_finds_nothing_and_stores_nothing(start, tmp_path, cause):
    engine = start(has_lora=True)
    engine.serve()
    inputs = {
        "streaming input": {"resumable": True},
        "token 0": embed(1, token_position=0) | {"tokens": range(TOKENS)},
        "missing adapter": {"lora_request": make_request(1, tmp_path / "missing")},
        "hook": {},
    }[cause]
    if cause == "hook":
        engine.core.workers[0].model.register_forward_hook(lambda *_: None)
        engine.core.resume_scheduler()
    request = engine.add(**inputs)
    assert not engine.finish(request)
    assert engine.lookups[request.request_id] not in engine.stored, "a hit would lock its chunks"
    assert len(engine.stored) == 1


@pytest.mark.parametrize("is_stored", [False, True])
@pytest.mark.parametrize("is_preempted", [False, True])
def test_request_from_before_an_update_loads_and_stores_nothing(start, is_stored, is_preempted):
    from vllm.v1.request import RequestStatus

    engine = start()
    if is_stored:
        engine.serve()
    request = engine.add()
    assert bool(engine.look_up(request)) == is_stored
    if is_preempted:
        engine.connector.update_state_after_alloc(request, Mock(get_block_ids=tuple), 0)
        request.status = RequestStatus.PREEMPTED
    engine.core.workers[0].write(1)
    engine.core.scheduler.reset_prefix_cache()
    assert not engine.finish(request)
    assert len(engine.stored) == is_stored


def test_request_stores_nothing_after_an_update_that_was_undone(start):
    engine = start()
    request = engine.add()
    engine.look_up(request)
    for weight in (1, 0):
        engine.core.call("reload_weights", weight)
    engine.core.resume_scheduler()
    engine.finish(request)
    assert not engine.stored


def test_uncached_request_waits_for_its_lookup(start):
    engine = start()
    engine.server.check_lookup_result = lambda _: None
    assert engine.look_up(engine.add(resumable=True)) is None


def test_eager_lookup_starts_at_arrival_and_embeddings_are_hashed_once(start, monkeypatch):
    from pinfold.engines.lmcache import connector

    start().serve(**embed(1))
    monkeypatch.setattr(connector, "sha256", Mock(wraps=connector.sha256))
    engine = start(eager_prefetch=True)
    request = engine.add(**embed(1))
    assert set(engine.lookups.values()) == engine.stored
    assert engine.finish(request)
    connector.sha256.assert_called_once()


def test_finished_request_is_freed(start):
    engine = start()
    request = engine.add(resumable=True)
    engine.finish(request)
    reference = weakref.ref(request)
    del request
    assert reference() is None
