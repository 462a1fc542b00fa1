"""Put and get rates of an in-process `Directory` against those of a commit, in CPU time.

    python -m benchmarks.step_rate COMMIT [--rounds N]

A put is `Create` and `Sealed`, a get is `Pin` and `Unpin`, and `get_run` is a get with one hold per
batch. Each runs in batches of 1, 32 and 256, with one node, one session, one-block groups and no
invariant checks. Exits with 1 if a rate is over 5% lower.
"""

from __future__ import annotations

import argparse
import gc
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from statistics import quantiles
from tempfile import TemporaryDirectory
from time import perf_counter

from benchmarks.measure import TimedInterval, measure_in_turns
from pinfold.core.answers import BatchAnswer, Created, Pinned
from pinfold.core.commands import Batch, Command, Create, OpenSession, Pin, PinPrefix, Spec, Unpin
from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import Key, Layout, NodeName, Peer, SessionId, group_id
from pinfold.core.reports import Inventory, Register, Report, Sealed

BATCHES = (1, 32, 256)
OPERATIONS = "put", "get", "get_run"
"""Methods of `DirectoryHarness`."""
CLIENT = Peer("client/bench")
NODE = NodeName("n1")
LAYOUT = Layout()
HASH = b"m" * 16
ROOT = Path(__file__).resolve().parents[1]
COMMIT_RATIO_MIN = 0.95
COMMIT_GROUPS = 512
"""Groups per interval. Short intervals keep a change of the host's speed out of most pairs."""
WORKER = """
import os, sys, time
from benchmarks import step_rate
step_rate.perf_counter = time.process_time
os.sched_setaffinity(0, [max(os.sched_getaffinity(0))])
ballast = step_rate.preallocate_heap(16)
for kind, batch, groups in map(str.split, sys.stdin):
    print(step_rate.time_directory_operations(kind, int(batch), int(groups)).elapsed_s, flush=True)
"""
"""A program that times operations on request, with the benchmark of the tree that it runs in."""


class DirectoryHarness:
    """A directory with one node and one session, driven as a client and a node would drive it."""

    def __init__(self, groups: int) -> None:
        self.directory = Directory(DirectoryConfig(checks=False), Directory.blank("bench"))
        self.directory.start(0)
        self.step = self.directory.step
        self.step(Register(NODE, "boot", Peer("node/n1"), groups + 1), 0)
        self.incarnation = self.directory.state.nodes[NODE].incarnation
        self.step(Inventory(NODE, self.incarnation, 1, 0, 1, 0, 1, ()), 0)
        self.step(OpenSession(CLIENT, "bench", lease_ms=600_000), 0)
        self.session = SessionId(self.directory.state.tokens[CLIENT]["bench"])
        self.sequence = 0
        keys = [Key("t", "m", "r", LAYOUT, str(number), 1) for number in range(groups)]
        self.specs = [Spec(group_id(key), key, (4096,), (key.prefix,)) for key in keys]

    def send_command(self, items: list) -> tuple:
        self.sequence += 1
        body = items[0] if len(items) == 1 else Batch(tuple(items))
        ready = self.step(Command(CLIENT, self.session, self.sequence, self.sequence, body), 0)
        response = ready.reply[0].message.answer
        return response.items if type(response) is BatchAnswer else (response,)

    def put(self, batch: int, specs: list[Spec]) -> None:
        for start in range(0, len(specs), batch):
            created = self.send_command([Create(spec) for spec in specs[start : start + batch]])
            assert type(created[-1]) is Created, created[-1]
            self.step(
                Report(
                    NODE, self.incarnation, tuple([Sealed(each.copy, HASH) for each in created])
                ),
                0,
            )

    def get(self, batch: int, specs: list[Spec]) -> None:
        for start in range(0, len(specs), batch):
            pinned = self.send_command([Pin(spec.group) for spec in specs[start : start + batch]])
            assert type(pinned[-1]) is Pinned, pinned[-1]
            self.send_command([Unpin(each.hold) for each in pinned])

    def get_run(self, batch: int, specs: list[Spec]) -> None:
        """Pin and unpin each batch as one prefix, with a single hold."""
        for start in range(0, len(specs), batch):
            (pinned,) = self.send_command(
                [PinPrefix(tuple([spec.group for spec in specs[start : start + batch]]))]
            )
            self.send_command([Unpin(pinned.hold, len(pinned.routes))])


def time_directory_operations(kind: str, batch: int, groups: int) -> TimedInterval:
    """Time the operation `kind` (put, get or get_run) for `groups` groups on a new directory."""
    bench = DirectoryHarness(groups)
    if kind != "put":
        bench.put(256, bench.specs)
    gc.collect()
    gc.disable()
    try:
        started = perf_counter()
        getattr(bench, kind)(batch, bench.specs)
        return TimedInterval(groups, perf_counter() - started)
    finally:
        gc.enable()


def preallocate_heap(megabytes: int) -> list[list[int]]:
    """Grow the heap in advance, as in a long-running server.

    Otherwise page faults, which cost more than a directory step, would distort the timing. The
    caller must keep the returned objects, so that the allocator does not release the memory.
    """
    junk = [[number] for number in range(megabytes * 8_000)]
    return junk[::4_000]


@contextmanager
def start_worker(tree: Path) -> Iterator[Callable[[str, int], float]]:
    """Yield a function that returns the CPU seconds of an operation and batch size in `tree`."""
    with subprocess.Popen(
        [sys.executable, "-c", WORKER],
        cwd=tree,
        env=os.environ | {"PYTHONPATH": str(tree), "PYTHONHASHSEED": "0"},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as worker:

        def measure(kind: str, batch: int) -> float:
            assert worker.stdout is not None
            print(kind, batch, COMMIT_GROUPS, file=worker.stdin, flush=True)
            return float(worker.stdout.readline())

        yield measure


def compare_with_commit(commit: str, rounds: int) -> bool:
    """Print the working tree's rates relative to `commit`, and return whether all are enough."""
    archive = subprocess.check_output(["git", "archive", commit], cwd=ROOT)
    medians = []
    with TemporaryDirectory() as folder:
        subprocess.run(["tar", "-xC", folder], input=archive, check=True)
        with start_worker(Path(folder)) as old, start_worker(ROOT) as new:
            for kind in OPERATIONS:
                for batch in BATCHES:
                    seconds = measure_in_turns([new, old], rounds, kind, batch)
                    ratios = [old_s / new_s for new_s, old_s in seconds]
                    low, median, high = quantiles(ratios)
                    medians.append(median)
                    print(
                        f"{kind}, batch {batch}: {median:.3f} times the rate of {commit} "
                        f"(quartiles {low:.3f} and {high:.3f})",
                        flush=True,
                    )
    return min(medians) >= COMMIT_RATIO_MIN


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Compare the directory's rates with a commit.")
    parser.add_argument("commit")
    parser.add_argument("--rounds", type=int, default=61, help="interleaved pairs (default 61)")
    args = parser.parse_args()
    sys.exit(not compare_with_commit(args.commit, args.rounds))
