"""Settings: precedence of sources, the origin of each value, and one-line errors for bad input."""

import os
import sys
from pathlib import Path
from typing import Any

import attrs
import pytest

from pinfold.cli import main
from pinfold.client import connect
from pinfold.core.client.state import Degradation
from pinfold.core.directory.policy.policies import (
    PLACEMENTS,
    POLICIES,
    place_round_robin,
    score_by_recency,
)
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import Peer, Tier
from pinfold.settings import CORE_CONFIGS, PROCESS_FIELDS, SCHEMA
from pinfold.settings.sources import Config, ConfigError, load
from pinfold.settings.units import format_duration, format_size, parse_duration_ms, parse_size_bytes


@pytest.fixture
def config_file(tmp_path: Path) -> Path:
    return tmp_path / "pinfold.toml"


def get_config_load_error_message(*arguments: object, **options: object) -> str:
    """Return the one-line message of the `ConfigError` that `load` raises."""
    with pytest.raises(ConfigError) as caught:
        load(*arguments, **options)  # type: ignore[arg-type]
    assert caught.value.exit_code == 2
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_settings_follow_source_precedence_and_record_their_source(config_file: Path) -> None:
    """The order is flags, environment, file, defaults. Each value records its origin."""
    config_file.write_text(
        '[client]\ntimeout = "4s"\nlease = "40s"\nattempt = "400ms"\n[directory]\nwindow = 64\n'
    )
    config = load(
        {"client.timeout": "2s"},
        {"PINFOLD_CLIENT_TIMEOUT": "3s", "PINFOLD_CLIENT_LEASE": "30s"},
        config_file,
    )
    client_config = config.settings.client_config(Peer("client/a"), "boot")
    assert (
        client_config.timeout_ms,
        client_config.lease_ms,
        client_config.attempt_ms,
        client_config.backoff_ms,
    ) == (2_000, 30_000, 400, 20)
    assert config.origins["client.timeout"] == "--timeout"
    assert config.origins["client.lease"] == "PINFOLD_CLIENT_LEASE"
    assert config.origins["client.attempt"] == str(config_file)
    assert config.origins["client.backoff"] == "default"
    assert config.settings.directory_config().window == 64


def test_config_file_can_be_set_by_the_environment(config_file: Path) -> None:
    config_file.write_text("[directory]\nwindow = 7\n")
    assert (
        load(environment={"PINFOLD_CONFIG": str(config_file)}).settings.directory_config().window
        == 7
    )


def test_every_core_config_field_is_a_setting_or_derived() -> None:
    for section, kind in CORE_CONFIGS.items():
        fields = {attribute.name for attribute in attrs.fields(kind)}
        assert fields - {key.field for key in SCHEMA[section].values()} <= PROCESS_FIELDS


def test_config_round_trips_through_toml(config_file: Path) -> None:
    flags = {
        "directory.eviction": "lfu",
        "directory.spill": "true",
        "node.dram": "8MiB",
        "client.endpoints": "tcp://a:1,tcp://b:2",
        "client.degradation": "recompute",
        "stores": "shared=/kv,5GiB;cold=/cold",
        "node.grace": None,
        "client.lease": "1500ms",
    }
    config = load(flags)
    config_file.write_text(config.to_toml())
    reloaded = load(file=config_file)
    assert reloaded.settings == config.settings
    config_file.write_text(config.to_toml(only_set=False))
    assert load(file=config_file).settings == config.settings
    assert config.settings.client_limits["degradation"] is Degradation.RECOMPUTE


@pytest.mark.parametrize("text", ["chat", "=1GiB", "chat=0"])
def test_invalid_quota_error_shows_the_expected_format(text: str) -> None:
    assert get_config_load_error_message({"directory.quotas": text}).endswith(
        f"directory.quotas: invalid quota {text!r}: expected TENANT=SIZE, such as chat=200GiB"
    )


def test_tier_sizes_become_slots_and_empty_tiers_are_omitted() -> None:
    config = load({"node.dram": "0", "node.ssd": "1MiB", "stores": "s=/kv,2MiB"})
    node = config.settings.node_config(Peer("tcp://127.0.0.1:1"))
    assert [(tier.tier, tier.slots, tier.slab) for tier in node.tiers] == [(Tier.SSD, 256, False)]
    assert [
        (store.name, store.capacity) for store in config.settings.directory_config().stores
    ] == [("s", 512)]


def test_listed_settings_use_human_readable_values() -> None:
    rows = {row.key: (row.value, row.origin) for row in load({"node.dram": "1GiB"}).list_settings()}
    assert rows["node.dram"] == ("1GiB", "--dram")
    assert rows["directory.node_lease"] == ("3s", "default")
    assert rows["directory.checks"] == ("true", "default")


