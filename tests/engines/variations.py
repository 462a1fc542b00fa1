"""What users vary between engines, drawn for one seed of the differential test."""

import random

from attrs import field, frozen

from tests.engines.drafts import MTP_SHAPE
from tests.engines.forked import RESETS

MODELS = {
    "full": {"family": "Llama", "num_hidden_layers": 3},
    "window": {"family": "Gemma2", "num_hidden_layers": 4},
    "mla": {"family": "DeepseekV2"},
    "recurrent": {"family": "Qwen3Next"},
}
MORE_MODELS = {
    "recurrent with strong states": {"family": "Qwen3Next", "recurrent_gain": 5},
    "recurrent with MTP": MTP_SHAPE,
    "mla with MTP": {"family": "DeepseekV3"},
    "recurrent with one KV head": {"family": "Qwen3Next", "num_key_value_heads": 1},
}
"""Variants of the family that their name starts with."""
ENGINE_OPTIONS = {
    "mla": {"compilation_config": {"custom_ops": ["none"]}},
    "recurrent": {"dtype": "bfloat16"},
}
MULTIPROCESS = {"distributed_executor_backend": "mp"}
LAYOUTS = {
    "one worker": {},
    "tensor parallel": {"tensor_parallel_size": 2} | MULTIPROCESS,
    "two hosts": {"tensor_parallel_size": 2, "nnodes": 2} | MULTIPROCESS,
    "pipeline": {"pipeline_parallel_size": 2} | MULTIPROCESS,  # unequal stages for "full"
}
NGRAM = {
    "method": "ngram",
    "num_speculative_tokens": 3,
    "prompt_lookup_max": 2,
    "prompt_lookup_min": 1,
}


@frozen
class Setting:
    """A flag or a variable in which the second engine differs from the first."""

    flags: dict = field(factory=dict)
    environment: dict = field(factory=dict)
    draft: dict = field(factory=dict)
    """Entries of `speculative_config`, and the `seed` of the draft model's weights."""
    is_neutral: bool = False


YARN = {
    "rope_type": "yarn",
    "factor": 4.0,
    "original_max_position_embeddings": 4096,
    "rope_theta": 10000.0,
}
STATE_LAYOUT = Setting(environment={"VLLM_SSM_CONV_STATE_LAYOUT": "DS"})
ANY_MODEL = (
    Setting({"block_size": 64}),
    Setting({"prefix_caching_hash_algo": "sha256_cbor"}),
    Setting(environment={"VLLM_FLOAT32_MATMUL_PRECISION": "high"}),
    Setting({"max_num_seqs": 2}, is_neutral=True),
    Setting({"max_model_len": 896}, is_neutral=True),
    Setting({"seed": 1}, is_neutral=True),
    Setting(environment={"VLLM_SERVICE_HOST": "10.0.0.1"}, is_neutral=True),
    Setting(environment={"VLLM_NIXL_SIDE_CHANNEL_PORT": "5700"}, is_neutral=True),
)
DIFFERENCES = (
    ("text", "full", (Setting({"hf_overrides": {"rope_parameters": YARN}}), *ANY_MODEL)),
    ("text", "recurrent with strong states", (STATE_LAYOUT,)),
    ("eagle", "full", (Setting(draft={"num_speculative_tokens": 3}, is_neutral=True),)),
    ("text", "window", (Setting({"disable_hybrid_kv_cache_manager": True}), *ANY_MODEL[:2])),
    ("mtp", "recurrent with MTP", (Setting(draft={"num_speculative_tokens": 3}), STATE_LAYOUT)),
    ("text", "mla", ANY_MODEL[1:]),
    ("eagle", "full", (Setting(draft={"seed": 4}), *ANY_MODEL)),
    ("text", "recurrent with one KV head", (STATE_LAYOUT, *ANY_MODEL[3:])),
    ("mtp", "recurrent with MTP", ANY_MODEL[3:]),
    ("text", "window", (Setting(environment=STATE_LAYOUT.environment, is_neutral=True),)),
)
"""Tasks and models, each with the settings of which a seed draws one."""
HINTS = ("cpu.retain", "cpu.release", "cpu.invalidate")
REQUEST_ARGUMENTS = {
    "resumable": (),
    "priority": [{"arguments": {"priority": priority}} for priority in (-2, -1, 1)],
    "sampling_params": [
        {"sampling": {"skip_reading_prefix_cache": True}},
        {"sampling": {"prompt_logprobs": 0}},
        {"sampling": {"n": 2}},
    ],
    "abort_immediately": (),
    "kv_hints": [{"arguments": {"kv_hints": hint, "session_id": "session"}} for hint in HINTS],
}
"""The arguments of vLLM's `Request` that change scheduling or blocks, with entries for a prompt.

`session_id` matters only to `kv_hints`. The scenario itself sends those without entries.
"""
POOL = {"eviction_policy": "lru"}
ARGUMENT_CASES = (
    ("resumable", "full", {}),
    ("resumable", "window", {"offload_prompt_only": False}),
    ("resumable", "full", POOL | {"offload_prompt_only": False}),
    ("priority", "full", {}),
    ("sampling_params", "full", POOL),
    ("abort_immediately", "full", {}),
    ("kv_hints", "full", POOL),
)
"""Arguments, each with a model and the connectors' options."""


@frozen
class EngineChoice:
    """The choices of one engine. Only `layout` and `setting` can change its identity."""

    layout: str
    flags: dict = field(factory=dict)
    tier: str = "dram"
    uses_tcp: bool = False
    setting: Setting = Setting(is_neutral=True)


