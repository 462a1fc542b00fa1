"""`check_machine` captures or refuses state, wherever a machine keeps it."""

import os
import sys
from collections import Counter, OrderedDict, defaultdict
from copy import deepcopy
from functools import lru_cache
from types import ModuleType

import numpy as np
import pytest
from transitions import Machine, extensions

from pinfold import BadMachine, check_machine

SOURCE = """
import collections, dataclasses, datetime, enum, functools, io, itertools, logging, queue, random
import abc, attrs, numpy, threading, time, weakref
from transitions import Machine
class Model: bad = False
class Slots: __slots__ = ("n",)
class Log(list): n = 0
class Forgetful:
    n = 0
    def __getstate__(self): return None
    def __deepcopy__(self, memo): return self
    def __eq__(self, other): return True
    def __call__(self): pass
def enclose(n=0):
    def count():
        nonlocal n
        n += 1
        return n
    return count
def bump(owner):
    owner.n = getattr(owner, "n", 0) + 1
    return owner.n
m = Model()
{setup}
def step(default=[]):
    global n
    m.bad = ({count}) == 3
machine = Machine(m, ["up"], "up")
for trigger in "ab":
    machine.add_transition(trigger, "up", None, after=step)
"""


def build_counter(setup, count):
    """Return a machine whose model turns bad when the expression `count` gives 3."""
    names = {"__name__": __name__}
    exec(SOURCE.format(setup=setup, count=count), names)  # noqa: S102  # this file's code
    return names["machine"]


def is_good(model):
    return not model.bad


@pytest.mark.parametrize(
    ("setup", "count"),
    [
        ("n = 0", "n := n + 1"),
        ("", "globals().update(k=globals().get('k', 0) + 1) or globals()['k']"),
        ("", "default.append(0) or len(default)"),
        ("", "bump(Model)"),
        ("", "bump(step)"),
        ("", "bump(machine)"),
        ("", "bump(machine.get_state('up'))"),
        ("import my_settings", "bump(my_settings)"),
        ("f = enclose()", "f()"),
        ("m.f = enclose()", "m.f()"),
        ("m.f = functools.partial(bump, Slots())", "m.f()"),
        ("m.x = Log()", "bump(m.x)"),
        ("m.x = Log()", "bump(type(m.x))"),
        ("m.x = Forgetful(); m.x.me = m.x", "bump(m.x.me)"),
        ("m.x = type('Text', (str,), {})('a')", "bump(m.x)"),
        ("m.x = enum.Enum('E', 'a').a", "bump(m.x)"),
        ("m.x = collections.Counter()", "bump(m.x)"),
        ("m.x = ValueError('a')", "bump(m.x)"),
        ("m.x = {Slots()}", "bump(*m.x)"),
        ("m.x = dataclasses.make_dataclass('D', ['n'], bases=(abc.ABC,))(0)", "bump(m.x)"),
        ("m.x = attrs.make_class('A', ['n'], slots=True)(0)", "bump(m.x)"),
        ("m.x = collections.namedtuple('T', 'a')(Log())", "bump(m.x.a)"),
        ("x = Log(); m.x = weakref.ref(x)", "bump(m.x())"),
        ("x = m.x = []", "x.append(0) or len(m.x)"),
        ("m.x = []; m.add = m.x.append", "m.add(0) or len(m.x)"),
        ("m.x = queue.Queue()", "m.x.put(0) or m.x.qsize()"),
        ("m.x = io.StringIO()", "m.x.write('a') and m.x.tell()"),
        ("m.x = iter([1, 2, 3, 4])", "next(m.x)"),
        ("m.x = numpy.zeros(2); m.y = m.x[:1]", "m.x.fill(m.x[0] + 1) or m.y[0]"),
        ("m.x = [threading.Lock() for _ in 'ab']", "any(x.acquire(False) for x in m.x) or 3"),
        ("m = type('M', (Slots, Model), {})()", "bump(m)"),
        ("m = type('M', (set, Model), {})([0])", "m.add(len(m)) or len(m) - 1"),
        ("m.log = logging.getLogger('m')", "m.log.debug('step') or bump(m)"),
        (
            "m.x = Machine(states=[*'0123'], initial='0', ordered_transitions=True)",
            "m.x.next_state() and int(m.x.state)",
        ),
    ],
)
def test_hidden_counter_is_captured_and_restored(monkeypatch, setup, count):
    monkeypatch.setitem(sys.modules, "my_settings", ModuleType("my_settings"))
    machine = build_counter(setup, count)
    assert check_machine(machine, invariants=[is_good]).steps == ["a"] * 3
    assert [machine.model.a() and machine.model.bad for _ in range(3)] == [False, False, True]


@pytest.mark.parametrize(
    ("setup", "count", "message"),
    [
        ("ids = (n for n in range(9))", "next(ids)", "'ids', a generator"),
        ("m.ids = itertools.count()", "next(m.ids)", "'ids', a count"),
        ("m.x = threading.local()", "bump(m.x)", "'x', a _local"),
        ("", "time.time()", "uses time.time"),
        ("", "datetime.datetime.now()", "uses datetime.now"),
        ("", "random.random()", "uses random"),
        ("", "threading.Timer(0, int).start()", "uses a thread"),
        ("", "machine.add_transition('c', 'up', 'up')", "'a' adds, changes or removes"),
        ("", "machine.add_model(Model())", "'a' adds, changes or removes"),
        ("", "setattr(m, 'x', Machine())", "'a' creates a Machine"),
    ],
)
def test_state_that_cannot_be_captured_is_refused_by_name(setup, count, message):
    with pytest.raises(BadMachine, match=message):
        check_machine(build_counter(setup, count), invariants=[is_good])


