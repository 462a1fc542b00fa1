"""Hits from the SSD of the reader's own host, while their promotion waits for the disk."""

import fcntl
import signal
from contextlib import ExitStack, closing, contextmanager

import pytest

from pinfold import Tier
from pinfold.client import calls, promotion_wait
from pinfold.client.batches import RequestBatch
from pinfold.client.promotion_wait import PromotionWait
from pinfold.core.ids import group_id
from pinfold.engines.chunks import Chunks
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support import partial_hits
from tests.support.partial_hits import CHUNK_BYTES, count_file_bytes, make_blocks, store_run
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes
TIMEOUT_MS = 600_000


@pytest.fixture
def cluster():
    """A new node for each test, because a node pauses its promotions after one has failed."""
    # As with runs of real size, one moves while the others are queued.
    values = partial_hits.VALUES | {"node.ssd": "160MiB", "node.local_moves_max": "1"}
    with LocalCluster(ClusterOptions(("n1",), values=values, stores=())) as running:
        yield running


@pytest.fixture
def cache(connection_type, cluster):
    with connection_type.connect(cluster.endpoint, timeout_ms=TIMEOUT_MS) as connection:
        yield connection


def find_file(cluster, cache, key):
    (route,) = cache.locate([key], touch=False).routes
    (file,) = cluster.data.rglob(f"{route.copy}.blocks")
    return file


def find_local_run(cache, key):
    return cache._local_reader.find_local_run(calls.make_get_request(key))


@contextmanager
def hold_promotions(cluster, cache, keys, owner, method):
    """Look a chain up, and block the node's opening of its first file until a reader's call."""

    def is_listed():
        run = find_local_run(cache, keys[-1])
        return run and run.promotions.find_bytes_ahead(run.route.run) == len(keys) * CHUNK_BYTES

    def release_and_call(*args):
        lease.close()
        return original(*args)

    original = getattr(owner, method)
    with ExitStack() as lease, pytest.MonkeyPatch.context() as patch:
        file = lease.enter_context(find_file(cluster, cache, keys[0]).open("rb"))
        fcntl.fcntl(file, fcntl.F_SETSIG, signal.SIGURG)  # which is ignored
        fcntl.fcntl(file, fcntl.F_SETLEASE, fcntl.F_WRLCK)
        assert cache.find_prefix(keys) == len(keys)
        wait_until(is_listed, "the node lists the promotions")
        patch.setattr(owner, method, release_and_call)
        yield


def load_directly(endpoint, cache, keys):
    return [got.data for got in cache.load_prefix(keys)]


def load_as_a_worker(endpoint, cache, keys):
    """A vLLM worker has only the routes that its scheduler has found."""
    targets = [[bytearray(CHUNK_BYTES // 2) for _ in range(2)] for _ in keys]
    with (
        closing(Chunks(f"a={endpoint}", cell="a")) as scheduler,
        closing(Chunks(f"a={endpoint}", cell="a", timeout=f"{TIMEOUT_MS}ms")) as worker,
    ):
        wait_until(worker.has_local_node, "the memory is mapped")
        worker.add_routes(scheduler.probe(list(map(group_id, keys))).routes)
        assert not any(worker.load_batch(zip(keys, targets, strict=True)))
    return targets


@pytest.mark.parametrize("load", [load_directly, load_as_a_worker])
def test_hit_comes_through_shared_memory(cluster, cache, load):
    node = cluster.nodes["n1"]
    keys = store_run(cache, "ssd") + store_run(cache, "ssd")

    def count_sent_bytes():
        return dict(cache.stat(node.endpoint).counters)["wire.bytes_sent"]

    sent_before = count_sent_bytes()
    read_before = count_file_bytes(node)
    with hold_promotions(cluster, cache, keys, PromotionWait, "advance"):
        loaded = load(cluster.endpoint, cache, keys)
    assert [list(map(bytes, blocks)) for blocks in loaded] == list(map(make_blocks, keys))
    assert count_sent_bytes() - sent_before < CHUNK_BYTES
    assert all(find_local_run(cache, keys[0]).promotions.read_progress())
    assert (count_file_bytes(node) - read_before) // CHUNK_BYTES == len(keys)


def test_reader_of_a_stalled_disk_asks_the_node_in_the_remaining_time(cluster, cache, monkeypatch):
    timeouts_ms = []
    iter_rounds = RequestBatch.iter_rounds

    def record_timeout(batch, config, timeout_ms):
        timeouts_ms.append(timeout_ms)
        return iter_rounds(batch, config, timeout_ms)

    keys = store_run(cache, "ssd")
    monkeypatch.setattr(promotion_wait, "STALL_TIMEOUT_SHARE", 20 / TIMEOUT_MS)
    monkeypatch.setattr(RequestBatch, "iter_rounds", record_timeout)
    with hold_promotions(cluster, cache, keys, RequestBatch, "iter_rounds"):
        assert partial_hits.load(cache, keys) <= {Tier.SSD, Tier.DRAM}
    assert 0.75 * TIMEOUT_MS <= timeouts_ms[-1] <= TIMEOUT_MS - 20


def test_reader_falls_back_to_the_disk_of_a_stopping_node(cluster, cache, monkeypatch):
    node = cluster.nodes["n1"]
    advance = PromotionWait.advance

    def stop_node_and_advance(wait):
        monkeypatch.setattr(PromotionWait, "advance", advance)
        node.process.terminate()
        advance(wait)

    keys = store_run(cache, "ssd") + store_run(cache, "ssd")
    monkeypatch.setattr(PromotionWait, "advance", stop_node_and_advance)
    with hold_promotions(cluster, cache, keys, RequestBatch, "iter_rounds"):
        loaded = [list(map(bytes, got.data)) for got in cache.load_prefix(keys)]
    assert loaded == list(map(make_blocks, keys))
    wait_until(lambda: node.exit_code == 0)


@pytest.mark.server_warns("storage I/O failed")
def test_damaged_file_gives_a_waiting_reader_no_wrong_byte(cluster, cache):
    keys = store_run(cache, "ssd")
    file = find_file(cluster, cache, keys[0])
    block = make_blocks(keys[5])[1]
    file.write_bytes(file.read_bytes().replace(block, bytes(len(block))))
    with hold_promotions(cluster, cache, keys, PromotionWait, "advance"):
        loaded = [list(map(bytes, got.data)) for got in cache.load_prefix(keys)]
    assert len(loaded) <= 5
    assert loaded == list(map(make_blocks, keys[: len(loaded)]))
