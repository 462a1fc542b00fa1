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
from pinfold.core.directory.policy.policies import PLACEMENTS, POLICIES, lru, round_robin
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import Peer, Tier
from pinfold.settings import CORE_CONFIGS, PROCESS_FIELDS, SCHEMA
from pinfold.settings.sources import Config, ConfigError, load
from pinfold.settings.units import format_duration, format_size, parse_duration_ms, parse_size_bytes


@pytest.fixture
def file(tmp_path: Path) -> Path:
    return tmp_path / "pinfold.toml"


def sentence(*arguments: object, **more: object) -> str:
    """Return the one-line message of the `ConfigError` that `load` raises."""
    with pytest.raises(ConfigError) as caught:
        load(*arguments, **more)  # type: ignore[arg-type]
    assert caught.value.exit_code == 2
    assert "\n" not in str(caught.value)
    return str(caught.value)


def test_flags_win_over_the_environment_over_the_file_over_the_defaults_and_each_value_knows_its_source(
    file: Path,
) -> None:
    """The order is flags, environment, file, defaults. Each value records its origin."""
    file.write_text(
        '[client]\ntimeout = "4s"\nlease = "40s"\nattempt = "400ms"\n[directory]\nwindow = 64\n'
    )
    config = load(
        {"client.timeout": "2s"},
        {"PINFOLD_CLIENT_TIMEOUT": "3s", "PINFOLD_CLIENT_LEASE": "30s"},
        file,
    )
    made = config.settings.client_config(Peer("client/a"), "boot")
    assert (made.timeout_ms, made.lease_ms, made.attempt_ms, made.backoff_ms) == (
        2_000,
        30_000,
        400,
        20,
    )
    assert config.origins["client.timeout"] == "--timeout"
    assert config.origins["client.lease"] == "PINFOLD_CLIENT_LEASE"
    assert config.origins["client.attempt"] == str(file)
    assert config.origins["client.backoff"] == "default"
    assert config.settings.directory_config().window == 64


def test_the_file_may_be_named_by_the_environment(file: Path) -> None:
    file.write_text("[directory]\nwindow = 7\n")
    assert load(environment={"PINFOLD_CONFIG": str(file)}).settings.directory_config().window == 7


def test_every_limit_of_every_machine_is_a_key_or_filled_in_by_its_process() -> None:
    for section, kind in CORE_CONFIGS.items():
        fields = {attribute.name for attribute in attrs.fields(kind)}
        assert fields - {key.field for key in SCHEMA[section].values()} <= PROCESS_FIELDS


def test_what_is_dumped_is_read_back_as_it_was(file: Path) -> None:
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
    file.write_text(config.to_toml())
    again = load(file=file)
    assert again.settings == config.settings
    file.write_text(config.to_toml(only_set=False))
    assert load(file=file).settings == config.settings
    assert config.settings.client_limits["degradation"] is Degradation.RECOMPUTE


@pytest.mark.parametrize("text", ["chat", "=1GiB", "chat=0"])
def test_what_is_no_quota_is_told_what_one_looks_like(text: str) -> None:
    assert sentence({"directory.quotas": text}).endswith(
        f"directory.quotas: invalid quota {text!r}: expected TENANT=SIZE, such as chat=200GiB"
    )


def test_sizes_become_slots_and_a_tier_without_room_is_left_out() -> None:
    config = load({"node.dram": "0", "node.ssd": "1MiB", "stores": "s=/kv,2MiB"})
    node = config.settings.node_config(Peer("tcp://127.0.0.1:1"))
    assert [(room.tier, room.slots, room.slab) for room in node.tiers] == [(Tier.SSD, 256, False)]
    assert [
        (store.name, store.capacity) for store in config.settings.directory_config().stores
    ] == [("s", 512)]


def test_rows_show_values_as_one_would_write_them() -> None:
    rows = {row.key: (row.value, row.origin) for row in load({"node.dram": "1GiB"}).list_settings()}
    assert rows["node.dram"] == ("1GiB", "--dram")
    assert rows["directory.node_lease"] == ("3s", "default")
    assert rows["directory.checks"] == ("true", "default")


def test_unknown_names_are_refused_with_the_nearest_known_one(file: Path) -> None:
    file.write_text("[directory]\nwindw = 7\n")
    assert sentence(file=file) == f"{file} [directory]: unknown key 'windw'; did you mean 'window'?"
    file.write_text("[directry]\nwindow = 7\n")
    assert "unknown section 'directry'; did you mean 'directory'?" in sentence(file=file)
    file.write_text('[stores.shared]\npath = "/kv"\ncapcity = "1GiB"\n')
    assert "unknown key 'capcity'; did you mean 'capacity'?" in sentence(file=file)
    assert "did you mean 'PINFOLD_NODE_DRAM'?" in sentence(environment={"PINFOLD_NODE_DRM": "8MiB"})
    assert "did you mean 'PINFOLD_CLIENT_TIMEOUT'?" in sentence(
        environment={"PINFOLD_CLENT_TIMEOUT": "1s"}
    )


def test_variables_that_are_not_meant_for_us_are_left_alone() -> None:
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
def test_a_value_that_can_not_be_meant_is_refused_with_what_was_expected(
    file: Path, line: str, expected: str
) -> None:
    file.write_text(f"[client]\n{line}\n")
    said = sentence(file=file)
    assert expected in said
    assert str(file) in said


