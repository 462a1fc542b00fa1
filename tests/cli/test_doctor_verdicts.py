"""The verdicts of `pinfold doctor` on given results of its probes."""

import time
from pathlib import Path

import pytest
from attrs import evolve

from pinfold.cli.doctor import backups, cluster, etcd, metadata, tiers
from pinfold.cli.doctor.cluster import DialedPorts, ProbedStandby, ReportedCell, UnansweredQuery
from pinfold.cli.doctor.data_path import ProbedPath, judge_data_path
from pinfold.cli.doctor.findings import Finding, ProbeFailure
from pinfold.cli.doctor.folders import FolderSpace
from pinfold.cli.doctor.host import (
    ProbedHost,
    ProbedLibrary,
    judge_configured_host,
    judge_host,
    probe_host,
)
from pinfold.cli.doctor.nodes import ProbedNode
from pinfold.cli.doctor.port import PortUse, ProbedPort
from pinfold.cli.doctor.roles import HostRoles
from pinfold.cli.doctor.survey import ProbedStores, Survey, judge_survey
from pinfold.core.answers import NodeLine
from pinfold.core.errors import WorldError
from pinfold.loops.node_problems import make_problem_counters
from pinfold.processes import probe
from pinfold.settings.sources import load

OPERATOR = HostRoles("")
ENGINE = HostRoles("", ("client",))
FAILURE = ProbeFailure("broken")
DATA = Path("data")
HOST = ProbedHost("linux", (3, 14, 9), (), 10.0, time.gmtime(2_000_000_000), 64 << 20)
LINE = NodeLine("n1", "tcp://n1:1", 1, True, True, False, False, 8, 0, 0, 0, (), ())
DRAINED = evolve(LINE, alive=False, ready=False, draining=True, stopped=True)
NODE = ProbedNode(LINE, frozenset())
STANDBY = ProbedStandby("b:1", 10_000)
MEMORY = tiers.ProbedMemory(8, "", free_bytes=4, shared_bytes=5)
DISK = tiers.ProbedDisk(DATA, FolderSpace(4, 8, stored_bytes=4))
STORE = metadata.OpenedStore(DATA, "id", term=2, groups=0)


def describe_problems(findings):
    return ", ".join(f"{each.verdict} {each.what}" for each in findings if each.verdict != "ok")


def judge_cell(outcome, values=None):
    probed = cluster.ProbedCluster((cluster.ProbedCell(None, ("a", "b"), outcome),))
    return cluster.judge_cluster(probed, load(values or {}))


@pytest.mark.parametrize(
    ("changes", "problems"),
    [
        ({}, ""),
        ({"platform": "darwin"}, "fail python"),
        ({"python": (3, 15, 9)}, ""),
        ({"python": (3, 16, 0)}, "warn python"),
        ({"libraries": (ProbedLibrary("zmq", ""),)}, ""),
        ({"sleep_ms": 8.9}, "fail clock"),
        ({"sleep_ms": 2_001}, "fail clock"),
        ({"date": time.gmtime(0)}, "warn clock"),
        ({"free_shm_bytes": (64 << 20) - 1}, "warn shm"),
        ({"free_shm_bytes": FAILURE}, "warn shm"),
    ],
)
def test_each_host_problem_has_its_verdict(changes, problems):
    findings = judge_configured_host(evolve(HOST, **changes), load({}), OPERATOR)
    assert describe_problems(findings) == problems


def test_engine_host_needs_no_server_library():
    host = evolve(HOST, libraries=(ProbedLibrary("zmq", FAILURE), ProbedLibrary("lmdb", FAILURE)))
    for roles, problems in (ENGINE, "fail zmq"), (OPERATOR, "fail zmq, fail lmdb"):
        assert describe_problems(judge_configured_host(host, load({}), roles)) == problems


@pytest.mark.parametrize(
    ("node", "problems"),
    [
        (ProbedNode(LINE, frozenset()), ""),
        (ProbedNode(evolve(LINE, alive=False)), "warn directory, warn node"),
        (ProbedNode(evolve(LINE, ready=False)), "warn directory, warn node"),
        (ProbedNode(evolve(DRAINED, stuck=("a read",))), ""),
        (ProbedNode(evolve(DRAINED, missing=True)), "warn directory, warn node"),
        # This is how 0.7 reports a stop.
        (ProbedNode(evolve(DRAINED, draining=False)), "warn directory, warn node"),
        (ProbedNode(evolve(LINE, stuck=("a read",))), "warn node"),
        (ProbedNode(LINE, frozenset(make_problem_counters(["no socket"]))), "fail node"),
        (ProbedNode(LINE, connect_failure="refused"), "fail node"),
    ],
)
def test_each_node_problem_has_its_verdict(node, problems):
    assert describe_problems(judge_cell(ReportedCell((NODE, node)))) == problems


