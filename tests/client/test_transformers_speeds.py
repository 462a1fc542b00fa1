"""`PrefixCache` on a slow cache. Only the model's passes and the cache's batches take time."""

from importlib.util import find_spec
from itertools import count
from statistics import median
from unittest.mock import MagicMock, Mock

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import torch

import pinfold
from pinfold.core.client.calls import GetGroup
from pinfold.engines.identity import live_weights
from pinfold.engines.transformers import cached_call, layers, speeds
from tests.client.test_transformers_adapter import (  # noqa: F401  a fixture
    list_engine_warnings,
    make_prefix_cache,
    single_torch_thread,
)
from tests.support.architectures import add_probe, build_model, draw_tokens, make_inputs
from tests.support.engine_cluster import raise_deadline_reached

CHUNK = 8
TOKENS = 4 * CHUNK + 1
TOKEN_S = 0.01
CHUNK_S = CHUNK * TOKEN_S
PLAIN_S = TOKENS * TOKEN_S
CHECKSUM_S = 0.2 * PLAIN_S


class Program:
    """A model and a cache on a virtual clock. `load` and `store` are multiples of a prefill."""

    def __init__(self, patch, cache, name="Llama-3"):
        self.now_s = 0.0
        self.token_s = TOKEN_S
        self.load = self.store = 2.0
        self.loads = self.stores = 0
        self._seeds = count(1)
        model = build_model(name)
        embed = torch.nn.Embedding.forward
        run_requests = cache._run_requests
        compute_checksums = live_weights.compute_tensor_checksums

        def compute(layer, ids):
            self.now_s += ids.numel() * self.token_s
            return embed(layer, ids)

        def transfer(requests, timeout_ms):
            is_load = isinstance(requests[0].op, GetGroup)
            self.loads += is_load
            self.stores += not is_load
            self.now_s += len(requests) * CHUNK_S * (self.load if is_load else self.store)
            return run_requests(requests, timeout_ms)

        def read_weights(tensors):
            self.now_s += CHECKSUM_S
            return compute_checksums(tensors)

        add_probe(patch, torch.nn.Embedding, "forward", compute)
        patch.setattr(cache, "_run_requests", transfer)
        patch.setattr(live_weights, "compute_tensor_checksums", read_weights)
        for module in cached_call, speeds:
            patch.setattr(module, "monotonic", lambda: self.now_s)
        self.cached = make_prefix_cache(model, cache, chunk_tokens=CHUNK)

    def ask(self, seed=0, tokens=TOKENS, **options):
        """Return the time of a call, relative to that of a plain one."""
        inputs = make_inputs(draw_tokens(tokens, seed))
        started_s = self.now_s
        self.cached.generate(**inputs, max_new_tokens=1, **options)
        return (self.now_s - started_s) / (tokens * self.token_s)

    def ask_new(self, **options):
        return self.ask(next(self._seeds), **options)

    def list_hits(self, calls, **options):
        return [self.ask(**options) and self.cached.cached_tokens > 0 for _ in range(calls)]


@pytest.fixture(name="start")
def start_fixture(monkeypatch):
    with pinfold.LocalCache("16MiB") as cache:
        yield lambda *arguments: Program(monkeypatch, cache, *arguments)


@pytest.mark.parametrize("work", ["hits", "misses"])
@pytest.mark.parametrize("name", ["Llama-3", "LFM2", "Mamba-2"])
def test_cache_at_half_the_prefills_rate_soon_costs_nothing(start, caplog, name, work):
    program = start(name)
    ask = program.ask if work == "hits" else program.ask_new
    assert min(ask() for _ in range(4)) > 2
    later = [ask() for _ in range(11)]
    assert median(later) <= 1.15
    assert sum(each > 1.15 for each in later) <= 1
    [warning] = list_engine_warnings(caplog)
    assert "loading takes longer than computing" in warning


