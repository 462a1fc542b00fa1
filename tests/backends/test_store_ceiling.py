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

AHEAD = 100


class World:
    """A ceiling store whose term started at revision 0.

    Background writes run only when the test calls `run_background_writes`.
    """

    def __init__(self) -> None:
        self.inner = MemoryStore(RECORD_TYPES, store_id="s")
        self.told: list[str] = []
        self.beside: list[DeferredTask] = []
        self.store = CeilingStore(
            self.inner, on_error=self.told.append, headroom=AHEAD, run_in_background=self.begin
        )
        self.store.fence(1)
        assert self.commit(0) is Outcome.DONE

    def begin(self, work: Callable[[], Outcome]) -> DeferredTask:
        self.beside.append(DeferredTask(work))
        return self.beside[-1]

    def finish(self) -> None:
        for work in self.beside:
            work.run()

    def commit(self, revision: int, *more: Write) -> Outcome:
        return self.store.commit([*more, (META, META, Meta("s", 0, 1, 1, revision, 7))])

    @property
    def ceiling(self) -> int:
        found: int = self.inner.load()[META][META].revision
        return found


@pytest.fixture
def world() -> World:
    return World()


def test_the_first_commit_of_a_term_waits_for_its_ceiling_and_the_next_ones_for_nothing(
    world: World,
) -> None:
    assert world.ceiling == AHEAD
    for revision in range(1, AHEAD + 1):
        assert world.commit(revision, (NODES, NodeName("n"), None)) is Outcome.DONE
    assert world.ceiling == AHEAD, "no commit waited for the next ceiling"
    world.finish()
    assert world.ceiling == AHEAD // 2 + AHEAD, (
        "the next ceiling was requested halfway to the current one"
    )


def test_a_purge_is_on_the_disk_before_anybody_is_told_of_it(world: World) -> None:
    purged = (PURGES, "('t', '')", Purged("t", ""))
    world.store._renew_at_revision = 0
    world.commit(1)  # leaves another write in flight
    assert world.commit(2, purged) is Outcome.DONE
    assert world.inner.load()[PURGES] == {purged[1]: purged[2]}
    world.inner.full = True
    assert world.commit(3, (PURGES, "('u', '')", Purged("u", ""))) is Outcome.NOT_DONE
    world.inner.full = False
    assert world.commit(10 * AHEAD) is Outcome.DONE
    assert list(world.inner.load()[PURGES]) == [purged[1]], (
        "a refused purge must not be written later"
    )


def test_nothing_above_the_ceiling_is_committed_before_a_higher_one_is_written(
    world: World,
) -> None:
    assert world.commit(10 * AHEAD) is Outcome.DONE
    assert world.ceiling == 20 * AHEAD, "the headroom equals the revisions used in this term"


def test_a_disk_that_fails_is_told_of_and_stops_the_directory_at_the_ceiling_alone(
    world: World,
) -> None:
    """Each failed write is reported, and commits succeed up to the ceiling."""
    world.inner.full = True
    for revision in range(1, AHEAD + 1):
        assert world.commit(revision) is Outcome.DONE
        world.finish()
    assert 2 < len(world.told) < 10, "retries become more frequent near the ceiling"
    assert "this store is full; the current revision range allows 49 more changes" in world.told[0]
    assert world.commit(AHEAD + 1) is Outcome.NOT_DONE
    assert "is full" in str(world.store.failure)
    world.inner.full = False
    assert world.commit(AHEAD + 1) is Outcome.DONE


def test_a_write_of_which_nobody_knows_ends_the_term_at_the_ceiling_and_not_before(
    world: World,
) -> None:
    world.inner.inject(Fault.UNKNOWN_LOST)
    for revision in range(AHEAD // 2, AHEAD + 1):
        assert world.commit(revision) is Outcome.DONE
        assert world.store.term == 1
        world.finish()
    assert world.commit(AHEAD + 1) is Outcome.UNKNOWN


def test_a_later_term_ends_this_one(world: World) -> None:
    world.inner.rival().fence(2)
    assert world.store.term == 2
    with pytest.raises(StoreFenced):
        world.commit(AHEAD + 1)


def test_a_later_term_is_noticed_while_a_ceiling_is_being_written(world: World) -> None:
    world.commit(AHEAD // 2)
    world.inner.rival().fence(2)
    assert world.store.term == 2
    world.finish()
    with pytest.raises(StoreFenced):
        world.commit(AHEAD // 2 + 1)


def test_nobody_waits_for_the_disk_to_learn_of_a_later_term(tmp_path: Path) -> None:
    with LmdbStore(tmp_path / "store", RECORD_TYPES) as inner, ThreadPoolExecutor(1) as other:
        store = CeilingStore(inner, on_error=str)
        with inner._database._lock:  # the lock is held, as during a commit's sync
            assert other.submit(lambda: store.term).result(10) == 0


def test_marks_are_kept_and_written_at_once_beside_the_work(world: World) -> None:
    one, two = NodeName("n1"), NodeName("n2")
    world.commit(1, (MARKS, one, Mark("c")))
    world.commit(2, (MARKS, two, Mark("c")))
    assert not world.inner.load()[MARKS]
    for revision in (3, 4):
        world.finish()
        world.commit(revision)
    world.finish()
    assert world.inner.load()[MARKS] == {one: Mark("c"), two: Mark("c")}


def test_marks_outlast_a_write_that_has_failed(world: World) -> None:
    world.inner.inject(Fault.REFUSED)
    world.commit(1, (MARKS, NodeName("n1"), Mark("c")))
    world.finish()
    world.commit(AHEAD)
    world.finish()
    assert world.inner.load()[MARKS] == {NodeName("n1"): Mark("c")}


def test_what_is_left_is_a_restore_from_nothing_for_either_kind_of_directory(world: World) -> None:
    """Both an in-memory and a persistent directory can start from this state."""
    tables = world.store.load()
    assert tables[RESTORED] == {SELF_KEY: Restored(AHEAD)}
    state = Directory.load(tables)
    assert state.meta.revision == AHEAD
    assert not state.groups


def test_a_store_with_records_is_left_alone(world: World) -> None:
    world.inner.commit([(NODES, NodeName("n"), Node(NodeName("n"), Peer("a"), "b", 1, 1, ()))])
    with pytest.raises(StoreForeign, match="pinfold restore --from-nodes"):
        world.store.load()


def test_a_holder_that_says_nothing_hears_with_its_next_renewal_that_it_holds_nothing() -> None:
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
