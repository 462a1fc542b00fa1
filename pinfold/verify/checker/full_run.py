"""The full model-checking run (`make check-full`): each world in its own process, with progress.

Each result is saved as soon as it is known, in one file per world. Its key is a digest of the
world's file and state limit, the source of the state machines and the model checker, and the Python
version. A later run reuses results with the same key and explores only the other worlds.
"""

from __future__ import annotations

import json
import multiprocessing
import platform
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Sequence
from concurrent.futures import as_completed
from datetime import UTC, datetime
from hashlib import blake2b
from pathlib import Path
from typing import Any, Final

from attrs import asdict, define, fields

from pinfold.core.errors import WorldError
from pinfold.verify.checker.check import TOPICS, Checked, check_world
from pinfold.verify.checker.world_file import WorldFile
from pinfold.verify.workers import workers

FORMAT: Final = "pinfold check 1"
FOLDER: Final = Path("pinfold-report-check")
TELL_S: Final = 5.0


class KeptError(WorldError):
    """A saved result cannot be read or written."""

    exit_code = 2


def code_digest() -> str:
    """Return a digest of everything that a result depends on, except the world's file and limit."""
    here = Path(__file__).resolve().parents[2]
    digest = blake2b(platform.python_version().encode(), digest_size=16)
    for folder in ("core", "verify"):
        paths = sorted((here / folder).rglob("*.py"))
        if not paths:
            raise FileNotFoundError(f"no source files in {here / folder}")
        for path in paths:
            digest.update(f"{path.relative_to(here).as_posix()}\n".encode() + path.read_bytes())
    return digest.hexdigest()


def key_of(file: WorldFile, states_max: int, code: str) -> str:
    """Return the digest under which a world's result is saved."""
    return blake2b(repr((file, states_max, code)).encode(), digest_size=16).hexdigest()


@define
class Kept:
    """A folder of saved results, with one JSON file per world."""

    folder: Path

    def begin(self, fresh: bool) -> None:
        """Create the folder, and empty it first if `fresh`. Raises `SavedResultError`."""
        try:
            if fresh and self.folder.exists():
                shutil.rmtree(self.folder)
            self.folder.mkdir(parents=True, exist_ok=True)
        except OSError as error:
            raise KeptError(
                f"cannot use the results folder {self.folder}: {error.strerror}"
            ) from None

    def put(self, key: str, checked: Checked) -> None:
        """Save a result atomically. Raises `SavedResultError`."""
        path = self.folder / f"{checked.world}.json"
        half = path.with_suffix(".half")
        try:
            half.write_text(
                json.dumps({"format": FORMAT, "key": key, "checked": asdict(checked)}),
                encoding="utf-8",
            )
            half.replace(path)
        except OSError as error:
            raise KeptError(f"cannot save the result {path}: {error.strerror}") from None

    def get(self, world: str, key: str) -> Checked | None:
        """Return a world's result saved under `key`, or None. Raises `SavedResultError`."""
        path = self.folder / f"{world}.json"
        try:
            data = json.loads(path.read_text(encoding="utf-8"))
        except FileNotFoundError:
            return None
        except (OSError, ValueError):
            raise KeptError(
                f"the saved result {path} is damaged: delete it, or pass --fresh"
            ) from None
        if not isinstance(data, dict) or data.get("format") != FORMAT:
            raise KeptError(f"{path} is not a saved result: delete it, or pass --fresh")
        if data.get("key") != key:
            return None
        return _read(path, data.get("checked"))


def _read(path: Path, data: Any) -> Checked:
    names = {one.name for one in fields(Checked)}
    if not isinstance(data, dict) or set(data) != names or data["world"] != path.stem:
        raise KeptError(f"the saved result {path} is damaged: delete it, or pass --fresh")
    return Checked(**data)


def _explore(file: WorldFile, states_max: int, tell_s: float) -> Checked:
    """Check one world in a worker process, and report progress on stderr."""
    begun = time.perf_counter()
    last = begun

    def progress(states: int, frontier: int, depth: int) -> None:
        nonlocal last
        now = time.perf_counter()
        if now - last >= tell_s:
            last = now
            rate = int(states / (now - begun))
            sys.stderr.write(
                f"{file.name}: {states:,} states, {frontier:,} unexpanded, depth {depth}, "
                f"{rate:,} states/s\n"
            )
            sys.stderr.flush()

    return check_world(file, states_max=states_max, progress=progress)


