"""Conventions that ruff and import-linter do not check, such as the determinism of the core."""

import ast
import re
import sys
import tomllib
from collections.abc import Iterator
from functools import cache
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[2]
PYPROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())

PACKAGES = ("core", "backends", "transport", "pinfold")

# The standard modules that the core may import. None depends on time, the host or randomness.
CORE_STDLIB = {
    "__future__",
    "abc",
    "bisect",
    "collections",
    "contextlib",
    "enum",
    "functools",
    "hashlib",
    "heapq",
    "itertools",
    "math",
    "operator",
    "re",
    "struct",
    "types",
    "typing",
    "zlib",
}

# Built-ins that the core must not call, because they are nondeterministic or have side effects.
CORE_BANNED_CALLS = {"breakpoint", "eval", "exec", "hash", "id", "input", "open", "print"}

# Each heavy library, with the layers in which a single module may import it.
HEAVY: dict[str, set[str]] = {
    "click": {"pinfold"},
    "google": {"backends"},
    "grpc": {"backends"},
    "lmcache": {"pinfold"},
    "lmdb": {"backends"},
    "msgspec": {"packing"},
    "numpy": {"backends", "transport"},
    "obstore": {"backends"},
    "opentelemetry": {"pinfold"},
    "prometheus_client": {"pinfold"},
    "pytest": {"pinfold"},
    "sglang": {"pinfold"},
    "rich": {"pinfold"},
    "textual": {"pinfold"},
    "torch": {"backends", "pinfold"},  # in pinfold for SGLang, which installs torch
    "transformers": {"pinfold"},
    "vllm": {"pinfold"},
    "xxhash": {"backends"},
    "zmq": {"transport"},
    "zstandard": {"backends"},
}
ENGINES = {"lmcache", "sglang", "vllm"}
"""Engines install pinfold, so no extra of pinfold installs them."""
LIGHT = {"attr", "attrs"}

# Libraries that several modules may import, with those modules' path prefixes. For example, click
# is needed by every command in pinfold/cli/, and by nothing outside it.
FAMILIES = {
    "vllm": "pinfold/engines/vllm/",
    "click": "pinfold/cli/",
    "numpy": ("backends/tiers/dram.py", "backends/checksums.py"),
    "torch": ("backends/tiers/hbm.py", "backends/tensors.py", "pinfold/engines/"),
}

# Distributions whose import name differs from their name.
IMPORT_NAMES = {
    "pyzmq": "zmq",
    "prometheus-client": "prometheus_client",
    "opentelemetry-api": "opentelemetry",
}
IMPORT_NAMES |= {"grpcio": "grpc", "protobuf": "google"}

SOURCE_FOLDERS = [*PACKAGES, "proofs", "tests", "examples", "benchmarks"]
TEXT_SUFFIXES = {".cfg", ".json", ".md", ".py", ".tla", ".toml", ".txt", ".yaml", ".yml"}

# The patterns are split so that they do not match this file.
UNFINISHED = re.compile(
    "|".join(["TO" + "DO", "FIX" + "ME", r"\bX" + r"XX\b", "NotImplemented" + "Error"])
)
MACHINE_PATH = re.compile(
    "(?<![\\w.~])/(?:" + "|".join(["home", "root", "work", "Users", "farm"]) + ")/"
)

INVARIANT_ID = re.compile(
    r"\b(?:OWN|EPOCH|FENCE|INV|COPY|BYTES|USE|HOLD|ONCE|REFUSE|MOVE|DUR|CAP|LEASE|LENT|ROUTE|ANSWER|LIVE|DET|LIN)-\d+\b"
)


def sources(*folders: str) -> list[Path]:
    """Return the Python files in these top-level folders, sorted, without following symlinks."""
    return sorted(
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        if path.resolve() == path  # skip the symlinks in pinfold/
    )


def texts() -> list[Path]:
    loose = [
        path
        for path in ROOT.iterdir()
        if path.is_file() and (path.suffix in TEXT_SUFFIXES or path.name == "Makefile")
    ]
    inner = [
        path
        for folder in [*SOURCE_FOLDERS, "specs", "docs", "deploy"]
        for path in (ROOT / folder).rglob("*")
        if path.is_file() and path.suffix in TEXT_SUFFIXES and path.resolve() == path
    ]
    return sorted(loose + inner)


def name(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def tree(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), filename=str(path))


def imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line number and module of each import."""
    for node in ast.walk(tree(path)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.lineno, node.module


def top(module: str) -> str:
    return module.partition(".")[0]


def layer_of(path: Path) -> str:
    return "packing" if path.parent.name == "packing" else path.relative_to(ROOT).parts[0]


def test_core_imports_only_what_is_deterministic() -> None:
    allowed = CORE_STDLIB | LIGHT | {"pinfold"}
    wrong = [
        f"{name(path)}:{line}: {module}"
        for path in sources("core")
        for line, module in imports(path)
        if top(module) not in allowed
    ]
    assert wrong == []


def test_each_heavy_library_is_imported_in_one_module_of_its_layers() -> None:
    users: dict[tuple[str, str], set[str]] = {}
    for path in sources(*PACKAGES):
        for _, module in imports(path):
            if top(module) not in sys.stdlib_module_names | LIGHT | {"pinfold"}:
                users.setdefault((top(module), layer_of(path)), set()).add(name(path))
    wrong = {
        use: paths
        for use, paths in users.items()
        if use[1] not in HEAVY.get(use[0], set())
        or (
            len(paths) > 1 and not all(path.startswith(FAMILIES.get(use[0], " ")) for path in paths)
        )
    }
    assert wrong == {}


def test_each_heavy_library_is_in_an_extra() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    declared = {
        IMPORT_NAMES.get(found.group(), found.group())
        for extra, lines in extras.items()
        # These extras hold tools and benchmark peers, not libraries of a layer.
        if extra not in {"all", "bench", "dev", "docs", "prove", "server"}
        for line in lines
        if (found := re.match(r"[\w-]+", line))
    }
    assert declared - {"pinfold"} == set(HEAVY) - ENGINES  # an extra may include other extras


def test_core_calls_nothing_that_differs_from_run_to_run() -> None:
    wrong = [
        f"{name(path)}:{node.lineno}: {node.func.id}()"
        for path in sources("core")
        for node in ast.walk(tree(path))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in CORE_BANNED_CALLS
    ]
    assert wrong == []


def is_set(node: ast.expr) -> bool:
    """Return whether an expression is a set literal, a set comprehension, or a call of `set` or
    `frozenset`.
    """
    return isinstance(node, ast.Set | ast.SetComp) or (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in {"set", "frozenset"}
    )


def test_core_never_iterates_over_a_set_in_no_stated_order() -> None:
    loops = (ast.For, ast.comprehension)
    makers = {"list", "tuple", "iter", "next", "enumerate", "dict"}
    wrong = []
    for path in sources("core"):
        for node in ast.walk(tree(path)):
            if isinstance(node, loops) and is_set(node.iter):
                wrong.append(f"{name(path)}:{node.iter.lineno}: a loop over a set")
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Name)
                and node.func.id in makers
            ):
                wrong += [
                    f"{name(path)}:{arg.lineno}: {node.func.id}() of a set"
                    for arg in node.args
                    if is_set(arg)
                ]
    assert wrong == []


def test_no_handler_catches_everything_in_silence() -> None:
    wrong = [
        f"{name(path)}:{node.lineno}"
        for path in sources(*SOURCE_FOLDERS)
        for node in ast.walk(tree(path))
        if isinstance(node, ast.ExceptHandler)
        and (
            node.type is None
            or (
                isinstance(node.type, ast.Name)
                and node.type.id in {"Exception", "BaseException"}
                and is_silent(node.body)
            )
        )
    ]
    assert wrong == []


def is_silent(body: list[ast.stmt]) -> bool:
    return all(
        isinstance(line, ast.Pass)
        or (isinstance(line, ast.Expr) and isinstance(line.value, ast.Constant))
        for line in body
    )


@pytest.mark.parametrize("pattern", [UNFINISHED, MACHINE_PATH], ids=["unfinished", "machine-path"])
def test_nothing_unfinished_and_no_path_of_one_machine_is_left(pattern: re.Pattern[str]) -> None:
    wrong = [
        f"{name(path)}:{number}: {line.strip()}"
        for path in texts()
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if pattern.search(line)
    ]
    assert wrong == []


def test_each_package_says_what_it_is_and_each_module_too() -> None:
    assert [name(path) for path in sources(*PACKAGES) if not ast.get_docstring(tree(path))] == []


def test_invariant_ids_agree_across_specs_and_code() -> None:
    from pinfold.core.invariants import INVARIANTS

    coded = set(INVARIANTS)
    specified = set(INVARIANT_ID.findall((ROOT / "specs" / "invariants.md").read_text()))
    assert specified == coded
    quoted = {
        (name(path), quote) for path in texts() for quote in INVARIANT_ID.findall(path.read_text())
    }
    assert {pair for pair in quoted if pair[1] not in coded} == set()
