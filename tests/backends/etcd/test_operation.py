"""etcd as operators run it: renewed credentials, one name, a limited role, restored snapshots.

CI runs this file with etcd 3.4, and the release check with the version from `fetch_newer`.
"""

import gc
import os
import shutil
import socket
import subprocess
from contextlib import closing, suppress
from pathlib import Path
from select import select
from threading import Thread

import pytest

from pinfold.backends import base
from pinfold.backends.metadata import etcd_client, etcd_compaction
from pinfold.backends.metadata.election import Election
from pinfold.backends.metadata.etcd import EtcdStore, mark_rolled_back_store
from pinfold.backends.metadata.etcd_compaction import Compactor
from pinfold.core.driver import Outcome
from pinfold.processes.probe import find_free_port
from pinfold.testing.records import KIT_SCHEMA, Small
from tests.backends.etcd.test_store_etcd import commit_record, open_store_and_claim_term
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer
from tests.support.measuring import count_descriptors
from tests.support.processes import PINFOLD, suspend
from tests.support.waiting import spend_time, wait_until

pytestmark = NEEDS_ETCD


def issue_certificate(folder, name):
    request = "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes"
    request += " -addext subjectAltName=IP:127.0.0.1"
    cert = folder / f"{name}.pem"
    key = folder / f"{name}.key"
    command = ["openssl", *request.split(), "-subj", f"/CN={name}", "-out", cert, "-keyout", key]
    subprocess.run(command, check=True, capture_output=True)
    return cert, key


def test_renewed_certificates_are_loaded(tmp_path):
    """The CA, the certificate and the key all change, and the key file is briefly empty."""
    cert, key = issue_certificate(tmp_path, "first")
    server = EtcdServer(tmp_path)
    server.urls = [server.urls[0].replace("http", "https")]
    server.options = {"ca_file": str(cert), "cert_file": str(cert), "key_file": str(key)}
    server.commands[0] = [
        *(flag.replace("client-urls=http", "client-urls=https") for flag in server.commands[0]),
        *(f"--cert-file={cert}", f"--key-file={key}", f"--trusted-ca-file={cert}"),
        "--client-cert-auth",
    ]
    with server, open_store_and_claim_term(server.client(retry_period_s=3)) as store:
        server.kill()
        key.write_text("")
        with pytest.raises(base.StoreUnreachable):
            store.etcd.read_prefix_snapshot(b"c/", 0.1)
        issue_certificate(tmp_path, "second")[0].replace(cert)
        (tmp_path / "second.key").replace(key)
        server.start()
        assert commit_record(store, 1, 1) is Outcome.DONE


def test_empty_credential_file_is_refused(tmp_path):
    (tmp_path / "key").touch()
    with pytest.raises(base.StoreDenied, match="is empty"):
        etcd_client.EtcdClient(["127.0.0.1:1"], "p", key_file=str(tmp_path / "key"))


def test_changed_password_is_loaded(tmp_path):
    with EtcdServer(tmp_path) as server:
        login = server.enable_login(tmp_path)
        with open_store_and_claim_term(server.client("/pinfold/0", **login)) as store:
            Path(login["password_file"]).write_text("renewed\n")
            for command in ("user delete app", "user add app:renewed", "user grant-role app app"):
                server.run_etcdctl("--user=root:r", *command.split())
            assert commit_record(store, 1, 1) is Outcome.DONE


def forward_connections(listener, ports):
    """Forward each connection to the next of `ports`, as a Kubernetes Service does."""

    def forward(caller, port):
        with suppress(OSError), caller, socket.create_connection(("127.0.0.1", port)) as member:
            while data := (source := select([caller, member], [], [])[0][0]).recv(65_536):
                (member if source is caller else caller).sendall(data)

    with suppress(OSError):
        for port in ports:
            Thread(target=forward, args=(listener.accept()[0], port), daemon=True).start()


def test_one_address_leaves_a_member_that_stops_responding(tmp_path, etcd_server):
    with EtcdServer(tmp_path) as first, socket.create_server(("127.0.0.1", 0)) as service:
        ports = [int(each.urls[0].rpartition(":")[2]) for each in (first, etcd_server)]
        Thread(target=forward_connections, args=(service, ports), daemon=True).start()
        url = f"http://127.0.0.1:{service.getsockname()[1]}"
        with closing(etcd_client.EtcdClient([url], "p", retry_period_s=3)) as etcd:
            assert etcd.call_with_retry("Status").size
            suspend(first.processes[0])
            assert etcd.call_with_retry("Status", 0.1).size


@pytest.mark.own_process
def test_replaced_channels_are_closed(etcd_server):
    etcd = etcd_server.client()

    def reconnect():
        etcd.read_prefix_snapshot(b"c/")
        etcd._channels[0].tls = None
        etcd._reconnect_if_needed(0)
        return count_descriptors()

    gc.disable()  # as in a directory
    try:
        counts = [reconnect() for _ in range(40)]
    finally:
        gc.enable()
    assert counts[-1] < counts[0] + 10


