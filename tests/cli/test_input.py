"""Tolerant parsing of typed and saved input, and escaping of user text in terminal output."""

import io
import json
import os

import pytest

import pinfold
from pinfold.core.directory.records.capacity import are_counts_between_zero_and_max
from pinfold.core.node.allocator import make_slot_pool
from pinfold.loops.logs import Log
from pinfold.settings import memory
from pinfold.settings.sources import ConfigError, load
from tests.support.processes import make_cli_runner, make_small_cluster

HOSTILE = "[/é]\x1b]0;title\x07\nforged\x9b\u202e"


@pytest.mark.parametrize(
    ("path", "texts", "value"),
    [
        ("node.ssd", ["4Gi", "4gi", " 4 GIB ", "4096Mi", "4294967296", "\ufeff4\xa0GiB"], 2**32),
        ("node.ssd", ["4G", "4g", "4e9", "4E9", "4_000MB", "+4GB", ".004T"], 4 * 10**9),
        ("node.ssd", ["3.84TB"], 3_840 * 10**9),
        ("node.dram", ["1.2GiB"], 1_288_490_188),
        (
            "directory.absent_limit",
            ["1h30m", "1h30m0s", "1H 30M", "1.5h", "90 minutes", "5400000000µs"],
            5_400_000,
        ),
        (
            "directory.bind",
            [":7400", "0.0.0.0:7400", " TCP://0.0.0.0:7400/ "],
            "tcp://0.0.0.0:7400",
        ),
        ("directory.metrics", [":9400", "*:9400", "http://0.0.0.0:9400"], "0.0.0.0:9400"),
        ("client.endpoints", ["LocalHost:1, [::1]:2,"], ("tcp://localhost:1", "tcp://[::1]:2")),
        ("directory.eviction", [" LRU "], "lru"),
        ("node.share", ["Off", " FALSE\r"], False),
    ],
)
def test_setting_accepts_equivalent_spellings(path, texts, value):
    for text in texts:
        assert load({path.upper().replace("_", "-"): text}).values[path] == value, text


@pytest.mark.parametrize(
    ("path", "text", "cause"),
    [
        ("node.dram", "64", "unit is missing"),
        ("node.dram", "1,500GB", "comma is ambiguous"),
        ("node.dram", "1 500GB", "more than one number"),
        ("node.dram", "8Gbit", "unknown unit 'gbit'"),
        ("client.timeout", "1m30", "unit is missing"),
        ("client.timeout", "100us", "whole number of milliseconds"),
        ("client.endpoints", "localhost", "port is missing"),
        ("client.endpoints", "::1:7400", "needs brackets"),
        ("node.advertise", "0.0.0.0:1", "wildcard"),
        ("node.host", "h" * 256, "limit is 255"),
        ("node.data", "", "must be a path"),
        ("directory.quotas", "a=1G, a = 2G", "two quotas"),
        ("stores", "s=one; s = two", "set twice"),
    ],
)
def test_invalid_setting_error_names_the_cause(path, text, cause):
    with pytest.raises(ConfigError, match=cause):
        load({path: text})


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_file_saved_on_windows_loads(tmp_path, encoding):
    (file := tmp_path / "a.toml").write_text(
        '[Directory]\r\nQuotas = "é = 1Mi"\r\nCheck-All-Every = "2"\r\n', encoding
    )
    config = load(file=file).settings.directory_config()
    assert (config.quotas, config.check_all_every) == ((("é", 256),), 2)


def test_toml_syntax_error_shows_invisible_characters(tmp_path):
    (file := tmp_path / "a.toml").write_text('[node]\ndram =\xa0"1G"\n')
    with pytest.raises(ConfigError, match=r"dram =\\xa0"):
        load(file=file)


def test_directory_accepts_the_largest_node_capacity():
    assert are_counts_between_zero_and_max(
        load({"node.ssd": "2Pi", "node.dram": "1Pi", "node.hbm": "1Pi"})
        .settings.node_config("")
        .capacity
    )
    assert len(set(map(id, make_slot_pool(2**30).free_bitmap))) == 1, (
        "untouched pages take no memory"
    )


def test_key_with_a_leading_hyphen_can_be_revoked(tmp_path, capfd):
    cli = make_cli_runner(capfd, ("--set", f"keys.list={tmp_path}/allowed", "keys"))
    key = "-h" + "A" * 41
    assert (
        cli("add", key, "--role", "Client: Team").out
        == cli("remove", key, code=1).out  # no directory confirms it
        == f"{key} client:Team\n"
    )
    assert cli("list").out == ""


def test_log_lines_escape_control_characters():
    for form in ("human", "json"):
        Log("node", form=form, stream=(stream := io.StringIO())).info(
            "event", tenant=HOSTILE, model="\x1b[2J"
        )
        assert stream.getvalue()[:-1].isprintable()
    assert json.loads(stream.getvalue())["tenant"] == HOSTILE


@pytest.mark.processes
def test_ls_escapes_control_characters_in_names_on_a_30_tb_node(capfd):
    with (
        make_small_cluster("n1", node__ssd="30.72TB") as cluster,
        pinfold.connect(cluster.endpoint.removeprefix("tcp://")) as cache,
    ):
        cache.put_cache(
            pinfold.Key("t", HOSTILE, "1", pinfold.Layout(), "p", 1), [b"kv"], tier=pinfold.Tier.SSD
        )
        cli = make_cli_runner(capfd, ("--endpoints", cluster.endpoint))
        assert r"[/é]\u001b]0;title\u0007\nforged\u009b\u202e" in cli("ls").out


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/pod/app", {"pod/memory.max": 2**28, "pod/app/memory.max": "max"}),
        ("4:memory:/outside\n1:cpu:/", {"memory/memory.limit_in_bytes": 2**28}),
    ],
)
def test_nodes_and_doctor_respect_the_cgroup_limit(tmp_path, monkeypatch, capfd, cgroup, files):
    for name, text in {
        "proc/self/cgroup": cgroup,
        **{f"sys/fs/cgroup/{name}": text for name, text in files.items()},
    }.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    monkeypatch.setattr(memory, "ROOT", tmp_path)
    monkeypatch.chdir(tmp_path)
    cli = make_cli_runner(
        capfd,
        ("--endpoints", "ipc://none", "--set", "directory.bind=ipc://none", "--timeout", "10ms"),
    )
    expected = "cgroup memory limit of 256MiB"
    assert memory.describe_memory_overcommit(2**27) == ""
    assert expected in cli("doctor", code=1).out
    assert expected in cli("node", "--name", "n1", "--dram", "200Mi", code=2).err
    assert expected in cli("up", "--dram", "100Mi", code=2).err


def test_nodes_and_doctor_respect_the_hosts_memory(tmp_path, monkeypatch, capfd):
    monkeypatch.chdir(tmp_path)
    cli = make_cli_runner(capfd, ("--endpoints", "ipc://none", "--timeout", "10ms"))
    dram = f"{os.sysconf('SC_PHYS_PAGES') * os.sysconf('SC_PAGE_SIZE')}B"
    monkeypatch.setattr(memory, "read_cgroup_limit", lambda: None)
    assert "this host's memory" in memory.describe_memory_overcommit(int(dram[:-1]))
    assert "this host's memory" in cli("node", "--name", "n1", "--dram", dram, code=2).err
    assert "this host's memory" in cli("up", "--dram", dram, code=2).err