def run(
    files: Sequence[WorldFile],
    *,
    states_max: int | None,
    jobs: int,
    kept: Kept,
    fresh: bool = False,
    tell_s: float = TELL_S,
    tell: Callable[[Checked, bool], None] | None = None,
) -> list[Checked]:
    """Check the worlds that have no saved result, largest first, and save their results.

    `on_result` is called with each result, and with whether it was loaded from `saved`.
    """
    kept.begin(fresh)
    code = code_digest()
    limits = {file.name: file.states_max if states_max is None else states_max for file in files}
    keys = {file.name: key_of(file, limits[file.name], code) for file in files}
    done: dict[str, Checked] = {}
    for file in files:
        old = kept.get(file.name, keys[file.name])
        if old is not None:
            done[file.name] = old
            if tell is not None:
                tell(old, True)
    left = [file for file in files if file.name not in done]
    left.sort(key=lambda file: (-limits[file.name], file.tier == "fast"))
    # Use a new process for each world, so that the world's memory is freed when it finishes.
    with workers(
        jobs, mp_context=multiprocessing.get_context("spawn"), max_tasks_per_child=1
    ) as pool:
        waiting = [pool.submit(_explore, file, limits[file.name], tell_s) for file in left]
        try:
            for future in as_completed(waiting):
                checked = future.result()
                kept.put(keys[checked.world], checked)
                done[checked.world] = checked
                if tell is not None:
                    tell(checked, False)
        except BaseException:
            pool.shutdown(wait=False, cancel_futures=True)
            raise
    return [done[file.name] for file in files]


TITLE: Final = "## Full model checking run (`make check-full`)"
LONG_UNFINISHED: Final = ("crash_restart_recreate", "evict_recreate_one_slot")
"""Two worlds with very large state spaces, whose completed bounds the report lists separately.

The names of their deep variants start with these names.
"""


class PageError(WorldError):
    """The results page cannot be read or written."""

    exit_code = 2


def write(page: Path, results: Sequence[Checked], jobs: int) -> None:
    """Replace the full run's section of the results page, or append it. Raises `PageError`."""
    try:
        before, _, rest = page.read_text(encoding="utf-8").partition(f"{TITLE}\n")
        _, mark, after = rest.partition("\n## ")
        lines = [
            before.rstrip(),
            "",
            TITLE,
            "",
            *section(results, jobs),
            *(["", f"## {after.rstrip()}"] if mark else []),
        ]
        page.write_text("\n".join(lines) + "\n", encoding="utf-8")
    except OSError as error:
        raise PageError(f"the page {page} can't be written: {error.strerror}") from None


def section(results: Sequence[Checked], jobs: int) -> list[str]:
    """Return the lines of the full run's section of the results page, without the title."""
    seconds = sum(one.seconds for one in results)
    states = sum(one.states for one in results)
    incomplete = [one.world for one in results if not one.complete]
    wrong = [
        f"{one.world} ({one.outcome})"
        for one in results
        if one.outcome not in ("FINE", "INCOMPLETE")
    ]
    return [
        (
            f"{datetime.now(UTC):%Y-%m-%d}, commit {_commit()}, Python "
            f"{platform.python_version()}, {jobs} worlds at a time."
        ),
        "",
        (
            f"**{len(results)} worlds, {states:,} distinct states, "
            f"{sum(one.transitions for one in results):,} steps.**"
        ),
        (
            f"In {seconds:,.0f} seconds, {int(states / seconds) if seconds else 0:,} states per "
            "second."
        ),
        (
            f"Complete to their budgets: {len(results) - len(incomplete)}. Violations: "
            f"{', '.join(wrong) or 'none'}."
        ),
        f"Not complete: {', '.join(incomplete) or 'none'}.",
        "",
        *_long_unfinished(results),
        "",
        "| world | complete for | states | steps | depth | quiescent | states/s |",
        "|---|---|---|---|---|---|---|",
        *[_row(one) for one in sorted(results, key=lambda one: -one.states)],
        "",
        "Behavior observed in reached states:",
        "",
        "| topic | worlds |",
        "|---|---|",
        *[f"| {topic} | {_worlds_of(topic, results)} |" for topic in TOPICS],
    ]


def _row(one: Checked) -> str:
    limit = "" if one.complete else f" (**stopped**: {one.limit or one.outcome})"
    return (
        f"| {one.world} | {_budgets(one)}{limit} | {one.states:,} | {one.transitions:,} | "
        f"{one.depth} | {one.quiescent:,} | {one.states_per_second:,} |"
    )


def _budgets(one: Checked) -> str:
    return ", ".join(f"{limit} {fault}" for fault, limit in one.budgets.items()) or "no faults"


def _long_unfinished(results: Sequence[Checked]) -> list[str]:
    """List the fault budgets that were completed, and those only attempted, for `LARGE_WORLDS`."""
    lines = []
    for name in LONG_UNFINISHED:
        forms = [one for one in results if one.world.startswith(name)]
        whole = [
            f"complete for {_budgets(one)} ({one.states:,} states)" for one in forms if one.complete
        ]
        tried = [
            f"tried for {_budgets(one)} (stopped by {one.limit})"
            for one in forms
            if not one.complete
        ]
        lines.append(f"- `{name}`: {'; '.join(whole + tried) or 'not in this run'}.")
    return lines


def _worlds_of(topic: str, results: Sequence[Checked]) -> str:
    worlds = sorted([one for one in results if topic in one.topics], key=lambda one: -one.states)
    names = [one.world for one in worlds]
    more = f" and {len(names) - 4} more" if len(names) > 4 else ""
    return (", ".join(names[:4]) + more) or "**none**"


def _commit() -> str:
    here = Path(__file__).resolve().parent
    done = subprocess.run(
        ["git", "rev-parse", "--short", "HEAD"],
        cwd=here,
        capture_output=True,
        text=True,
        check=False,
    )
    return done.stdout.strip() if done.returncode == 0 else "unknown"
