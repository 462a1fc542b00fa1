"""The engines' pages agree with the adapters on the tested versions and the replaced methods."""

import ast
import re
from pathlib import Path

from pinfold.engines.transformers.models import ADAPTER_TYPES, MODEL_TYPES, MULTIMODAL_TYPES

ROOT = Path(__file__).resolve().parents[2]
ADAPTERS = {"vllm": "vllm/tested.py", "sglang": "sglang/storage.py", "lmcache": "lmcache/tested.py"}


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


def test_transformers_is_tested_in_the_version_that_make_installs():
    [installed] = find_in_file(r"transformers==([\d.]+)", "Makefile")
    [tested] = find_in_file(r"TESTED: Final = (.*)", "pinfold/engines/transformers/prefix_cache.py")
    assert installed in ast.literal_eval(tested)


def test_specification_lists_every_transformers_type():
    documented = set(find_in_file(r"`(\w+)`", "specs/transformers.md"))
    assert documented >= MODEL_TYPES | MULTIMODAL_TYPES | ADAPTER_TYPES


def list_replaced_methods(file):
    """Yield the names in `wrap_method(owner, "name", hook)` and `owner.name = wrapper`."""
    nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    functions = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        match node:
            case ast.Call(func=function, args=[_, name, _]):
                called = ast.unparse(function)
                is_setter = called == "setattr" and isinstance(name, ast.Constant)
                if is_setter or called.endswith("wrap_method"):
                    yield ast.literal_eval(name)
            case ast.Assign(targets=[ast.Attribute(attr=name, value=owner)], value=value):
                source = ast.unparse(value)
                is_function = source in functions or re.match(r"lambda|\w*wrap", source)
                # `module.os` belongs to the adapter's own copy of `vllm.envs`.
                if is_function and ast.unparse(owner) not in ("self", "module.os"):
                    yield name


def test_specification_lists_every_replaced_method():
    adapters = ROOT / "pinfold" / "engines"
    replaced = [
        (file.relative_to(adapters).parts[0], name)
        for file in adapters.rglob("*.py")
        for name in list_replaced_methods(file)
    ]
    [section] = find_in_file(r"(?s)## Replaced methods(.*?)\n## ", "specs/engines.md")
    rows = re.findall(r"\| (\w+) \| `(\w+)` \| .+ \| .+ \|", section)
    assert sorted((engine.lower(), name) for engine, name in rows) == sorted(replaced)