@pytest.mark.parametrize("work", ["hits", "misses"])
def test_hits_return_with_the_first_probe_of_a_fast_cache(start, work):
    program = start()
    ask = program.ask if work == "hits" else program.ask_new
    for _ in range(4):
        ask()
    program.load = 0.1
    program.store = 0.5
    assert [ask() == pytest.approx(1) for _ in range(9)] == [True] * 8 + [False]
    assert program.list_hits(2, seed=100) == [False, True]


@pytest.mark.parametrize("work", ["hits", "misses"])
def test_probes_take_a_tenth_of_the_time(start, work):
    program = start()
    program.load = program.store = 20
    ask = program.ask if work == "hits" else program.ask_new
    *_, probe = [ask() for _ in range(13)]
    assert probe > 15
    program.now_s += 9 * (probe - 1.4) * PLAIN_S - 10 * PLAIN_S
    assert max(ask() for _ in range(10)) == pytest.approx(1)
    program.now_s += 2 * probe * PLAIN_S
    assert ask() > 15


def test_slightly_slower_hits_are_skipped(start):
    program = start()
    program.load = 1.3
    assert program.list_hits(5) == [False, True, True, True, False]


@pytest.mark.parametrize(("load", "store"), [(0.9, 0.9), (1.1, 1.1), (1.1, 10), (0.5, 10)])
def test_hits_go_on_until_two_transfers_have_lost_50_ms(start, caplog, load, store):
    program = start()
    program.load = load
    program.store = store
    assert program.list_hits(7) == [False] + [True] * 6
    assert (program.loads, list_engine_warnings(caplog)) == (6, [])


def test_slow_stores_go_on_while_their_hits_are_fast(start, monkeypatch):
    monkeypatch.setattr(cached_call, "READ_BACK_CHUNKS_MAX", 1)
    program = start()
    program.load = 0.9
    for _ in range(6):
        program.ask_new()
    assert program.stores == 6
    program.load = 1.3
    for _ in range(6):
        program.ask_new()
    assert program.stores == 9


def test_fast_stores_end_if_their_hits_are_slow(start):
    """A batch never skips the cache as a whole, so it shows the decisions of each step."""
    program = start()
    program.store = 0.1
    samples = {"do_sample": True, "num_return_sequences": 2}
    assert program.list_hits(5, **samples) == [False, True, True, True, False]
    for _ in range(4):
        assert program.ask_new(**samples) < 4
    assert program.stores == 2


def test_store_of_a_batch_does_not_count_as_its_prefill(start):
    program = start()
    program.store = 10
    samples = {"do_sample": True, "num_return_sequences": 2}
    assert program.list_hits(5, **samples) == [False, True, True, True, False]


def test_store_of_many_states_is_judged_by_its_longest_hit(start, monkeypatch):
    monkeypatch.setattr(cached_call, "STATE_TOKENS", CHUNK)
    program = start("LFM2")
    *_, last = [program.ask_new(tokens=8 * CHUNK + 1) for _ in range(5)]
    assert last == pytest.approx(1)


def test_slow_source_leaves_the_hits_of_a_fast_one(start, monkeypatch):
    program = start()
    source = ""
    monkeypatch.setattr(cached_call.CallTransfers, "name_source", lambda *_: source)
    hits = {}
    for source, program.load in [("DRAM", 0.1), ("SSD", 2)] * 5:
        hits.setdefault(source, []).extend(program.list_hits(1))
    assert hits == {"DRAM": [False] + [True] * 4, "SSD": [True] * 3 + [False] * 2}


def test_hits_return_if_the_prefill_gets_slower(start):
    program = start()
    assert program.list_hits(5)[-1] is False
    program.token_s *= 3
    assert program.list_hits(4) == [False, False, True, True]


def test_call_with_images_is_neither_measured_nor_skipped():
    measured = speeds.Speeds(on_skip=lambda: None)
    image_call = speeds.CallTimer(measured, is_text=False)
    text_call = speeds.CallTimer(measured, is_text=True)
    measured.record_prefill(64, 0.1)
    for call in image_call, text_call:
        assert not text_call.should_skip_load("node", 1, 64)
        for _ in range(3):
            call.record_load("node", 1, 64, 1.0, is_whole=True)
    assert text_call.should_skip_load("node", 1, 64)
    assert not image_call.should_skip_load("node", 1, 64)
    assert not image_call.record_store(1, 64, 1.0)