def test_denied_compaction_is_reported_until_etcd_compacts_by_itself(tmp_path, monkeypatch):
    monkeypatch.setattr(etcd_compaction, "monotonic", lambda: 1)
    with EtcdServer(tmp_path) as server:
        etcd = server.client("/pinfold/0", **server.enable_login(tmp_path))
        compactor = Compactor(etcd, 120)
        call_once = etcd.call_once

        def deny_compaction(method, *arguments, **fields):
            if method == "Compact":
                raise base.StoreDenied("permission denied")
            return call_once(method, *arguments, **fields)

        with suppress(base.StoreDenied):
            etcd.call_with_retry("Compact", revision=1)
            etcd.call_once = deny_compaction  # releases before March 2026 let every user compact
        compactor.step()
        assert compactor.is_denied
        revision = etcd.run_transaction([], [etcd.make_put(b"key", b"")])
        server.run_etcdctl("--user=root:r", "compact", str(revision))
        compactor.step()
        assert not compactor.is_denied
        monkeypatch.setattr(
            etcd_compaction, "monotonic", lambda: 2 + etcd_compaction.AUTO_COMPACTION_S
        )
        compactor.step()
        assert compactor.is_denied


def test_rollback_is_detected_although_the_revision_rises(etcd_server):
    for key in (b"c/head", b"c/term"):
        check_that_reset_key_is_refused(etcd_server, key)


def check_that_reset_key_is_refused(etcd_server, key):
    etcd = etcd_server.client(prefix := os.urandom(8).hex())
    with open_store_and_claim_term(etcd) as store:
        commit_record(store, 1, 1)
        etcd.run_transaction([], [etcd.make_put(key, b"0")])
        with pytest.raises(base.StoreCopied, match="rolled back"):
            store.load()
    with pytest.raises(base.StoreCopied, match="rolled back"):
        EtcdStore(etcd, KIT_SCHEMA)
    mark_rolled_back_store(etcd)
    with pytest.raises(base.StoreCopied, match="rolled back"):
        Election(etcd, "idle leader", 120).step(candidate=True)
    with pytest.raises(base.StoreCopied, match="pinfold restore"):
        EtcdStore(etcd_server.client(prefix), KIT_SCHEMA)


def test_standby_drops_records_of_a_compacted_revision(tmp_path):
    with EtcdServer(tmp_path) as server, open_store_and_claim_term(server.client()) as leader:
        standby = EtcdStore(leader.etcd, KIT_SCHEMA)
        standby.update_standby_records()
        commit_record(leader, 1, 1)
        leader.etcd.call_with_retry("Compact", revision=leader._head_revision)
        with pytest.raises(base.ScanInterrupted):
            standby.update_standby_records()
        assert standby.load()["small"] == {1: Small(1)}


@pytest.mark.skipif(not shutil.which("etcdutl"), reason="needs etcd 3.5: run fetch_newer")
def test_standby_never_serves_commits_that_a_bumped_snapshot_lost(tmp_path):
    """One standby sees the rollback. Another looks only after a new leader has overtaken it."""
    with EtcdServer(tmp_path) as server, open_store_and_claim_term(server.client("p")) as leader:
        commit_record(leader, 1, 1)
        server.run_etcdctl("snapshot", "save", tmp_path / "snapshot")
        commit_record(leader, 2, 2)
        early, late = (EtcdStore(server.client("p"), KIT_SCHEMA) for _ in range(2))
        for standby in (early, late):
            standby.update_standby_records()
        server.restore_snapshot(
            tmp_path / "snapshot", "--bump-revision=1000000", "--mark-compacted"
        )
        with pytest.raises(base.StoreCopied, match="rolled back"):
            early.load()
        with open_store_and_claim_term(server.client("p")) as restarted:
            commit_record(restarted, 3, 3)
        assert sorted(late.load()["small"]) == [1, 3]


@pytest.mark.slow
def test_history_is_compacted_although_every_term_is_shorter(tmp_path):
    with EtcdServer(tmp_path) as server:
        etcd = server.client("/pinfold/0")
        terms = set()
        command = [
            PINFOLD,
            "directory",
            "--bind",
            f"127.0.0.1:{find_free_port()}",
            "--etcd",
            server.urls[0],
        ]
        command += ["--set", "etcd.history=2s"]
        with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE) as process:
            try:
                assert b"ready" in process.stdout.readline()
                first = etcd.read_prefix_snapshot(b"c/id").revision

                def end_term_and_check():
                    view = etcd.read_prefix_snapshot(b"c/")
                    terms.add(view.get_int(b"c/term"))
                    etcd.run_transaction([], [etcd.make_put(b"c/leader", b"200 x rival")])
                    spend_time(0.8)
                    return etcd_compaction.is_compacted(etcd, first)

                wait_until(end_term_and_check, "the history is compacted")
                wait_until(lambda: end_term_and_check() and len(terms) > 2, "terms have ended")
            finally:
                process.kill()
