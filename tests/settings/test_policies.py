"""Settings name custom policies as `module:function`."""

import os
import re
import sys
import tomllib
from pathlib import Path
from unittest.mock import patch

import pytest

import pinfold
from pinfold.core.directory.policy.policies import PLACEMENTS, POLICIES
from pinfold.processes.cluster import ClusterError, ClusterOptions, LocalCluster
from pinfold.settings.policies import load_eviction_policy
from pinfold.settings.sources import ConfigError, load

GUIDE = (Path(__file__).parents[2] / "docs/backends.md").read_text(encoding="utf-8")
OTHERS = """
def Last(views, number, prefer):
    return views[-1]

def name_only(views, number, prefer):
    return views[0].node

def no_score(candidate, now_ms, weights):
    candidate.size

def typo(candidate, now_ms, weights):
    return (candidate.sise,)
"""


def read_guide_file(name):
    return re.search(rf"```\w+\n# {name}\n(.*?)```", GUIDE, re.DOTALL)[1]


@pytest.fixture(autouse=True)
def install_policies(tmp_path, monkeypatch):
    (tmp_path / "my_policies.py").write_text(read_guide_file("my_policies.py") + OTHERS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.syspath_prepend(tmp_path)
    with patch.dict(POLICIES), patch.dict(PLACEMENTS):
        yield
    sys.modules.pop("my_policies", None)


def make_key(name):
    return pinfold.Key("t", "m", "r", pinfold.Layout(), name, 1)


def check_largest_are_evicted(cache, **where):
    """Overfill 4 MiB. The old, small groups stay, which the default policy would evict first."""
    small = [make_key(f"small {number}") for number in range(4)]
    large = [make_key(f"large {number}") for number in range(24)]
    for key in small:
        cache.put_cache(key, [b"kv"], **where)
    for key in large:
        cache.put_cache(key, [bytes(256 << 10)], **where)
    assert [cache.find_prefix([key]) for key in small] == [1] * 4
    assert sum(cache.find_prefix([key]) for key in large) < 16


def test_policies_of_the_guide_are_imported_only_for_a_directory():
    values = tomllib.loads(read_guide_file("policies.toml"))["directory"]
    settings = load({f"directory.{name}": value for name, value in values.items()}).settings
    assert "my_policies" not in sys.modules
    config = settings.directory_config()
    assert POLICIES[config.eviction] is sys.modules["my_policies"].largest
    assert PLACEMENTS[config.placement] is sys.modules["my_policies"].emptiest


def test_local_cache_runs_a_custom_policy():
    with pinfold.LocalCache(
        "4MiB", settings={"directory.eviction": "my_policies:largest"}
    ) as cache:
        check_largest_are_evicted(cache)


@pytest.mark.parametrize(
    ("setting", "name", "message"),
    [
        ("eviction", "my_policies.largest", "must be one of adaptive, .*MODULE:FUNCTION"),
        ("placement", "my_policies:", "must be one of affinity, .*MODULE:FUNCTION"),
        ("eviction", "my_policies:missing", "cannot import it: AttributeError"),
        ("placement", "no_module:mine", "cannot import it: ModuleNotFoundError"),
        ("eviction", "my_policies:typo", "fails on an example: .*sise"),
        ("eviction", "my_policies:no_score", "expected a score"),
        ("placement", "my_policies:name_only", "expected one of the views"),
    ],
)
def test_wrong_policy_is_refused_at_the_start(setting, name, message):
    with pytest.raises(ConfigError, match=rf"directory\.{setting} .*{message}"):
        load({f"directory.{setting}": name}).settings.directory_config()


def test_misspelled_policy_of_a_flag_gets_the_choices():
    with pytest.raises(ConfigError, match="--policy must be one of adaptive"):
        load_eviction_policy("lur", "--policy")


def test_other_settings_take_no_function():
    with pytest.raises(ConfigError, match="must be one of") as raised:
        load({"client.degradation": "my_policies:largest"})
    assert "MODULE" not in str(raised.value)


@pytest.mark.processes
def test_cluster_runs_custom_policies():
    values = {
        "directory.eviction": "my_policies:largest",
        "directory.placement": "my_policies:Last",
        "node.dram": "4MiB",
        "node.ssd": "0",
    }
    options = ClusterOptions(("n1", "n2"), stores=(), values=values)
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        for name in "abcd":
            cache.put_cache(make_key(name), [b"kv"])
            assert cache.get_cache(make_key(name)).route.node == "n2"
        check_largest_are_evicted(cache, node="n1")


@pytest.mark.processes
def test_directory_names_the_policy_that_it_cannot_import():
    options = ClusterOptions(("n1",), values={"directory.eviction": "no_module:mine"})
    with pytest.raises(ClusterError, match="no_module:mine: cannot import"), LocalCluster(options):
        pass
