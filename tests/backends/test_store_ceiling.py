"""Tests of `CeilingStore`, which persists a revision ceiling instead of records.

They cover what is written, when it is written, and how a restart uses it.
"""

from __future__ import annotations

from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from pinfold.backends.base import StoreFenced, StoreForeign
from pinfold.backends.metadata.ceiling import CeilingStore
from pinfold.backends.metadata.lmdb import LmdbStore
from pinfold.backends.metadata.memory import Fault, MemoryStore
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, SELF_KEY, Mark, Meta, Node, Purged, Restored
from pinfold.core.driver import Outcome
from pinfold.core.effects import MARKS, META, NODES, PURGES, RESTORED, Write
from pinfold.core.ids import NodeName, Peer
from pinfold.verify.simulator import make_plan, run_plan
from pinfold.verify.simulator.faulty_io import DeferredTask

HEADROOM = 100


class CeilingHarness:
    """A ceiling store whose term started at revision 0.

    Background writes run only when the test calls `run_background_writes`.
    """

    def __init__(self) -> None:
        self.inner = MemoryStore(RECORD_TYPES, store_id="s")
        self.errors: list[str] = []
        self.background_tasks: list[DeferredTask] = []
        self.store = CeilingStore(
            self.inner,
            on_error=self.errors.append,
            headroom=HEADROOM,
            run_in_background=self.defer_background_write,
        )
        self.store.fence(1)
        assert self.commit(0) is Outcome.DONE

    def defer_background_write(self, write: Callable[[], Outcome]) -> DeferredTask:
        self.background_tasks.append(DeferredTask(write))
        return self.background_tasks[-1]

    def run_background_writes(self) -> None:
        for task in self.background_tasks:
            task.run()

    def commit(self, revision: int, *writes: Write) -> Outcome:
        return self.store.commit([*writes, (META, META, Meta("s", 0, 1, 1, revision, 7))])

    @property
    def persisted_revision_ceiling(self) -> int:
        found: int = self.inner.load()[META][META].revision
        return found


@pytest.fixture(name="harness")
def revision_ceiling_harness_fixture() -> CeilingHarness:
    return CeilingHarness()


def test_only_first_commit_waits_for_revision_ceiling_write(harness: CeilingHarness) -> None:
    assert harness.persisted_revision_ceiling == HEADROOM
    for revision in range(1, HEADROOM + 1):
        assert harness.commit(revision, (NODES, NodeName("n"), None)) is Outcome.DONE
    assert harness.persisted_revision_ceiling == HEADROOM, "no commit waited for the next ceiling"
    harness.run_background_writes()
    assert harness.persisted_revision_ceiling == HEADROOM // 2 + HEADROOM, (
        "the next ceiling was requested halfway to the current one"
    )


def test_purge_is_durable_before_commit_returns(harness: CeilingHarness) -> None:
    purged = (PURGES, "('t', '')", Purged("t", ""))
    harness.store._renew_at_revision = 0
    harness.commit(1)  # leaves a background write of the ceiling in flight
    assert harness.commit(2, purged) is Outcome.DONE
    assert harness.inner.load()[PURGES] == {purged[1]: purged[2]}
    harness.inner.full = True
    assert harness.commit(3, (PURGES, "('u', '')", Purged("u", ""))) is Outcome.NOT_DONE
    harness.inner.full = False
    assert harness.commit(10 * HEADROOM) is Outcome.DONE
    assert list(harness.inner.load()[PURGES]) == [purged[1]], (
        "a refused purge must not be written later"
    )


def test_commit_above_revision_ceiling_waits_for_higher_ceiling(harness: CeilingHarness) -> None:
    assert harness.commit(10 * HEADROOM) is Outcome.DONE
    assert harness.persisted_revision_ceiling == 20 * HEADROOM, (
        "the headroom equals the revisions used in this term"
    )


def test_failing_disk_blocks_commits_only_at_revision_ceiling(harness: CeilingHarness) -> None:
    """Each failed write is reported, and commits succeed up to the ceiling."""
    harness.inner.full = True
    for revision in range(1, HEADROOM + 1):
        assert harness.commit(revision) is Outcome.DONE
        harness.run_background_writes()
    assert 2 < len(harness.errors) < 10, "retries become more frequent near the ceiling"
    assert (
        "this store is full; the current revision range allows 49 more changes" in harness.errors[0]
    )
    assert harness.commit(HEADROOM + 1) is Outcome.NOT_DONE
    assert "is full" in str(harness.store.failure)
    harness.inner.full = False
    assert harness.commit(HEADROOM + 1) is Outcome.DONE


