"""How `PrefixCache` identifies weights: by checksums of all their bytes, and remembered hashes."""

import os
import random
import subprocess
import sys
from functools import partial
from hashlib import sha256
from importlib import import_module
from importlib.util import find_spec
from itertools import count
from threading import Barrier
from unittest.mock import Mock

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch
from torch.overrides import TorchFunctionMode

import pinfold
from pinfold.engines.identity import fingerprints, live_weights, tensor_checksums, tensor_hashes
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    PROMPT,
    cache_fixture,
    count_hit_tokens,
    list_engine_warnings,
    make_prefix_cache,
    make_tiny_model,
    short_pieces,
    single_torch_thread,
)
from tests.client.test_transformers_models import make_peft_model
from tests.compatibility.releases import extract_release
from tests.support.architectures import CallAtToken, add_probe
from tests.support.waiting import WAIT_S
from tests.support.weight_checksums import METHODS, use_checksum_method, use_small_slices

ELEMENT = 0, 1
REMEMBERED_BYTES_MIN = tensor_hashes.REMEMBERED_BYTES_MIN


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


def hash_and_remember(tensor):
    checksums = tensor_checksums.compute_tensor_checksums([tensor])
    return tensor_hashes.hash_tensors([tensor], checksums, remembers=True)[0]


def test_equal_bytes_in_other_formats_have_their_own_hashes():
    data = torch.arange(12, dtype=torch.int32)
    variants = [data, data.view(torch.float32), data.view(3, 4), data.view(4, 3).t()]
    variants += [torch.ones(1).expand(2), torch.ones(1).expand(3)]
    assert list(map(hash_and_remember, variants)) == list(map(tensor_hashes.hash_tensor, variants))


def test_write_during_the_hashing_is_not_remembered(folder):
    tensor = torch.zeros(4)
    checksums = tensor_checksums.compute_tensor_checksums([tensor])
    tensor_hashes.hash_tensors([tensor.add_(1)], checksums, remembers=True)
    assert hash_and_remember(torch.zeros(4)) == tensor_hashes.hash_tensor(torch.zeros(4))


def test_user_without_a_home_folder_gets_a_warning(monkeypatch, caplog):
    monkeypatch.setattr(fingerprints, "find_fingerprint_folder", Mock(side_effect=RuntimeError))
    assert hash_and_remember(torch.ones(4)) == tensor_hashes.hash_tensor(torch.ones(4))
    assert "set XDG_CACHE_HOME" in caplog.text


def test_later_process_downloads_only_small_tensors(cache, monkeypatch):
    """Without a GPU, each call of `cpu` stands for a download."""
    monkeypatch.setattr(tensor_hashes, "REMEMBERED_BYTES_MIN", REMEMBERED_BYTES_MIN)
    use_checksum_method(monkeypatch, "torch")
    models = [make_tiny_model(hidden_size=128, intermediate_size=128) for _ in range(2)]
    downloaded = []
    cpu = torch.Tensor.cpu
    add_probe(
        monkeypatch, torch.Tensor, "cpu", lambda each: downloaded.append(each.nbytes) or cpu(each)
    )
    assert count_first_hit(models[0], cache) == 0
    assert max(downloaded) == 64 * 1_024
    downloaded.clear()
    cached = make_prefix_cache(models[1], cache)
    assert max(downloaded) < 64 * 1_024
    assert count_hit_tokens(cached) == 128


@pytest.mark.parametrize("seed", range(8))
def test_each_byte_counts_and_the_hash_is_that_of_release_0_9(folder, seed):
    rng = random.Random(seed)
    dtype = rng.choice([torch.float32, torch.bfloat16, torch.int8])
    tensor = torch.arange(rng.randint(1, 40) * 6).to(dtype).reshape(6, -1)
    for _ in range(4):
        data = tensor.view(-1).view(torch.uint8)
        expected = sha256(f"{dtype} {tuple(tensor.shape)}".encode() + bytes(data.tolist()))
        assert [hash_and_remember(tensor) for _ in range(2)] == [expected.hexdigest()] * 2
        for entry in folder.iterdir():
            entry.write_text(entry.read_text()[: rng.choice([0, 63, 64, 64])])
        assert hash_and_remember(tensor) == expected.hexdigest()
        data[rng.randrange(len(data))] ^= 1 << rng.randrange(8)
        tensor = tensor.reshape(rng.choice([2, 3, 6]), -1)


FILL_FOLDER = """
import sys, pinfold, torch, transformers
from pinfold.engines.transformers import PrefixCache

assert pinfold.__file__.startswith(sys.argv[1])
model = transformers.AutoModelForCausalLM.from_pretrained("model")
with pinfold.LocalCache("4MiB", "16MiB", "kv") as cache:
    PrefixCache(model, cache).generate(torch.load("prompt"), max_new_tokens=1)
"""


