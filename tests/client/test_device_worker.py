"""A vLLM worker's stores and loads by the device path, with a real node."""

import logging
from contextlib import ExitStack, closing

import pytest

pytest.importorskip("torch", reason="needs torch: make torch")

import torch

import pinfold
from pinfold.backends.device.copier import DeviceCopier
from pinfold.engines.chunks import LOG, list_block_sizes
from pinfold.engines.health import Health
from pinfold.engines.lookups import KeyTemplate
from pinfold.engines.transfer import direct, loads
from pinfold.engines.transfer.jobs import Shard, WorkerJob
from pinfold.engines.transfer.paged import GpuCopier, Piece, TransferWindow
from pinfold.engines.transfer.stores import StorePipeline
from pinfold.engines.transfer.transfers import WorkerTransfers
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.support.cuda_double import IS_REAL
from tests.support.device_path import (
    device_path_fixture,  # noqa: F401
    draw_bytes,
    list_fallbacks,
)
from tests.support.processes import SHORT_INTERVALS, SHORT_LEASE
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

WIDTHS = 512, 1_024, 512
BLOCKS_PER_CHUNK = 2
CHUNK_BYTES = BLOCKS_PER_CHUNK * sum(WIDTHS)
TEMPLATE = KeyTemplate("t", ("m", "r"), "", "", blocks=3)
"""The stored blocks end within pages, and at odd offsets."""
KV = draw_bytes(16, sum(WIDTHS))
STORED = [[1, 2], [7, 4], [3, 15]]
"""The device blocks of each chunk."""


def copy_ranges_with_the_driver(path, sources, targets, sizes, _):
    driver = path.get_copier().driver
    with driver.activate():
        for source, target, size in torch.stack([sources, targets, sizes], 1).tolist():
            driver.copy(target, source, size, torch.cuda.current_stream())


class Worker:
    def __init__(self, path, endpoint, content):
        self.cache = path.make_tensor(content)
        self.host_copies = 0

        def copy_ranges(*ranges):
            self.host_copies += 1
            if IS_REAL:
                copy_ranges_with_the_driver(path, *ranges)
            else:
                path.gpu.copy_ranges(*ranges)

        # The second group is that of a pipeline stage without its layers.
        self.copier = GpuCopier([self.cache.split(WIDTHS, 1), []], BLOCKS_PER_CHUNK, copy_ranges)
        options = {"endpoint": endpoint, "threads": 2, "cell": ""}
        self.windows = [TransferWindow(4, self.copier.row_bytes, pinned=True) for _ in range(2)]
        self.transfers = WorkerTransfers(
            options,
            self.windows,
            self.copier.chunk_bytes,
            timeout_ms=60_000,
            uses_process=False,
            health=Health(endpoint, LOG),
            log=LOG,
            direct=direct.open_direct_transfers(self.copier, options, LOG),
        )
        self.loads = loads.LoadPipeline(self.transfers, self.copier)
        self.stores = StorePipeline(self.transfers, self.copier, 4, 60_000)
        self.wait_for_mapping()

    def wait_for_mapping(self):
        wait_until(self.transfers.direct.has_local_node, "the worker has mapped the node")

    def store(self, pieces):
        job = WorkerJob("request", False, self.copier.record_cuda_event())
        shards = [Shard(bytes([n]), 0, piece) for n, piece in enumerate(pieces)]
        self.stores.start(job, TEMPLATE, shards)
        self.stores.skip_cached(job, {})
        return job.steps[0].result() and all(step.result() for step in job.steps)

    def start_load(self, pieces):
        self.job = WorkerJob("request", True, self.copier.record_cuda_event())
        shards = [("n1", Shard(bytes([n]), 0, piece)) for n, piece in enumerate(pieces)]
        return self.loads.start(self.job, TEMPLATE, shards)

    def has_only(self, sources_by_block):
        expected = torch.zeros_like(KV)
        expected[list(sources_by_block)] = KV[list(sources_by_block.values())]
        return torch.equal(self.cache.cpu(), expected)

    def close(self):
        self.stores.close()
        self.loads.close()
        self.transfers.close()
        for window in self.windows:
            window.close()


def list_pieces(blocks_by_chunk):
    return [Piece(0, 0, blocks) for blocks in blocks_by_chunk]


@pytest.fixture(name="cluster")
def cluster_fixture():
    values = SHORT_INTERVALS | {
        "node.dram": "16MiB",
        "node.ssd": "0",
        "directory.node_lease": SHORT_LEASE,
    }
    with LocalCluster(ClusterOptions(("n1",), stores=(), values=values)) as cluster:
        yield cluster


@pytest.fixture(name="make_worker")
def make_worker_fixture(path, cluster):
    path.get_copier()
    with ExitStack() as stack:
        yield lambda content: stack.enter_context(closing(Worker(path, cluster.endpoint, content)))
    wait_until(lambda: not path.registered, "the registrations have ended with the workers")


@pytest.fixture(name="reader")
def reader_fixture(make_worker):
    assert make_worker(KV).store(list_pieces(STORED))
    return make_worker(torch.zeros_like(KV))


