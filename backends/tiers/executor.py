"""Byte work: runs the transfers that the node machine asks for on its tiers, and gives their
completions back as events.

Two implementations of the driver's `ByteWork` port. `InlineByteWork` does everything at once, in
the caller's thread. `ThreadedByteWork` gives the work that waits for a disk or a store to a few
workers, so that a slow tier delays only its own work (rule 14). Both tell completions only through
`poll`, so the machine is never entered from inside its own step.

What a tier raises becomes `WorkFailed`. Anything else that is raised is a bug of ours, and `poll`
raises it again.
"""

from __future__ import annotations

import os
from bisect import insort
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from operator import attrgetter
from threading import Condition as Gate
from threading import RLock, Thread, get_ident
from time import monotonic, monotonic_ns
from typing import Final

from attrs import define, field

from pinfold.backends.tier import ByteTier, TierRefused
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.backends.tiers.tierset import TierSet as TierSet
from pinfold.backends.tiers.tierset import copies_of as copies_of
from pinfold.backends.tiers.tierset import subject as subject
from pinfold.core.effects import (
    CloneInstance,
    Instance,
    ListStore,
    LoadBlocks,
    ReleaseInstance,
    StoreBlocks,
    Transfer,
    VerifyInstance,
)
from pinfold.core.events import Completion, WorkFailed
from pinfold.core.ids import CopyId, NodeName, Reason, Tier

_ON_ONE_INSTANCE: Final = (StoreBlocks, VerifyInstance, ReleaseInstance, LoadBlocks)
RUN_RELEASES: Final = 16
"""SSD releases that complete together, and so share one report and one commit."""
RUN_BYTES: Final = 32 << 20
RUN_JOBS: Final = 64
"""Limits of the writes that share one sync."""
YIELD_S: Final = 0.002
_DUE: Final = attrgetter("due_ns")


class InlineByteWork:
    """Does work as it is submitted.

    Completions wait for `poll`; those of a delayed `MemoryTier` wait for its `resume` too.
    """

    def __init__(
        self, tiers: Mapping[Tier, ByteTier], stores: Mapping[NodeName, ByteTier] | None = None
    ) -> None:
        self._set = TierSet(tiers, stores or {})
        self._done: list[tuple[Completion, list[ByteTier]]] = []
        self._bug: Exception | None = None

    @classmethod
    def without_bytes(
        cls, tiers: Iterable[Tier], stores: Mapping[NodeName, ByteTier] | Iterable[NodeName] = ()
    ) -> InlineByteWork:
        """For runs that leave payloads out: a `PhantomTier` for each of `tiers` and `stores`; a
        mapping gives stores to share.
        """
        shared = (
            dict(stores)
            if isinstance(stores, Mapping)
            else {name: PhantomTier() for name in stores}
        )
        return cls({tier: PhantomTier() for tier in tiers}, shared)

    def submit(self, work: Transfer) -> None:
        if self._bug is not None:
            return  # poll tells; after a bug nothing more is done to the bytes
        try:
            completion = self._set.run(work)
        except Exception as error:  # noqa: BLE001  a bug: raised again, with its story, by poll
            self._bug = error
            return
        self._done.append((completion, self._set.touched(work)))

    def poll(self) -> list[Completion]:
        """Completions since the last poll, in the order of submission.

        Raises what was no tier error.
        """
        if self._bug is not None:
            raise self._bug
        if not self._done:
            return []
        ready, held = [], []
        for completion, tiers in self._done:
            if any(getattr(tier, "delayed", False) for tier in tiers):
                held.append((completion, tiers))
            else:
                ready.append(completion)
        self._done = held
        return ready

    @property
    def pending(self) -> int:
        """Completions that have not been polled yet."""
        return len(self._done)

    def close(self) -> None:
        """Nothing is under way between calls; the tiers are their owner's to close."""


@define(eq=False)
class _Lane:
    """Work that has worker threads of its own, which start with its first job."""

    bell: Gate
    ready: list[_Job] = field(factory=list)
    """In order of deadline."""
    is_started: bool = False


@define(eq=False)
class _Job:
    work: Transfer | None
    """None once it has run: an idle worker that still names its last job must not keep that job's
    buffers (USE-1).
    """
    copies: set[CopyId]
    lane: _Lane
    inline: bool
    run_bytes: int
    """Its size if it may share a run on the SSD tier, else 0."""
    store: str
    behind: int = 0
    """The number of its copies for which other work comes first: each copy has a queue."""
    asked_ns: int = field(factory=monotonic_ns)
    due_ns: int = 0
    is_bulk: bool = False


