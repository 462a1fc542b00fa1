"""The members of etcd, and the metadata store in it."""

from __future__ import annotations

from contextlib import ExitStack, closing
from typing import TYPE_CHECKING, Final

from attrs import evolve, frozen

from pinfold.backends.base import StoreDenied, StoreError, StoreMissing
from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding, ProbeFailure
from pinfold.core.errors import WorldError
from pinfold.settings import Settings
from pinfold.settings.etcd import (
    ETCD_DENIALS,
    ask_for_anonymous_write,
    connect_etcd,
    expects_closed_etcd,
    open_etcd_store,
)
from pinfold.settings.sources import ConfigError

if TYPE_CHECKING:
    from pinfold.backends.metadata.etcd_client import EtcdClient

QUOTA_SHARE_MAX: Final = 0.8


@frozen
class ProbedMember:
    name: str
    quota_share: float | None = None
    """The share of its quota that is used. None if etcd denies the status query."""
    version: str = ""
    errors: tuple[str, ...] = ()
    accepts_anonymous_writes: bool = False


@frozen
class ProbedEtcdStore:
    """What was read before `error`, if there was one."""

    name: str
    is_compaction_denied: bool = False
    is_compacted_by_others: bool = False
    directories: tuple[str, ...] = ()
    """The addresses of the directories that take part in the election."""
    store_id: str = ""
    term: int = 0
    error: ProbeFailure | None = None
    is_missing: bool = False


@frozen
class ProbedEtcd:
    members: tuple[ProbedMember | ProbeFailure, ...]
    store: ProbedEtcdStore | None
    """None if no member responds."""
    is_openness_refused: bool = False
    """Whether a directory with these settings does not start on an open etcd."""


def probe_etcd(settings: Settings) -> ProbedEtcd:
    from pinfold.backends.metadata.etcd_anonymous import AnonymousWrite

    members: list[ProbedMember | ProbeFailure] = []
    working = None
    with ExitStack() as stack:
        for endpoint in settings.etcd.endpoints:
            try:
                only_this = evolve(settings.etcd, endpoints=(endpoint,))
                etcd = stack.enter_context(closing(connect_etcd(evolve(settings, etcd=only_this))))
                etcd.retry_period_s = 0.5
                etcd.read_prefix_snapshot(b"c/id")
                member = _probe_member(etcd, settings.etcd.quota_bytes)
                is_open = ask_for_anonymous_write(settings, endpoint) is AnonymousWrite.ACCEPTED
                members.append(evolve(member, accepts_anonymous_writes=is_open))
                working = etcd
            except (WorldError, ConfigError) as error:
                members.append(ProbeFailure(str(error)))
        store = _probe_store(settings, working) if working else None
    is_refused = expects_closed_etcd(settings) and not settings.etcd.allow_anonymous
    return ProbedEtcd(tuple(members), store, is_refused)


def _probe_member(etcd: EtcdClient, default_quota: int) -> ProbedMember:
    try:
        status = etcd.call_with_retry("Status")
    except StoreDenied:
        return ProbedMember(etcd.name)
    quota_share = status.size / (status.quota or default_quota)
    return ProbedMember(etcd.name, quota_share, status.version, tuple(status.errors))


def _probe_store(settings: Settings, etcd: EtcdClient) -> ProbedEtcdStore:
    from pinfold.backends.metadata.election import Election
    from pinfold.backends.metadata.etcd_compaction import Compactor, is_compacted

    found = ProbedEtcdStore(etcd.name)
    compactor = Compactor(etcd, float("inf"))
    election = Election(etcd, "", 4)
    try:
        compactor.step()
        if compactor.is_denied:
            by_others = is_compacted(etcd, 1)
            found = evolve(found, is_compaction_denied=True, is_compacted_by_others=by_others)
        election.read_members()
        found = evolve(found, directories=tuple(f"tcp://{name}" for name in election.addresses))
        with open_etcd_store(settings, etcd, create=False) as store:
            return evolve(found, store_id=store.identity.store_id, term=store.term)
    except StoreError as error:
        is_missing = isinstance(error, StoreMissing)
        return evolve(found, error=ProbeFailure(str(error)), is_missing=is_missing)


def judge_etcd(etcd: ProbedEtcd) -> list[Finding]:
    findings = [_judge_member(each) for each in etcd.members]
    for member in etcd.members:
        if isinstance(member, ProbedMember) and member.accepts_anonymous_writes:
            message = (
                f"{member.name} accepts anonymous writes, so anyone who reaches it can change the "
                "metadata and add an admin key: make it require a login or a client certificate"
            )
            findings.append(Finding("etcd", FAIL if etcd.is_openness_refused else WARN, message))
    store = etcd.store
    if store is None:
        return findings
    if store.is_compaction_denied:
        verdict = WARN if store.is_compacted_by_others else FAIL
        findings.append(Finding("etcd", verdict, f"etcd {ETCD_DENIALS['compaction']}"))
    return [*findings, _judge_store(store)]


def _judge_member(member: ProbedMember | ProbeFailure) -> Finding:
    if isinstance(member, ProbeFailure):
        return Finding("etcd", FAIL, member.message)
    if member.quota_share is None:
        return Finding("etcd", WARN, f"{member.name}: etcd {ETCD_DENIALS['status']}")
    summary = f"{member.name}: version {member.version}, at {member.quota_share:.0%} of its quota"
    if member.errors:
        return Finding("etcd", FAIL, "; ".join([summary, *member.errors]))
    return Finding("etcd", WARN if member.quota_share > QUOTA_SHARE_MAX else OK, summary)


def _judge_store(store: ProbedEtcdStore) -> Finding:
    if store.error:
        return Finding("store", WARN if store.is_missing else FAIL, store.error.message)
    return Finding("store", OK, f"{store.name} has store {store.store_id}, term {store.term}")
