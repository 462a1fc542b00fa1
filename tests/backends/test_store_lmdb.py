"""Tests of the LMDB store: the conformance suite, opening, locking, growth and backups.

A folder that cannot be opened gives a one-line error and is left unchanged.
"""

import hashlib
import os
import shutil
import subprocess
import sys
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any

import lmdb
import pytest

from pinfold.backends.base import (
    ScanInterrupted,
    StoreBusy,
    StoreClosed,
    StoreCopied,
    StoreError,
    StoreForeign,
    StoreFull,
    StoreIdentity,
    StoreMissing,
    StoreVersion,
)
from pinfold.backends.metadata import lmdb_database
from pinfold.backends.metadata.lmdb import IDENTITY_KEY, LmdbStore
from pinfold.backends.metadata.memory import Fault
from pinfold.backends.metadata.records import add_checksum
from pinfold.core.driver import Outcome
from pinfold.testing import KIT_SCHEMA, StoreConformance
from pinfold.testing.records import Small

PROCESSES = Path(__file__).parents[1] / "support" / "store_processes.py"
ROOT = Path(__file__).parents[2]


def start_store_process(action: str, folder: Path) -> subprocess.Popen[str]:
    """Start a command of `store_processes.py` that runs until its standard input closes."""
    command = [sys.executable, str(PROCESSES), action, str(folder)]
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    return subprocess.Popen(
        command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, env=environment
    )


def run_store_process(*args: object) -> list[str]:
    """Run a command of `store_processes.py`, and return its output lines."""
    environment = {**os.environ, "PYTHONPATH": str(ROOT)}
    text_args = [str(arg) for arg in args]
    result = subprocess.run(
        [sys.executable, str(PROCESSES), *text_args],
        capture_output=True,
        text=True,
        timeout=60,
        check=True,
        env=environment,
    )
    return result.stdout.splitlines()


class FaultyTransaction:
    """A transaction whose commit raises, either before it has any effect or after it is
    complete.
    """

    def __init__(self, transaction: Any, fault: Fault, panic: Callable[[], None]) -> None:
        self.transaction = transaction
        self.fault = fault
        self.panic = panic

    def __getattr__(self, name: str) -> Any:
        return getattr(self.transaction, name)

    def commit(self) -> None:
        if self.fault is Fault.UNKNOWN_DONE:
            self.transaction.commit()
        else:
            self.transaction.abort()
        if self.fault is Fault.UNKNOWN_LOST:
            self.panic()
        raise lmdb.Error("mdb_txn_commit", 5)


class FaultyEnvironment:
    """A wrapper of an LMDB environment that injects `fault` into the next write.

    After a failed write of the meta page, LMDB refuses all writes (a panic).
    """

    def __init__(self, env: Any, fault: Fault) -> None:
        self.env = env
        self.fault: Fault | None = fault
        self.panicked = False

    def __getattr__(self, name: str) -> Any:
        return getattr(self.env, name)

    def enter_fatal_error_state(self) -> None:
        self.panicked = True

    def begin(self, write: bool = False) -> Any:
        if write and self.panicked:
            raise lmdb.PanicError("mdb_txn_begin")
        transaction = self.env.begin(write=write)
        if write and self.fault is not None:
            fault, self.fault = self.fault, None
            return FaultyTransaction(transaction, fault, self.enter_fatal_error_state)
        return transaction


class TestLmdbStore(StoreConformance):
    """The conformance suite on LMDB. A crash is simulated by copying the open database file."""

    @pytest.fixture(autouse=True)
    def _use_temp_folder(self, tmp_path: Path) -> Iterator[None]:
        self.folder = tmp_path
        self.stores: list[LmdbStore] = []
        yield
        for store in self.stores:
            store.close()

    def open_store(self, path: Path, *, copied: bool = False) -> LmdbStore:
        self.stores.append(LmdbStore(path, self.schema, copied=copied))
        return self.stores[-1]

    def make_store(self, schema: Mapping[str, Any]) -> LmdbStore:
        self.schema = schema
        return self.open_store(self.folder / f"store-{len(self.stores)}")

    def reopen(self, store: Any) -> LmdbStore:
        store.close()
        return self.open_store(store._path)

    def crash(self, store: Any) -> LmdbStore:
        image = self.folder / f"left-{len(self.stores)}"
        image.mkdir()
        shutil.copy(store._path / "data.mdb", image)
        store.close()
        return self.open_store(image, copied=True)

    def usurp(self, store: Any, term: int) -> None:
        assert run_store_process("usurp", store._path, term) == [str(term)]

    def inject(self, store: Any, fault: Fault) -> None:
        store._database._env = FaultyEnvironment(store._database._env, fault)


