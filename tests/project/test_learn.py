"""The course is accurate: each lesson's world detects its bug, and its page shows the real edit and
counterexample.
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
from pinfold.verify.course import toy_machine
from pinfold.verify.course.lessons import LESSONS, Lesson, edit_status, package_folder
from tests.support import precondition_page

PAGES = Path(__file__).resolve().parents[2] / "docs" / "learn"


def page(lesson: Lesson) -> str:
    return (PAGES / f"{lesson.name}.md").read_text(encoding="utf-8")


def blocks(text: str, language: str) -> list[str]:
    return re.findall(rf"^```{language}\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


@pytest.fixture(scope="module")
def checked() -> dict[str, Any]:
    """The output of `pinfold learn --check --json`, by lesson."""
    said = io.StringIO()
    with redirect_stdout(said):
        assert main(["learn", "--check", "--json"]) == 0
    return {result["lesson"]: result for result in json.loads(said.getvalue())["lessons"]}


@pytest.mark.parametrize("lesson", LESSONS, ids=lambda lesson: lesson.name)
def test_a_lesson_breaks_as_its_page_says_and_is_fine_without_its_edit(
    lesson: Lesson, checked: dict[str, Any]
) -> None:
    result, text = checked[lesson.name], page(lesson)
    assert result["holds"]
    assert text.lower().startswith(f"# {LESSONS.index(lesson)}. {lesson.title.lower()}\n")
    assert text.count('<details markdown="1">') == 1
    assert f"pinfold learn {LESSONS.index(lesson)}" in text
    (edit,) = blocks(text, "diff")
    old, new = (
        "".join(line[1:] for line in edit.splitlines(True) if line[0] in kept)
        for kept in ("- ", "+ ")
    )
    assert old in lesson.right or lesson.right.strip() in old
    assert new in lesson.wrong or lesson.wrong.strip() in new
    told = [
        re.sub(r"^ +\d+ +", "", line)
        for block in blocks(text, "text")
        for line in block.splitlines()
    ]
    story = result["broken"]["story"] if lesson.name != "0_protocol" else []
    places = [
        next((at for at, line in enumerate(told) if line.startswith(step.partition(";")[0])), -1)
        for step in story
    ]
    assert -1 not in places
    assert places == sorted(places)


def test_the_table_of_lesson_0_is_the_move_that_the_explorer_tells(checked: dict[str, Any]) -> None:
    steps = re.findall(r"^\| \d \| `(.*?)` \|", page(LESSONS[0]), re.MULTILINE)
    assert steps == [step.partition(";")[0] for step in checked["0_protocol"]["broken"]["story"]]


def test_the_code_of_lesson_1_runs_and_shows_the_machine_as_it_is() -> None:
    text, said = page(LESSONS[1]), io.StringIO()
    with redirect_stdout(said):
        exec("\n".join(blocks(text, "python")), {})  # noqa: S102  # trusted code from the docs
    assert "message='yes'" in said.getvalue()
    assert said.getvalue().splitlines()[-1] == "FINE 42"
    shown = blocks(text, "text")[0].splitlines()[1:]
    source = [
        line.strip() for line in Path(toy_machine.__file__).read_text(encoding="utf-8").splitlines()
    ]
    assert [line for line in shown if line.strip() not in source] == []


def test_an_old_write_is_too_much_for_the_shelf_as_lesson_1_says(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(toy_machine, "LATE", toy_machine.SCRIPT)
    found = explore(toy_machine.ShelfWorld())
    assert (found.outcome, found.what) == (
        CheckOutcome.DEADLOCK,
        "no step is enabled: the shelf waits for a writer",
    )


def test_a_learner_edits_is_told_a_story_repairs_in_another_way_and_is_told_so(
    tmp_path: Path,
) -> None:
    shutil.copytree(package_folder(), tmp_path / "pinfold")
    lesson = LESSONS[1]
    edited = tmp_path / "pinfold" / lesson.file
    shipped = edited.read_text(encoding="utf-8")

    def learn(code: int, old: str, new: str) -> str:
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

    assert "The code is unmodified" in learn(0, "", "")
    assert "Now fix the bug" in learn(12, lesson.right, lesson.wrong)
    assert "your fix is correct within this configuration" in learn(
        0, "record.writer == who:", "who == record.writer:"
    )


def test_a_lesson_that_is_broken_already_is_not_broken_again(
    monkeypatch: pytest.MonkeyPatch, capsys: Any
) -> None:
    monkeypatch.setattr("pinfold.verify.course.lessons.edit_status", lambda lesson: ("broken", 1))
    assert main(["learn", "3", "--broken"]) == 1
    assert "restore it first" in capsys.readouterr().err


def test_the_list_of_lessons_and_bad_input(capsys: pytest.CaptureFixture[str]) -> None:
    assert [edit_status(lesson)[0] for lesson in LESSONS] == ["whole"] * len(LESSONS)
    assert main(["learn", "--json"]) == 0
    assert [lesson["page"] for lesson in json.loads(capsys.readouterr().out)] == [
        f"docs/learn/{one.name}.md" for one in LESSONS
    ]
    contents = (PAGES / "README.md").read_text(encoding="utf-8")
    assert [f"{one.name}.md" for one in LESSONS] == re.findall(
        r"^\| \d \| \[.*?\]\((.*?)\)", contents, re.MULTILINE
    )
    for arguments in (["learn", "8"], ["learn", "--broken"]):
        assert main(arguments) == 2
        assert capsys.readouterr().err.count("\n") == 1


LISTED = {
    check: (world, steps)
    for check, world, steps in re.findall(
        r"^\| `(\w+)` \| `\w+` \| (?:`(\w+)`|-) \| (\d+|-) \|",
        precondition_page.PAGE.read_text(encoding="utf-8"),
        re.MULTILINE,
    )
}


def test_each_check_of_the_law_is_listed() -> None:
    assert set(LISTED) == set(precondition_page.checks())


@pytest.mark.parametrize("check", [check for check, (world, _) in LISTED.items() if world])
def test_a_lost_check_is_noticed_in_the_world_and_after_the_steps_that_are_listed(
    check: str,
) -> None:
    world, steps = LISTED[check]
    with precondition_page.lost(check):
        found = precondition_page.explored(world)
    assert found.outcome not in (CheckOutcome.FINE, CheckOutcome.INCOMPLETE)
    assert len(found.path) == int(steps)
