"""`check_machine` tries every step of a `transitions` machine, or refuses it."""

from functools import partial

import pytest
from transitions import Machine
from transitions.extensions import HierarchicalMachine, LockedMachine

from pinfold import BadMachine, check_machine
from pinfold.verify.machines import check_module


class Philosopher:
    def __init__(self, table):
        seat = len(table)
        table.append(self)
        self.machine = Machine(self, states=["thinking", "hungry", "eating"], initial="thinking")
        add = self.machine.add_transition
        add("left", "thinking", "hungry", unless=lambda: table[seat - 1].state == "eating")
        add(
            "right",
            "hungry",
            "eating",
            conditions=lambda: table[(seat + 1) % 3].state == "thinking",
        )
        add("finish", "eating", "thinking")


def make_switch(kind=Machine, after=None, **options):
    machine = kind(states=["off", "on"], initial="off", **options)
    machine.add_transition("flip", "off", "on", after=after)
    return machine


def test_philosophers_with_a_machine_each_deadlock():
    table = []
    for _ in range(3):
        Philosopher(table)
    result = check_machine(table[0].machine, deadlocks=True)
    assert result.outcome == "DEADLOCK"
    assert result.steps == ["left", "other[0].left", "other[1].left"]
    assert result.trace[-1]["other[1].state"] == "hungry"
    assert all(each.is_thinking() for each in table)


def test_machine_that_only_an_invariant_names_is_explored():
    other = make_switch()
    result = check_machine(make_switch(), invariants=[lambda own: own.is_off() or other.is_off()])
    assert (result.outcome, len(result.steps)) == ("SAFETY", 2)


def test_only_automatic_triggers_are_refused():
    with pytest.raises(BadMachine, match=r"automatic.*add_transition"):
        check_machine(Machine(states=["a", "b"], initial="a"), invariants=[bool])


@pytest.mark.parametrize("kind", [Machine, HierarchicalMachine, LockedMachine])
@pytest.mark.parametrize("options", [{}, {"queued": True}, {"on_exception": lambda *_: None}])
@pytest.mark.parametrize(
    ("send_event", "callback"),
    [
        (True, lambda event: event.kwargs.get("amount", 0)),
        (True, lambda event: event.kwargs["amount"]),
        (True, lambda event: event.args[0]),
        (False, lambda amount: amount),
        (False, lambda amount=0: amount),
        (False, lambda limit=float("inf"): limit),
        (False, lambda tags=frozenset(): tags),
        (False, lambda **values: values.get("amount")),
    ],
)
def test_reading_a_missing_argument_is_refused(kind, options, send_event, callback):
    machine = make_switch(kind, callback, send_event=send_event, **options)
    with pytest.raises(BadMachine, match=r"'flip' needs arguments.*add_transition"):
        check_machine(machine, invariants=[bool])


def test_chained_trigger_needs_the_first_ones_arguments():
    machine = make_switch(after="pay")
    machine.add_transition("pay", "on", "off", after=lambda amount=0: amount)
    with pytest.raises(BadMachine, match="'flip' needs arguments"):
        check_machine(machine, invariants=[bool])


def test_missing_argument_hides_a_deadlock_but_no_violation():
    machine = make_switch(after=lambda amount=0: amount)
    assert check_machine(machine, invariants=[lambda model: model.is_off()]).outcome == "SAFETY"
    with pytest.raises(BadMachine, match="'flip' needs arguments"):
        check_machine(machine, deadlocks=True)


def test_bound_and_unread_parameters_are_accepted():
    seat = 1
    callbacks = [
        lambda number=seat: number,
        lambda *_, **__: None,
        partial(lambda amount=0: amount, amount=5),
        partial(lambda amount=0: amount, 5),
    ]
    assert check_machine(make_switch(after=callbacks), invariants=[bool]).states == 2


def test_command_accepts_the_model_of_a_machine():
    module = "pinfold.verify.course.lease_lock"
    assert check_module(f"{module}:lock") == check_module(f"{module}:machine")