def test_fast_hit_that_ends_before_the_last_tokens_ends_the_skipping(start):
    program = start()
    assert program.list_hits(4, tokens=TOKENS + 2) == [False, True, True, True]
    program.load = 0.1
    assert program.list_hits(10, tokens=TOKENS + 2) == [False] * 8 + [True] * 2


def test_samples_share_their_prefill_while_the_cache_is_slow(start):
    program = start()
    assert program.list_hits(5)[-1] is False
    assert program.ask(do_sample=True, num_return_sequences=2) < 1.5


def test_only_a_call_with_new_states_skips_a_store_and_it_copies_none(start, monkeypatch, caplog):
    program = start("LFM2")
    source = "DRAM"
    monkeypatch.setattr(cached_call.CallTransfers, "name_source", lambda *_: source)
    program.load = program.store = 0.1
    assert program.list_hits(2) == [False, True]
    source = "SSD"
    program.load = program.store = 2
    for _ in range(4):
        program.ask_new()
    source = "DRAM"
    program.load = 0.1
    assert (program.list_hits(1), list_engine_warnings(caplog)) == ([True], [])
    monkeypatch.setattr(layers.CacheFormat, "copy_states", None)
    program.ask_new()
    assert len(list_engine_warnings(caplog)) == 1


@pytest.mark.parametrize("is_refused", [False, True], ids=["evicted", "refused"])
def test_store_that_leaves_no_chunks_does_not_measure_their_hits(start, monkeypatch, is_refused):
    program = start()

    def store_nothing(*_, **__):
        program.stores += 1
        program.now_s += 2 * PLAIN_S
        if is_refused:
            raise_deadline_reached()
        return []

    monkeypatch.setattr(pinfold.LocalCache, "store_chain", store_nothing)
    for _ in range(6):
        program.ask_new()
    assert (program.stores, program.loads) == (6, 0 if is_refused else 5)


@pytest.fixture(name="measured")
def measured_fixture():
    """A chunk of 64 tokens takes 0.1 s to compute, and two transfers have lost time."""
    measured = speeds.Speeds(on_skip=lambda: None)
    measured.record_prefill(64, 0.1)
    for _ in range(2):
        measured.record_transfer(64, 1.0)
    return measured


def test_load_that_has_stopped_early_counts_only_if_it_has_lost_time(measured):
    call = speeds.CallTimer(measured, is_text=True)
    for seconds in 1.0, 1.0, 1.0, 0.001:
        call.record_load("node", 1, 64, seconds, is_whole=False)
    assert call.should_skip_load("node", 1, 64)


def test_fast_store_is_read_back_only_until_its_source_has_a_rate(measured):
    call = speeds.CallTimer(measured, is_text=True)
    for _ in range(3):
        assert call.record_store(1, 64, 0.01)
        call.record_read_back("node", 1, 0.01, unread_s=0)
    assert not call.record_store(1, 64, 0.01)


def test_prefill_includes_the_device_but_no_transfer_or_later_token(monkeypatch):
    steps_s = []
    monkeypatch.setattr(speeds, "monotonic", lambda: sum(steps_s))
    measured = Mock()
    scores = MagicMock()
    scores[0, 0].item = lambda: steps_s.append(2)  # the device is still computing
    call = speeds.CallTimer(measured, is_text=True)
    [process] = call.add_logits_processor(None)
    call.start_prefill(64)
    steps_s += [1, 10]
    call.record_read_back("node", 1, 10, unread_s=0)
    for _ in range(2):
        assert process(None, scores) is scores
    measured.record_prefill.assert_called_once_with(64, 3)


def test_each_probe_follows_eight_calls_that_skip(measured):
    assert [measured.take_probe() for _ in range(18)] == ([False] * 8 + [True]) * 2
