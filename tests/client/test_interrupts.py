"""An interrupt at any moment leaves a connection usable or closed, and its folder free.

The profiler raises it where CPython runs signal handlers: when a function starts and when a
built-in call returns, except the one that enters a `with` block. Each such place in the source is
tried once.
"""

import os
import sys
from contextlib import ExitStack, suppress
from itertools import count

import pytest

import pinfold
from pinfold.loops.client.future import CallFuture
from tests.support.measuring import list_running_threads
from tests.support.processes import make_default_cluster
from tests.support.waiting import wait_until

# Python drops an interrupt that arrives in a finalizer.
pytestmark = [
    pytest.mark.processes,
    pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning"),
]
DATA = os.urandom(2**16)
NUMBERS = count()


def make_chain():
    return [pinfold.Key("t", "m", "1", pinfold.Layout(), str(next(NUMBERS)), 1) for _ in range(2)]


def interrupt_everywhere(action, error=KeyboardInterrupt):
    """Run `action` until no new place is left, and yield each interrupt with its traceback."""
    tried = set()
    raised = []

    def interrupt(frame, event, function):
        if event == "c_return" and function.__name__ == "__enter__":
            return
        place = frame.f_code, frame.f_lasti, frame.f_back.f_code, frame.f_back.f_lasti
        if event in ("call", "c_return") and place not in tried:
            tried.add(place)
            if frame.f_code.co_filename != __file__:
                raised.append(error())
                raise raised[0]

    while True:
        with suppress(error):
            sys.setprofile(interrupt)
            try:
                action()
            finally:
                sys.setprofile(None)
        if not raised:
            break
        yield raised.pop()
    assert len(tried) > 20


@pytest.fixture(scope="module")
def cluster():
    with make_default_cluster("n1") as cluster:
        yield cluster


@pytest.fixture(params=["local", "cluster", "cells"])
def cache(request, cluster, monkeypatch):
    if request.param == "local":
        cache = pinfold.LocalCache(dram="64MiB")
    else:  # reads use streams
        monkeypatch.setattr("pinfold.client.loop.Loop.shared_memory", {})
        cache = pinfold.connect("a=" * (request.param == "cells") + cluster.endpoint)
    with cache:
        yield cache


@pytest.mark.parametrize("error", [KeyboardInterrupt, ArithmeticError])
def test_interrupted_load_leaves_its_buffers_alone(cache, error):
    chain = make_chain()
    buffers = [bytearray(len(DATA)) for _ in range(2)]
    cache.store_chain(chain, [[DATA]] * 2, run=2)
    for _ in interrupt_everywhere(lambda: cache.load_prefix(chain, buffers), error):
        buffers[0][:4] = buffers[1][:4] = b"mine"
        assert [got.data[0] == DATA for got in cache.load_prefix(chain)] == [True, True]
        assert buffers[0][:4] == buffers[1][:4] == b"mine"


def test_interrupted_store_can_be_repeated(cache):
    chain = make_chain()

    def store():
        return cache.store_chain(chain, [[DATA]] * 2, run=2)

    for _ in interrupt_everywhere(store):
        assert not [each for each in store() if isinstance(each, pinfold.CallFailed)]
        assert cache.get_cache(chain[1]).data[0] == DATA
        chain = make_chain()


def test_interrupted_pin_leaves_no_hold(cache):
    key = make_chain()[0]
    cache.put_cache(key, [DATA])
    for _ in interrupt_everywhere(lambda: cache.pin_cache(key)):
        cache.release_request("other")  # ordered after the pin
        wait_until(lambda: not cache.describe(key).holds, "the pin is released", 10)


def test_futures_work_after_an_interrupt(cache):
    key = make_chain()[0]
    cache.put_cache(key, [DATA])

    def read():
        return cache.submit_get_into(key, bytearray(len(DATA))).result(30).data[0]

    for _ in interrupt_everywhere(read):
        assert read() == DATA


def test_call_can_be_abandoned_again_while_the_loop_cancels_it(cache):
    class CanceledDuringWait(CallFuture):
        def wait(self, timeout_s=None):
            self.confirm_cancel()
            return super().wait(timeout_s)

    future = CanceledDuringWait(lambda: None)
    cache._loop.abandon_call(future)
    assert not future.mark_ended()
    cache._loop.abandon_call(future)
    assert future.cancelled()


@pytest.mark.own_process
def test_interrupted_opening_frees_the_folder(tmp_path):
    before = list_running_threads()
    caches = []

    def open_cache():
        caches.append(pinfold.LocalCache("4MiB", "16MiB", tmp_path))

    open_cache()
    caches.pop().close()
    for _ in interrupt_everywhere(open_cache):
        wait_until(lambda: caches or list_running_threads() <= before, "its threads end", 10)
        while caches:
            caches.pop().close()
    caches.pop().close()


def test_interrupted_closing_keeps_the_data(tmp_path):
    def open_and_store():
        cache = stack.enter_context(pinfold.LocalCache("4MiB", "64MiB", tmp_path))
        assert all(cache.get_cache(key).data[0] == DATA for key in keys[-1:])
        keys.append(make_chain()[0])
        cache.put_cache(keys[-1], [DATA])
        return cache

    with ExitStack() as stack:
        keys = []
        caches = [open_and_store()]
        for _ in interrupt_everywhere(lambda: caches[-1].close()):  # noqa: PLW0108
            try:
                assert caches[-1].find_prefix(keys[-1:]) == 1
            except pinfold.WorldError:
                caches.append(open_and_store())
        assert len(caches) > 1
