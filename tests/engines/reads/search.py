"""Finds where an engine's model, rotary and input-processing code reads a setting.

It searches the text, because importing or parsing thousands of modules would take minutes.
"""

import re
from collections import defaultdict

FOLDERS = {
    "vllm": (
        "model_executor/models",
        "models",
        "model_executor/layers/rotary_embedding",
        "inputs",
        "multimodal",
        "transformers_utils/processor.py",
        "transformers_utils/processors",
    ),
    "sglang": (
        "srt/models",
        "srt/layers/engram.py",
        "srt/layers/n_gram_embedding.py",
        "srt/layers/rotary_embedding",
        "srt/managers/mm_utils.py",
        "srt/managers/mm_schedule.py",
        "srt/multimodal",
    ),
}
OTHER_SPELLINGS = {
    "vllm": {
        "original_max_model_len": "max_model_len",
        "try_get_generation_config": "generation_config",
        "get_diff_sampling_param": "generation_config",
        "get_limit_per_prompt": "limit_per_prompt",
        "cached_tokenizer_from_config": "tokenizer",
        "allowed_mm_limits": "limit_per_prompt",
    },
    "sglang": {"context_len": "context_length"},
}
"""Attributes and methods that give a setting's value under another name."""
COMMON_NAMES = {
    *("backend", "block_size", "convert", "device", "dtype", "host", "method", "model", "port"),
    *("rank", "revision", "runner", "seed", "sliding_window", "tokenizer", "world_size"),
}
"""Tensors and modules have these attributes too, so they count only on a `SETTINGS_OBJECT`."""
SETTINGS_OBJECT = re.compile(r"(_config|cfg|args|get_\w+\(\))(,\s*)?$")
READ = re.compile(r"""\.(\w+)|["'](\w+)["']| (\w+_from_config)\(""")
COMMENT_OR_IMPORT = re.compile(r"\n *(#|from |import ).*")


def list_read_names(source):
    """Return the names in `owner.name`, in `"name"` as for `getattr`, and of some accessors."""
    source = COMMENT_OR_IMPORT.sub("", source)
    names = set()
    for found in READ.finditer(source):
        name = found[found.lastindex]
        start = found.start()
        if name not in COMMON_NAMES or SETTINGS_OBJECT.search(source, start - 40, start):
            names.add(name)
    return names


def find_reads(package, settings):
    """Return the files that read each of these settings. `package` is the engine's folder."""
    spellings = OTHER_SPELLINGS[package.name]
    reads = defaultdict(set)
    for folder in FOLDERS[package.name]:
        path = package / folder
        assert path.exists(), f"{path} has moved"
        for file in path.rglob("*.py") if path.is_dir() else [path]:
            names = list_read_names(file.read_text(encoding="utf-8"))
            place = file.relative_to(path.parent).with_suffix("").as_posix()
            for name in {spellings.get(name, name) for name in names} & settings:
                reads[name].add(place.removeprefix("models/"))
    return reads
