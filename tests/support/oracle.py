"""An independent oracle for the transition table, and test cases for every precondition outcome.

The oracle loads the table into a state machine of the `transitions` library. From the table's data
alone, that library decides whether an event is legal, which precondition refuses it, and what the
next state is. If a transition has several possible next states, `expected_next_state` reimplements
the choice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import product
from typing import Any, Final

from attrs import define, field
from transitions import Machine, MachineError

from pinfold.core.directory.records.table import TRANSITIONS, On, Transition, find_transition
from pinfold.core.directory.records.transitions import Facts
from pinfold.core.directory.state import Copy, Group
from pinfold.core.ids import NO_COPY, CopyId, MovePolicy, NodeName, Role, State, Tier
from tests.support.directory_harness import MANIFEST, OTHER_MANIFEST, spec_of

SUBJECT = CopyId(0, 10, 0)
ELSE = CopyId(0, 11, 0)
SPARE = CopyId(0, 12, 0)
EPOCH, NOW, REVISION = 20, 1_000, 50
HERE = NodeName("n1")


@define
class Case:
    """A transition's inputs (group, affected copy and facts) as editable dictionaries."""

    group: dict[str, Any] = field(factory=dict)
    copy: dict[str, Any] = field(factory=dict)
    known: dict[str, Any] = field(factory=dict)

    def fields_of(self, part: str) -> dict[str, Any]:
        return {"group": self.group, "copy": self.copy, "facts": self.known}[part]

    def g(self) -> Group:
        return Group(**self.group)

    def c(self) -> Copy:
        return Copy(**self.copy)

    def k(self) -> Facts:
        return Facts(**self.known)


def blank(row: Transition, role: Role) -> Case:
    """Return a default case for a transition, before any precondition's outcome is set."""
    replica_in_the_making = row.event in (On.COPY_DONE, On.ENDED) and row.role is Role.REPLICA
    moving = row.state in (State.MIGRATING_OUT, State.MIGRATING_IN)
    target = SUBJECT if row.event in (On.COPY_DONE, On.ENDED, On.SEALED) else ELSE
    if replica_in_the_making or not (moving or row.state is State.WRITING):
        target = ELSE if moving else NO_COPY
    spec = spec_of("oracle")
    group = {
        "id": spec.group,
        "spec": spec,
        "state": row.state,
        "epoch": EPOCH,
        "version": 3,
        "manifest": MANIFEST,
        "target": target,
    }
    copy = {
        "id": SUBJECT,
        "node": HERE,
        "store": False,
        "tier": Tier.DRAM,
        "slots": 1,
        "role": Role.INCOMING if replica_in_the_making else role,
    }
    return Case(
        group, copy, {"revision": REVISION, "now": NOW, "manifest": MANIFEST, "authority": ELSE}
    )


def _set(part: str, name: str, yes: Any, no: Any) -> Callable[[Case, bool], None]:
    def put(case: Case, says: bool) -> None:
        case.fields_of(part)[name] = yes if says else no

    return put


def _can_be_read(case: Case, says: bool) -> None:
    case.copy["absent"] = not says


def _present(case: Case, says: bool) -> None:
    case.known["authority_absent"] = not says


def _policy(case: Case, says: bool) -> None:
    if case.known.get("policy") is not MovePolicy.RECOMPUTE:
        case.known["policy"] = MovePolicy.SOURCE if says else MovePolicy.WAIT


def _last(case: Case, says: bool) -> None:
    case.known["refs"], case.known["readable"] = (0, 1) if says else (1, 0)


def _grace(case: Case, says: bool) -> None:
    case.copy["due"] = NOW if says else NOW + 1


def _nothing(case: Case, says: bool) -> None:
    """Set nothing, because the copy's role or the transition determines the outcome."""


SETTERS: Final[dict[str, Callable[[Case, bool], None]]] = {
    "is_target": _set("group", "target", SUBJECT, ELSE),
    "is_incoming": _nothing,
    "matches_manifest": _set("facts", "manifest", MANIFEST, OTHER_MANIFEST),
    "not_leaving": _set("group", "leaving", False, True),
    "copy_is_readable": _can_be_read,
    "some_copy_readable": _set("facts", "readable", 1, 0),
    "nothing_readable": _set("facts", "readable", 0, 1),
    "not_being_brought": _set("facts", "authority", ELSE, NO_COPY),
    "policy_allows_moving": _policy,
    "not_recompute": _set("facts", "policy", MovePolicy.SOURCE, MovePolicy.RECOMPUTE),
    "epoch_as_expected": _set("facts", "wanted_epoch", EPOCH, EPOCH - 1),
    "authority_present": _present,
    "unpinned_or_allowed": _set("facts", "readable_pins", 0, 1),
    "unpinned": _set("facts", "readable_pins", 0, 1),
    "unreferenced": _set("facts", "refs", 0, 1),
    "backed_off": _set("group", "move_after", NOW, NOW + 1),
    "not_at_target": _set("facts", "at_target", False, True),
    "has_room": _set("facts", "room", True, False),
    "target_is_node": _set("copy", "store", False, True),
    "can_take_over": _can_be_read,
    "is_replica": _nothing,
    "not_last_readable": _last,
    "no_pins_on_it": _set("facts", "pins", 0, 1),
    "grace_over": _grace,
    "not_the_last": _set("facts", "readable", 1, 0),
    "is_newest": _set("facts", "newest", SUBJECT.revision - 1, SUBJECT.revision),
    "is_absent": _set("copy", "absent", True, False),
    "list_empty": _set("facts", "others", 0, 1),
}
"""For each precondition, a function that makes it pass or fail in a `TransitionCase`."""

