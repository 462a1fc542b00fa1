"""One simulated process: a production event loop with a simulated clock, transport and storage.

A loop iteration takes no virtual time unless the loop waits for a commit or sleeps. Input is queued
meanwhile, and outputs are sent when the iteration ends. A process that crashes during an iteration
therefore sends nothing. `outputs_until_crash` simulates a crash between two outputs.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from typing import Any

from pinfold.backends.tiers.executor import TierSet, copies_of
from pinfold.core.effects import Transfer
from pinfold.core.errors import InvariantViolation
from pinfold.core.events import Completion, PeerUnreachable
from pinfold.core.ids import Peer, Tier
from pinfold.transport.base import Counters, Problem
from pinfold.transport.inproc import Port
from pinfold.verify.simulator.config import Chance
from pinfold.verify.simulator.faulty_io import SLOW_MS, Clock, Counts, SimTier


class Member:
    """A simulated process, which serves as the host and the transport of its event loop.

    The creator must set `loop`. If `outputs_until_crash` is not None, the process sends that many
    more outputs and then calls `on_crash` instead of sending the next.
    """

    loop: Any

    def __init__(self, address: str, port: Port, clock: Clock, now: Callable[[], int]) -> None:
        self.address = Peer(address)
        self.clock = clock
        self.port = port
        self.tiers: dict[Tier, SimTier] = {}
        self.work: SlowByteWork | None = None
        self.inbox: list[tuple[Peer, Any]] = []
        self.paused = False
        self.paused_at = 0
        self.busy_until = 0
        self.code: int | None = None
        """The exit code, which takes effect after the last outputs are sent; None: running."""
        self.fuse: int | None = None
        self.died: Callable[[], object] = int
        self.meanwhile: list[Callable[[], None]] = []
        """Callbacks that simulate caller threads, run while the loop reads its input."""
        self.reason = ""
        self.asked = False
        self.fds: tuple[int, ...] = ()
        self.ready_fds: tuple[int, ...] = ()
        self.counters = Counters()
        self._now = now
        self._spent = 0
        self._words: list[Callable[[], None]] = []

    @property
    def machine(self) -> Any:
        return self.loop.machine

    @property
    def due(self) -> int | None:
        """The virtual time of the next iteration, or None if the process is paused or idle."""
        if self.paused:
            return None
        if self.has_words or self.busy_until > self._now():
            return self.busy_until
        if self.inbox or self.loop.driver.holding or self.port.has_news or self.asked:
            return self._now()
        wanted = [] if self.loop.due_ms is None else [self.clock.when(self.loop.due_ms)]
        if self.work is not None and self.work.next_ms is not None:
            wanted.append(self.work.next_ms)
        return min(wanted, default=None)

    @property
    def has_words(self) -> bool:
        return bool(self._words) or self.code is not None

    def end(self) -> None:
        """Ask the process to stop gracefully, as SIGTERM does."""
        self.reason, self.asked = "SIGTERM", True

    def turn(self, what: Callable[[], int | None]) -> None:
        """Run one loop iteration, or the loop's startup, and account for its duration.

        An exception that ends the process propagates.
        """
        self.asked = False
        try:
            self.code = what()
        finally:
            self.busy_until, self._spent = self._now() + self._spent, 0

    def speak(self) -> bool:
        """Send the last iteration's outputs. Return False if the process crashed partway."""
        words, self._words = self._words, []
        for word in words:
            if self.fuse is not None:
                if self.fuse == 0:
                    self.died()
                    return False
                self.fuse -= 1
            word()
        return True

    def says(self, word: Callable[..., None], *arguments: Any) -> None:
        self._words.append(partial(word, *arguments))

    def clock_us(self) -> int:
        return 1_000 * self.now_ms()

    def now_ms(self) -> int:
        return self.clock.at(self._now() + self._spent)

    def pause(self, ms: int) -> None:
        self._spent += ms

    def look(self, ready: tuple[int, ...]) -> None:
        pass

    def send(self, target: str, message: Any) -> None:
        # A real transport copies the buffers at this point.
        for block in getattr(message, "data", ()):
            if isinstance(block, Lent) and block.returned:
                raise InvariantViolation(
                    "LENT-1", f"{type(message).__name__} reads a buffer after its call returned"
                )
        self.says(self.port.send, target, message)

    def poll(self, timeout_ms: int, fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        found, self.inbox = self.inbox, []
        while found and self.meanwhile:
            self.meanwhile.pop()()
        return found

    def unreachable(self) -> list[PeerUnreachable]:
        return self.port.unreachable()

    def take_problems(self) -> list[Problem]:
        return []

    def post(self, target: str, message: Any) -> None:
        self.send(target, message)

    def wake(self) -> None:
        pass

    def close(self) -> int:
        return 0


class Lent(bytes):
    """A buffer that a caller lends to the client until the call ends."""

    returned = False


def give_back(data: tuple[Lent, ...]) -> None:
    """Mark buffers as returned to the caller, who may then reuse them."""
    for block in data:
        block.returned = True


class SlowByteWork:
    """A simulated executor that completes storage operations after random delays.

    Operations on the same copy complete in submission order.
    """

    def __init__(
        self,
        places: TierSet,
        chance: Chance,
        most_ms: int,
        now: Callable[[], int],
        counts: Counts,
        says: Callable[..., None],
    ) -> None:
        self._set = places
        self._counts = counts
        self._chance = chance
        self.most_ms = most_ms
        self._now = now
        self._says = says
        self._waiting: list[tuple[int, int, Transfer]] = []
        self._after: dict[Any, int] = {}
        self._count = 0
        self.worked: Callable[[Transfer, int, int], None] | None = None
        self.urgency: Callable[[Transfer], tuple[int, bool]] | None = None

    def submit(self, work: Transfer) -> None:
        self._says(self._take, work)

    def _take(self, work: Transfer) -> None:
        copies = copies_of(work)
        at = self._now() + self._chance.below(self.most_ms + 1)
        if at - self._now() >= SLOW_MS:
            self._counts.note("byte work slow")
        at = max([at, *(self._after.get(copy, 0) for copy in copies)])
        for copy in copies:
            self._after[copy] = at
        self._count += 1
        self._waiting.append((at, self._count, work))
        if self.worked is not None:
            self.worked(work, 0, 1_000 * (at - self._now()))

    def poll(self) -> list[Completion]:
        now = self._now()
        due = sorted(
            (entry for entry in self._waiting if entry[0] <= now), key=lambda entry: entry[:2]
        )
        if due:
            self._waiting = [entry for entry in self._waiting if entry[0] > now]
        return [self._set.run(work) for _, _, work in due]

    def fileno(self) -> int:
        return -1

    @property
    def next_ms(self) -> int | None:
        return min((entry[0] for entry in self._waiting), default=None)

    def die(self) -> None:
        """Simulate a crash. A random subset of the pending operations still takes effect."""
        for _, _, work in sorted(self._waiting, key=lambda entry: entry[:2]):
            if self._chance.below(2):
                self._set.run(work)
        self._waiting.clear()
