"""An SGLang server's name follows the requests to its scheduler, and only those that it sees."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from tests.engines.helpers import require_engine
from tests.engines.test_sglang import (  # noqa: F401  fixtures
    KEYS,
    PAGES,
    name_and_clear,
    storage_factory,
    store_pages,
    stub_imports_fixture,
)

# ruff: noqa: F811  the imported fixture `storage_factory` is an argument of the tests

pytestmark = require_engine("sglang")
UPDATE = "UpdateWeightFromDiskReqInput"


@pytest.fixture(autouse=True)
def _start_without_updates(monkeypatch):
    """The hooks remember the first attachment and the updates of their process."""
    from pinfold.engines.sglang import hooks

    monkeypatch.setattr(hooks._install_hooks(), "has_seen_update", False)
    hooks.may_have_missed_updates.cache_clear()
    yield
    hooks.may_have_missed_updates.cache_clear()


@pytest.fixture
def file(tmp_path):
    return tmp_path / "revision"


def send_request(name, *, success=True):
    """Pass a request through SGLang's dispatcher."""
    from sglang.srt.managers.scheduler import TypeBasedDispatcher

    kind = type(name, (), {})
    response = SimpleNamespace(success=success)
    assert TypeBasedDispatcher([(kind, lambda _: response)])(kind()) is response


def read_revision(storage):
    """Return the name of the weights, or "private"."""
    _, revision = storage.identity.name
    return "private" if revision.startswith("private-") else revision.partition("#")[0]


@pytest.mark.parametrize("earlier_backend", [None, "file"])
def test_backend_first_attached_at_run_time_shares_only_with_a_revision(
    storage_factory, caplog, earlier_backend
):
    late = {"hicache_storage_backend": earlier_backend}
    assert read_revision(storage_factory(late)) == "private"
    assert "at run time, possibly after an update; set the option revision" in caplog.text
    store_pages(storage_factory(late, revision="v1"))
    assert storage_factory(late, revision="v1").batch_exists(KEYS) == PAGES
    assert read_revision(storage_factory()) == "private", "a later backend has seen no more"


def test_backend_that_is_attached_again_shares_until_an_update(storage_factory):
    detached = {"hicache_storage_backend": None}
    store_pages(storage_factory())
    assert storage_factory(detached).batch_exists(KEYS) == PAGES
    send_request(UPDATE)
    assert read_revision(storage_factory(detached)) == "private"
    assert read_revision(storage_factory(detached, revision="v1")) == "private"


def test_update_in_sglangs_arguments_overrides_the_revision(storage_factory):
    late = {"hicache_storage_backend": None}
    storage = storage_factory(late, resolved={"weight_version": "2"}, revision="v1")
    assert read_revision(storage) == "private"


def test_only_an_update_makes_a_server_private(storage_factory):
    storage = storage_factory(revision="v1")
    send_request("GetWeightsByNameReqInput")
    assert read_revision(storage) == "v1"
    send_request(UPDATE)
    assert read_revision(storage) == "private"


@pytest.mark.parametrize(
    ("successes", "name", "revision"),
    [
        ([], "v1", "v1"),
        ([], "v2", "private"),
        ([True], "v1", "private"),
        ([True], "v2", "v2"),
        ([False], "v1", "private"),
        ([False], "v2", "private"),
        ([True, False], "v2", "private"),
        ([False, True], "v2", "v2"),
    ],
    ids=str,
)
def test_new_name_needs_a_successful_update_and_the_last_name_needs_none(
    storage_factory, file, successes, name, revision
):
    storage = storage_factory(revision_file=str(file))
    send_request(UPDATE)
    name_and_clear(storage, file, "v1")
    for success in successes:
        send_request(UPDATE, success=success)
    name_and_clear(storage, file, name)
    assert read_revision(storage) == revision


def test_clear_without_a_new_name_says_how_to_share_again(storage_factory, file, caplog):
    storage = storage_factory(revision_file=str(file))
    send_request(UPDATE)
    storage.clear()
    assert read_revision(storage) == "private"
    assert f"version is unknown; write it to {file} before each clear" in caplog.text


@pytest.mark.parametrize(
    ("name", "is_at_once"), [("FlushCacheReqInput", False), ("ContinueGenerationReqInput", True)]
)
def test_request_that_may_follow_a_direct_write_costs_one_checksum(monkeypatch, name, is_at_once):
    from pinfold.engines.sglang import hooks

    weights = Mock(is_awake=True)
    monkeypatch.setattr(hooks, "ServerWeights", lambda _: weights)
    watcher = hooks.SchedulerHooks()
    watcher.on_request(Mock(), None, type(name, (), {})())
    assert weights.compute_checksum.call_count == is_at_once
    for _ in range(2):
        watcher.on_batch(Mock())
        assert weights.compute_checksum.call_count == 1