@pytest.mark.parametrize(
    ("outcome", "problems"),
    [
        (ReportedCell(()), "fail directory"),
        (ReportedCell((ProbedNode(evolve(LINE, draining=True)),)), "fail directory, warn node"),
        (ReportedCell((ProbedNode(evolve(LINE, ready=False)),)), "fail directory, warn node"),
        (ReportedCell((), trouble="full"), "fail groups"),
        (ReportedCell((NODE,), trouble="full"), "fail groups"),
        (ReportedCell((NODE,), is_elected=True), "warn standby"),
        (ReportedCell((NODE,), (STANDBY,), is_elected=True), ""),
        (ReportedCell((NODE,), (evolve(STANDBY, lag_ms=10_001),)), "warn standby"),
        (ReportedCell((NODE,), (evolve(STANDBY, connect_failure="refused"),)), "warn standby"),
        (DialedPorts((("a", "refused"), ("b", ""))), "warn directory"),
        (DialedPorts((("a", "refused"),)), "fail directory"),
    ],
)
def test_each_cell_problem_has_its_verdict(outcome, problems):
    assert describe_problems(judge_cell(outcome)) == problems


@pytest.mark.parametrize(
    ("outcome", "values"),
    [
        (UnansweredQuery("timed out"), {"client.endpoints": "tcp://127.0.0.1:1"}),
        (ReportedCell((evolve(NODE, stream_failure="refused"),)), {"node.stream_port": "7000"}),
    ],
)
def test_closed_port_fails_only_if_it_is_configured(outcome, values):
    assert judge_cell(outcome)[-1].verdict == "warn"
    assert judge_cell(outcome, values)[-1].verdict == "fail"


@pytest.mark.parametrize(
    ("outcome", "running"),
    [
        (cluster.AcceptedNodeKey(), ("a", "b")),
        (UnansweredQuery("timed out"), ()),
        (UnansweredQuery("no leader", has_reached_standby=True), ("a", "b")),
        (DialedPorts((("a", "refused"), ("b", ""))), ("b",)),
    ],
)
def test_any_response_shows_a_running_directory(outcome, running):
    assert cluster.ProbedCell(None, ("a", "b"), outcome).running_directories == running


@pytest.mark.parametrize(
    ("memory", "disk", "problems"),
    [
        (MEMORY, DISK, ""),
        (evolve(MEMORY, shared_bytes=4), DISK, "fail memory"),
        (evolve(MEMORY, overcommit="above the limit"), DISK, "fail memory"),
        (evolve(MEMORY, free_bytes=None), DISK, "warn memory"),
        (MEMORY, evolve(DISK, space=FolderSpace(4, 8, stored_bytes=3)), "warn disk"),
        (MEMORY, evolve(DISK, has_unmarked_copies=True), "warn disk"),
        (MEMORY, evolve(DISK, has_unmarked_copies=True, is_read_only=True), "fail disk"),
    ],
)
def test_each_tier_problem_has_its_verdict(memory, disk, problems):
    assert describe_problems(tiers.judge_tiers(tiers.ProbedTiers(memory, (disk,)))) == problems


def make_etcd(quota_share=0.8, errors=(), **store):
    member = etcd.ProbedMember("e", quota_share, "3.5", errors)
    return etcd.ProbedEtcd((member,), etcd.ProbedEtcdStore("e", **store))


@pytest.mark.parametrize(
    ("store", "problems"),
    [
        (evolve(STORE, is_copy=True), "fail store"),
        (metadata.UncreatedStore("no store"), "warn store"),
        (metadata.StoreOnAnotherHost(DATA), ""),
        (FAILURE, "fail store"),
        (etcd.ProbedEtcd((FAILURE,), None), "fail etcd"),
        (make_etcd(), ""),
        (make_etcd(0.81), "warn etcd"),
        (make_etcd(None), "warn etcd"),
        (make_etcd(errors=("NOSPACE",)), "fail etcd"),
        (make_etcd(is_compaction_denied=True), "fail etcd"),
        (make_etcd(is_compaction_denied=True, is_compacted_by_others=True), "warn etcd"),
        (make_etcd(error=FAILURE), "fail store"),
        (make_etcd(error=FAILURE, is_missing=True), "warn store"),
    ],
)
def test_each_metadata_problem_has_its_verdict(store, problems):
    assert describe_problems(metadata.judge_metadata(metadata.ProbedMetadata(store))) == problems


