"""A mistake in a world file names its place and the valid choices."""

import pytest

from pinfold.cli import main
from pinfold.verify.checker.world_file import load_world

WORLD = """about = "A group is read."
setup = ["create g at n1", "write g", "unpin g"]
[nodes.n1]
dram = 1
[groups.g]
[clients]
a = ["pin g", "read g"]
b = ["call Ref(g)"]
[faults]
[overrides]
[properties]
directory = ["FIRST: 1", "MINE: True"]
"""


@pytest.fixture
def check(tmp_path, capsys):
    def run(before, after):
        assert before in WORLD
        file = tmp_path / "mine.toml"
        file.write_text(WORLD.replace(before, after))
        return main(["check", "--world", str(file)]), capsys.readouterr()

    return run


@pytest.mark.parametrize(
    ("before", "after", "place", "choice"),
    [
        ("read g", "get g", "client a, line 2", "did you mean 'call get'"),
        ("read g", "read g | ", "client a, line 2", "replicate"),
        ("read g", "read h", "client a, line 2", "groups: g"),
        ("read g", "move g to n9", "client a, line 2", "stores: n1"),
        ("read g", "evict", "client a, line 2", "`evict GROUP [wait]`"),
        ("read g", "evict g -> !Pined", "client a, line 2", "did you mean 'Pinned'"),
        ("read g", "call get g", "client a, line 2", "its own client"),
        ("write g", "wirte g", "setup, line 2", "did you mean 'write'"),
        ("create g at n1", "call put g", "setup, line 1", "use create"),
        ("Ref(g)", "evict g", "client b, line 1", "call EXPRESSION"),
        ("Ref(g)", "Reff(g)", "client b, line 1", "did you mean 'Ref'"),
        ("Ref(g)", "Ref(h)", "client b, line 1", "g, n1"),
        ("Ref(g)", "Ref(g) => it.held", "client b, line 1", "did you mean 'hold'"),
        ("Ref(g)", "str(g)", "client b, line 1", "GetGroup(g)"),
        ("Ref(g)", "ask_node('n9', NodeStat)", "client b, line 1", "from n1"),
        ("dram = 1", "", "node n1", "hbm, dram, ssd"),
        ("dram = 1", "ram = 1", "node n1", "did you mean 'dram'"),
        ("dram = 1", "dram = '1GiB'", "node n1: dram", "whole number"),
        ("[groups.g]", "", "`groups` is missing", "[groups.g]"),
        ("[groups.g]", "[groups.g]\nspill = true", "group g", "above the first table"),
        ("[clients]", "[client]", "the top level", "did you mean 'clients'"),
        ("[faults]", "[faults]\ncrash = 1", "[faults]", "crash_directory"),
        ("[overrides]", "[overrides]\nn1.copy_max = 1", "override of n1", "'copies_max'"),
        ("[overrides]", "[overrides]\nconstants.SIZE = 1", "constants]", "SPLIT_SIZE"),
        ("[overrides]", "[overrides]\nconstants.'split_tables.X' = 1", "constants]", "SPLIT_SIZE"),
        ("directory =", "always =", "[properties]", "directory, node, quiescent"),
        ("MINE: True", "True", "directory property 2", "ID: EXPRESSION"),
        ("True", "stat.groups", "directory property 2", "before, state, event"),
        ("True", "state.group", "directory property 2", "did you mean 'groups'"),
        ("True", "state.groups[g]", "directory property 2", "`g in "),
        ("True", "1 +", "directory property 2", "SyntaxError"),
    ],
)
def test_mistake_names_its_place_and_the_choices(check, before, after, place, choice):
    code, output = check(before, after)
    (line,) = output.err.splitlines()
    assert code == 2
    assert place in line.partition("mine.toml: ")[2]
    assert choice in line


@pytest.mark.parametrize(
    ("claim", "steps"),
    [
        ('directory = ["MINE: not state.groups"]', ["start n1", "setup create g", "Create"]),
        ('node = ["MINE: not state.copies"]', ["setup create g", "node/n1 receives Reserve"]),
        ('node = ["MINE: False"]', ["start n1"]),
    ],
)
def test_violation_during_the_setup_shows_its_steps(check, claim, steps):
    code, output = check(WORLD.splitlines()[-1], claim)
    shown = output.out.partition("during the setup")[2].partition("\nSAFETY: MINE")[0]
    assert code == 12
    assert all(step in shown for step in steps)
    assert steps[-1] in shown.splitlines()[-1]


def test_world_file_may_have_an_upper_case_suffix(tmp_path):
    file = tmp_path / "MINE.TOML"
    file.write_text(WORLD)
    assert load_world(str(file)).clients
