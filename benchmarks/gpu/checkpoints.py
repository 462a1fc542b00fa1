"""Writes checkpoints with random weights, so that a run downloads no model."""

from __future__ import annotations

import shutil
import time
from collections.abc import Iterable
from pathlib import Path

import torch
import transformers
from tokenizers import Tokenizer, models, pre_tokenizers

from benchmarks.gpu.plan import Device, Plan
from benchmarks.gpu.report import Report
from benchmarks.gpu.shapes import SHAPES, Shape


def write_checkpoints(plan: Plan, report: Report, names: Iterable[str]) -> None:
    device = "cuda" if plan.device is Device.GPU else "cpu"
    for name in names:
        with report.step(f"checkpoint {name}"):
            started_s = time.monotonic()
            # An interrupted run must leave nothing that the next one would reuse.
            unfinished = plan.checkpoints / f"{name}.part"
            shutil.rmtree(unfinished, ignore_errors=True)
            write_model(SHAPES[name], unfinished, device)
            write_tokenizer(SHAPES[name], unfinished)
            unfinished.rename(plan.checkpoints / name)
            report.add("checkpoints", name, {"write_s": time.monotonic() - started_s})


def write_model(shape: Shape, folder: Path, device: str) -> None:
    config = transformers.AutoConfig.for_model(**shape.make_config())
    torch.manual_seed(0)
    with torch.device(device):
        model = transformers.AutoModelForCausalLM.from_config(config, dtype=torch.bfloat16)
    model.save_pretrained(folder, max_shard_size="5GB")


def write_tokenizer(shape: Shape, folder: Path) -> None:
    """Write one with a word for each ID, so that equal texts mean equal tokens."""
    words = {f"w{number}": number for number in range(shape.vocabulary)}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    special = {"pad_token": "w0", "bos_token": "w1", "eos_token": "w2"}
    wrapper = transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, **special)
    wrapper.save_pretrained(folder)
