"""Tests of the LMDB store with killed processes, forks and full disks.

Every commit that returned DONE survives, and no commit is applied in part.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import lmdb
import pytest

from pinfold.backends.base import StoreBusy, StoreFull, StoreUncertain
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core.driver import Outcome
from pinfold.testing import KIT_SCHEMA
from pinfold.testing.records import Small

PROCESSES = Path(__file__).parents[1] / "support" / "store_processes.py"
ENVIRONMENT = {**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])}


def run_store_process(*args: object) -> list[str]:
    """Run a command of `store_processes.py`, and return its output lines."""
    command = [sys.executable, str(PROCESSES), *map(str, args)]
    return subprocess.run(
        command, capture_output=True, text=True, timeout=60, check=True, env=ENVIRONMENT
    ).stdout.splitlines()


@pytest.mark.processes
def test_killed_writer_keeps_confirmed_commits_whole(tmp_path: Path) -> None:
    for round_number in range(4):
        command = [sys.executable, str(PROCESSES), "stream", str(tmp_path / str(round_number))]
        with subprocess.Popen(
            command, stdout=subprocess.PIPE, text=True, env=ENVIRONMENT
        ) as writer:
            assert writer.stdout is not None
            output = [writer.stdout.readline() for _ in range(3 + 9 * round_number)]
            writer.kill()
            output += writer.stdout.read().splitlines()
        confirmed = int(output[-1])
        with LmdbStore(tmp_path / str(round_number), KIT_SCHEMA) as store:
            parts = Counter(n for n, _ in store.load()["small"])
        assert set(parts.values()) == {3}
        last = max(parts)
        # The writer may have died before it printed the last commit.
        assert last in (confirmed, confirmed + 1)
        assert sorted(parts) == list(range(max(0, last - 9), last + 1))


@pytest.mark.processes
def test_file_size_limit_refuses_commits_without_loss(tmp_path: Path) -> None:
    """A file size limit stands in for a full disk (case C92).

    The limit causes a short write, for which the system reports no specific error number.
    """
    assert run_store_process("fill", tmp_path / "s", 400_000) == [
        "NOT_DONE StoreError True",
        "NOT_DONE True",
        "DONE True",
        "True 1",
    ]


@pytest.mark.processes
def test_forked_child_does_not_affect_parent_store(tmp_path: Path) -> None:
    """The child can neither use nor break the store, and does not keep it locked (case C89)."""
    output = run_store_process("fork", tmp_path / "s")
    assert output == ["child StoreClosed"] * 4 + ["parent [1, 3] 0"]
    # An orphaned grandchild process is still alive.
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        assert list(store.load()["small"]) == [1, 3]


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
@pytest.mark.parametrize("open_writer", [lambda folder: LmdbStore(folder, KIT_SCHEMA), SsdTier])
def test_closed_folder_is_unlocked_despite_forked_child(
    open_writer: Callable[[Path], LmdbStore | SsdTier], tmp_path: Path
) -> None:
    writer = open_writer(tmp_path / "s")
    ready_pipe = os.pipe()
    exit_pipe = os.pipe()
    child = os.fork()
    if child == 0:
        os.close(exit_pipe[1])
        os.write(ready_pipe[1], b"x")
        os.read(exit_pipe[0], 1)
        os._exit(0)
    os.read(ready_pipe[0], 1)
    writer.close()
    try:
        open_writer(tmp_path / "s").close()
    finally:
        for fd in (*ready_pipe, *exit_pipe):
            os.close(fd)
        os.waitpid(child, 0)


@pytest.fixture
def one_mib_filesystem_path() -> Iterator[Path]:
    """Mount a file system of 1 MiB, and return its path."""
    with tempfile.TemporaryDirectory() as folder:
        mount = shutil.which("mount")
        if (
            mount is None
            or subprocess.run(
                [mount, "-t", "tmpfs", "-o", "size=1m", "pinfold-test", folder],
                capture_output=True,
                check=False,
            ).returncode
        ):
            pytest.skip(
                "mounting a small tmpfs is not permitted here; the file size limit test substitutes"
            )
        try:
            yield Path(folder)
        finally:
            subprocess.run(["umount", folder], check=True)


def test_commits_fail_on_full_disk_until_space_is_freed(one_mib_filesystem_path: Path) -> None:
    """Fill a real file system, instead of simulating a full disk (case C92)."""
    (one_mib_filesystem_path / "ballast").write_bytes(bytes(300_000))
    store = LmdbStore(one_mib_filesystem_path / "s", KIT_SCHEMA)
    done = 0
    while store.commit(make_batch(done)) is Outcome.DONE:
        done += 1
    assert isinstance(store.failure, StoreFull)
    assert len(store.load()["small"]) == 8 * done > 0
    assert store.commit(make_batch(done)) is Outcome.NOT_DONE
    (one_mib_filesystem_path / "ballast").unlink()
    assert store.commit(make_batch(done)) is Outcome.DONE
    store.close()
    with LmdbStore(one_mib_filesystem_path / "s", KIT_SCHEMA) as store:
        assert len(store.load()["small"]) == 8 * (done + 1)


def test_store_creation_fails_on_full_disk(one_mib_filesystem_path: Path) -> None:
    with (one_mib_filesystem_path / "ballast").open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(4096)):
            pass
    with pytest.raises(StoreFull):
        LmdbStore(one_mib_filesystem_path / "s", KIT_SCHEMA)


def test_existing_store_opens_on_full_disk(one_mib_filesystem_path):
    """A term can be claimed once there is free space again."""
    with LmdbStore(one_mib_filesystem_path / "s", KIT_SCHEMA) as store:
        store.fence(1)
    with (one_mib_filesystem_path / "ballast").open("wb", buffering=0) as file, suppress(OSError):
        while file.write(bytes(4096)):
            pass
    with LmdbStore(one_mib_filesystem_path / "s", KIT_SCHEMA) as store:
        assert store.load()["small"] == {}
        with pytest.raises(StoreFull):
            store.fence(2)
        (one_mib_filesystem_path / "ballast").unlink()
        store.fence(2)
        assert store.commit(make_batch(0)) is Outcome.DONE


def make_batch(number: int) -> list[tuple[str, Any, Small]]:
    return [("small", (number, part), Small(part, "x" * 2000)) for part in range(8)]


def test_torn_commit_opens_in_old_or_new_state(tmp_path: Path) -> None:
    """Simulate a power loss during a commit.

    Any of the commit's pages may be on disk, but the meta page is written last. So with the old
    meta pages and any subset of the new pages, the store must be in the old state.
    """
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        for number in range(6):
            store.commit(make_batch(number))
        old = store.load()
        before = (tmp_path / "s" / "data.mdb").read_bytes()
        store.commit([*make_batch(7), *(("small", (2, part), None) for part in range(8))])
        new = store.load()
        after = (tmp_path / "s" / "data.mdb").read_bytes()
    pages = [
        n
        for n in range(2, len(after) // 4096)
        if after[4096 * n : 4096 * (n + 1)] != before[4096 * n : 4096 * (n + 1)]
    ]
    assert len(pages) > 4
    for written in [
        [],
        pages,
        *(pages[:n] for n in range(1, len(pages))),
        *(pages[n:] for n in range(1, len(pages))),
    ]:
        torn = bytearray(before.ljust(len(after), b"\0"))
        for page in written:
            torn[4096 * page : 4096 * (page + 1)] = after[4096 * page : 4096 * (page + 1)]
        assert load_tables_from_database_bytes(tmp_path, bytes(torn)) == old
    assert load_tables_from_database_bytes(tmp_path, after) == new


def load_tables_from_database_bytes(tmp_path: Path, data: bytes) -> dict[str, dict[Any, Any]]:
    """Open `data` as a store's database file, and return its tables."""
    folder = Path(tempfile.mkdtemp(dir=tmp_path))
    (folder / "data.mdb").write_bytes(data)
    with LmdbStore(folder, KIT_SCHEMA, copied=True) as store:
        return store.load()


