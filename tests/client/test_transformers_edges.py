"""`PrefixCache` at the boundaries of chunks, windows, states and pieces, and in a full folder."""

import random
import weakref
from functools import partial
from importlib.util import find_spec
from itertools import product

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import pinfold
from pinfold.engines.transformers import cached_call, costs, layers
from pinfold.engines.transformers.transfers import CallTransfers
from pinfold.loops.client.read_counts import ReadCounts
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import add_probe, ask, build_model, draw_tokens, make_inputs
from tests.support.waiting import wait_until

CHUNK = 4
WINDOW = 6
STATE = 8
PIECE = 5
RECURRENT = {"LFM2", "LFM3", "Qwen3.5-text", "Mamba-2", "Falcon-H1"}
WINDOWED = {"Gemma-3-1B", "Gemma-4-text", "LFM3"}


@pytest.fixture(name="short_distances")
def short_distances_fixture(monkeypatch):
    monkeypatch.setattr(cached_call, "STATE_TOKENS", STATE)
    monkeypatch.setattr(cached_call, "PIECE_TOKENS", PIECE)
    monkeypatch.setattr(layers, "RECENT_TOKENS_MAX", 3)


def wrap_model(name, cache):
    settings = {"sliding_window": WINDOW} if name in WINDOWED else {}
    return make_prefix_cache(build_model(name, **settings), cache, chunk_tokens=CHUNK)


def round_to_chunks(tokens):
    return tokens // CHUNK * CHUNK


def check_conversation(cached, name, length, reply, addition):
    """Ask, repeat, continue and repeat again, so that each stored token is loaded."""
    prompt = draw_tokens(length, seed=1_000 * length + 20 * reply + addition)
    stored = 0
    for _ in range(2):
        answer = ask(cached, prompt, reply=reply, tolerance=1e-4)
        assert answer.hit == stored, (length, reply, addition)
        if name in RECURRENT:
            stored = repeated = round_to_chunks(len(prompt) - 1)
        else:
            stored = round_to_chunks(len(answer.tokens) - 1)
            repeated = min(round_to_chunks(len(prompt)), len(prompt) - 1)
        assert ask(cached, prompt, reply=1, tolerance=1e-4).hit == repeated
        prompt = answer.tokens + draw_tokens(addition, seed=length)
    assert ask(cached, prompt, reply=1, tolerance=1e-4).hit == stored


@pytest.mark.usefixtures("short_distances")
@pytest.mark.parametrize("name", ["Llama-3", "Gemma-3-1B", "LFM3"])
def test_each_boundary_gives_equal_logits(cache, name):
    cached = wrap_model(name, cache)
    for length in range(CHUNK - 1, STATE + 2):
        check_conversation(cached, name, length, reply=1 + length % CHUNK, addition=length)


@pytest.mark.slow
@pytest.mark.usefixtures("short_distances")
@pytest.mark.parametrize("name", sorted({"Llama-3"} | RECURRENT | WINDOWED))
def test_each_pair_of_lengths_gives_equal_logits(name):
    lengths = [*range(1, STATE + 2), 2 * STATE - 1, 2 * STATE, 2 * STATE + 1]
    replies = 1, CHUNK, WINDOW - 1, WINDOW + 1
    with pinfold.LocalCache("256MiB") as cache:
        cached = wrap_model(name, cache)
        for number, (length, reply) in enumerate(product(lengths, replies)):
            check_conversation(cached, name, length, reply, addition=number % (2 * PIECE + 1))


@pytest.mark.usefixtures("short_distances")
@pytest.mark.parametrize("name", ["Llama-3", "Qwen3-VL", "Gemma-3-1B", "LFM3"])
def test_drawn_batches_give_equal_logits(cache, monkeypatch, name):
    """Rows, padding, samples and lengths meet each choice of passes."""
    rng = random.Random(name)
    cached = wrap_model(name, cache)
    document = draw_tokens(24, seed=0)
    hits = 0
    for number in range(14):
        monkeypatch.setattr(costs, "SHORT_TOKENS", rng.choice([0, 2 * PIECE, 1_000, 1_000]))
        shared = document[: rng.randint(1, len(document))]
        rests = [rng.randint(1, 3 * PIECE) for _ in range(rng.randint(1, 3))]
        if name in WINDOWED or rng.random() < 0.4:  # a padded prompt must fit into the window
            rests = rests[:1] * len(rests)
        rows = [shared + draw_tokens(rest, 10 * number + row + 1) for row, rest in enumerate(rests)]
        options = {"do_sample": True, "num_return_sequences": 2} if rng.random() < 0.3 else {}
        hits += bool(ask(cached, *rows, tolerance=1e-4, **options).hit)
    assert hits >= 4


