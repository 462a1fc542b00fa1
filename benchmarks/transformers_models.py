"""CPU time to the first token with and without `PrefixCache`: `make demo-transformers`.

Gemma 3 1B and Qwen3.5 0.8B have their real widths and random weights. Each has one period of its
layer pattern, and the same share of its vocabulary. The time includes the cache's own threads, and
its writes to disk. Exits with 1 if a ratio exceeds its limit, or if the cache changes the logits.
"""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from statistics import median
from tempfile import TemporaryDirectory
from typing import Any, NamedTuple

import torch
from transformers import AutoConfig, AutoModelForCausalLM

import pinfold
from benchmarks.measure import format_figure
from benchmarks.transformers_prefix import MODEL
from pinfold.engines.transformers import PrefixCache

CONFIGS: dict[str, dict[str, Any]] = {
    "Gemma 3": {
        "model_type": "gemma3_text",
        "num_hidden_layers": 6,
        "vocab_size": 262_144 * 6 // 26,
        "hidden_size": 1152,
        "intermediate_size": 6912,
        "num_attention_heads": 4,
        "num_key_value_heads": 1,
        "head_dim": 256,
        "sliding_window": 512,
    },
    "Qwen3.5": {
        "model_type": "qwen3_5_text",
        "num_hidden_layers": 4,
        "vocab_size": 248_320 * 4 // 24,
        "hidden_size": 1024,
        "intermediate_size": 3584,
        "num_attention_heads": 8,
        "num_key_value_heads": 2,
        "head_dim": 256,
        "linear_num_key_heads": 16,
        "linear_num_value_heads": 16,
        "linear_key_head_dim": 128,
        "linear_value_head_dim": 128,
    },
}
DOCUMENT_TOKENS = 1_290
QUESTION_TOKENS = 64, 16
"""The first question ends in a later chunk than the document, so its last state is of no use."""
SHARED_TOKENS = 512
BATCH_QUESTION_TOKENS = 8, 16, 24, 32
ROUNDS = 3
MISS_RATIO_MAX = 1.3
HIT_RATIO_MAX = 0.4
LOGIT_ERROR_MAX = 1e-4
WRITE_BEHIND_S = 0.3


class Sample(NamedTuple):
    uncached_s: float
    cached_s: float
    hit_tokens: int


class Row(NamedTuple):
    name: str
    samples: list[Sample]
    ratio_max: float


def draw_tokens(count: int) -> torch.Tensor:
    return torch.randint(3, 30_000, (count,))


def make_inputs(*prompts: torch.Tensor) -> dict[str, Any]:
    ids = torch.nn.utils.rnn.pad_sequence(list(prompts), batch_first=True, padding_side="left")
    return {"input_ids": ids, "attention_mask": (ids != 0).long()}


def time_first_token(generator: Any, inputs: dict[str, Any]) -> tuple[float, torch.Tensor]:
    """Return the CPU seconds and the logits."""
    started_s = time.process_time()
    output = generator.generate(
        **inputs,
        max_new_tokens=1,
        pad_token_id=0,
        output_logits=True,
        return_dict_in_generate=True,
    )
    time.sleep(WRITE_BEHIND_S)
    return time.process_time() - started_s, output.logits[0]


def compare_calls(cached: PrefixCache, inputs: dict[str, Any]) -> Sample:
    uncached_s, expected = time_first_token(cached.model, inputs)
    cached_s, logits = time_first_token(cached, inputs)
    error = (logits - expected).abs().max() / expected.abs().max()
    if not error <= LOGIT_ERROR_MAX:
        sys.exit(f"the cache changed the logits by a relative {error:.1e}")
    return Sample(uncached_s, cached_s, cached.cached_tokens)


def measure_questions(name: str, cache: pinfold.LocalCache) -> Iterator[Row]:
    model = AutoModelForCausalLM.from_config(AutoConfig.for_model(**CONFIGS[name])).eval()
    cached = PrefixCache(model, cache)
    misses = []
    hits = []
    for _ in range(ROUNDS):
        document = draw_tokens(DOCUMENT_TOKENS)
        first, second = [torch.cat([document, draw_tokens(count)]) for count in QUESTION_TOKENS]
        misses.append(compare_calls(cached, make_inputs(first)))
        hits.append(compare_calls(cached, make_inputs(second)))
    yield Row(f"{name}: first question, a miss", misses, MISS_RATIO_MAX)
    yield Row(f"{name}: second question", hits, HIT_RATIO_MAX)


def measure_batch(cache: pinfold.LocalCache) -> Row:
    cached = PrefixCache(AutoModelForCausalLM.from_pretrained(MODEL, dtype=torch.float32), cache)
    shared = draw_tokens(SHARED_TOKENS)
    time_first_token(cached, make_inputs(shared))
    prompts = [torch.cat([shared, draw_tokens(count)]) for count in BATCH_QUESTION_TOKENS]
    sample = compare_calls(cached, make_inputs(*prompts))
    return Row("SmolLM2: batch of four", [sample], HIT_RATIO_MAX)


def report_rows(rows: list[Row]) -> bool:
    """Print a table, and return whether each row meets its limit."""
    print("| Call | Tokens loaded | Uncached | Cached | Ratio | Limit |\n|---|--:|--:|--:|--:|--:|")
    is_too_slow = False
    for name, samples, ratio_max in rows:
        uncached_s, cached_s, hit_tokens = map(median, zip(*samples, strict=True))
        ratio = median(sample.cached_s / sample.uncached_s for sample in samples)
        is_too_slow |= ratio > ratio_max
        print(
            f"| {name} | {hit_tokens:,} | {format_figure(uncached_s)} s "
            f"| {format_figure(cached_s)} s | {ratio:.2f} | {ratio_max:.2f} |"
        )
    return not is_too_slow


def main() -> int:
    torch.set_num_threads(1)
    torch.manual_seed(0)
    with (
        TemporaryDirectory(prefix="pinfold-bench-") as folder,
        pinfold.LocalCache(ssd="10GiB", path=folder) as cache,
    ):
        rows = [row for name in CONFIGS for row in measure_questions(name, cache)]
        rows.append(measure_batch(cache))
    return int(not report_rows(rows))


if __name__ == "__main__":
    sys.exit(main())
