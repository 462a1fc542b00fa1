"""Oversized files and requests get a quick refusal, and a byte-order mark is no revision."""

import pytest

import pinfold
from pinfold.engines.identity import Identity, Weights
from pinfold.settings.cells import parse_cell_endpoints
from tests.support.processes import make_cli_runner, make_small_cluster


@pytest.mark.parametrize(
    "command",
    [
        "config show --config {}",
        "status --key {}",
        "status --endpoints @{}",
        "keys list --list {}",
    ],
)
def test_huge_file_is_refused_unread(tmp_path, capfd, command):
    file = tmp_path / "huge"
    with file.open("wb") as stream:
        stream.truncate(2**40)
    file.chmod(0o600)
    assert "exceeds the limit" in make_cli_runner(capfd)(*command.format(file).split(), code=2).err


def test_long_cell_list_is_refused():
    with pytest.raises(ValueError, match="the limit is 1024"):
        pinfold.connect(",".join(f"c{n}=127.0.0.1:{n}" for n in range(1, 2_000)))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_byte_order_mark_is_not_part_of_a_revision(tmp_path, encoding):
    file = tmp_path / "revision"
    updated = Identity("m", {}, lambda: Weights("m", "initial"), revision_file=str(file))
    file.write_text("step-7\r\n", encoding=encoding)
    names = {Identity("m", {}, None, revision=each).name for each in ("\ufeffstep-7", "step-7")}
    assert names == {updated.take_new_revision()}


@pytest.mark.processes
def test_overlong_request_fails_alone(capfd):
    def key(prefix):
        return pinfold.Key("t", "m", "r", pinfold.Layout(), prefix, 1)

    long = "x" * 5_000_000
    with make_small_cluster("n1") as cluster, pinfold.connect(cluster.endpoint) as cache:
        cache.put_cache(key("a"), [b"kv"])
        hold = cache.pin_cache(key("a")).hold
        for call in (
            lambda: cache.put_cache(key(long), [b"kv"]),
            lambda: cache.put_cache(key("b"), [b"kv"], request=long),
            lambda: cache.get_cache(key("a"), request=long, keep_pin=True),
            lambda: cache.pin_cache(key("a"), request=long),
            lambda: cache.release_request(long),
            lambda: cache.list_groups(tenant=long),
            lambda: cache.purge(long),
        ):
            with pytest.raises(pinfold.CallFailed) as failed:
                call()
            assert (failed.value.refusal.reason, failed.value.definite) == ("TooLarge", True)
            cache.put_cache(key("c"), [b"kv"])
        cache.unpin_cache(hold)
        assert cache.lost_holds == ()
        cli = make_cli_runner(capfd, ("--endpoints", cluster.endpoint))
        assert (
            cli("evict", "--tenant", "t", "--revision", "\ufeffr", "--json").data["revision"] == "r"
        )
        assert not cache.list_groups().groups


def test_huge_cell_list_is_not_cut_short(tmp_path):
    (tmp_path / "cells").write_text(f"a=127.0.0.1:1\n#{'x' * 2**20}\nb=127.0.0.1:2\n")
    with pytest.raises(ValueError, match="exceeds the limit of 1 MiB"):
        parse_cell_endpoints(f"@{tmp_path}/cells")


def test_overlong_query_is_refused_without_a_server():
    with (
        pinfold.connect("127.0.0.1:1", timeout_ms=500) as cache,
        pytest.raises(pinfold.CallFailed, match="TooLarge"),
    ):
        cache.list_groups(tenant="x" * 5_000_000)
