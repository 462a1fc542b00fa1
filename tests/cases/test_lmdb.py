"""LMDB's failure modes, tested with the real library."""

import os
import subprocess
import sys
import threading
from pathlib import Path

import pytest

from pinfold.backends.base import ScanInterrupted, StoreBusy, StoreClosed, StoreFull
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.core.driver import Outcome
from pinfold.testing import KIT_SCHEMA
from tests.cases.processes import BATCH, make_records

pytestmark = pytest.mark.processes

PROCESSES = Path(__file__).with_name("processes.py")
ROOT = PROCESSES.parent.parent.parent


def start_subprocess(*args: object) -> subprocess.Popen[str]:
    """Start `processes.py` with the given arguments."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    command = [sys.executable, str(PROCESSES), *(str(arg) for arg in args)]
    return subprocess.Popen(
        command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    )


def run_subprocess(*args: object) -> list[str]:
    """Run `processes.py` to completion, and return its output lines."""
    with start_subprocess(*args) as process:
        out, err = process.communicate(timeout=60)
        assert process.returncode == 0, (process.returncode, err)
    return out.splitlines()


def count_complete_commits(store: LmdbStore) -> int:
    """Return the number of stored commits, and assert that each has all of its records."""
    keys = sorted(store.load()["small"])
    assert len(keys) % BATCH == 0
    assert {key[0] for key in keys} == set(range(len(keys) // BATCH))
    return len(keys) // BATCH


def test_c88_lmdb_map_grows_without_partial_commits(tmp_path: Path) -> None:
    """py-lmdb #269 (#478; also #379, #97).

    Growing the map while the process was using it, or while another process was growing it too,
    caused assertion failures, wrong pages and corruption.

    In pinfold, a commit that fills the map is rolled back and open scans are interrupted with an
    error. Then the map grows and the commit is retried. A reader in another process follows the
    growth. A second writer is refused before it can grow the map.

    Source: jnwatson/py-lmdb issue #269 (PR #478; also #379, #97). Checks: DUR-1; Directory restart
    and restore.
    """
    folder = tmp_path / "grows"
    with LmdbStore(folder, KIT_SCHEMA, map_bytes=65_536, map_bytes_max=1 << 20) as store:
        number = 0
        while store._database.map_bytes < 1 << 20:
            assert store.commit(make_records(number)) is Outcome.DONE
            number += 1
            assert number < 200
        scan = store.scan()
        next(scan)
        while (outcome := store.commit(make_records(number))) is Outcome.DONE:
            number += 1
        assert outcome is Outcome.NOT_DONE
        assert isinstance(store.failure, StoreFull)
        assert count_complete_commits(store) == number

    interrupted = tmp_path / "cut"
    with LmdbStore(interrupted, KIT_SCHEMA, map_bytes=262_144) as store:
        for number in range(4):
            store.commit(make_records(number))
        scan = store.scan()
        next(scan)
        results: list[Outcome] = []
        writer = threading.Thread(
            target=lambda: results.extend(
                store.commit(make_records(number)) for number in range(4, 60)
            )
        )
        writer.start()
        writer.join()
        assert set(results) == {Outcome.DONE}
        with pytest.raises(ScanInterrupted):
            list(scan)
        assert count_complete_commits(store) == 60

    shared = tmp_path / "shared"
    with LmdbStore(shared, KIT_SCHEMA, map_bytes=65_536) as store:
        store.commit(make_records(0))
    with start_subprocess("grow", shared, 60) as process:
        assert process.stdout is not None
        seen = [process.stdout.readline()]
        with LmdbStore(shared, KIT_SCHEMA, readonly=True, map_bytes=65_536) as reader:
            with pytest.raises((StoreBusy, StoreClosed)):
                LmdbStore(shared, KIT_SCHEMA)
            for line in process.stdout:
                seen.append(line)
                if len(seen) % 10 == 0:
                    assert 1 <= count_complete_commits(reader) <= 61
            process.wait(60)
            assert all(line.endswith("DONE\n") for line in seen[:-1])
            assert int(seen[-1].split()[1]) > 65_536
            assert count_complete_commits(reader) == 60


def test_c89_lmdb_handle_is_refused_after_fork(tmp_path: Path) -> None:
    """py-lmdb #346.

    A child process inherited an open read transaction through a fork. The child's exit broke the
    parent's next read, although the child never used LMDB.

    In pinfold, a handle records the process that opened it, and a child's calls fail with a clear
    error. The child's exit leaves the parent's handle intact, whether or not the child tried to use
    it.

    Source: jnwatson/py-lmdb issue #346. Checks: DUR-1; Directory restart and restore.
    """
    assert run_subprocess("fork", tmp_path / "s") == [
        f"parent {BATCH}",
        *["child StoreClosed"] * 3,
        f"parent DONE {2 * BATCH} 0",
    ]


def test_c90_lmdb_refuses_second_writer_however_the_path_is_spelled(tmp_path: Path) -> None:
    """py-lmdb #129.

    With two handles on one path in one process, closing the second broke the locks and reader slots
    of the first.

    In pinfold, a lock allows one writing handle per store, however the path is spelled. The second
    handle's error names the holder, and the first handle is unaffected.

    Source: jnwatson/py-lmdb issue #129. Checks: DUR-1; Directory restart and restore.
    """
    folder = tmp_path / "s"
    link = tmp_path / "link"
    with LmdbStore(folder, KIT_SCHEMA) as store:
        store.commit(make_records(0))
        link.symlink_to(folder)
        for path in (folder, link, Path(os.path.relpath(folder)), folder / ".." / "s"):
            with pytest.raises(StoreBusy, match="open for writing in this process"):
                LmdbStore(path, KIT_SCHEMA)
        assert store.commit(make_records(1)) is Outcome.DONE
        assert count_complete_commits(store) == 2
        assert run_subprocess("hold", folder) == ["StoreBusy"]
    with LmdbStore(link, KIT_SCHEMA) as reopened:
        assert count_complete_commits(reopened) == 2


def test_c92_lmdb_full_disk_fails_commit_without_crash(tmp_path: Path) -> None:
    """py-lmdb #161.

    With a writable map, a full file system kills the process with a bus error instead of returning
    an error.

    In pinfold, the map is never writable. A commit without space has no effect, reports the failure
    and may be retried. With space, the retry takes effect once. A subprocess simulates the full
    disk with a file size limit.

    Source: jnwatson/py-lmdb issue #161. Checks: DUR-1, REFUSE-1; Directory restart and restore.
    """
    assert run_subprocess("fill", tmp_path / "s", 400_000) == [
        "NOT_DONE StoreFull True",
        "NOT_DONE True",
        "DONE True",
        "True",
    ]
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        assert not store._database._env.flags()["writemap"]
        flags = store._database._env.flags()
        assert (flags["sync"], flags["metasync"], flags["writemap"]) == (True, True, False)
