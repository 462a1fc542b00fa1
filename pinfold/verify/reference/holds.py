"""The sessions that callers opened, and the pins and refs that they were granted."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any, NamedTuple

from attrs import Factory, define

from pinfold.core import answers, commands
from pinfold.core.ids import FREEING, NO_COPY, CopyId, GroupId, HoldId, Peer, SessionId
from pinfold.verify.reference.view import View, require

Owner = str | int
"""A session's name, or its ID if it has none."""


class Session(NamedTuple):
    client: Peer
    token: str
    owner: Owner
    lease_ms: int
    heard_at: int
    applied: int = 0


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


@define
class Holds:
    sessions: dict[SessionId, Session] = Factory(dict[SessionId, Session])
    holds: dict[HoldId, Hold] = Factory(dict[HoldId, Hold])

    def list_sessions(self, owner: Owner) -> tuple[SessionId, ...]:
        return tuple([number for number, each in self.sessions.items() if each.owner == owner])

    def list_owned(self, session: SessionId) -> dict[HoldId, Hold]:
        owner = self.sessions[session].owner if session in self.sessions else None
        return {key: hold for key, hold in self.holds.items() if hold.owner == owner}

    def list_live(self, group: GroupId) -> list[Hold]:
        return [hold for hold in self.holds.values() if hold.group == group and not hold.unaware]

    def list_named(self, session: SessionId, release: Any) -> dict[HoldId, Hold]:
        """Return the caller's holds that an `Unpin` or `Unref` names."""
        first, parts = release.hold, getattr(release, "parts", 1)
        return {
            key: hold
            for key, hold in self.list_owned(session).items()
            if key[:2] == first[:2] and 0 <= key.ordinal - first.ordinal < max(1, parts)
        }

    def find_session(self, client: Peer, session: SessionId) -> Session | None:
        found = self.sessions.get(session)
        return found if found and found.client == client else None

    def renew(self, client: Peer, session: SessionId, now: int) -> None:
        if found := self.find_session(client, session):
            self.sessions[session] = found._replace(heard_at=now)

    def record(
        self, tenant: str, session: SessionId, request: Any, answer: Any, view: View
    ) -> None:
        """Apply one response, and check what it says about sessions and holds."""
        for key, group, copy, granted in _iter_granted(answer):
            require(key not in self.holds and key.session == session, "HOLD-1", f"{key} is reused")
            owner = self.sessions[session].owner
            self.holds[key] = Hold(owner, group, copy, request.request, granted)
        reason = (
            answer.refusal.reason
            if getattr(answer, "refusal", None) and not hasattr(answer, "steps")
            else ""
        )
        if type(answer) is answers.Released or reason == "HoldLost":
            named = self.list_named(session, request)
            if not reason:
                groups = [hold.group for hold in named.values()]
                is_right = answer.hold == request.hold and answer.group in groups
                require(is_right, "HOLD-3", f"{answer} names another hold")
            for key in named:
                self._acknowledge(key, session)
        elif type(answer) is answers.RequestReleased:
            owned = self.list_owned(session).items()
            keys = [key for key, hold in owned if hold.request == request.request != ""]
            is_right = (answer.request, answer.released) == (request.request, len(keys))
            require(is_right, "HOLD-3", f"{answer}, but the request has {keys}")
            self._forget(keys)
        elif isinstance(answer, answers.SessionOpened | answers.SessionTaken):
            self._open(f"{tenant}/" if tenant else "", request, answer, view)
        elif type(answer) is answers.KeptAlive:
            self.renew(request.client, request.session, view.now)
            owned = self.list_owned(request.session).items()
            lost = {key for key, hold in owned if request.session in hold.unaware}
            expected = request.session, self.sessions[request.session].lease_ms, lost
            is_right = (answer.session, answer.lease_ms, set(answer.lost)) == expected
            require(is_right, "HOLD-4", f"{answer}, but {sorted(lost)} are lost")
        elif type(answer) is answers.SessionClosed:
            released = self._close(request)
            require(
                answer == answers.SessionClosed(request.session, released), "HOLD-3", "miscount"
            )

    def _open(self, prefix: str, request: Any, answer: Any, view: View) -> None:
        now = view.now
        owner: Owner = prefix + request.name if request.name else answer.session
        others = self.list_sessions(owner)
        same = [
            key
            for key, each in self.sessions.items()
            if each[:2] == (request.client, request.token)
        ]
        is_taken = not (same or request.join) and max(others, default=0) > request.over
        expected = [max(others)] if is_taken else same
        is_right = is_taken == (type(answer) is answers.SessionTaken)
        require(
            is_right and expected in ([], [answer.session]), "LEASE-2", f"{request} gets {answer}"
        )
        if is_taken:
            return
        if not same:
            if not others:
                self._forget([key for key, hold in self.holds.items() if hold.owner == owner])
            self.sessions[answer.session] = Session(
                request.client, request.token, owner, request.lease_ms, now
            )
            for other in () if request.join else others:
                self._end(other)
        self.renew(request.client, answer.session, now)
        shown = {line.hold for group in view.groups.values() for line in group.holds}
        inherited = {
            key
            for key, hold in self.list_owned(answer.session).items()
            if key in shown and (key.session == answer.session or key.session not in self.sessions)
        }
        told = answer.lease_ms, {line.hold for line in answer.holds}
        require(told == (request.lease_ms, inherited), "HOLD-3", f"{answer} misses {inherited}")

    def _close(self, request: commands.CloseSession) -> int:
        """End a session, and return how many live holds end with it."""
        found = self.find_session(request.client, request.session)
        if found is None:
            return 0
        is_last = len(self.list_sessions(found.owner)) == 1
        ended = {
            key: hold
            for key, hold in self.list_owned(request.session).items()
            if is_last or request.everything or key.session == request.session
        }
        if not is_last:
            self._forget(list(ended))
        self._end(request.session)
        return sum(not hold.unaware for hold in ended.values())

    def _end(self, session: SessionId) -> None:
        for key in [key for key, hold in self.holds.items() if session in hold.unaware]:
            self._acknowledge(key, session)
        del self.sessions[session]

    def _acknowledge(self, key: HoldId, session: SessionId) -> None:
        """End a live hold, or note that one session knows of a lost one."""
        hold = self.holds.pop(key)
        if unaware := tuple([each for each in hold.unaware if each != session]):
            self.holds[key] = hold._replace(unaware=unaware)

    def _forget(self, keys: list[HoldId]) -> None:
        for key in keys:
            del self.holds[key]

    def compare(self, view: View, now: float) -> None:
        """Check that only expired sessions have ended, and only holds without a session or data."""
        if view.status.sessions != len(self.sessions):
            for number, each in list(self.sessions.items()):
                if not view.is_open(each.client, number):
                    require(each.heard_at + each.lease_ms <= now, "LEASE-2", "a session ends early")
                    self._end(number)
            require(view.status.sessions == len(self.sessions), "LEASE-2", "an unknown session")
        shown = {line.hold: line for group in view.groups.values() for line in group.holds}
        for key, hold in list(self.holds.items()):
            if hold.unaware:
                continue
            if line := shown.pop(key, None):
                name = hold.owner if isinstance(hold.owner, str) else ""
                told = line.group, line.copy, line.request, line.session_name, not line.kind
                expected = hold.group, hold.copy, hold.request, name, hold.copy != NO_COPY
                require(told == expected, "HOLD-3", f"{line} was granted as {hold}")
            elif unaware := self.list_sessions(hold.owner):
                copy = view.copies.get(hold.copy)
                is_there = copy[0].role is not FREEING if copy else False
                is_there |= hold.copy == NO_COPY and view.is_live(hold.group)
                require(not is_there, "HOLD-4", f"{key} has ended, but its data is there")
                self.holds[key] = hold._replace(unaware=unaware)
            else:
                del self.holds[key]
        require(not shown, "HOLD-3", f"{sorted(shown)} were never granted, or were released")
        live = sum(not hold.unaware for hold in self.holds.values())
        require(view.status.holds == live, "HOLD-1", f"the status does not count {live} holds")


def _iter_granted(answer: Any) -> Iterator[tuple[HoldId, GroupId, CopyId, range]]:
    if type(answer) is answers.PrefixPinned:
        granted = range(answer.hold.ordinal, answer.hold.ordinal + len(answer.routes))
        for key, route in zip(answer.holds, answer.routes, strict=True):
            yield key, route.group, route.copy, granted
    elif type(answer) is not answers.Released and getattr(answer, "hold", None):
        copy = getattr(getattr(answer, "route", answer), "copy", NO_COPY)
        yield answer.hold, answer.group, copy, range(answer.hold.ordinal, answer.hold.ordinal + 1)
