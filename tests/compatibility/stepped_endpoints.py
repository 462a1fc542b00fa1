"""Runs the embedded endpoints of any release on virtual time, as `test_embedded.py` directs.

Standard input has pickled calls of `Endpoints`, and standard output their results.
"""

import pickle
import sys

from pinfold import embed
from pinfold.client.calls import make_get_request, make_put_request
from pinfold.core.client.calls import Do
from pinfold.core.commands import Move
from pinfold.core.ids import group_id

KEY = embed.Key("t", "m", "1", embed.Layout(), "p", 20)


class Endpoints:
    def __init__(self):
        self.now = 0
        self.endpoints = {}

    def start(self, name):
        self.now = 0
        clock = {"clock_ms": lambda: self.now}
        if name == "directory":
            self.endpoints[name] = embed.DirectoryEndpoint(**clock)
        elif name == "client":
            self.endpoints[name] = embed.ClientEndpoint(name, **clock)
        else:
            self.endpoints[name] = embed.NodeEndpoint(name, bytearray(4 << 20), **clock)

    def step(self, name, now, messages):
        self.now = now
        for data in messages:
            self.endpoints[name].receive(data)
        return self.endpoints[name].step()

    def put(self, name, blocks):
        self.call = self.endpoints[name].submit(make_put_request(KEY, blocks, node="w1").op)

    def move(self, name):
        self.call = self.endpoints[name].submit(Do(Move(group_id(KEY), "w2")))

    def get(self, name):
        self.call = self.endpoints[name].submit(make_get_request(KEY).op)

    def describe_read(self, name):
        got = self.call.result(0)
        return got.route.node, list(got.data)


if __name__ == "__main__":
    endpoints = Endpoints()
    while sys.stdin.buffer.peek():
        method, *arguments = pickle.load(sys.stdin.buffer)  # noqa: S301  # from the test
        pickle.dump(getattr(endpoints, method)(*arguments), sys.stdout.buffer)
        sys.stdout.buffer.flush()
