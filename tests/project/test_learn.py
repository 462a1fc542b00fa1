"""Tests of the course in docs/learn.

The model checker must detect each lesson's bug, and the lesson's page must show the real source
edit and counterexample.
"""

from __future__ import annotations

import io
import json
import os
import re
import shutil
import subprocess
import sys
from contextlib import redirect_stdout
from pathlib import Path
from typing import Any

import pytest

from pinfold.cli import main
from pinfold.verify.checker.search import CheckOutcome, explore
from pinfold.verify.course import diagrams, lessons, toy_machine, two_phase_commit
from pinfold.verify.course.lessons import (
    LESSONS,
    Lesson,
    LessonResult,
    detect_whether_lesson_code_is_edited,
    model_check_lesson_world,
    package_folder,
)
from tests.support import precondition_page

PAGES = Path(__file__).resolve().parents[2] / "docs" / "learn"
OWN_MACHINE_LESSONS = ("8_lock", "9_liveness")


def read_lesson_page(lesson: Lesson) -> str:
    return (PAGES / f"{lesson.name}.md").read_text(encoding="utf-8")


def code_blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


@pytest.fixture(scope="module")
def learn_check_output_by_lesson() -> dict[str, Any]:
    """The output of `pinfold learn --check --json`, by lesson."""
    output = io.StringIO()
    with redirect_stdout(output):
        assert main(["learn", "--check", "--json"]) == 0
    return {result["lesson"]: result for result in json.loads(output.getvalue())["lessons"]}


@pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.name)
def test_lesson_page_shows_the_real_code_change(
    lesson: Lesson, learn_check_output_by_lesson: dict[str, Any]
) -> None:
    result = learn_check_output_by_lesson[lesson.name]
    text = read_lesson_page(lesson)
    assert result["holds"]
    assert text.lower().startswith(f"# {LESSONS.index(lesson)}. {lesson.title.lower()}\n")
    assert text.count('<details markdown="1">') == 1
    assert f"pinfold learn {LESSONS.index(lesson)}" in text
    (edit,) = code_blocks(text, "diff")
    new, old = (  # the page's diff is the repair
        "".join(line[1:] for line in edit.splitlines(True) if line[0] in kept)
        for kept in ("- ", "+ ")
    )
    if lesson.name in OWN_MACHINE_LESSONS:
        old, new = (text.strip() for text in (old, new))
    assert old in lesson.right or lesson.right.strip() in old
    assert new in lesson.wrong or lesson.wrong.strip() in new


@pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.name)
def test_lesson_page_shows_exactly_the_printed_counterexample(
    lesson, learn_check_output_by_lesson, monkeypatch, capsys
):
    broken = LessonResult(**learn_check_output_by_lesson[lesson.name]["broken"])
    monkeypatch.setattr(lessons, "check_lesson_in_temp_package", lambda _: [broken])  # has run
    main(["learn", str(LESSONS.index(lesson)), "--broken"])
    printed = capsys.readouterr().out.partition("counterexample.\n\n")[2].partition("\nHint: ")[0]
    text = read_lesson_page(lesson)
    if lesson.name in OWN_MACHINE_LESSONS:
        # These pages show `pinfold check`, which adds the states. test_own_machines.py runs it.
        (block,) = code_blocks(text[text.index("<details") : text.index("</details")], "text")
        steps = re.findall(r"^( +[1-9]\d*  .*?):", block, re.MULTILINE)
        shown = ["\n".join([*steps, "", block.splitlines()[-1].partition(": ")[2], ""])]
    else:
        shown = [block for block in code_blocks(text, "text") if block.startswith("  1  ")]
        assert set(re.findall(r"\b[A-Z]+-\d+\b", text)) == {broken.invariant}
    assert shown == [printed]


@pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.name)
def test_lesson_has_one_current_diagram_and_hides_its_repair(lesson, learn_check_output_by_lesson):
    text = read_lesson_page(lesson)
    assert len(code_blocks(text, "mermaid")) == 1
    if lesson.name in diagrams.TABLE_PARTS:
        assert diagrams.update_page_diagram(lesson.name, text) == text, "run `make reference`"
    visible = re.sub(r"<details.*</details>", "", text, flags=re.DOTALL)
    assert lesson.hint in " ".join(visible.split())
    assert "```diff" not in visible
    for line in set(lesson.right.splitlines()) - set(lesson.wrong.splitlines()):
        assert line.strip() not in visible
    counterexample = learn_check_output_by_lesson[lesson.name]["broken"]["diagram"]
    assert counterexample[0] == "sequenceDiagram"
    assert any("->>" in line for line in counterexample)


