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

from pinfold.core.directory.records import transitions as t
from pinfold.core.directory.records.transitions import Facts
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
    PROMISE = 18
    TAKE_OVER = 19


Predicate = Callable[[Group, Copy, Facts], bool]
TransitionBody = Callable[[Group, Copy, Facts], tuple[Group, Copy | None]]
OtherCopyUpdate = Callable[[Group, Copy, Copy, bool, Facts], Copy | None]


@define(frozen=True)
class Precondition:
    """A named condition of a transition. If `predicate` is false, `refusal` is the reason given."""

    name: str
    predicate: Predicate
    refusal: str


@define(frozen=True, eq=False)
class Rule:
    """The preconditions, record change and possible `effects` of one event.

    `role` is the role of the affected copy, or None for any. `body` changes the group and that
    copy, and `others` changes each other copy.
    """

    event: On
    role: Role | None
    checks: tuple[Precondition, ...]
    body: TransitionBody
    others: OtherCopyUpdate | None = None
    effects: tuple[str, ...] = ()


@define(frozen=True)
class Transition:
    """One `Rule` applied in one group state, with the states that the group may be in afterward."""

    state: State
    event: On
    role: Role | None
    next_states: tuple[State, ...]
    checks: tuple[Precondition, ...]
    body: TransitionBody
    others: OtherCopyUpdate | None = None
    effects: tuple[str, ...] = ()

    @property
    def name(self) -> str:
        suffix = "" if self.role is None else f"/{self.role.name}"
        return f"{self.state.name}/{self.event.name}{suffix}"


def _make_precondition(predicate: Predicate, refusal: str, *, name: str = "") -> Precondition:
    """Build a precondition, by default named after its predicate.

    The name is sent and stored in `Refusal.check`, so it must not change.
    """
    return Precondition(name or predicate.__name__, predicate, refusal)


INCOMING, AUTHORITATIVE, REPLICA, RETIRING, FREEING = Role
WRITING, LOCAL, MIGRATING_OUT, REMOTE, MIGRATING_IN, EVICTING, EVICTED = State

_IS_TARGET = _make_precondition(t.is_target, "StaleReport")
_IS_INCOMING = _make_precondition(t.is_incoming, "StaleReport")
_IS_ABSENT = _make_precondition(t.is_absent, "StaleReport")
_MANIFEST_OK = _make_precondition(t.matches_manifest, "ManifestMismatch")
_NOT_LEAVING = _make_precondition(t.has_no_deferred_eviction, "Leaving", name="not_leaving")
_EPOCH_OK = _make_precondition(t.epoch_as_expected, "StaleEpoch")
_HAS_OWNER = _make_precondition(t.authority_present, "Unreadable")
_ANY_READABLE = _make_precondition(t.some_copy_readable, "Unreadable")
_IS_READABLE = _make_precondition(t.copy_is_readable, "StaleCopy")
_HAS_SPACE = _make_precondition(t.target_has_capacity, "NoSpace", name="has_room")
_NOT_AT_TARGET = _make_precondition(t.has_no_copy_at_target, "AlreadyThere", name="not_at_target")
_TO_NODE = _make_precondition(t.target_is_node, "BadRequest")
_PINS_OK = _make_precondition(
    t.is_unpinned_or_pins_are_allowed, "Pinned", name="unpinned_or_allowed"
)
_BACKED_OFF = _make_precondition(t.is_move_backoff_over, "MoveTooSoon", name="backed_off")
_PROMOTABLE = _make_precondition(t.can_take_over, "StaleCopy")
_UNPINNED = _make_precondition(t.unpinned, "Pinned")
_UNREFERENCED = _make_precondition(t.unreferenced, "Referenced")
_COPY_UNPINNED = _make_precondition(t.copy_has_no_pins, "Pinned", name="no_pins_on_it")
_GRACE_OVER = _make_precondition(t.is_grace_period_over, "StaleReport", name="grace_over")
_NOT_LAST_INTACT = _make_precondition(
    t.is_not_last_intact_copy, "LastReadable", name="not_the_last"
)
_CAN_MOVE = (_EPOCH_OK, _NOT_LEAVING, _HAS_OWNER, _NOT_AT_TARGET, _PINS_OK, _BACKED_OFF, _HAS_SPACE)
_CAN_RECREATE = (
    _NOT_LEAVING,
    _make_precondition(t.has_no_readable_copy, "Exists", name="nothing_readable"),
)
_HAS_SOURCE = _make_precondition(t.has_authoritative_copy, "Joined", name="not_being_brought")
_POLICY_OK = (
    _make_precondition(t.policy_is_not_recompute, "Recompute", name="not_recompute"),
    _make_precondition(t.policy_allows_moving, "MoveInProgress"),
)
_CAN_DROP = (
    _make_precondition(t.is_replica, "StaleCopy"),
    _make_precondition(
        t.is_not_last_readable_copy_under_ref, "LastReadable", name="not_last_readable"
    ),
)
_IS_NEWEST = _make_precondition(t.is_newest, "StaleCopy")
_NO_COPIES = _make_precondition(t.has_no_copies, "AlreadyEvicting", name="list_empty")

