"""The causes for refusing pins, refs, releases and session calls."""

from __future__ import annotations

from pinfold.core import commands
from pinfold.core.answers import Described
from pinfold.core.ids import NO_COPY, HoldId, MovePolicy, SessionId
from pinfold.verify.reference.causes import Causes, may, must, refuse_without_content
from pinfold.verify.reference.context import Call
from pinfold.verify.reference.holds import (
    CommandId,
    Hold,
    Release,
    count_parts,
    is_same_command,
    qualify_name,
)
from pinfold.verify.reference.view import is_moving


def refuse_hold(call: Call, request: commands.Pin | commands.Ref, group: Described) -> Causes:
    """REFUSE-2: a hold needs a readable group whose eviction is not pending."""
    yield from refuse_without_content(call, group)
    if group.leaving:
        yield must("Leaving")
    if not call.readable:
        yield must("Unreadable")


def refuse_pin(call: Call, pin: commands.Pin, group: Described) -> Causes:
    """REFUSE-2: a pin also needs a working medium and the copy that it names.

    During a move, its policy may ask for a refusal.
    """
    yield from refuse_hold(call, pin, group)
    if not call.model.is_loadable(group):
        yield must("Unreadable")
    if pin.copy != NO_COPY and all(copy.copy != pin.copy for copy in call.readable):
        yield must("StaleCopy")
    if is_moving(group) and pin.policy is MovePolicy.RECOMPUTE:
        yield must("Recompute")
    if is_moving(group) and pin.policy in (MovePolicy.WAIT, MovePolicy.TARGET):
        yield must("MoveInProgress")


def refuse_release(call: Call, release: Release) -> Causes:
    """REFUSE-2: a release names live holds of its caller."""
    holds = call.model.holds
    first = release.hold
    named = list(holds.list_named(call.session, release).values())
    siblings = [hold for key, hold in holds.holds.items() if is_same_command(key, first)]
    granted = next((hold.granted for hold in siblings if first.ordinal in hold.granted), None)
    if named and all(hold.is_lost for hold in named):
        # The directory does not record which lost pins were granted together.
        yield from refuse_release_of_lost_holds(call, release, named, granted or range(0))
    elif not named or granted is None:
        yield from refuse_release_of_no_hold(call, first, has_siblings=bool(siblings))
    else:
        yield from refuse_release_of_live_holds(release, named, granted)


def refuse_release_of_no_hold(call: Call, hold: HoldId, *, has_siblings: bool) -> Causes:
    """REFUSE-2: a hold from a past command of the caller is released, and any other is unknown.

    The reason is not specified while other holds of that command exist.
    """
    taker = call.model.holds.sessions.get(SessionId(hold.session))
    caller = call.model.holds.sessions.get(call.session)
    if taker and caller and taker.owner == caller.owner and 1 <= hold.sequence <= taker.applied:
        yield must("AlreadyDone")
    else:
        yield must("UnknownHold")
    if CommandId(hold.session, hold.sequence) in call.model.unanswered:
        yield may("AlreadyDone")  # the command may have been applied earlier in this step
    if has_siblings:
        yield may("AlreadyDone")
        yield may("UnknownHold")
        yield may("BadRequest")


def refuse_release_of_live_holds(release: Release, named: list[Hold], granted: range) -> Causes:
    """REFUSE-2: a release names holds of its own kind that were granted together."""
    parts = count_parts(release)
    if parts < 1 or release.hold.ordinal + parts > granted.stop:
        yield must("BadRequest")
    is_unref = type(release) is commands.Unref
    if any(hold.is_ref != is_unref for hold in named if not hold.is_lost):
        yield must("BadRequest")


def refuse_release_of_lost_holds(
    call: Call, release: Release, named: list[Hold], granted: range
) -> Causes:
    """HOLD-4: the release of a single lost hold reports the loss, once to each session."""
    parts = count_parts(release)
    if parts < 1:
        yield must("BadRequest")
    elif parts > 1:
        yield may("AlreadyDone")
        if release.hold.ordinal + parts > granted.stop:
            yield may("BadRequest")
    elif any(call.session in hold.unaware for hold in named):
        yield must("HoldLost")
    else:
        yield must("AlreadyDone")


def refuse_open_session(call: Call, request: commands.OpenSession) -> Causes:
    """REFUSE-2: a new session has a valid lease, token and name. A repetition always succeeds."""
    if call.model.holds.find_opened_by(request) is not None:
        return
    settings = call.settings
    name = qualify_name(call.tenant, request.name)
    if not settings.session_lease_ms_min <= request.lease_ms <= settings.session_lease_ms_max:
        yield must("BadRequest")
    if not request.token or max(len(request.token), len(name)) > settings.name_chars_max:
        yield must("BadRequest")
    yield from refuse_over_session_limit(call, request, name)


def refuse_over_session_limit(call: Call, request: commands.OpenSession, name: str) -> Causes:
    """REFUSE-2: sessions are limited per client, and except for a takeover also in total."""
    sessions = call.model.holds.sessions.values()
    if sum(each.client == request.client for each in sessions) >= call.settings.client_sessions_max:
        yield must("Overloaded")
    is_takeover = not request.join and any(each.owner == name for each in sessions)
    if len(sessions) >= call.settings.sessions_max and not is_takeover:
        yield must("Overloaded")


def refuse_keep_alive(call: Call, request: commands.KeepAlive) -> Causes:
    """REFUSE-2: a client renews only its own open sessions."""
    if not call.model.holds.find_session(request.client, request.session):
        yield must("SessionEnded")
