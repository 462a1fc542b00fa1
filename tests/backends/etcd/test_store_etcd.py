"""Tests of the etcd store on a real server: the conformance suite and remote-only failures."""

import os
import socket
import subprocess
import sys
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

from pinfold.backends import base
from pinfold.backends.metadata import etcd_client, etcd_journal
from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.backends.metadata.etcd import EtcdStore, replace_store
from pinfold.backends.metadata.memory import Fault
from pinfold.backends.metadata.records import RecordCodec
from pinfold.core.directory.state import FORMAT, RECORD_TYPES, Meta
from pinfold.core.driver import Outcome
from pinfold.core.effects import META
from pinfold.system.progress import watch_progress
from pinfold.testing import StoreConformance
from pinfold.testing.records import KIT_SCHEMA, Small
from tests.support.etcd_server import NEEDS_ETCD, EtcdServer
from tests.support.growing_records import GrowingHarness, move_group_with_a_new_directory
from tests.support.measuring import capture_reference_cycles
from tests.support.processes import suspend
from tests.support.waiting import Stopwatch, spend_time, wait_until

pytestmark = NEEDS_ETCD

WRITER_SCRIPT = """
import itertools, sys
from pinfold.backends.metadata import etcd, etcd_journal
from pinfold.testing.records import KIT_SCHEMA, Small
etcd_journal.PART_BYTES = etcd.FOLD_BYTES = 2_000
store = etcd.EtcdStore(etcd.EtcdClient(sys.argv[1:], "killed", retry_period_s=60), KIT_SCHEMA)
store.fence(store.term + 1)
for number in itertools.count(1):
    assert store.commit([("small", key, Small(number)) for key in range(300)]).name == "DONE"
    print(number, flush=True)
"""


def intercept_transaction(etcd, action):
    """Replace the next transaction with `action(send)`."""
    real = etcd.call_once

    def intercepted_call(method, *arguments, **fields):
        if method != "Txn":
            return real(method, *arguments, **fields)
        del etcd.call_once
        return action(lambda: real(method, 60, **fields))

    etcd.call_once = intercepted_call


def drop_next_transaction_response(etcd, before_timeout, *, retried=True):
    """Make the next transaction time out after `before(send)`, which may send or withhold it."""

    def time_out(send):
        before_timeout(send)
        etcd.unanswered_requests += 1
        etcd.retry_period_s = 60
        raise base.StoreUnreachable("timed out")

    etcd.retry_period_s = 60 if retried else 0
    intercept_transaction(etcd, time_out)


def open_store_and_claim_term(etcd, **options):
    """Open a store and claim the next term."""
    store = EtcdStore(etcd, KIT_SCHEMA, **options)
    store.fence(store.term + 1)
    return store


def commit_record(store, key, value, data=b""):
    return store.commit([("small", key, Small(value, "", data))])


def merge_journal_now(store):
    if store._fold_thread is not None:
        store._fold_thread.join()
    etcd_journal.merge_journal_into_records(store.etcd, store._term_revision)


class TestEtcdStore(StoreConformance):
    @pytest.fixture(autouse=True)
    def _use_server(self, etcd_server, tmp_path):
        self.server = etcd_server
        self.folder = tmp_path

    def make_store(self, schema):
        self.schema = schema
        return EtcdStore(self.server.client(), schema)

    def reopen(self, store):
        store.close()
        return EtcdStore(store.etcd, self.schema)

    def crash(self, store):
        self.server.kill()
        self.server.start()
        return self.reopen(store)

    def put(self, store, *writes):
        super().put(store, *writes)
        if store._fold_thread is not None:
            # Wait for the background thread that folds the journal into the records. Otherwise the
            # memory that it allocates would be attributed to the next scan.
            store._fold_thread.join()

    def usurp(self, store, term):
        with EtcdStore(store.etcd, KIT_SCHEMA) as other:
            other.fence(term)

    def inject(self, store, fault):
        def raise_store_full(send):
            raise base.StoreFull("quota")

        if fault is Fault.REFUSED:
            intercept_transaction(store.etcd, raise_store_full)
        else:
            drop_next_transaction_response(
                store.etcd, lambda send: fault is Fault.UNKNOWN_DONE and send(), retried=False
            )

    @pytest.mark.slow
    def test_a_commit_is_not_done_without_a_sync(self):
        """In etcd, a commit is durable once a quorum has it.

        With one of three members frozen, a commit succeeds. With two frozen, its outcome is
        unknown.
        """
        with (
            EtcdServer(self.folder, members=3) as three,
            open_store_and_claim_term(three.client()) as store,
        ):
            suspend(three.processes[store.etcd._member])
            assert commit_record(store, 1, 1) is Outcome.DONE
            suspend(three.processes[store.etcd._member])
            store.etcd.retry_period_s = 1.1
            assert commit_record(store, 2, 2) is Outcome.UNKNOWN

    def test_a_killed_writer_leaves_whole_commits(self):
        """Run the writer as a new process, because gRPC does not survive a fork.

        Each commit is split over several requests, and the journal is continuously folded into the
        records.
        """
        for kill in range(3):
            with subprocess.Popen(
                [sys.executable, "-c", WRITER_SCRIPT, *self.server.urls], stdout=subprocess.PIPE
            ) as writer:
                done = [writer.stdout.readline() for _ in range(3)]
                spend_time(0.003 * kill)
                writer.kill()
                done += writer.stdout.readlines()
            with open_store_and_claim_term(self.server.client("killed")) as store:
                (found,) = {record.value for _, _, record in store.scan()}
            assert found >= int(done[-1])


