"""What a worker's device path decides before it uses a device: its nodes, layouts and logs."""

import logging
from contextlib import closing
from threading import Thread
from unittest.mock import Mock

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

from pinfold.backends.device import availability
from pinfold.embed.local import LocalCache
from pinfold.engines.chunks import LOG
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer import direct
from pinfold.engines.transfer.jobs import Shard
from pinfold.engines.transfer.paged import CpuCopier, Piece
from tests.support.device_path import list_fallbacks
from tests.support.waiting import wait_until

OPTIONS = {"endpoint": "the-endpoint", "cell": ""}
TEMPLATE = KeyTemplate("t", ("m", "r"), "", "", 1)
BLOCKS = CpuCopier([[torch.zeros(2, width, dtype=torch.int8)] for width in (64, 8)] + [[]], 1)
LARGE, SMALL, LAYERLESS = [Shard(bytes([n]), 0, Piece(n, 0, [0])) for n in range(3)]


@pytest.fixture(name="cache")
def cache_fixture(monkeypatch):
    with LocalCache("16MiB") as cache:
        monkeypatch.setattr(direct, "connect", lambda *_, **__: cache)
        monkeypatch.setattr(direct, "describe_data_path", lambda _: "")
        yield cache


@pytest.fixture(name="transfers")
def transfers_fixture(cache):
    """Its device cannot copy `SMALL`, and gives each block the checksum 7."""
    copier = Mock(
        can_copy=lambda block: block.size_bytes > 8, download=lambda blocks: [7] * len(blocks)
    )
    with closing(direct.DirectTransfers(copier, BLOCKS, OPTIONS, LOG)) as transfers:
        yield transfers


def test_kv_cache_on_a_cpu_has_no_device_path(cache):
    assert direct.open_direct_transfers(BLOCKS, OPTIONS, LOG) is None


def test_closing_ends_the_thread(cache, monkeypatch):
    threads = []

    def make_thread(**options):
        threads.append(Thread(**options))
        return threads[-1]

    monkeypatch.setattr(direct, "Thread", make_thread)
    direct.DirectTransfers(Mock(), BLOCKS, OPTIONS, LOG).close()
    assert [thread.is_alive() for thread in threads] == [False]


def test_unmapped_node_is_contacted_once_per_pause(cache, transfers, monkeypatch):
    contacted = []
    monkeypatch.setattr(cache, "stat", lambda address, **_: contacted.append(address))
    monkeypatch.setattr(direct, "list_local_nodes", lambda _: [])
    for pauses, addresses in (0, "a"), (0.5, "ab"), (1.2, "ab"), (1.2, "c"):
        monkeypatch.setattr(direct, "monotonic", Mock(return_value=pauses * direct.CONNECT_PAUSE_S))
        transfers.follow_nodes(addresses)
    wait_until(lambda: "c" in contacted, "the last node is contacted")
    assert contacted == list("abac")


@pytest.mark.parametrize(
    ("other", "fallbacks"),
    [(SMALL, [availability.UNSUPPORTED_LAYOUT]), (LAYERLESS, [])],
    ids=["small block", "no layers"],
)
def test_one_unfit_shard_leaves_its_batch_to_the_host(
    transfers, monkeypatch, caplog, other, fallbacks
):
    monkeypatch.setattr(availability, "_logged_reasons", set())
    rows = list(torch.zeros(2, BLOCKS.row_bytes, dtype=torch.int8))
    assert transfers.download([LARGE], rows[:1], TEMPLATE) == [LARGE._replace(checksums=(7,))]
    assert transfers.download([LARGE, other], rows, TEMPLATE) is None
    assert list_fallbacks(caplog) == fallbacks


def test_path_is_logged_with_the_first_shard_that_takes_it(transfers, monkeypatch, caplog):
    caplog.set_level(logging.INFO)
    reader = Mock()
    monkeypatch.setattr(direct, "get_local_reader", lambda _: reader)
    for results, lines in ([None, None], 0), ([Mock(), None], 1), ([Mock(), Mock()], 1):
        reader.read_many.return_value = results
        assert transfers.load([LARGE, LAYERLESS], TEMPLATE) == list(map(bool, results))
        assert caplog.text.count("go straight to the device") == lines