# fmt: off
# rule                       event            copy's role    preconditions                                                     body                     other copies           effects
CREATE                = Rule(On.CREATE,       None,          (_HAS_SPACE,),                                                    t.start_write,           None,                  ("Reserve",))
RECREATE              = Rule(On.CREATE,       None,          (*_CAN_RECREATE, _HAS_SPACE),                                     t.start_write,           t.retire_or_free_outdated_copy,    ("Reserve", "Free", "wake"))
RECREATE_MOVING       = Rule(On.CREATE,       None,          (*_CAN_RECREATE, _HAS_SOURCE, _HAS_SPACE),                        t.start_write,           t.retire_or_free_outdated_copy,    ("Reserve", "Free", "wake"))
SEALED                = Rule(On.SEALED,       INCOMING,      (_IS_TARGET,),                                                    t.commit_verified_write,            None,                  ("wake",))
WRITE_ABORTED         = Rule(On.ENDED,        INCOMING,      (_IS_TARGET,),                                                    t.abort_write,           None,                  ("Free", "lose", "wake"))
PIN                   = Rule(On.PIN,          None,          (_NOT_LEAVING, _ANY_READABLE, _IS_READABLE),                      t.keep_record_unchanged)
PIN_MOVING            = Rule(On.PIN,          None,          (_NOT_LEAVING, _ANY_READABLE, *_POLICY_OK, _IS_READABLE),         t.keep_record_unchanged)
REF                   = Rule(On.REF,          None,          (_NOT_LEAVING, _ANY_READABLE),                                    t.keep_record_unchanged)
MOVE_OUT              = Rule(On.MOVE,         INCOMING,      _CAN_MOVE,                                                        t.start_move,            None,                  ("Fetch", "Spill"))
MOVE_IN               = Rule(On.MOVE,         INCOMING,      (*_CAN_MOVE, _TO_NODE),                                           t.start_move,            None,                  ("Fetch",))
ADOPT                 = Rule(On.ADOPT,        None,          (_EPOCH_OK, _NOT_LEAVING, _HAS_OWNER, _PINS_OK, _PROMOTABLE),     t.transfer_ownership,    t.retire_authoritative_copy,    ("wake",))
MOVE_DONE             = Rule(On.COPY_DONE,    INCOMING,      (_IS_TARGET, _MANIFEST_OK),                                       t.transfer_ownership,    t.retire_authoritative_copy,    ("wake",))
MOVE_ABORTED          = Rule(On.ENDED,        INCOMING,      (_IS_TARGET,),                                                    t.abort_move,            t.promote_after_abort, ("Free", "lose", "wake"))
REPLICATE             = Rule(On.REPLICATE,    INCOMING,      (_NOT_LEAVING, _HAS_OWNER, _TO_NODE, _NOT_AT_TARGET, _HAS_SPACE), t.start_replica,         None,                  ("Fetch",))
REPLICA_DONE          = Rule(On.COPY_DONE,    REPLICA,       (_IS_INCOMING, _MANIFEST_OK),                                     t.finish_replica,        None,                  ("wake",))
REPLICA_ABORTED       = Rule(On.ENDED,        REPLICA,       (_IS_INCOMING,),                                                  t.abort_replica,         None,                  ("Free",))
DROP_REPLICA          = Rule(On.DROP_REPLICA, None,          _CAN_DROP,                                                        t.retire_replica)
PROMISE               = Rule(On.PROMISE,      None,          (),                                                               t.set_wanted_copies)
TAKE_OVER             = Rule(On.TAKE_OVER,    REPLICA,       (_IS_READABLE,),                                                  t.transfer_ownership,    t.demote_authoritative_copy,    ("wake",))
DEFER_EVICTION        = Rule(On.LEAVE,        None,          (),                                                               t.defer_eviction)
EVICT                 = Rule(On.EVICT,        None,          (_EPOCH_OK, _UNPINNED, _UNREFERENCED),                            t.start_eviction,        t.retire_or_free_copy_of_evicted_group,        ("Free", "wake"))
OWNER_GONE            = Rule(On.GONE,         AUTHORITATIVE, (),                                                               t.remove_authoritative_copy,      t.promote_after_loss,  ("Free", "lose", "wake"))
OWNER_ABSENT          = Rule(On.LAPSE,        AUTHORITATIVE, (),                                                               t.mark_absent,           None,                  ("wake",))
OWNER_RETURNED        = Rule(On.RETURN,       AUTHORITATIVE, (_IS_ABSENT,),                                                    t.mark_present,          None,                  ("wake",))
REPLICA_GONE          = Rule(On.GONE,         REPLICA,       (),                                                               t.remove_copy,           None,                  ("lose",))
REPLICA_ABSENT        = Rule(On.LAPSE,        REPLICA,       (),                                                               t.mark_absent)
REPLICA_RETURNED      = Rule(On.RETURN,       REPLICA,       (_IS_ABSENT,),                                                    t.mark_present)
RETIRING_DUE          = Rule(On.DUE,          RETIRING,      (_COPY_UNPINNED, _GRACE_OVER),                                    t.free_retiring_copy,    None,                  ("Free",))
RETIRING_DUE_READABLE = Rule(On.DUE,          RETIRING,      (_COPY_UNPINNED, _GRACE_OVER, _NOT_LAST_INTACT),                  t.free_retiring_copy,    None,                  ("Free",))
RETIRING_GONE         = Rule(On.GONE,         RETIRING,      (),                                                               t.remove_copy,           None,                  ("lose",))
RETIRING_ABSENT       = Rule(On.LAPSE,        RETIRING,      (),                                                               t.mark_absent)
RETIRING_RETURNED     = Rule(On.RETURN,       RETIRING,      (_IS_ABSENT,),                                                    t.mark_present)
FREED                 = Rule(On.GONE,         FREEING,       (),                                                               t.remove_copy)
FOUND_NEWER           = Rule(On.FOUND,        AUTHORITATIVE, (_IS_NEWEST,),                                                    t.adopt_found_copy,      t.retire_or_free_outdated_copy,    ("Free", "wake"))
FOUND_REPLICA         = Rule(On.FOUND,        REPLICA,       (_MANIFEST_OK, _PROMOTABLE, _NOT_AT_TARGET),                      t.finish_replica,        None,                  ("wake",))
DELETE                = Rule(On.DELETE,       None,          (_NO_COPIES, _UNREFERENCED),                                      t.keep_record_unchanged, None,                  ("forget",))
# fmt: on
# In the rules for COPY_DONE and ENDED, the role REPLICA stands for a replica that is still being
# created: an INCOMING copy that is not the target of a write or move.

