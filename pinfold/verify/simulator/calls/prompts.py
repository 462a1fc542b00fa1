"""The keys and contents of the call model. Prompts share the start of a document."""

from __future__ import annotations

from hashlib import shake_128
from typing import Final

from pinfold.core.ids import Key, Layout
from pinfold.verify.simulator.config import Rng

Content = tuple[bytes, ...]
TENANT: Final = "team"
NODES: Final = ("n1", "n2", "n3")
STORE: Final = "shared"
BLOCKS_BY_MODEL: Final = {"small": 1, "medium": 2, "large": 3}
MODELS: Final = (*BLOCKS_BY_MODEL, *["medium"] * 3)
"""One model is popular, so that calls often meet the same keys."""
DOCUMENT_CHUNKS: Final = 8
BLOCK_BYTES: Final = 16


def draw_prompt(rng: Rng) -> list[Key]:
    """Return a document, or its start and a question."""
    model = rng.pick(MODELS)
    shared = rng.pick((1, 2, 3, 5, DOCUMENT_CHUNKS, DOCUMENT_CHUNKS, DOCUMENT_CHUNKS))
    names = [f"d{position}" for position in range(shared)]
    if shared < DOCUMENT_CHUNKS:
        question = f"q{shared}{rng.pick('ab')}"
        names += [question, f"{question}-end"]
    return [Key(TENANT, model, "1", Layout(), name, BLOCKS_BY_MODEL[model]) for name in names]


def draw_key(rng: Rng) -> Key:
    return rng.pick(draw_prompt(rng))


def draw_keys(rng: Rng) -> list[Key]:
    """Return a part of a prompt, or keys in any order and with repetitions."""
    prompt = draw_prompt(rng)
    if rng.flip_coin():
        return prompt[rng.pick((0, 0, 1, 2)) :: rng.mostly(1, 2)]
    return [rng.mostly(rng.pick(prompt), draw_key(rng)) for _ in range(rng.pick((1, 3, 6)))]


def list_sizes(key: Key) -> list[int]:
    """Return a key's block sizes. A question's last chunk is shorter, which ends a run."""
    first = BLOCK_BYTES // 2 + 1 if key.prefix.endswith("-end") else BLOCK_BYTES
    return [first + block for block in range(key.blocks)]


def format_key(key: Key) -> str:
    return f"{key.model}/{key.prefix}"


def make_content(key: Key, version: int) -> Content:
    """Return blocks that differ from those of every other key, version and position."""
    seed = f"{format_key(key)} {version}"
    return tuple(shake_128(f"{seed} {size}".encode()).digest(size) for size in list_sizes(key))