@pytest.mark.parametrize("applied", [False, True])
def test_timed_out_commit_is_applied_exactly_once(etcd_server, applied):
    """The commit is applied once even if its timed-out request reaches etcd late."""
    late = []
    with open_store_and_claim_term(etcd_server.client()) as store:
        drop_next_transaction_response(
            store.etcd, lambda send: (late.append(send), applied and send())
        )
        assert commit_record(store, 1, 1) is commit_record(store, 1, 2) is Outcome.DONE
        assert not late[0]().succeeded
        assert store.load()["small"] == {1: Small(2)}


def test_timed_out_commit_has_unknown_outcome_after_takeover(etcd_server):
    with open_store_and_claim_term(etcd_server.client()) as store:
        drop_next_transaction_response(
            store.etcd,
            lambda send: (send(), commit_record(open_store_and_claim_term(store.etcd), 2, 2)),
        )
        assert commit_record(store, 1, 1) is Outcome.UNKNOWN


def test_delayed_journal_merge_requests_change_nothing(etcd_server, monkeypatch):
    with open_store_and_claim_term(etcd_server.client()) as store:
        commit_record(store, 1, 1)
        sent = []
        real = store.etcd.run_transaction
        monkeypatch.setattr(
            store.etcd, "run_transaction", lambda *request: sent.append(request) or real(*request)
        )
        merge_journal_now(store)
        monkeypatch.undo()
        commit_record(store, 1, 2)
        merge_journal_now(store)
        assert [real(*request) for request in sent] == [0, 0, 0]
        assert store.load()["small"] == {1: Small(2)}


def test_journal_fold_handles_records_over_etcd_request_limit(etcd_server):
    with open_store_and_claim_term(etcd_server.client()) as store:
        for size in (3_000_000, 900_000, 10):
            data = os.urandom(size)
            commit_record(store, 1, 1, data)
            merge_journal_now(store)
            assert store.load()["small"] == {1: Small(1, "", data)}
        assert (
            store.etcd.read_prefix_snapshot(b"x/") == store.etcd.read_prefix_snapshot(b"j/") == {}
        )


def test_scan_split_into_key_ranges_returns_every_key(etcd_server, monkeypatch):
    monkeypatch.setattr(etcd_client, "SPLIT_KEYS", 200)
    keys = sorted({b"", b"\xff", b"\xff\xff", *[os.urandom(2) for _ in range(500)]})
    monkeypatch.setattr(etcd_client, "PAGE_KEYS", 10)
    with open_store_and_claim_term(etcd_server.client()) as store:
        store.commit([("small", key, Small(1)) for key in keys])
        merge_journal_now(store)
        assert [key for _, key, _ in store.scan()] == keys


@pytest.mark.parametrize("seed", range(6))
def test_standby_reads_a_store_for_longer_than_etcd_keeps_its_history(
    etcd_server, monkeypatch, seed
):
    """Records change on both sides of the reading, and stay in the journal for any time."""
    rng = Random(seed)
    merge_share = seed % 3 / 2
    monkeypatch.setattr("pinfold.backends.metadata.etcd.STRETCH_RECORDS", rng.randint(1, 4))
    expected = {number: Small(0) for number in range(20)}
    revisions = []

    def change_records_and_compact():
        step = len(revisions) + 1
        revisions.append(leader.etcd.read_prefix_snapshot(b"c/").revision)
        changes = {
            key: rng.choice([Small(step), Small(step), None]) for key in rng.sample(range(22), 2)
        }
        expected.update(changes)
        leader.commit([("small", *change) for change in changes.items()])
        if rng.random() < merge_share:
            merge_journal_now(leader)
        leader.etcd.call_with_retry("Compact", 60, revision=revisions[-1])

    with (
        open_store_and_claim_term(etcd_server.client()) as leader,
        EtcdStore(leader.etcd, KIT_SCHEMA) as standby,
    ):
        leader.commit([("small", *record) for record in expected.items()])
        merge_journal_now(leader)
        with watch_progress(change_records_and_compact):
            standby.update_standby_records()
        assert len(revisions) > 3
        assert standby._replica["small"] == {key: each for key, each in expected.items() if each}


