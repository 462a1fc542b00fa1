"""Tests of how a bucket is used: parallelism, expiry, throttling and options.

They run in process, on a memory store or a mock. `test_tier_bucket.py` uses a real S3 server.
"""

import os
import re
import shutil
import ssl
import subprocess
import threading
import time
import weakref
from contextlib import closing, contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock
from urllib.parse import parse_qs, urlsplit

import pytest
from attrs import evolve

pytest.importorskip("obstore")

from obstore.store import MemoryStore

from pinfold.backends.tier import TierFull, TierIo, TierRefused
from pinfold.backends.tiers import objects, shared, uploads
from pinfold.backends.tiers.bucket import BucketStore
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import MemoryTier
from pinfold.backends.tiers.remote import RemoteDirectoryStore
from pinfold.backends.tiers.tierset import TierSet
from pinfold.core.effects import CloneInstance, Instance, ListStore, LoadBlocks
from pinfold.core.events import InstanceCloned, StoreListed, WorkFailed
from pinfold.core.ids import CopyId, Tier
from pinfold.testing.samples import make_sample
from pinfold.testing.tiers import TierConformance as Suite
from tests.support.seaweed import local_aws_environment
from tests.support.waiting import WAIT_S, wait_until


@pytest.fixture
def memory(monkeypatch):
    memory = MemoryStore()
    monkeypatch.setattr(objects, "S3Store", lambda *_, **__: memory)
    monkeypatch.setattr(uploads.BucketUploads, "list_incomplete", lambda _: [])
    monkeypatch.setattr(uploads.BucketUploads, "has_had_versioning", lambda _: False)
    return memory


def test_small_objects_load_in_parallel_with_one_request_each(memory):
    store = BucketStore("s3://bucket")
    local = MemoryTier()
    requests = []
    done = []
    samples = [make_sample(n) for n in range(32)]
    barrier = threading.Barrier(32, timeout=WAIT_S)
    for sample in samples:
        Suite.put(store, sample)

    class SlowBucket:
        def __getattr__(self, name):
            requests.append(name)
            barrier.wait()
            return getattr(memory, name)

    store._objects._s3 = SlowBucket()
    executor = ThreadedExecutor({Tier.DRAM: local}, {"cold": store})
    try:
        for job, sample in enumerate(samples):
            source = Instance(sample.copy, Tier.REMOTE_SSD, (), "cold")
            target = evolve(sample.instance, tier=Tier.DRAM, slots=())
            executor.submit(CloneInstance(job, source, target, sample.spec, sample.manifest))
        wait_until(lambda: done.extend(executor.poll()) or len(done) == 32, "all loads end")
    finally:
        executor.close()
    assert ({type(each) for each in done}, requests) == ({InstanceCloned}, ["get"] * 32)


def test_relayed_reads_of_large_chunks_fill_their_window(memory, monkeypatch):
    store = BucketStore("s3://bucket")
    barrier = threading.Barrier(32, timeout=WAIT_S)
    monkeypatch.setattr(store, "load", lambda *_: ((barrier.wait(),), ()))
    sample = make_sample(1)
    spec = evolve(sample.spec, sizes=(10 << 20,) * 32)
    source = Instance(sample.copy, Tier.REMOTE_SSD, (), "cold")
    done = []
    with closing(ThreadedExecutor({}, {"cold": store}, relay_bytes=spec.size_bytes)) as executor:
        for block in range(32):
            executor.submit(LoadBlocks(block, source, spec, (block,)))
        wait_until(lambda: done.extend(executor.poll()) or len(done) == 32, "all loads end")
    assert sorted(each.checksums for each in done) == [(turn,) for turn in range(32)]


@pytest.mark.parametrize("size", [0, 2 << 20, (2 << 20) + 1, 8 << 20, 64 << 20])
def test_parallel_transfers_fit_in_the_buffer_limit(memory, size):
    assert 0 <= BucketStore("s3://bucket").count_parallel_transfers(size) * size <= 64 << 20


@pytest.fixture(params=["folder", "bucket"])
def open_store(request, memory, tmp_path):
    def open_and_claim(mark=""):
        is_folder = request.param == "folder"
        store = RemoteDirectoryStore(tmp_path / "s") if is_folder else BucketStore("s3://bucket")
        if mark:
            store.claim(mark, marked=False, used=False)
        return store

    return open_and_claim


