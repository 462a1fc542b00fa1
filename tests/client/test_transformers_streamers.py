"""`PrefixCache` with a streamer, whose reader does not wait for the call to return."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor
from importlib import import_module
from importlib.util import find_spec

import pytest

if not all(map(find_spec, ("torch", "transformers", "peft"))):
    pytest.skip("needs torch, transformers and peft: make transformers", allow_module_level=True)

import pinfold
from pinfold.engines.transformers import streamers
from pinfold.processes.cluster import ClusterOptions
from pinfold.testing.chaos.cluster import ChaosCluster
from tests.client.test_transformers_adapter import (  # noqa: F401  fixtures
    cache_fixture,
    make_prefix_cache,
    short_pieces,
    single_torch_thread,
)
from tests.support.architectures import (
    CallAtToken,
    ask,
    build_model,
    draw_tokens,
    make_inputs,
    press_ctrl_c,
)
from tests.support.launcher import slow_clock
from tests.support.waiting import WAIT_S, assert_is_prompt, spend_time

PROMPT = draw_tokens(126, seed=0)
REPLY_TOKENS = 4
OPTIONS = make_inputs(PROMPT) | {"min_new_tokens": REPLY_TOKENS, "max_new_tokens": REPLY_TOKENS}


class Digits:
    """All that a streamer needs of a tokenizer."""

    def decode(self, tokens, **_):
        return "".join(f"{token} " for token in tokens)


class Recorder:
    def __init__(self, timeout=None):
        self.timeout = timeout
        self.puts = 0
        self.ending_threads = []
        self.ended = threading.Event()

    def put(self, _):
        self.puts += 1

    def end(self):
        self.ending_threads.append(threading.current_thread())
        self.ended.set()


@pytest.fixture(name="patient_end")
def patient_end_fixture(monkeypatch):
    """Let a store on a slow host finish before the stream's limit."""
    monkeypatch.setattr(streamers, "END_DELAY_MAX_S", 120)


def make_streamer(kind="TextIteratorStreamer", **options):
    return getattr(import_module("transformers"), kind)(Digits(), skip_prompt=True, **options)


def generate_text(model):
    return Digits().decode(model.generate(**OPTIONS)[0, len(PROMPT) :].tolist())


def run_before_stores(monkeypatch, cache, function):
    store_chain = cache.store_chain

    def run_and_store(*arguments, **options):
        function()
        return store_chain(*arguments, **options)

    monkeypatch.setattr(cache, "store_chain", run_and_store)


@pytest.mark.usefixtures("patient_end")
@pytest.mark.parametrize("name", ["Llama-3", "Gemma-3-1B"])
def test_reader_may_close_the_cache_at_the_end(tmp_path, name):
    model = build_model(name)
    streamer = make_streamer()
    with ThreadPoolExecutor(1) as thread, pinfold.LocalCache("4MiB", "16MiB", tmp_path) as cache:
        call = thread.submit(make_prefix_cache(model, cache).generate, **OPTIONS, streamer=streamer)
        text = "".join(streamer)
    assert text == generate_text(model)
    with pinfold.LocalCache("4MiB", "16MiB", tmp_path) as cache:
        assert ask(make_prefix_cache(model, cache), call.result()[0].tolist()).hit == 128


@pytest.mark.usefixtures("patient_end")
def test_only_the_end_waits_for_the_store(cache, monkeypatch):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    streamer = Recorder()
    seen = []
    run_before_stores(
        monkeypatch, cache, lambda: seen.append((streamer.puts, streamer.ended.is_set()))
    )
    with assert_is_prompt():
        cached.generate(**OPTIONS, streamer=streamer)
    assert seen == [(1 + REPLY_TOKENS, False)]
    assert streamer.ending_threads == [threading.current_thread()]


@pytest.mark.parametrize(
    ("limit_s", "timeout_s"), [(0.01, None), (0.01, 600), (600, 0.02), (600, 0)]
)
def test_slow_store_goes_on_after_the_end(cache, monkeypatch, limit_s, timeout_s):
    monkeypatch.setattr(streamers, "END_DELAY_MAX_S", limit_s)
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    streamer = Recorder(timeout_s)
    waits = []
    run_before_stores(monkeypatch, cache, lambda: waits.append(streamer.ended.wait(WAIT_S)))
    chat = cached.generate(**OPTIONS, streamer=streamer)
    assert waits == [True]
    assert len(streamer.ending_threads) == 1
    assert ask(cached, chat[0].tolist()).hit == 128


def test_streamer_without_a_timeout_stays_in_the_callers_thread(cache, monkeypatch):
    monkeypatch.setattr(streamers, "END_DELAY_MAX_S", 0)
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    streamer = Recorder()
    del streamer.timeout
    monkeypatch.setattr(
        streamers, "Thread", lambda **_: pytest.fail("a thread could end the stream")
    )
    seen = []
    run_before_stores(monkeypatch, cache, lambda: seen.append(streamer.ended.is_set()))
    cached.generate(**OPTIONS, streamer=streamer)
    assert (seen, streamer.ending_threads) == ([False], [threading.current_thread()])