@pytest.mark.parametrize("compacted", [False, True])
def test_standby_reloads_only_after_compaction(etcd_server, compacted):
    """Until etcd compacts its history, the standby reads only new changes, even if the journal has
    been folded into the records meanwhile.
    """
    with (
        open_store_and_claim_term(etcd_server.client()) as leader,
        EtcdStore(leader.etcd, KIT_SCHEMA) as standby,
    ):
        commit_record(leader, 0, 0)
        standby.update_standby_records()
        replica = standby._replica
        for number in (1, 2, 3):
            leader.commit([("small", number - 1, None), ("small", number, Small(number))])
            merge_journal_now(leader)
        commit_record(leader, 4, 4)
        if compacted:
            leader.etcd.call_with_retry(
                "Compact", 60, revision=leader.etcd.read_prefix_snapshot(b"c/").revision
            )
        standby.fence(2)
        loaded = standby.load()
        assert loaded["small"] == {3: Small(3), 4: Small(4)}
        assert (loaded is replica) is not compacted


def test_etcd_history_is_compacted_by_age(tmp_path):
    with (
        EtcdServer(tmp_path) as private_server,
        open_store_and_claim_term(private_server.client(), history_s=0.5) as store,
    ):
        stopwatch = Stopwatch()
        revision = store.etcd.read_prefix_snapshot(b"c/").revision
        commit_record(store, 1, 1)
        with suppress(base.ScanInterrupted):
            wait_until(
                lambda: not store.etcd.read_prefix_snapshot(b"c/", revision=revision),
                "the revision is compacted",
            )
        assert stopwatch.elapsed_s >= 0.5


def test_unresponsive_etcd_member_is_bypassed(etcd_server):
    with socket.create_server(("127.0.0.1", 0)) as hung:
        urls = [f"http://127.0.0.1:{hung.getsockname()[1]}", *etcd_server.urls]
        with closing(etcd_client.EtcdClient(urls, "hung")) as etcd:
            with pytest.raises(base.StoreUnreachable):
                etcd.read_prefix_snapshot(b"c/", single_attempt_timeout_s=0.1)
            assert etcd.read_prefix_snapshot(b"c/", single_attempt_timeout_s=5).revision


def test_corrupt_etcd_journal_is_refused(etcd_server):
    with open_store_and_claim_term(etcd_server.client()) as store:
        commit_record(store, 1, 1)
        ((key, found),) = store.etcd.read_prefix_snapshot(b"j/").items()
        store.etcd.run_transaction([], [store.etcd.make_put(key, found.value[:-1])])
        with pytest.raises(base.StoreDamaged, match="commit 1"):
            store.load()


@pytest.mark.own_process
def test_etcd_quota_fails_commits_but_not_reads(tmp_path):
    with (
        EtcdServer(tmp_path, quota=600_000) as private_server,
        open_store_and_claim_term(private_server.client()) as store,
    ):
        done = next(
            n
            for n in range(1_000)
            if commit_record(store, n, n, bytes(100_000)) is not Outcome.DONE
        )
        assert isinstance(store.failure, base.StoreFull)
        assert "etcdctl alarm disarm" in str(store.failure)
        assert list(store.load()["small"]) == list(range(done))
        # A directory runs with the garbage collector off. A reference cycle through a traceback
        # would keep a whole term's state alive.
        with capture_reference_cycles() as found, suppress(base.StoreFull):
            store.fence(2)
        assert found == []


def test_restored_etcd_snapshot_is_refused(tmp_path):
    with (
        EtcdServer(tmp_path) as private_server,
        open_store_and_claim_term(private_server.client("p")) as store,
    ):
        private_server.run_etcdctl("snapshot", "save", tmp_path / "snapshot")
        commit_record(store, 1, 1)
        store.load()
        private_server.restore_snapshot(tmp_path / "snapshot", "--initial-cluster-token=restored")
        with pytest.raises(base.StoreCopied, match="rolled back"):
            store.load()
        with pytest.raises(base.StoreCopied, match="pinfold restore"):
            EtcdStore(private_server.client("p"), KIT_SCHEMA)


def test_unknown_fields_pass_through_etcd(etcd_server):
    world = GrowingHarness()
    etcd = etcd_server.client()
    world.fill_every_table()
    replace_store(etcd, world.store, RecordCodec(RECORD_TYPES, versions=FORMAT))
    with EtcdStore(etcd, RECORD_TYPES, versions=FORMAT) as store:
        assert store.load() == world.store.load()
        move_group_with_a_new_directory(store)
        assert all(each.group.unknown_fields for each in store.load()["groups"].values())