def scan(store):
    return TierSet({}, {"cold": store}).run(ListStore(1, "cold", page=1))


def restart(open_store, mark):
    with pytest.raises(TierIo, match="no ownership marker"):
        (store := open_store()).claim(mark, marked=True, used=True)
    return store


def expire_everything(store):
    files = store._files
    for name in files.names():
        files.remove(name)


def test_restarted_node_restores_mark_that_objects_vouch_for(open_store):
    Suite.put(first := open_store("c1 cold"), sample := make_sample(1))
    first._files.remove("mark")
    assert scan(store := restart(open_store, "c1 cold")).objects == (sample.copy,)
    assert store.check(5) == "c1 cold"


def test_running_node_restores_mark_of_emptied_store(open_store):
    Suite.put(store := open_store("c1 cold"), make_sample(1))
    expire_everything(store)
    assert isinstance(scan(restart(open_store, "c1 cold")), WorkFailed), "it may be another place"
    assert scan(store) == StoreListed(1, "cold", (), page=1)
    Suite.put(store, make_sample(2))


def check_foreign_store_is_left_alone(open_store):
    expire_everything(previous := open_store("c1 cold"))
    Suite.put(other := open_store("c2 cold"), sample := make_sample(1))
    other._files.remove("mark")
    for store in (previous, restart(open_store, "c1 cold")):
        assert isinstance(scan(store), WorkFailed)
        assert store.check(5) == ""
    assert scan(other).objects == (sample.copy,)


def test_other_clusters_store_is_never_marked(open_store):
    check_foreign_store_is_left_alone(open_store)


def test_other_clusters_bucket_is_never_marked(memory):
    def open_bucket(mark=""):
        store = BucketStore("s3://bucket")
        if mark:
            store.claim(mark, marked=False, used=False)
        return store

    check_foreign_store_is_left_alone(open_bucket)


def test_store_seen_with_foreign_mark_is_not_reclaimed(memory):
    (store := BucketStore("s3://bucket")).claim("c1 cold", marked=False, used=False)
    memory.put("mark", b"c2 cold")
    with pytest.raises(TierRefused):
        store.copies()
    memory.delete("mark")
    assert isinstance(scan(store), WorkFailed)


def test_unmounted_folder_is_never_marked(tmp_path):
    (store := RemoteDirectoryStore(folder := tmp_path / "s")).claim("c", marked=False, used=False)
    folder.rename(tmp_path / "away")
    assert isinstance(scan(store), WorkFailed)
    folder.mkdir()
    assert isinstance(scan(store), WorkFailed)
    assert os.listdir(folder) == []


def test_scan_renews_mark_and_fence(memory, tmp_path, monkeypatch):
    folder = RemoteDirectoryStore(tmp_path)
    bucket = BucketStore("s3://bucket")

    def scan_and_find_young_files():
        for path in tmp_path.iterdir():
            os.utime(path, (0, 0))
        before = {each["path"]: each["e_tag"] for each in memory.list().collect()}
        assert {type(scan(store)) for store in (folder, bucket)} == {StoreListed}
        return {path.name for path in tmp_path.iterdir() if path.stat().st_mtime} | {
            f"s3:{name}" for name, tag in before.items() if memory.head(name)["e_tag"] != tag
        }

    for store in (folder, bucket):
        store.claim("c1 cold", marked=False, used=False)
        store.fence(0, 7)
    everything = {"mark", "fence.0", "s3:mark", "s3:fence.0/7"}
    assert (scan_and_find_young_files(), scan_and_find_young_files()) == (everything, set())
    later_s = shared.monotonic() + shared.RENEWAL_S
    monkeypatch.setattr(shared, "monotonic", lambda: later_s)
    assert scan_and_find_young_files() == everything


def test_listing_omits_deleted_objects_that_a_versioned_bucket_still_names(memory, monkeypatch):
    store = BucketStore("s3://bucket")
    store._objects.is_versioned = True
    deleted, published_late = samples = [make_sample(number) for number in (1, 2)]
    for sample in samples:
        Suite.put(store, sample)
    names = list(store._objects.walk())
    monkeypatch.setattr(store._objects, "walk", lambda *_: (name for name in names))
    for sample in samples:
        store.release(sample.instance)
    Suite.put(store, published_late)
    assert scan(store).objects == (published_late.copy,)
    monkeypatch.setattr(store._objects, "exists", None)  # one lookup is enough
    assert [deleted.copy in scan(store).objects for _ in range(2)] == [False, False]


