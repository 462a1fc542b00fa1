"""A client process that sends itself SIGSTOP in the middle of a transfer.

Arguments: endpoint, key file, `put` or `get`, `local` or `encrypted`, and the cache key's model.
After it resumes, it prints the outcome of its call and uses its connection again.
"""

import ctypes
import os
import signal
import sys
from itertools import count

import pinfold
from pinfold.client import shared_memory
from pinfold.loops.streams import jobs
from pinfold.transport.base import MIB
from pinfold.transport.channel import Channel
from pinfold.transport.resolver import Resolver

WRITTEN = b"too-late"
STORED = b"original"
FILLER = b"new-data"
WRITE_BYTES = 8 * MIB
READ_BYTES = 32 * MIB


def make_key(model, name="stalled"):
    return pinfold.Key("a", model, "1", pinfold.Layout(), name, 1)


def stop_before_call(owner, name, number):
    function = getattr(owner, name)
    calls = count(1)

    def call(*args):
        if next(calls) == number:
            signal.raise_signal(signal.SIGSTOP)
        return function(*args)

    setattr(owner, name, call)


def put(cache, key, is_local):
    if is_local:
        jobs.count_copy_bytes_max = lambda: MIB
    stop_before_call(*((ctypes, "memmove") if is_local else (Channel, "_send_frame")), 4)
    cache.put_cache(key, [WRITTEN * (WRITE_BYTES // 8)], timeout_ms=1_500)


def get(cache, key, is_local):
    buffer = bytearray(READ_BYTES)
    if is_local:
        stop_before_call(shared_memory, "_copy_blocks", 1)
    else:
        stop_before_call(Channel, "_receive_frame", 3)
    try:
        cache.get_into(key, buffer)
        assert buffer == STORED * (READ_BYTES // 8)
    finally:
        assert is_local or FILLER not in buffer  # a client that maps a slab may see all of it


def store_and_load(cache):
    key = make_key("other", os.urandom(8).hex())
    block = os.urandom(MIB)
    cache.put_cache(key, [block])
    assert cache.get_cache(key).data[0] == block


def main(endpoint, key_file, call, path, model):
    if path == "local":
        Resolver.current = Resolver()  # the chaos agent turns Unix sockets and shared memory off
    with pinfold.connect(endpoint, key=key_file, timeout_ms=30_000) as cache:
        store_and_load(cache)
        try:
            {"put": put, "get": get}[call](cache, make_key(model), path == "local")
            print("succeeded")
        except pinfold.CallFailed as error:
            print("failed:", error)
        store_and_load(cache)


if __name__ == "__main__":
    main(*sys.argv[1:])