@pytest.mark.parametrize(
    ("flags", "expected"),
    [
        ({"directory.low": "995"}, "directory.low (995) must be less than directory.high (990)"),
        (
            {"node.heartbeat": "3s"},
            "node.heartbeat (3s) must be less than directory.node_lease (3s)",
        ),
        (
            {"directory.shard": "2", "directory.shards": "2"},
            "directory.shard (2) must be less than directory.shards (2)",
        ),
        ({"node.name": "a/b"}, "node.name must be letters"),
        ({"node.dram": "0", "node.ssd": "0"}, "a node needs a tier"),
        ({"node.dram": "1KiB"}, "node.dram (1KiB) is below the minimum of one slot (4096 bytes)"),
        ({"node.grup": "1MiB"}, "unknown key 'node.grup'; did you mean 'node.group'?"),
        ({"stores": "shared"}, "a store is written as name=path"),
        ({"stores": "a b=/kv"}, "invalid store name"),
    ],
)
def test_settings_that_contradict_each_other_are_refused(
    flags: dict[str, str | None], expected: str
) -> None:
    assert expected in sentence(flags)


def test_a_policy_of_ones_own_is_chosen_by_its_name(monkeypatch: pytest.MonkeyPatch) -> None:
    flags = {"directory.eviction": "mine", "directory.placement": "my_own"}
    assert "must be one of adaptive, lru, lfu," in sentence(flags)
    monkeypatch.setitem(POLICIES, "mine", lru)
    monkeypatch.setitem(PLACEMENTS, "my_own", round_robin)
    config = load(flags).settings.directory_config()
    assert (config.eviction, config.placement) == ("mine", "my_own")


@pytest.mark.parametrize(
    ("wrong", "said"),
    [
        ({"eviction": "lruu"}, "unknown policy 'lruu': choose one of adaptive, lru, lfu"),
        ({"placement": "lru"}, "unknown policy 'lru': choose one of affinity, round_robin"),
        ({"high": 500, "low": 850}, "0 <= low <= high"),
    ],
)
def test_an_embedded_directory_hears_at_once_what_it_could_not_follow(
    wrong: dict[str, Any], said: str
) -> None:
    with pytest.raises(ValueError, match=said):
        DirectoryConfig(**wrong)


def test_a_file_that_can_not_be_read_is_one_sentence(file: Path) -> None:
    assert sentence(file=file) == f"cannot read the configuration {file}: No such file or directory"
    file.write_text("[client\n")
    assert f"{file} is not TOML" in sentence(file=file)
    file.write_bytes(b"\xff\xfd")
    assert f"{file} is not TOML" in sentence(file=file)
    file.write_text("client = 3\n")
    assert "client must be a table" in sentence(file=file)
    file.write_text("[stores]\nshared = 3\n")
    assert "stores.shared must be a table" in sentence(file=file)
    file.write_text('[stores.shared]\ncapacity = "1GiB"\n')
    assert "store 'shared' needs a path" in sentence(file=file)


@pytest.mark.parametrize(
    ("text", "ms"),
    [("200ms", 200), ("1s", 1_000), ("1.5s", 1_500), ("5m", 300_000), ("2 h", 7_200_000), ("0", 0)],
)
def test_durations(text: str, ms: int) -> None:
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
def test_sizes(text: str, size: int) -> None:
    assert parse_size_bytes(text) == size
    assert parse_size_bytes(format_size(size)) == size


@pytest.mark.parametrize(
    "text", ["", "5", "-1s", "1e3s", "s", "1 s s", "1ss", "9" * 40 + "s", "1.0000000001s"]
)
def test_what_is_no_duration_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match=r"."):
        parse_duration_ms(text)


def test_a_configuration_is_equal_to_itself() -> None:
    assert isinstance(load(), Config)
    assert load() == load()


def test_what_a_connection_is_told_is_checked() -> None:
    with pytest.raises(TypeError, match="did you mean 'timeout_ms'"):
        connect("tcp://nowhere:1", timeout_mss=5)
    with pytest.raises(TypeError, match="unknown setting 'boot'"):
        connect("tcp://nowhere:1", boot="mine")
    with pytest.raises(TypeError, match="timeout_ms takes int, not '5s'"):
        connect("tcp://nowhere:1", timeout_ms="5s")
    with pytest.raises(ValueError, match="window must be at least 1, not 0"):
        connect("tcp://nowhere:1", window=0)
    for no_endpoint in ([], "localhost"):
        with pytest.raises(ValueError, match="endpoint"):
            connect(no_endpoint)


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("node.metrics", "127.0.0.1:99999"),
        ("directory.metrics", "9400"),
        ("directory.cluster", "two words"),
    ],
)
def test_what_would_end_a_process_later_is_refused_now(path: str, text: str) -> None:
    assert repr(text) in sentence({path: text}).replace('"', "'")


@pytest.mark.parametrize(("is_full", "code"), [(True, 1), (False, 0)])
def test_a_command_whose_output_nobody_takes_says_so_in_a_sentence(
    is_full: bool, code: int, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A full disk is an error. A closed pipe, as after `head`, is not."""
    reader, gone = os.pipe()
    os.close(reader)
    with open("/dev/full", "w") as full, open(gone, "w") as pipe:
        monkeypatch.setattr(sys, "stdout", full if is_full else pipe)
        assert main(["config", "show"]) == code
    assert capsys.readouterr().err == ("pinfold: No space left on device\n" if is_full else "")


def test_a_named_store_takes_overflow_by_default():
    named = {"stores": "nfs=/mnt/kv"}
    found = [
        load(flags).settings.directory_config().spill
        for flags in ({}, named, named | {"directory.spill": "false"})
    ]
    assert found == [False, True, False]


def test_the_default_low_watermark_follows_a_lowered_high_one():
    assert load({"node.high_percent": "85"}).settings.node.low_percent == 83
