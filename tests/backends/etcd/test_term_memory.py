"""An elected directory tells its collector about its records, and frees them after the term."""

import pytest

from pinfold.backends.base import StoreFenced
from pinfold.loops.directory.loop import DirectoryLoop
from pinfold.loops.logs import make_log
from pinfold.processes import standby
from pinfold.processes.probe import find_free_port
from pinfold.settings.sources import load
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer

pytestmark = NEEDS_ETCD


class CollectedError(Exception):
    pass


def test_records_count_during_a_term_and_are_collected_after_it(tmp_path, monkeypatch):
    counts = []

    def lose_term(_loop):
        assert not counts, "a second term began without a collection"
        counts.append(directory._host.collector.count_records())
        raise StoreFenced("another directory was elected")

    def collect_and_end_run():
        counts.append(directory._host.collector.count_records())
        raise CollectedError

    monkeypatch.setattr(DirectoryLoop, "count_records", lambda _: 7)
    monkeypatch.setattr(DirectoryLoop, "run_once", lose_term)
    monkeypatch.setattr(standby, "collect_all_cycles", collect_and_end_run)
    with EtcdServer(tmp_path) as etcd:
        values = {
            "etcd.endpoints": etcd.urls[0],
            "directory.data": str(tmp_path / "directory"),
            "directory.bind": f"tcp://127.0.0.1:{find_free_port()}",
        }
        directory = standby.ElectedDirectory(load(values).settings, make_log("directory"))
        with pytest.raises(CollectedError):
            directory.run()
    assert counts == [7, 0]