def test_object_that_is_published_after_its_name_has_gone_is_listed(memory, monkeypatch):
    store = BucketStore("s3://bucket")
    store._objects.is_versioned = True
    Suite.put(store, sample := make_sample(1))
    names = list(store._objects.walk())
    store.release(sample.instance)
    with monkeypatch.context() as patch:
        patch.setattr(store._objects, "walk", lambda *_: (name for name in names))
        assert scan(store).objects == ()
    assert scan(store).objects == ()
    Suite.put(store, sample)
    assert scan(store).objects == (sample.copy,)


class VersionedBucket:
    """A bucket in which the responses of one method name a version."""

    def __init__(self, memory, method):
        self._memory = memory
        self._method = method

    def __getattr__(self, name):
        def name_version(*arguments, **options):
            response = getattr(self._memory, name)(*arguments, **options)
            if name == "get":
                return SimpleNamespace(meta={"version": "null"}, bytes=response.bytes)
            return response | {"version": "null"}

        return name_version if name == self._method else getattr(self._memory, name)


@pytest.mark.parametrize("method", ["put", "head", "get", ""])
def test_any_read_that_names_a_version_makes_a_leftover(memory, method):
    """Garage names one for each put, and has no versioning."""
    memory.put("mark", b"c1 cold")
    store = BucketStore("s3://bucket")
    store._objects._s3 = VersionedBucket(memory, method)
    assert store.check(WAIT_S, write=True) == "c1 cold"
    found = [(each.is_confirmed, "versioned" in each.detail) for each in scan(store).leftovers]
    assert found == ([(True, True)] if method in ("head", "get") else [])


@pytest.mark.parametrize(("method", "reads"), [("", 0), ("put", 1)])
def test_only_the_first_put_that_names_a_version_costs_a_read(memory, method, reads):
    bucket = BucketStore("s3://bucket")._objects
    bucket._s3 = Mock(put=VersionedBucket(memory, method).put, head=Mock(wraps=memory.head))
    bucket.put_object("first")
    bucket.put_object("second")
    assert bucket._s3.head.call_count == reads


def test_only_the_last_page_of_a_listing_sweeps(memory, monkeypatch):
    monkeypatch.setattr(shared, "NAMES_PER_PAGE", 2)
    store = BucketStore("s3://bucket")
    store._objects.is_versioned = True
    for number in range(3):
        Suite.put(store, make_sample(number))
    tiers = TierSet({}, {"cold": store})
    pages = [tiers.run(ListStore(1, "cold", page=number)) for number in (1, 2)]
    assert [len(page.leftovers) for page in pages] == [0, 1]


@contextmanager
def serve(handler, tls=None):
    with ThreadingHTTPServer(("127.0.0.1", 0), handler) as server:
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        try:
            scheme = "https" if tls else "http"
            with local_aws_environment(f"{scheme}://127.0.0.1:{server.server_port}"):
                yield
        finally:
            server.shutdown()


@contextmanager
def serve_responses(respond):
    """Yield the requests to a loopback server whose status codes come from `respond`."""
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_DELETE(self):
            requests.append((self.command, self.headers["User-Agent"]))
            self.send_response(respond(len(requests)))
            self.send_header("Content-Length", "0")
            self.end_headers()

        def log_message(self, *_):
            pass

    with serve(Handler):
        yield requests


@pytest.mark.parametrize("bundle", ["", ssl.get_default_verify_paths().cafile or ""])
def test_deletion_is_a_plain_request_with_the_environments_options(monkeypatch, bundle):
    with serve_responses(lambda _: 204) as requests, monkeypatch.context() as patch:
        patch.setenv("AWS_CA_BUNDLE", bundle)
        monkeypatch.setenv("AWS_USER_AGENT", "site/1")
        objects.BucketFiles("s3://bucket").remove("name")
        monkeypatch.setenv("AWS_TIMEOUT", "soon")
        with pytest.raises(TierIo, match="soon"):
            objects.BucketFiles("s3://bucket")
    assert requests == [("DELETE", "site/1")]