DIMENSIONS: Final[dict[On, dict[str, tuple[tuple[str, str, Any], ...]]]] = {
    On.ADOPT: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.COPY_DONE: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.ENDED: {
        "gone": (("facts", "gone", False), ("facts", "gone", True)),
        "others": (("facts", "others", 0), ("facts", "others", 1)),
        "authority": (("facts", "authority", ELSE), ("facts", "authority", NO_COPY)),
        "promote": (("facts", "promote", NO_COPY), ("facts", "promote", SPARE)),
        "kind": (("facts", "promote_store", False), ("facts", "promote_store", True)),
    },
    On.FOUND: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.EVICT: {"others": (("facts", "others", 0), ("facts", "others", 1))},
    On.DUE: {
        "absent": (("copy", "absent", False), ("copy", "absent", True)),
        "others": (("facts", "others", 0), ("facts", "others", 1)),
    },
    On.GONE: {
        "others": (("facts", "others", 0), ("facts", "others", 1)),
        "promote": (("facts", "promote", NO_COPY), ("facts", "promote", SPARE)),
        "kind": (("facts", "promote_store", False), ("facts", "promote_store", True)),
        "target": (("group", "target", NO_COPY), ("group", "target", ELSE)),
    },
}
"""For each event, the other inputs that determine the next state. All combinations are tried."""


def cases(row: Transition) -> Iterator[tuple[Case, Role, dict[str, bool]]]:
    """Yield a case for each role, combination of precondition outcomes, and entry in `DIMENSIONS`.

    Combinations that are impossible (such as a readable FREEING copy) or that select another
    transition are skipped.
    """
    for role in Role if row.role is None else (row.role,):
        dimensions = DIMENSIONS.get(row.event, {})
        for says in product((True, False), repeat=len(row.checks)):
            for values in product(*dimensions.values()):
                case = blank(row, role)
                for part, name, value in values:
                    case.fields_of(part)[name] = value
                for check, yes in zip(row.checks, says, strict=True):
                    SETTERS[check.name](case, yes)
                g, c, k = case.g(), case.c(), case.k()
                wanted = {check.name: yes for check, yes in zip(row.checks, says, strict=True)}
                if find_transition(g, row.event, c) is row and wanted == {
                    check.name: check.predicate(g, c, k) for check in row.checks
                }:
                    yield case, role, wanted


def lands_in(row: Transition, case: Case) -> State:
    """Return the state in which `transition` must end for this case."""
    if len(row.next_states) == 1:
        return row.next_states[0]
    k, c = case.k(), case.c()
    if row.event in (On.ADOPT, On.COPY_DONE, On.FOUND):
        return State.REMOTE if c.store else State.LOCAL
    leaves = k.gone or row.event is On.GONE or (row.event is On.DUE and c.absent)
    emptied = (
        State.EVICTED if k.others == 0 and (leaves or row.event is On.EVICT) else State.EVICTING
    )
    promoted = State.REMOTE if k.promote_store else State.LOCAL
    if row.event is On.ENDED and row.state is not State.WRITING:
        if k.authority != NO_COPY:
            return {State.MIGRATING_OUT: State.LOCAL, State.MIGRATING_IN: State.REMOTE}[row.state]
        return promoted if k.promote != NO_COPY else emptied
    if row.event is On.GONE and c.role is Role.AUTHORITATIVE:
        if k.promote != NO_COPY:
            return promoted
        return row.state if case.group["target"] != NO_COPY else emptied
    return emptied


class Oracle:
    """The transition table as a model of the `transitions` library.

    `outcomes` holds the result of each precondition, and `next_state` the state in which the
    transition should end.
    """

    def __init__(self) -> None:
        self.says: dict[str, bool] = {}
        self.end = ""
        self.refusal = ""
        self.machine = Machine(
            self,
            states=[state.name for state in State],
            initial=State.EVICTED.name,
            auto_transitions=False,
        )
        for row in TRANSITIONS:
            for role in Role if row.role is None else (row.role,):
                self._add(row, trigger_of(row.event, role))

    def _add(self, row: Transition, trigger: str) -> None:
        """Add library transitions: one that refuses per precondition, and one per next state."""
        asked: list[Callable[[], bool]] = []
        for check in row.checks:
            says = self._answer(check.name)
            refuse = self._refuse(check.refusal)
            self.machine.add_transition(
                trigger, row.state.name, None, conditions=list(asked), unless=[says], after=refuse
            )
            asked.append(says)
        for target in row.next_states:
            self.machine.add_transition(
                trigger,
                row.state.name,
                target.name,
                conditions=[*asked, self._ends_in(target.name)],
            )

    def _answer(self, name: str) -> Callable[[], bool]:
        return lambda: self.says[name]

    def _ends_in(self, name: str) -> Callable[[], bool]:
        return lambda: self.end == name

    def _refuse(self, word: str) -> Callable[[], None]:
        def refuse() -> None:
            self.refusal = word

        return refuse

    def verdict(
        self, state: State, on: On, role: Role, says: dict[str, bool], end: State
    ) -> tuple[str, State]:
        """Return the refusal and the next state.

        The refusal is "" if the event is allowed, and "no row" if the table has no transition for
        it.
        """
        self.says, self.end, self.refusal = says, end.name, ""
        self.machine.set_state(state.name)
        try:
            happened = self.trigger(trigger_of(on, role))  # type: ignore[attr-defined]
        except (MachineError, AttributeError):
            return "no row", state
        assert happened, f"{state.name}/{on.name}/{role.name} has no transition to {end.name}"
        return self.refusal, State[self.state]  # type: ignore[attr-defined]


def trigger_of(on: On, role: Role) -> str:
    return f"{on.name}_{role.name}"