def test_unusable_socket_fails_only_an_engine_host():
    path = ProbedPath("loads use TCP", is_shared=False, socket_error="denied")
    assert judge_data_path(path, ENGINE).verdict == "fail"
    assert judge_data_path(path, OPERATOR).verdict == "warn"
    assert judge_data_path(evolve(path, socket_error=""), ENGINE).verdict == "warn"


def test_findings_keep_their_order_and_name_their_cell():
    store = metadata.ProbedMetadata(STORE, backups.ProbedBackups(DATA))
    survey = Survey(
        stores=(ProbedStores("a", store, (("cold", FAILURE),)),),
        tiers=tiers.ProbedTiers(MEMORY, ()),
        cluster=cluster.ProbedCluster((cluster.ProbedCell("a", ("d",), ReportedCell((NODE,))),)),
        data_path=ProbedPath("shared memory", is_shared=True),
        port=ProbedPort("tcp://*:1", PortUse.UNAVAILABLE),
    )
    findings = judge_survey(survey, load({}), OPERATOR)
    assert [
        (each.what, each.verdict, each.sentence.startswith("cell a: ")) for each in findings
    ] == [
        ("store", "ok", True),
        ("backup", "ok", True),
        ("stores.cold", "fail", True),
        ("memory", "ok", False),
        ("disk", "ok", False),
        ("directory", "ok", True),
        ("data path", "ok", False),
        ("port", "fail", False),
    ]


@pytest.mark.parametrize(
    ("sleeps_ms", "verdict"),
    [((2_500, 10, 10), "ok"), ((10, 10, 2_500), "ok"), ((2_500,) * 3, "fail"), ((0,) * 3, "fail")],
)
def test_one_stall_of_the_host_is_no_broken_clock(monkeypatch, sleeps_ms, verdict):
    readings_ns = iter([ms * 1_000_000 for each in sleeps_ms for ms in (0, each)])
    monkeypatch.setattr("pinfold.cli.doctor.host.perf_counter_ns", readings_ns.__next__)
    assert [each.verdict for each in judge_host(probe_host()) if each.what == "clock"] == [verdict]


@pytest.mark.parametrize(
    ("error_type", "cause", "problems", "text"),
    [
        (probe.NoAnswer, "UnknownKey: it has rejected the key", "fail directory", "the key"),
        (probe.NoAnswer, "", "warn directory", "with this #KEY"),
        (WorldError, None, "warn directory", "with this #KEY"),
    ],
)
def test_refused_key_is_no_timeout(monkeypatch, error_type, cause, problems, text):
    def fail(*_, **__):
        error = error_type("no answer")
        if cause is not None:
            error.cause = cause
        raise error

    monkeypatch.setattr(probe, "fetch_status", fail)
    monkeypatch.setattr(probe, "describe_connect_failure", lambda _: "")
    findings = judge_cell(cluster._probe_directory(("a",), load({}).settings.keys, 1))
    assert describe_problems(findings) == problems
    assert findings[0].sentence.endswith(text)


@pytest.mark.parametrize(
    ("is_open", "is_refused", "problems"),
    [(False, True, ""), (True, False, "warn etcd"), (True, True, "fail etcd")],
)
def test_open_etcd_fails_only_without_the_operators_consent(is_open, is_refused, problems):
    member = etcd.ProbedMember("a", 0.1, "3.6.0", accepts_anonymous_writes=is_open)
    probed = etcd.ProbedEtcd((member,), None, is_refused)
    assert describe_problems(etcd.judge_etcd(probed)) == problems


@pytest.mark.parametrize(("leftovers", "verdict"), [((), "ok"), (("versions remain",), "warn")])
def test_bucket_that_keeps_purged_data_gets_a_warning(leftovers, verdict):
    bucket = tiers.ProbedBucket("s3://a", None, leftovers)
    assert tiers.judge_shared_store("cold", bucket).verdict == verdict


@pytest.mark.parametrize(("groups", "text"), [(0, "0 groups"), (None, "in-memory metadata")])
def test_store_is_described_by_its_records(groups, text):
    (finding,) = metadata.judge_metadata(metadata.ProbedMetadata(evolve(STORE, groups=groups)))
    assert finding == Finding("store", "ok", f"data has store id, term 2, {text}")
