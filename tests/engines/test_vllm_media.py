"""A multimodal input is shared by its content, whatever name a client gives it."""

import json
from contextlib import contextmanager
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from pinfold.engines.lookups import ChunkSequence, KeyTemplate
from pinfold.packing.packer import decode_local, encode_local
from tests.engines.forked import start_engine
from tests.engines.helpers import IMAGES, SLOW, make_image_model, make_tier_config, require_engine
from tests.engines.patches import register_kernels_early
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
LIKE_A_HASH = "ab" * 32
CHUNK_TOKENS = 256
CHUNKS = [b"first", b"second", b"third"]


@pytest.fixture(scope="module")
def image_model(tmp_path_factory):
    return make_image_model(tmp_path_factory.mktemp("blip") / "model")


def show(color, uuid=LIKE_A_HASH):
    return {"tokens": [5, 6, 7], "image": color, "uuid": uuid}


@contextmanager
def start_with_connector(model, endpoint, **flags):
    with start_engine(model, endpoint, **IMAGES | flags) as llm:
        yield llm


@contextmanager
def start_with_tier(model, endpoint, **flags):
    names = {"type": "PinfoldTier", "module_path": "pinfold.engines.vllm"}
    config = make_tier_config(**names, endpoint=endpoint, revision="1")
    with start_engine(model, "", kv_transfer_config=config, **IMAGES | flags) as llm:
        yield llm


@contextmanager
def start_with_lmcache(model, endpoint, **flags):
    from tests.engines.test_lmcache_engine import LMCacheServer, read_vllm_command_from_docs

    with LMCacheServer().run(endpoint) as server:
        assert server.count_chunks("stored") == 0  # waits until the server is up
        config = json.loads(read_vllm_command_from_docs(model, server.port)[-1])
        options = IMAGES | flags | {"kv_transfer_config": config}
        with start_engine(model, "", patches=[register_kernels_early], **options) as llm:
            yield llm
            wait_until(lambda: server.count_chunks("stored") + server.count_chunks("loaded"))


@pytest.mark.parametrize(
    ("start", "uuid", "flags"),
    [
        (start_with_connector, "photo-1", {"mm_processor_kwargs": {"do_resize": True}}),
        pytest.param(start_with_connector, LIKE_A_HASH, {}, marks=SLOW),
        pytest.param(start_with_tier, "photo-1", {}, marks=SLOW),
        pytest.param(start_with_lmcache, LIKE_A_HASH, {}, marks=SLOW),
    ],
    ids=["processor arguments", "64 digits", "secondary tier", "LMCache"],
)
def test_uuid_hits_only_for_the_same_image(cluster, image_model, start, uuid, flags):
    answers = []
    for color in ("red", "blue", "red"):
        with start(image_model, cluster.endpoint, **flags) as llm:
            answers.append(llm.ask(show(color, uuid)))
    red, blue, again = answers
    assert blue["tokens"] != red["tokens"] == again["tokens"]
    assert [each["cached"] for each in answers] == [0, 0, CHUNK_TOKENS]


@SLOW
def test_uuid_with_two_images_in_one_engine_stores_no_kv_of_the_other(cluster, image_model):
    """vLLM's own prefix cache serves the second request from the first one's blocks."""
    flags = {"mm_processor_cache_gb": 0}
    with start_with_connector(image_model, cluster.endpoint, **flags) as llm:
        red = llm.ask(show("red"))
        assert llm.ask(show("blue"))["cached"] > 0
        assert "a UUID that names several inputs" in llm.read_log()
    with start_with_connector(image_model, cluster.endpoint, **flags) as llm:
        blue = llm.ask(show("blue"))
    assert (blue["cached"], blue["tokens"] == red["tokens"]) == (0, False)


def make_feature(name, offset, data):
    from vllm.multimodal import inputs

    field = inputs.MultiModalFieldElem(data, inputs.MultiModalBatchedField())
    item = inputs.MultiModalKwargsItem({"pixel_values": field})
    return inputs.MultiModalFeatureSpec(item, "image", name, inputs.PlaceholderRange(offset, 4))


def make_request(*features):
    from vllm import SamplingParams
    from vllm.v1.request import Request

    return Request("id", [1] * 900, SamplingParams(), None, mm_features=list(features))


def make_checker():
    from pinfold.engines.vllm.reuse import InputChecker

    return InputChecker(SimpleNamespace(model_config=SimpleNamespace(multimodal_config=None)))


def list_prefixes(*features):
    """Return the key's prefix for each of `CHUNKS`, as a transfer process would see it."""
    media = make_checker().examine(make_request(*features)).media
    suffixes = media and media.make_suffixes([ChunkSequence(CHUNKS, CHUNK_TOKENS)])
    template = KeyTemplate("t", ("m", "r"), "", "root", 1, suffixes)
    received = decode_local(encode_local(template), KeyTemplate)
    assert received == template
    return [received.make_key(chunk).prefix for chunk in CHUNKS]


@pytest.mark.parametrize(("offset", "kept"), [(255, 0), (256, 1), (511, 1), (512, 2)])
def test_image_changes_only_the_keys_from_its_start_on(offset, kept):
    import torch

    first = make_feature("a", 0, torch.zeros(3))
    for earlier in [], [first]:
        without = list_prefixes(*earlier)
        one = list_prefixes(*earlier, make_feature("b", offset, torch.ones(3)))
        other = list_prefixes(*earlier, make_feature("b", offset, torch.full([3], 2.0)))
        assert one[:kept] == other[:kept] == without[:kept]
        assert len({*one[kept:], *other[kept:], *without[kept:]}) == 3 * (len(CHUNKS) - kept)