@pytest.mark.usefixtures("short_distances")
@pytest.mark.parametrize(
    ("name", "window"), [("Llama-3", 0), ("Gemma-3-1B", 7), ("Gemma-3-1B", 13), ("LFM3", 11)]
)
def test_drawn_conversations_give_equal_logits(cache, monkeypatch, name, window):
    """Hits, prompts and replies end on either side of each boundary, and some loads stop early."""
    rng = random.Random(window)
    model = build_model(name, **({"sliding_window": window} if window else {}))
    cached = make_prefix_cache(model, cache, chunk_tokens=CHUNK)
    load = CallTransfers.load

    def load_some(self, keys, buffers):
        arriving = rng.choice([len(keys)] * 3 + [rng.randrange(len(keys))])
        return load(self, keys[:arriving], buffers[:arriving])

    monkeypatch.setattr(CallTransfers, "load", load_some)
    hits = 0
    for conversation in range(5):
        tokens = []
        for turn in range(4):
            monkeypatch.setattr(costs, "SHORT_TOKENS", rng.choice([0, 1_000, 1_000]))
            kept = rng.choice([len(tokens), rng.randint(0, len(tokens))])
            prompt = tokens[:kept] + draw_tokens(rng.randint(1, 6), 10 * conversation + turn)
            hit, tokens = ask(cached, prompt, reply=rng.randint(1, 9), tolerance=1e-4)
            hits += bool(hit)
    assert hits >= 4


def record_passes(monkeypatch, model):
    """Return a list that gets the tokens of each pass. A hook would disable the cache."""
    passes = []
    kind = type(model.get_input_embeddings())
    forward = kind.forward

    def record(self, ids):
        passes.append(ids.shape[1])
        return forward(self, ids)

    add_probe(monkeypatch, kind, "forward", record)
    return passes


@pytest.mark.usefixtures("short_distances")
@pytest.mark.parametrize("rows", [1, 2])
@pytest.mark.parametrize("name", ["Qwen3-VL", "Gemma-3-1B", "LFM3"])
def test_no_pass_after_a_hit_exceeds_a_piece(cache, monkeypatch, name, rows):
    cached = wrap_model(name, cache)
    shared = draw_tokens(STATE, seed=0)
    ask(cached, [*shared, 5])
    passes = record_passes(monkeypatch, cached.model)
    for rest in PIECE - 1, PIECE, PIECE + 1, 2 * PIECE, 2 * PIECE + 1:
        prompts = [shared + draw_tokens(rest, seed=10 * rest + row) for row in range(rows)]
        passes.clear()
        options = {"do_sample": True, "num_return_sequences": rows}
        assert ask(cached, *prompts, reply=1, **options).hit == STATE
        *own, _uncached = passes
        assert sum(own) == rest
        assert max(own) <= PIECE


def test_small_hit_before_a_long_rest_is_ignored(cache):
    cached = make_prefix_cache(build_model("Llama-3", num_hidden_layers=1), cache)
    shared = draw_tokens(64, seed=0)
    short, long = (shared + draw_tokens(costs.SHORT_TOKENS + n, seed=n + 1) for n in (0, 1))
    hits = [ask(cached, prompt).hit for prompt in (shared, short, long, long)]
    assert hits == [0, 64, 0, len(long) - 1]


def test_batch_with_a_long_rest_takes_one_pass_and_stores(cache, monkeypatch):
    cached = make_prefix_cache(build_model("Llama-3", num_hidden_layers=1), cache)
    shared = draw_tokens(70, seed=0)
    prompts = [shared + draw_tokens(2_100, seed) for seed in (1, 2)]
    passes = record_passes(monkeypatch, cached.model)
    assert [ask(cached, *prompts, reply=1).hit for _ in range(2)] == [0, 0]
    assert passes == [2_170] * 4
    assert ask(cached, shared).hit == 64


