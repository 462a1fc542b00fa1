"""Strong fairness and `eventually_always` on published protocols, and what a pass lists."""

from itertools import product
from typing import NamedTuple

import pytest

from pinfold import BadMachine, check_machine


class Link(NamedTuple):
    """The alternating-bit protocol, as `MCAlternatingBit` of the TLA+ examples."""

    messages: tuple
    acks: tuple
    sender_bit: int
    sender_ack: int
    receiver_bit: int
    sent: str
    received: str


DATA = ("d1", "d2")
QUEUE_MAX = 2


def list_link_steps(link):
    def with_message(bit, value):
        return (*link.messages, (bit, value))

    if len(link.messages) < QUEUE_MAX and link.sender_ack == link.sender_bit:
        bit = 1 - link.sender_bit
        for value in DATA:
            yield (
                "send",
                link._replace(sent=value, sender_bit=bit, messages=with_message(bit, value)),
            )
    if len(link.messages) < QUEUE_MAX and link.sender_ack != link.sender_bit:
        yield "resend", link._replace(messages=with_message(link.sender_bit, link.sent))
    if len(link.acks) < QUEUE_MAX:
        yield "acknowledge", link._replace(acks=(*link.acks, link.receiver_bit))
    if link.messages:
        (bit, value), *rest = link.messages
        yield "receive message", link._replace(messages=(*rest,), receiver_bit=bit, received=value)
    if link.acks:
        yield "receive ack", link._replace(acks=link.acks[1:], sender_ack=link.acks[0])
    for name in ("messages", "acks"):
        queue = getattr(link, name)
        for index in range(len(queue)):
            yield "lose", link._replace(**{name: queue[:index] + queue[index + 1 :]})


def is_pending(link):
    return link.sender_bit != link.sender_ack


def is_acknowledged(link):
    return link.sender_bit == link.sender_ack and link.sent == link.received


@pytest.mark.parametrize(
    ("strong", "outcome"),
    [
        ({"receive message", "receive ack"}, "FINE"),
        ({"receive message"}, "LIVENESS"),
        ({"receive ack"}, "LIVENESS"),
        (set(), "LIVENESS"),
    ],
)
def test_alternating_bit_is_live_only_with_strong_fairness(strong, outcome):
    starts = [
        Link((), (), bit, bit, bit, *values) for bit in (0, 1) for values in product(DATA, DATA)
    ]
    result = check_machine(
        initial_states=starts,
        successors=list_link_steps,
        eventually=[(is_pending, is_acknowledged)],
        fair=lambda label: label not in ("send", "lose"),
        strongly_fair=strong.__contains__,
    )
    assert (result.outcome, result.states) == (outcome, 240)


def check_token_ring(nodes, values):
    """Check Dijkstra's self-stabilizing ring. Each enabled step stands for a token."""

    def list_steps(ring):
        if ring[0] == ring[-1]:
            yield "step", ((ring[0] + 1) % values, *ring[1:])
        for node in range(1, nodes):
            if ring[node] != ring[node - 1]:
                yield "step", (*ring[:node], ring[node - 1], *ring[node + 1 :])

    def has_one_token(ring):
        return len(list(list_steps(ring))) == 1

    starts = product(range(values), repeat=nodes)
    return check_machine(
        initial_states=starts, successors=list_steps, eventually_always=[has_one_token]
    )


def test_token_ring_stabilizes():
    result = check_token_ring(nodes=6, values=6)
    assert (result.outcome, result.states) == ("FINE", 46_656)


def test_token_ring_with_too_few_values_does_not_stabilize():
    result = check_token_ring(nodes=5, values=3)
    assert result.what.startswith("has_one_token: is false at step 0; steps 1 to")


def is_even(number):
    return number % 2 == 0


def count_around(number):
    yield "next", (number + 1) % 3
    if number == 1:
        yield "leave", 4
    if number == 0:
        yield "wait", 0


def count_until_four(number):
    return [] if number == 4 else count_around(number)


def test_eventually_always_fails_where_always_eventually_holds():
    assert check_machine(0, count_until_four, eventually=[(lambda _: True, is_even)])
    assert str(check_machine(0, count_until_four, eventually_always=[is_even])) == (
        "  0  start: 0\ncycle:\n  1  next: 1\n  2  next: 2\n  3  next: 0\n"
        "LIVENESS: is_even: is false at step 1; steps 1 to 3 can repeat forever"
    )


def test_pass_lists_its_properties_and_its_fairness():
    result = check_machine(
        0,
        count_until_four,
        [lambda number: number < 5],
        deadlocks=True,
        goal=is_even,
        eventually=[is_even, (bool, is_even)],
        eventually_always=[is_even],
        fair=lambda label: label == "next",
        strongly_fair=lambda label: label == "leave",
    )
    assert str(result).splitlines() == [
        "checked invariants: invariants[0]",
        "checked deadlocks: none",
        "checked goal: is_even",
        "checked eventually: is_even, is_even after bool",
        "checked eventually_always: is_even",
        "weakly fair: next",
        "strongly fair: leave",
        "not fair: wait",
        "FINE: no violation in all 4 states",
    ]


def test_transcript_shortens_a_long_list_of_labels():
    result = check_machine(0, lambda _: [(str(n), 1) for n in range(45)], eventually=[bool])
    assert ", 38, 39, and 5 more\n" in str(result)
    assert len(result.weakly_fair) == 45


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"eventually_always": is_even}, "`eventually_always` must be a list"),
        ({"eventually_always": [(bool, is_even)]}, "functions, but has"),
        ({"strongly_fair": {"next"}}, "`strongly_fair` must be a function of a label"),
        ({"strongly_fair": lambda _: None}, "`strongly_fair` must return True or False"),
        ({"deadlocks": [is_even]}, "`deadlocks` must be True or False"),
    ],
)
def test_bad_argument_is_refused(options, message):
    with pytest.raises(BadMachine, match=message):
        check_machine(0, count_around, eventually=[is_even], **options)
