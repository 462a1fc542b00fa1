"""Chains whose content follows from their keys, so that a read can be checked without records."""

import random
from uuid import uuid4

import pinfold

BLOCK = 40_000
"""Not a multiple of a slot, and large enough for shared memory."""


def make_chain(length, after=(), tenant="t"):
    """Return the keys of `length` new chunks of two blocks, behind those of `after`."""
    name = uuid4().hex
    root = after[0].root if after else name
    layout = pinfold.Layout()
    new = [
        pinfold.Key(tenant, "m", "r", layout, f"{name}/{n}", 2, root=root) for n in range(length)
    ]
    return [*after, *new]


def make_blocks(key):
    rng = random.Random(key.prefix)
    return [rng.randbytes(BLOCK), rng.randbytes(BLOCK)]


def store(cache, chain, start=0, run=4, **options):
    """Store a chain, and return whether each chunk was new."""
    chunks = list(map(make_blocks, chain[start:]))
    results = cache.store_chain(chain, chunks, start=start, run=run, **options)
    assert not [each for each in results if isinstance(each, Exception)]
    return [done.created for done in results]


def load(cache, chain):
    """Load a chain's cached prefix, check its bytes, and return its length."""
    loaded = [list(map(bytes, got.data)) for got in cache.load_prefix(chain)]
    assert loaded == list(map(make_blocks, chain[: len(loaded)]))
    return len(loaded)


def list_run_lengths(cache, chain):
    specs = [cache.describe(key).spec for key in chain]
    return list({spec.group: len(spec.chunks) for spec in specs}.values())