@pytest.fixture
def store_folder(tmp_path: Path) -> Path:
    """Return a closed store with one record."""
    with LmdbStore(tmp_path / "s", KIT_SCHEMA, owner="directory/0", shard=2) as store:
        store.commit([("small", 1, Small(1))])
    return tmp_path / "s"


def hash_files(folder: Path) -> dict[str, str]:
    """Return each file's digest, except for lock files, whose content is irrelevant."""
    if not folder.is_dir():
        return {}
    files = [
        path
        for path in folder.rglob("*")
        if path.is_file() and path.name not in ("pinfold.lock", "lock.mdb")
    ]
    return {str(path): hashlib.sha256(path.read_bytes()).hexdigest() for path in files}


def expect_open_error(path: Path, kind: type[StoreError], **options: Any) -> StoreError:
    """Check that opening `path` raises `kind` and changes nothing, and return the error.

    The attempt must not even leave a new lock file behind.
    """
    before = hash_files(path)
    had_lock = (path / "pinfold.lock").exists()
    with pytest.raises(kind) as raised:
        LmdbStore(path, KIT_SCHEMA, **options)
    assert hash_files(path) == before
    assert path.exists() or kind is StoreMissing
    assert path.is_file() or (path / "pinfold.lock").exists() == had_lock
    assert "\n" not in str(raised.value)
    return raised.value


def test_new_lmdb_store_has_identity_and_syncs_commits(tmp_path: Path) -> None:
    with LmdbStore(
        tmp_path / "a" / "b", KIT_SCHEMA, owner="node/n1", shard=3, store_id="ab" * 16
    ) as store:
        assert store.identity.medium == "lmdb 0.9"
        assert (store.identity.owner, store.identity.shard, store.identity.store_id) == (
            "node/n1",
            3,
            "ab" * 16,
        )
        flags = store._database._env.flags()
        assert (flags["sync"], flags["metasync"], flags["writemap"]) == (True, True, False)


def test_absent_store_raises_store_missing(tmp_path: Path) -> None:
    assert expect_open_error(tmp_path / "s", StoreMissing, create=False).exit_code == 6
    assert expect_open_error(tmp_path / "s", StoreMissing, readonly=True).exit_code == 6
    (tmp_path / "s").mkdir()
    expect_open_error(tmp_path / "s", StoreMissing, create=False)
    assert os.listdir(tmp_path / "s") == []


def test_store_of_other_owner_is_refused(store_folder: Path) -> None:
    assert "belongs to directory/0, not to directory/1" in str(
        expect_open_error(store_folder, StoreForeign, owner="directory/1")
    )
    with LmdbStore(store_folder, KIT_SCHEMA, shard=1) as store:
        assert store.identity.shard == 2
    LmdbStore(store_folder, KIT_SCHEMA, owner="directory/0", shard=2).close()


@pytest.mark.parametrize(
    ("owner", "shard", "is_owner"),
    [("a/0", None, True), ("a/0", 0, True), ("a/3", 3, True), ("a/3", 0, False), ("b/0", 0, False)],
)
def test_owner_is_compared_without_its_shard(owner: str, shard: int | None, is_owner: bool) -> None:
    assert StoreIdentity("s", shard=0, owner="a/0").is_owned_by(owner, shard) == is_owner


def test_regular_file_is_refused_as_store_folder(tmp_path: Path) -> None:
    (tmp_path / "f").write_text("hello")
    assert expect_open_error(tmp_path / "f", StoreForeign).exit_code == 2
    with pytest.raises(StoreForeign):
        LmdbStore(tmp_path / "f" / "s", KIT_SCHEMA)


def test_folder_with_unrelated_files_is_refused(tmp_path: Path) -> None:
    (tmp_path / "thesis.tex").write_text("chapter 1")
    assert "thesis.tex" in str(expect_open_error(tmp_path, StoreForeign))
    assert os.listdir(tmp_path) == ["thesis.tex"]


def test_database_of_another_program_is_refused(tmp_path: Path) -> None:
    with lmdb.open(str(tmp_path)) as env, env.begin(write=True) as transaction:
        transaction.put(b"theirs", b"1")
    assert "not a pinfold store" in str(expect_open_error(tmp_path, StoreForeign))


