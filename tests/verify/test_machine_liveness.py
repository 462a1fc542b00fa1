"""Liveness in `check_machine` against a brute-force search and published protocols."""

from collections import Counter
from itertools import product
from typing import NamedTuple

import pytest

from pinfold import check_machine
from tests.support import drawn_machines


def assert_is_fair_counterexample(drawn, result, states):
    assert states[0] in drawn.starts
    assert set(zip(states[:-1], result.steps, states[1:], strict=True)) <= set(drawn.edges)
    start = len(result.steps) if result.cycle_start is None else result.cycle_start
    forever = states[start:]
    assert forever[0] == forever[-1]
    assert drawn_machines.is_goal_due(drawn, states[: start + 1])
    moves = zip(forever[:-1], result.steps[start:], forever[1:], strict=True)
    taken = {label for source, label, target in moves if source != target}
    assert drawn_machines.is_fair_violation(drawn, forever, taken)
    assert start == drawn_machines.find_shortest_prefix(drawn)
    printed = str(result).partition("cycle:\n")[2].splitlines()[:-1]
    assert [line[5:].partition(":")[0] for line in printed] == result.steps[start:]


@pytest.mark.parametrize(
    ("check", "draw", "count"),
    [
        (drawn_machines.check_as_successors, drawn_machines.draw_machine, 400),
        (drawn_machines.check_as_transitions, drawn_machines.draw_machine, 60),
        (drawn_machines.check_as_successors, drawn_machines.draw_machine_with_strong_fairness, 240),
    ],
)
def test_liveness_agrees_with_brute_force(check, count, draw):
    kinds = Counter()
    for seed in range(count):
        drawn = draw(seed, check is drawn_machines.check_as_transitions)
        result, states = check(drawn)
        is_live = drawn_machines.find_shortest_prefix(drawn) is None
        assert result.outcome == ("FINE" if is_live else "LIVENESS"), drawn
        if not is_live:
            assert_is_fair_counterexample(drawn, result, states)
        kinds["pass" if is_live else "stop" if result.cycle_start is None else "cycle"] += 1
    assert min(kinds[kind] for kind in ("pass", "stop", "cycle")) >= count / 12, kinds


NODES = range(3)


class Ring(NamedTuple):
    """Dijkstra's termination detection (EWD 840), as in the TLA+ examples."""

    active: tuple[bool, ...]
    black: tuple[bool, ...]
    token: int
    is_token_black: bool


def replace(values, index, value):
    return (*values[:index], value, *values[index + 1 :])


def list_ring_steps(ring):
    at = ring.token
    cleaned = replace(ring.black, at, False)
    if at == 0 and (ring.is_token_black or ring.black[0]):
        yield "token starts", Ring(ring.active, cleaned, NODES[-1], False)
    if at != 0 and (not ring.active[at] or ring.black[at] or ring.is_token_black):
        is_black = ring.is_token_black or ring.black[at]
        yield f"token leaves {at}", Ring(ring.active, cleaned, at - 1, is_black)
    for node in filter(ring.active.__getitem__, NODES):
        yield f"{node} deactivates", ring._replace(active=replace(ring.active, node, False))
        for peer in sorted(set(NODES) - {node}):
            black = replace(ring.black, node, ring.black[node] or peer > node)
            active = replace(ring.active, peer, True)
            yield f"{node} wakes {peer}", ring._replace(active=active, black=black)


def terminated(ring):
    return not any(ring.active)


def detected(ring):
    return ring.token == 0 and not (ring.is_token_black or ring.black[0] or ring.active[0])


def check_ring(fair):
    flags = list(product([False, True], repeat=len(NODES)))
    starts = [Ring(*fields, True) for fields in product(flags, flags, NODES)]
    assert len(set(starts)) == 192
    return check_machine(
        initial_states=starts,
        successors=list_ring_steps,
        invariants=[lambda ring: terminated(ring) or not detected(ring)],
        sometimes=[detected],
        eventually=[(terminated, detected)],
        fair=fair,
    )


def test_ring_detects_termination_if_the_token_is_fair():
    result = check_ring(lambda label: label.startswith("token"))
    assert (result.outcome, result.states) == ("FINE", 302)


@pytest.mark.parametrize("unfair", ["token", "token starts", "token leaves 1", "token leaves 2"])
def test_ring_can_stop_if_a_step_of_the_token_is_unfair(unfair):
    result = check_ring(lambda label: not label.startswith(unfair))
    assert (result.outcome, result.states, result.cycle_start) == ("LIVENESS", 302, None)
    assert terminated(result.trace[-1])
    assert f"no enabled step is fair: {unfair}" in result.what
