"""The transition table: every legal change of a group's record.

Each `Rule` gives an event's preconditions, its change to the record and its possible effects.
`STATE_RULES` lists the rules that apply in each state, with their possible next states. Only
`ledger.py` acts on these tables. They are also the source of `specs/lifecycle.md` and its diagram,
the proofs, the tests' `transitions` state machine and `pinfold explain`.
"""

from __future__ import annotations

from collections.abc import Callable
from enum import IntEnum
from typing import Final

from attrs import define

from pinfold.core.directory.records import transitions
from pinfold.core.directory.records.transitions import Known
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import Role, State


class On(IntEnum):
    """The events that can apply to a group's record."""

    CREATE = 0
    SEALED = 1
    PIN = 2
    REF = 3
    MOVE = 4
    ADOPT = 5
    COPY_DONE = 6
    ENDED = 7
    """The write, move or replication that was creating an INCOMING copy is aborted."""
    LEAVE = 8
    EVICT = 9
    DUE = 10
    GONE = 11
    """A copy no longer exists: it was freed, lost, confirmed missing or absent for too long."""
    LAPSE = 12
    RETURN = 13
    REPLICATE = 14
    DROP_REPLICA = 15
    DELETE = 16
    FOUND = 17
    """After a restore, a node or store reports a complete, unrecorded copy (see `adoption.py`).

    The copy's role is REPLICA if it has the record's content, and otherwise AUTHORITATIVE.
    """


Asked = Callable[[Group, Copy, Known], bool]
Body = Callable[[Group, Copy, Known], tuple[Group, Copy | None]]
Others = Callable[[Group, Copy, Copy, bool, Known], Copy | None]


@define(frozen=True)
class Check:
    """A named condition of a transition. If `predicate` is false, `refusal` is the reason given."""

    name: str
    says: Asked
    refusal: str


@define(frozen=True, eq=False)
class Rule:
    """The preconditions, record change and possible `effects` of one event.

    `role` is the role of the affected copy, or None for any. `body` changes the group and that
    copy, and `others` changes each other copy.
    """

    on: On
    role: Role | None
    checks: tuple[Check, ...]
    body: Body
    others: Others | None = None
    effects: tuple[str, ...] = ()


@define(frozen=True)
class Row:
    """A rule in one state, with the states in which it may end."""

    state: State
    on: On
    role: Role | None
    to: tuple[State, ...]
    checks: tuple[Check, ...]
    body: Body
    others: Others | None = None
    effects: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        tail = "" if self.role is None else f"/{self.role.name}"
        return f"{self.state.name}/{self.on.name}{tail}"


def _check(says: Asked, refusal: str) -> Check:
    return Check(says.__name__, says, refusal)


INCOMING, AUTHORITATIVE, REPLICA, RETIRING, FREEING = Role
WRITING, LOCAL, MIGRATING_OUT, REMOTE, MIGRATING_IN, EVICTING, EVICTED = State

