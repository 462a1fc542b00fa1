"""Rules for the responses that open or end sessions, and that grant or release holds."""

from __future__ import annotations

from pinfold.core import answers
from pinfold.core.ids import NO_COPY, CopyId, GroupId, HoldId
from pinfold.verify.reference.context import Call
from pinfold.verify.reference.holds import Hold, Owner, Session, qualify_name
from pinfold.verify.reference.view import View, require

Opening = answers.SessionOpened | answers.SessionTaken


def record_holds(call: Call, answer: object, view: View) -> None:
    """Check what a response says about sessions and holds, and apply it to the model."""
    _record_grants(call, answer)
    holds = call.model.holds
    match answer:
        case answers.Released():
            check_release_names_its_hold(call, answer)
            _release_named_holds(call)
        case answers.Refused() if answer.refusal.reason == "HoldLost":
            _release_named_holds(call)
        case answers.RequestReleased():
            check_request_release_counts_holds(call, answer)
            holds.forget(_list_holds_of_request(call))
        case answers.SessionTaken():
            check_takeover(call, answer)
        case answers.SessionOpened():
            check_takeover(call, answer)
            _open_session(call, answer, view.now)
            check_session_inherits_holds(call, answer, view)
        case answers.KeptAlive():
            holds.renew(call.request.client, call.request.session, view.now)
            check_renewal_reports_losses(call, answer)
        case answers.SessionClosed():
            released = holds.close_session(call.request)
            check_close_counts_holds(call, answer, released)


# Rules.


def check_hold_id_is_new(call: Call, key: HoldId) -> None:
    """HOLD-1: a new hold has an unused ID of the caller's session."""
    require(key not in call.model.holds.holds, "HOLD-1", f"{key} is reused")
    require(key.session == call.session, "HOLD-1", f"{key} belongs to another session")


def check_release_names_its_hold(call: Call, answer: answers.Released) -> None:
    """HOLD-3: the response to a release names the released hold and its group."""
    named = call.model.holds.list_named(call.session, call.request)
    groups = [hold.group for hold in named.values()]
    require(answer.hold == call.request.hold, "HOLD-3", f"{answer} names another hold")
    require(answer.group in groups, "HOLD-3", f"{answer} names another group")


def check_request_release_counts_holds(call: Call, answer: answers.RequestReleased) -> None:
    """HOLD-3: releasing a request ends all the holds that the caller has for it."""
    keys = _list_holds_of_request(call)
    require(answer.request == call.request.request, "HOLD-3", f"{answer} names another request")
    require(answer.released == len(keys), "HOLD-3", f"{answer}, but the request has {keys}")


def check_takeover(call: Call, answer: Opening) -> None:
    """LEASE-2: a caller takes over a name only from sessions that are no newer than its `over`.

    Otherwise it is told the newest one. A repeated request gets the session that it has opened.
    """
    request = call.request
    repeated = call.model.holds.find_opened_by(request)
    newest = max(call.model.holds.list_sessions(_find_owner(call, answer)), default=0)
    is_opened = type(answer) is answers.SessionOpened
    message = f"{request} gets {answer}"
    if repeated is not None:
        require(is_opened and answer.session == repeated, "LEASE-2", message)
    elif newest > request.over and not request.join:
        require(not is_opened and answer.session == newest, "LEASE-2", message)
    else:
        require(is_opened, "LEASE-2", message)


def check_session_inherits_holds(call: Call, answer: answers.SessionOpened, view: View) -> None:
    """HOLD-3: a session gets its lease, and its name's live holds that no other session has."""
    holds = call.model.holds
    others = holds.sessions.keys() - {answer.session}
    live = holds.list_owned(answer.session).keys() & view.map_holds().keys()
    inherited = {key for key in live if key.session not in others}
    listed = {line.hold for line in answer.holds}
    require(listed == inherited, "HOLD-3", f"{answer} misses {inherited}")
    require(answer.lease_ms == call.request.lease_ms, "HOLD-3", f"{answer} has another lease")


def check_renewal_reports_losses(call: Call, answer: answers.KeptAlive) -> None:
    """HOLD-4: a renewal confirms the lease, and lists each loss until it is acknowledged."""
    holds = call.model.holds
    session = call.request.session
    lost = {key for key, hold in holds.list_owned(session).items() if session in hold.unaware}
    lease_ms = holds.sessions[session].lease_ms
    require(answer.session == session, "HOLD-4", "a renewal names another session")
    require(answer.lease_ms == lease_ms, "HOLD-4", "a renewal changes the lease")
    require(set(answer.lost) == lost, "HOLD-4", f"{answer}, but {sorted(lost)} are lost")


def check_close_counts_holds(call: Call, answer: answers.SessionClosed, released: int) -> None:
    """HOLD-3: closing a session reports the number of live holds that end with it."""
    expected = answers.SessionClosed(call.request.session, released)
    require(answer == expected, "HOLD-3", f"{answer} instead of {expected}")


# Updates of the model.


def _record_grants(call: Call, answer: object) -> None:
    match answer:
        case answers.Created() if answer.hold:
            _grant(call, answer.hold, [(answer.group, answer.copy)])
        case answers.Exists() | answers.Pinned() if answer.hold:
            _grant(call, answer.hold, [(answer.group, answer.route.copy)])
        case answers.Referred():
            _grant(call, answer.hold, [(answer.group, NO_COPY)])
        case answers.PrefixPinned():
            _grant(call, answer.hold, [(route.group, route.copy) for route in answer.routes])


def _grant(call: Call, first: HoldId, held: list[tuple[GroupId, CopyId]]) -> None:
    """Add holds whose IDs count up from `first`."""
    holds = call.model.holds
    ordinals = range(first.ordinal, first.ordinal + len(held))
    for ordinal, (group, copy) in zip(ordinals, held, strict=True):
        key = first._replace(ordinal=ordinal)
        check_hold_id_is_new(call, key)
        owner = holds.sessions[call.session].owner
        holds.holds[key] = Hold(owner, group, copy, call.request.request, granted=ordinals)


def _release_named_holds(call: Call) -> None:
    for key in call.model.holds.list_named(call.session, call.request):
        call.model.holds.release(key, call.session)


def _list_holds_of_request(call: Call) -> list[HoldId]:
    name = call.request.request
    if not name:
        return []  # "" marks the holds that belong to no request
    owned = call.model.holds.list_owned(call.session)
    return [key for key, hold in owned.items() if hold.request == name]


def _find_owner(call: Call, answer: Opening) -> Owner:
    return qualify_name(call.tenant, call.request.name) if call.request.name else answer.session


def _open_session(call: Call, answer: answers.SessionOpened, now: int) -> None:
    holds = call.model.holds
    request = call.request
    if holds.find_opened_by(request) is None:
        owner = _find_owner(call, answer)
        session = Session(request.client, request.token, owner, request.lease_ms, renewed_at=now)
        holds.open_session(answer.session, session, join=request.join)
    else:
        holds.renew(request.client, answer.session, now)
