"""`doctor` is right on each host of a site, with only the files that the manual lists for it."""

import shutil
import threading

import pytest

from pinfold.cli.doctor import folders, tiers
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import load
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer
from tests.support.processes import make_cli_runner
from tests.support.site import Site
from tests.support.waiting import wait_until

pytestmark = NEEDS_ETCD
FILES = {
    "directory": ("pinfold.toml", "cells", "directory.key", "allowed"),
    "node": ("pinfold.toml", "cells", "node-n1.key"),
    "engine": ("cells", "client-chat.key"),
}


def test_each_host_gets_the_checks_of_its_role(tmp_path, capfd, monkeypatch):
    cli = make_cli_runner(capfd)
    monkeypatch.chdir(tmp_path)

    def diagnose(host, *more):
        engine = "--endpoints=@engine/cells", "--key=engine/client-chat.key"
        flags = engine if host == "engine" else [f"--config={host}/pinfold.toml"]
        findings = cli(*flags, *more, "doctor", "--json", code=None).data["findings"]
        problems = {
            each["what"]
            for each in findings
            if each["verdict"] != "ok"
            if not (each["verdict"] == "warn" and "anonymous writes" in each["sentence"])
        }
        # The cell has no standby, its etcd has no login, and /dev/shm may be small.
        return {each["what"] for each in findings}, problems - {"standby", "shm", "python"}

    with EtcdServer(tmp_path) as etcd, Site(tmp_path / "site") as site:
        flags = f"--endpoints=127.0.0.1:{find_free_port()} --nodes=n1 --tenants=chat --dram=8MiB"
        cli(
            "site",
            "site",
            *flags.split(),
            "--ssd=8MiB",
            "--store=cold=.,1MiB",
            "--etcd",
            etcd.urls[0],
            *(f"--set=etcd.{name}={value}" for name, value in etcd.enable_login(tmp_path).items()),
        )
        for host, names in FILES.items():
            (tmp_path / host).mkdir()
            for name in names:
                shutil.copy(site.folder / name, host)
        directory = site.start("directory")
        site.start("node", "--name=n1")
        wait_until(lambda: not diagnose("site")[1], "the operator finds no problem")
        own = {"directory": {"etcd"}, "node": {"memory", "stores.cold"}, "engine": set()}
        for host in FILES:
            checked, problems = diagnose(host, "--timeout=10s")
            assert (checked & {"etcd", "memory", "stores.cold"}, problems) == (own[host], set())
        assert "memory" in diagnose("node", "--set=node.dram=900TiB")[1]
        cli(*site.config, "keys", "remove", "node:n1")
        wait_until(lambda: diagnose("node")[1] == {"directory"}, "the revoked key is noticed")
        directory.kill()
        directory.wait()
        for host in FILES:
            assert diagnose(host, "--timeout=100ms")[1] == {"directory"}


@pytest.mark.parametrize(("used_mib", "verdicts"), [(0, ("fail", "warn")), (8, ("ok", "ok"))])
def test_space_of_a_running_node_is_not_missing(tmp_path, monkeypatch, used_mib, verdicts):
    (tmp_path / "ssd").mkdir()
    (tmp_path / "ssd/file").write_bytes(b"x" * (used_mib << 20))
    (tmp_path / "meminfo").write_text(f"MemAvailable: 1024 kB\nShmem: {used_mib << 10} kB\n")
    monkeypatch.setattr(tiers, "MEMINFO", tmp_path / "meminfo")
    monkeypatch.setattr(tiers, "free_disk_bytes", lambda _: 2**20)
    config = load({"node.dram": "8MiB", "node.ssd": "8MiB", "node.data": str(tmp_path)})
    assert tuple(each.verdict for each in tiers.judge_tiers(tiers.probe_tiers(config))) == verdicts


def test_hung_folder_fails_its_check_instead_of_blocking(tmp_path, monkeypatch):
    is_healed = threading.Event()
    monkeypatch.setattr(folders, "HUNG_S", 0.01)
    monkeypatch.setattr(folders.os, "statvfs", lambda _: is_healed.wait())
    values = {"node.data": tmp_path, "stores.cold.path": tmp_path, "stores.cold.capacity": "1MiB"}
    config = load({name: str(value) for name, value in values.items()})
    _, disk = tiers.judge_tiers(tiers.probe_tiers(config))
    store = tiers.probe_shared_store(config.settings.stores["cold"])
    findings = [disk, tiers.judge_shared_store("cold", store)]
    is_healed.set()
    assert all(each.verdict == "fail" and "not responded" in each.sentence for each in findings)