def test_request_outlasts_a_slow_error_and_throttling():
    def respond(number):
        if number == 1:
            time.sleep(1.1)  # noqa: TID251  the S3 library keeps real time
        return {1: 500, 2: 503, 3: 429, 4: 503}.get(number, 204)

    with serve_responses(respond) as requests:
        objects.BucketFiles("s3://bucket").remove("name")
    assert len(requests) == 5


@pytest.mark.parametrize("foreign", ["/x", "a//x", "logs//x", "logs/../x", "logs/\x7f"])
def test_foreign_key_does_not_fail_the_listing(foreign):
    """obstore cannot create such keys, so a mock lists them, two keys per page."""
    ours = [f"c0.{number}.0.blocks" for number in range(5)]

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            query = {name: each[0] for name, each in parse_qs(urlsplit(self.path).query).items()}
            after = query.get("continuation-token") or query.get("start-after", "")
            keys = sorted(f"kv/{name}" for name in (*ours, foreign))
            keys = [k for k in keys if k > after and ("delimiter" not in query or "/" not in k[3:])]
            date = "<Size>1</Size><LastModified>2026-01-01T00:00:00Z</LastModified>"
            rows = [f"<Contents><Key>{key}</Key>{date}</Contents>" for key in keys[:2]]
            rows += (
                [f"<NextContinuationToken>{keys[1]}</NextContinuationToken>"] if keys[2:] else []
            )
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"<ListBucketResult>{''.join(rows)}</ListBucketResult>".encode())

        def log_message(self, *_):
            pass

    with serve(Handler):
        assert list(objects.BucketFiles("s3://bucket/kv").walk()) == ours


@contextmanager
def serve_uploads(keys, statuses):
    """Yield the requests to a service that lists one upload per page, and ignores the prefix.

    `statuses` has the status of each HTTP method that fails.
    """
    requests = []

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            if self.path.endswith("?versioning"):
                self.send_response(200)
                self.end_headers()
                self.wfile.write(b"<VersioningConfiguration/>")
                return
            after = parse_qs(urlsplit(self.path).query).get("key-marker", [""])[0]
            key, *others = [each for each in sorted(keys) if each > after]
            self.respond(
                f"<ListMultipartUploadsResult><IsTruncated>{str(bool(others)).lower()}"
                f"</IsTruncated><NextKeyMarker>{key}</NextKeyMarker><Upload><Key>{key}</Key>"
                "<UploadId>7</UploadId></Upload></ListMultipartUploadsResult>"
            )

        def do_DELETE(self):
            self.respond("")

        def respond(self, body):
            requests.append((self.command, self.path, self.headers["Authorization"]))
            if status := statuses.get(self.command):
                body = f"<Error><Code>{ERROR_CODES[status]}</Code></Error>"
            self.send_response(status or 200)
            self.end_headers()
            self.wfile.write(body.encode())

        def log_message(self, *_):
            pass

    with serve(Handler):
        yield requests


ERROR_CODES = {403: "AccessDenied", 404: "NoSuchUpload", 501: "NotImplemented", 503: "SlowDown"}
UPLOAD = "kv/c0.5.0.blocks"


def test_sweep_aborts_only_uploads_of_its_own_prefix():
    others = ["c0.1.0.blocks", "kv/b/c0.2.0.blocks", "kv/notes", "kv2/c0.3.0.blocks"]
    with serve_uploads([UPLOAD, *others], {"DELETE": 404}) as requests:
        store = BucketStore("s3://bucket/kv")
        assert store.sweep("cold") == ((CopyId(0, 5, 0),), ())
        assert store.sweep("cold", has_writers=False) == ((), ())
    aborted = [path for method, path, _ in requests if method == "DELETE"]
    assert aborted == [f"/bucket/{UPLOAD}?uploadId=7"]


