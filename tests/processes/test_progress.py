"""A server whose loop cannot run counts as alive exactly while its main thread makes progress."""

import socket
from threading import Thread
from types import SimpleNamespace
from urllib.error import HTTPError
from urllib.request import urlopen

import pytest

from pinfold.processes import serving, standby
from pinfold.system.progress import report_progress


@pytest.fixture
def clock(monkeypatch):
    clock = SimpleNamespace(now_s=1_000.0)
    monkeypatch.setattr(serving, "seconds_since_host_boot", lambda: clock.now_s)
    return clock


def test_liveness_probe_follows_progress(clock, monkeypatch):
    def probe(path):
        try:
            response = urlopen(endpoint.url + path)
        except HTTPError as error:
            response = error
        with response:
            return response.status

    monkeypatch.setattr(serving, "LIVENESS_TIMEOUT_S", 0)
    with (
        serving.ProcessHost() as host,
        serving.open_metrics_endpoint("127.0.0.1:0", "directory", host, dict) as endpoint,
    ):
        background = Thread(target=report_progress)
        background.start()
        background.join()
        assert probe("/livez") == 503
        report_progress()
        assert (probe("/livez"), probe("/readyz")) == (200, 503)
        clock.now_s += serving.PROGRESS_TIMEOUT_S
        assert probe("/livez") == 503
        report_progress()
        host.wait(0)  # the loop runs once, and hangs
        assert probe("/livez") == 503


def test_progress_extends_the_timeouts_of_systemd(monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind("")
        monkeypatch.setenv("NOTIFY_SOCKET", "@" + systemd.getsockname()[1:].decode())
        monkeypatch.setenv("WATCHDOG_USEC", "1")
        with serving.ProcessHost():
            report_progress()
        received = [systemd.recv(100, socket.MSG_DONTWAIT) for _ in range(2)]
    assert received == [b"WATCHDOG=1", b"EXTEND_TIMEOUT_USEC=180000000"]


def test_starting_leader_resigns_a_minute_after_its_last_progress(clock, monkeypatch):
    monkeypatch.setattr(standby, "seconds_since_host_boot", lambda: clock.now_s)
    candidacies = []
    with serving.ProcessHost() as host:
        directory = SimpleNamespace(
            _host=host,
            _is_warm=True,
            _last_iteration_s=clock.now_s,
            _synced_s=clock.now_s,
            _claims=standby.Claims(),
            _election=SimpleNamespace(step=lambda candidate, **_: candidacies.append(candidate)),
        )
        for pause_s in 59, 59, 60:
            report_progress()
            clock.now_s += pause_s
            standby.ElectedDirectory._run_election_step(directory)
    assert candidacies == [True, True, False]