def test_counterexample_that_does_not_replay_is_refused(monkeypatch):
    monkeypatch.setenv("WARM", "1")
    with pytest.raises(BadMachine, match="different steps"):
        check_machine(0, lambda _: [], [lambda _: not os.environ.pop("WARM", "")])


def test_pass_that_does_not_replay_is_refused(monkeypatch):
    monkeypatch.setenv("LIMIT", "300")

    def successors(number):
        if number == 300:
            os.environ["LIMIT"] = "200"
        return [("+1", number + 1)] * (number < int(os.environ["LIMIT"]))

    with pytest.raises(BadMachine, match="different steps"):
        check_machine(0, successors, [lambda _: True])


def test_successors_may_keep_a_cache_but_no_state():
    cache = {}
    sent = []
    seen = set()
    assert check_machine(0, lambda n: cache.setdefault(n, [("flip", 1 - n)]), deadlocks=True)
    with pytest.raises(BadMachine, match="successors changes 'sent'"):
        check_machine(0, lambda _: [("send", sent.append(0))], [lambda _: len(sent) < 99])

    def successors(number):
        seen.add(number)
        yield "+1", min(number + 1, 300)
        if number == 299 and 300 in seen:
            yield "fail", -1

    with pytest.raises(BadMachine, match="different steps"):
        check_machine(0, successors, [lambda number: number >= 0])


def test_trigger_that_needs_arguments_is_refused():
    machine = Machine(states=["a"], initial="a")
    machine.add_transition("pay", "a", "a", after=lambda amount: None)
    with pytest.raises(BadMachine, match=r"'pay' needs arguments.*amount"):
        check_machine(machine, deadlocks=True)


@pytest.mark.parametrize(
    "name",
    ["LockedMachine", "HierarchicalMachine", "GraphMachine", "LockedHierarchicalGraphMachine"],
)
def test_declared_trigger_with_an_automatic_name_is_tried(name):
    options = {"graph_engine": "mermaid"} if "Graph" in name else {}
    edges = [["to_b", "a", "b"], ["back", "b", "a"]]
    machine = getattr(extensions, name)(states=[*"abc"], initial="a", transitions=edges, **options)
    assert check_machine(machine, deadlocks=True).what.startswith("no violation in all 2 states")


def test_invalid_trigger_that_is_handled_is_a_step():
    machine = Machine(
        states=[*"abc"], initial="a", transitions=[["go", "b", "a"]], on_exception="to_c"
    )
    assert check_machine(machine, invariants=[lambda model: model.state != "c"]).steps == ["go"]


def tag(value):
    value.commit = 1
    return value


Log, Votes, Term = (type("Tagged", (base,), {}) for base in (list, set, int))


@pytest.mark.parametrize(
    ("good", "bad"),
    [
        *((kind(), tag(kind())) for kind in (Log, Votes, Term, Counter)),
        ((1,), (True,)),
        (0.0, -0.0),
        (set(), frozenset()),
        ((b"a",), (bytearray(b"a"),)),
        (np.zeros((1, 2)), np.zeros((2, 1))),
        (OrderedDict(a=1, b=1), OrderedDict(b=1, a=1)),
        (defaultdict(int), defaultdict(list)),
        [lambda n=n: n for n in range(2)],
    ],
)
def test_similar_values_are_different_states(good, bad):
    assert check_machine(good, lambda _: [("go", bad)], deadlocks=True).states == 2


def check_votes(form, voters, invariant):
    if form == "function":
        return check_machine({}, lambda old: [(v, old | {v: 1}) for v in voters], [invariant])
    machine = Machine(states=["up"], initial="up")
    machine.votes = {}
    for voter in voters:
        machine.add_transition(
            voter, "up", None, after=lambda v=voter: machine.votes.update({v: 1})
        )
    return check_machine(machine, invariants=[lambda model: invariant(model.votes)])


@pytest.mark.parametrize("form", ["function", "transitions"])
def test_equal_dictionaries_are_one_state_unless_order_matters(form):
    result = check_votes(form, "abcde", lambda votes: len(votes) < 9)
    assert (result.passed, result.states) == (True, 32)
    assert check_votes(form, "abcd", lambda votes: [*votes] != [*"dcba"]).steps == [*"dcba"]


def test_shared_list_differs_from_two_equal_lists():
    def successors(state):
        if state == [[], []]:
            yield "copy", [[], []]
            yield "share", [[]] * 2
            after = deepcopy(state)
            after[0].append(1)
            yield "append", after

    assert check_machine([[], []], successors, [lambda s: not s[1]]).steps == ["share", "append"]


def check_counter(count):
    edges = [["tick", "a", "b", lambda: count() > 1_000]]
    machine = Machine(states=[*"ab"], initial="a", transitions=edges)
    machine.add_transition("stay", "a", "a")
    return check_machine(machine, invariants=[lambda model: model.state == "a"])


def test_state_in_a_file_or_the_environment_is_refused(tmp_path, monkeypatch):
    monkeypatch.setenv("TICKS", "")
    (file := tmp_path / "ticks").touch()
    with pytest.raises(BadMachine, match="uses a file"):
        check_counter(lambda: file.write_text(file.read_text() + "."))
    with pytest.raises(BadMachine, match="uses the environment"):
        check_counter(lambda: os.environ.update(TICKS=os.environ["TICKS"] + ".") or 0)


@pytest.mark.parametrize("size", [None, 8])
def test_cache_is_refused_only_for_mutable_results(size):
    get_ticks = lru_cache(size)(lambda: {"n": 0})
    with pytest.raises(BadMachine, match="caches a mutable dict"):
        check_counter(lambda: get_ticks().update(n=get_ticks()["n"] + 1) or get_ticks()["n"])
    assert check_counter(lru_cache(size)(lambda: True)).passed