@pytest.mark.parametrize(
    ("statuses", "is_confirmed", "advice"),
    [
        ({"GET": 403}, False, "(AccessDenied): allow s3:ListBucketMultipartUploads"),
        ({"GET": 501}, False, "may remain in s3://bucket/kv"),
        ({"GET": 503}, False, "(SlowDown): check the service"),
        ({"DELETE": 403}, True, "(AccessDenied): allow s3:AbortMultipartUpload"),
        ({"DELETE": 503}, True, "(SlowDown): check the service"),
    ],
)
def test_failed_sweep_reports_a_leftover(monkeypatch, statuses, is_confirmed, advice):
    monkeypatch.setattr(uploads, "ATTEMPTS", 1)
    with serve_uploads([UPLOAD], statuses):
        sweep = BucketStore("s3://bucket/kv").sweep("cold", has_writers=False)
    (leftover,) = sweep.leftovers
    assert (sweep.uploads, leftover.store, leftover.is_confirmed) == ((), "cold", is_confirmed)
    assert advice in leftover.detail


def test_sweep_names_a_service_that_is_unreachable(monkeypatch):
    monkeypatch.setattr(uploads, "ATTEMPTS", 1)
    with serve_uploads([UPLOAD], {}):
        store = BucketStore("s3://bucket/kv")
        assert store.sweep("cold").uploads
    (leftover,) = store.sweep("cold").leftovers
    assert (leftover.is_confirmed, "Could not connect" in leftover.detail) == (False, True)


def make_constant_handler(status, body, headers=()):
    class Handler(BaseHTTPRequestHandler):
        def do_GET(self):
            self.send_response_only(status)
            for header in headers:
                self.send_header(*header)
            self.send_header("Content-Length", str(len(body)))
            self.end_headers()
            self.wfile.write(body.encode())

        do_PUT = do_GET  # noqa: N815

    return Handler


@pytest.mark.parametrize(
    ("header", "is_minio"),
    [(("Server", "MinIO"), True), (("X-Amz-Id-2", "d" * 64), True), (("X-Amz-Id-2", "Q="), False)],
)
def test_minio_is_recognized_also_behind_a_proxy(header, is_minio):
    with serve(make_constant_handler(200, "<Result/>", [header])):
        assert len(BucketStore("s3://bucket/kv").sweep("cold").leftovers) == is_minio


@pytest.mark.parametrize(
    ("status", "code", "message", "kind"),
    [
        (403, "AccessDenied", "Forbidden: Bucket size quota is reached", TierFull),
        (400, "XMinioAdminBucketQuotaExceeded", "", TierFull),
        (403, "AccessDenied", "Access Denied.", shared.Misconfigured),
    ],
)
def test_quota_is_not_called_a_missing_permission(status, code, message, kind):
    body = f"<Error><Code>{code}</Code><Message>{message}</Message></Error>"
    with serve(make_constant_handler(status, body)), pytest.raises(kind):
        objects.BucketFiles("s3://quota").put_object("name")


def test_unreadable_bundle_matters_only_with_tls(monkeypatch, tmp_path):
    """A container may inherit the variable, without the file, for a service on plain HTTP."""
    with serve(make_constant_handler(200, "<ListBucketResult/>")), monkeypatch.context() as patch:
        patch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
        with closing(BucketStore("s3://bucket/kv")) as store:
            assert (store.sweep("cold").leftovers, store.copies()) == ((), ())
        patch.setenv("AWS_ENDPOINT_URL_S3", "https://127.0.0.1:1")
        with pytest.raises(shared.Misconfigured, match="cannot read AWS_CA_BUNDLE"):
            BucketStore("s3://bucket/kv")


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl")
@pytest.mark.parametrize(
    ("variable", "value"),
    [
        ("SSL_CERT_FILE", "{}/ca.pem"),
        ("SSL_CERT_DIR", "{}"),
        ("AWS_CA_BUNDLE", "{}/ca.pem"),
        ("AWS_ALLOW_INVALID_CERTIFICATES", "true"),
        ("AWS_USER_AGENT", "trusts nothing"),
    ],
)
@pytest.mark.filterwarnings("ignore:Unverified HTTPS request")
def test_both_libraries_trust_the_same_authorities(monkeypatch, tmp_path, variable, value):
    monkeypatch.setattr(uploads, "ATTEMPTS", 1)
    create = "openssl req -x509 -nodes -newkey ec -pkeyopt ec_paramgen_curve:prime256v1"
    extensions = "-addext subjectAltName=IP:127.0.0.1 -addext basicConstraints=CA:FALSE"
    for options in (
        "-subj /CN=ca -out ca.pem -keyout ca.key",
        f"-subj /CN=s3 -out s3.crt -keyout s3.key -CA ca.pem -CAkey ca.key {extensions}",
    ):
        subprocess.run(f"{create} {options}".split(), cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "s3.crt", tmp_path / "s3.key")
    handler = make_constant_handler(200, "<ListBucketResult/>")
    with serve(handler, context), monkeypatch.context() as patch:
        patch.setenv(variable, value.format(tmp_path))
        with closing(BucketStore("s3://bucket/kv")) as store:
            details = [each.detail for each in store.sweep("cold").leftovers]
            if variable == "AWS_USER_AGENT":
                assert "the certificate is not trusted: set AWS_CA_BUNDLE" in details[0]
            else:
                assert (details, store.copies()) == ([], ())


