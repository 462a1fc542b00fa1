"""The longest pause of a node with many copies: python -m benchmarks.node_pause [COPIES]

The production loop runs with default intervals on a virtual clock. Its transport only encodes
messages, and its tiers hold no bytes. A pause is the thread's CPU time in one loop iteration.
"""

from __future__ import annotations

import gc
import sys
from collections import defaultdict, deque
from collections.abc import Callable, Sequence
from functools import partial
from time import thread_time
from typing import Any

from benchmarks.measure import QUICK, RunSize, SectionResult, Table
from pinfold.backends.tiers.executor import ThreadedExecutor
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.core import events, orders, reports, requests
from pinfold.core.commands import Spec
from pinfold.core.ids import NO_COPY, CopyId, Key, Layout, NodeName, Peer, Tier, group_id
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.loops.logs import Log
from pinfold.loops.node import NodeLoop
from pinfold.transport.base import Counters
from pinfold.transport.codec import encode_message

NAME, DIRECTORY, CLIENT = NodeName("n1"), Peer("directory"), Peer("client/a")
SILENT = Log("benchmark", threshold=1_000)
KEY = Key("t", "m", "r", Layout(), "p", 1)
SPEC = Spec(group_id(KEY), KEY, (4096,))


class VirtualProcess:
    """The host and the transport of a node. Time passes only while the loop waits."""

    stop_reason, fds, ready_fds = "", (), ()

    def __init__(self) -> None:
        self.now_us, self.listed, self.counters = 0, 0, Counters()
        self.inbox: list[tuple[Peer, Any]] = []

    def clock_us(self) -> int:
        return self.now_us

    def poll(self, timeout_ms: int, _fds: Sequence[int] = ()) -> list[tuple[Peer, Any]]:
        messages, self.inbox = self.inbox, []
        self.now_us += 0 if messages else 1_000 * timeout_ms
        return messages

    def send(self, _target: str, message: Any) -> None:
        encode_message(message, NAME)
        if isinstance(message, reports.Inventory):
            self.listed += len(message.entries)

    def __getattr__(self, _name: str) -> Callable[..., list[Any]]:
        return lambda *_: []


def measure_longest_pauses(copies: int) -> dict[str, float]:
    """Return the longest pause of each kind of work, in seconds."""
    longest = defaultdict[str, float](float)

    def time_call(work: str, call: Callable[[], object]) -> None:
        started = thread_time()
        call()
        longest[work] = max(longest[work], thread_time() - started)

    def deliver(work: str, source: Peer, *messages: Any) -> None:
        process.inbox += [(source, message) for message in messages]
        time_call(work, loop.run_once)

    process: Any = VirtualProcess()
    tiers = (TierRoom(Tier.SSD, 2 * copies, slab=False),)
    node = Node(NodeConfig(NAME, Peer("n1"), (DIRECTORY,), tiers, copies_max=2 * copies), "boot")
    executor = ThreadedExecutor({Tier.SSD: PhantomTier()}, inline=[Tier.SSD])
    loop = NodeLoop(
        node, process, process, executor, SILENT, folders={}, found=deque(), retry_unreadable=print
    )
    ids = [CopyId(0, revision, 0) for revision in range(1, copies + 1)]
    for copy in ids:
        found = events.InstanceFound(copy, SPEC, bytes(16), Tier.SSD)
        time_call("Adding a copy, as the tables grow", partial(loop.step, found))
    loop.start()
    deliver("Inventory", DIRECTORY, orders.Registered(0, 1, NAME, "boot", 1, 3_000))
    while process.listed < copies:
        deliver("Inventory", DIRECTORY)
    read = ids[:: max(1, copies // node.config.reads_told_max)]
    for start in range(0, len(read), 256):
        counts = tuple((copy, 1) for copy in read[start : start + 256])
        deliver("Counting reads", CLIENT, requests.HaveRead(CLIENT, counts))
    while node.state.reads:
        deliver("Heartbeat with the most read counts", DIRECTORY)
    deliver("Metrics and status", CLIENT, requests.NodeStat(CLIENT, "s"))
    deliver("A page of copies for an audit", CLIENT, requests.ListCopies(CLIENT, "l", NO_COPY))
    for number, copy in enumerate(read[:2_000], 1):
        deliver("Freeing a copy", DIRECTORY, orders.Order(0, 1, 1, number, orders.Free(copy)))
    process.now_us += 1_000 * node.config.scrub_ms
    for _ in range(200):
        deliver("Start of a scrub, during an inventory", DIRECTORY)
    assert node.state.scrub_queue
    executor.close()
    return longest


def run(size: RunSize, copies: int = 0) -> SectionResult:
    copies = copies or (100_000 if size is QUICK else 1_000_000)
    gc.disable()  # as in a server
    try:
        longest = measure_longest_pauses(copies)
    finally:
        gc.enable()
    result = SectionResult(f"One node with {copies:,} copies on SSD, without their bytes.")
    rows = [(work, f"{seconds * 1e3:.1f} ms") for work, seconds in longest.items()]
    result.tables.append(Table("Longest loop iteration", ("Work", "CPU time"), rows))
    return result


if __name__ == "__main__":
    for row in run(QUICK, int(sys.argv[1]) if sys.argv[1:] else 1_000_000).tables[0].rows:
        print(*row, sep=": ")
