"""A real S3 server, SeaweedFS, on loopback with dummy keys and without telemetry."""

import json
import os
import select
import socket
import subprocess
from contextlib import contextmanager, suppress
from http import HTTPStatus
from pathlib import Path
from socketserver import ThreadingTCPServer
from threading import Thread
from urllib.request import ProxyHandler, Request, build_opener

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.waiting import wait_until

BUCKET = "cache"
SERVER_PARTS = "master", "volume", "filer", "s3"
fetch = build_opener(ProxyHandler({})).open


@contextmanager
def local_aws_environment(endpoint, key="dummy", secret="dummy"):
    """Point the AWS environment variables at `endpoint`, with dummy keys and no proxies.

    Without them, obstore would contact AWS and the instance metadata service.
    """
    with pytest.MonkeyPatch.context() as patch:
        for name in [
            name
            for name in os.environ
            if name.startswith("AWS_") or name.lower().endswith("_proxy")
        ]:
            patch.delenv(name)
        for name in ("AWS_ENDPOINT_URL", "AWS_METADATA_ENDPOINT"):
            patch.setenv(name, endpoint)
        patch.setenv("AWS_ACCESS_KEY_ID", key)
        patch.setenv("AWS_SECRET_ACCESS_KEY", secret)
        yield


def connect_s3():
    """Return a client of the running server, for the requests that obstore lacks."""
    from botocore.session import Session

    return Session().create_client(
        "s3",
        region_name="us-east-1",
        endpoint_url=os.environ["AWS_ENDPOINT_URL"],
        aws_access_key_id=os.environ["AWS_ACCESS_KEY_ID"],
        aws_secret_access_key=os.environ["AWS_SECRET_ACCESS_KEY"],
    )


def start_upload(s3, bucket, key):
    """Leave an upload with one part, as a node does that crashes."""
    upload = s3.create_multipart_upload(Bucket=bucket, Key=key)["UploadId"]
    s3.upload_part(Bucket=bucket, Key=key, UploadId=upload, PartNumber=1, Body=b"secret")


def list_uploads(s3, bucket, prefix):
    uploads = s3.list_multipart_uploads(Bucket=bucket).get("Uploads", [])  # MinIO takes no prefix
    return sorted(each["Key"] for each in uploads if each["Key"].startswith(prefix))


def format_s3_error(status, code):
    """Return an HTTP response with one of S3's error codes."""
    head = f"HTTP/1.1 {status} {HTTPStatus(status).phrase}\r\nConnection: close"
    return f"{head}\r\n\r\n<Error><Code>{code}</Code></Error>".encode()


def observe_downloads(on_bytes, *, denied=None):
    """Send new clients through a proxy, which reports the size of each piece of a response.

    It answers a request that starts with the bytes `denied` itself, as a policy would.
    """
    refusal = format_s3_error(403, "AccessDenied")
    return run_proxy(lambda data: refusal if denied and data.startswith(denied) else None, on_bytes)


@contextmanager
def run_proxy(intercept, on_bytes=bool):
    """Send new clients through a proxy, which calls `intercept` with each piece of a request.

    A result of None forwards the piece. Any other is the response, and ends the connection.
    """
    port = int(os.environ["AWS_ENDPOINT_URL"].rpartition(":")[2])
    keys = os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]

    def forward(client, *_):
        with suppress(OSError), socket.create_connection(("127.0.0.1", port)) as server:
            while True:
                source = select.select([client, server], [], [])[0][0]
                if not (data := source.recv(1 << 16)):
                    return
                if source is server:
                    on_bytes(len(data))
                elif (response := intercept(data)) is not None:
                    client.sendall(response)
                    client.shutdown(socket.SHUT_WR)
                    while client.recv(1 << 16):  # unread data would reset the connection
                        pass
                    return
                (client if source is server else server).sendall(data)

    with ThreadingTCPServer(("127.0.0.1", 0), forward) as proxy:
        proxy.daemon_threads = True
        proxy.socket.listen(128)
        Thread(target=proxy.serve_forever, daemon=True).start()
        try:
            with local_aws_environment(f"http://127.0.0.1:{proxy.server_address[1]}", *keys):
                yield
        finally:
            proxy.shutdown()


def _choose_ports():
    """Return a different free port for each of SeaweedFS's port options.

    It binds them seconds later, and the kernel could give an ephemeral port to another socket.
    """
    names = [f"{part}.port{kind}" for part in SERVER_PARTS for kind in ("", ".grpc")]
    ports = set()
    while len(ports) < len(names):
        ports.add(find_free_port())
    return dict(zip(names, ports, strict=True))


@contextmanager
def run_seaweed(folder):
    """Run SeaweedFS in `folder`, and yield its process once `BUCKET` is writable."""
    from obstore.exceptions import BaseError
    from obstore.store import S3Store

    ports = _choose_ports()
    user = {
        "name": "test",
        "credentials": [{"accessKey": "dummy", "secretKey": "dummy"}],
        "actions": ["Admin", "Read", "Write", "List"],
    }
    (folder / "keys.json").write_text(json.dumps({"identities": [user]}))
    command = [
        "weed",
        "server",
        f"-dir={folder}",
        "-ip=127.0.0.1",
        "-ip.bind=127.0.0.1",
        "-s3.ip.bind=127.0.0.1",
        "-master.peers=none",
        "-master.telemetry=false",
        "-master.volumeSizeLimitMB=256",
        "-volume.max=30",
        "-volume.minFreeSpace=0",
        "-s3",
        "-s3.port.iceberg=0",
        "-s3.config=keys.json",
        "-s3.localSocket=s3.sock",
        "-filer.localSocket=filer.sock",
        *(f"-{name}={port}" for name, port in ports.items()),
    ]

    def call_succeeds(call):
        assert server.poll() is None, (folder / "log").read_text()[-2_000:]
        with suppress(OSError, BaseError):
            call()
            return True

    with (
        local_aws_environment(f"http://127.0.0.1:{ports['s3.port']}"),
        (folder / "log").open("w") as log,
        subprocess.Popen(command, cwd=folder, stdout=log, stderr=log) as server,
    ):
        try:
            wait_until(
                lambda: call_succeeds(
                    lambda: fetch(f"{os.environ['AWS_ENDPOINT_URL']}/status", timeout=30).close()
                ),
                "SeaweedFS is up",
                90,
            )
            create = Request(
                f"http://127.0.0.1:{ports['filer.port']}/buckets/{BUCKET}/", method="POST"
            )
            fetch(create, timeout=30).close()
            raw = S3Store(
                BUCKET, client_options={"allow_http": True}, retry_config={"max_retries": 0}
            )
            wait_until(
                lambda: call_succeeds(lambda: raw.put("first", bytes(1 << 20))),
                "the bucket is writable",
                120,
            )
            for number in range(3):  # warm up: one of the first writes waits 15 s for new volumes
                raw.put(f"warm/{number}", b"x")
            yield server
        finally:
            server.kill()
            for part in SERVER_PARTS:
                port = ports[f"{part}.port.grpc"]
                Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)
