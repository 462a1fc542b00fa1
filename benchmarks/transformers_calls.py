"""CPU time to the first token with images and with beams: `make demo-transformers`.

SmolVLM gets each image as one tile. Its cut version has random weights, one layer in its encoder
and two in its text model, so that a very long text takes seconds. The time includes the cache's own
threads, and its writes to disk. Exits with 1 if a ratio exceeds its limit, or if the cache changes
the logits.
"""

from __future__ import annotations

import sys
from collections.abc import Iterator, Sequence
from random import Random
from tempfile import TemporaryDirectory
from typing import Any

import torch
from PIL import Image
from transformers import (
    AutoConfig,
    AutoModelForCausalLM,
    AutoModelForImageTextToText,
    AutoProcessor,
)

import pinfold
from benchmarks.transformers_models import (
    ROUNDS,
    Row,
    Sample,
    compare_calls,
    draw_tokens,
    report_rows,
    time_first_token,
)
from benchmarks.transformers_prefix import MODEL
from pinfold.engines.transformers import PrefixCache

IMAGE_MODEL = "HuggingFaceTB/SmolVLM-256M-Instruct"
TILE = 512, 512
QUESTIONS = "What color is the shape?", "Which shape do you see?"
LONG_TOKENS = 4_000
VERY_LONG_TOKENS = 16_000
DOCUMENT_TOKENS = 300
QUESTION_TOKENS = 12
BEAMS = 3
IMAGE_HIT_RATIO_MAX = 0.15
IMAGE_MISS_RATIO_MAX = 1.15
TURNS = 4
ADDED_IMAGE_RATIO_MAX = 0.45
BEAMS_RATIO_MAX = 0.35


def process_chat(processor: Any, seeds: Sequence[int], question: str) -> dict[str, Any]:
    """Return the inputs of a chat that asks one question about each image."""
    pixel_bytes = 3 * TILE[0] * TILE[1]
    images = [Image.frombytes("RGB", TILE, Random(seed).randbytes(pixel_bytes)) for seed in seeds]
    ask = {"role": "user", "content": [{"type": "image"}, {"type": "text", "text": question}]}
    reply = {"role": "assistant", "content": [{"type": "text", "text": "It is noise."}]}
    messages = [ask, reply] * (len(seeds) - 1) + [ask]
    text = processor.apply_chat_template(messages, add_generation_prompt=True)
    return dict(processor(text=text, images=images, return_tensors="pt"))


def compare_last_turns(cached: PrefixCache, processor: Any) -> list[Sample]:
    """Time a turn that adds a new image to a cached chat."""
    earlier = range(ROUNDS, ROUNDS + TURNS - 1)
    time_first_token(cached, process_chat(processor, earlier, QUESTIONS[0]))
    chats = [process_chat(processor, [*earlier, seed], QUESTIONS[0]) for seed in range(ROUNDS)]
    return [compare_calls(cached, chat) for chat in chats]


def compare_long_texts(cached: PrefixCache, inputs: dict[str, Any], tokens: int) -> list[Sample]:
    """Time new texts after an image that is cached."""
    time_first_token(cached, inputs)
    samples = []
    for _ in range(ROUNDS):
        ids = torch.cat([inputs["input_ids"], draw_tokens(tokens)[None]], dim=1)
        longer = inputs | {"input_ids": ids, "attention_mask": torch.ones_like(ids)}
        samples.append(compare_calls(cached, longer))
    return samples


def measure_images(processor: Any, cache: pinfold.LocalCache) -> Iterator[Row]:
    model = AutoModelForImageTextToText.from_pretrained(IMAGE_MODEL, dtype=torch.float32)
    cached = PrefixCache(model, cache)
    misses = []
    hits = []
    for seed in range(ROUNDS):
        first, second = [process_chat(processor, [seed], question) for question in QUESTIONS]
        misses.append(compare_calls(cached, first))
        hits.append(compare_calls(cached, second))
    yield Row("SmolVLM: first question, a miss", misses, IMAGE_MISS_RATIO_MAX)
    yield Row("SmolVLM: second question", hits, IMAGE_HIT_RATIO_MAX)
    turns = compare_last_turns(cached, processor)
    yield Row("SmolVLM: fourth turn, with a fourth image", turns, ADDED_IMAGE_RATIO_MAX)
    samples = compare_long_texts(cached, first, LONG_TOKENS)
    yield Row(f"SmolVLM: {LONG_TOKENS:,} new tokens after the image", samples, IMAGE_MISS_RATIO_MAX)


def measure_very_long_text(processor: Any, cache: pinfold.LocalCache) -> Row:
    config = AutoConfig.from_pretrained(IMAGE_MODEL)
    config.vision_config.num_hidden_layers = 1
    config.text_config.num_hidden_layers = 2
    config.text_config.max_position_embeddings = 2 * VERY_LONG_TOKENS
    model = AutoModelForImageTextToText.from_config(config, dtype=torch.float32).eval()
    inputs = process_chat(processor, [0], QUESTIONS[0])
    samples = compare_long_texts(PrefixCache(model, cache), inputs, VERY_LONG_TOKENS)
    name = f"Cut SmolVLM: {VERY_LONG_TOKENS:,} new tokens after the image"
    return Row(name, samples, IMAGE_MISS_RATIO_MAX)


def measure_beams(cache: pinfold.LocalCache) -> Row:
    cached = PrefixCache(AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32), cache)
    hits = []
    for _ in range(ROUNDS):
        document = draw_tokens(DOCUMENT_TOKENS)
        first, second = [
            {
                "input_ids": torch.cat([document, draw_tokens(QUESTION_TOKENS)])[None],
                "num_beams": BEAMS,
            }
            for _ in QUESTIONS
        ]
        time_first_token(cached, first)
        hits.append(compare_calls(cached, second))
    return Row("SmolLM2: second question with three beams", hits, BEAMS_RATIO_MAX)


def main() -> int:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    processor = AutoProcessor.from_pretrained(IMAGE_MODEL, do_image_splitting=False)
    with (
        TemporaryDirectory(prefix="pinfold-bench-") as folder,
        pinfold.LocalCache(ssd="10GiB", path=folder) as cache,
    ):
        rows = list(measure_images(processor, cache))
        rows.append(measure_very_long_text(processor, cache))
        rows.append(measure_beams(cache))
    return int(not report_rows(rows))


if __name__ == "__main__":
    sys.exit(main())
