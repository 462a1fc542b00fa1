"""Derives the cache keys of a prompt's chunks from its token IDs."""

from __future__ import annotations

import struct
from hashlib import sha256
from typing import TYPE_CHECKING, Any

from pinfold.core.ids import Key, Layout

if TYPE_CHECKING:
    from pinfold.engines.identity import Identity


def chain_keys(
    tokens: Any,
    model: Identity | tuple[str, str],
    layout: Layout,
    blocks: int,
    *,
    chunk_tokens: int = 64,
    tenant: str = "default",
    salt: str = "",
) -> list[Key]:
    """Return one cache key per complete chunk of a prompt.

    Pass the keys to `find_prefix`, `load_prefix` and `store_chain`.

    - `tokens`: the token IDs of one prompt, as a sequence, array or tensor. Each key hashes all
      tokens up to its chunk's end.
    - `model`: a `pinfold.engines.identity.Identity`, or a pair of model name and revision.
    - `layout`, `blocks`: the layout of a block, and the number of blocks per chunk.
    - `salt`: prompts share chunks only if their salts are equal.

    Raises ValueError for a batch of prompts, non-integer tokens or an invalid `model` or
    `chunk_tokens`.
    """
    name: Any = getattr(model, "name", model)
    if not isinstance(name, tuple | list) or len(name) != 2:
        raise ValueError(f"model must be an Identity or a pair of name and revision, got {model!r}")
    if not hasattr(chunk_tokens, "__index__") or chunk_tokens < 1:
        raise ValueError(f"chunk_tokens must be a positive integer, got {chunk_tokens!r}")
    ids = tokens.tolist() if hasattr(tokens, "tolist") else list(tokens)
    try:
        if len(ids) == 1 and isinstance(ids[0], list):
            ids = ids[0]
        packed = struct.pack(f"<{len(ids)}q", *ids)
    except (struct.error, TypeError):
        raise ValueError("tokens must be the integer token IDs of one prompt") from None
    prefix_hash = sha256(sha256(salt.encode()).digest())
    keys: list[Key] = []
    for end in range(chunk_tokens, len(ids) + 1, chunk_tokens):
        start = end - chunk_tokens
        root = keys[0].prefix if keys else ""
        prefix_hash.update(packed[8 * start : 8 * end])
        keys.append(
            Key(
                tenant,
                name[0],
                name[1],
                layout,
                prefix_hash.hexdigest()[:32],
                blocks,
                tokens=(start, end),
                root=root,
            )
        )
    return keys