class FailingEnvironment:
    """A wrapper of an LMDB environment that raises `error` when a write transaction begins."""

    def __init__(self, env: Any, error: Exception) -> None:
        self.env = env
        self.error = error

    def __getattr__(self, name: str) -> Any:
        return getattr(self.env, name)

    def begin(self, write: bool = False) -> Any:
        if write:
            raise self.error
        return self.env.begin(write=write)


def test_error_before_any_write_reports_commit_as_not_done(tmp_path: Path) -> None:
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        real = store._database._env
        store._database._env = FailingEnvironment(real, lmdb.Error("mdb_txn_begin", 12))
        assert store.commit(make_batch(1)) is Outcome.NOT_DONE
        assert "cannot write to" in str(store.failure)
        store._database._env = real
        assert store.commit(make_batch(1)) is Outcome.DONE


def test_store_refuses_all_calls_after_unknown_outcome(tmp_path: Path) -> None:
    """The handle keeps the folder locked until it is closed."""
    store = LmdbStore(tmp_path / "s", KIT_SCHEMA)
    store._database._uncertain = True
    calls: list[Callable[[], object]] = [
        store.load,
        store.scan,
        lambda: store.commit(make_batch(1)),
        lambda: store.fence(1),
        lambda: store.backup(tmp_path / "b"),
    ]
    for call in calls:
        with pytest.raises(StoreUncertain):
            call()
    with pytest.raises(StoreBusy):
        LmdbStore(tmp_path / "s", KIT_SCHEMA)
    store.close()
    LmdbStore(tmp_path / "s", KIT_SCHEMA).close()
