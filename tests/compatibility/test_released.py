"""Tests that the data and client messages of release 0.2 (0eaf924) still work.

That release has record format 6 and protocol 8. `record.py` recorded the fixture.
"""

import json
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import lmdb
import msgspec
import pytest
import zmq

import pinfold
from pinfold.backends.metadata.lmdb import FILE_KEY, LmdbStore
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.transport.base import LIMITS
from pinfold.transport.codec import (
    attach_payload,
    decode_envelope,
    decode_message,
    encode_envelope,
    encode_message,
    pack_batch,
    split_batch,
)
from pinfold.transport.envelope import Hello
from pinfold.transport.queues import PART_HEADER_BYTES
from pinfold.transport.zmq import ServerWire
from tests.compatibility.record import GROUPS, VALUES, group
from tests.support.zmq_harness import raw_dealer, run


@pytest.fixture
def data(tmp_path):
    subprocess.run(
        ["tar", "-xf", Path(__file__).with_name("0eaf924.tar.gz"), "-C", tmp_path], check=True
    )
    with (
        lmdb.open(str(tmp_path / "directory"), lib_version=0) as env,
        env.begin(write=True) as transaction,
    ):
        # Delete the recorded inode. Otherwise the unpacked store would be refused as a copy.
        assert transaction.delete(FILE_KEY)
    return tmp_path


def record_versions(data):
    with (
        lmdb.open(str(data / "directory"), lib_version=0, readonly=True) as env,
        env.begin() as transaction,
    ):
        return {
            msgspec.msgpack.decode(value[4:])[0] for key, value in transaction.cursor() if key[0]
        }


def load(data, **options):
    with LmdbStore(data / "directory", RECORD_TYPES, versions=FORMAT, **options) as store:
        return store.load()


@pytest.mark.parametrize("source", ["metadata", "backup"])
def test_released_data_opens_whole(data, source):
    if source == "backup":
        subprocess.run(
            [
                sys.executable,
                "-m",
                "pinfold",
                "restore",
                data / "backup",
                "--data",
                data / "directory",
            ],
            check=True,
        )
    with (
        LocalCluster(ClusterOptions(("n1",), data, VALUES)) as cluster,
        pinfold.connect(cluster.endpoint) as cache,
    ):
        for key, blocks in map(group, range(GROUPS)):
            assert list(map(bytes, cache.get_cache(key).data)) == blocks
        assert len(cache.describe(group(1)[0]).holds) == (source == "metadata")


def test_a_store_is_migrated_by_its_writer_and_not_by_a_reader(data):
    before = load(data, readonly=True)
    assert record_versions(data) == {6}
    assert load(data) == before
    assert record_versions(data) == {FORMAT}


KILLED = """
import os, sys
from pinfold.backends.metadata.lmdb import Database, LmdbStore
from pinfold.core.directory.state import FORMAT, RECORD_TYPES

class Fatal(dict):
    def items(self):
        yield from list(super().items())[:-1]
        os._exit(9)

write = Database.write
Database.write = lambda self, batch: write(self, Fatal(batch))
LmdbStore(sys.argv[1], RECORD_TYPES, versions=FORMAT)
"""


def test_a_crash_during_the_migration_leaves_the_old_store(data):
    before = load(data, readonly=True)
    assert (
        subprocess.run([sys.executable, "-c", KILLED, data / "directory"], check=False).returncode
        == 9
    )
    assert record_versions(data) == {6}
    assert load(data) == before


def responses(dealer):
    """Yield a server's decoded responses, and check that each is byte-exact protocol 8."""
    dealer.setsockopt(zmq.RCVTIMEO, 20_000)
    while True:
        frame = dealer.recv()
        assert frame.startswith(b"PF\x08\0")
        for raw in split_batch(frame):
            got = decode_envelope(raw)
            parts = [dealer.recv() for _ in got.groups]
            assert all(part.startswith(b"PP\x08") for part in parts)
            attach_payload(got, [part[PART_HEADER_BYTES:] for part in parts])
            assert (
                encode_envelope(
                    got.message,
                    got.source,
                    store=got.store,
                    limits=LIMITS,
                    number=got.number,
                    version=8,
                )[0]
                == raw
            )
            yield getattr(got.message, "answer", got.message)


def test_a_recorded_protocol_8_client_is_served(data):
    got, read = {}, []
    with LocalCluster(ClusterOptions(("n1",), data, VALUES)) as cluster, ExitStack() as stack:
        dealers = {
            "directory": raw_dealer(stack, cluster.endpoint),
            "node": raw_dealer(stack, cluster.nodes["n1"].endpoint),
        }
        streams = {role: responses(dealer) for role, dealer in dealers.items()}
        for role, (head, *parts) in json.loads((data / "client.json").read_text()):
            envelope = msgspec.msgpack.decode(split_batch(bytes.fromhex(head))[0])
            tag, fields = envelope[5]
            # Replace the recorded IDs with those that this cluster has assigned.
            if tag in ("Command", "CloseSession"):
                fields[1 if tag == "Command" else 2] = got["SessionOpened"].session
            if tag in ("Write", "Read") and "Created" in got:
                fields[2] = got["Created"].copy
            for _ in range(1_000):  # a write can overtake its reservation
                for frame in (
                    pack_batch([msgspec.msgpack.encode(envelope)], 8),
                    *map(bytes.fromhex, parts),
                ):
                    dealers[role].send(frame)
                answer = next(streams[role])
                if tag != "Write" or not hasattr(answer, "refusal"):
                    break
            assert not hasattr(answer, "refusal"), tag
            got[type(answer).__name__] = answer
            if tag == "Write":
                assert next(streams["directory"]).outcome == "readable"
            if tag == "Read":
                read.append(list(map(bytes, answer.data)))
    assert read == [group(4)[1], group(GROUPS)[1]]
    assert {
        "StatusReport",
        "NodeStatus",
        "PrefixPinned",
        "BatchAnswer",
        "Described",
        "Listed",
        "SessionClosed",
    } < set(got)


def test_a_protocol_8_client_is_welcomed_in_its_own_version():
    with ServerWire() as server, ExitStack() as stack:
        dealer = raw_dealer(stack, server.address)
        dealer.send(encode_message(Hello("client/old", "1"), "client/old", version=8)[0])
        run(server, until=lambda _: dealer.poll(0))
        assert next(responses(dealer)).nonce == "1"


def test_a_protocol_8_server_is_refused_by_name():
    with ServerWire() as server, ExitStack() as stack:
        dealer = raw_dealer(stack, server.address)
        dealer.send(encode_message(Hello(server.address, "1"), server.address, version=8)[0])
        run(server, until=lambda _: dealer.poll(0))
        assert decode_message([dealer.recv()])[1].reason == "WrongVersion"


def test_every_call_names_a_version_mismatch():
    with zmq.Context() as context, context.socket(zmq.ROUTER) as newer:
        port = newer.bind_to_random_port("tcp://127.0.0.1")
        with pinfold.connect(f"tcp://127.0.0.1:{port}") as cache:
            first = cache.submit_get(group(0)[0])
            newer.send_multipart([newer.recv_multipart()[0], b"PF\x63\0"])
            assert "protocol version 99" in str(first.exception())
            for _ in range(3):
                with pytest.raises(pinfold.CallFailed, match="protocol version 99"):
                    cache.status(timeout_ms=50)