class ThreadedByteWork:
    """Work on memory tiers is done in the caller's thread, all other by `workers` threads; per
    copy, in order of submission.

    Local reads and releases, local writes, and each shared store have `workers` threads each, so a
    sync or a hung store delays no read. Writes to the SSD tier that wait together are done as one
    run.

    At most `limit` jobs wait or run locally, and as many per store; one more ends at once in
    `WorkFailed`, except a release. `fileno` becomes readable when a worker's completions wait for
    `poll`; `wake`, if given, is called then, from its thread, and must not block. `inline` names
    the tiers whose work never waits. `worked` hears how long each job has waited for a worker, and
    how long it took, in us: from any thread, but never from two at once.
    """

    worked: Callable[[Transfer, int, int], None] | None = None
    urgency: Callable[[Transfer], tuple[int, bool]] | None = None
    """Gives a job's deadline in ms from now, and whether it is a bulk write. Workers take the
    earliest deadline first. Until its deadline, a bulk write also waits while local reads are
    queued.
    """

    def __init__(
        self,
        tiers: Mapping[Tier, ByteTier],
        stores: Mapping[NodeName, ByteTier] | None = None,
        *,
        workers: int = 2,
        limit: int = 256,
        inline: Iterable[Tier] = (Tier.DRAM,),
        wake: Callable[[], None] | None = None,
    ) -> None:
        if workers < 1 or limit < 1:
            raise TierRefused(
                "storage I/O needs at least 1 worker and a queue limit of at least 1, got "
                f"{workers} and {limit}"
            )
        self._set = TierSet(tiers, stores or {})
        self._limit = limit
        self._inline = frozenset(inline)
        self._wake = wake
        self._gate = RLock()
        self._lines: dict[CopyId, deque[_Job]] = {}
        self._lanes: defaultdict[tuple[str, bool], _Lane] = defaultdict(
            lambda: _Lane(Gate(self._gate))
        )
        self._has_runs = hasattr(tiers.get(Tier.SSD), "together")
        self._done: deque[Completion] = deque()
        self._jobs: Counter[str] = Counter()  # by shared store; "" for local work
        self._bug: Exception | None = None
        self._closing = False
        self._signal = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._has_rung = False
        self._owner = get_ident()  # who submits also polls
        self._lane_workers = workers
        self._workers: list[Thread] = []

    def fileno(self) -> int:
        """For a poll loop: readable when a worker has something to tell.

        What `submit` did itself is there when it returns.
        """
        return self._signal

    @property
    def pending(self) -> int:
        """Jobs that wait or run."""
        return self._jobs.total()

    def submit(self, work: Transfer) -> None:
        if isinstance(work, _ON_ONE_INSTANCE) and self._can_start(work.instance):
            self._run_now(work)
            return
        job = self._job(work)
        delay_ms, job.is_bulk = (0, False) if self.urgency is None else self.urgency(work)
        job.due_ns = job.asked_ns + delay_ms * 1_000_000
        with self._gate:
            if self._closing:
                raise TierRefused("the storage I/O pool is closed")
            if self._bug is not None:
                return  # `poll` raises it; nothing more is done to the bytes
            if self._jobs[job.store] >= self._limit and not isinstance(work, ReleaseInstance):
                self._tell(
                    WorkFailed(
                        work.job,
                        subject(work),
                        Reason.FAILED,
                        f"the I/O queue is full ({self._limit} jobs)",
                    )
                )
                return
            self._jobs[job.store] += 1
            if isinstance(work, LoadBlocks) and self._is_only_spilled(work):
                job.copies.clear()
            for copy in job.copies:
                line = self._lines.setdefault(copy, deque())
                job.behind += bool(line)
                for earlier in line:  # priority inheritance
                    earlier.is_bulk &= job.is_bulk
                    if job.due_ns < earlier.due_ns:
                        earlier.due_ns = job.due_ns
                        earlier.lane.ready.sort(key=_DUE)
                line.append(job)
            if job.behind:
                return
            if not job.inline:
                self._enqueue(job)
                return
        self._run([job])

    def poll(self) -> list[Completion]:
        """Completions since the last poll. Raises what was no tier error."""
        with self._gate:
            if self._bug is not None:
                raise self._bug
            if not self._done:
                return []
            done = list(self._done)
            self._done.clear()
            if self._has_rung and self._signal >= 0:
                os.eventfd_read(self._signal)
                self._has_rung = False
        return done

    def close(self, timeout_s: float = 5.0) -> bool:
        """Drop what waits, let what runs end, and stop the workers; False if one was still busy
        after `timeout_s`.

        Then the tiers may still be in use: they must stay open until another `close` says True, or
        the process ends.
        """
        with self._gate:
            self._closing = True
            for lane in self._lanes.values():
                lane.ready.clear()
                lane.bell.notify_all()
        ends = monotonic() + timeout_s
        for worker in self._workers:
            worker.join(max(0.0, ends - monotonic()))
        ended = not any(worker.is_alive() for worker in self._workers)
        with self._gate:
            if ended and self._signal >= 0:
                os.close(self._signal)
                self._signal = -1
        return ended

    # -- inside --

    def _can_start(self, instance: Instance) -> bool:
        """Whether work on it needs no queue.

        Only the submitting thread adds to `_lines`, so this needs no lock.
        """
        is_open = not self._closing and self._bug is None and self._jobs[""] < self._limit
        return (
            is_open
            and instance.tier in self._inline
            and not instance.place
            and instance.copy not in self._lines
        )

    def _run_now(self, work: Transfer) -> None:
        begun_ns = monotonic_ns()
        try:
            completion = self._set.run(work)
        except Exception as error:  # noqa: BLE001  a bug: `poll` raises it again
            with self._gate:
                self._bug = error
                self._ring()
            return
        with self._gate:
            if self.worked is not None:
                self.worked(work, 0, (monotonic_ns() - begun_ns) // 1_000)
            self._tell(completion)

    def _job(self, work: Transfer) -> _Job:
        if isinstance(work, ListStore):
            return _Job(work, set(), self._lanes[work.store, False], False, 0, work.store)
        source, target = (
            (work.source, work.target)
            if isinstance(work, CloneInstance)
            else (work.instance, work.instance)
        )
        store, run_bytes = source.place or target.place, 0
        if store and isinstance(work, ReleaseInstance):
            # A queue of their own, so that a purge does not block reads.
            store = NodeName(f"{store}/releases")
        inline = not store and source.tier in self._inline and target.tier in self._inline
        reads = isinstance(work, (LoadBlocks, ReleaseInstance)) or target.tier < source.tier
        if self._has_runs and target.tier is Tier.SSD and not store:
            if isinstance(work, ReleaseInstance):
                run_bytes = RUN_BYTES // RUN_RELEASES
            elif not reads:
                run_bytes = max(work.spec.size_bytes, RUN_BYTES // RUN_JOBS)
        return _Job(
            work,
            {source.copy, target.copy},
            self._lanes[store, reads and not store],
            inline,
            run_bytes,
            store,
        )

    def _is_only_spilled(self, load: LoadBlocks) -> bool:
        """Whether the first job on this copy clones the same instance to a store.

        It only reads, so a load need not wait.
        """
        line = self._lines.get(load.instance.copy)
        first = line[0].work if line else None
        return (
            isinstance(first, CloneInstance)
            and bool(first.target.place)
            and first.source == load.instance
        )

    def _enqueue(self, job: _Job) -> None:
        lane = job.lane
        insort(lane.ready, job, key=_DUE)
        lane.bell.notify()
        if not lane.is_started:
            lane.is_started = True
            for _ in range(self._lane_workers):
                # Daemons: a worker stuck in the kernel (a dead network file system) must not keep
                # the process from ending.
                name = f"pinfold-bytework-{len(self._workers)}"
                self._workers.append(
                    Thread(target=self._serve, args=(lane,), name=name, daemon=True)
                )
                self._workers[-1].start()

    def _serve(self, lane: _Lane) -> None:
        while True:
            with self._gate:
                while not lane.ready and not self._closing:
                    lane.bell.wait()
                if self._closing:
                    return
                first, *others = lane.ready[: 2 * RUN_JOBS]
                if first.is_bulk and self._lanes["", True].ready and monotonic_ns() < first.due_ns:
                    lane.bell.wait(YIELD_S)
                    continue
                lane.ready.remove(first)
                jobs = [first]
                size = jobs[0].run_bytes
                for job in others if size else ():
                    if job.run_bytes and (size := size + job.run_bytes) <= RUN_BYTES:
                        lane.ready.remove(job)
                        jobs.append(job)
            self._run(jobs)

    def _run(self, jobs: list[_Job]) -> None:
        begun_ns = monotonic_ns()
        try:
            completions = self._set.run_together([job.work for job in jobs if job.work is not None])
        except Exception as error:  # noqa: BLE001  a bug: raised again, with its story, by poll
            with self._gate:
                self._bug = self._bug or error
                self._ring()
            # Its copies' lines stay shut: nothing more is done to bytes that a bug has touched.
            return
        with self._gate:
            for job, completion in zip(jobs, completions, strict=True):
                work, job.work = job.work, None
                if self.worked is not None and work is not None:
                    waited_ns = 0 if job.inline else begun_ns - job.asked_ns
                    self.worked(work, waited_ns // 1_000, (monotonic_ns() - begun_ns) // 1_000)
                del work  # before anybody is told that it is done
                self._jobs[job.store] -= 1
                self._advance(job)
                self._tell(completion)

    def _advance(self, job: _Job) -> None:
        for copy in job.copies:
            line = self._lines[copy]
            line.popleft()
            if not line:
                del self._lines[copy]
                continue
            line[0].behind -= 1
            if not line[0].behind and not self._closing:
                self._enqueue(line[0])

    def _tell(self, completion: Completion) -> None:
        self._done.append(completion)
        if get_ident() != self._owner:
            self._ring()

    def _ring(self) -> None:
        if self._has_rung:
            return
        self._has_rung = True
        if self._signal >= 0:
            os.eventfd_write(self._signal, 1)
        if self._wake is not None:
            self._wake()
