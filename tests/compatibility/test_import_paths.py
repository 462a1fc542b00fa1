"""Tests that every released module path still imports. `released_modules.txt` lists the paths."""

import subprocess
import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from pinfold.moved import resolve_moved_module_path

RELEASED = Path(__file__).with_name("released_modules.txt").read_text().split()
ENGINES = {"lmcache", "sglang", "sglang_hooks", "sglang_settings", "transformers", "vllm"}
NEED_TORCH = (".hbm", ".tensors", ".live_weights", ".tensor_hashes", ".weight_checksum")
NEED_TORCH += (".transfer.jobs", ".transfer.loads", ".transfer.paged")
NEED_TORCH += (".transfer.gate", ".transfer.stores", ".transfer.transfers")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
@pytest.mark.parametrize("old", RELEASED)
def test_old_import_path_gives_the_same_module(old):
    if ENGINES & set(old.split(".")):  # needs an engine, so check only that the file exists
        current = resolve_moved_module_path(old)
        path = Path(import_module("pinfold").__file__).parents[1] / current.replace(".", "/")
        assert path.is_dir() or path.with_suffix(".py").is_file()
        return
    if resolve_moved_module_path(old).endswith(NEED_TORCH):
        pytest.importorskip("torch", reason="needs torch: make torch")
    module = import_module(old)
    assert module is import_module(resolve_moved_module_path(old))
    assert module.__spec__.name == resolve_moved_module_path(old)


def test_old_module_name_imports_from_renamed_package():
    code = (
        "from pinfold.job import keeper; from pinfold.chaos.explorer import search;"
        "print(keeper.__name__, search.__name__)"
    )
    result = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, check=True
    )
    assert result.stdout == "pinfold.workloads.soak.hold_checker pinfold.verify.checker.search\n"


def test_old_module_path_runs_as_a_program():
    page = subprocess.check_output([sys.executable, "-m", "pinfold.lifecycle"], text=True)
    assert page.startswith("# Group lifecycle")


def test_missing_module_in_renamed_package_is_not_found():
    assert find_spec("pinfold.chaos.missing") is None
