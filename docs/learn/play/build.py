"""Collect the playground's files for `make play`: Pyodide and this checkout's sources."""

from __future__ import annotations

import json
import os
import re
import shutil
import zipfile
from pathlib import Path

import attr
import attrs
import six
import transitions

import pinfold
from pinfold.verify.course.lessons import LESSONS, package_folder

HERE = Path(__file__).resolve().parent
FILES = HERE / "files"
BUILD = HERE.parents[2] / "build" / "play"
PYODIDE_FOLDER = BUILD / "node_modules" / "pyodide"
PYODIDE_FILES = (
    "pyodide.mjs",
    "pyodide.asm.mjs",
    "pyodide.asm.wasm",
    "python_stdlib.zip",
)
FIRST_PROGRAMS = {"commit": "9_liveness.md", "own": "own_machine.md"}
"""The editor's further drafts, and the pages with whose first program they start."""


def main() -> None:
    shutil.rmtree(FILES, ignore_errors=True)
    FILES.mkdir()
    for name in PYODIDE_FILES:
        shutil.copy(PYODIDE_FOLDER / name, FILES)
    # Pyodide needs its lock file, but the page has none of the packages that it lists.
    lock = json.loads((PYODIDE_FOLDER / "pyodide-lock.json").read_bytes())
    lock["packages"] = {}
    (FILES / "pyodide-lock.json").write_text(json.dumps(lock), encoding="utf-8")
    with zipfile.ZipFile(BUILD / "sources.zip", "w", zipfile.ZIP_DEFLATED) as archive:
        for package in (pinfold, attr, attrs, transitions):
            root = Path(package.__path__[0])
            # `pinfold/core` and its siblings are symbolic links.
            for folder, _, names in os.walk(root, followlinks=True):
                for path in [
                    Path(folder, name) for name in names if name.endswith((".py", ".toml"))
                ]:
                    archive.write(path, path.relative_to(root.parent).as_posix())
        archive.write(six.__file__, "six.py")  # `transitions` imports it
    lesson = LESSONS[8]
    source = (package_folder() / lesson.file).read_text(encoding="utf-8")
    (FILES / "lock.txt").write_text(source.replace(lesson.right, lesson.wrong), encoding="utf-8")
    for name, page in FIRST_PROGRAMS.items():
        text = (HERE.parent / page).read_text(encoding="utf-8")
        program, *_ = re.findall(r"(?ms)^```python\n(.*?)^```", text)
        (FILES / f"{name}.txt").write_text(program, encoding="utf-8")


if __name__ == "__main__":
    main()