@pytest.mark.parametrize("timeout_s", [None, "never", 0.001, 1, 2, 2.5, 60])
def test_end_waits_at_most_two_seconds_and_less_than_the_timeout(monkeypatch, timeout_s):
    waits = []
    with streamers.delay_end_of_stream(Recorder(timeout_s)) as arguments:
        delayed = arguments["streamer"]
        monkeypatch.setattr(delayed._released, "wait", waits.append)
        delayed.end()
    (wait_s,) = waits
    assert wait_s <= 2
    assert timeout_s in (None, "never") or wait_s <= timeout_s / 2


def test_delay_of_the_end_counts_from_the_last_token(monkeypatch):
    waits = []
    with streamers.delay_end_of_stream(Recorder()) as arguments:
        delayed = arguments["streamer"]
        monkeypatch.setattr(delayed._released, "wait", waits.append)
        slow_clock.skip(600)
        delayed.put([5])
        delayed.end()
    (wait_s,) = waits
    assert wait_s > -300


def test_call_waits_for_an_end_that_another_thread_has_begun():
    class SlowlyFailing(Recorder):
        def end(self):
            super().end()
            spend_time(0.01)
            raise BrokenPipeError

    def end_during_the_store(streamer):
        with streamers.delay_end_of_stream(streamer) as arguments:
            arguments["streamer"].end()
            assert streamer.ended.wait(WAIT_S)

    with pytest.raises(BrokenPipeError):
        end_during_the_store(SlowlyFailing(timeout=0))


@pytest.mark.parametrize("is_late", [False, True])
def test_error_of_the_end_reaches_the_caller(cache, monkeypatch, is_late):
    class Failing(Recorder):
        def end(self):
            super().end()
            raise BrokenPipeError

    cached = make_prefix_cache(build_model("Llama-3"), cache)
    streamer = Failing(0 if is_late else None)
    if is_late:
        run_before_stores(monkeypatch, cache, lambda: streamer.ended.wait(WAIT_S))
    with pytest.raises(BrokenPipeError):
        cached.generate(**OPTIONS, streamer=streamer)
    assert len(streamer.ending_threads) == 1
    assert ask(cached, PROMPT).hit == 64


def test_interrupted_store_ends_the_stream(cache, monkeypatch):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    streamer = Recorder()
    run_before_stores(monkeypatch, cache, press_ctrl_c)
    with pytest.raises(KeyboardInterrupt):
        cached.generate(**OPTIONS, streamer=streamer)
    assert len(streamer.ending_threads) == 1


def test_stopped_reply_leaves_the_stream_open_as_generate_does(cache):
    cached = make_prefix_cache(build_model("Llama-3"), cache)
    for generator in cached.model, cached:
        streamer = CallAtToken({2: press_ctrl_c})
        streamer.end = lambda: pytest.fail("the stream has ended")
        with pytest.raises(KeyboardInterrupt):
            generator.generate(**OPTIONS, streamer=streamer)


def test_stream_ends_if_no_thread_can_start(cache, monkeypatch):
    class Refused(threading.Thread):
        def start(self):
            raise RuntimeError("can't create new thread at interpreter shutdown")

    monkeypatch.setattr(streamers, "Thread", Refused)
    streamer = Recorder()
    seen = []
    run_before_stores(monkeypatch, cache, lambda: seen.append(streamer.ended.is_set()))
    make_prefix_cache(build_model("Llama-3"), cache).generate(**OPTIONS, streamer=streamer)
    assert seen == [True], "nothing could limit the reader's wait for the store"
    assert len(streamer.ending_threads) == 1


@pytest.mark.usefixtures("patient_end")
def test_asyncio_readers_next_question_hits(cache):
    cached = make_prefix_cache(build_model("Llama-3"), cache)

    async def read_and_ask(thread):
        streamer = make_streamer("AsyncTextIteratorStreamer")
        thread.submit(cached.generate, **OPTIONS, streamer=streamer)
        text = "".join([piece async for piece in streamer])
        return text, ask(cached, PROMPT).hit

    with ThreadPoolExecutor(1) as thread:
        assert asyncio.run(read_and_ask(thread)) == (generate_text(cached.model), 64)


@pytest.mark.processes
def test_paused_node_does_not_time_out_the_reader():
    with (
        ChaosCluster(ClusterOptions(("n1",), stores=())) as cluster,
        pinfold.connect(cluster.endpoint, timeout_ms=60_000) as cache,
        ThreadPoolExecutor(1) as thread,
    ):
        cached = make_prefix_cache(build_model("Llama-3"), cache)
        streamer = make_streamer(timeout=WAIT_S)
        cluster.pause("n1")
        try:
            call = thread.submit(cached.generate, **OPTIONS, streamer=streamer)
            text = "".join(streamer)
            assert not call.done(), "the store must wait for the node"
        finally:
            cluster.resume("n1")
        assert text == generate_text(cached.model)
        assert ask(cached, call.result()[0].tolist()).hit == 128
