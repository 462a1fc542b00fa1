"""`pinfold learn`: the exercises of the course (`docs/learn/`)."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click
from attrs import asdict

from pinfold.cli.common import CliContext, pass_cli, split_lines
from pinfold.verify.checker.search import CheckOutcome
from pinfold.verify.course import lessons
from pinfold.verify.course.lessons import LESSONS, SECONDS_MAX, STEPS_MAX, Lesson, LessonResult


@click.command("learn")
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
@click.option(
    "--diagram", is_flag=True, help="Print the counterexample as a Mermaid sequence diagram."
)
@pass_cli
def run_learn_command(
    cli: CliContext, number: int | None, broken: bool, check: bool, diagram: bool
) -> int:
    """Learn the protocol by introducing bugs.

    Without a number, lists the lessons. With a number, shows the edit to make and model-checks the
    current code. Exit codes are those of `pinfold check`. With --check, exits with 1 if a lesson
    fails.
    """
    if check:
        return _verify_lessons(cli, LESSONS if number is None else LESSONS[number : number + 1])
    if number is None:
        if broken or diagram:
            raise click.UsageError(
                f"--{'broken' if broken else 'diagram'} requires a lesson number"
            )
        cli.print_result([_describe_lesson(lesson) for lesson in LESSONS], _format_lesson_list)
        return 0
    lesson = LESSONS[number]
    code_status, line = lessons.detect_whether_lesson_code_is_edited(lesson)
    results = (
        lessons.check_lesson_in_temp_package(lesson)
        if broken
        else lessons.check_lesson_code(lesson, code_status)
    )
    document = _describe_lesson(lesson) | {
        "standing": code_status,
        "line": line,
        "seen": [asdict(result) for result in results],
    }
    decisive = _find_decisive_result(results)
    lines = [
        *_format_task(lesson, line),
        "",
        *_format_verdict(lesson, code_status, results, broken),
    ]
    if diagram and decisive.diagram:
        lines = decisive.diagram
    elif diagram:
        lines.append("There is no counterexample to draw.")
    cli.print_result(document, lambda: split_lines(lines))
    return int(CheckOutcome[decisive.outcome])


def _find_decisive_result(results: list[LessonResult]) -> LessonResult:
    return next((result for result in results if not result.passed), results[0])


def _describe_lesson(lesson: Lesson) -> dict[str, Any]:
    return {
        "number": LESSONS.index(lesson),
        "page": f"docs/learn/{lesson.name}.md",
        **asdict(lesson),
    }


def _format_lesson_list() -> list[str]:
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


def _format_task(lesson: Lesson, line: int) -> list[str]:
    """Format a lesson's task: the location of the edit, and the code with the bug."""
    path = (lessons.package_folder() / lesson.file).resolve()
    display_path = path.relative_to(Path.cwd()) if path.is_relative_to(Path.cwd()) else path
    location = (
        f"{display_path}, line {line}" if line else f"{display_path}, which has been modified"
    )
    return [
        f"Lesson {LESSONS.index(lesson)}: {lesson.title}",
        f"To break: {location}",
        "Make it read:",
        "",
        *lesson.wrong.splitlines(),
    ]


def _format_verdict(
    lesson: Lesson, code_status: str, results: list[LessonResult], used_copy: bool
) -> list[str]:
    """Format the model checker's results for a lesson.

    Show the counterexample of the first configuration that failed, and list the configurations that
    passed.
    """
    first = _find_decisive_result(results)
    command = f"pinfold learn {LESSONS.index(lesson)}"
    passed_lines = [
        f"World {result.world}: no violation in {result.states:,} states."
        for result in results
        if result.passed
    ]
    if first.passed and code_status == "whole":
        pages = [*(each.name for each in LESSONS), "own_machine"]
        return [
            *passed_lines,
            (
                "The code is unmodified. If you have fixed the bug, continue with "
                f"docs/learn/{pages[LESSONS.index(lesson) + 1]}.md."
            ),
            f"To start the lesson, make the edit above and run `{command}` again.",
            f"`{command} --broken` makes the edit in a temporary copy instead.",
        ]
    if first.passed:
        return [
            *passed_lines,
            "The code is modified and passes: your fix is correct within this configuration.",
        ]
    trace = [f"{number:3}  {step}" for number, step in enumerate(first.story, 1)]
    closing_line = (
        "Your files are unchanged."
        if used_copy
        else f"Now fix the bug, in your own way if you like, and run `{command}` again."
    )
    violation, *record = first.what.splitlines()
    copies = [line for line in record if line.lstrip().startswith("copy ")]
    # A vacuous or incomplete check has no steps to show.
    heading = (
        [f"World {first.world}: shortest counterexample.", "", *trace]
        if trace
        else [f"World {first.world}: {first.outcome}."]
    )
    return [
        *heading,
        "",
        violation,
        *copies,
        "",
        *passed_lines,
        f"Hint: {lesson.hint}",
        closing_line,
    ]


def _verify_lessons(cli: CliContext, chosen: tuple[Lesson, ...]) -> int:
    """Check that each lesson passes on the original code and fails with its bug."""
    results = []
    for lesson in chosen:
        original = lessons.model_check_lesson_world(lesson.worlds[0])
        (broken, *others) = lessons.check_lesson_in_temp_package(lesson)
        is_short = len(broken.story) <= STEPS_MAX and broken.seconds <= SECONDS_MAX
        passed = (
            original.passed
            and not broken.passed
            and is_short
            and all(other.passed for other in others)
        )
        results.append(
            {
                "lesson": lesson.name,
                "holds": passed,
                "whole": asdict(original),
                "broken": asdict(broken),
            }
        )
        cli.print_progress(
            f"{lesson.name}: {'passed' if passed else 'FAILED'}: original {original.outcome}, "
            f"broken {broken.outcome} {broken.invariant} in {len(broken.story)} steps and "
            f"{broken.seconds:.1f} s"
        )
    failed = sum(not result["holds"] for result in results)
    cli.print_result(
        {"lessons": results, "wrong": failed}, lambda: [f"{len(results)} lessons, {failed} failed"]
    )
    return int(bool(failed))


COMMANDS = (run_learn_command,)