def test_unknown_setting_suggests_the_nearest_name(config_file: Path) -> None:
    config_file.write_text("[directory]\nwindw = 7\n")
    assert (
        get_config_load_error_message(file=config_file)
        == f"{config_file} [directory]: unknown key 'windw'; did you mean 'window'?"
    )
    config_file.write_text("[directry]\nwindow = 7\n")
    assert "unknown section 'directry'; did you mean 'directory'?" in get_config_load_error_message(
        file=config_file
    )
    config_file.write_text('[stores.shared]\npath = "/kv"\ncapcity = "1GiB"\n')
    assert "unknown key 'capcity'; did you mean 'capacity'?" in get_config_load_error_message(
        file=config_file
    )
    assert "did you mean 'PINFOLD_NODE_DRAM'?" in get_config_load_error_message(
        environment={"PINFOLD_NODE_DRM": "8MiB"}
    )
    assert "did you mean 'PINFOLD_CLIENT_TIMEOUT'?" in get_config_load_error_message(
        environment={"PINFOLD_CLENT_TIMEOUT": "1s"}
    )


def test_unrelated_environment_variables_are_ignored() -> None:
    load(
        environment={
            "PINFOLD_DIRECTORY_SERVICE_HOST": "10.0.0.1",
            "PINFOLD_DIRECTORY_PORT": "tcp://10.0.0.1:7400",
            "PINFOLD_DIRECTORY_PORT_7400_TCP_ADDR": "10.0.0.1",
            "PINFOLD_TRACES": "data",
            "PINFOLD_SOMETHING": "else",
            "HOME": "/x",
        }
    )


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ("timeout = 5", 'client.timeout must be a duration such as "200ms", "1s" or "5m", not 5'),
        ('timeout = "5"', "must be a duration"),
        ('timeout = "5 parsecs"', "must be a duration"),
        ('timeout = "0.5ms"', "must be a duration"),
        ('timeout = "0"', 'must be at least 1ms, not "0"'),
        ('timeout = "90d"', 'must be at most 1d, not "90d"'),
        ('write_chunk = "1 MiBB"', "must be a size such as"),
        ("window = true", "client.window must be a whole number, not true"),
        ("window = 1.5", "must be a whole number, not 1.5"),
        ("window = 0", "must be at least 1, not 0"),
        ('wait_joined = "maybe"', "must be true or false"),
        ("near = 3", "must be a string"),
        ('degradation = "recomput"', "did you mean 'recompute'?"),
        ("endpoints = 7400", "must be an endpoint"),
        ('endpoints = ["127.0.0.1"]', "must be an endpoint such as tcp://127.0.0.1:7400"),
        ('endpoints = ["tcp://127.0.0.1:99999"]', "must be an endpoint"),
        ("timeout = {}", "not a table"),
    ],
)
def test_invalid_setting_value_error_describes_the_valid_values(
    config_file: Path, line: str, expected: str
) -> None:
    config_file.write_text(f"[client]\n{line}\n")
    message = get_config_load_error_message(file=config_file)
    assert expected in message
    assert str(config_file) in message


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"directory.low": "995"}, "directory.low (995) must be less than directory.high (990)"),
        (
            {"node.heartbeat": "3s"},
            "node.heartbeat (3s) must be less than directory.node_lease (3s)",
        ),
        ({"node.name": "a/b"}, "node.name must be letters"),
        ({"node.dram": "0", "node.ssd": "0"}, "a node needs a tier"),
        ({"node.dram": "1KiB"}, "node.dram (1KiB) is below the minimum of one slot (4096 bytes)"),
        ({"node.grup": "1MiB"}, "unknown key 'node.grup'; did you mean 'node.group'?"),
        ({"stores": "shared"}, "a store is written as name=path"),
        ({"stores": "a b=/kv"}, "invalid store name"),
    ],
)
def test_invalid_or_conflicting_settings_are_rejected(
    flags: dict[str, str | None], expected: str
) -> None:
    assert expected in get_config_load_error_message(flags)


