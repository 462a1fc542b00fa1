"""A reader can go from an ID in specs/invariants.md to each of its rules, and each rule runs."""

import ast
import re

import pytest

from pinfold.core.invariants import INVARIANTS
from tests.support.rule_index import ID, ROOT, format_table, list_functions, list_rules, main

PAGE = (ROOT / "specs/invariants.md").read_text(encoding="utf-8")


def test_rule_states_the_ids_that_it_reports() -> None:
    wrong = [each for each in list_functions() if each.reported and each.stated != each.reported]
    assert [f"{each.path}:{each.name}" for each in wrong] == []


def test_rules_state_only_known_ids() -> None:
    assert {name for each in list_functions() for name in each.stated} <= INVARIANTS.keys()


def test_each_documented_promise_has_a_rule() -> None:
    table = PAGE.partition("| ID | Promise |")[2].partition("\n\n")[0]
    promises = re.findall(rf"^\| ({ID}) \|", table, re.MULTILINE)
    assert promises
    assert [name for name in promises if not any(r.reported for r in list_rules(name))] == []


def test_page_lists_the_modules_of_each_id() -> None:
    """`python -m tests.support.rule_index` prints the table."""
    header, *rows = format_table()
    assert PAGE.partition(f"{header}\n")[2].partition("\n\n")[0].splitlines() == rows


def test_each_rule_is_registered_or_called() -> None:
    """A decorator adds a rule only if the package imports its module."""
    package = ROOT / "pinfold/verify/promises"
    init = ast.parse((package / "__init__.py").read_text(encoding="utf-8"))
    imported = set()
    for node in init.body:
        if isinstance(node, ast.ImportFrom):
            imported |= {node.module.rpartition(".")[2], *[each.name for each in node.names]}
    used = set()
    for path in package.parent.rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_text(encoding="utf-8"))):
            if isinstance(node, ast.Name):
                used.add(node.id)
            elif isinstance(node, ast.Attribute):
                used.add(node.attr)
            elif isinstance(node, ast.FunctionDef) and node.decorator_list:
                if path.parent == package and path.stem in imported:
                    used.add(node.name)
    assert [each.name for each in list_functions() if each.stated and each.name not in used] == []


def test_command_prints_rules_of_both_packages(capsys: pytest.CaptureFixture[str]) -> None:
    main(["HOLD-4"])
    output = capsys.readouterr().out
    assert "pinfold/verify/reference/" in output
    assert "check_lost_hold_is_listed\n    HOLD-4: a hold that ends" in output
    with pytest.raises(SystemExit, match="nothing has no rule"):
        main(["nothing"])
