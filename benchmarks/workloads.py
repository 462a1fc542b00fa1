"""Request streams for hit-rate measurements. Each request is the list of IDs of its prompt's full
blocks.
"""

from __future__ import annotations

import json
from itertools import accumulate
from pathlib import Path
from random import Random

Chains = list[list[int]]
BLOCK_TOKENS = 512


def load_public_trace(path: Path) -> Chains:
    lines = map(json.loads, path.read_text().splitlines())
    return [
        chain
        for line in lines
        if (chain := line["hash_ids"][: line["input_length"] // BLOCK_TOKENS])
    ]


def _make_document_chain(number: int) -> list[int]:
    """Return a document's chain of 4 to 28 blocks, 16 on average."""
    return [number * 32 + index for index in range(4 + number * 7 % 25)]


def make_zipf_chains(
    requests: int = 12_000, documents: int = 20_000, exponent: float = 0.9, seed: int = 1
) -> Chains:
    """Return independent requests for documents with Zipf popularity."""
    weights = list(accumulate((rank + 1) ** -exponent for rank in range(documents)))
    return list(
        map(
            _make_document_chain,
            Random(seed).choices(range(documents), cum_weights=weights, k=requests),
        )
    )


def make_chains_with_changing_working_set(
    requests: int = 12_000,
    documents: int = 1_000,
    phases: int = 8,
    exponent: float = 0.6,
    seed: int = 1,
) -> Chains:
    """Return Zipf requests whose working set is replaced completely in each phase."""
    chains = make_zipf_chains(requests, documents, exponent, seed)
    return [
        [block + index * phases // requests * documents * 32 for block in chain]
        for index, chain in enumerate(chains)
    ]
