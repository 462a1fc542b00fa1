"""A directory's check that its etcd refuses anonymous writes, which could add an admin key."""

from __future__ import annotations

from collections.abc import Sequence

from pinfold.backends.base import StoreUnreachable
from pinfold.backends.metadata.etcd_anonymous import AnonymousWrite
from pinfold.loops.logs import Log
from pinfold.loops.open_access import ANONYMOUS_ETCD, OPEN_ETCD, WARNINGS
from pinfold.settings import Settings, etcd
from pinfold.settings.sources import ConfigError


class EtcdGuard:
    """Refuses the start on an open etcd, and afterward only warns, so that no failover ends there.

    Each member is asked, because a client certificate is an option of the member.
    """

    def __init__(self, settings: Settings, log: Log) -> None:
        self._settings = settings
        self._log = log
        self._members = settings.etcd.endpoints if etcd.expects_closed_etcd(settings) else ()
        self._has_started = not self._members or settings.etcd.allow_anonymous
        self._warning = ANONYMOUS_ETCD if settings.etcd.allow_anonymous else OPEN_ETCD
        self._answers = dict.fromkeys(self._members, AnonymousWrite.UNANSWERED)
        """Each member's last answer."""
        self._has_new_term = False

    def check_start(self) -> None:
        """Raise ConfigError for an open member, and StoreUnreachable while none has answered.

        One silent member must not keep a directory down, so `watch` goes on asking it.
        """
        if self._has_started:
            return
        self._ask_members(self._members)
        if open_members := self._list_members(AnonymousWrite.ACCEPTED):
            raise ConfigError(
                f"etcd at {','.join(open_members)} accepts anonymous writes, so anyone who reaches "
                "it could add an admin key: enable its authentication and set etcd.user and "
                "etcd.password_file, or start it with --client-cert-auth, or pass --set "
                "etcd.allow_anonymous=true"
            )
        if not self._list_members(AnonymousWrite.REFUSED):
            raise StoreUnreachable(
                f"cannot reach etcd at {','.join(self._members)} to check that it refuses "
                "anonymous writes"
            )
        self._has_started = True

    def on_new_term(self) -> None:
        self._has_new_term = True

    def watch(self) -> None:
        """Ask the members that are not known to be closed, or all in a new term, and warn."""
        if not self._has_started:
            return
        members = self._members
        was_open = False
        if self._has_new_term:
            self._has_new_term = False
        else:
            closed = self._list_members(AnonymousWrite.REFUSED)
            members = tuple(each for each in members if each not in closed)
            was_open = bool(self._list_members(AnonymousWrite.ACCEPTED))
        self._ask_members(members)
        if self._list_members(AnonymousWrite.ACCEPTED) and not was_open:
            self._log.warning(WARNINGS[self._warning])

    def collect_counters(self) -> dict[str, int]:
        """Return the warning for `status`. With consent, etcd counts as open until it refuses."""
        is_open = bool(self._list_members(AnonymousWrite.ACCEPTED))
        if self._members and self._settings.etcd.allow_anonymous:
            is_open = is_open or not self._list_members(AnonymousWrite.REFUSED)
        return {f"process.{self._warning}": 1} if is_open else {}

    def _list_members(self, answer: AnonymousWrite) -> list[str]:
        return [member for member, last in self._answers.items() if last is answer]

    def _ask_members(self, members: Sequence[str]) -> None:
        for member in members:
            answer = etcd.ask_for_anonymous_write(self._settings, member)
            # Silence does not close a member that was open.
            is_open = self._answers[member] is AnonymousWrite.ACCEPTED
            if not (is_open and answer is AnonymousWrite.UNANSWERED):
                self._answers[member] = answer