READABLE: Final = (LOCAL, MIGRATING_OUT, REMOTE, MIGRATING_IN)
MOVING: Final = (MIGRATING_OUT, MIGRATING_IN)

NextStates = tuple[State, ...]
SAME_STATE: Final[NextStates] = ()
"""The transition leaves the group's state unchanged."""
STABLE_STATES: Final = (LOCAL, REMOTE)
EVICTION_STATES: Final = (EVICTING, EVICTED)

OLD_COPY_RULES: Final = dict.fromkeys(
    (RETIRING_GONE, RETIRING_ABSENT, RETIRING_RETURNED, FREED), SAME_STATE
)
"""The rules for RETIRING and FREEING copies, which no longer serve reads."""
READABLE_RULES: Final[dict[Rule, NextStates]] = {
    **dict.fromkeys(
        (
            REF,
            PROMISE,
            DEFER_EVICTION,
            REPLICATE,
            REPLICA_DONE,
            REPLICA_ABORTED,
            DROP_REPLICA,
            FOUND_REPLICA,
        ),
        SAME_STATE,
    ),
    EVICT: EVICTION_STATES,
    **dict.fromkeys(
        (REPLICA_GONE, REPLICA_ABSENT, REPLICA_RETURNED, RETIRING_DUE_READABLE), SAME_STATE
    ),
    **OLD_COPY_RULES,
}
"""The rules of every state in which the group is readable."""
NODE_OWNER_RULES: Final = {OWNER_ABSENT: SAME_STATE, OWNER_RETURNED: SAME_STATE}
"""The rules that apply only while a node has the authoritative copy. They do not apply to shared
stores, which have no lease that could expire.
"""
STABLE_RULES: Final = dict.fromkeys((TAKE_OVER, ADOPT, FOUND_NEWER), STABLE_STATES)
"""The rules of the readable states without a move in progress."""
MOVING_RULES: Final = {
    PIN_MOVING: SAME_STATE,
    MOVE_DONE: STABLE_STATES,
    MOVE_ABORTED: (*STABLE_STATES, *EVICTION_STATES),
}