def test_keys_cover_every_earlier_image_and_each_shape_but_no_strides():
    import torch

    def list_for(data):
        return list_prefixes(make_feature("a", 0, data), make_feature("b", 300, torch.ones(1)))

    pixels = torch.arange(6.0).view(2, 3)
    assert list_for(pixels) == list_for(pixels.T.contiguous().T)
    variants = [pixels, pixels + 1, pixels.view(3, 2), pixels.view(torch.int32), list(pixels)]
    variants += [[pixels, 1], [pixels, 2]]
    assert len({list_for(each)[-1] for each in variants}) == len(variants)


def test_second_content_of_a_name_ends_the_caching_of_unfinished_requests_too():
    import torch

    checker = make_checker()

    def examine(name, value):
        return checker.examine(make_request(make_feature(name, 0, torch.full([3], value))))

    requests = [examine("a", 1), examine("a", 1), examine("b", 2)]
    assert [each.are_covered() for each in requests] == [True] * 3
    requests += [examine("a", 2), examine("a", 1)]
    assert [each.are_covered() for each in requests] == [False, False, True, False, False]


def test_item_from_vllms_processor_cache_is_hashed_once(monkeypatch):
    import torch

    from pinfold.engines.vllm import media

    hashed = []
    monkeypatch.setattr(media, "compute_tensor_checksums", lambda each: [hashed.append(each)])
    checker = make_checker()
    feature = make_feature("a", 0, torch.ones(3))
    for _ in range(3):
        checker.examine(make_request(feature))
    assert len(hashed) == 1


@pytest.mark.parametrize("kind", ["address", "no item", "no tensor", "streaming"])
def test_request_with_media_of_unknown_content_bypasses(kind):
    import torch

    feature = make_feature("a", 9, None if kind == "no tensor" else torch.ones(3))
    if kind == "address":
        feature.data["address"] = feature.data.pop("pixel_values")
    elif kind == "no item":
        feature.data = None
    request = make_request(make_feature("readable", 0, torch.ones(3)), feature)
    request.resumable = kind == "streaming"
    assert not make_checker().examine(request).are_covered()


def test_streaming_request_bypasses_from_its_first_image_on():
    import torch

    request = make_request()
    request.resumable = True
    inputs = make_checker().examine(request)
    assert inputs.are_covered()
    request.mm_features.append(make_feature("a", 0, torch.ones(3)))
    assert not inputs.are_covered()


def test_engine_remembers_only_its_recent_names(monkeypatch):
    from pinfold.engines.vllm import media

    monkeypatch.setattr(media, "NAMES_MAX", 2)
    monkeypatch.setattr(media, "_checksum_item", str)
    names = media.MediaNames()
    for name in "abac":
        names.identify(SimpleNamespace(mm_features=[Mock(identifier=name)]))
    assert list(names._contents) == ["a", "c"]


@pytest.fixture
def warn(monkeypatch):
    log = Mock()
    monkeypatch.setattr("pinfold.engines.vllm.reuse.log", log)
    return log.warning_once


def test_one_name_with_a_second_content_makes_a_request_bypass_with_a_warning(warn):
    import torch

    checker = make_checker()

    def is_covered(value):
        fixed = make_feature("a", 0, torch.ones(3))
        changing = make_feature("b", 9, torch.full([3], value))
        return checker.examine(make_request(fixed, changing)).are_covered()

    assert is_covered(1)
    warn.assert_not_called()
    assert not is_covered(2)
    assert "a UUID that names several inputs" in warn.call_args.args[0]


def test_readable_image_that_is_named_by_a_counter_bypasses_with_a_warning(warn):
    import torch

    from pinfold.engines.vllm.reuse import InputChecker

    config = Mock()
    config.model_config.multimodal_config.mm_processor_cache_gb = 0
    config.cache_config.enable_prefix_caching = False
    request = make_request(make_feature("a", 0, torch.ones(3)))
    assert not InputChecker(config).examine(request).are_covered()
    assert "--mm-processor-cache-gb 0" in warn.call_args.args[1]


def test_item_that_vllm_has_processed_again_is_hashed_once_more(monkeypatch):
    import torch

    from pinfold.engines.vllm import media

    checksum = Mock(wraps=media.compute_tensor_checksums)
    monkeypatch.setattr(media, "compute_tensor_checksums", checksum)
    checker = make_checker()
    first, second = (make_feature("a", 0, torch.ones(3)) for _ in range(2))
    for feature in (first, second, second):
        assert checker.examine(make_request(feature)).are_covered()
    assert checksum.call_count == 2


def test_keys_cover_the_middle_of_each_long_tensor_in_a_list():
    """The text form of a long tensor has only its ends."""
    import torch

    one, other = torch.zeros(2, 2_000)
    other[1_000] = 1
    assert list_prefixes(make_feature("a", 0, [one])) != list_prefixes(
        make_feature("a", 0, [other])
    )


def test_item_with_one_unreadable_field_bypasses():
    import torch

    feature = make_feature("a", 0, torch.ones(3))
    feature.data["image_sizes"] = make_feature("a", 0, None).data["pixel_values"]
    assert not make_checker().examine(make_request(feature)).are_covered()


def test_text_request_has_no_media_to_add_to_its_keys():
    assert make_checker().examine(make_request()).media is None
