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

# Each large third-party library, with the layers (top-level folders) that may use it. Only one
# module per layer may import the library.
HEAVY_LIBRARIES: dict[str, set[str]] = {
    "backports": {"pinfold"},
    "botocore": {"backends"},
    "click": {"pinfold"},
    "coverage": {"pinfold"},
    "google": {"backends"},
    "grpc": {"backends"},
    "lmcache": {"pinfold"},
    "lmdb": {"backends"},
    "msgspec": {"packing"},
    "numpy": {"backends", "pinfold", "transport"},
    "obstore": {"backends"},
    "opentelemetry": {"pinfold"},
    "prometheus_client": {"pinfold"},
    "pytest": {"pinfold"},
    "sglang": {"pinfold"},
    "rich": {"pinfold"},
    "textual": {"pinfold"},
    "tomlkit": {"pinfold"},
    "torch": {"backends", "pinfold"},  # pinfold/ needs torch only for SGLang, which installs it
    "transformers": {"pinfold"},
    "transitions": {"pinfold"},
    "triton": {"backends", "pinfold"},
    "vllm": {"pinfold"},
    "cryptography": {"transport", "pinfold"},
    "xxhash": {"backends"},
    "zlib_ng": {"backends"},
    "zmq": {"transport"},
}
ENGINES = {"lmcache", "sglang", "vllm"}
"""Inference engines, which users install themselves. No extra of pinfold depends on them."""
COMES_WITH_TORCH = {"triton"}
"""A GPU build of torch installs the version that fits it, and pinfold also works without."""
LIGHT_LIBRARIES = {"attr", "attrs"}

# Libraries that several modules may import, with those modules' path prefixes. For example, click
# is needed by every command in pinfold/cli/, and by nothing outside it.
MULTI_MODULE_LIBRARIES = {
    "lmcache": "pinfold/engines/lmcache/",
    "sglang": "pinfold/engines/sglang/",
    "vllm": ("pinfold/engines/vllm/", "pinfold/engines/lmcache/connector.py"),
    "click": "pinfold/cli/",
    "zmq": "transport/sockets/",
    "transformers": (
        "pinfold/engines/transformers/",
        "pinfold/workloads/traces/prompts.py",
    ),
    "transitions": ("pinfold/verify/lifecycle.py", "pinfold/verify/course/"),
    "numpy": ("backends/tiers/dram.py", "backends/checksums.py", "backends/device/"),
    "torch": (
        "backends/device/driver.py",
        "backends/tiers/hbm.py",
        "backends/tensors.py",
        "pinfold/engines/",
    ),
}

# Distributions whose import name differs from their name.
IMPORT_NAMES = {
    "pyzmq": "zmq",
    "zlib-ng": "zlib_ng",
    "prometheus-client": "prometheus_client",
    "opentelemetry-api": "opentelemetry",
}
IMPORT_NAMES |= {"grpcio": "grpc", "protobuf": "google"}

SOURCE_FOLDERS = [*PACKAGES, "proofs", "tests", "examples", "benchmarks"]
TEXT_SUFFIXES = {".cfg", ".json", ".md", ".py", ".tla", ".toml", ".txt", ".yaml", ".yml"}

# Each word is split into two strings, so that the pattern does not match this file.
UNFINISHED = re.compile(
    "|".join(["TO" + "DO", "FIX" + "ME", r"\bX" + r"XX\b", "NotImplemented" + "Error"])
)
HOST_PATH = re.compile(
    "(?<![\\w.~])/(?:" + "|".join(["home", "root", "work", "Users", "farm"]) + ")/"
)

CLOCK_READ = re.compile(
    r"time\.(monotonic|perf_counter|time|clock_gettime|process_time|thread_time)(_ns)?"
    r"|(\w+\.)*date(time)?\.(now|utcnow|today)"
)

