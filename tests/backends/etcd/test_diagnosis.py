"""What `doctor`, `status`, `/readyz` and the metrics report about a cluster on a real etcd."""

import shutil
from contextlib import suppress

import pytest

from benchmarks.failover import BLOCK, make_cache_key
from pinfold.backends.base import StoreDenied
from pinfold.processes.cluster import ClusterError, ClusterOptions, LocalCluster
from pinfold.processes.probe import find_free_port
from pinfold.testing import ChaosCluster
from tests.metrics.test_metrics import http_get
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer
from tests.support.processes import make_cli_runner
from tests.support.waiting import wait_until

pytestmark = NEEDS_ETCD
VALUES = {"node.dram": "16MiB", "node.ssd": "0", "etcd.lease": "2s"}


def run_doctor(cli, *arguments, code=0):
    """Return the findings about etcd, the store and the standbys, one per line."""
    findings = cli(*arguments, "doctor", "--json", "--timeout=20s", code=code).data["findings"]
    subjects = ("etcd", "store", "standby", "directory", "port")
    return "\n".join(" ".join(each.values()) for each in findings if each["what"] in subjects)


def test_doctor_and_status_report_on_a_limited_role(tmp_path, capfd):
    with EtcdServer(tmp_path) as server:
        login = server.enable_login(tmp_path)
        values = VALUES | {f"etcd.{name}": value for name, value in login.items()}
        values |= {"etcd.endpoints": server.urls[0], "etcd.history": "1s"}
        may_compact = False
        etcd = server.client("/pinfold/0", **login)
        with suppress(StoreDenied):
            may_compact = bool(etcd.call_with_retry("Compact", revision=1))
        with LocalCluster(ClusterOptions(("n1",), values=values, directories=2)) as cluster:
            cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
            wait_until(lambda: "standby  " in cli("status").out, "the standby is listed")
            report = run_doctor(cli, code=int(not may_compact))
            assert "store ok /pinfold/0 in etcd" in report
            assert "standby ok 127.0.0.1" in report
            status = cli("status").out
            assert ("denies compaction" in report, "denies compaction" in status) == (
                not may_compact,
            ) * 2
            assert ("of its quota" in report) is ("hides its size" not in status)
            assert "process.inputs" not in status
            assert "process.inputs" in cli("status", "--counters").out
            counters = dict(cli("status", "--json").data["counters"])
            assert counters["etcd.denied.compaction"] == (not may_compact)

            down = f"http://127.0.0.1:{find_free_port()}"
            flags = ("--set", f"etcd.endpoints={server.urls[0]},{down}")
            assert f"fail cannot reach /pinfold/0 in etcd at {down}" in run_doctor(
                cli, *flags, code=1
            )
            assert "authentication failed" in run_doctor(cli, "--set", "etcd.user=root", code=1)


@pytest.mark.server_warns("refused a message")
def test_status_tells_a_rejected_key_from_a_silent_cell(capfd):
    options = ClusterOptions(("n1",), values=VALUES, keys=True)
    with LocalCluster(options) as first, LocalCluster(options) as second:
        silent = f"tcp://127.0.0.1:{find_free_port()}#{first.endpoint.partition('#')[2]}"
        cells = f"c1={first.endpoint},c2={second.endpoint},c3={silent}"
        flags = ("--config", str(first.config_file), "--endpoints", cells)
        cli = make_cli_runner(capfd, (*flags, "--set", "client.cell_wait=500ms"))
        lines = {line.split()[0]: line for line in cli("status").out.splitlines()}
        assert "rejected the access key" in lines["c2"]
        assert lines["c3"].endswith("not responding")


class MonitoredCluster(ChaosCluster):
    def _build_base_command(self, member):
        flags = ["--set", "directory.metrics=127.0.0.1:0", "--set", "site.cell=east"]
        return super()._build_base_command(member) + flags


@pytest.mark.slow
def test_etcd_outage_shows_in_status_readiness_and_metrics(capfd):
    values = VALUES | {"directory.node_lease": "2s"}
    with MonitoredCluster(ClusterOptions(("n1",), values=values, etcd_members=1)) as cluster:
        url = cluster.directory.ready_info["metrics"]
        cache = cluster.connect()
        cli = make_cli_runner(capfd, ("--config", str(cluster.config_file)))
        assert http_get(f"{url}/readyz") == (200, "ok\n")
        with cluster.partition("n1"):
            expected = (503, "directory is not ready: no node reaches the leader\n")
            wait_until(lambda: http_get(f"{url}/readyz") == expected, "the leader is not ready")
        cluster.wait_ready()
        with cluster.partition("directory", "etcd1"):
            cache.submit_put(make_cache_key(1), [BLOCK])
            wait_until(lambda: "not ready: cannot reach" in http_get(f"{url}/readyz")[1])
            assert (
                "knows no leader: cannot reach /pinfold/0 in etcd"
                in cli("--timeout=300ms", "status", code=4).err
            )
            series = (
                'pinfold_failed_commits_total{cell="east",outcome="unknown",process="directory"}'
            )
            assert f"{series} 1.0" in http_get(f"{url}/metrics")[1]


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("etcdutl"), reason="needs etcd 3.5: run fetch_newer")
@pytest.mark.server_warns("commits keep failing", "fatal error")
@pytest.mark.parametrize("directories", [1, 2])
def test_idle_directories_refuse_a_bumped_snapshot_until_restore(tmp_path, capfd, directories):
    with EtcdServer(tmp_path) as server:
        values = VALUES | {"etcd.endpoints": server.urls[0]}
        with ChaosCluster(
            ClusterOptions(("n1",), values=values, directories=directories)
        ) as cluster:
            server.run_etcdctl("snapshot", "save", tmp_path / "snapshot")
            cluster.connect().put_cache(make_cache_key(1), [BLOCK])
            server.restore_snapshot(
                tmp_path / "snapshot", "--bump-revision=1000000", "--mark-compacted"
            )
            wait_until(lambda: len(cluster.ended()) == directories, wait_s=15)
            assert {member.exit_code for member in cluster.ended()} == {5}
            with pytest.raises(ClusterError, match="pinfold restore"):
                cluster.restart("directory")
            make_cli_runner(capfd, ("--config", str(cluster.config_file)))("restore")
            cluster.restart("directory")
            wait_until(lambda: cluster.status().groups == 1)
