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
from tests.support.directory_harness import MANIFEST, OTHER_MANIFEST, make_spec

AFFECTED_COPY = CopyId(0, 10, 0)
OTHER_COPY = CopyId(0, 11, 0)
SPARE = CopyId(0, 12, 0)
EPOCH = 20
NOW = 1_000
REVISION = 50
NODE = NodeName("n1")


@define
class TransitionCase:
    """A transition's inputs (group, affected copy and facts) as editable dictionaries."""

    group: dict[str, Any] = field(factory=dict)
    copy: dict[str, Any] = field(factory=dict)
    facts: dict[str, Any] = field(factory=dict)

    def get_group_copy_or_input_fields(self, part: str) -> dict[str, Any]:
        return {"group": self.group, "copy": self.copy, "facts": self.facts}[part]

    def build_group(self) -> Group:
        return Group(**self.group)

    def build_copy(self) -> Copy:
        return Copy(**self.copy)

    def build_facts(self) -> Facts:
        return Facts(**self.facts)


def make_default_case(transition: Transition, role: Role) -> TransitionCase:
    """Return a default case for a transition, before any precondition's outcome is set."""
    is_pending_replica = (
        transition.event in (On.COPY_DONE, On.ENDED) and transition.role is Role.REPLICA
    )
    moving = transition.state in (State.MIGRATING_OUT, State.MIGRATING_IN)
    target = (
        AFFECTED_COPY if transition.event in (On.COPY_DONE, On.ENDED, On.SEALED) else OTHER_COPY
    )
    if is_pending_replica or not (moving or transition.state is State.WRITING):
        target = OTHER_COPY if moving else NO_COPY
    spec = make_spec("oracle")
    group = {
        "id": spec.group,
        "spec": spec,
        "state": transition.state,
        "epoch": EPOCH,
        "version": 3,
        "manifest": MANIFEST,
        "target": target,
    }
    copy = {
        "id": AFFECTED_COPY,
        "node": NODE,
        "store": False,
        "tier": Tier.DRAM,
        "slots": 1,
        "role": Role.INCOMING if is_pending_replica else role,
    }
    return TransitionCase(
        group,
        copy,
        {"revision": REVISION, "now": NOW, "manifest": MANIFEST, "authority": OTHER_COPY},
    )


def _make_precondition_setter(
    part: str, name: str, passing: Any, failing: Any
) -> Callable[[TransitionCase, bool], None]:
    def set_field(case: TransitionCase, precondition_holds: bool) -> None:
        case.get_group_copy_or_input_fields(part)[name] = passing if precondition_holds else failing

    return set_field


def _set_copy_readable(case: TransitionCase, precondition_holds: bool) -> None:
    case.copy["absent"] = not precondition_holds


def _set_authoritative_copy_is_present(case: TransitionCase, precondition_holds: bool) -> None:
    case.facts["authority_absent"] = not precondition_holds


def _set_move_policy(case: TransitionCase, precondition_holds: bool) -> None:
    if case.facts.get("policy") is not MovePolicy.RECOMPUTE:
        case.facts["policy"] = MovePolicy.SOURCE if precondition_holds else MovePolicy.WAIT


def _set_copy_is_not_last_readable(case: TransitionCase, precondition_holds: bool) -> None:
    case.facts["refs"], case.facts["readable"] = (0, 1) if precondition_holds else (1, 0)


def _set_grace_period_is_over(case: TransitionCase, precondition_holds: bool) -> None:
    case.copy["due"] = NOW if precondition_holds else NOW + 1


def _leave_case_unchanged(case: TransitionCase, precondition_holds: bool) -> None:
    """Set nothing, because the copy's role or the transition determines the outcome."""


