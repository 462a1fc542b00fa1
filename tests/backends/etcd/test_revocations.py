"""Access that ends in etcd: revoked keys, outdated tokens, and another owner's store."""

import json

import grpc
import pytest

from pinfold.backends.base import StoreError, StoreForeign
from pinfold.backends.metadata.etcd import EtcdStore
from pinfold.backends.metadata.etcd_allowlist import ALLOWED, SharedAllowlist
from pinfold.testing.records import KIT_SCHEMA
from tests.support.etcd_server import NEEDS_ETCD

pytestmark = NEEDS_ETCD
ROLES = {"k1": "admin", "k2": "client"}


@pytest.fixture
def etcd(etcd_server):
    return etcd_server.client()


def read_stored_roles(etcd):
    return json.loads(etcd.read_prefix_snapshot(ALLOWED)[ALLOWED].value)


def test_revoked_key_is_gone_for_every_directory_and_no_edit_restores_it(etcd):
    first = SharedAllowlist(etcd)
    second = SharedAllowlist(etcd)
    first.merge_file("a", ROLES)
    second.revoke({"k2": "client"})
    assert read_stored_roles(etcd) == second.roles == {"k1": "admin"}
    first.merge_file("a", ROLES | {"k2": "admin"})
    assert (first.roles, first.revoked) == ({"k1": "admin"}, {"k2": "client"})


def test_revocation_removes_a_key_that_an_older_release_has_added_again(etcd):
    shared = SharedAllowlist(etcd)
    shared.revoke({"k2": "client"})
    etcd.run_transaction([], [etcd.make_put(ALLOWED, json.dumps(ROLES).encode())])
    shared.revoke({})
    assert read_stored_roles(etcd) == {"k1": "admin"}


def test_revocations_are_downloaded_once(etcd, monkeypatch):
    shared = SharedAllowlist(etcd)
    shared.revoke(ROLES)
    read = etcd.read_prefix_snapshot
    downloaded = []

    def record(*arguments, **options):
        downloaded.extend(view := read(*arguments, **options))
        return view

    monkeypatch.setattr(etcd, "read_prefix_snapshot", record)
    shared.read()
    assert (downloaded, shared.revoked) == ([], ROLES)


def test_token_that_an_old_etcd_calls_outdated_is_dropped(etcd, monkeypatch):
    class Outdated(grpc.RpcError):
        def code(self):
            return grpc.StatusCode.UNKNOWN

        def details(self):
            return "auth: revision in header is old"

    def refuse(*_, **__):
        raise Outdated

    etcd._token = "old"
    monkeypatch.setitem(etcd._channels[etcd._member].stubs, "Txn", refuse)
    with pytest.raises(StoreError, match="header is old"):
        etcd.call_once("Txn", 1)
    assert etcd._token is None


def test_store_of_another_owner_is_refused(etcd):
    for owner in "a/0", "a/0", None:
        EtcdStore(etcd, KIT_SCHEMA, owner=owner).close()
    with pytest.raises(StoreForeign, match="belongs to 'a/0'"):
        EtcdStore(etcd, KIT_SCHEMA, owner="b/0")
