"""`PrefixCache` against transformers' plain `generate`: hits, misses and what a start costs."""

from __future__ import annotations

import multiprocessing
import os
from concurrent.futures import ProcessPoolExecutor
from statistics import median
from typing import Any, Final

import torch
from transformers import AutoModelForCausalLM

import pinfold
from benchmarks.gpu.engine import make_prompt
from benchmarks.gpu.node import run_node
from benchmarks.gpu.plan import GIB, Device, Plan
from benchmarks.gpu.report import CheckError, Figures, Report
from benchmarks.gpu.timing import Timed, time_call
from pinfold.engines.transformers import PrefixCache

OPTIONS: Final = {
    "max_new_tokens": 1,
    "do_sample": False,
    "output_logits": True,
    "return_dict_in_generate": True,
}
QUESTION_TOKENS: Final = 40
QUESTIONS: Final = 3
FIRST_DOCUMENT_TOKENS: Final = 1_024
CHECKSUM_PASSES: Final = 4
LOGIT_ERROR_MAX: Final = 0.2
"""Relative to a plain call. bfloat16's rounding gives 3%, and another document over 100%."""


def measure_transformers(plan: Plan, report: Report) -> None:
    # The first call must hash the weights, whatever earlier runs have left in the user's folder.
    os.environ["XDG_CACHE_HOME"] = str(plan.scratch / "cache")
    model = _load_model(plan)
    size = f"{plan.sizes.host_cache_bytes}B"
    with report.step("transformers start"):
        _measure_starts(plan, report, model)
    with report.step("transformers checksum"):
        report.add("transformers", "checksum", _measure_checksum(model))
    tiers = {
        "dram": {"dram": size},
        "hbm": {"hbm": size, "dram": f"{GIB}B", "device": plan.device.torch_name},
    }
    for tier, sizes in tiers.items():
        with report.step(f"transformers {tier}"), pinfold.LocalCache(**sizes) as cache:
            cached = PrefixCache(model, cache)
            _measure_document(cached, "warm-up", FIRST_DOCUMENT_TOKENS)
            rows = []
            for length in plan.sizes.transformers_lengths:
                rows.append(_measure_document(cached, "document", length))
                report.add("transformers", f"{tier} {length}", rows[-1])
            if not all(row["logit_error"] <= LOGIT_ERROR_MAX for row in rows):
                raise CheckError("the logits differ from those of plain generate")
            if not any(row["cached_tokens"] for row in rows):
                raise CheckError("no hit was loaded")


def _load_model(plan: Plan) -> Any:
    device = "cuda" if plan.device is Device.GPU else "cpu"
    checkpoint = plan.checkpoints / plan.sizes.large_shape
    model = AutoModelForCausalLM.from_pretrained(
        checkpoint, dtype=torch.bfloat16, device_map=device
    )
    # Its first call loads the kernels, with or without a cache.
    _generate(model, _make_input(model, "first", FIRST_DOCUMENT_TOKENS, 0))
    return model


def _make_input(model: Any, name: str, length: int, question: int) -> torch.Tensor:
    document = make_prompt(f"{name} {length}", length)
    tokens = document + make_prompt(f"question {question}", QUESTION_TOKENS)
    return torch.tensor([tokens], device=model.device)


def _generate(generator: Any, tokens: torch.Tensor) -> Timed:
    """Return the time and the logits of the first token."""
    seconds, output = time_call(generator.generate, tokens, **OPTIONS)
    return Timed(seconds, output.logits[0].float())


def _measure_starts(plan: Plan, report: Report, model: Any) -> None:
    """Time the first call of this process, and of a second one that finds its hashes and chunks."""
    with run_node(plan, "transformers", dram_bytes=2 * GIB) as cluster:
        report.add("transformers", "first process", _measure_start(model, cluster.endpoint))
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            second = process.submit(_measure_start_of_new_model, plan, cluster.endpoint).result()
    report.add("transformers", "second process", second)
    if not second["cached_tokens"]:
        raise CheckError("a second process misses what the first has stored")


def _measure_start_of_new_model(plan: Plan, endpoint: str) -> Figures:
    return _measure_start(_load_model(plan), endpoint)


def _measure_start(model: Any, endpoint: str) -> Figures:
    # A long prompt, whose hit is worth loading.
    tokens = _make_input(model, "first", 4 * FIRST_DOCUMENT_TOKENS, 0)
    plain = _generate(model, tokens)
    with pinfold.connect(endpoint) as cache:
        constructor_s, cached = time_call(PrefixCache, model, cache)
        first = _generate(cached, tokens)
        cached_tokens = cached.cached_tokens
        second = _generate(cached, tokens)
    return {
        "constructor_s": constructor_s,
        "first_call_s": first.seconds,
        "second_call_s": second.seconds,
        "plain_s": plain.seconds,
        "cached_tokens": cached_tokens,
    }


def _measure_checksum(model: Any) -> Figures:
    """Time the pass over the weights with which each call notices a change."""
    from pinfold.engines.identity.tensor_checksums import compute_tensor_checksums

    weights = list(model.parameters())
    passes = [time_call(compute_tensor_checksums, weights) for _ in range(CHECKSUM_PASSES)]
    if any(each.result != passes[0].result for each in passes):
        raise CheckError("the checksum of unchanged weights changes")
    return {
        "pass_ms": median(each.seconds for each in passes) * 1_000,
        "weights_gb": sum(weight.nbytes for weight in weights) / 1e9,
    }


def _measure_document(cached: Any, name: str, length: int) -> Figures:
    """The first question about the document is a miss, and the others are hits."""
    inputs = [_make_input(cached.model, name, length, number) for number in range(QUESTIONS)]
    plain = [_generate(cached.model, tokens) for tokens in inputs]
    miss, *hits = replies = [_generate(cached, tokens) for tokens in inputs]
    errors = [
        (ours.result - theirs.result).norm() / theirs.result.norm()
        for ours, theirs in zip(replies, plain, strict=True)
    ]
    plain_s = min(each.seconds for each in plain)
    hit_s = min(each.seconds for each in hits)
    return {
        "plain_ms": plain_s * 1_000,
        "miss_ms": miss.seconds * 1_000,
        "hit_ms": hit_s * 1_000,
        "miss_to_plain": miss.seconds / plain_s,
        "hit_to_plain": hit_s / plain_s,
        "cached_tokens": cached.cached_tokens,
        "logit_error": torch.stack(errors).max().item(),
        "hits_ms": [each.seconds * 1_000 for each in hits],
    }
