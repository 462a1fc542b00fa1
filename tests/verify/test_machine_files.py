"""`pinfold check` refuses a property that it would skip, and names places in the user's code."""

import sys
from textwrap import indent
from types import SimpleNamespace

import pytest

from pinfold import BadMachine, check_machine
from pinfold.verify.machines import check_loaded_module, check_module

MODULE = """
import pinfold
from functools import partial
from pinfold import check_machine
initial = 0
def successors(state): return [("next", (state + 1) % 3)]
def is_small(state): return state < 3
def is_two(state): return state == 2
def is_next(label): return label == "next"
invariants = [is_small]
"""
CHECK = "check_machine(initial, successors"


def guard(code):
    return f'if __name__ == "__main__":\n{indent(code, "    ")}'


@pytest.fixture
def check(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "path", list(sys.path))

    def check_text(text):
        (tmp_path / "mine.py").write_text(MODULE + text)
        return check_module(f"{tmp_path}/mine.py:initial")

    return check_text


@pytest.mark.parametrize(
    "text",
    [
        "eventually = [is_two]",
        "eventually = []\neventually.append(is_two)",
        "eventually = [is_small]",
        "eventually = [is_two, bool, is_small]\ncheck_options = {'eventually': [is_two]}",
        "eventualy = [(is_small, is_two)]",
        "EVENTUALLY_ALWAYS = [is_two]",
        "invariant = [is_two]",
        "def goal(state): return state == 9",
        "gaol = is_two",
        "fair = {'next'}",
        "fairness = is_next",
        "strong_fair = is_next",
        "deadlock = True",
        "initial_states = [0, 7]",
        "check_option = {'eventually': [is_two]}",
        "check_option = {'eventualy': [is_two]}\ncheck_options = {}",
        "options = {}\noptions['deadlocks'] = True",
        "sometimes = [is_two]\ndef test(): " + CHECK + ", sometimes=sometimes)",
    ],
)
def test_misplaced_or_misspelled_variable_is_refused(check, text):
    name = text.removeprefix("def ").replace("(", " ").split()[0]
    with pytest.raises(BadMachine, match=f"`{name}` is not checked"):
        check(text)


def test_imported_property_is_refused_too(check, monkeypatch):
    monkeypatch.setitem(sys.modules, "properties", SimpleNamespace(eventually=[lambda _: True]))
    with pytest.raises(BadMachine, match="`eventually` is not checked"):
        check("from properties import eventually")


@pytest.mark.parametrize(
    ("text", "skipped"),
    [
        (guard(f"print({CHECK}, invariants, eventually=[is_two]))"), "eventually=is_two"),
        (guard(f"{CHECK}, [*invariants, is_two])"), "invariants=is_two"),
        (guard(f"{CHECK}, invariants + [lambda s: s > 0])"), "invariants=lambda s: s > 0"),
        (guard(f"pinfold.{CHECK}, deadlocks=True)"), "deadlocks=True"),
        (guard(f"{CHECK}, eventualy=[is_two])"), "eventualy=is_two"),
        (guard(f"check_options = dict(goal=is_two)\n{CHECK}, **check_options)"), "goal=is_two"),
        (guard(f"more = {{}}\nmore['goal'] = is_two\n{CHECK}, **more)"), "goal=is_two"),
        (guard(f"invariants.append(is_two)\n{CHECK}, invariants)"), "invariants=is_two"),
        (guard(f"def local(s): return s\n{CHECK}, [local])"), "invariants=local"),
        (guard("check_machine(successors=successors, initial_states=[5])"), "initial_states=[5]"),
        (f"result = {CHECK}, invariants, goal=is_two)", "goal=is_two"),
        (f"def main(): {CHECK}, goal=is_two)\nmain()", "goal=is_two"),
        (f"for f in [is_two, is_small]: {CHECK}, [f])", "invariants=is_two"),
        (f"for f in [is_two, is_small]:\n    g = f\n    {CHECK}, [g])", "invariants=is_two"),
        (f"def run(g): {CHECK}, [g])\nfor f in [is_two, is_small]: run(f)", "invariants=is_two"),
        ("pairs = [('goal', is_two)]\n" + guard(f"{CHECK}, **dict(pairs))"), "**pairs"),
        ("runs = [{}, {'goal': is_two}]\n" + guard(f"for kw in runs: {CHECK}, **kw)"), "**runs"),
        (f"def run(**kw): {CHECK}, **kw)\n" + guard("run(goal=is_two)"), "goal=is_two"),
        ("def more(): return {'goal': is_two}\n" + guard(f"{CHECK}, **more())"), "**more()"),
        (
            "check_options = {}\nmore = {'goal': is_two}\ndef other(**more): pass\n"
            + guard(f"{CHECK}, **more)"),
            "**more",
        ),
        (f"def run(**kw): {CHECK}, **kw)\n" + guard("run(**{'goal': is_two})"), "goal=is_two"),
        (
            f"check_options = {{}}\nmore = {{'goal': is_two}}\ndef run(**kw): {CHECK}, **more)\n"
            + guard("run()"),
            "**more",
        ),
        (f"def main(f): {CHECK}, goal=f)\n" + guard("main(is_two)"), "goal=is_two"),
        (f"def main(f): {CHECK}, goal=f)\nmain(is_two)", "goal=is_two"),
        (f"def main(f=is_two): {CHECK}, goal=f)\n" + guard("main()"), "goal=is_two"),
        (guard(f"[{CHECK}, [f]) for _, f in enumerate([is_two])]"), "invariants=is_two"),
        (
            "from pinfold import check_machine as run\n" + guard("run(0, successors, goal=is_two)"),
            "goal=is_two",
        ),
        (
            "check_options = {'eventually': [is_two]}\n"
            + guard(f"{CHECK}, fair=is_next, **check_options)"),
            "fair=is_next",
        ),
        (
            "check_options = {}\nmore = {'goal': is_two}\n" + guard(f"{CHECK}, **more)"),
            "**more",
        ),
    ],
)
def test_property_that_only_the_program_checks_is_refused(check, text, skipped):
    with pytest.raises(BadMachine, match="under `__main__`") as raised:
        check(text)
    assert f"passes `{skipped}` to" in str(raised.value)


