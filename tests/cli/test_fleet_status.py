"""`pinfold status` over several cells."""

from pinfold.cli.status import _format_status
from pinfold.client.cells import merging
from pinfold.core.answers import StatusReport


def make_report(counters):
    return StatusReport(
        (), 0, 0, 0, 0, "store", tuple((counters | {"etcd.bytes.quota": 100}).items())
    )


def test_healthy_cell_does_not_hide_failover_warnings():
    healthy = make_report({"etcd.leader.a": 1, "etcd.lag_ms.b": 0, "etcd.bytes.used": 1})
    at_risk = make_report({"etcd.leader.c": 1, "etcd.bytes.used": 90})
    lines = _format_status(merging.merge_status({"c1": healthy, "c2": at_risk, "c3": None}), [])
    assert [line.split()[0] for line in lines[1:9]] == [
        "c1",
        "leader",
        "standby",
        "etcd",
        "c2",
        "leader",
        "etcd",
        "c3",
    ]
    assert [
        at for at, line in enumerate(lines) if "no standby" in line or "near its quota" in line
    ] == [6, 7]
