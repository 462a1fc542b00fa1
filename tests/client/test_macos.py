"""`LocalCache` and `PrefixCache` without Linux's interfaces. No real Mac is involved."""

import subprocess
import sys
from importlib.util import find_spec
from pathlib import Path

import pytest

needs_transformers = pytest.mark.skipif(
    not all(map(find_spec, ("torch", "transformers"))),
    reason="needs torch and transformers: make transformers",
)
ROOT = Path(__file__).parents[2]
START = """
import asyncio, lmdb, numpy, pathlib, select, selectors, sys
from tests.support.like_macos import remove_linux_interfaces

selectors.DefaultSelector = selectors.PollSelector
remove_linux_interfaces()
import pinfold

folder = pathlib.Path(sys.argv[1])
"""
FULL_FOLDER = """
def make_key(number):
    return pinfold.Key("t", "m", "1", pinfold.Layout(), str(number), 1)

def make_block(number):
    return bytes([number]) * 200_000

favorites = []
for first in range(0, 48, 8):
    with pinfold.LocalCache("4MiB", "4MiB", folder) as cache:
        # One survivor of each batch would keep a packed file's whole space.
        for number in favorites:
            assert cache.find_prefix([make_key(number)])
            with cache.view(make_key(number)) as got:
                assert bytes(got.data[0]) == make_block(number)
        descriptor = cache.fileno()
        numbers = range(first, first + 8)
        for put in [cache.submit_put(make_key(n), [make_block(n)]) for n in numbers]:
            put.result()
        assert select.select([descriptor], [], [], 60)[0]
        favorites.append(first + 4)
    files = {file.stat().st_ino: file.stat() for file in folder.rglob("*.blocks")}
    assert 0 < sum(file.st_blocks * 512 for file in files.values()) <= 4 * 2**20

for statement in (
    "pinfold.connect('tcp://127.0.0.1:1')",
    "asyncio.run(pinfold.connect_async('tcp://127.0.0.1:1').__aenter__())",
    "import pinfold.engines.vllm",
):
    try:
        exec(statement)
    except ImportError as error:
        print(error)
"""
MODELS = """
from tests.support.architectures import ask, build_model, draw_tokens

models = [build_model(name) for name in ("Llama-3", "LFM3")]
"""
QUESTIONS = """
from pinfold.engines.transformers import PrefixCache

for model in models:
    for hit in 0, 128:
        with pinfold.LocalCache(ssd="10GiB", path=folder) as cache:
            assert ask(PrefixCache(model, cache), draw_tokens(140, seed=0)).hit == hit
for name, module in list(sys.modules.items()):
    if name.startswith("pinfold") and not name.startswith("pinfold.core"):
        print(module.__file__)
"""


def run_python(*arguments):
    command = [sys.executable, *arguments]
    result = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
    assert "Traceback" not in result.stderr, "a thread has failed"
    return result.stdout.splitlines()


def test_folder_stays_within_ssd_and_clusters_need_linux(tmp_path):
    messages = run_python("-c", START + FULL_FOLDER, tmp_path)
    features = [message.partition(" needs Linux: ")[0] for message in messages]
    assert features == ["pinfold.connect", "pinfold.connect", "pinfold.engines.vllm"]


@needs_transformers
def test_prefix_cache_hits_from_a_reopened_folder(tmp_path):
    assert run_python("-c", MODELS + START + QUESTIONS, tmp_path)


@needs_transformers
@pytest.mark.slow
@pytest.mark.timeout(900)
def test_imported_modules_have_no_type_errors_for_darwin(tmp_path):
    files = run_python("-c", MODELS + START + QUESTIONS, tmp_path)
    options = "--platform=darwin", "--follow-imports=silent", "--cache-dir=.mypy_cache/darwin"
    assert run_python("-m", "mypy", *options, *files)