def test_unconfirmed_ceiling_write_affects_only_higher_revisions(
    harness: CeilingHarness,
) -> None:
    harness.inner.inject(Fault.UNKNOWN_LOST)
    for revision in range(HEADROOM // 2, HEADROOM + 1):
        assert harness.commit(revision) is Outcome.DONE
        assert harness.store.term == 1
        harness.run_background_writes()
    assert harness.commit(HEADROOM + 1) is Outcome.UNKNOWN


def test_later_term_fences_commits_above_revision_ceiling(harness: CeilingHarness) -> None:
    harness.inner.rival().fence(2)
    assert harness.store.term == 2
    with pytest.raises(StoreFenced):
        harness.commit(HEADROOM + 1)


def test_ceiling_write_that_finds_later_term_fences_commits(harness: CeilingHarness) -> None:
    harness.commit(HEADROOM // 2)
    harness.inner.rival().fence(2)
    assert harness.store.term == 2
    harness.run_background_writes()
    with pytest.raises(StoreFenced):
        harness.commit(HEADROOM // 2 + 1)


def test_reading_term_does_not_wait_for_disk(tmp_path: Path) -> None:
    with LmdbStore(tmp_path / "store", RECORD_TYPES) as inner, ThreadPoolExecutor(1) as pool:
        store = CeilingStore(inner, on_error=str)
        with inner._database._lock:  # the lock is held, as during a commit's sync
            assert pool.submit(lambda: store.term).result(10) == 0


def test_folder_ownership_records_are_written_in_background(harness: CeilingHarness) -> None:
    one, two = NodeName("n1"), NodeName("n2")
    harness.commit(1, (MARKS, one, Mark("c")))
    harness.commit(2, (MARKS, two, Mark("c")))
    assert not harness.inner.load()[MARKS]
    for revision in (3, 4):
        harness.run_background_writes()
        harness.commit(revision)
    harness.run_background_writes()
    assert harness.inner.load()[MARKS] == {one: Mark("c"), two: Mark("c")}


def test_close_writes_the_marks_that_waited_for_another_write(harness: CeilingHarness) -> None:
    name = NodeName("n1")
    harness.commit(1, (MARKS, name, Mark("", abandoned=1)))
    harness.commit(2, (MARKS, name, Mark("c")))
    harness.run_background_writes()
    harness.store.close()
    harness.inner.reopen()
    assert harness.inner.load()[MARKS] == {name: Mark("c")}


def test_close_gives_up_a_mark_that_the_disk_refuses(harness: CeilingHarness) -> None:
    harness.commit(1, (MARKS, NodeName("n1"), Mark("c")))
    harness.commit(2, (MARKS, NodeName("n2"), Mark("c")))
    harness.inner.inject(Fault.REFUSED)
    harness.store.close()
    assert len(harness.errors) == 1


def test_folder_ownership_records_survive_a_failed_write(harness: CeilingHarness) -> None:
    harness.inner.inject(Fault.REFUSED)
    harness.commit(1, (MARKS, NodeName("n1"), Mark("c")))
    harness.run_background_writes()
    harness.commit(HEADROOM)
    harness.run_background_writes()
    assert harness.inner.load()[MARKS] == {NodeName("n1"): Mark("c")}


def test_directory_can_start_from_revision_ceiling_alone(harness: CeilingHarness) -> None:
    """A directory can start from the loaded state, whether it keeps its metadata in memory or on
    disk.
    """
    tables = harness.store.load()
    assert tables[RESTORED] == {SELF_KEY: Restored(HEADROOM)}
    state = Directory.load(tables)
    assert state.meta.revision == HEADROOM
    assert not state.groups


def test_in_memory_mode_refuses_existing_on_disk_metadata(harness: CeilingHarness) -> None:
    harness.inner.commit([(NODES, NodeName("n"), Node(NodeName("n"), Peer("a"), "b", 1, 1, ()))])
    with pytest.raises(StoreForeign, match="pinfold restore --from-nodes"):
        harness.store.load()


def test_idle_client_learns_of_lost_holds_at_renewal() -> None:
    """An in-memory directory has restarted. The idle client's next lease renewal reveals the
    loss.
    """
    actions = [
        ["put", [0, 0, 3, 1, 3]],
        ["wait", [300]],
        ["crash_directory", [1, 2]],
        ["wait", [1_500]],
    ]
    outcome = run_plan(make_plan(0, profile="memory", actions=actions))
    assert outcome.verdict == "fine", outcome.what
    assert outcome.faults["holds given up in time"] == 1


@pytest.mark.parametrize(
    "fault", [["pause_other", [1, 6]], ["cut_client", [0, 6]]], ids=["paused", "partitioned"]
)
def test_client_that_cannot_renew_is_not_expected_to_learn_of_lost_holds(fault) -> None:
    """The fault begins before the directory restarts, and outlasts the time for a renewal."""
    actions = [
        ["put", [0, 0, 3, 1, 3]],
        ["wait", [300]],
        fault,
        ["crash_directory", [1, 2]],
        ["wait", [1_500]],
    ]
    outcome = run_plan(make_plan(0, profile="memory", actions=actions))
    assert outcome.verdict == "fine", outcome.what
    assert "holds given up in time" not in outcome.faults


def test_commits_below_the_next_floor_outlast_failed_writes(harness: CeilingHarness) -> None:
    harness.store._next_floor = lambda: 5 * HEADROOM
    harness.inner.inject(*[Fault.REFUSED] * 10 * HEADROOM)
    for revision in range(1, 5 * HEADROOM):
        assert harness.commit(revision) is Outcome.DONE
        harness.run_background_writes()
    assert harness.persisted_revision_ceiling == HEADROOM
    assert harness.commit(5 * HEADROOM) is Outcome.NOT_DONE


def test_ceiling_is_written_while_the_interpreter_exits() -> None:
    inner = MemoryStore(RECORD_TYPES, store_id="s")
    store = CeilingStore(inner, on_error=pytest.fail, headroom=HEADROOM)
    store.fence(1)
    store._executor.shutdown()  # as the exit does
    assert store.commit([(META, META, Meta("s", 0, 1, 1, 0, 7))]) is Outcome.DONE
    assert inner.load()[META][META].revision == HEADROOM