STATE_RULES: Final[dict[State, dict[Rule, NextStates]]] = {
    WRITING: {
        SEALED: (LOCAL,),
        WRITE_ABORTED: EVICTION_STATES,
        DEFER_EVICTION: SAME_STATE,
        RETIRING_DUE: SAME_STATE,
        **OLD_COPY_RULES,
    },
    LOCAL: {
        RECREATE: (WRITING,),
        PIN: SAME_STATE,
        MOVE_OUT: (MIGRATING_OUT,),
        **STABLE_RULES,
        OWNER_GONE: (*STABLE_STATES, *EVICTION_STATES),
        **NODE_OWNER_RULES,
        **READABLE_RULES,
    },
    MIGRATING_OUT: {
        RECREATE_MOVING: (WRITING,),
        **MOVING_RULES,
        OWNER_GONE: (*STABLE_STATES, *EVICTION_STATES, MIGRATING_OUT),
        **NODE_OWNER_RULES,
        **READABLE_RULES,
    },
    REMOTE: {
        PIN: SAME_STATE,
        MOVE_IN: (MIGRATING_IN,),
        **STABLE_RULES,
        OWNER_GONE: (*STABLE_STATES, *EVICTION_STATES),
        **READABLE_RULES,
    },
    MIGRATING_IN: {
        **MOVING_RULES,
        OWNER_GONE: (*STABLE_STATES, *EVICTION_STATES, MIGRATING_IN),
        **READABLE_RULES,
    },
    EVICTING: {
        CREATE: (WRITING,),
        FOUND_NEWER: STABLE_STATES,
        RETIRING_DUE: EVICTION_STATES,
        RETIRING_GONE: EVICTION_STATES,
        FREED: EVICTION_STATES,
        RETIRING_ABSENT: SAME_STATE,
        RETIRING_RETURNED: SAME_STATE,
    },
    EVICTED: {CREATE: (WRITING,), FOUND_NEWER: STABLE_STATES, DELETE: SAME_STATE},
}

_NEED_READABLE = (On.PIN, On.REF, On.MOVE, On.ADOPT, On.REPLICATE, On.DROP_REPLICA)
_EVICTION_EVENTS = (On.LEAVE, On.EVICT)
_EVICTED_REASONS = {
    **dict.fromkeys(_NEED_READABLE, "Unreadable"),
    **dict.fromkeys(_EVICTION_EVENTS, "AlreadyEvicting"),
}

REFUSAL_REASONS: Final[dict[State, dict[On, str]]] = {
    WRITING: {On.CREATE: "Joined", **dict.fromkeys((*_NEED_READABLE, On.EVICT), "NotSealed")},
    LOCAL: {},
    MIGRATING_OUT: {On.MOVE: "MoveInProgress", On.ADOPT: "MoveInProgress"},
    REMOTE: {On.CREATE: "Exists"},
    MIGRATING_IN: {On.CREATE: "Exists", On.MOVE: "MoveInProgress", On.ADOPT: "MoveInProgress"},
    EVICTING: _EVICTED_REASONS,
    EVICTED: _EVICTED_REASONS,
}
"""The refusal reason for an event that has no transition in a state.

An event that is not listed arrived too late, and is refused with `StaleReport`.
"""

CREATE_RESPONSES: Final = {
    "Joined": "the group is being written, or its only copy is migrating: the caller may wait",
    "Exists": "the group is already readable: the caller gets a pin",
}
"""Two refusal reasons that are not errors: the `Create` handler turns them into successful
responses.
"""

TRANSITIONS: Final[tuple[Transition, ...]] = tuple(
    Transition(
        state,
        rule.event,
        rule.role,
        ends or (state,),
        rule.checks,
        rule.body,
        rule.others,
        rule.effects,
    )
    for state, rules in STATE_RULES.items()
    for rule, ends in rules.items()
)

TABLE: Final[dict[tuple[int, int, int], Transition]] = {
    (transition.state, transition.event, role): transition
    for transition in TRANSITIONS
    for role in (Role if transition.role is None else (transition.role,))
}
"""The transition for each `(state, event, role of the affected copy)`."""

_COPY_DONE = On.COPY_DONE
_ENDED = On.ENDED


def find_transition(group: Group, event: On, copy: Copy) -> Transition | None:
    """Return the transition for an event on a copy of a group, or None if the event is illegal."""
    role = copy.role
    if role is INCOMING and (event is _COPY_DONE or event is _ENDED) and copy.id != group.target:
        role = REPLICA
    return TABLE.get((group.state, event, role))


def refusal_reason_for(state: State, event: On) -> str:
    """Return the reason for refusing an event that has no transition in this state."""
    return REFUSAL_REASONS[state].get(event, "StaleReport")
