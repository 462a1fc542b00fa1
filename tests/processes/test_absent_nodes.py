"""Checks, metrics and purges while a node or its disk is absent."""

import pytest

from pinfold.metrics import METRICS
from tests.support.processes import make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


def make_site_cli(capfd, cluster):
    flags = f"--config={cluster.config_file}", f"--endpoints=main={cluster.endpoint}"
    return make_cli_runner(capfd, flags)


def read_gauge(cluster, name, *labels):
    counters = wait_until(lambda: cluster.figures()["directory"])
    (metric,) = [each for each in METRICS if each.name == f"pinfold_{name}"]
    return counters.get(dict(metric.list_series(counters)).get(labels), 0)


def test_checks_and_metrics_follow_a_shrinking_fleet(capfd):
    with make_small_cluster("n1", "n2", "n3") as cluster:
        cli = make_site_cli(capfd, cluster)

        def expect(unhealthy, doctor, *, away, in_service):
            wait_until(lambda: cli("status", "--json").data["unhealthy"] == unhealthy)
            cli("status", "--check", code=int(bool(unhealthy)))
            assert f"\n{doctor:4}  directory" in cli("doctor", code=None).out
            assert read_gauge(cluster, "nodes", "away") == away
            assert read_gauge(cluster, "failing", "lease", "n1") == away
            assert read_gauge(cluster, "nodes_in_service") == in_service

        cli("drain", "n3", "--wait")
        cluster.terminate("n3")
        wait_until(lambda: "main/n3      drained" in cli("status").out)
        cluster.terminate("n1")
        wait_until(lambda: "main/n1      stopped" in cli("status").out)
        cluster.terminate("directory")
        cluster.restart("directory")
        expect(["main/n1"], "warn", away=1, in_service=1)
        cli("drain", "n1")
        expect([], "ok", away=0, in_service=1)
        cli("drain", "n2")
        expect(["cell main"], "fail", away=0, in_service=0)