def test_sweep_uses_the_environment_and_not_the_home_folder(monkeypatch, tmp_path):
    (tmp_path / ".aws").mkdir()
    (tmp_path / ".aws" / "config").write_text("not a configuration")
    monkeypatch.setenv("HOME", str(tmp_path))
    with serve_uploads([UPLOAD], {}) as requests, monkeypatch.context() as patch:
        patch.setenv("AWS_PROFILE", "unknown")
        patch.setenv("AWS_REGION", "eu-north-1")
        patch.setenv("AWS_ENDPOINT_URL_S3", os.environ["AWS_ENDPOINT_URL"])
        patch.setenv("AWS_ENDPOINT_URL", "http://127.0.0.1:1")
        assert BucketStore("s3://bucket/kv").sweep("cold").leftovers == ()
    ((_, _, authorization),) = requests
    assert re.search(r"Credential=dummy/\d+/eu-north-1/s3/", authorization)


def test_sweep_may_be_unsigned_and_go_through_a_proxy():
    """The service is its own proxy. A request to a proxy has the whole URL as its path."""
    with serve_uploads([UPLOAD], {}) as requests, pytest.MonkeyPatch.context() as patch:
        url = os.environ["AWS_ENDPOINT_URL"]
        patch.setenv("AWS_PROXY_URL", url)
        patch.setenv("AWS_SKIP_SIGNATURE", "true")
        assert len(uploads.BucketUploads("s3://bucket/kv").list_incomplete()) == 1
    ((_, path, authorization),) = requests
    assert (path.partition("?")[0], authorization) == (f"{url}/bucket", None)


def test_path_style_keeps_a_host_that_starts_like_the_bucket():
    with serve_uploads(["c0.5.0.blocks"], {}):
        client = uploads.BucketUploads("s3://127")._client
        assert client.meta.endpoint_url == os.environ["AWS_ENDPOINT_URL"]
        assert client.meta.region_name == "us-east-1"


def test_sweep_aborts_an_upload_only_after_its_release(monkeypatch):
    monkeypatch.setattr(objects, "S3Store", lambda *_, **__: MemoryStore())
    with serve_uploads([UPLOAD], {}) as requests:
        store = BucketStore("s3://bucket/kv")
        (copy,) = store.sweep("cold").uploads
        assert store.sweep("cold").uploads == (copy,)
        store.release(Instance(copy, Tier.REMOTE_SSD))
        assert store.sweep("cold").uploads == ()
    assert [method for method, _, _ in requests] == ["GET", "GET", "GET", "DELETE"]


@pytest.mark.parametrize(
    ("endpoint", "host"),
    [("http://bucket.localhost:1", "bucket.localhost:1"), ("", "bucket.s3.amazonaws.com")],
)
def test_virtual_host_names_the_bucket_once(monkeypatch, endpoint, host):
    """Signing a URL sends no request."""
    with local_aws_environment("http://127.0.0.1:1"), monkeypatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", endpoint)
        patch.setenv("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true")
        client = uploads.BucketUploads("s3://bucket/kv")._client
        url = client.generate_presigned_url("list_multipart_uploads", {"Bucket": "bucket"})
    assert re.sub(r"\.us-east-1", "", urlsplit(url).netloc) == host


def test_sweep_reports_versioning_and_then_stops_asking(memory, monkeypatch):
    monkeypatch.setattr(uploads.BucketUploads, "has_had_versioning", ask := Mock(return_value=True))
    store = BucketStore("s3://bucket")
    for _ in range(2):
        (leftover,) = store.sweep("cold").leftovers
        assert (leftover.is_confirmed, "is or was versioned" in leftover.detail) == (True, True)
    assert ask.call_count == 1