INVARIANT_ID = re.compile(
    r"\b(?:CALL|OWN|EPOCH|FENCE|INV|COPY|BYTES|USE|HOLD|ONCE|REFUSE|MOVE|DUR|CAP|LEASE|LENT|CHAIN|REPL|RUN|PURGE|ROUTE|ANSWER|LIVE|QUIET|DET|LIN"
    r"|BATCH|QUERY|WAIT|PREFIX|ROLLBACK|FLUSH|EVICT|TTL|TENANT|QUOTA|LIMIT|DRAIN|HOT"
    r"|ORDER|TIME|TIER|WIRE)-\d+\b"
)


def source_files(*folders: str) -> list[Path]:
    """Return the Python files in these top-level folders, sorted, without following symlinks."""
    return sorted(
        path
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        if path.resolve() == path  # skip the symlinks in pinfold/
    )


def text_files() -> list[Path]:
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


def path_relative_to_repository(path: Path) -> str:
    return path.relative_to(ROOT).as_posix()


@cache
def parse_file(path: Path) -> ast.Module:
    return ast.parse(path.read_text(), filename=str(path))


def list_imports(path: Path) -> Iterator[tuple[int, str]]:
    """Yield the line number and module of each import."""
    for node in ast.walk(parse_file(path)):
        if isinstance(node, ast.Import):
            yield from ((node.lineno, alias.name) for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.lineno, node.module


def top_level_package(module: str) -> str:
    return module.partition(".")[0]


def get_architecture_layer_of_file(path: Path) -> str:
    return "packing" if path.parent.name == "packing" else path.relative_to(ROOT).parts[0]


def test_core_imports_only_deterministic_modules() -> None:
    allowed = CORE_STDLIB | LIGHT_LIBRARIES | {"pinfold"}
    violations = [
        f"{path_relative_to_repository(path)}:{line}: {module}"
        for path in source_files("core")
        for line, module in list_imports(path)
        if top_level_package(module) not in allowed
    ]
    assert violations == []


def test_each_large_library_is_imported_by_one_module_per_layer() -> None:
    users: dict[tuple[str, str], set[str]] = {}
    for path in source_files(*PACKAGES):
        for _, module in list_imports(path):
            if top_level_package(module) not in sys.stdlib_module_names | LIGHT_LIBRARIES | {
                "pinfold"
            }:
                users.setdefault(
                    (top_level_package(module), get_architecture_layer_of_file(path)), set()
                ).add(path_relative_to_repository(path))
    violations = {
        use: paths
        for use, paths in users.items()
        if use[1] not in HEAVY_LIBRARIES.get(use[0], set())
        or (
            len(paths) > 1
            and not all(path.startswith(MULTI_MODULE_LIBRARIES.get(use[0], " ")) for path in paths)
        )
    }
    assert violations == {}


def test_each_large_library_is_declared_in_a_package_extra() -> None:
    extras = PYPROJECT["project"]["optional-dependencies"]
    declared = {
        IMPORT_NAMES.get(found.group(), found.group())
        for extra, lines in extras.items()
        # These extras install tools and benchmarked systems, which pinfold does not import.
        if extra not in {"all", "bench", "dev", "docs", "prove", "server"}
        for line in lines
        if (found := re.match(r"[\w-]+", line))
    }
    # "pinfold" is listed where one extra includes other extras.
    assert declared - {"pinfold"} == set(HEAVY_LIBRARIES) - ENGINES - COMES_WITH_TORCH


def list_clock_reads(path: Path) -> Iterator[int]:
    """Yield the lines that use more of the module `time` than `sleep`, or ask for today's date."""
    for node in ast.walk(parse_file(path)):
        if isinstance(node, ast.ImportFrom) and node.module == "time":
            used = [f"time.{alias.name}" for alias in node.names]
        elif isinstance(node, ast.Attribute):
            used = [ast.unparse(node)]
        else:
            continue
        if any(map(CLOCK_READ.fullmatch, used)):
            yield node.lineno


def test_only_the_clock_module_reads_the_time() -> None:
    readers = {
        path_relative_to_repository(path)
        for path in source_files(*PACKAGES)
        if any(list_clock_reads(path))
    }
    assert readers == {"pinfold/system/clock.py"}


def test_only_tests_replace_the_clock() -> None:
    users = [
        path_relative_to_repository(path)
        for path in source_files(*PACKAGES)
        for _ in re.findall("set_monotonic_source", path.read_text())
    ]
    assert users == ["pinfold/system/clock.py"]


def test_core_calls_no_nondeterministic_builtin() -> None:
    violations = [
        f"{path_relative_to_repository(path)}:{node.lineno}: {node.func.id}()"
        for path in source_files("core")
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in CORE_BANNED_CALLS
    ]
    assert violations == []


def is_set_expression(node: ast.expr) -> bool:
    """Return whether an expression is a set literal, a set comprehension, or a call of `set` or
    `frozenset`.
    """
    return isinstance(node, ast.Set | ast.SetComp) or (
        isinstance(node, ast.Call)
        and isinstance(node.func, ast.Name)
        and node.func.id in {"set", "frozenset"}
    )


def test_core_never_iterates_over_an_unsorted_set() -> None:
    loops = (ast.For, ast.comprehension)
    makers = {"list", "tuple", "iter", "next", "enumerate", "dict"}
    violations = []
    for path in source_files("core"):
        for node in ast.walk(parse_file(path)):
            if isinstance(node, loops) and is_set_expression(node.iter):
                violations.append(
                    f"{path_relative_to_repository(path)}:{node.iter.lineno}: a loop over a set"
                )
            if (
                isinstance(node, ast.Call)
                and isinstance(node.func, ast.Name)
                and node.func.id in makers
            ):
                violations += [
                    f"{path_relative_to_repository(path)}:{arg.lineno}: {node.func.id}() of a set"
                    for arg in node.args
                    if is_set_expression(arg)
                ]
    assert violations == []


def test_no_handler_silently_swallows_all_exceptions() -> None:
    violations = [
        f"{path_relative_to_repository(path)}:{node.lineno}"
        for path in source_files(*SOURCE_FOLDERS)
        for node in ast.walk(parse_file(path))
        if isinstance(node, ast.ExceptHandler)
        and (
            node.type is None
            or (
                isinstance(node.type, ast.Name)
                and node.type.id in {"Exception", "BaseException"}
                and is_empty_body(node.body)
            )
        )
    ]
    assert violations == []


def is_empty_body(body: list[ast.stmt]) -> bool:
    return all(
        isinstance(line, ast.Pass)
        or (isinstance(line, ast.Expr) and isinstance(line.value, ast.Constant))
        for line in body
    )


@pytest.mark.parametrize("pattern", [UNFINISHED, HOST_PATH], ids=["unfinished", "machine-path"])
def test_no_file_has_unfinished_work_marker_or_developer_path(pattern: re.Pattern[str]) -> None:
    violations = [
        f"{path_relative_to_repository(path)}:{number}: {line.strip()}"
        for path in text_files()
        for number, line in enumerate(path.read_text().splitlines(), 1)
        if pattern.search(line)
    ]
    assert violations == []


def test_every_package_and_module_has_a_docstring() -> None:
    assert [
        path_relative_to_repository(path)
        for path in source_files(*PACKAGES)
        if not ast.get_docstring(parse_file(path))
    ] == []


def test_invariant_ids_agree_across_specs_and_code() -> None:
    from pinfold.core.invariants import INVARIANTS

    coded = set(INVARIANTS)
    specified = set(INVARIANT_ID.findall((ROOT / "specs" / "invariants.md").read_text()))
    assert specified == coded
    quoted = {
        (path_relative_to_repository(path), quote)
        for path in text_files()
        for quote in INVARIANT_ID.findall(path.read_text())
    }
    assert {pair for pair in quoted if pair[1] not in coded} == set()