def test_empty_database_of_another_program_is_refused(tmp_path: Path) -> None:
    lmdb.open(str(tmp_path)).close()
    expect_open_error(tmp_path, StoreForeign)


@pytest.mark.parametrize("content", [b"not a database at all" * 1000, b"\0" * 8192, b"x"])
def test_non_lmdb_data_file_is_refused(tmp_path: Path, content: bytes) -> None:
    (tmp_path / "data.mdb").write_bytes(content)
    expect_open_error(tmp_path, StoreForeign)


def test_lmdb_1_0_database_is_refused(tmp_path: Path) -> None:
    lmdb.open(str(tmp_path), lib_version=1).close()
    assert "LMDB 1.0" in str(expect_open_error(tmp_path, StoreVersion))


def test_store_of_later_format_is_refused(store_folder: Path) -> None:
    with lmdb.open(str(store_folder)) as env, env.begin(write=True) as transaction:
        transaction.put(IDENTITY_KEY, add_checksum(IDENTITY_KEY, b'{"format": 2, "more": 1}'))
    assert "format 2" in str(expect_open_error(store_folder, StoreVersion))


@pytest.mark.parametrize(
    "leftovers",
    [[], ["pinfold.lock"], ["pinfold.lock", "data.mdb"], ["pinfold.lock", "data.mdb", "lock.mdb"]],
)
def test_interrupted_store_creation_is_completed(tmp_path: Path, leftovers: list[str]) -> None:
    for name in leftovers:
        (tmp_path / name).touch()
    LmdbStore(tmp_path, KIT_SCHEMA).close()


def test_opening_finishes_store_creation_that_lacks_its_first_commit(tmp_path: Path) -> None:
    lmdb.open(str(tmp_path)).close()
    (tmp_path / "pinfold.lock").touch()
    LmdbStore(tmp_path, KIT_SCHEMA).close()


def test_missing_permissions_raise_store_denied(store_folder: Path) -> None:
    os.chmod(store_folder.parent, 0o755)
    for path, mode in (
        (store_folder, 0o500),
        (store_folder / "data.mdb", 0o400),
        (store_folder / "lock.mdb", 0o400),
        (store_folder / "pinfold.lock", 0o400),
    ):
        os.chmod(path, mode)
    try:
        assert run_store_process("denied", store_folder) == ["StoreDenied 2"] * 2
    finally:
        os.chmod(store_folder, 0o700)


def test_second_writer_in_same_process_is_refused(store_folder: Path) -> None:
    """The store's folder is also tried through a symlink and a relative path (case C90)."""
    link = store_folder.parent / "link"
    link.symlink_to(store_folder)
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        for path in (store_folder, link, Path(os.path.relpath(store_folder))):
            with pytest.raises(StoreBusy, match="this process"):
                LmdbStore(path, KIT_SCHEMA)
        with pytest.raises(StoreBusy):
            LmdbStore(store_folder, KIT_SCHEMA, readonly=True)
        assert store.commit([("small", 2, Small(2))]) is Outcome.DONE
        assert len(store.load()["small"]) == 2
    LmdbStore(store_folder, KIT_SCHEMA).close()


def test_second_writer_error_names_lock_holder_pid(store_folder: Path) -> None:
    with start_store_process("hold", store_folder) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == "open\n"
        assert f"process {holder.pid}" in str(expect_open_error(store_folder, StoreBusy))
        with LmdbStore(store_folder, KIT_SCHEMA, readonly=True) as reader:
            assert reader.load()["small"] == {1: Small(1)}
            with pytest.raises(StoreClosed, match="reading only"):
                reader.commit([("small", 2, Small(2))])
        holder.kill()
        holder.communicate()
    LmdbStore(store_folder, KIT_SCHEMA).close()


def test_superseded_writer_cannot_lower_the_stored_term(store_folder: Path) -> None:
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        store.fence(4)
        run_store_process("usurp", store_folder, 9)
        with pytest.raises(StoreError, match="term 9"):
            store.fence(8)
        assert store.term == 9


def make_writes(start: int, count: int) -> list[tuple[str, int, Small]]:
    return [("small", n, Small(n, "", bytes(1000))) for n in range(start, start + count)]