SETTERS: Final[dict[str, Callable[[TransitionCase, bool], None]]] = {
    "is_target": _make_precondition_setter("group", "target", AFFECTED_COPY, OTHER_COPY),
    "is_incoming": _leave_case_unchanged,
    "matches_manifest": _make_precondition_setter("facts", "manifest", MANIFEST, OTHER_MANIFEST),
    "not_leaving": _make_precondition_setter("group", "leaving", False, True),
    "copy_is_readable": _set_copy_readable,
    "some_copy_readable": _make_precondition_setter("facts", "readable", 1, 0),
    "nothing_readable": _make_precondition_setter("facts", "readable", 0, 1),
    "not_being_brought": _make_precondition_setter("facts", "authority", OTHER_COPY, NO_COPY),
    "policy_allows_moving": _set_move_policy,
    "not_recompute": _make_precondition_setter(
        "facts", "policy", MovePolicy.SOURCE, MovePolicy.RECOMPUTE
    ),
    "epoch_as_expected": _make_precondition_setter("facts", "wanted_epoch", EPOCH, EPOCH - 1),
    "authority_present": _set_authoritative_copy_is_present,
    "unpinned_or_allowed": _make_precondition_setter("facts", "readable_pins", 0, 1),
    "unpinned": _make_precondition_setter("facts", "readable_pins", 0, 1),
    "unreferenced": _make_precondition_setter("facts", "refs", 0, 1),
    "backed_off": _make_precondition_setter("group", "move_after", NOW, NOW + 1),
    "not_at_target": _make_precondition_setter("facts", "at_target", False, True),
    "has_room": _make_precondition_setter("facts", "room", True, False),
    "target_is_node": _make_precondition_setter("copy", "store", False, True),
    "can_take_over": _set_copy_readable,
    "is_replica": _leave_case_unchanged,
    "not_last_readable": _set_copy_is_not_last_readable,
    "no_pins_on_it": _make_precondition_setter("facts", "pins", 0, 1),
    "grace_over": _set_grace_period_is_over,
    "not_the_last": _make_precondition_setter("facts", "readable", 1, 0),
    "is_newest": _make_precondition_setter(
        "facts", "newest", AFFECTED_COPY.revision - 1, AFFECTED_COPY.revision
    ),
    "is_absent": _make_precondition_setter("copy", "absent", True, False),
    "list_empty": _make_precondition_setter("facts", "others", 0, 1),
}
"""For each precondition, a function that makes it pass or fail in a `TransitionCase`."""

DIMENSIONS: Final[dict[On, dict[str, tuple[tuple[str, str, Any], ...]]]] = {
    On.ADOPT: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.TAKE_OVER: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.COPY_DONE: {"store": (("copy", "store", False), ("copy", "store", True))},
    On.ENDED: {
        "gone": (("facts", "gone", False), ("facts", "gone", True)),
        "others": (("facts", "others", 0), ("facts", "others", 1)),
        "authority": (("facts", "authority", OTHER_COPY), ("facts", "authority", NO_COPY)),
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
        "target": (("group", "target", NO_COPY), ("group", "target", OTHER_COPY)),
    },
}
"""For each event, the inputs other than preconditions that determine the next state.

`generate_cases` tries every combination of their values.
"""


def generate_cases(
    transition: Transition,
) -> Iterator[tuple[TransitionCase, Role, dict[str, bool]]]:
    """Yield a case for each role, combination of precondition outcomes, and entry in `DIMENSIONS`.

    Combinations that are impossible (such as a readable FREEING copy) or that select another
    transition are skipped.
    """
    for role in Role if transition.role is None else (transition.role,):
        dimensions = DIMENSIONS.get(transition.event, {})
        for outcomes in product((True, False), repeat=len(transition.checks)):
            for values in product(*dimensions.values()):
                case = make_default_case(transition, role)
                for part, name, value in values:
                    case.get_group_copy_or_input_fields(part)[name] = value
                for check, precondition_holds in zip(transition.checks, outcomes, strict=True):
                    SETTERS[check.name](case, precondition_holds)
                group = case.build_group()
                copy = case.build_copy()
                facts = case.build_facts()
                wanted = {
                    check.name: precondition_holds
                    for check, precondition_holds in zip(transition.checks, outcomes, strict=True)
                }
                if find_transition(group, transition.event, copy) is transition and wanted == {
                    check.name: check.predicate(group, copy, facts) for check in transition.checks
                }:
                    yield case, role, wanted


