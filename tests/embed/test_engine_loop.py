"""The guide's engine loop, with pages of 2 MiB, while the node and the directory die."""

from contextlib import ExitStack
from zlib import crc32

import pytest

from pinfold import embed
from tests.support.embed_hosts import read_guide_programs
from tests.support.launcher import slow_clock
from tests.support.waiting import wait_until

PAGE_BYTES = 2 << 20
REPLY_TOKENS = 3


class Request:
    def __init__(self, first_token):
        self.prompt = list(range(first_token, first_token + 33))
        self.pages = [[bytearray(PAGE_BYTES)] for _ in range(3)]
        self.cached_pages = 0
        self.reply = []
        self.is_freed = False


class Model:
    """Each token of a reply depends on every byte of one page."""

    def prefill(self, request, first_page):
        for number in range(first_page, len(request.pages)):
            request.pages[number][0][:] = bytes([request.prompt[16 * number]]) * PAGE_BYTES

    def decode(self, requests):
        for request in requests:
            request.reply.append(crc32(request.pages[len(request.reply)][0]))
        return [request for request in requests if len(request.reply) == REPLY_TOKENS]

    def free_pages(self, request):
        request.is_freed = True
        for (block,) in request.pages:
            block[:] = bytes(PAGE_BYTES)


class Host(ExitStack):
    def __init__(self):
        super().__init__()
        self.store = embed.DictStore()
        self.endpoints = {}
        self.threads = {}

    def send(self, address, data):
        if address in self.endpoints:
            self.endpoints[address].receive(data)

    def serve(self, endpoint):
        self.endpoints[endpoint.address] = endpoint
        thread = embed.ServingThread(endpoint, self.send)
        self.threads[endpoint.address] = self.enter_context(thread)
        return endpoint

    def start(self, name):
        if name == "directory":
            self.serve(embed.DirectoryEndpoint(self.store))
        else:
            self.serve(embed.NodeEndpoint(name, bytearray(32 << 20)))


def finish(engine, *requests, skip_s=0):
    def step():
        slow_clock.skip(skip_s)
        engine.step()
        return all(request.is_freed for request in requests)

    wait_until(step, "the requests finish")
    for request in requests:
        uncached = [crc32(bytes([token]) * PAGE_BYTES) for token in request.prompt[::16]]
        assert request.reply == uncached


def count_hits(engine, first_token):
    engine.add(request := Request(first_token))
    finish(engine, request)
    return request.cached_pages


def is_node_back(host):
    slow_clock.skip(0.5)  # a new node must outwait the lease of its predecessor
    return host.endpoints["w1"].driver.machine.state.link.incarnation


@pytest.mark.parametrize("victims", [["w1"], ["directory"], ["w1", "directory"]], ids="+".join)
def test_engine_decodes_while_servers_are_dead(victims, caplog):
    guide = {}
    exec(read_guide_programs()["engine_loop.py"], guide)  # noqa: S102  # trusted
    guide["THREADS"] = 2
    with Host() as host:
        host.start("directory")
        host.start("w1")
        cache = host.serve(embed.BlockingClientEndpoint())
        cache.wait_for_nodes("w1")
        engine = guide["Engine"](cache, Model())
        wait_until(lambda: count_hits(engine, 1) == 2, "a prompt hits")
        engine.add(storing := Request(2))
        wait_until(engine.calls[storing].done, "the lookup misses")

        with slow_clock.freeze():  # no call times out, so a step that waited would never return
            for name in victims:
                host.threads[name].stop()
            engine.step()
            engine.add(loading := Request(1))
            engine.add(skipping := Request(1))
            for _ in range(REPLY_TOKENS):
                engine.step()
            assert len(storing.reply) == len(skipping.reply) == REPLY_TOKENS
            assert not storing.is_freed
            assert not loading.reply

        finish(engine, storing, loading, skipping, skip_s=0.5)
        assert loading.cached_pages == 0
        assert "pages were not stored" in caplog.text
        for name in victims:
            host.start(name)
        wait_until(lambda: is_node_back(host), "the node registers", 120)
        wait_until(lambda: count_hits(engine, 3) == 2, "hits return")
        engine.threads.shutdown()
