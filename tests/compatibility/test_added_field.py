"""A field is added to `Group` as CONTRIBUTING.md describes, in a copy of the source."""

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.directory.state import FORMAT, RECORD_TYPES
from tests.support.growing_records import move_group_with_a_new_directory

ROOT = Path(__file__).resolve().parents[2]
FIELD = "depth: int = added_field(0)"


def test_added_field_survives_transitions_and_an_older_directory(tmp_path):
    assert f"`{FIELD}`" in (ROOT / "CONTRIBUTING.md").read_text()
    tree = tmp_path / "source"
    data = tmp_path / "store"
    shutil.copytree(ROOT / "pinfold", tree / "pinfold")
    file = tree / "pinfold/core/directory/state/records.py"
    source, edits = re.subn(
        r"(?s)(class Group\(.*?\n)\n\n", rf"\1    {FIELD}\n\n\n", file.read_text()
    )
    assert edits == 1
    file.write_text(source)

    def run_later_release(step):
        return subprocess.check_output(
            [sys.executable, "-m", "tests.compatibility.later_release", step, data],
            cwd=tree,
            env=os.environ | {"PYTHONPATH": str(ROOT)},
            text=True,
        )

    run_later_release("write")
    with LmdbStore(data, RECORD_TYPES, versions=FORMAT) as store:
        move_group_with_a_new_directory(store)
    assert run_later_release("read") == "7 () n2\n"
