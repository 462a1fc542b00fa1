"""The sessions that callers opened, and the pins and refs that they were granted."""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from attrs import Factory, define

from pinfold.core import commands
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId, Peer, SessionId

Owner = str | int
"""A session's name, or its ID if it has none. Sessions with one owner share their holds."""
Release = commands.Unpin | commands.Unref


class CommandId(NamedTuple):
    session: int
    sequence: int


class Session(NamedTuple):
    client: Peer
    token: str
    owner: Owner
    lease_ms: int
    renewed_at: int
    applied: int = 0
    """The sequence number of its last applied command."""


class Hold(NamedTuple):
    owner: Owner
    group: GroupId
    copy: CopyId
    """The pinned copy, or NO_COPY for a ref."""
    request: str
    granted: range
    """The ordinals of the holds that were granted together, and can be released together."""
    unaware: tuple[SessionId, ...] = ()
    """If the data was lost, the sessions that have yet to acknowledge that."""

    @property
    def is_ref(self) -> bool:
        return self.copy == NO_COPY

    @property
    def is_lost(self) -> bool:
        return bool(self.unaware)


def is_same_command(one: HoldId, other: HoldId) -> bool:
    """Return whether one command or batch took both holds."""
    return one.session == other.session and one.sequence == other.sequence


def count_parts(release: Release) -> int:
    """Return the number of consecutive holds that a release names."""
    return release.parts if isinstance(release, commands.Unpin) else 1


def qualify_name(tenant: str, name: str) -> str:
    """Return a session's full name. Each tenant has its own names."""
    return f"{tenant}/{name}" if tenant else name


@define
class Holds:
    sessions: dict[SessionId, Session] = Factory(dict[SessionId, Session])
    holds: dict[HoldId, Hold] = Factory(dict[HoldId, Hold])

    def list_sessions(self, owner: Owner) -> tuple[SessionId, ...]:
        return tuple([number for number, each in self.sessions.items() if each.owner == owner])

    def list_owned(self, session: SessionId) -> dict[HoldId, Hold]:
        if session not in self.sessions:
            return {}
        owner = self.sessions[session].owner
        return {key: hold for key, hold in self.holds.items() if hold.owner == owner}

    def list_live(self, group: GroupId) -> list[Hold]:
        return [hold for hold in self.holds.values() if hold.group == group and not hold.is_lost]

    def list_named(self, session: SessionId, release: Release) -> dict[HoldId, Hold]:
        """Return the caller's holds that a release names. An invalid range names its first."""
        first = release.hold
        ordinals = range(first.ordinal, first.ordinal + max(1, count_parts(release)))
        return {
            key: hold
            for key, hold in self.list_owned(session).items()
            if is_same_command(key, first) and key.ordinal in ordinals
        }

    def find_session(self, client: Peer, session: SessionId) -> Session | None:
        found = self.sessions.get(session)
        return found if found and found.client == client else None

    def find_opened_by(self, request: commands.OpenSession) -> SessionId | None:
        """Return the session that a request has already opened, if the request is a repetition."""
        for number, each in self.sessions.items():
            if each.client == request.client and each.token == request.token:
                return number
        return None

    def renew(self, client: Peer, session: SessionId, now: int) -> None:
        if found := self.find_session(client, session):
            self.sessions[session] = found._replace(renewed_at=now)

    def open_session(self, number: SessionId, session: Session, *, join: bool) -> None:
        """Add a session, which joins or replaces the others with its name."""
        others = self.list_sessions(session.owner)
        self.sessions[number] = session
        if not others:
            # Holds whose last session has ended are not inherited.
            self.forget(self.list_owned(number))
        if not join:
            for other in others:
                self.end_session(other)

    def close_session(self, request: commands.CloseSession) -> int:
        """End a session for its client, and return how many live holds end with it."""
        found = self.find_session(request.client, request.session)
        if found is None:
            return 0
        ended = self.list_owned(request.session)
        # The holds of an owner's last session stay until the directory removes them, in batches.
        if len(self.list_sessions(found.owner)) > 1:
            if not request.everything:
                ended = {key: hold for key, hold in ended.items() if key.session == request.session}
            self.forget(ended)
        self.end_session(request.session)
        return sum(not hold.is_lost for hold in ended.values())

    def end_session(self, session: SessionId) -> None:
        for key, hold in list(self.holds.items()):
            if session in hold.unaware:
                self.release(key, session)
        del self.sessions[session]

    def release(self, key: HoldId, session: SessionId) -> None:
        """End a live hold, or note that one session knows of a lost one."""
        hold = self.holds.pop(key)
        if unaware := tuple([each for each in hold.unaware if each != session]):
            self.holds[key] = hold._replace(unaware=unaware)

    def forget(self, keys: Iterable[HoldId]) -> None:
        for key in keys:
            del self.holds[key]
