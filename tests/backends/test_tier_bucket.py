"""Tests of an S3 bucket as the shared store, on a real S3 server."""

import json
import os
import shutil
import signal
import subprocess
import threading
import uuid
from contextlib import contextmanager
from urllib.error import HTTPError

import pytest

pytest.importorskip("obstore")

import pinfold
from pinfold.backends.tier import TierCorrupt, TierIo
from pinfold.backends.tiers import bucket, objects
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.filetier import partial_file_name, published_file_name
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.objects import BucketFiles
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.effects import CloneInstance, Instance
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.keys import key_file_path
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import FolderTierConformance as Suite
from pinfold.testing.tiers import expect_error
from tests.backends.test_shared_stores import SharedStoreChecks
from tests.support.processes import PINFOLD, in_process, until
from tests.support.seaweed import BUCKET, fetch, seaweed

pytestmark = [
    pytest.mark.processes,
    pytest.mark.skipif(
        not shutil.which("weed"), reason="needs SeaweedFS's `weed` on PATH (conda-forge: seaweedfs)"
    ),
]


@pytest.fixture(scope="module", autouse=True)
def server(tmp_path_factory):
    with seaweed(folder := tmp_path_factory.mktemp("seaweed")) as process:
        yield process
    shutil.rmtree(folder)


@pytest.fixture
def url():
    return f"s3://{BUCKET}/{uuid.uuid4()}"


@contextmanager
def frozen(server):
    """Stop the server process for the duration of the `with` block."""
    server.send_signal(signal.SIGSTOP)
    os.waitpid(server.pid, os.WUNTRACED)
    try:
        yield
    finally:
        server.send_signal(signal.SIGCONT)


def key(number):
    return pinfold.Key("team", "model", "rev", pinfold.Layout(), f"prefix-{number}", blocks=2)


class TestBucket(SharedStoreChecks, Suite):
    def open_in(self, directory):
        self.raw = BucketFiles(url := f"s3://{BUCKET}/{self.folder.name}/{directory.name}")
        return BucketStore(url, compress=self.compress)

    def read_raw(self, name):
        return self.raw.start(name, 1 << 30)[0]

    def write_raw(self, name, content):
        self.raw.put_object(name, bytes(content))

    def turn_a_bit(self, tier, sample, block):
        data = sample.data[block]
        flipped = bytes([data[0] ^ 4]) + data[1:]
        if staged := tier._objects.staged.get(partial_file_name(sample.copy)):
            staged.seek(0)
            staged.seek(staged.read().index(data))
            staged.write(flipped)
        else:
            self.write_raw(
                name := published_file_name(sample.copy), self.read_raw(name).replace(data, flipped)
            )

    def outages(self):
        saved = {name: self.read_raw(name) for name in self.raw.names()}
        for name in saved:
            self.raw.remove(name)
        yield "an emptied prefix"
        for name, content in saved.items():
            self.raw.put_object(name, content)

    def test_no_other_user_may_read_the_bytes(self):
        self.put(self.fresh(), one := self.sample(1))
        with pytest.raises(HTTPError, match="403") as refused:
            fetch(
                f"{os.environ['AWS_ENDPOINT_URL']}/{BUCKET}/{self.folder.name}/tier/{published_file_name(one.copy)}"
            )
        refused.value.close()


class TestCompressedBucket(TestBucket):
    compress = True


def test_a_large_object_is_staged_on_disk_and_read_in_parallel_ranges(url, monkeypatch):
    monkeypatch.setattr(objects, "STAGED_BYTES_MAX", 1 << 20)
    store, one = BucketStore(url), make_sample(1, (2 << 20,) * 16)
    Suite.write(store, one)
    assert [file._rolled for file in store._objects.staged.values()] == [True]
    store.verify(one.instance, one.spec, one.manifest)
    assert not store._objects.staged
    real, requests, together = store._objects._s3, [], threading.Barrier(4, timeout=30)

    class Counted:
        def __getattr__(self, name):
            requests.append(name)
            if len(requests) > 1:
                together.wait()
            return getattr(real, name)

    store._objects._s3, memory = Counted(), MemoryTier()
    source = Instance(one.copy, pinfold.Tier.REMOTE_SSD, (), "cold")
    TierSet({one.instance.tier: memory}, {"cold": store}).run(
        CloneInstance(1, source, one.instance, one.spec, one.manifest)
    )
    Suite.assert_readable(memory, one)
    assert requests == ["get"] * 5


def test_an_object_truncated_after_its_header_was_read_is_corrupt(url):
    Suite.put(store := BucketStore(url), one := make_sample(1))
    Suite.assert_readable(store, one)
    BucketFiles(url).put_object(published_file_name(one.copy), b"short")
    expect_error(TierCorrupt, store.load, one.instance, one.spec, one.blocks)