def test_lmdb_map_grows_up_to_its_limit(tmp_path: Path) -> None:
    """A commit beyond the limit is refused as a whole (case C88)."""
    with LmdbStore(tmp_path / "s", KIT_SCHEMA, map_bytes=65536, map_bytes_max=1 << 20) as store:
        assert store.commit(make_writes(0, 200)) is Outcome.DONE
        assert store.commit(make_writes(200, 2000)) is Outcome.NOT_DONE
        assert isinstance(store.failure, StoreFull)
        assert "1048576" in str(store.failure)
        assert len(store.load()["small"]) == 200
        assert store.commit(make_writes(200, 50)) is Outcome.DONE
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        assert store.load()["small"] == {n: Small(n, "", bytes(1000)) for n in range(250)}


def test_growing_the_lmdb_map_interrupts_an_open_scan(tmp_path: Path) -> None:
    with LmdbStore(tmp_path / "s", KIT_SCHEMA, map_bytes=1 << 20) as store:
        store.commit(make_writes(0, 300))
        scan = store.scan()
        next(scan)
        assert store.commit(make_writes(300, 2000)) is Outcome.DONE
        with pytest.raises(ScanInterrupted):
            list(scan)
        assert len(store.load()["small"]) == 2300


def run_in_forked_child(call: Callable[[], object]) -> str:
    """Return the name of the exception that `call` raises in a forked child, or "nothing"."""
    reader, writer = os.pipe()
    child = os.fork()
    if child == 0:
        raised = "nothing"
        try:
            call()
        # The child must only report the name, never unwind into pytest.
        except BaseException as error:  # noqa: BLE001
            raised = type(error).__name__
        os.write(writer, raised.encode())
        os._exit(0)
    os.close(writer)
    os.waitpid(child, 0)
    with os.fdopen(reader) as pipe:
        return pipe.read()


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_store_handle_is_unusable_in_forked_child(tmp_path: Path) -> None:
    """Closing the handle in the child must not close it for the parent.

    LMDB's locks and reader slots belong to the process that opened the store. A child that used
    them would break its parent's.
    """
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        store.commit(make_writes(0, 1))
        calls: list[Callable[[], object]] = [
            store.load,
            lambda: store.commit(make_writes(1, 1)),
            lambda: next(store.scan()),
        ]
        assert [run_in_forked_child(call) for call in calls] == ["StoreClosed"] * 3
        assert run_in_forked_child(store.close) == "nothing"
        assert store.commit(make_writes(2, 1)) is Outcome.DONE
        assert sorted(store.load()["small"]) == [0, 2]


def test_abandoned_scans_do_not_exhaust_lmdb_reader_slots(tmp_path: Path) -> None:
    with LmdbStore(tmp_path / "s", KIT_SCHEMA) as store:
        store.commit(make_writes(0, 300))
        for _ in range(200):  # more scans than LMDB has reader slots
            next(store.scan())
        half = store.scan()
        next(half)
        store.close()
        with pytest.raises(StoreClosed):
            list(half)


def test_reader_slot_of_killed_process_is_cleared(
    store_folder: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise the dead reader's snapshot would make the file grow without bound."""
    monkeypatch.setattr(lmdb_database, "READER_CHECK_COMMITS", 3)
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        store.commit(make_writes(10, 600))
        with start_store_process("look", store_folder) as reader:
            assert reader.stdout is not None
            assert reader.stdout.readline() == "reads\n"
            assert str(reader.pid) in store._database._env.readers()
            reader.kill()
            reader.wait()
        for number in range(3):
            store.commit(make_writes(number, 1))
        assert str(reader.pid) not in store._database._env.readers()


def test_backup_is_a_point_in_time_snapshot(store_folder: Path) -> None:
    with LmdbStore(store_folder, KIT_SCHEMA) as store:
        store.fence(6)
        store.commit(make_writes(10, 600))
        expected = store.load()
        store.backup(store_folder.parent / "copies" / "monday")
        store.commit([("small", 1, None)])
        identity = store.identity
        with pytest.raises(StoreForeign, match="already exists"):
            store.backup(store_folder.parent / "copies" / "monday")
    assert os.listdir(store_folder.parent / "copies") == ["monday"]
    with pytest.raises(StoreCopied, match="pinfold restore"):
        LmdbStore(store_folder.parent / "copies" / "monday", KIT_SCHEMA)
    with LmdbStore(store_folder.parent / "copies" / "monday", KIT_SCHEMA, copied=True) as copy:
        assert copy.load() == expected
        assert (copy.identity, copy.term) == (identity, 6)
