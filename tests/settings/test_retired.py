"""A settings file with retired settings still opens, and means what it did."""

import pytest

from pinfold.settings.etcd import connect_etcd
from pinfold.settings.sources import ConfigError, load


@pytest.fixture(name="load_text")
def load_text_fixture(tmp_path):
    def load_text(text):
        (tmp_path / "pinfold.toml").write_text(text)
        return load(file=tmp_path / "pinfold.toml").settings

    return load_text


def test_settings_without_effect_are_dropped(load_text):
    text = "[Client]\nOptimistic-Reads = false\n[directory]\nshards = 4\n[node]\ngroup_slots = 0"
    assert load_text(text) == load().settings


@pytest.mark.parametrize(
    ("more", "group_bytes"),
    [
        ("", 16 * load().settings.blocks.bytes),
        ("blocks.bytes = '8KiB'", 128 << 10),
        ("node.Group = '1MiB'", 1 << 20),
    ],
)
def test_group_slots_become_a_size(load_text, more, group_bytes):
    assert load_text(f"node.group_slots = 16\n{more}").node.group_bytes == group_bytes


@pytest.mark.parametrize(("name", "policy"), [("cost", "least_loaded"), ("locality", "locality")])
def test_cost_placement_becomes_least_loaded(load_text, name, policy):
    assert load_text(f"directory.placement = '{name}'").directory_config().placement == policy


@pytest.mark.parametrize("shard", [0, 3, 4_095])
def test_shard_still_selects_its_keys_in_etcd(load_text, shard):
    text = f"directory.shard = {shard}\ndirectory.shards = 4096\netcd.endpoints = '127.0.0.1:1'"
    assert connect_etcd(load_text(text)).name.startswith(f"/pinfold/{shard} ")


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ("directory.shard = -1", "directory.shard must be a whole number, got -1"),
        ("directory.shard = 4096", "directory.shard must be at most 4095"),
        ("node.group_slots = 'many'", "node.group_slots must be a whole number"),
        ("directory = 1", "directory must be a table"),
    ],
)
def test_bad_value_names_its_cause(load_text, text, error):
    with pytest.raises(ConfigError, match=rf"pinfold\.toml: {error}"):
        load_text(text)


@pytest.mark.parametrize("name", ["directory.shard", "node.group_slots", "client.optimistic_reads"])
def test_retired_setting_is_no_flag(name):
    with pytest.raises(ConfigError, match=name.partition(".")[2]):
        load({name: "1"})


def test_file_without_a_group_size_sets_none(tmp_path):
    (file := tmp_path / "a.toml").write_text("node.dram = '1MiB'")
    assert list(load(file=file).explicit_values) == ["node.dram"]