_TARGET = _check(transitions.is_target, "StaleReport")
_COMING = _check(transitions.is_incoming, "StaleReport")
_ABSENT = _check(transitions.is_absent, "StaleReport")
_SAME = _check(transitions.matches_manifest, "ManifestMismatch")
_STAYS = _check(transitions.not_leaving, "Leaving")
_EPOCH = _check(transitions.epoch_as_expected, "StaleEpoch")
_OWNER = _check(transitions.authority_present, "Unreadable")
_SOME = _check(transitions.some_copy_readable, "Unreadable")
_THIS = _check(transitions.copy_is_readable, "StaleCopy")
_ROOM = _check(transitions.has_room, "NoSpace")
_APART = _check(transitions.not_at_target, "AlreadyThere")
_NODE = _check(transitions.target_is_node, "BadRequest")
_FREE = _check(transitions.unpinned_or_allowed, "Pinned")
_LATER = _check(transitions.backed_off, "MoveTooSoon")
_HEIR = _check(transitions.can_take_over, "StaleCopy")
_UNPINNED = _check(transitions.unpinned, "Pinned")
_UNREFERENCED = _check(transitions.unreferenced, "Referenced")
_NO_PIN = _check(transitions.no_pins_on_it, "Pinned")
_GRACE = _check(transitions.grace_over, "StaleReport")
_SPARE = _check(transitions.not_the_last, "LastReadable")
_BEGIN = (_EPOCH, _STAYS, _OWNER, _FREE, _LATER, _APART, _ROOM)
_NEW = (_STAYS, _check(transitions.nothing_readable, "Exists"))
_BROUGHT = _check(transitions.not_being_brought, "Joined")
_MOVING = (
    _check(transitions.not_recompute, "Recompute"),
    _check(transitions.policy_allows_moving, "MoveInProgress"),
)
_DROP = (
    _check(transitions.is_replica, "StaleCopy"),
    _check(transitions.not_last_readable, "LastReadable"),
)
_NEWEST = _check(transitions.is_newest, "StaleCopy")
_EMPTY = _check(transitions.list_empty, "AlreadyEvicting")

# fmt: off
# rule               event            copy's role    preconditions                           body                 other copies                effects
CREATE        = Rule(On.CREATE,       None,          (_ROOM,),                               transitions.create,         None,                       ("Reserve",))
CREATE_ANEW   = Rule(On.CREATE,       None,          (*_NEW, _ROOM),                         transitions.create,         transitions.create_others,         ("Reserve", "Free", "wake"))
CREATE_MOVING = Rule(On.CREATE,       None,          (*_NEW, _BROUGHT, _ROOM),               transitions.create,         transitions.create_others,         ("Reserve", "Free", "wake"))
SEALED        = Rule(On.SEALED,       INCOMING,      (_TARGET,),                             transitions.sealed,         None,                       ("wake",))
WRITE_ENDED   = Rule(On.ENDED,        INCOMING,      (_TARGET,),                             transitions.write_ended,    None,                       ("Free", "lose", "wake"))
PIN           = Rule(On.PIN,          None,          (_STAYS, _SOME, _THIS),                 transitions.unchanged)
PIN_MOVING    = Rule(On.PIN,          None,          (_STAYS, _SOME, *_MOVING, _THIS),       transitions.unchanged)
REF           = Rule(On.REF,          None,          (_STAYS, _SOME),                        transitions.unchanged)
MOVE          = Rule(On.MOVE,         INCOMING,      _BEGIN,                                 transitions.move,           None,                       ("Fetch", "Spill"))
PULL          = Rule(On.MOVE,         INCOMING,      (*_BEGIN, _NODE),                       transitions.move,           None,                       ("Fetch",))
ADOPT         = Rule(On.ADOPT,        None,          (_EPOCH, _STAYS, _OWNER, _FREE, _HEIR), transitions.take_over,      transitions.authority_retires,     ("wake",))
MOVE_DONE     = Rule(On.COPY_DONE,    INCOMING,      (_TARGET, _SAME),                       transitions.take_over,      transitions.authority_retires,     ("wake",))
MOVE_ENDED    = Rule(On.ENDED,        INCOMING,      (_TARGET,),                             transitions.move_ended,     transitions.move_ended_others,     ("Free", "lose", "wake"))
REPLICATE     = Rule(On.REPLICATE,    INCOMING,      (_STAYS, _OWNER, _NODE, _APART, _ROOM), transitions.replicate,      None,                       ("Fetch",))
REPLICA_DONE  = Rule(On.COPY_DONE,    REPLICA,       (_COMING, _SAME),                       transitions.replica_done,   None,                       ("wake",))
REPLICA_ENDED = Rule(On.ENDED,        REPLICA,       (_COMING,),                             transitions.replica_ended,  None,                       ("Free",))
DROP_REPLICA  = Rule(On.DROP_REPLICA, None,          _DROP,                                  transitions.drop_replica)
LEAVE         = Rule(On.LEAVE,        None,          (),                                     transitions.leave)
EVICT         = Rule(On.EVICT,        None,          (_EPOCH, _UNPINNED, _UNREFERENCED),     transitions.evict,          transitions.evict_others,          ("Free", "wake"))
OWNER_GONE    = Rule(On.GONE,         AUTHORITATIVE, (),                                     transitions.authority_gone, transitions.authority_gone_others, ("Free", "lose", "wake"))
OWNER_AWAY    = Rule(On.LAPSE,        AUTHORITATIVE, (),                                     transitions.lapse,          None,                       ("wake",))
OWNER_BACK    = Rule(On.RETURN,       AUTHORITATIVE, (_ABSENT,),                             transitions.come_back,      None,                       ("wake",))
REPLICA_GONE  = Rule(On.GONE,         REPLICA,       (),                                     transitions.spare_gone,     None,                       ("lose",))
REPLICA_AWAY  = Rule(On.LAPSE,        REPLICA,       (),                                     transitions.lapse)
REPLICA_BACK  = Rule(On.RETURN,       REPLICA,       (_ABSENT,),                             transitions.come_back)
OLD_DUE       = Rule(On.DUE,          RETIRING,      (_NO_PIN, _GRACE),                      transitions.due,            None,                       ("Free",))
SPARE_DUE     = Rule(On.DUE,          RETIRING,      (_NO_PIN, _GRACE, _SPARE),              transitions.due,            None,                       ("Free",))
OLD_GONE      = Rule(On.GONE,         RETIRING,      (),                                     transitions.spare_gone,     None,                       ("lose",))
OLD_AWAY      = Rule(On.LAPSE,        RETIRING,      (),                                     transitions.lapse)
OLD_BACK      = Rule(On.RETURN,       RETIRING,      (_ABSENT,),                             transitions.come_back)
FREED         = Rule(On.GONE,         FREEING,       (),                                     transitions.spare_gone)
FOUND         = Rule(On.FOUND,        AUTHORITATIVE, (_NEWEST,),                             transitions.found,          transitions.create_others,         ("Free", "wake"))
FOUND_SPARE   = Rule(On.FOUND,        REPLICA,       (_SAME, _HEIR, _APART),                 transitions.replica_done,   None,                       ("wake",))
DELETE        = Rule(On.DELETE,       None,          (_EMPTY, _UNREFERENCED),                transitions.unchanged,      None,                       ("forget",))
# fmt: on
# For COPY_DONE and ENDED, the role REPLICA means an INCOMING copy that is not the record's target.

