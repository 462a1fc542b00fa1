"""The compatibility table, the adapters and `make engines` agree on the tested versions."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ADAPTERS = {"vllm": "vllm/tested.py", "sglang": "sglang/storage.py", "lmcache": "lmcache.py"}


def find_in_file(pattern, path):
    return re.findall(pattern, (ROOT / path).read_text(encoding="utf-8"))


def test_engine_table_lists_each_adapters_tested_version():
    for engine, module in ADAPTERS.items():
        [tested] = find_in_file(r"TESTED: Final = (.*)", f"pinfold/engines/{module}")
        page = "vllm" if engine == "vllm" else "others"
        documented = find_in_file(rf"(?i)\| {engine} \| (\d[\w.]+) \|", f"docs/engines/{page}.md")
        assert (
            find_in_file(rf"{engine}=(\d[\w.]+)", "tests/engines/run")
            == documented
            == re.findall(r'"(.*?)"', tested)
        )