def test_learn_prints_a_hint_or_a_diagram_but_not_the_repair(capsys):
    assert main(["learn", "8", "--broken"]) == 12
    output = capsys.readouterr().out
    assert LESSONS[8].hint in output
    assert LESSONS[8].right not in output
    assert main(["learn", "8", "--broken", "--diagram"]) == 12
    assert "    a->>lock: writes\n    Note over lock: no_stale_write" in capsys.readouterr().out
    assert main(["learn", "8", "--diagram"]) == 0
    assert "no counterexample to draw" in capsys.readouterr().out


def test_learn_reports_a_vacuous_repair_without_a_counterexample(monkeypatch, capsys):
    monkeypatch.setattr(two_phase_commit, "can_vote", lambda status: status == "prepared")
    assert main(["learn", "9"]) == 1
    assert ": VACUOUS.\n\nall_committed: holds in none of the" in capsys.readouterr().out


RETIRE = "with_role(other, RETIRING, facts.grace_due)"
COMMIT_ALL = "self._commit_writes([write for ready in buffered for write in ready.persist])"
PARTIAL_REPAIRS = [
    (0, RETIRE, "with_role(other, FREEING)"),
    (0, " if other.role is AUTHORITATIVE else other", ""),
    (0, "other.role is AUTHORITATIVE", "other.id == group.source"),
    (0, "is AUTHORITATIVE", "is AUTHORITATIVE and not other.absent"),
    (1, "record.place is Place.WRITING and record.writer == who", "record.writer in (who, '')"),
    (1, "record.writer == who", "record.writer"),
    (1, "record.writer == who", "who == 'a'"),
    (2, "EVICTING if facts.others else EVICTED", "EVICTING"),
    (2, "facts.others", "facts.others > 1"),
    (2, "facts.others", "facts.others == 1"),
    (2, "facts.others", "facts.readable"),
    (3, "== 0", "< facts.readable"),
    (3, "== 0", "!= 1"),
    (3, "facts.readable_pins == 0", "False"),
    (4, RETIRE, f"({RETIRE} if held else with_role(other, FREEING))"),
    (4, RETIRE, "with_role(other, REPLICA)"),
    (4, RETIRE, "with_role(other, RETIRING)"),
    (4, " if other.role is AUTHORITATIVE else other", ""),
    (5, " or node.incarnation != incarnation", ""),
    (5, " or not node.alive", ""),
    (5, "!= incarnation", "< incarnation"),
    (6, COMMIT_ALL, "self._commit_writes(list(buffered[0].persist))"),
    (6, COMMIT_ALL, "self._commit_writes(list(buffered[-1].persist))"),
    (6, COMMIT_ALL, f"[self._emit_outputs(r.send, (), ()) for r in buffered]; {COMMIT_ALL}"),
    (6, COMMIT_ALL, "[self._commit_writes([w]) for r in buffered for w in r.persist]"),
    (6, "ready.transfer", "()"),
    (7, "== 0", "== 0 or not facts.readable"),
    (7, "== 0", "!= 1"),
    (7, "facts.refs", "facts.readable_pins"),
    (8, ">= max(self.written, default=0)", "== len(self.written) + 1"),
    (8, "max(", "min("),
    (8, "self.tokens[client] >= max(self.written, default=0)", "False"),
    (9, '"prepared"', '"committed"'),
]


@pytest.fixture(scope="module")
def package_copy(tmp_path_factory):
    return shutil.copytree(package_folder(), tmp_path_factory.mktemp("learn") / "pinfold")


@pytest.mark.slow
@pytest.mark.parametrize(("number", "old", "new"), PARTIAL_REPAIRS)
def test_lesson_rejects_a_partial_repair(package_copy, number, old, new):
    lesson = LESSONS[number]
    assert old in lesson.right
    edited = package_copy / lesson.file
    shipped = edited.read_text(encoding="utf-8")
    edited.write_text(shipped.replace(lesson.right, lesson.right.replace(old, new)), "utf-8")
    run = subprocess.run(
        [sys.executable, "-m", "pinfold", "learn", str(number)],
        cwd=package_copy.parent,
        env={**os.environ, "PYTHONPATH": str(package_copy.parent)},
        capture_output=True,
        text=True,
        timeout=280,
        check=False,
    )
    edited.write_text(shipped, encoding="utf-8")
    assert run.returncode in (11, 12, 13), run.stdout + run.stderr


@pytest.mark.parametrize("world", sorted({w for lesson in LESSONS for w in lesson.repair_worlds}))
def test_correct_code_passes_the_worlds_that_check_a_repair(world):
    assert model_check_lesson_world(world).passed


def test_lesson_0_table_matches_model_checker_steps(
    learn_check_output_by_lesson: dict[str, Any],
) -> None:
    steps = re.findall(r"^\| \d \| `(.*?)` \|", read_lesson_page(LESSONS[0]), re.MULTILINE)
    assert steps == [
        step.partition(";")[0]
        for step in learn_check_output_by_lesson["0_protocol"]["broken"]["story"]
    ]