@pytest.mark.parametrize(
    "text",
    [
        "goal = 5\ndeadlocks = False\neventually = []\nfair = None",
        "def goal(state): return state == 9\ninvariants = [lambda state: not goal(state)]",
        "def unfair(label): return False\ndef is_fair(label): return True",
        "for invariant in invariants: pass",
        "check_options = {'fair': is_next}\nfair = ['next']",
        "initial = [0]\ncheck_options = {'initial_states': initial}\n"
        + guard("check_machine(successors=successors, initial_states=initial)"),
        "safe = {'goal': is_two}\nlive = {'eventually': [is_two]}\ncheck_options = safe",
        f"def test(): assert {CHECK}, eventually=[is_two])",
        guard(f"print({CHECK}, invariants, max_states=10, deadlocks=False, fair=None))"),
        guard(f"for each in invariants: {CHECK}, [each])"),
        guard(f"invariants = list(invariants)\n{CHECK}, invariants)"),
        f"check_options = {{'goal': is_two}}\nresult = {CHECK}, invariants, **check_options)",
        "def options(): return {'goal': is_two}\ncheck_options = options()\n"
        + guard(f"{CHECK}, invariants, **options())"),
        f"check_options = {{'goal': is_two}}\ndef run(limit=9, **kw): {CHECK}, **kw)\n"
        + guard("run(limit=5, **check_options)"),
        "check_options = {'goal': is_two}\n"
        f"def run(**extra): {CHECK}, **(check_options | extra))\n" + guard("run()"),
        f"def main(functions): {CHECK}, functions)\n" + guard("main(invariants)"),
        "invariants = [partial(is_small)]\n" + guard(f"{CHECK}, [partial(is_small)])"),
        "check_options = {'goal': is_two}\n" + guard(f"{CHECK}, invariants, **check_options)"),
        "check_options = {'goal': is_two}\n" + guard(f"{CHECK}, goal=check_options['goal'])"),
        "check_options = {'sometimes': [lambda s: s > 0], 'deadlocks': True}\n"
        + guard(f"{CHECK}, sometimes=[lambda s: s > 0], deadlocks=True)"),
        "def variant(state): return 3 - state\nvariants = [successors]",
        "initial_state = (0, 0)\nINITIAL_STATE_2 = [1]\ninitial_status = ('idle',)",
        "CONFIG = {'initial_state': [1]}",
        f"results = [{CHECK}, [each]) for each in invariants]",
        f"for each in invariants: {CHECK}, [each])",
        f"if True:\n    checks = [is_two]\n    checks = invariants\n    {CHECK}, checks)",
        f"for each in [is_two, is_small]: pass\n{CHECK}, [each])",
        "runs = [{}, {'max_states': 9}]\n" + guard(f"for kw in runs: {CHECK}, **kw)"),
        "pairs = [('goal', is_two)]\ncheck_options = dict(pairs)\n"
        + guard(f"{CHECK}, **dict(pairs))"),
        guard(f"print(all({CHECK}, [each]).passed for each in invariants))"),
        guard(f"for number, each in enumerate(invariants, 1): {CHECK}, [each])"),
        f"def run(checks=invariants, *, deadlocks=False): {CHECK}, checks, deadlocks=deadlocks)\n"
        + guard("run()"),
        f"def run(checks=[is_two]): {CHECK}, checks)\n" + guard("run(invariants)"),
        f"def run(checks): {CHECK}, checks)\nresult = run(invariants)",
        "check_options = {'goal': is_two}\n"
        + guard(f"{CHECK}, invariants.copy(), goal=check_options.get('goal'))"),
    ],
)
def test_ordinary_module_passes(check, text):
    assert check(text).passed


