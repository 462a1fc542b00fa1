"""`pinfold learn`: the exercises of the course (`docs/learn/`)."""

from __future__ import annotations

from difflib import ndiff
from pathlib import Path
from typing import Any

import click
from attrs import asdict

from pinfold.cli.common import Given, pass_given, shared, split
from pinfold.verify.checker.search import Outcome
from pinfold.verify.course import lessons
from pinfold.verify.course.lessons import LESSONS, SECONDS_MAX, STEPS_MAX, Lesson, Seen


@click.command("learn")
@shared
@click.argument(
    "number",
    required=False,
    type=click.IntRange(0, len(LESSONS) - 1),
    metavar=f"[0-{len(LESSONS) - 1}]",
)
@click.option(
    "--broken", is_flag=True, help="Apply the lesson's bug to a temporary copy and show the result."
)
@click.option(
    "--check",
    is_flag=True,
    help="Verify that each lesson fails with its bug and passes without it.",
)
@pass_given
def learn(given: Given, number: int | None, broken: bool, check: bool) -> int:
    """Learn the protocol by introducing bugs.

    Without a number, lists the lessons. With a number, shows the edit to make and model-checks the
    current code. Exit codes are those of `pinfold check`. With --check, exits with 1 if a lesson
    fails.
    """
    if check:
        return _check(given, LESSONS if number is None else LESSONS[number : number + 1])
    if number is None:
        if broken:
            raise click.UsageError("--broken requires a lesson number")
        given.data([_about(lesson) for lesson in LESSONS], _list)
        return 0
    lesson = LESSONS[number]
    standing, line = lessons.standing(lesson)
    seen = (
        lessons.broken_apart(lesson)
        if broken
        else [lessons.explored(world) for world in lesson.worlds]
    )
    document = _about(lesson) | {
        "standing": standing,
        "line": line,
        "seen": [asdict(one) for one in seen],
    }
    given.data(
        document,
        lambda: split([*_task(lesson, line), "", *_verdict(lesson, standing, seen, broken)]),
    )
    return int(Outcome[seen[0].outcome])


def _about(lesson: Lesson) -> dict[str, Any]:
    return {
        "number": LESSONS.index(lesson),
        "page": f"docs/learn/{lesson.name}.md",
        **asdict(lesson),
    }


def _list() -> list[str]:
    lines = [
        f"  {number}  {lesson.title:44} docs/learn/{lesson.name}.md"
        for number, lesson in enumerate(LESSONS)
    ]
    return [
        "Read a lesson's page, then make the edit that it describes:",
        "",
        *lines,
        "",
        "pinfold learn 0",
    ]


def _task(lesson: Lesson, line: int) -> list[str]:
    """Format a lesson's task: the location of the edit, and the edit as a diff."""
    path = (lessons.package() / lesson.file).resolve()
    near = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    changes = [
        one.rstrip()
        for one in ndiff(lesson.right.splitlines(), lesson.wrong.splitlines())
        if not one.startswith("?")
    ]
    where = f"{near}, line {line}" if line else f"{near}, which has been modified"
    return [f"Lesson {LESSONS.index(lesson)}: {lesson.title}", f"To break: {where}", "", *changes]


def _verdict(lesson: Lesson, standing: str, seen: list[Seen], apart: bool) -> list[str]:
    """Format the first world's counterexample, or its absence, and the worlds that passed."""
    first = seen[0]
    again = f"pinfold learn {LESSONS.index(lesson)}"
    fine = [
        f"World {one.world}: no violation in {one.states:,} states." for one in seen if one.fine
    ]
    if first.fine and standing == "whole":
        after = LESSONS[(LESSONS.index(lesson) + 1) % len(LESSONS)]
        return [
            *fine,
            (
                "The code is unmodified. If you have fixed the bug, continue with "
                f"docs/learn/{after.name}.md."
            ),
            f"To start the lesson, make the edit above and run `{again}` again.",
            f"`{again} --broken` makes the edit in a temporary copy instead.",
        ]
    if first.fine:
        return [
            *fine,
            "The code is modified and passes: your fix is correct within this configuration.",
        ]
    story = [f"{number:3}  {step}" for number, step in enumerate(first.story, 1)]
    last = (
        "Your files are unchanged."
        if apart
        else f"Now fix the bug, in your own way if you like, and run `{again}` again."
    )
    what, *record = first.what.splitlines()
    copies = [line for line in record if line.lstrip().startswith("copy ")]
    return [
        f"World {first.world}: shortest counterexample.",
        "",
        *story,
        "",
        what,
        *copies,
        "",
        *fine,
        last,
    ]


def _check(given: Given, chosen: tuple[Lesson, ...]) -> int:
    """Check that each lesson passes on the original code and fails with its bug."""
    results = []
    for lesson in chosen:
        whole, (broken, *others) = lessons.explored(lesson.worlds[0]), lessons.broken_apart(lesson)
        short = len(broken.story) <= STEPS_MAX and broken.seconds <= SECONDS_MAX
        holds = whole.fine and not broken.fine and short and all(one.fine for one in others)
        results.append(
            {
                "lesson": lesson.name,
                "holds": holds,
                "whole": asdict(whole),
                "broken": asdict(broken),
            }
        )
        given.say_aside(
            f"{lesson.name}: {'passed' if holds else 'FAILED'}: original {whole.outcome}, broken "
            f"{broken.outcome} {broken.invariant} in {len(broken.story)} steps and "
            f"{broken.seconds:.1f} s"
        )
    wrong = sum(not result["holds"] for result in results)
    given.data(
        {"lessons": results, "wrong": wrong}, lambda: [f"{len(results)} lessons, {wrong} failed"]
    )
    return int(bool(wrong))


COMMANDS = (learn,)