READABLE: Final = (LOCAL, MIGRATING_OUT, REMOTE, MIGRATING_IN)
MOVING: Final = (MIGRATING_OUT, MIGRATING_IN)

Ends = tuple[State, ...]
STAYS: Final[Ends] = ()
"""The transition leaves the group's state unchanged."""
OWNED: Final = (LOCAL, REMOTE)
OVER: Final = (EVICTING, EVICTED)

OLD: Final = dict.fromkeys((OLD_GONE, OLD_AWAY, OLD_BACK, FREED), STAYS)
"""The rules for RETIRING and FREEING copies, which no longer serve reads."""
SERVED: Final[dict[Rule, Ends]] = {
    **dict.fromkeys(
        (REF, LEAVE, REPLICATE, REPLICA_DONE, REPLICA_ENDED, DROP_REPLICA, FOUND_SPARE), STAYS
    ),
    EVICT: OVER,
    **dict.fromkeys((REPLICA_GONE, REPLICA_AWAY, REPLICA_BACK, SPARE_DUE), STAYS),
    **OLD,
}
"""The rules of every state in which the group is readable."""
AT_NODE: Final = {OWNER_AWAY: STAYS, OWNER_BACK: STAYS}
"""The rules of the states in which a node owns the group. A shared store is never absent."""
TAKEN: Final = {ADOPT: OWNED, FOUND: OWNED}
"""The rules of the readable states without a move in progress."""
MOVED: Final = {PIN_MOVING: STAYS, MOVE_DONE: OWNED, MOVE_ENDED: (*OWNED, *OVER)}

