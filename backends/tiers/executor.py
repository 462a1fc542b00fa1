"""Executors of storage I/O: they run a node's transfers on its tiers and return completion events.

Both implement the driver's `ByteWork` port. `InlineExecutor` runs each transfer immediately in the
caller's thread. `ThreadedExecutor` passes transfers that wait for a disk or a shared store to
worker threads, so that a slow tier delays only its own transfers. Both deliver completions only
through `poll`, so the state machine is never reentered from its own step.

A `TierError` becomes a `WorkFailed` event. Any other exception is a bug, and `poll` re-raises it.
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
"""The maximum number of SSD releases in a batch, which share one report and one commit."""
RUN_BYTES: Final = 32 << 20
RUN_JOBS: Final = 64
"""The limits of a batch of SSD writes that share one sync."""
YIELD_S: Final = 0.002
_DUE: Final = attrgetter("due_ns")


class InlineByteWork:
    """An executor that runs each transfer when it is submitted.

    Completions are returned by `poll`. Those of a delayed `MemoryTier` also wait for its `resume`.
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
        """Build an executor that uses a `PhantomTier` for each tier and shared store.

        If `stores` is a mapping, its existing stores are used, so that nodes can share them.
        """
        shared = (
            dict(stores)
            if isinstance(stores, Mapping)
            else {name: PhantomTier() for name in stores}
        )
        return cls({tier: PhantomTier() for tier in tiers}, shared)

    def submit(self, work: Transfer) -> None:
        if self._bug is not None:
            return  # after a bug, do no more I/O; `poll` raises the error
        try:
            completion = self._set.run(work)
        except Exception as error:  # noqa: BLE001  # `poll` re-raises the bug with its traceback
            self._bug = error
            return
        self._done.append((completion, self._set.touched(work)))

    def poll(self) -> list[Completion]:
        """Return the completions since the last poll, in submission order.

        Re-raises any exception that was not a `TierError`.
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
        """The number of completions that have not been polled yet."""
        return len(self._done)

    def close(self) -> None:
        """Do nothing: no I/O is in flight between calls, and the tiers' owner closes them."""


@define(eq=False)
class _Lane:
    """A task queue with its own worker threads, which start with its first task."""

    bell: Gate
    ready: list[_Job] = field(factory=list)
    """The tasks that can start, in deadline order."""
    is_started: bool = False


@define(eq=False)
class _Job:
    work: Transfer | None
    """The transfer, or None once it has run.

    An idle worker still references its last task, and must not keep that task's buffers alive
    (USE-1).
    """
    copies: set[CopyId]
    lane: _Lane
    inline: bool
    run_bytes: int
    """The task's size toward the limit of an SSD batch, or 0 if it cannot be batched."""
    store: str
    behind: int = 0
    """The number of per-copy queues in which this task still waits behind an earlier task."""
    asked_ns: int = field(factory=monotonic_ns)
    due_ns: int = 0
    is_bulk: bool = False


class ThreadedByteWork:
    """An executor that runs transfers on memory tiers inline, and all others on worker threads.

    Transfers of one copy run in submission order. Local reads and releases, local writes, and each
    shared store have `workers` threads each, so a sync or a hung store delays no read. SSD writes
    that are queued together run as one batch.

    At most `limit` tasks are queued or running locally, and as many per shared store. Any further
    task except a release fails immediately with `WorkFailed`. `inline` names the tiers whose I/O
    never blocks.

    `fileno` becomes readable when a worker has completions for `poll`. The worker then also calls
    `wake`, if given, which must not block. `worked` receives each task's queue time and run time in
    microseconds, from any thread but never concurrently.
    """

    worked: Callable[[Transfer, int, int], None] | None = None
    urgency: Callable[[Transfer], tuple[int, bool]] | None = None
    """A function that returns a transfer's deadline in ms from now, and whether it is a bulk write.

    Workers take the earliest deadline first. Until its deadline, a bulk write also waits while
    local reads are queued.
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
        self._jobs: Counter[str] = Counter()  # Task counts by shared store; "" counts local tasks.
        self._bug: Exception | None = None
        self._closing = False
        self._signal = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._has_rung = False
        self._owner = get_ident()  # the submitting thread also polls
        self._lane_workers = workers
        self._workers: list[Thread] = []

    def fileno(self) -> int:
        """Return a file descriptor that is readable when a worker has completions for `poll`.

        A transfer that ran inline does not signal it: its completion is ready when `submit`
        returns.
        """
        return self._signal

    @property
    def pending(self) -> int:
        """The number of tasks that are queued or running."""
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
                return  # after a bug, do no more I/O; `poll` raises the error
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
        """Return the completions since the last poll.

        Re-raises any exception that was not a `TierError`.
        """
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
        """Discard queued tasks, wait for running tasks, and stop the workers.

        Return False if a worker is still busy after `timeout_s`. The tiers may then still be in
        use, and must stay open until another `close` returns True or the process exits.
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

    def _can_start(self, instance: Instance) -> bool:
        """Return whether a transfer on `instance` can run immediately, without being queued.

        Only the submitting thread adds to `_copy_queues`, so no lock is needed.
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
        except Exception as error:  # noqa: BLE001  # `poll` re-raises the bug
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
            # Releases get their own queue, so that a purge does not block reads.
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
        """Return whether the first task on this copy clones the same instance to a shared store.

        Such a clone only reads the instance, so the load need not wait for it.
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
                # Daemon threads, so that a worker stuck in the kernel (on a dead network file
                # system) cannot keep the process from exiting.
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
        except Exception as error:  # noqa: BLE001  # `poll` re-raises the bug with its traceback
            with self._gate:
                self._bug = self._bug or error
                self._ring()
            # Leave these copies' queues blocked, so that no more I/O touches data affected by the
            # bug.
            return
        with self._gate:
            for job, completion in zip(jobs, completions, strict=True):
                work, job.work = job.work, None
                if self.worked is not None and work is not None:
                    waited_ns = 0 if job.inline else begun_ns - job.asked_ns
                    self.worked(work, waited_ns // 1_000, (monotonic_ns() - begun_ns) // 1_000)
                del work  # release the buffers before the completion is delivered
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