@pytest.mark.slow
def test_folder_of_release_0_11_still_hits(tmp_path, tmp_path_factory):
    release = extract_release("421bb80", tmp_path_factory.mktemp("release"))
    make_tiny_model().save_pretrained(tmp_path / "model")
    torch.save(PROMPT.cpu(), tmp_path / "prompt")
    environment = os.environ | {"PYTHONPATH": str(release), "XDG_CACHE_HOME": str(tmp_path)}
    command = [sys.executable, "-c", FILL_FOLDER, release]
    subprocess.run(command, cwd=tmp_path, env=environment, check=True)
    model = import_module("transformers").AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    with pinfold.LocalCache("4MiB", "16MiB", tmp_path / "kv") as cache:
        assert count_hit_tokens(make_prefix_cache(model, cache), PROMPT.cpu()) == 128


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


def test_revision_downloads_no_base_weight(cache, monkeypatch):
    model = make_peft_model("LORA", target_modules=["k_proj"], modules_to_save=["norm"])
    hashed = set()
    hash_tensor = tensor_hashes.hash_tensor
    monkeypatch.setattr(
        tensor_hashes, "hash_tensor", lambda tensor: hashed.add(id(tensor)) or hash_tensor(tensor)
    )
    assert [count_first_hit(model, cache, revision=each) for each in "aab"] == [0, 128, 0]
    adapters = [each for each in model.parameters() if each.requires_grad]
    assert hashed == set(map(id, [*adapters, *model.buffers()]))


def make_model_with_lora(change):
    model = make_peft_model("LORA", target_modules=["k_proj", "v_proj"])
    next(each for name, each in model.named_parameters() if "lora_B" in name).detach()[ELEMENT] += (
        change
    )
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


def test_refresh_ends_the_revision(cache):
    cached = make_prefix_cache(make_tiny_model(), cache, revision="v1")
    assert [count_hit_tokens(cached) for _ in range(2)] == [0, 128]
    cached.refresh()
    assert count_hit_tokens(cached) == 0
    assert count_first_hit(cached.model, cache) == 128, "it is hashed as without a revision"


@pytest.mark.parametrize("revision", ["", "v1"])
@pytest.mark.parametrize("method", METHODS)
@settings(max_examples=10, suppress_health_check=[HealthCheck.function_scoped_fixture])
@given(data=st.data())
def test_flipped_bit_never_hits_the_old_entry(monkeypatch, method, revision, data):
    use_small_slices(monkeypatch, row_bytes=4_096 if method == "kernel" else 64)  # it is slow
    use_checksum_method(monkeypatch, method)
    model = make_tiny_model().to(data.draw(st.sampled_from([torch.float32, torch.bfloat16])))
    tensors = dict(model.named_parameters()) | dict(model.named_buffers())
    raw = tensors[data.draw(st.sampled_from(list(tensors)))].data.view(-1).view(torch.uint8)
    place = data.draw(st.integers(0, len(raw) - 1))
    bit = 1 << data.draw(st.integers(0, 7))

    def count_hit(cached):
        cached.generate(PROMPT, max_new_tokens=1)
        return cached.cached_tokens

    with pinfold.LocalCache("4MiB") as cache:
        cached = make_prefix_cache(model, cache, revision=revision)
        count_hit(cached)
        raw[place] ^= bit
        if data.draw(st.booleans(), label="a later program"):
            cached = make_prefix_cache(model, cache, revision=revision)
        assert count_hit(cached) == 0
        raw[place] ^= bit
        assert count_hit(cached) == 128


@pytest.mark.parametrize("method", ["host", "torch"])
def test_checksum_sees_each_change_of_an_irregular_tensor(monkeypatch, method):
    use_small_slices(monkeypatch)
    use_checksum_method(monkeypatch, method)
    memory = torch.randint(256, (1_001,), generator=torch.Generator().manual_seed(0)).byte()
    others = [torch.empty(0, 3), torch.tensor(True), torch.ones(1).expand(3, 3)]
    for tensor in memory[1:], memory[:700].view(7, 100).t(), memory[2:530].view(torch.int16):
        seen = set()
        flat = tensor_checksums.view_storage_bytes(tensor)
        assert len(flat) == tensor.nbytes
        for place in range(len(flat)):
            flat[place] ^= 128
            *_, checksum = tensor_checksums.compute_tensor_checksums([*others, tensor])
            flat[place] ^= 128
            seen.add(checksum)
        assert len(seen | set(tensor_checksums.compute_tensor_checksums([tensor]))) == len(flat) + 1
    matrix = torch.randn(16, 16)
    variants = [matrix, -matrix, matrix.flip(0), matrix.flip(1), matrix.t()]
    assert len(set(tensor_checksums.compute_tensor_checksums(variants))) == len(variants)
    assert len(set(tensor_checksums.compute_tensor_checksums([matrix, matrix.clone()]))) == 1


def test_checksum_uses_torchs_threads_and_does_not_depend_on_them(monkeypatch):
    use_small_slices(monkeypatch)
    tensors = [torch.randn(1_000), torch.randn(3)]
    expected = tensor_checksums.compute_tensor_checksums(tensors)
    together = Barrier(3, timeout=WAIT_S)
    arrivals = count()
    hash_array = tensor_checksums._hash_array

    def meet_and_hash(array):
        if next(arrivals) < together.parties:
            together.wait()
        return hash_array(array)

    monkeypatch.setattr(tensor_checksums, "_hash_array", meet_and_hash)
    torch.set_num_threads(together.parties)
    assert tensor_checksums.compute_tensor_checksums(tensors) == expected
    assert next(arrivals) > together.parties