def test_only_a_hash_that_is_not_the_contents_changes():
    """A processor can have hashed its items, and padded the prompt with those hashes."""
    import torch
    from sglang.srt.managers import mm_utils, schedule_batch
    from sglang.version import __version__

    from pinfold.engines.sglang.media import add_content_to_media_hashes

    if not __version__.startswith("0."):
        pytest.skip("SGLang 1.0 ignores a client's hashes")

    def receive(feature, given):
        item = schedule_batch.MultimodalDataItem(
            modality=schedule_batch.Modality.IMAGE, feature=feature, offsets=[(1, 2)]
        )
        item.set_hash(given)
        padded = [7, *item.padding_sequence(2)]
        inputs = schedule_batch.MultimodalProcessorOutput(mm_items=[item], padded_input_ids=padded)
        add_content_to_media_hashes(SimpleNamespace(mm_inputs=inputs))
        assert inputs.padded_input_ids == [7, *item.padding_sequence(2)]
        return item.hash

    red, blue = torch.eye(2)
    assert receive(red, mm_utils.hash_feature(red)) == mm_utils.hash_feature(red)
    assert receive(red, 1) == receive(red.clone(), 1)
    assert len({receive(red, 1), receive([blue], 1), receive(red, 2), 1, 2}) == 5
    assert receive(object(), 1) == 1, "the feature is in a GPU's pool"


def test_batch_changes_each_hash_once_and_only_if_a_client_may_have_chosen_it():
    import torch
    from sglang.srt.managers import io_struct

    from pinfold.engines.sglang.media import add_content_to_media_hashes

    tensor = torch.ones(2)

    def make_item(**fields):
        return Mock(**{"hash": 1, "identity": None, "feature": tensor} | fields)

    changed = [make_item(), make_item(feature=None, precomputed_embeddings=tensor)]
    kept = [
        make_item(hash=None),
        make_item(identity="of a processor"),
        make_item(feature=[]),
        make_item(feature=[tensor, object()]),
    ]
    samples = [SimpleNamespace(mm_inputs=Mock(mm_items=changed + kept)) for _ in range(2)]
    add_content_to_media_hashes(io_struct.BatchTokenizedGenerateReqInput(batch=samples))
    assert [item.set_hash.call_count for item in changed + kept] == [1, 1, 0, 0, 0, 0]


@pytest.fixture
def server_context(model, monkeypatch):
    """The arguments of a server with one rank."""
    from sglang.srt import runtime_context
    from sglang.srt.server_args import ServerArgs

    args = ServerArgs(model_path=str(model), device="cpu")
    args.resolve_once()
    runtime_context.publish(args, role="scheduler")
    parallel = SimpleNamespace(attn_tp_group=SimpleNamespace(world_size=1), tp_size=1, pp_size=1)
    monkeypatch.setattr(runtime_context, "get_parallel", lambda: parallel)
    yield runtime_context.get_context()
    runtime_context.reset_context()


def make_scheduler(draft=None):
    """Return a stand-in that has its draft worker under the name that this SGLang gives it."""
    import torch
    from sglang.srt.managers.scheduler import Scheduler

    def make_worker(model):
        return SimpleNamespace(weight_update_runners=lambda: [("", SimpleNamespace(model=model))])

    scheduler = SimpleNamespace(
        tp_worker=make_worker(torch.nn.Linear(2, 2)),
        init_weight_updater=None,
        spec_algorithm=SimpleNamespace(is_none=lambda: True),
    )
    initialize = getattr(Scheduler, "maybe_init_spec_worker", None)
    (initialize or Scheduler.maybe_init_draft_worker)(scheduler)
    [name] = {"draft_worker", "spec_worker"} & vars(scheduler).keys()
    setattr(scheduler, name, draft and make_worker(draft))
    return scheduler


@pytest.mark.usefixtures("server_context")
def test_checksum_covers_the_draft_model():
    import torch

    from pinfold.engines.sglang.weights import ServerWeights

    draft = torch.nn.Linear(2, 2)
    weights = ServerWeights(make_scheduler(draft))
    assert not weights.first_checksum.gap
    assert weights.compute_checksum() == weights.first_checksum
    draft.weight.data += 1
    assert weights.compute_checksum().value != weights.first_checksum.value


@pytest.mark.parametrize(
    ("mode", "is_multimodal"), [("decode", True), ("decode", False), ("prefill", True)]
)
def test_checksum_is_partial_without_the_vision_encoder(server_context, mode, is_multimodal):
    """An update of only that encoder changes the KV that a decode server receives and stores."""
    from sglang.srt import runtime_context
    from sglang.version import __version__

    from pinfold.engines.sglang.weights import ServerWeights

    server_context.override("test", disaggregation_mode=mode)
    runtime_context.process_model_config().is_multimodal = is_multimodal
    lacks_encoder = mode == "decode" and is_multimodal and __version__ not in ("0.5.23", "1.0.1")
    assert ("vision" in ServerWeights(make_scheduler()).first_checksum.gap) == lacks_encoder
