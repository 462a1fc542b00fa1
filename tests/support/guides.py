"""The code blocks of the documentation."""

import re
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]


def list_blocks(page, language):
    text = (ROOT / page).read_text(encoding="utf-8")
    return re.findall(rf"(?ms)^```{language}\n(.*?)^```", text)


def read_program(page, name):
    """Return the Python block whose first line is a comment with this file name."""
    (program,) = [each for each in list_blocks(page, "python") if each.startswith(f"# {name}\n")]
    return program