MOVES: Final[dict[State, dict[Rule, Ends]]] = {
    WRITING: {SEALED: (LOCAL,), WRITE_ENDED: OVER, LEAVE: STAYS, OLD_DUE: STAYS, **OLD},
    LOCAL: {
        CREATE_ANEW: (WRITING,),
        PIN: STAYS,
        MOVE: (MIGRATING_OUT,),
        **TAKEN,
        OWNER_GONE: (*OWNED, *OVER),
        **AT_NODE,
        **SERVED,
    },
    MIGRATING_OUT: {
        CREATE_MOVING: (WRITING,),
        **MOVED,
        OWNER_GONE: (*OWNED, *OVER, MIGRATING_OUT),
        **AT_NODE,
        **SERVED,
    },
    REMOTE: {PIN: STAYS, PULL: (MIGRATING_IN,), **TAKEN, OWNER_GONE: (*OWNED, *OVER), **SERVED},
    MIGRATING_IN: {**MOVED, OWNER_GONE: (*OWNED, *OVER, MIGRATING_IN), **SERVED},
    EVICTING: {
        CREATE: (WRITING,),
        FOUND: OWNED,
        OLD_DUE: OVER,
        OLD_GONE: OVER,
        FREED: OVER,
        OLD_AWAY: STAYS,
        OLD_BACK: STAYS,
    },
    EVICTED: {CREATE: (WRITING,), FOUND: OWNED, DELETE: STAYS},
}

_READ = (On.PIN, On.REF, On.MOVE, On.ADOPT, On.REPLICATE, On.DROP_REPLICA)
_END = (On.LEAVE, On.EVICT)
_OVER = {**dict.fromkeys(_READ, "Unreadable"), **dict.fromkeys(_END, "AlreadyEvicting")}

REFUSES: Final[dict[State, dict[On, str]]] = {
    WRITING: {On.CREATE: "Joined", **dict.fromkeys((*_READ, On.EVICT), "NotSealed")},
    LOCAL: {},
    MIGRATING_OUT: {On.MOVE: "MoveInProgress", On.ADOPT: "MoveInProgress"},
    REMOTE: {On.CREATE: "Exists"},
    MIGRATING_IN: {On.CREATE: "Exists", On.MOVE: "MoveInProgress", On.ADOPT: "MoveInProgress"},
    EVICTING: _OVER,
    EVICTED: _OVER,
}
"""The refusal reason for an event that has no transition in a state.

An event that is not listed arrived too late, and is refused with `StaleReport`.
"""

ANSWERS: Final = {
    "Joined": "the group is being written, or its only copy is migrating: the caller may wait",
    "Exists": "the group is already readable: the caller gets a pin",
}
"""The two reasons that are not errors: `Create` returns them as successful responses."""

ROWS: Final[tuple[Row, ...]] = tuple(
    Row(
        state,
        rule.on,
        rule.role,
        ends or (state,),
        rule.checks,
        rule.body,
        rule.others,
        rule.effects,
    )
    for state, rules in MOVES.items()
    for rule, ends in rules.items()
)

TABLE: Final[dict[tuple[int, int, int], Row]] = {
    (row.state, row.on, role): row
    for row in ROWS
    for role in (Role if row.role is None else (row.role,))
}
"""The transition for each `(state, event, role of the affected copy)`."""

_COPY_DONE, _ENDED = On.COPY_DONE, On.ENDED


def find(g: Group, on: On, c: Copy) -> Row | None:
    """Return the transition for an event on a copy of a group, or None if the event is illegal."""
    role = c.role
    if role is INCOMING and (on is _COPY_DONE or on is _ENDED) and c.id != g.target:
        role = REPLICA
    return TABLE.get((g.state, on, role))


def word_of(state: State, on: On) -> str:
    """Return the reason for refusing an event that has no transition in this state."""
    return REFUSES[state].get(on, "StaleReport")
