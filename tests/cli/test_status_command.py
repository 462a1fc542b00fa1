"""What `pinfold status` prints for the responses of stand-in servers."""

from contextlib import nullcontext
from types import SimpleNamespace

import pytest
from attrs import evolve

from pinfold.cli import status
from pinfold.client.cells.merging import merge_status
from pinfold.loops.refused_clients import REFUSED_PREFIX
from pinfold.processes import handshakes, probe
from pinfold.transport.envelope import Welcome
from pinfold.transport.releases import RELEASE
from tests.support.processes import make_cli_runner
from tests.support.scripted_directory import make_line, make_report

FIRST, SECOND = "tcp://127.0.0.1:1", "tcp://127.0.0.1:2"
NODE = evolve(make_line("n1"), address="tcp://127.0.0.1:3")


@pytest.fixture
def show(capfd, monkeypatch):
    """Return a function that gives the lines for a report. Cell b has only a standby."""

    def fetch_welcomes(addresses, _timeout_ms, _key):
        running = FIRST, NODE.address
        return {each: Welcome("", release=RELEASE) for each in addresses if each in running}

    def probe_standby(*_, **__):
        error = probe.NoAnswer("no answer")
        error.cause = "only a standby responds"
        raise error

    def show(report, node_counters=()):
        conn = SimpleNamespace(
            fetch_status=lambda: report,
            call_concurrently=lambda ops, _: [SimpleNamespace(counters=node_counters) for _ in ops],
        )
        monkeypatch.setattr(status, "CliConnection", lambda _: nullcontext(conn))
        endpoints = f"a={FIRST},b={SECOND}" if hasattr(report, "cells") else FIRST
        return make_cli_runner(capfd)("status", f"--endpoints={endpoints}").out.splitlines()

    monkeypatch.setattr(handshakes, "fetch_welcomes", fetch_welcomes)
    monkeypatch.setattr(probe, "fetch_status", probe_standby)
    return show


@pytest.mark.parametrize(("nodes", "servers"), [([], "the only server"), ([NODE], "all 2 servers")])
@pytest.mark.parametrize("has_cells", [False, True])
def test_release_covers_only_running_servers(show, nodes, servers, has_cells):
    report = make_report(*nodes, make_line("n2", alive=False), make_line("cold", store=True))
    lines = show(merge_status({"a": report, "b": None}) if has_cells else report)
    releases = [line for line in lines if line.startswith("release")]
    assert releases == [f"release      {RELEASE} on {servers}"]


def test_cell_without_a_report_is_shown_with_its_cause(show):
    lines = show(merge_status({"a": make_report(NODE), "b": None}))
    assert "b            cell      only a standby responds" in lines


def test_client_that_a_node_has_refused_is_shown(show):
    lines = show(make_report(NODE), node_counters=((f"{REFUSED_PREFIX}why", 3),))
    assert "refused      3 s ago at node/n1: why" in lines


def test_gaps_in_chains_are_shown(show):
    counters = ("prefix_chunks", 4), ("prefix_hits", 3)
    lines = show(evolve(make_report(NODE), counters=counters, unreachable_chunks=2))
    assert "usable-prefix hit rate 75.0%" in lines
    assert "2 chunks are unreachable: an earlier one is missing" in lines