def test_custom_policy_is_selected_by_name(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = {"directory.eviction": "mine", "directory.placement": "my_own"}
    assert "must be one of adaptive, lru, lfu," in get_config_load_error_message(flags)
    monkeypatch.setitem(POLICIES, "mine", score_by_recency)
    monkeypatch.setitem(PLACEMENTS, "my_own", place_round_robin)
    config = load(flags).settings.directory_config()
    assert (config.eviction, config.placement) == ("mine", "my_own")


@pytest.mark.parametrize(
    ("wrong", "message"),
    [
        ({"eviction": "lruu"}, "unknown policy 'lruu': choose one of adaptive, lru, lfu"),
        ({"placement": "lru"}, "unknown policy 'lru': choose one of affinity, round_robin"),
        ({"high": 500, "low": 850}, "0 <= low <= high"),
    ],
)
def test_directory_config_rejects_invalid_values(wrong: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        DirectoryConfig(**wrong)


def test_unreadable_config_file_gives_a_one_line_error(config_file: Path) -> None:
    assert (
        get_config_load_error_message(file=config_file)
        == f"cannot read the configuration {config_file}: No such file or directory"
    )
    config_file.write_text("[client\n")
    assert f"{config_file} is not TOML" in get_config_load_error_message(file=config_file)
    config_file.write_bytes(b"\xff\xfd")
    assert f"{config_file} is not TOML" in get_config_load_error_message(file=config_file)
    config_file.write_text("client = 3\n")
    assert "client must be a table" in get_config_load_error_message(file=config_file)
    config_file.write_text("[stores]\nshared = 3\n")
    assert "stores.shared must be a table" in get_config_load_error_message(file=config_file)
    config_file.write_text('[stores.shared]\ncapacity = "1GiB"\n')
    assert "store 'shared' needs a path" in get_config_load_error_message(file=config_file)


@pytest.mark.parametrize(
    ("text", "ms"),
    [("200ms", 200), ("1s", 1_000), ("1.5s", 1_500), ("5m", 300_000), ("2 h", 7_200_000), ("0", 0)],
)
def test_durations_parse_and_round_trip(text: str, ms: int) -> None:
    assert parse_duration_ms(text) == ms
    assert parse_duration_ms(format_duration(ms)) == ms


@pytest.mark.parametrize(
    ("text", "size"),
    [
        ("64MiB", 2**26),
        ("1GiB", 2**30),
        ("1.5KiB", 1_536),
        ("10kB", 10_000),
        ("4kib", 4_096),
        ("7B", 7),
        ("0", 0),
    ],
)
def test_sizes_parse_and_round_trip(text: str, size: int) -> None:
    assert parse_size_bytes(text) == size
    assert parse_size_bytes(format_size(size)) == size


@pytest.mark.parametrize(
    "text", ["", "5", "-1s", "1e3s", "s", "1 s s", "1ss", "9" * 40 + "s", "1.0000000001s"]
)
def test_invalid_duration_is_rejected(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_duration_ms(text)


def test_default_configs_compare_equal() -> None:
    assert isinstance(load(), Config)
    assert load() == load()


def test_connect_validates_its_options() -> None:
    with pytest.raises(TypeError, match="did you mean 'timeout_ms'"):
        connect("tcp://nowhere:1", timeout_mss=5)
    with pytest.raises(TypeError, match="unknown setting 'boot'"):
        connect("tcp://nowhere:1", boot="mine")
    with pytest.raises(TypeError, match="timeout_ms takes int, not '5s'"):
        connect("tcp://nowhere:1", timeout_ms="5s")
    with pytest.raises(ValueError, match="window must be at least 1, not 0"):
        connect("tcp://nowhere:1", window=0)
    for invalid in ([], "localhost"):
        with pytest.raises(ValueError, match="endpoint"):
            connect(invalid)


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("node.metrics", "127.0.0.1:99999"),
        ("directory.metrics", "9400"),
        ("directory.cluster", "two words"),
    ],
)
def test_invalid_address_or_cluster_id_fails_at_load_time(path: str, text: str) -> None:
    assert repr(text) in get_config_load_error_message({path: text}).replace('"', "'")


@pytest.mark.parametrize(("is_full", "code"), [(True, 1), (False, 0)])
def test_cli_handles_a_full_disk_or_closed_pipe_on_stdout(
    is_full: bool, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A full disk is an error. A closed pipe, as after `head`, is not."""
    reader, writer = os.pipe()
    os.close(reader)
    with open("/dev/full", "w") as full, open(writer, "w") as pipe:
        monkeypatch.setattr(sys, "stdout", full if is_full else pipe)
        assert main(["config", "show"]) == code
    assert capsys.readouterr().err == ("pinfold: No space left on device\n" if is_full else "")


def test_configuring_a_shared_store_enables_spilling_by_default():
    named = {"stores": "nfs=/mnt/kv"}
    found = [
        load(flags).settings.directory_config().spill
        for flags in ({}, named, named | {"directory.spill": "false"})
    ]
    assert found == [False, True, False]


def test_lowering_high_watermark_lowers_default_low_watermark():
    assert load({"node.high_percent": "85"}).settings.node.low_percent == 83


def test_raising_high_watermark_leaves_default_low_watermark():
    raised = load({"node.high_percent": "100"}).settings.node
    assert raised.low_percent == load({}).settings.node.low_percent


@pytest.mark.parametrize(("size", "slots"), [("0", 512 * 256), ("1B", 1), ("16KiB", 4)])
def test_only_a_group_size_of_zero_selects_the_automatic_one(size, slots):
    assert load({"node.group": size}).settings.node_config("").group_slots == slots