def expected_next_state(transition: Transition, case: TransitionCase) -> State:
    """Return the state in which `transition` must end for this case."""
    if len(transition.next_states) == 1:
        return transition.next_states[0]
    facts = case.build_facts()
    copy = case.build_copy()
    if transition.event in (On.ADOPT, On.TAKE_OVER, On.COPY_DONE, On.FOUND):
        return State.REMOTE if copy.store else State.LOCAL
    leaves = (
        facts.gone or transition.event is On.GONE or (transition.event is On.DUE and copy.absent)
    )
    emptied = (
        State.EVICTED
        if facts.others == 0 and (leaves or transition.event is On.EVICT)
        else State.EVICTING
    )
    promoted = State.REMOTE if facts.promote_store else State.LOCAL
    if transition.event is On.ENDED and transition.state is not State.WRITING:
        if facts.authority != NO_COPY:
            return {State.MIGRATING_OUT: State.LOCAL, State.MIGRATING_IN: State.REMOTE}[
                transition.state
            ]
        return promoted if facts.promote != NO_COPY else emptied
    if transition.event is On.GONE and copy.role is Role.AUTHORITATIVE:
        if facts.promote != NO_COPY:
            return promoted
        return transition.state if case.group["target"] != NO_COPY else emptied
    return emptied


class Oracle:
    """The transition table as a model of the `transitions` library.

    `outcomes` holds the result of each precondition, and `next_state` the state in which the
    transition should end.
    """

    def __init__(self) -> None:
        self.outcomes: dict[str, bool] = {}
        self.next_state = ""
        self.refusal = ""
        self.machine = Machine(
            self,
            states=[state.name for state in State],
            initial=State.EVICTED.name,
            auto_transitions=False,
        )
        for transition in TRANSITIONS:
            for role in Role if transition.role is None else (transition.role,):
                self._add_transition(transition, format_trigger_name(transition.event, role))

    def _add_transition(self, transition: Transition, trigger: str) -> None:
        """Add one transition of pinfold's table to the `transitions` library's state machine.

        It becomes one refusing transition per precondition, plus one transition per possible next
        state.
        """
        earlier: list[Callable[[], bool]] = []
        for check in transition.checks:
            condition = self._make_precondition_outcome_getter(check.name)
            refuse = self._make_refusal_callback(check.refusal)
            self.machine.add_transition(
                trigger,
                transition.state.name,
                None,
                conditions=list(earlier),
                unless=[condition],
                after=refuse,
            )
            earlier.append(condition)
        for target in transition.next_states:
            self.machine.add_transition(
                trigger,
                transition.state.name,
                target.name,
                conditions=[*earlier, self._make_next_state_check(target.name)],
            )

    def _make_precondition_outcome_getter(self, name: str) -> Callable[[], bool]:
        return lambda: self.outcomes[name]

    def _make_next_state_check(self, name: str) -> Callable[[], bool]:
        return lambda: self.next_state == name

    def _make_refusal_callback(self, reason: str) -> Callable[[], None]:
        def record_refusal() -> None:
            self.refusal = reason

        return record_refusal

    def evaluate_event(
        self, state: State, event: On, role: Role, outcomes: dict[str, bool], next_state: State
    ) -> tuple[str, State]:
        """Return the refusal and the next state.

        The refusal is "" if the event is allowed, and "no row" if the table has no transition for
        it.
        """
        self.outcomes = outcomes
        self.next_state = next_state.name
        self.refusal = ""
        self.machine.set_state(state.name)
        try:
            triggered = self.trigger(format_trigger_name(event, role))  # type: ignore[attr-defined]
        except (MachineError, AttributeError):
            return "no row", state
        assert triggered, (
            f"{state.name}/{event.name}/{role.name} has no transition to {next_state.name}"
        )
        return self.refusal, State[self.state]  # type: ignore[attr-defined]


def format_trigger_name(event: On, role: Role) -> str:
    return f"{event.name}_{role.name}"