@frozen
class Variation:
    """A model, two engines, and what their users do."""

    model: str
    engines: tuple
    task: str = "text"
    """"text", "lora", "speculation" with n-grams, "eagle", "mtp", "pooling" or "image"."""
    extra: dict = field(factory=dict)
    """Options of both connectors."""
    names_images: bool = False
    """Whether clients name images by UUIDs, which are unique only within an engine."""
    resets: tuple = ()
    """The first engine's reset after each batch, as `(kind, weights to load or None)`."""

    argument: str = ""
    """The entry of `REQUEST_ARGUMENTS` with which some requests are sent."""

    @property
    def family(self):
        return self.model.split()[0]

    @property
    def is_shared(self):
        first, second = self.engines
        return second.setting.is_neutral and (
            first.layout == second.layout or "shards" in self.extra
        )


def draw_equal_engines(seed):
    """Text on two equal engines. Sixteen consecutive seeds cover every family and layout."""
    engine = EngineChoice(list(LAYOUTS)[(seed + seed // 4) % 4])
    return Variation(list(MODELS)[seed % 4], (engine, engine))


def draw_variation(seed, can_speculate=True):
    """Ten consecutive seeds cover every task and family."""
    rng = random.Random(f"variation {seed}")
    task, family = [
        ("text", "full"),
        ("image", "full"),
        ("text", "window"),
        ("lora", "full"),
        ("text", "mla"),
        ("pooling", rng.choice(["full", "window"])),
        ("image", "full"),
        ("text", "recurrent"),
        ("speculation" if can_speculate else "text", rng.choice(["full", "window"])),
        ("text", rng.choice(["full", "window", "mla"])),
    ][seed % 10]
    layouts = ["one worker"] * 3 + ["tensor parallel", "two hosts"]
    extra = {}
    sharing = rng.choice(["equal", "equal", "equal", "shards", "shards", "pool", "unequal"])
    if sharing == "shards" and family != "recurrent":
        extra["shards"] = 1 if family == "mla" else 2
        pair = rng.sample(["one worker", rng.choice(layouts[3:])], 2)
    elif sharing == "pool":
        extra["eviction_policy"] = "lru"
        pair = [rng.choice(layouts[:4])] * 2
    else:
        layouts += ["pipeline"] * (task in ("text", "lora"))
        pair = [rng.choice(layouts)] * 2 if sharing != "unequal" else rng.sample(layouts[2:], 2)
    common = _draw_flags(rng, task, family)
    if task == "image" and rng.random() < 0.5:  # the usual way to serve an OCR model
        common |= {"enable_prefix_caching": False, "mm_processor_cache_gb": 0}
    engines = tuple(
        EngineChoice(
            layout,
            common if rng.random() < 0.7 else _draw_flags(rng, task, family),
            rng.choice(["dram", "dram", "ssd"]),
            rng.random() < 0.3,
        )
        for layout in pair
    )
    weights = [None, "trained", "trained", "original"] if rng.random() < 0.7 else [None]
    if family == "recurrent":  # on a CPU, vLLM's reload damages it even without a cache
        weights = [None]
    resets = tuple((rng.choice(RESETS), rng.choice(weights)) for _ in range(3))
    return Variation(family, engines, task, extra, task == "image" and rng.random() < 0.3, resets)


def draw_differing_engines(seed, can_speculate=True):
    """Two engines that differ in one setting. Ten consecutive seeds cover `DIFFERENCES`."""
    rng = random.Random(f"difference {seed}")
    rows = [row for row in DIFFERENCES if can_speculate or row[0] == "text"]
    task, model, settings = rows[seed % len(rows)]
    has_two_ranks = model.endswith("one KV head") or rng.random() < 0.2
    layout = "tensor parallel" if has_two_ranks else "one worker"
    flags = {"async_scheduling": rng.random() < 0.5} if task == "text" else {}
    second = EngineChoice(layout, flags, setting=rng.choice(settings))
    return Variation(model, (EngineChoice(layout, flags), second), task)


def draw_sharded_mtp(seed):
    """MLA with MTP on one and two ranks. Two consecutive seeds cover both directions."""
    engines = EngineChoice("one worker"), EngineChoice("tensor parallel")
    return Variation("mla with MTP", engines[::-1] if seed % 2 else engines, "mtp", {"shards": 1})


def draw_request_arguments(seed):
    """Requests with an argument that changes their scheduling, on two equal engines.

    Consecutive seeds cover `ARGUMENT_CASES`. Later rounds draw the model and the path too.
    """
    rng = random.Random(f"argument {seed}")
    argument, model, extra = ARGUMENT_CASES[seed % len(ARGUMENT_CASES)]
    if seed >= len(ARGUMENT_CASES):
        model = rng.choice(["full", "window", "mla"])
        extra = rng.choice([{}, POOL]) | {"offload_prompt_only": rng.random() < 0.5}
    flags = {"async_scheduling": seed % 2 == 1}
    if argument == "priority":
        flags["scheduling_policy"] = "priority"
    engine = EngineChoice("one worker", flags)
    return Variation(model, (engine, engine), extra=extra, argument=argument)


def _draw_flags(rng, task, family):
    flags = {"enable_prefix_caching": family == "recurrent" or rng.random() < 0.5}
    if task == "image":
        flags["mm_processor_cache_gb"] = rng.choice([0, 0, 1])
    if task in ("text", "lora", "image"):
        flags["async_scheduling"] = rng.random() < 0.5
    return flags
