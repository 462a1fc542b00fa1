"""Tests of an S3 bucket as the shared store, on SeaweedFS, MinIO and Garage."""

import json
import os
import re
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
from pinfold.backends.tier import TierCorrupt, TierFull, TierIo
from pinfold.backends.tiers import bucket, staged
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.filetier import partial_file_name, published_file_name
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.objects import BucketFiles
from pinfold.backends.tiers.tierset import TierSet
from pinfold.cli.doctor.findings import OK, WARN
from pinfold.cli.doctor.tiers import judge_shared_store, probe_shared_store
from pinfold.core.effects import CloneInstance, Instance
from pinfold.core.ids import CopyId
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings import StoreSettings
from pinfold.settings.keys import key_file_path
from pinfold.testing import ChaosCluster
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import FolderTierConformance as Suite
from pinfold.testing.tiers import expect_error
from tests.backends.test_shared_stores import SharedStoreChecks
from tests.compatibility.releases import ROOT, run_server
from tests.support import partial_hits
from tests.support.processes import FAST, PINFOLD, make_cli_runner, suspend
from tests.support.s3_services import KEYS, PROGRAMS, RUNNERS, run_garage_command
from tests.support.seaweed import (
    BUCKET,
    connect_s3,
    fetch,
    list_uploads,
    observe_downloads,
    start_upload,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


@pytest.fixture(scope="module", params=PROGRAMS)
def service(request):
    return request.param


@pytest.fixture(scope="module")
def server_folder(service, tmp_path_factory):
    yield (folder := tmp_path_factory.mktemp(service))
    shutil.rmtree(folder)


@pytest.fixture(scope="module", autouse=True)
def s3_server(service, server_folder):
    with RUNNERS[service](server_folder) as process:
        yield process


@pytest.fixture
def bucket_url():
    return f"s3://{BUCKET}/{uuid.uuid4()}"


@contextmanager
def pause_server(server):
    """Stop the server process for the duration of the `with` block."""
    suspend(server)
    try:
        yield
    finally:
        server.send_signal(signal.SIGCONT)


def make_key(number):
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
        self.put(self.fresh(), sample := self.sample(1))
        with pytest.raises(HTTPError, match="403") as refused:
            fetch(
                f"{os.environ['AWS_ENDPOINT_URL']}/{BUCKET}/{self.folder.name}/tier/{published_file_name(sample.copy)}"
            )
        refused.value.close()


class TestCompressedBucket(TestBucket):
    compress = True


def test_large_object_is_disk_staged_and_read_in_parallel(bucket_url, monkeypatch):
    monkeypatch.setattr(staged, "STAGED_BYTES_MAX", 1 << 20)
    store = BucketStore(bucket_url)
    sample = make_sample(1, (2 << 20,) * 16)
    Suite.write(store, sample)
    assert [file._rolled for file in store._objects.staged.values()] == [True]
    store.verify(sample.instance, sample.spec, sample.manifest)
    assert not store._objects.staged
    real = store._objects._s3
    requests = []
    barrier = threading.Barrier(4, timeout=30)

    class CountingBucket:
        def __getattr__(self, name):
            requests.append(name)
            if len(requests) > 1:
                barrier.wait()
            return getattr(real, name)

    store._objects._s3 = CountingBucket()
    memory = MemoryTier()
    source = Instance(sample.copy, pinfold.Tier.REMOTE_SSD, (), "cold")
    TierSet({sample.instance.tier: memory}, {"cold": store}).run(
        CloneInstance(1, source, sample.instance, sample.spec, sample.manifest)
    )
    Suite.assert_readable(memory, sample)
    assert requests == ["get"] * 5


def test_object_truncated_after_header_read_is_corrupt(bucket_url):
    Suite.put(store := BucketStore(bucket_url), sample := make_sample(1))
    Suite.assert_readable(store, sample)
    BucketFiles(bucket_url).put_object(published_file_name(sample.copy), b"short")
    expect_error(TierCorrupt, store.load, sample.instance, sample.spec, sample.blocks)


def test_bucket_that_hangs_at_startup_gets_ownership_marker_later(
    bucket_url, s3_server, monkeypatch
):
    monkeypatch.setattr(bucket, "STARTUP_TIMEOUT_S", 0.1)
    store = BucketStore(bucket_url)
    with pause_server(s3_server), pytest.raises(TierIo, match="did not respond"):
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
@pytest.mark.processes
def test_bucket_misconfiguration_gives_clear_error(
    changed, name, message, monkeypatch, tmp_path, capfd
):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PINFOLD_NODE_DRAM", "1MiB")
    unused_endpoint = f"ipc://{tmp_path}/d"
    for variable, value in {
        **changed,
        "PINFOLD_STORES": f"cold=s3://{name}/kv",
        "PINFOLD_NODE_DIRECTORIES": unused_endpoint,
    }.items():
        monkeypatch.setenv(variable, value)
    cli = make_cli_runner(capfd)
    assert message in cli("--endpoints", unused_endpoint, "doctor", "--timeout", "50ms", code=1).out
    assert message in cli("restore", "--from-nodes", code=1).err
    node = subprocess.run(
        [PINFOLD, "node", "--name", "n1"], capture_output=True, text=True, timeout=60, check=False
    )
    assert (node.returncode, message in node.stderr, "Traceback" in node.stderr) == (1, True, False)


def test_commands_of_the_capacity_guide_use_the_bucket(bucket_url, tmp_path, capfd, monkeypatch):
    guide = (ROOT / "docs" / "operations" / "capacity.md").read_text(encoding="utf-8")
    block = guide.partition("### Object storage")[2].split("```")[1]
    block = block.replace("s3://cache/kv", bucket_url)
    needed = {"AWS_ENDPOINT_URL", "AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"}
    assert set(re.findall(r"(AWS_\w+)=", block)) == needed  # `s3_server` has set them
    monkeypatch.chdir(tmp_path)

    with monkeypatch.context() as patch:
        patch.setenv(*re.search(r"\$ (\w+)=(\S+) pinfold doctor\n", block).groups())
        cli = make_cli_runner(capfd, ["--endpoints", f"ipc://{tmp_path}/unused"])
        findings = cli("doctor", code=None).out  # its other findings depend on the host
    assert f"{bucket_url} is readable and writable" in findings

    up = re.search(r"\$ pinfold (up .*)", block)[1].split()
    with (
        run_server(ROOT, *up) as ready,
        pinfold.connect(ready["endpoint"], timeout_ms=60_000) as cache,
    ):
        cache.put_cache(make_key(0), [b"k", b"v"])
        cache.move_cache(make_key(0), "cold")
        wait_until(BucketStore(bucket_url).copies, "the bucket has the group")
        assert list(cache.get_cache(make_key(0)).data) == [b"k", b"v"]


@pytest.mark.server_warns("storage I/O failed")
@pytest.mark.processes
def test_cluster_survives_frozen_bucket(bucket_url, s3_server, tmp_path, capfd, monkeypatch):
    """A new cluster that is restored from the bucket alone then serves the same groups."""
    monkeypatch.chdir(tmp_path)
    values = {
        "stores": f"cold={bucket_url},1TiB,zstd",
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

    def check_reads(numbers):
        for number in numbers:
            assert [bytes(block) for block in cache.get_cache(make_key(number)).data] == data[
                number
            ]

    def are_groups_only_in_bucket(numbers):
        return all(
            [copy.node for copy in cache.describe(make_key(number)).copies] == ["cold"]
            for number in numbers
        )

    def is_hang_reported():
        check_reads(range(4, 12))  # twice the DRAM capacity, so most groups are read from the SSD
        return "store cold is slow or hung" in str(cache.status())

    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        for number in range(12):
            cache.put_cache(make_key(number), data[number], node="n1")
            if number < 4:
                cache.move_cache(make_key(number), "cold")
        wait_until(lambda: are_groups_only_in_bucket(range(4)), "the groups are only in the bucket")
        with pause_server(s3_server):
            for number in (4, 11):
                cache.move_cache(make_key(number), "cold")
            wait_until(is_hang_reported, "status names the bucket")
            check_reads(range(4, 12))
        wait_until(lambda: are_groups_only_in_bucket((0, 1, 2, 3, 4, 11)), "the moves complete")
        with pause_server(s3_server), pytest.raises(pinfold.CallFailed, match="DeadlineReached"):
            cache.get_cache(make_key(0), timeout_ms=700)
        check_reads(range(12))
        findings = make_cli_runner(capfd)("doctor", "--json", code=None).out
        assert f"{bucket_url} is readable and writable" in str(json.loads(findings))
        metadata = cluster.store_folder
    shutil.rmtree(options.data)
    with monkeypatch.context() as patch:
        patch.delenv("PINFOLD_CONFIG")
        patch.setenv("PINFOLD_STORES", values["stores"])
        make_cli_runner(capfd)("restore", "--from-nodes", "--data", str(metadata))
    with LocalCluster(options) as cluster, pinfold.connect(cluster.endpoint) as cache:
        wait_until(lambda: cache.status().groups, "the objects are adopted")
        check_reads((0, 1, 2, 3, 4, 11))
        make_cli_runner(capfd)("evict", "--tenant", "team")
        assert BucketStore(bucket_url).copies() == ()


@pytest.mark.slow
@pytest.mark.server_warns("storage I/O failed")
def test_cluster_survives_expiry_and_store_faults(bucket_url):
    values = {"stores": f"cold={bucket_url},1GiB", "node.dram": "8MiB", "node.ssd": "0"}
    data = [os.urandom(1 << 16)] * 2
    raw = BucketFiles(bucket_url)

    def move_to_bucket(number):
        cache.put_cache(make_key(number), data)
        cache.await_settled(make_key(number), cache.move_cache(make_key(number), "cold").move)
        return [
            copy.node for copy in cache.describe(make_key(number)).copies if copy.node == "cold"
        ]

    with ChaosCluster(ClusterOptions(nodes=("n1",), stores=(), values=values)) as cluster:
        cache = cluster.connect()
        assert move_to_bucket(0)
        wait_until(lambda: len(cache.describe(make_key(0)).copies) == 1, "only the object is left")
        raw.remove(*[name for name in raw.names() if name != "mark"])
        with pytest.raises(pinfold.CallFailed, match=r"reason LOST|UnknownGroup"):
            cache.get_cache(make_key(0))
        assert move_to_bucket(0), "it can be stored again at once"
        (_,) = stored = [name for name in raw.names() if name.endswith(".blocks")]
        with cluster.fill_disk("cold"):
            move_to_bucket(1)
            assert [name for name in raw.names() if name.endswith(".blocks")] == stored
        cluster.terminate("n1")
        raw.remove("mark")
        cluster.restart("n1")
        wait_until(raw.marked, "the mark is restored")
        wait_until(lambda: cache.find_prefix([make_key(0)]), "the store is readable")
        assert list(map(bytes, cache.get_cache(make_key(0)).data)) == data


@pytest.mark.processes
def test_hit_costs_its_own_bytes(bucket_url):
    values = partial_hits.VALUES | {
        "stores.plain.path": f"{bucket_url}/plain",
        "stores.packed.path": f"{bucket_url}/packed",
        "stores.packed.compression": "zstd",
    }
    pieces = []
    with (
        observe_downloads(pieces.append),
        LocalCluster(ClusterOptions(("n1",), stores=(), values=values)) as cluster,
        pinfold.connect(cluster.endpoint, timeout_ms=60_000) as cache,
    ):
        for store in ("plain", "packed"):
            partial_hits.check_hits_cost_their_bytes(cache, store, lambda: sum(pieces))


def make_cluster_with_bucket(url):
    values = FAST | {"stores.cold.path": url, "directory.scan": "1s"}
    return LocalCluster(ClusterOptions(("n1", "n2"), values=values, stores=()))


def move_to_bucket(cache, key):
    cache.put_cache(key, [b"k", b"v"])
    cache.move_cache(key, "cold")
    wait_until(lambda: [copy.node for copy in cache.describe(key).copies] == ["cold"])


def test_purge_aborts_the_uploads_without_a_running_owner(bucket_url, service, capfd):
    s3 = connect_s3()
    prefix = bucket_url.rpartition("/")[2]
    with (
        make_cluster_with_bucket(bucket_url) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        move_to_bucket(cache, make_key(0))
        other = pinfold.Key("other", "model", "rev", pinfold.Layout(), "prefix", blocks=2)
        move_to_bucket(cache, other)
        purged, recorded = [cache.describe(key).copies[0].copy for key in (make_key(0), other)]
        never_issued = CopyId(0, 1, 0)
        kept = [f"{prefix}/{published_file_name(recorded)}", f"{prefix}2/c0.1.0.blocks"]
        for key in *kept, *(f"{prefix}/{published_file_name(c)}" for c in (purged, never_issued)):
            start_upload(s3, BUCKET, key)

        result = make_cli_runner(capfd)(
            "--endpoints", cluster.endpoint, "evict", "--tenant=team", "--timeout=15s", "--json"
        )

        assert list_uploads(s3, BUCKET, prefix) == kept
        notices = [
            (each["is_confirmed"], "MinIO" in each["detail"]) for each in result.data["leftovers"]
        ]
        assert notices == ([(False, True)] if service == "minio" else [])
        assert list(cache.get_cache(other).data) == [b"k", b"v"]


@pytest.mark.slow
def test_purge_succeeds_with_a_notice_if_uploads_cannot_be_listed(bucket_url, capfd):
    notice = f"parts of interrupted uploads may remain in {bucket_url}"
    with (
        observe_downloads(bool, denied=f"GET /{BUCKET}?uploads".encode()),
        make_cluster_with_bucket(bucket_url) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        move_to_bucket(cache, make_key(0))
        cli = make_cli_runner(capfd, ("--endpoints", cluster.endpoint))
        result = cli("evict", "--tenant=team", "--timeout=15s")
        assert result.out.startswith(f"team  purged\n1 group deleted\ncold: {notice}")
        finding = judge_shared_store("cold", probe_shared_store(StoreSettings(path=bucket_url)))
        assert (finding.verdict, notice in finding.sentence) == (WARN, True)
    assert BucketStore(bucket_url).copies() == ()


def test_bucket_at_its_quota_is_full_and_can_be_emptied(service, server_folder):
    if service != "garage":
        pytest.skip("only Garage has a quota of objects")
    for step in ("create limited", f"allow --read --write --key {KEYS[0]} limited"):
        assert run_garage_command(server_folder, f"bucket {step}")
    Suite.put(store := BucketStore("s3://limited/kv"), sample := make_sample(1))
    assert run_garage_command(server_folder, "bucket set-quotas --max-objects 1 limited")

    def is_full():
        try:
            store.probe_write()
        except TierFull:
            return True

    wait_until(is_full, "Garage has counted the object")
    store.release_in(1, sample.instance)
    assert store.copies() == ()


def test_old_versions_are_named_without_the_permission_to_ask(service):
    if service == "garage":
        pytest.skip("Garage has no versioning")
    s3 = connect_s3()
    s3.create_bucket(Bucket="unasked")

    def find_leftovers(status):
        s3.put_bucket_versioning(Bucket="unasked", VersioningConfiguration={"Status": status})
        with observe_downloads(bool, denied=b"GET /unasked?versioning"):
            (store := BucketStore("s3://unasked/kv")).probe_write()
            leftovers = store.sweep("cold").leftovers
        return [each.is_confirmed for each in leftovers if "version" in each.detail]

    assert find_leftovers("Enabled") == [True]
    assert find_leftovers("Suspended") == [service != "minio"]


def test_purge_names_a_versioned_bucket(service, capfd):
    if service == "garage":
        pytest.skip("Garage has no versioning")

    def set_versioning(status):
        s3.put_bucket_versioning(Bucket=name, VersioningConfiguration={"Status": status})

    def judge(url):
        return judge_shared_store("cold", probe_shared_store(StoreSettings(path=url)))

    s3 = connect_s3()
    name = "versioned"
    s3.create_bucket(Bucket=name)
    url = f"s3://{name}/kv"
    with make_cluster_with_bucket(url) as cluster, pinfold.connect(cluster.endpoint) as cache:
        cli = make_cli_runner(capfd, ("--endpoints", f"main={cluster.endpoint}"))
        move_to_bucket(cache, make_key(0))
        assert judge(url).verdict == (WARN if service == "minio" else OK)
        assert "was versioned" not in judge(url).sentence
        set_versioning("Enabled")
        assert (judge(url).verdict, "is or was versioned" in judge(url).sentence) == (WARN, True)
        move_to_bucket(cache, make_key(1))
        assert [list(cache.get_cache(make_key(n)).data) for n in (0, 1)] == [[b"k", b"v"]] * 2

        result = cli("evict", "--tenant=team", "--timeout=15s", code=1)

        assert "purged, except in the bucket of main/cold\n" in result.out
        assert f"main/cold: {url} is or was versioned" in result.out
        versions = s3.list_object_versions(Bucket=name, Prefix="kv/c")["Versions"]
        kept = [each["Key"] for each in versions if each["Key"].endswith(".blocks")]
        assert [BucketFiles(f"s3://{name}").exists(key) for key in kept] == [False, False]
    set_versioning("Suspended")
    for finding in map(judge, (url, f"{url}-unmarked")):
        assert (finding.verdict, "is or was versioned" in finding.sentence) == (WARN, True)