def test_store_has_the_bytes_and_checksums_of_the_host_path(make_worker, cluster, monkeypatch):
    writer = make_worker(KV)
    with monkeypatch.context() as patch:
        patch.setattr("pinfold.client.device.compute_checksums", None)  # the host hashes nothing
        assert writer.store(list_pieces(STORED))
    assert writer.host_copies == 0
    with pinfold.connect(cluster.endpoint) as cache:
        for number, blocks in enumerate(STORED):
            got = cache.get_cache(TEMPLATE.make_key(bytes([number])))
            layers = [layer[blocks].flatten() for layer in KV.split(WIDTHS, 1)]
            assert b"".join(got.data) == torch.cat(layers).numpy().tobytes()
            assert (
                list(map(len, got.data)) == list_block_sizes(CHUNK_BYTES, 3) == [1365, 1365, 1366]
            )


def test_store_registers_its_memory_ahead_of_a_load(path, make_worker):
    writer = make_worker(KV)
    assert not path.registered
    assert writer.store(list_pieces(STORED))
    wait_until(lambda: path.registered, "the stored chunks' memory is registered")


def test_load_fills_its_blocks_without_a_window(reader, caplog, monkeypatch):
    caplog.set_level(logging.INFO)
    monkeypatch.setattr(loads, "DIRECT_BATCH_BYTES", 2 * reader.copier.row_bytes)
    pieces = [Piece(0, 1, [9]), Piece(0, 0, [0, 15]), Piece(0, 0, [5])]
    assert reader.start_load(pieces).result()
    assert reader.has_only({9: 2, 0: 7, 15: 4, 5: 3})
    assert reader.host_copies == 0
    assert reader.job.size_bytes == 3 * CHUNK_BYTES
    assert reader.transfers.take_counts() == {"loaded": 3}
    assert reader.transfers.take_times_us()["load"] > 0
    [sample] = reader.loads.take_samples()
    assert (sample.source, sample.chunks, sample.seconds > 0) == ("n1", 3, True)
    assert caplog.text.count("go straight to the device") == 1


def test_small_load_takes_the_device_path_too(reader, monkeypatch):
    monkeypatch.setattr("pinfold.client.shared_memory.DEVICE_PATH_BYTES_MIN", 2**30)
    assert reader.start_load(list_pieces(STORED[:1])).result()
    assert reader.has_only({1: 1, 2: 2})
    assert reader.host_copies == 0


def test_probe_takes_the_device_path_and_writes_nothing(path, reader):
    path.copies.clear()
    reader.loads.start_probe(TEMPLATE, [("n1", Shard(b"\0", 0, Piece(0, 0, ())))])
    wait_until(reader.loads.take_samples, "the probe has a sample")
    assert path.copies
    assert reader.has_only({})


def test_load_of_a_missing_chunk_fails(reader):
    assert not reader.start_load(list_pieces([*STORED, [8, 9]])).result()


@pytest.mark.parametrize("piece", [Piece(0, 0, [16]), Piece(0, 0, [-1]), Piece(0, 1, [1, 2])])
def test_block_outside_the_cache_reaches_no_kernel(path, reader, piece):
    path.copies.clear()
    with pytest.raises(IndexError, match="outside the KV cache"):
        reader.start_load([piece]).result()
    assert path.copies == []


def test_stage_without_layers_stores_and_loads(make_worker):
    pieces = [Piece(0, 0, STORED[0]), Piece(1, 0, [5, 6])]
    assert make_worker(KV).store(pieces)
    reader = make_worker(torch.zeros_like(KV))
    assert reader.start_load(pieces).result()
    assert reader.has_only({1: 1, 2: 2})


def test_full_device_stores_and_loads_through_the_windows(path, make_worker, caplog):
    path.free_bytes = 0
    assert make_worker(KV).store(list_pieces(STORED))
    reader = make_worker(torch.zeros_like(KV))
    assert reader.start_load(list_pieces(STORED)).result()
    assert reader.has_only({block: block for blocks in STORED for block in blocks})
    assert reader.job.size_bytes == 3 * CHUNK_BYTES
    assert list_fallbacks(caplog) == ["the device has too little free memory"]


def test_dropped_load_starts_no_further_batch(reader, monkeypatch):
    monkeypatch.setattr(loads, "DIRECT_BATCH_BYTES", 1)
    monkeypatch.setattr(reader.loads, "_threads", 1)
    upload = DeviceCopier.upload

    def drop_and_upload(copier, blocks):
        assert reader.job._writers == 1, "the engine would not wait for this copy"
        reader.job.is_dropped = True
        return upload(copier, blocks)

    monkeypatch.setattr(DeviceCopier, "upload", drop_and_upload)
    assert not reader.start_load(list_pieces(STORED)).result()
    assert reader.has_only({1: 1, 2: 2})


def test_restarted_node_is_freed_and_mapped_again(path, cluster, reader, make_worker, monkeypatch):
    monkeypatch.setattr(direct, "CONNECT_PAUSE_S", 0)
    assert reader.start_load(list_pieces(STORED)).result()
    cluster.kill("n1")
    wait_until(lambda: not path.registered, "the idle workers have freed the old memory")
    cluster.restart("n1")
    assert make_worker(KV).store(list_pieces(STORED))

    def loads_directly():
        reader.host_copies = 0
        return reader.start_load(list_pieces(STORED)).result() and not reader.host_copies

    wait_until(loads_directly, "hits take the device path again")
