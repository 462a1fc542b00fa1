"""A one-tenant site shares DRAM with its engines, and that memory never holds another's bytes."""

import logging
import os
import re
import shlex

import pytest

import pinfold
from pinfold.core.ids import group_id
from pinfold.engines.data_path import describe_data_path, log_data_path
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.processes.probe import find_free_port
from pinfold.settings.keys import read_key
from pinfold.settings.sources import load
from pinfold.transport.resolver import Resolver
from tests.support.processes import FAST, make_cli_runner
from tests.support.site import Site, stop
from tests.support.waiting import wait_until


@pytest.fixture
def cli(capfd):
    return make_cli_runner(capfd)


def make_key(tenant, name):
    return pinfold.Key(tenant, "m", "r", pinfold.Layout(), name, 1)


def read_owner(folder):
    return load(file=folder / "pinfold.toml").settings.node_config("").tenant


@pytest.mark.parametrize(
    ("flags", "owner"),
    [
        ("--tenants chat", "chat"),
        ("--tenants chat,chat", "chat"),
        ("--tenants chat,search", ""),
        ("--tenants chat --set node.tenant=", ""),
        ("--tenants chat --set node.share=false", ""),
        ("", ""),
    ],
)
def test_only_a_new_site_of_one_tenant_is_dedicated(tmp_path, cli, flags, owner):
    assert not cli("site", str(tmp_path), *flags.split()).err
    assert read_owner(tmp_path) == owner
    assert not cli("site", str(tmp_path), "--tenants", "chat").err
    assert read_owner(tmp_path) == owner


def test_every_command_that_adds_a_tenant_warns(tmp_path, cli):
    site = str(tmp_path / "site")
    cli("site", site, "--tenants", "chat")
    cli("keys", "new", str(tmp_path), "--role", "client:b")
    add = ("keys", "add", read_key(tmp_path / "client-b.key").pair.public, "--role", "client:b")
    for command in [
        ("site", site, "--tenants", "b", "--json"),
        ("keys", "new", site, "--role", "client:b", "--name", "b2"),
        (*add, "--config", f"{site}/pinfold.toml"),
        (*add, "--list", f"{site}/allowed"),
        (*add, "--key", f"{site}/directory.key"),
    ]:
        assert (
            f"of b only on SSD. To share the DRAM, run `pinfold site {site} " in cli(*command).err
        )
    assert not cli("keys", "new", site, "--role", "client:chat", "--name", "chat2").err


@pytest.mark.processes
def test_mapped_memory_never_holds_another_tenants_bytes(tmp_path, cli):
    (tmp_path / "cold/c1").mkdir(parents=True)
    flags = f"--endpoints 127.0.0.1:{find_free_port()} --tenants chat --dram 32MiB --ssd 64MiB"
    cli("site", str(tmp_path), *flags.split(), "--store", f"cold={tmp_path}/cold")
    own = os.urandom(32)
    secret = os.urandom(32)
    with Site(tmp_path) as site:
        site.start("directory")
        node = site.start("node", "--name", "n1")
        chat = site.connect("client-chat")
        admin = site.connect()
        chat.put_cache(make_key("chat", "own"), [own * 128])
        assert describe_data_path(chat)[1].endswith("use shared memory")
        (slab,) = chat._loop.shared_memory.values()
        mapping = slab.obj
        assert mapping.find(own, 0) >= 0

        warning = cli("site", str(tmp_path), "--tenants", "search").err
        wait_until(lambda: "of search only on SSD" in site.read_log(), "the node warns")
        site.start("node", "--name", "n2", "--set", "node.tenant=")
        search = site.connect("client-search")

        def check(key, repeats=128):
            search.prefetch([key], near="c1/n1")
            for _ in range(3):  # repeated reads promote a group
                assert bytes(search.get_cache(key, near="c1/n1").data[0]) == secret * repeats
            assert mapping.find(secret, 0) < 0

        def put(name, repeats=128, node="c1/n1"):
            search.put_cache(key := make_key("search", name), [secret * repeats], node=node)
            return key

        for repeats in (1, 128, 2**13, 2**17):  # each size has its own path to the tier
            check(put(f"put{repeats}", repeats), repeats)
        run = [make_key("search", f"run{index}") for index in range(4)]
        search.store_chain(run, [[secret * 128]] * 4, run=4, node="c1/n1")
        check(run[2])
        mixed = [make_key("chat", "head"), make_key("search", "tail")]
        admin.store_chain(mixed, [[own * 128], [secret * 128]], run=2, node="c1/n1")
        assert mapping.find(secret, 0) < 0
        moved = put("moved", node="c1/n2")
        for target in ("c1/n1", "c1/cold", "c1/n1"):
            move = (*site.config, "move", group_id(moved).hex(), target)
            wait_until(lambda move=move: not cli(*move, code=None).code, "the backoff has ended")
        check(moved)
        replica = put("replica", node="c1/n2")
        replicate = (*site.config, "replicate", group_id(replica).hex(), "c1/n1", "--json")
        assert cli(*replicate).data["outcome"] == "done"
        check(replica)
        assert not search._loop.shared_memory

        # Follow the warning. The engine keeps its mapping of the previous process's memory.
        cli(*shlex.split(re.search("`pinfold (.*?)`", warning)[1]))
        stop(node)
        site.start("node", "--name", "n1")
        check(shared := put("shared"))
        assert search.get_cache(shared).tier is pinfold.Tier.DRAM
        assert bytes(chat.get_cache(make_key("chat", "own")).data[0]) == own * 128
        assert "set node.tenant" in describe_data_path(chat)[1]
        assert not chat._loop.shared_memory


@pytest.mark.parametrize(
    ("keys", "values", "local", "remote"),
    [
        (False, {"node.share": "false"}, "set node.share", "plain TCP socket, because the cluster"),
        (True, {"node.dram": "0"}, "has no DRAM tier", "an encrypted TCP socket"),
        (True, {"keys.plain": "true"}, "use shared memory", "plain TCP socket, because keys.plain"),
    ],
)
@pytest.mark.processes
def test_log_names_the_data_path_and_its_reason(keys, values, local, remote, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    with LocalCluster(ClusterOptions(nodes=("n1",), keys=keys, values=FAST | values)) as cluster:
        key = cluster.keys_folder / "admin.key" if keys else ""
        for expected in (local, remote):
            caplog.clear()
            with pinfold.connect(cluster.endpoint, key=key) as cache:
                log_data_path(cache, logging.getLogger("engine"))
                (record,) = wait_until(lambda: caplog.records, "the path is logged")
            assert expected in record.message
            assert (record.levelname == "INFO") == (expected == "use shared memory")
            # Another host cannot reach the Unix socket.
            monkeypatch.setattr(Resolver, "choose_direct_sockets", lambda *given: ("", given[-1]))