def test_interrupted_store_copy_is_never_served(etcd_server, monkeypatch):
    with (
        open_store_and_claim_term(etcd_server.client()) as source,
        open_store_and_claim_term(etcd_server.client()) as target,
    ):
        monkeypatch.setattr(source, "scan", lambda: 1 / 0)
        with pytest.raises(ZeroDivisionError):
            replace_store(target.etcd, source, RecordCodec(KIT_SCHEMA))
        with pytest.raises(base.StoreDamaged, match="incomplete"):
            EtcdStore(target.etcd, KIT_SCHEMA)
        with pytest.raises(base.StoreFenced):
            commit_record(target, 1, 1)


def test_unconfirmed_revision_ceiling_write_ends_the_term(etcd_server):
    etcd = etcd_server.client()
    with CeilingStore(EtcdStore(etcd, RECORD_TYPES), on_error=str, headroom=100) as store:
        store.fence(1)
        store.commit([(META, META, Meta("s", 0, 1, 1, 0, 1))])
        drop_next_transaction_response(etcd, str, retried=False)
        assert store.commit([(META, META, Meta("s", 0, 1, 1, 60, 1))]) is Outcome.DONE
        store._in_flight.outcome.result()
        with pytest.raises(base.StoreUncertain):
            _ = store.term


def test_etcd_accepts_mutual_tls_and_passwords(tmp_path):
    cert, key, password = (str(tmp_path / name) for name in ("cert", "key", "password"))
    request = (
        "req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=root -addext "
        "subjectAltName=IP:127.0.0.1"
    )
    subprocess.run(
        ["openssl", *request.split(), "-out", cert, "-keyout", key], check=True, capture_output=True
    )
    private_server = EtcdServer(tmp_path)
    private_server.urls = [private_server.urls[0].replace("http", "https")]
    private_server.options = {"ca_file": cert, "cert_file": cert, "key_file": key}
    private_server.commands[0] = [
        flag.replace("client-urls=http", "client-urls=https") for flag in private_server.commands[0]
    ]
    private_server.commands[0] += [
        f"--cert-file={cert}",
        f"--key-file={key}",
        f"--trusted-ca-file={cert}",
        "--client-cert-auth",
    ]
    with private_server:
        for command in (
            "user add root:r",
            "user add app:secret",
            "role add app",
            "role grant-permission app --prefix readwrite /pinfold/",
            "user grant-role app app",
            "auth enable",
        ):
            private_server.run_etcdctl(
                f"--cacert={cert}", f"--cert={cert}", f"--key={key}", *command.split()
            )
        Path(password).write_text("secret\n")
        with open_store_and_claim_term(
            private_server.client("/pinfold/0", user="app", password_file=password)
        ) as store:
            store.etcd._token = "expired.1"
            assert commit_record(store, 1, 1) is Outcome.DONE
        with pytest.raises(base.StoreDenied, match="permission denied"):
            open_store_and_claim_term(
                private_server.client("/other", user="app", password_file=password)
            )
        with pytest.raises(base.StoreDenied, match="authentication failed"):
            open_store_and_claim_term(private_server.client(user="root", password_file=password))
        with pytest.raises(base.StoreUnreachable):
            open_store_and_claim_term(
                private_server.client(cert_file="", key_file="", retry_period_s=0)
            )


def test_jwt_is_renewed_after_the_users_change(tmp_path):
    """etcd rejects the tokens of an earlier revision of its users, in words that vary."""
    key = tmp_path / "jwt.key"
    subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
    private_server = EtcdServer(tmp_path)
    private_server.commands[0].append(f"--auth-token=jwt,priv-key={key},sign-method=RS256")
    with private_server:
        login = private_server.enable_login(tmp_path)
        client = private_server.client("/pinfold/0", retry_period_s=10, **login)
        with open_store_and_claim_term(client) as store:
            private_server.run_etcdctl("--user=root:r", "user", "add", "other:o")
            assert commit_record(store, 1, 1) is Outcome.DONE


def test_token_is_renewed_in_the_words_of_an_older_etcd(tmp_path):
    """The response is that of etcd 3.4.16, which the test above seldom gets to use."""

    class OldRevision(etcd_client.grpc.RpcError):
        def code(self):
            return etcd_client.grpc.StatusCode.UNKNOWN

        def details(self):
            return "auth: revision in header is old"

    def reject_first_token(request, timeout, metadata):
        if ("token", first_token) in metadata:
            raise OldRevision
        return transact(request, timeout=timeout, metadata=metadata)

    with EtcdServer(tmp_path) as server:
        client = server.client("/pinfold/0", retry_period_s=10, **server.enable_login(tmp_path))
        assert client.run_transaction([], [client.make_put(b"a", b"1")])
        first_token = client._token
        stubs = client._channels[0].stubs
        transact = stubs["Txn"]
        stubs["Txn"] = reject_first_token
        assert client.run_transaction([], [client.make_put(b"a", b"2")])