@pytest.mark.parametrize(
    "text",
    [
        (
            "initial = {'deadlocks': True}\ndef successors(_): return [('stay', {})]\n"
            "invariants = [lambda _: True]"
        ),
        "handlers = {'step': is_two}",
        "initial_states = 5\nfair = 0.5\nGoal = dict",
        "initial_states = []\nfair = []",
        "eventually = [is_two]\ninvariants = [lambda s: eventually[0](s) or s < 2]",
        "from builtins import slice as cut\ncut(0, 1, is_two)",
        "pairs = [('max_states', 9)]\n" + guard(f"{CHECK}, invariants, **dict(pairs))"),
        "check_options = {'deadlocks': True}\n" + guard(f"{CHECK}, deadlocks=initial == 0)"),
        "names = [each for each in [is_two]]\n"
        + guard(f"for each in invariants: {CHECK}, [each])"),
        guard(f"print([each for each in [is_two]])\nfor each in invariants: {CHECK}, [each])"),
        guard(f"more = None\nmore = {{}}\n{CHECK}, invariants, **more)"),
        guard(f"more = None\nmore = {{}}\n{CHECK}, invariants, **dict(**more))"),
        f"def run(**kw): {CHECK}, invariants, **kw)\n"
        + guard("more = None\nmore = {}\nrun(**more)"),
    ],
)
def test_code_that_only_resembles_a_skipped_property_passes(check, text):
    assert check(text).passed


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("invariant = [is_two]", "not checked: put it in the list `invariants`"),
        ("gaol = is_two", 'not checked: put it in `check_options` as "goal"'),
        ("if initial == 0: eventually = [is_two]", "`eventually` is not checked"),
        ("from operator import truth as goal", "`goal` is not checked"),
        ("options = {'step': is_two, 'goal': is_two}", "name it `check_options`"),
        ("check_options = ['goal']", "`check_options` must be a dictionary"),
        ("spare = lambda s: s\n" + guard(f"{CHECK}, goal=lambda s: s)"), "`goal=lambda s: s`"),
        (
            "invariants = [lambda s: s < 3]\n" + guard(f"{CHECK}, [lambda s: s > 0])"),
            "`invariants=lambda s: s > 0`",
        ),
        (
            f"def main():\n    more = [lambda s: s > 0]\n    {CHECK}, more)\n" + guard("main()"),
            "`invariants=lambda s: s > 0`",
        ),
        (f"def main(f): {CHECK}, goal=f)\n" + guard("main(f=is_two)"), "`goal=is_two`"),
        (f"def run(**kw): {CHECK}, goal=kw['f'])\n" + guard("run(f=is_two)"), "`goal=kw`"),
    ],
)
def test_refusal_names_the_property_or_its_right_place(check, text, message):
    with pytest.raises(BadMachine, match=message):
        check(text)


@pytest.mark.parametrize("file", [None, "deleted.py", "compiled.pyc"])
def test_module_without_a_source_file_is_checked(tmp_path, file):
    (tmp_path / "compiled.pyc").write_bytes(b"\0")
    names = {
        "__file__": file and str(tmp_path / file),
        "initial": 0,
        "successors": lambda state: [("flip", 1 - state)],
        "invariants": [lambda state: state < 2],
    }
    assert check_loaded_module("mine", names, "initial").passed


def test_unknown_option_is_named(check):
    with pytest.raises(BadMachine, match="but has 'eventualy'"):
        check("check_options = {'eventualy': [is_two]}")


@pytest.mark.parametrize("change", ["wrong=1", "value=-1"])
def test_exception_in_a_library_names_the_users_line(check, change):
    text = (
        "import attrs, dataclasses\n"
        "@attrs.frozen\n"
        "class Checked: value: int = attrs.field(validator=attrs.validators.ge(0))\n"
        "@dataclasses.dataclass\n"
        "class Plain: value: int\n"
        f"def successors(state): Checked(dataclasses.replace(Plain(0), {change}).value)"
    )
    assert check(text).what.endswith(f"mine.py, line {(MODULE + text).count(chr(10)) + 1}")


class Lease:
    __slots__ = ("holder",)

    def __init__(self, holder):
        self.holder = holder


class Client:
    def __init__(self, name):
        self.name = name


def test_object_without_repr_prints_its_fields():
    result = check_machine({"leases": [Lease(Client("a"))]}, lambda _: [], [lambda _: False])
    assert str(result).startswith("  0  start: leases=[Lease(holder=Client(name='a'))]\n")


@pytest.mark.parametrize("wrap", [Client, lambda state: frozenset([state])])
def test_states_that_nest_without_end_are_explained(wrap):
    with pytest.raises(BadMachine, match="nested too deeply"):
        check_machine(1, lambda state: [("wrap", wrap(state))], [bool])
