"""Decode two requests from a shared prefix that is pinned in a node's torch pool.

The model writes K and V into reserved pages, and attends to them through a page table. Between
tokens, other groups fill the pool and are moved and evicted. Needs PyTorch.
"""

from contextlib import ExitStack, suppress

import torch

from pinfold import Key, Layout
from pinfold.embed import (
    BlockingClientEndpoint,
    CallFailed,
    DirectoryEndpoint,
    NodeEndpoint,
    ServingThread,
)

LAYERS = 2
WIDTH = 64
VOCABULARY = 256
PAGE_TOKENS = 8
NEW_TOKENS = 24
PAGE = (2, PAGE_TOKENS, WIDTH)  # K and V of one layer; a group has one page per layer
PREFIX = b"You are a helpful assistant. Be brief.  "
PROMPTS = [list(PREFIX + b"What is a pin?"), list(PREFIX + b"Name a cache.")]

torch.manual_seed(0)
torch.set_num_threads(1)
torch.set_default_dtype(torch.float64)  # so that rounding cannot change a token
EMBEDDING, POSITION, HEAD = torch.randn(3, VOCABULARY, WIDTH)
WEIGHTS = torch.randn(LAYERS, 4, WIDTH, WIDTH) * 2 / WIDTH**0.5


def predict(tokens, start, attend):
    """Return the token after `tokens`, which begin at position `start`."""
    x = EMBEDDING[tokens] + POSITION[start : start + len(tokens)]
    for layer, weights in enumerate(WEIGHTS):
        q, k, v = torch.nn.functional.layer_norm(x, (WIDTH,)) @ weights[:3]
        x = x + attend(layer, q, k, v) @ weights[3]
    return int((HEAD @ x[-1]).argmax())


def decode_without_cache(prompt):
    def attend(_layer, q, k, v):
        return torch.nn.functional.scaled_dot_product_attention(q, k, v, is_causal=True)

    tokens = list(prompt)
    for _ in range(NEW_TOKENS):
        tokens.append(predict(tokens, 0, attend))
    return tokens


def make_key(tokens):
    return Key("team", "tiny", "r1", Layout(torch.float64, PAGE), bytes(tokens).hex(), LAYERS)


class Request:
    """A sequence whose K and V exist only in the pool. `held` releases its pages."""

    def __init__(self, name, prompt, cache, node, pool, held):
        self.name = name
        self.cache = cache
        self.node = node
        self.pool = pool
        self.held = held
        self.tokens = list(prompt)
        self.table = []
        self.length = 0
        held.callback(cache.release_request, name)
        chain = [make_key(prompt[:end]) for end in range(PAGE_TOKENS, len(prompt), PAGE_TOKENS)]
        self.table += held.enter_context(node.view(cache.pin_prefix(chain, request=name))).pages
        cached = len(self.table) // LAYERS
        self.length = cached * PAGE_TOKENS
        print(f"{name}: {self.length} of {len(prompt)} prompt tokens are cached")
        for index in range(cached, len(chain)):
            with self.reserve(chain[index], parent=chain[index - 1] if index else None) as group:
                for _ in range(PAGE_TOKENS):
                    self.feed_token()
                group.seal()
            held.enter_context(node.view(cache.pin_cache(chain[index], request=name)))

    def reserve(self, key, parent=None):
        group = self.cache.reserve(
            self.node, key, self.pool[0].nbytes, parent=parent, request=self.name, keep_pin=True
        )
        self.table += group.pages
        return group

    def feed_token(self):
        if len(self.table) // LAYERS * PAGE_TOKENS == self.length:
            # Pages of the response are private, so they are never sealed.
            self.held.enter_context(self.reserve(make_key(f"{self.name}/{self.length}".encode())))
        token = predict([self.tokens[self.length]], self.length, self.attend)
        self.length += 1
        return token

    def attend(self, layer, q, k, v):
        pages = [self.pool[page] for page in self.table[layer::LAYERS]]  # no copies
        pages[-1] = pages[-1][:, : self.length % PAGE_TOKENS + 1]
        pages[-1][:, -1] = torch.cat([k, v])
        scores = torch.cat([page[0] @ q[0] for page in pages]) / WIDTH**0.5
        shares = scores.softmax(0).split(PAGE_TOKENS)
        return sum(share @ page[1] for share, page in zip(shares, pages, strict=True))

    def decode_token(self):
        while self.length < len(self.tokens) - 1:
            self.feed_token()
        self.tokens.append(self.feed_token())


def disturb(cache, key, should_move):
    """Store a group that would poison any attention to it. Return whether it moved to w2."""
    cache.put_cache(key, list(torch.full((LAYERS, *PAGE), torch.nan)), node="w1")
    with suppress(CallFailed):  # it may already be on w2, or evicted
        if should_move:
            awaited = cache.await_settled(key, cache.move_cache(key, "w2").move)
            return awaited.outcome == "settled" and cache.get_cache(key).route.node == "w2"
    return False


def main(held):
    pool = torch.zeros(48, *PAGE)
    node = NodeEndpoint("w1", pool)
    cache = BlockingClientEndpoint()
    others = DirectoryEndpoint(), NodeEndpoint("w2", torch.zeros(16, *PAGE))
    endpoints = {each.address: each for each in (*others, node, cache)}
    for endpoint in endpoints.values():
        held.enter_context(ServingThread(endpoint, lambda to, data: endpoints[to].receive(data)))
    held.enter_context(cache).wait_for_nodes("w1", "w2")

    requests = [Request(f"request {n}", PROMPTS[n], cache, node, pool, held) for n in (0, 1)]
    print(f"the requests share {len(set(requests[0].table) & set(requests[1].table))} pages")
    keys = []
    moved = 0
    for number, request in enumerate(requests * NEW_TOKENS):
        request.decode_token()
        keys.append(make_key([number]))
        moved += disturb(cache, keys[-1], should_move=number % 3 == 0)
    evicted = len(keys) - len(cache.locate(keys, prefix=False).routes)
    print(f"meanwhile, {moved} other groups were moved and {evicted} evicted")
    for request, prompt in zip(requests, PROMPTS, strict=True):
        assert request.tokens == decode_without_cache(prompt)
        print(f"{request.name}: as without a cache: {request.tokens[len(prompt) :]}")


if __name__ == "__main__":
    with ExitStack() as stack:
        main(stack)
