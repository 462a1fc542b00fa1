"""Split tables behave like dicts, and keep the core deterministic."""

import os
import subprocess
import sys
from collections import OrderedDict
from random import Random

import pytest

from pinfold.core.split_tables import LinkedTable, SplitTable, link_if_large, split_if_large

SCRIPT = """
from pinfold.core.split_tables import SplitTable
table = SplitTable({})
for n in range(300):
    table.update({str(n): 0, b"%d" % n: 0, (0, n, 0): 0, ("name", str(n)): 0})
assert max(map(len, table._parts)) < 30
print(list(table))
"""


def test_order_does_not_depend_on_the_hash_seed():
    first, second = (
        subprocess.check_output(
            [sys.executable, "-c", SCRIPT], env=os.environ | {"PYTHONHASHSEED": seed}
        )
        for seed in "12"
    )
    assert first == second


@pytest.mark.parametrize(
    ("key", "part"),
    [
        (251 + 7, 7),
        (b"\x01\x02", 7),
        ("a", 97),
        ("\ud800", ord("?")),
        ((1, 251 + 7, 2), 7),
        ((200, 58), 7),
        ((1, "a", 2), 100),
        ((1, 2, 3, 4), 10),
        (None, 0),
    ],
)
def test_new_keys_are_ordered_by_their_value_modulo_251(key, part):
    table = SplitTable({})
    table.update({key: 0} | dict.fromkeys(range(251)))
    assert list(table) == [*range(part), key, *range(part, 251)]


@pytest.mark.parametrize("kind", [SplitTable, LinkedTable])
def test_table_agrees_with_a_dict_and_never_grows_the_old_one(kind):
    rng = Random(1)
    old = {key: -key for key in range(6)}
    table = kind(old)
    expected = OrderedDict(old)
    copied = table.copy()
    original = dict(old)
    for value in range(150):
        key = rng.randrange(12)
        action = rng.randrange(4)
        assert (key in table, table.get(key, "none")) == (
            key in expected,
            expected.get(key, "none"),
        )
        if action == 0:
            assert table.pop(key, "none") == expected.pop(key, "none")
        elif action == 1 and key in expected:
            del table[key], expected[key]
            with pytest.raises(KeyError):
                table.pop(key)
        elif action == 2 and key in expected and kind is LinkedTable:
            table.move_to_end(key)
            expected.move_to_end(key)
        else:
            table[key] = expected[key] = value
            expected.move_to_end(key)
        arrange = list if kind is LinkedTable else sorted
        assert (len(table), arrange(table.items())) == (len(expected), arrange(expected.items()))
        assert old.keys() <= original.keys()
    assert (type(copied), dict(copied)) == (kind, original)
    assert arrange(table.copy().items()) == arrange(expected.items())


@pytest.mark.parametrize(
    ("convert", "kind"), [(split_if_large, SplitTable), (link_if_large, LinkedTable)]
)
def test_table_is_replaced_once_at_160000_entries(convert, kind):
    table = dict.fromkeys(range(159_999))
    assert convert(table) is table
    table[-1] = None
    replaced = convert(table)
    assert (type(replaced), len(replaced)) == (kind, 160_000)
    assert convert(replaced) is replaced