def test_wide_model_uses_a_smaller_share():
    model = build_model("Llama-3", head_dim=128)
    described = layers.CacheFormat(model(**make_inputs([5])).cache)
    assert not costs.is_prefix_worth_using(model.config, described, 1_000, 8_000)
    model.config.update({"hidden_size": 4_096, "num_attention_heads": 32})
    assert costs.is_prefix_worth_using(model.config, described, 1_000, 8_000)


def test_each_loaded_layer_is_freed_before_the_next_is_copied(cache, monkeypatch):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    prompt = draw_tokens(140, seed=0)
    ask(cached, prompt)
    loaded = weakref.WeakSet()
    remaining = []
    allocate = layers.TensorFormat.allocate
    mlp = type(cached.model.model.layers[0].mlp)
    forward = mlp.forward

    def allocate_and_track(self):
        tensor = allocate(self)
        loaded.add(tensor.untyped_storage())
        return tensor

    def count_and_forward(self, hidden):
        remaining.append(len(loaded))
        return forward(self, hidden)

    monkeypatch.setattr(layers.TensorFormat, "allocate", allocate_and_track)
    add_probe(monkeypatch, mlp, "forward", count_and_forward)
    cached.generate(**make_inputs(prompt), max_new_tokens=1)
    assert remaining == [6, 4, 2, 0] + [0] * 4  # the last token has a pass of its own


def test_window_that_never_fills_keeps_no_history(cache, monkeypatch):
    monkeypatch.delattr(cached_call, "WindowHistory")
    cached = make_prefix_cache(build_model("Phi-4-mini"), cache)
    assert [ask(cached, draw_tokens(140, seed=0)).hit for _ in range(2)] == [0, 128]


def list_uses(cache):
    return [uses for _, uses in cache._loop.transport._directory.machine.capture_usage().uses]


def test_ignored_hit_counts_as_a_use(cache, monkeypatch):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    ask(cached, draw_tokens(70, seed=0))
    monkeypatch.setattr(costs, "SHORT_TOKENS", 0)
    assert ask(cached, draw_tokens(120, seed=0)).hit == 0
    assert list_uses(cache) == [2]


def test_loaded_state_counts_as_used_before_any_read_is_reported(cache, monkeypatch):
    monkeypatch.setattr(ReadCounts, "make_reports", lambda *_: ())
    cached = make_prefix_cache(build_model("Mamba-2"), cache)
    assert [ask(cached, draw_tokens(70, seed=0)).hit for _ in range(2)] == [0, 64]
    assert set(list_uses(cache)) == {2}


def draw_documents(seed):
    """Return new documents, each followed by a recent one and a favorite. Then ask an old one."""
    rng = random.Random(seed)
    rounds = [(new, max(0, new - rng.randint(1, 2)), 0) for new in range(1, 13)]
    return [*sum(rounds, ()), 1]


def list_hits(model, open_cache, documents):
    hits = []
    with open_cache() as cache:
        cached = make_prefix_cache(model, cache)
        node = cache._loop.transport._node.machine.state
        for document in documents:
            wait_until(lambda: not node.unwritten, "the folder has the last call's groups")
            cached.generate(**make_inputs(draw_tokens(270, document)), max_new_tokens=1)
            hits.append(cached.cached_tokens)
    return hits


@pytest.mark.parametrize(
    ("name", "ssd"), [("Llama-3", "1700KiB"), ("Gemma-3-1B", "1700KiB"), ("LFM2", "1MiB")]
)
def test_reopened_full_folder_keeps_the_hits_of_an_open_one(tmp_path, name, ssd):
    model = build_model(name)
    documents = draw_documents(seed=0)
    open_cache = partial(pinfold.LocalCache, "4MiB", ssd)
    expected = list_hits(model, partial(open_cache, tmp_path / "open"), documents)
    reopen = partial(open_cache, tmp_path / "reopened")
    hits = [hit for document in documents for hit in list_hits(model, reopen, [document])]
    assert hits[-1] == 0, "the folder must have evicted the first document"
    once_full = slice(len(documents) // 2, None)
    assert sum(hits[once_full]) >= 0.9 * sum(expected[once_full]) > 8 * 256