def test_check_fails_without_the_permission_to_list(memory):
    store = BucketStore("s3://bucket")
    store._objects._s3 = Mock(wraps=memory, list=Mock(side_effect=OSError("AccessDenied")))
    with pytest.raises(shared.Misconfigured, match="must allow listing"):
        store.check(WAIT_S)


def test_release_without_a_term_ignores_the_fence(memory):
    Suite.put(store := BucketStore("s3://bucket"), sample := make_sample(1))
    store.fence(sample.copy.shard, 7)
    store.release(sample.instance)
    assert store.copies() == ()


def test_requests_run_in_the_callers_thread_if_no_other_starts(monkeypatch):
    monkeypatch.setattr(objects, "Thread", Mock(side_effect=RuntimeError("no thread")))
    assert list(objects.map_in_parallel(abs, [-1, -2], timeout_s=0)) == [1, 2]


def test_error_of_a_request_does_not_keep_the_results_of_the_others():
    results = weakref.WeakSet()

    def fail_or_respond(should_fail):
        if should_fail:
            raise TierIo("refused")
        results.add(result := threading.Event())
        return result

    with pytest.raises(TierIo) as failed:
        list(objects.map_in_parallel(fail_or_respond, [True, False]))
    wait_until(lambda: not results, "the result is freed")
    assert failed.value.__traceback__


def test_quota_error_of_a_read_does_not_mean_that_the_bucket_is_full(memory):
    bucket = objects.BucketFiles("s3://bucket")
    bucket._s3 = Mock(head=Mock(side_effect=OSError("<Code>RequestQuotaExceeded</Code>")))
    with pytest.raises(TierIo, match="RequestQuotaExceeded"):
        bucket.exists("name")


def test_unreadable_bundle_is_an_error_with_the_default_endpoint(monkeypatch, tmp_path):
    """Reading the bundle sends no request."""
    for name in "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT":
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(tmp_path / "missing.pem"))
    with pytest.raises(shared.Misconfigured, match="cannot read AWS_CA_BUNDLE"):
        objects.read_ca_bundle()


def find_trusted_file(**variables):
    """Return the `verify` that botocore gets with these variables. No request is sent."""
    with local_aws_environment("http://127.0.0.1:1"), pytest.MonkeyPatch.context() as patch:
        patch.delenv("SSL_CERT_DIR", raising=False)
        for name, path in variables.items():
            patch.setenv(name, str(path))
        patch.setattr(uploads, "Session", session := Mock())
        assert uploads.BucketUploads("s3://bucket")._client
    return session().create_client.call_args.kwargs["verify"]


def test_host_without_authorities_keeps_those_of_botocore(tmp_path):
    assert find_trusted_file(SSL_CERT_FILE=tmp_path / "missing.pem") is None


def test_bundle_adds_to_the_authorities_of_the_host(tmp_path):
    for name in "host", "site":
        (tmp_path / name).write_text(f"-----BEGIN CERTIFICATE-----{name}-----END CERTIFICATE-----")
    trusted = find_trusted_file(SSL_CERT_FILE=tmp_path / "host", AWS_CA_BUNDLE=tmp_path / "site")
    assert sorted(re.findall("host|site", Path(trusted).read_text())) == ["host", "site"]


def test_uploads_of_minio_are_listed_without_a_prefix():
    prefixes = []

    class Handler(BaseHTTPRequestHandler):
        server_version = "MinIO"

        def do_GET(self):
            prefixes.append(prefix := parse_qs(urlsplit(self.path).query).get("prefix", [""])[0])
            rows = "" if prefix else f"<Upload><Key>{UPLOAD}</Key><UploadId>7</UploadId></Upload>"
            self.send_response(200)
            self.end_headers()
            self.wfile.write(f"<Result>{rows}</Result>".encode())

        def log_message(self, *_):
            pass

    with serve(Handler):
        bucket = uploads.BucketUploads("s3://bucket/kv")
        assert [each.key for _ in range(2) for each in bucket.list_incomplete()] == [UPLOAD] * 2
    assert prefixes == ["kv/", "", ""]
