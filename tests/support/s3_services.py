"""Real S3 servers on loopback, with dummy keys. Each runner yields its process and has `BUCKET`."""

import os
import shutil
import subprocess
from contextlib import contextmanager, suppress

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.seaweed import BUCKET, connect_s3, local_aws_environment, run_seaweed
from tests.support.waiting import wait_until

KEYS = "GK" + "1" * 24, "2" * 64
"""Garage accepts no other form."""


@contextmanager
def _run_server(command, folder, port, variables):
    with (
        local_aws_environment(f"http://127.0.0.1:{port}", *KEYS),
        (folder / "log").open("w") as log,
        subprocess.Popen(command, env=os.environ | variables, stdout=log, stderr=log) as server,
    ):
        try:
            yield server
        finally:
            server.kill()


def _create_bucket(server, folder):
    from botocore.exceptions import BotoCoreError, ClientError

    def try_create():
        assert server.poll() is None, (folder / "log").read_text()[-2_000:]
        with suppress(BotoCoreError, ClientError):
            return connect_s3().create_bucket(Bucket=BUCKET)

    wait_until(try_create, "the bucket exists")


@contextmanager
def run_minio(folder):
    port = find_free_port()
    variables = {
        "MINIO_UPDATE": "off",
        "MINIO_BROWSER": "off",
        "MINIO_ROOT_USER": KEYS[0],
        "MINIO_ROOT_PASSWORD": KEYS[1],
        "HOME": str(folder),
    }
    command = ["minio", "server", "--quiet", f"--address=127.0.0.1:{port}", folder / "data"]
    with _run_server(command, folder, port, variables) as server:
        _create_bucket(server, folder)
        yield server


def run_garage_command(folder, command):
    """Return the output of an admin command, or "" if it fails."""
    arguments = ["garage", "-c", folder / "garage.toml", *command.split()]
    done = subprocess.run(arguments, capture_output=True, text=True, timeout=60, check=False)
    return "" if done.returncode else done.stdout or "done"


@contextmanager
def run_garage(folder):
    port = find_free_port()
    internal = f"127.0.0.1:{find_free_port()}"
    (folder / "garage.toml").write_text(
        f'metadata_dir = "{folder}/metadata"\ndata_dir = "{folder}/data"\ndb_engine = "sqlite"\n'
        f'replication_factor = 1\nrpc_bind_addr = "{internal}"\nrpc_public_addr = "{internal}"\n'
        f'rpc_secret = "{KEYS[1]}"\n'
        f'[s3_api]\ns3_region = "us-east-1"\napi_bind_addr = "127.0.0.1:{port}"\n'
    )
    command = ["garage", "-c", folder / "garage.toml", "server"]
    with _run_server(command, folder, port, {}) as server:
        wait_until(lambda: run_garage_command(folder, "status"), "Garage is up")
        node = run_garage_command(folder, "node id -q").partition("@")[0]
        for step in (
            f"layout assign -z a -c 1G {node}",
            "layout apply --version 1",
            f"key import --yes {KEYS[0]} {KEYS[1]}",
            f"key allow --create-bucket {KEYS[0]}",
        ):
            assert run_garage_command(folder, step), step
        _create_bucket(server, folder)
        yield server


RUNNERS = {"weed": run_seaweed, "minio": run_minio, "garage": run_garage}
"""By program. conda-forge's packages are seaweedfs, minio-server and garage."""
PROGRAMS = [
    pytest.param(name, marks=pytest.mark.skipif(not shutil.which(name), reason=f"needs `{name}`"))
    for name in RUNNERS
]
