"""The compatibility table, the adapters and `make engines` agree on the tested versions."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
ADAPTERS = {"vllm": "vllm/model.py", "sglang": "sglang.py", "lmcache": "lmcache.py"}


def found(pattern, path):
    return re.findall(pattern, (ROOT / path).read_text(encoding="utf-8"))


def test_the_table_has_each_adapter_and_the_version_that_is_tested():
    for engine, module in ADAPTERS.items():
        [tested] = found(r"TESTED: Final = (.*)", f"pinfold/engines/{module}")
        documented = found(rf"\({engine}\.md\) \| (\d[\w.]+) \|", "docs/engines/README.md")
        assert (
            found(rf"{engine}=(\d[\w.]+)", "tests/engines/run")
            == documented
            == re.findall(r'"(.*?)"', tested)
        )
