"""Rules for the sessions and holds that a view shows, or no longer shows."""

from __future__ import annotations

from pinfold.core.answers import HoldLine
from pinfold.core.errors import InvariantViolation
from pinfold.core.ids import HoldId, HoldKind
from pinfold.verify.reference.holds import Hold, Holds, Session
from pinfold.verify.reference.view import View, require


def compare_holds(holds: Holds, view: View, now: float) -> None:
    """Check the sessions and holds in `view`, and end those that have expired or were lost."""
    if view.status.sessions != len(holds.sessions):
        _end_expired_sessions(holds, view, now)
        check_sessions_were_opened(holds, view)
    shown = view.map_holds()
    for key, hold in list(holds.holds.items()):
        if hold.is_lost:
            continue
        if key in shown:
            check_hold_is_shown_as_granted(hold, shown[key])
        elif sessions := holds.list_sessions(hold.owner):
            check_hold_is_lost_with_its_data(key, hold, view)
            holds.holds[key] = hold._replace(unaware=sessions)
        else:
            del holds.holds[key]  # it has ended with its owner's last session
    live = {key for key, hold in holds.holds.items() if not hold.is_lost}
    check_shown_holds_were_granted(live, shown)
    check_live_holds_are_counted(live, view)


def _end_expired_sessions(holds: Holds, view: View, now: float) -> None:
    for number, session in list(holds.sessions.items()):
        if not view.is_open(session.client, number):
            check_session_has_expired(session, now)
            holds.end_session(number)


def check_session_has_expired(session: Session, now: float) -> None:
    """LEASE-2: unless it is closed or taken over, a session lasts a lease from its last renewal."""
    require(session.renewed_at + session.lease_ms <= now, "LEASE-2", "a session ends early")


def check_sessions_were_opened(holds: Holds, view: View) -> None:
    """LEASE-2: the only sessions are those that callers have opened and that have not ended."""
    require(view.status.sessions == len(holds.sessions), "LEASE-2", "an unknown session")


def check_hold_is_shown_as_granted(hold: Hold, line: HoldLine) -> None:
    """HOLD-3: a hold keeps the kind, data, request and owner that it was granted with."""
    granted = HoldLine(
        hold=line.hold,
        kind=HoldKind.REF if hold.is_ref else HoldKind.PIN,
        copy=hold.copy,
        request=hold.request,
        session_name=hold.owner if isinstance(hold.owner, str) else "",
        group=hold.group,
    )
    if line != granted:
        raise InvariantViolation("HOLD-3", f"{line} was granted as {hold}")


def check_hold_is_lost_with_its_data(key: HoldId, hold: Hold, view: View) -> None:
    """HOLD-4: a pin is lost only with its copy, and a ref only with its group.

    This applies to a hold that has ended without a release, while its session lasts.
    """
    has_data = view.is_live(hold.group) if hold.is_ref else view.is_in_use(hold.copy)
    require(not has_data, "HOLD-4", f"{key} has ended, but its data is there")


def check_shown_holds_were_granted(live: set[HoldId], shown: dict[HoldId, HoldLine]) -> None:
    """HOLD-3: the only holds are those that responses have granted and that have not ended."""
    unknown = sorted(shown.keys() - live)
    require(not unknown, "HOLD-3", f"{unknown} were never granted, or were released")


def check_live_holds_are_counted(live: set[HoldId], view: View) -> None:
    """HOLD-1: the status counts the live holds."""
    count = len(live)
    require(view.status.holds == count, "HOLD-1", f"the status does not count {count} holds")