def test_a_bucket_that_hangs_at_startup_is_marked_later(url, server, monkeypatch):
    monkeypatch.setattr(bucket, "STARTUP_TIMEOUT_S", 0.1)
    store = BucketStore(url)
    with frozen(server), pytest.raises(TierIo, match="did not respond"):
        store.claim("c1 cold", marked=False, used=False)
    Suite.put(store, make_sample(1))
    assert store.check(30) == "c1 cold"


@pytest.mark.parametrize(
    ("changed", "name", "message"),
    [
        ({"AWS_SECRET_ACCESS_KEY": "wrong"}, BUCKET, "credentials were rejected"),
        ({"AWS_ACCESS_KEY_ID": "wrong"}, BUCKET, "credentials were rejected"),
        ({"AWS_ACCESS_KEY_ID": "dummy\n"}, BUCKET, "contains a space or a line break"),
        ({}, "missing", "the bucket does not exist"),
    ],
)
def test_misconfiguration_gives_a_clear_error(changed, name, message, monkeypatch, tmp_path, capfd):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PINFOLD_NODE_DRAM", "1MiB")
    nobody = f"ipc://{tmp_path}/d"
    for variable, value in {
        **changed,
        "PINFOLD_STORES": f"cold=s3://{name}/kv",
        "PINFOLD_NODE_DIRECTORIES": nobody,
    }.items():
        monkeypatch.setenv(variable, value)
    cli = in_process(capfd)
    assert message in cli("--endpoints", nobody, "doctor", "--timeout", "50ms", code=1).out
    assert message in cli("restore", "--from-nodes", code=1).err
    node = subprocess.run(
        [PINFOLD, "node", "--name", "n1"], capture_output=True, text=True, timeout=60, check=False
    )
    assert (node.returncode, message in node.stderr, "Traceback" in node.stderr) == (1, True, False)


def test_a_cluster_survives_a_frozen_bucket_and_a_new_cluster_serves_its_groups(
    url, server, tmp_path, capfd, monkeypatch
):
    """A new cluster that is restored from the bucket alone then serves the same groups."""
    monkeypatch.chdir(tmp_path)
    values = {
        "stores": f"cold={url},1TiB,zstd",
        "node.dram": "8MiB",
        "node.ssd": "64MiB",
        "directory.scan": "300ms",
    }
    options = ClusterOptions(
        nodes=("n1", "n2"), data=tmp_path / "data", values=values, stores=(), keys=True
    )
    data = [[os.urandom(1 << 20), bytes([number]) * (1 << 20)] for number in range(12)]
    monkeypatch.setenv("PINFOLD_CONFIG", str(options.data / "pinfold.toml"))
    monkeypatch.setenv("PINFOLD_KEYS_FILE", str(key_file_path(options.data / "keys", "admin")))

    def read(numbers):
        for number in numbers:
            assert [bytes(block) for block in cache.get_cache(key(number)).data] == data[number]

    def is_stored(numbers):
        return all(
            [copy.node for copy in cache.describe(key(number)).copies] == ["cold"]
            for number in numbers
        )

    def is_reported():
        read(range(4, 12))  # twice the DRAM capacity, so most groups are read from the SSD
        return "store cold is slow or hung" in str(cache.status())

    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        for number in range(12):
            cache.put_cache(key(number), data[number], node="n1")
            if number < 4:
                cache.move_cache(key(number), "cold")
        until(lambda: is_stored(range(4)), "the groups are only in the bucket")
        with frozen(server):
            for number in (4, 11):
                cache.move_cache(key(number), "cold")
            until(is_reported, "status names the bucket")
            read(range(4, 12))
        until(lambda: is_stored((0, 1, 2, 3, 4, 11)), "the moves complete")
        with frozen(server), pytest.raises(pinfold.CallFailed, match="DeadlineReached"):
            cache.get_cache(key(0), timeout_ms=700)
        read(range(12))
        findings = in_process(capfd)("doctor", "--json", code=None).out
        assert f"{url} is readable and writable" in str(json.loads(findings))
        metadata = cluster.store_folder
    shutil.rmtree(options.data)
    with monkeypatch.context() as patch:
        patch.delenv("PINFOLD_CONFIG")
        patch.setenv("PINFOLD_STORES", values["stores"])
        in_process(capfd)("restore", "--from-nodes", "--data", str(metadata))
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        until(lambda: cache.status().groups, "the objects are adopted")
        read((0, 1, 2, 3, 4, 11))
        in_process(capfd)("evict", "--tenant", "team")
        assert BucketStore(url).copies() == ()
