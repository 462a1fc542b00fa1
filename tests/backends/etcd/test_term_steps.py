"""What an elected directory does before, during and after its term."""

import pytest

from pinfold.backends.base import StoreFenced
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import make_log
from pinfold.processes import standby
from pinfold.processes.etcd_guard import EtcdGuard
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import load
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer
from tests.support.waiting import wait_until

pytestmark = NEEDS_ETCD


class RunEndedError(Exception):
    pass


@pytest.fixture
def directory(tmp_path):
    with EtcdServer(tmp_path) as etcd:
        values = {
            "etcd.endpoints": etcd.urls[0],
            "directory.data": str(tmp_path / "directory"),
            "directory.bind": f"tcp://127.0.0.1:{find_free_port()}",
        }
        yield standby.ElectedDirectory(load(values).settings, make_log("directory"))


def test_records_count_during_a_term_and_are_collected_after_it(directory, monkeypatch):
    counts = []

    def lose_term(_loop):
        assert not counts, "a second term began without a collection"
        counts.append(directory._host.collector.count_records())
        raise StoreFenced("another directory was elected")

    def collect_and_end_run():
        counts.append(directory._host.collector.count_records())
        raise RunEndedError

    monkeypatch.setattr(DirectoryLoop, "count_records", lambda _: 7)
    monkeypatch.setattr(DirectoryLoop, "run_once", lose_term)
    monkeypatch.setattr(standby, "collect_all_cycles", collect_and_end_run)
    with pytest.raises(RunEndedError):
        directory.run()
    assert counts == [7, 0]


def test_etcd_is_checked_before_a_term_and_watched_during_it(directory, monkeypatch):
    checks = []
    watches = []

    def end_run(_loop):
        wait_until(lambda: watches, "the directory watches etcd")
        raise RunEndedError

    monkeypatch.setattr(EtcdGuard, "check_start", lambda _: checks.append("start"))
    monkeypatch.setattr(EtcdGuard, "on_new_term", lambda _: checks.append("new term"))
    monkeypatch.setattr(EtcdGuard, "watch", lambda _: watches.append(True))
    monkeypatch.setattr(DirectoryLoop, "run_once", end_run)
    with pytest.raises(RunEndedError):
        directory.run()
    assert list(dict.fromkeys(checks)) == ["start", "new term"]