def test_lesson_1_code_runs_and_quotes_real_source() -> None:
    text = read_lesson_page(LESSONS[1])
    output = io.StringIO()
    with redirect_stdout(output):
        exec("\n".join(code_blocks(text, "python")), {})  # noqa: S102  # trusted code from the docs
    assert "message='yes'" in output.getvalue()
    assert output.getvalue().splitlines()[-1] == "FINE 42"
    shown = code_blocks(text, "text")[0].splitlines()[1:]
    source = [
        line.strip() for line in Path(toy_machine.__file__).read_text(encoding="utf-8").splitlines()
    ]
    assert [line for line in shown if line.strip() not in source] == [
        '    elif event.what == "end" and ...:'
    ]


def test_late_write_deadlocks_the_toy_state_machine_of_lesson_1(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(toy_machine, "LATE", toy_machine.SCRIPT)
    found = explore(toy_machine.ShelfWorld())
    assert (found.outcome, found.what) == (
        CheckOutcome.DEADLOCK,
        "no step is enabled: the shelf waits for a writer",
    )


def test_learn_command_accepts_an_alternative_fix_of_the_lesson_bug(tmp_path: Path) -> None:
    shutil.copytree(package_folder(), tmp_path / "pinfold")
    lesson = LESSONS[1]
    edited = tmp_path / "pinfold" / lesson.file
    shipped = edited.read_text(encoding="utf-8")

    def run_edited_lesson(code: int, old: str, new: str) -> str:
        edited.write_text(shipped.replace(old, new), encoding="utf-8")
        run = subprocess.run(
            [sys.executable, "-m", "pinfold", "learn", "1"],
            cwd=tmp_path,
            env={**os.environ, "PYTHONPATH": str(tmp_path)},
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
        )
        assert run.returncode == code, run.stderr
        return run.stdout

    assert "The code is unmodified" in run_edited_lesson(0, "", "")
    assert "Now fix the bug" in run_edited_lesson(12, lesson.right, lesson.wrong)
    assert "your fix is correct within this configuration" in run_edited_lesson(
        0, "record.writer == who:", "who == record.writer:"
    )


def test_learn_refuses_to_inject_bug_into_already_modified_code(
    monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr(
        "pinfold.verify.course.lessons.detect_whether_lesson_code_is_edited",
        lambda lesson: ("broken", 1),
    )
    assert main(["learn", "3", "--broken"]) == 1
    assert "restore it first" in capsys.readouterr().err


def test_learn_lists_lessons_and_rejects_bad_input(capsys: pytest.CaptureFixture[str]) -> None:
    assert [detect_whether_lesson_code_is_edited(lesson)[0] for lesson in LESSONS] == [
        "whole"
    ] * len(LESSONS)
    assert main(["learn", "--json"]) == 0
    assert [lesson["page"] for lesson in json.loads(capsys.readouterr().out)] == [
        f"docs/learn/{each.name}.md" for each in LESSONS
    ]
    contents = (PAGES / "README.md").read_text(encoding="utf-8")
    assert [f"{each.name}.md" for each in LESSONS] == re.findall(
        r"^\| \d \| \[.*?\]\((.*?)\)", contents, re.MULTILINE
    )
    for arguments in (["learn", str(len(LESSONS))], ["learn", "--broken"]):
        assert main(arguments) == 2
        assert capsys.readouterr().err.count("\n") == 1


DOCUMENTED_PRECONDITIONS = {
    check: (world, steps)
    for check, world, steps in re.findall(
        r"^\| `(\w+)` \| `\w+` \| (?:`(\w+)`|-) \| (\d+|-) \|",
        precondition_page.PAGE.read_text(encoding="utf-8"),
        re.MULTILINE,
    )
}


def test_precondition_page_lists_every_precondition() -> None:
    assert set(DOCUMENTED_PRECONDITIONS) == set(precondition_page.refusal_reason_by_precondition())


@pytest.mark.parametrize(
    "check", [check for check, (world, _) in DOCUMENTED_PRECONDITIONS.items() if world]
)
def test_model_checker_detects_each_removed_precondition_as_documented(check: str) -> None:
    world, steps = DOCUMENTED_PRECONDITIONS[check]
    with precondition_page.disable_precondition(check):
        found = precondition_page.run_model_checker_on_config(world)
    printed = [line for line in found.transcript if re.match(r" {0,2}\d+  ", line)]
    assert len(printed) == int(steps) > 0
    row_end = f"| `{world}` | {steps} | {found.what.splitlines()[0]} |"
    assert row_end in precondition_page.PAGE.read_text(encoding="utf-8")
