"""The settings and the access key of a new connection, and its closing. No socket is opened."""

from queue import SimpleQueue
from threading import current_thread
from unittest.mock import Mock

import pytest

import pinfold
from pinfold.client.connecting import make_zmq_wire
from pinfold.client.internals import get_runner
from pinfold.settings.keys import KEY_FILE_VARIABLE, make_key, read_key
from pinfold.system import platforms
from pinfold.transport.keys import public_key_of
from pinfold.transport.server_owner import OPT_OUT_VARIABLE
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_transport import QueueWire
from tests.support.waiting import wait_until

ADDRESS = "tcp://nowhere:1"
KEY = pinfold.Key("t", "m", "1", pinfold.Layout(), "p", 1)


@pytest.fixture(autouse=True)
def client_wire(monkeypatch):
    make_wire = Mock(side_effect=lambda *_, **__: QueueWire(FakeCluster()))
    monkeypatch.setattr("pinfold.transport.zmq.ClientWire", make_wire)
    return make_wire


@pytest.mark.parametrize(
    ("endpoints", "is_key_given", "has_key"),
    [
        ("{plain}", False, False),
        ("{plain}", True, True),
        ("{plain},{keyed}", False, True),
        ("@{cells}", False, True),
    ],
)
def test_key_is_used_if_it_is_given_or_any_directory_has_one(
    tmp_path, monkeypatch, endpoints, is_key_given, has_key
):
    file = make_key(tmp_path, "admin")
    public = read_key(file).pair.public
    monkeypatch.setenv(KEY_FILE_VARIABLE, str(file))
    keyed = f"tcp://nowhere:2#{public}"
    (cells := tmp_path / "cells").write_text(f"a={keyed}\n")
    listed = endpoints.format(plain=ADDRESS, keyed=keyed, cells=cells)
    with pinfold.connect(listed, key=file if is_key_given else "") as cache:
        assert public_key_of(cache.config.client) == (public if has_key else "")


@pytest.mark.parametrize(
    ("variable", "argument", "checks_owner"),
    [("", None, True), ("false", None, True), (" True", None, False), ("true", False, True)],
)
def test_servers_owner_is_checked_unless_the_user_opts_out(
    client_wire, monkeypatch, variable, argument, checks_owner
):
    monkeypatch.setenv(OPT_OUT_VARIABLE, variable)
    make_zmq_wire("client", allow_unauthenticated=argument)
    assert client_wire.call_args.kwargs["checks_owner"] == checks_owner


def test_connection_needs_linux(monkeypatch):
    monkeypatch.setattr(platforms, "IS_LINUX", False)
    with pytest.raises(ImportError, match=r"pinfold\.connect needs Linux"):
        pinfold.connect(ADDRESS)


@pytest.mark.parametrize("endpoints", [[], "", f"{ADDRESS},"])
def test_empty_endpoint_is_refused_also_with_another_transport(client_wire, endpoints):
    with pytest.raises(ValueError, match="needs the endpoint of a directory"):
        pinfold.connect(endpoints, make_wire=client_wire)


def test_given_seed_and_host_are_kept():
    with pinfold.connect(ADDRESS, seed=2**64 - 1, host="rack-7") as cache:
        assert (cache.config.seed, cache.config.host) == (2**64 - 1, "rack-7")


def test_connection_to_one_cluster_gives_advice_and_takes_no_cell_list():
    with pinfold.connect(ADDRESS) as cache:
        cache.put_cache(KEY, [b"KV"])
        assert cache.advise([KEY], [pinfold.Worker("w")])[0].computed == 0
        with pytest.raises(ValueError, match="has no cell list"):
            cache.set_cells(f"a={ADDRESS}")


def test_close_with_an_invalid_timeout_leaves_the_connection_open():
    with pinfold.connect(ADDRESS) as cache:
        with pytest.raises(ValueError, match="timeout_ms must be"):
            cache.close(timeout_ms=2**63)
        assert cache.put_cache(KEY, [b"KV"]).created


def test_dropping_a_closed_connection_does_not_wait_for_its_thread_again(monkeypatch):
    cache = pinfold.connect(ADDRESS)
    cache.close()
    monkeypatch.setattr(get_runner(cache), "join_io_thread", join := Mock())
    del cache
    assert not join.called


def test_close_ends_the_threads_that_fill_buffers():
    workers = SimpleQueue()
    with pinfold.connect(ADDRESS) as cache:
        cache._copy_workers.submit(lambda: workers.put(current_thread()))
        worker = workers.get()
    wait_until(lambda: not worker.is_alive(), "the worker has ended")
