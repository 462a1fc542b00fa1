"""How `PrefixCache` identifies weights: by remembered hashes, or by a `revision`."""

import random
from hashlib import sha256
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

from pinfold.engines.identity import fingerprints, live_weights, tensor_hashes
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    count_hit_tokens,
    list_engine_warnings,
    make_prefix_cache,
    make_tiny_model,
    short_pieces,
    single_torch_thread,
)
from tests.client.test_transformers_models import make_peft_model

UNSAMPLED = 0, 1
"""An element that is none of the samples of a weight matrix."""


@pytest.fixture(name="folder", autouse=True)
def folder_fixture(tmp_path, monkeypatch):
    monkeypatch.setattr(fingerprints, "find_fingerprint_folder", lambda: tmp_path)
    monkeypatch.setattr(tensor_hashes, "REMEMBERED_BYTES_MIN", 0)
    return tmp_path / "tensors"


@pytest.fixture(name="slow_hashes")
def slow_hashes_fixture(monkeypatch):
    """Return a list that gets an item for each tensor that SHA-256 reads."""
    headers = []
    monkeypatch.setattr(tensor_hashes, "sha256", lambda text: headers.append(text) or sha256(text))
    return headers


def get_key_weights(model):
    return next(each for name, each in model.named_parameters() if "k_proj" in name).detach()


def count_first_hit(model, cache, **options):
    tolerance = 1e-4 if model.dtype == torch.float32 else 0.2
    return count_hit_tokens(make_prefix_cache(model, cache, **options), tolerance=tolerance)


def test_known_weights_need_no_slow_hash(cache, slow_hashes):
    assert count_first_hit(make_tiny_model(), cache) == 0
    assert slow_hashes
    slow_hashes.clear()
    assert count_first_hit(make_tiny_model(), cache) == 128
    assert not slow_hashes


@pytest.mark.parametrize("seed", range(8))
def test_each_byte_counts_and_the_hash_is_that_of_release_0_9(folder, seed):
    rng = random.Random(seed)
    dtype = rng.choice([torch.float32, torch.bfloat16, torch.int8])
    tensor = torch.arange(rng.randint(1, 40) * 6).to(dtype).reshape(6, -1)
    hasher = tensor_hashes.TensorHasher(remembers=True)
    for _ in range(4):
        data = tensor.view(-1).view(torch.uint8)
        expected = sha256(f"{dtype} {tuple(tensor.shape)}".encode() + bytes(data.tolist()))
        assert [hasher.hash_tensor(tensor) for _ in range(2)] == [expected.hexdigest()] * 2
        for entry in folder.iterdir():
            entry.write_text(entry.read_text()[: rng.choice([0, 63, 64, 64])])
        assert hasher.hash_tensor(tensor) == expected.hexdigest()
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        tensor = tensor.reshape(rng.choice([2, 3, 6]), -1)


def test_later_changes_of_the_weights_are_not_saved(cache, folder):
    cached = make_prefix_cache(make_tiny_model(), cache)
    saved = set(folder.iterdir())
    get_key_weights(cached.model).mul_(2)
    assert count_hit_tokens(cached) == 0
    assert set(folder.iterdir()) == saved


def test_unwritable_folder_only_warns(cache, folder, caplog):
    folder.write_text("")
    assert [count_first_hit(make_tiny_model(), cache) for _ in range(2)] == [0, 128]
    assert "set XDG_CACHE_HOME" in list_engine_warnings(caplog)[0]


def test_revision_reads_no_whole_base_weight(cache, monkeypatch):
    model = make_peft_model("LORA", target_modules=["k_proj"], modules_to_save=["norm"])
    hashed = set()
    hash_tensor = tensor_hashes.TensorHasher.hash_tensor
    monkeypatch.setattr(
        tensor_hashes.TensorHasher,
        "hash_tensor",
        lambda self, tensor: hashed.add(id(tensor)) or hash_tensor(self, tensor),
    )
    assert [count_first_hit(model, cache, revision=each) for each in "aab"] == [0, 128, 0]
    adapters = [each for each in model.parameters() if each.requires_grad]
    assert hashed == set(map(id, [*adapters, *model.buffers()]))


def make_model_with_lora(change):
    model = make_peft_model("LORA", target_modules=["k_proj", "v_proj"])
    next(each for name, each in model.named_parameters() if "lora_B" in name).detach()[
        UNSAMPLED
    ] += change
    return model


def make_model_with_name(name):
    model = make_tiny_model()
    model.name_or_path = name
    return model


def make_model_with_buffer(change):
    model = make_tiny_model(head_dim=128)
    model.model.rotary_emb.inv_freq[1] += change
    return model


@pytest.mark.parametrize(
    "builders",
    [
        pytest.param([make_tiny_model, lambda: make_tiny_model().bfloat16()], id="dtypes"),
        pytest.param(
            [lambda: make_model_with_lora(0), lambda: make_model_with_lora(1)], id="LoRAs"
        ),
        pytest.param(
            [make_tiny_model, lambda: make_model_with_lora(0).merge_and_unload()], id="merged"
        ),
        pytest.param(
            [lambda: make_model_with_name("a"), lambda: make_model_with_name("b")], id="names"
        ),
        pytest.param(
            [lambda: make_model_with_buffer(0), lambda: make_model_with_buffer(1)], id="buffers"
        ),
    ],
)
def test_models_under_one_revision_share_nothing(cache, builders):
    hits = [count_first_hit(build(), cache, revision="v1") for build in builders * 2]
    assert hits == [0, 0, 128, 128]


@pytest.mark.parametrize("is_counted", [True, False])
def test_change_or_refresh_ends_the_revision(cache, is_counted):
    cached = make_prefix_cache(make_tiny_model(), cache, revision="v1")
    assert [count_hit_tokens(cached) for _ in range(2)] == [0, 128]
    weights = get_key_weights(cached.model)
    samples = live_weights._fingerprint_tensor_for_change_detection(weights).samples
    (weights if is_counted else weights.data)[UNSAMPLED] += 1
    assert live_weights._fingerprint_tensor_for_change_detection(weights).samples == samples
    if not is_counted:
        cached.refresh()
    assert count_hit_tokens(cached) == 0
    assert count_first_hit(cached.model, cache) == 128, "it is hashed as without a revision"
