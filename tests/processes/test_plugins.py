"""The guide's SQLite store and a custom tier, from a separate package, under the stock commands."""

import os
import re
import runpy
import shutil
import subprocess
import sys
import tempfile
import tomllib
from contextlib import contextmanager
from pathlib import Path

import pytest

import pinfold
from pinfold.settings.sources import load
from tests.support.processes import make_cli_runner
from tests.support.waiting import wait_until

ROOT = Path(__file__).parents[2]
GUIDE = (ROOT / "docs/backends.md").read_text(encoding="utf-8")
TIER = """
from pinfold.backends.tiers.ssd import open_node_disk
from pinfold.backends.tiers.remote import RemoteDirectoryStore

def open_disk(folder, name):
    return open_node_disk(folder.with_name(name))

def open_shared(folder, name):
    (folder / name).mkdir(parents=True, exist_ok=True)
    return RemoteDirectoryStore(folder / name)
"""
TIER_SETTINGS = """
[node]
dram = "4MiB"
ssd = "16MiB"
ssd_backend = "my_tiers:open_disk"
ssd_options = ["name=my-disk"]
[stores.shared]
path = "shared"
backend = "my_tiers:open_shared"
options = ["name=mine"]
"""


def read_guide_file(name):
    return re.search(rf"```\w+\n# {name}\n(.*?)```", GUIDE, re.DOTALL)[1]


@pytest.fixture
def cli(tmp_path, monkeypatch, capfd):
    """Lay out the guide's package as pip does, and run commands beside it."""
    package = tmp_path / "site-packages"
    (info := package / "sqlite_store-1.dist-info").mkdir(parents=True)
    groups = tomllib.loads(read_guide_file("pyproject.toml"))["project"]["entry-points"]
    ((group, entries),) = groups.items()
    (info / "entry_points.txt").write_text(f"[{group}]\nsqlite = {entries['sqlite']}\n")
    shutil.copy(ROOT / "examples/sqlite_store.py", package)
    (package / "my_tiers.py").write_text(TIER)
    monkeypatch.setenv("PYTHONPATH", str(package), prepend=os.pathsep)
    monkeypatch.syspath_prepend(package)
    monkeypatch.chdir(tmp_path)
    return make_cli_runner(capfd)


@contextmanager
def run_up():
    command = "-m pinfold up --config pinfold.toml --data data --nodes 1 --json"
    with subprocess.Popen([sys.executable, *command.split()], stdout=subprocess.PIPE) as up:
        try:
            assert up.stdout.readline()
            endpoints = load(file="data/pinfold.toml").settings.client.endpoints
            with pinfold.connect(endpoints, timeout_ms=30_000) as cache:
                yield cache
        finally:
            up.terminate()


def test_guide_store_passes_the_guide_test(cli, tmp_path, monkeypatch):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    Path("test_store.py").write_text(read_guide_file("test_store.py"))
    # tests/backends/test_store_sqlite.py runs the whole suite on this store.
    suite = runpy.run_path("test_store.py")["TestSqlite"]()
    suite.test_records_come_back_exactly()
    suite.crash(suite.new()).close()


@pytest.mark.processes
def test_custom_store_survives_restart_backup_and_restore(cli):
    Path("pinfold.toml").write_text(read_guide_file("pinfold.toml") + TIER_SETTINGS)
    config = ("--config", "data/pinfold.toml")
    keys = [pinfold.Key("t", "m", "r", pinfold.Layout(), name, 1) for name in "ab"]

    def check_data(cache, tenants=("t",)):
        wait_until(lambda: cache.find_prefix(keys) == 2, "both groups are found")
        assert [bytes(cache.get_cache(key).data[0]) for key in keys] == [b"kv", b"kv"]
        report = cache.status()
        assert report.medium == "SQLite"
        # Unlike groups, limits cannot be recovered from the nodes.
        assert [limits.tenant for limits in report.limits] == list(tenants)

    with run_up() as cache:
        for key in keys:
            cache.put_cache(key, [b"kv"])
        cache.await_settled(keys[0], cache.move_cache(keys[0], "shared").move)
        cli(*config, "limits", "t", "--read", "1GB/s")
    for folder in ("data/n1/my-disk", "shared/mine"):
        assert list(Path(folder).rglob("*.blocks"))
    with run_up() as cache:
        check_data(cache)
        assert cli(*config, "backup", "monday", "--json").data["groups"] == 2
        assert "stop it first" in cli(*config, "restore", "monday", code=1).err
        cli(*config, "limits", "later", "--read", "1GB/s")
    assert Path(cli(*config, "restore", "monday", "--json").data["kept"]).is_dir()
    with run_up() as cache:
        check_data(cache, ("later", "t"))
    shutil.rmtree("data/directory")
    cli(*config, "restore", "monday")
    with run_up() as cache:
        check_data(cache)
    assert Path("data/directory/custom-store/cache.db").exists()
    assert "has the ID" in cli(*config, "restore", "--from-nodes", "--cluster", "x", code=2).err
    assert "custom-store" in cli("backup", "--data", "data/directory", "other", code=2).err


@pytest.mark.parametrize(
    ("store", "options", "message"),
    [
        ("sqlit", "", "did you mean 'sqlite'"),
        ("lmbd", "", "did you mean 'lmdb'"),
        ("no_such_module:f", "", "cannot import"),
        ("./store.py", "", "module:factory"),
        ("builtins:slice", "", "not a MetadataStore"),
        ("sqlite", "fiel=x", "unexpected keyword argument 'fiel'"),
        ("sqlite", "file", "not NAME=VALUE"),
        ("sqlite", "file=no/folder", "unable to open database"),
        ("lmdb", "file=x", "needs a custom directory.store"),
    ],
)
def test_wrong_backend_is_explained(cli, store, options, message):
    flags = ("--set", f"directory.store={store}", "--set", f"directory.store_options={options}")
    result = cli("restore", "--from-nodes", "--cluster", "x", *flags, code=None)
    assert result.code
    assert message in result.err