def test_device_checksum_takes_bounded_memory_and_downloads_only_sums(monkeypatch):
    monkeypatch.setattr(tensor_checksums, "SLICE_BYTES", 4 * tensor_checksums.ROW_BYTES)
    weight = torch.randn(2**21)
    allocated = []
    downloaded = []

    class Watcher(TorchFunctionMode):
        def __torch_function__(self, function, types, args=(), kwargs=None):
            result = function(*args, **kwargs or {})
            if function is torch.Tensor.cpu:
                downloaded.append(result.nbytes)
            elif isinstance(result, torch.Tensor):
                is_view = result.untyped_storage().data_ptr() == weight.data_ptr()
                allocated.append(0 if is_view else result.nbytes)
            return result

    use_checksum_method(monkeypatch, "torch")
    with Watcher():
        tensor_checksums.compute_tensor_checksums([weight])
    assert max(allocated) <= 2 * tensor_checksums.SLICE_BYTES
    assert 0 < sum(downloaded) < weight.nbytes / 1_000


@pytest.mark.parametrize(
    ("failing_pass", "consequence", "hits"),
    [
        (0, "running uncached", [0, 128]),
        (1, "running uncached", [0, 0]),
        (2, "not storing", [0, 0]),
    ],
    ids=["constructor", "start", "store"],
)
def test_full_device_costs_only_the_caching(
    cache, monkeypatch, caplog, failing_pass, consequence, hits
):
    monkeypatch.setattr(tensor_hashes, "REMEMBERED_BYTES_MIN", REMEMBERED_BYTES_MIN)
    passes = count()
    hash_on_host = tensor_checksums._hash_on_host
    sum_on_device = tensor_checksums._sum_on_device

    def run(function, *arguments):
        if next(passes) == failing_pass:
            raise torch.OutOfMemoryError
        return function(*arguments)

    monkeypatch.setattr(tensor_checksums, "_hash_on_host", partial(run, hash_on_host))
    monkeypatch.setattr(tensor_checksums, "_sum_on_device", partial(run, sum_on_device))
    cached = make_prefix_cache(make_tiny_model(), cache)
    assert [count_hit_tokens(cached) for _ in range(3)] == [*hits, 128]
    assert list_engine_warnings(caplog) == [
        f"pinfold: {consequence}: the device has no free memory for checking the weights"
    ]


def step_fused_optimizer(model):
    embeddings = model.get_input_embeddings().weight
    embeddings.grad = torch.zeros_like(embeddings)
    embeddings.grad[PROMPT[0, 3]] = 1
    torch.optim.AdamW([embeddings], lr=1, weight_decay=0, fused=True).step()


def ablate_head_through_data(model):
    model.model.layers[0].self_attn.o_proj.weight.data[:, 16:24] = 0


@pytest.mark.parametrize("edit", [step_fused_optimizer, ablate_head_through_data])
def test_uncounted_edit_neither_loads_nor_leaves_stale_kv(cache, edit):
    cached = make_prefix_cache(make_tiny_model(), cache)
    count_hit_tokens(cached, PROMPT[:, :70])
    edit(cached.model)
    assert [count_hit_tokens(cached) for _ in range(2)] == [0, 128]
    assert count_first_hit(make_tiny_model(), cache) == 64


def test_uncounted_edit_during_the_reply_stores_nothing(cache):
    cached = make_prefix_cache(make_tiny_model(), cache)
    streamer = CallAtToken({1: lambda: ablate_head_through_data(cached.model)})
    cached.generate(PROMPT, min_new_tokens=3, max_new_tokens=3, streamer=streamer)
    assert count_first_hit(make_tiny_model(), cache) == 0


@pytest.mark.parametrize(
    ("tokens", "options", "passes"),
    [
        (60, {"max_new_tokens": 4}, 0),
        (60, {"max_new_tokens": 5}, 2),
        (60, {"max_new_tokens": 5, "num_beams": 2}, 0),
        (60, {"max_length": 64}, 0),
        (60, {"max_length": 65}, 2),
        (44, {}, 0),
        (45, {}, 2),
        (150, {"max_new_tokens": 60}, 2),
    ],
)
@pytest.mark.filterwarnings("ignore:.*max_length")
def test_call_reads_the_weights_only_if_it_can_fill_a_chunk(
    cache, monkeypatch, tokens, options, passes
):
    cached = make_prefix_cache(make_tiny_model(), cache)
    compute = Mock(wraps=live_weights.compute_tensor_checksums)
    monkeypatch.setattr(live_weights, "compute_tensor_checksums", compute)
    cached.generate(PROMPT[:, :tokens], suppress_tokens=[0, 2], **options)
    assert compute.call_count == passes
