"""The demo workload: a cluster of processes under load, moves and faults, with a final audit.

    options = WorkloadOptions("demo", seed=7, requests=600)
    report = WorkloadRun(options, log=print).run()  # report.ok, .to_json(), .to_html()

The cluster has a directory on LMDB, three nodes with DRAM and SSD tiers, and a shared store. Client
processes replay a trace in a closed loop and verify every byte, a mover migrates groups, and
`faults.py` injects four faults. The trace exceeds the cluster's memory, so groups are demoted,
spilled to the shared store and evicted.

`pinfold replay` is this workload with `faults=False`, and `soak` extends it to any duration.
Everything runs on loopback and in one folder.
"""

from __future__ import annotations

import json
import queue
import shutil
import subprocess
import sys
import tempfile
import time
from collections import deque
from collections.abc import Callable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any, Final

from attrs import asdict, define

from pinfold.core.directory.policy.policies import ADAPTIVE
from pinfold.core.errors import WorldError
from pinfold.core.ids import SLOT_BYTES, GroupId, slots_of
from pinfold.metrics import DIRECTORY
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings.units import show_size
from pinfold.workloads.audit import restless, stored_state
from pinfold.workloads.client import ClientJob
from pinfold.workloads.faults import Faults, Held, Plan, Progress
from pinfold.workloads.report import Report, Sample, Tally
from pinfold.workloads.resource_usage import usage
from pinfold.workloads.status_poller import Watch
from pinfold.workloads.workers import Team, Worker, distinct_blocks, load_requests

NODES: Final = ("n1", "n2", "n3")
STORE: Final = "shared"
SAMPLES: Final = 200
QUIET_S: Final = 30.0
STUCK_S: Final = 90.0
"""The run fails if no request completes for this long."""
NODE_SLOTS_MIN: Final = 32


@define(frozen=True)
class JobOptions:
    """The options of a workload.

    - `trace`: the trace file, or "" for the built-in generator.
    - `capacity`: the nodes' total capacity in blocks. 0 means a third of the trace's distinct
      blocks, and None means enough for all of them.
    - `keep`: whether to keep the cluster's folder after the run.
    - `minutes`: the duration of a soak test, which is not limited by `requests`.
    """

    job: str
    seed: int = 0
    trace: str = ""
    requests: int | None = 600
    clients: int = 3
    group_blocks: int = 4
    block_bytes: int = 4_096
    capacity: int | None = 0
    policy: str = ADAPTIVE
    faults: bool = True
    keep: bool = False
    minutes: float = 0.0


@define(frozen=True)
class Room:
    """The capacity in blocks of each node's tiers and of the shared store."""

    dram: int
    ssd: int
    store: int

    @classmethod
    def for_capacity(cls, capacity: int, group_blocks: int) -> Room:
        """Split a total capacity among the nodes' tiers and the shared store.

        A third of a node is DRAM and the remainder is SSD. DRAM also gets the space that a node
        reserves for its own moves (see Capacity in protocol.md). The shared store is half as large
        as all nodes together.
        """
        node = max(capacity // len(NODES), NODE_SLOTS_MIN, 4 * group_blocks)
        return cls(
            node // 3 + group_blocks,
            node - node // 3,
            max(len(NODES) * node // 2, 4 * group_blocks),
        )


def room_of_a_block(block_bytes: int) -> int:
    """Return the bytes that one block occupies, rounded up to whole slots."""
    return slots_of((block_bytes,)) * SLOT_BYTES


def settings(options: JobOptions, room: Room) -> dict[str, str]:
    """Return the cluster's settings, with short leases so that recovery takes seconds."""
    size = room_of_a_block(options.block_bytes)
    return {
        "node.dram": show_size(room.dram * size),
        "node.ssd": show_size(room.ssd * size),
        "node.group": show_size(options.group_blocks * size),
        "node.heartbeat": "300ms",
        "node.inventory": "2s",
        "directory.node_lease": "1500ms",
        "directory.absent_limit": "6s",
        "directory.grace": "100ms",
        "directory.scan": "1s",
        "directory.eviction": options.policy,
        "directory.spill": "true",
        "directory.check_all_every": "1000",
    }


class JobRun:
    """One run of a workload. `log` receives progress messages."""

    cluster_type: type[LocalCluster] = LocalCluster
    quiet_s = QUIET_S
    """The time limit for the clients to exit, and then again for the cluster to quiesce."""

    def __init__(self, options: JobOptions, say: Callable[[str], None]) -> None:
        self.options = options
        self.requests = load_requests(options.trace, options.seed, options.requests)
        self.report = Report(options.job, seed=options.seed)
        self.data = Path()
        self._say = say
        self._progress = Progress()
        self._todo: deque[int] = deque(range(len(self.requests)))
        self._done = 0
        self._lives = 0
        self._wanted: queue.Queue[None] = queue.Queue()
        self._holders: queue.Queue[Held] = queue.Queue()
        self._holder_wanted = False
        self._begun = self._moved_at = time.monotonic()

    def run(self) -> Report:
        """Start the cluster, run the workload, audit the result and return the report.

        Raises WorldError if the cluster cannot start. Any later failure goes into the report, and
        the cluster's folder is then kept for diagnosis.
        """
        with ExitStack() as stack:
            self.data = Path(tempfile.mkdtemp(prefix="pinfold-"))
            stack.callback(self._clean_up)
            cluster = self.cluster_type(self._prepare())
            stack.callback(cluster.stop)
            cluster.start()
            shown = ", ".join(f"{name} {value}" for name, value in self.report.settings.items())
            self._say(f"cluster at {cluster.endpoint} in {self.data}: {shown}")
            try:
                self._work(cluster)
                self._settle(cluster)
                self._judge(cluster)
            except WorldError as error:
                self._violated(str(error))
        return self.report

    def _prepare(self) -> ClusterOptions:
        """Return the options for the cluster, and record its settings in the report."""
        options, blocks, capacity = (
            self.options,
            distinct_blocks(self.requests),
            self.options.capacity,
        )
        if capacity is None:
            capacity = 2 * sum(len(request.hash_ids) for request in self.requests)
        elif capacity == 0:
            capacity = blocks // 3
        room = Room.for_capacity(capacity, options.group_blocks)
        self.report.settings = asdict(
            options, filter=lambda a, _: a.name not in ("job", "seed", "keep", "minutes")
        ) | {
            "trace": options.trace or "built-in",
            "requests": len(self.requests),
            "distinct_blocks": blocks,
            "capacity": capacity,
            "nodes": len(NODES),
            "dram_slots": room.dram,
            "ssd_slots": room.ssd,
            "store_slots": room.store,
        }
        store_capacity = show_size(room.store * room_of_a_block(options.block_bytes))
        return ClusterOptions(
            NODES,
            self.data,
            settings(options, room),
            stores=(STORE,),
            store_capacity=store_capacity,
        )

    def _violated(self, what: str) -> None:
        self.report.violations += 1
        self.report.problems.append(what)

    def _clean_up(self) -> None:
        if self.options.keep or not self.report.ok:
            self._say(f"the cluster's folder is {self.data}")
        else:
            shutil.rmtree(self.data, ignore_errors=True)

    def _work(self, cluster: LocalCluster) -> None:
        options, team, watch = self.options, Team(), Watch(cluster.endpoint)
        faults = self._faults(cluster, watch, team)
        with ExitStack() as stack:
            stack.callback(faults.abandon)
            stack.callback(team.end)
            stack.callback(watch.stop)
            watch.look()
            watch.start()
            for place in range(options.clients):
                self._start_client(team, cluster, place)
            self._start_helpers(team, cluster)
            self._await_all(team)
            self._begun = self._moved_at = time.monotonic()
            if options.faults:
                faults.start()
            while self._share_done() < 1 or not faults.finished:
                self._hand_out(team, faults)
                self._hear(team, team.poll(0.1), cluster, watch)
                faults.check()
                self._look_for_the_dead(cluster, faults.down)
            self.report.seconds = time.monotonic() - self._begun
            faults.check()
            for worker, line in team.dismiss(self.quiet_s):
                self._take(worker, line)
            watch.look()
            self._count(watch, faults)

    def _faults(self, cluster: LocalCluster, watch: Watch, team: Team) -> Faults:
        plan = Plan.draw(self.options.seed, len(self.requests), NODES)
        return Faults(
            plan, cluster, watch, self._progress, kill_holder=self._kill_holder, say=self._say
        )

    def _share_done(self) -> float:
        """Return the completed fraction of the run, which reaches 1 at its end."""
        return self._done / len(self.requests)

    def _client_job(self, cluster: LocalCluster, name: str, place: int) -> ClientJob:
        options = self.options
        return ClientJob(
            cluster.endpoint,
            name,
            NODES[place % len(NODES)],
            options.seed,
            options.trace,
            len(self.requests),
            options.group_blocks,
            options.block_bytes,
        )

    def _start_client(self, team: Team, cluster: LocalCluster, place: int) -> None:
        self._lives += 1
        name = f"c{place}.{self._lives}"
        job = asdict(self._client_job(cluster, name, place))
        team.add(
            Worker.start(name, "pinfold.workloads.client", job, self.data / "logs" / f"{name}.log")
        )

    def _start_helpers(self, team: Team, cluster: LocalCluster) -> None:
        job = {
            "job": asdict(self._client_job(cluster, "mover", 0)),
            "nodes": NODES,
            "stores": (STORE,),
        }
        team.add(
            Worker.start(
                "mover", "pinfold.workloads.mover", job, self.data / "logs" / "mover.log", "moves"
            )
        )

    def _await_all(self, team: Team) -> None:
        until = time.monotonic() + QUIET_S
        while not all(worker.ready for worker in team.workers):
            if time.monotonic() > until:
                raise WorldError("a client did not start")
            for worker, line in team.poll(0.1):
                self._take(worker, line)

    def _hand_out(self, team: Team, faults: Faults) -> None:
        """Assign a request to each idle client, up to the fault schedule's current limit."""
        limit = faults.plan.limit(faults.over) if self.options.faults else None
        for worker in team.workers:
            if worker.task or not worker.ready or worker.serving is not None or not self._todo:
                continue
            hold = not self._wanted.empty() and not self._holder_wanted
            if limit is not None and self._todo[0] >= limit and not hold:
                return
            worker.serving = self._todo.popleft()
            line: dict[str, Any] = {"serve": worker.serving}
            if hold:
                self._holder_wanted = line["hold"] = True
            worker.tell(line)

    def _hear(
        self,
        team: Team,
        said: list[tuple[Worker, dict[str, Any] | None]],
        cluster: LocalCluster,
        watch: Watch,
    ) -> None:
        for worker, line in said:
            self._take(worker, line)
            if line is None:
                continue
            if "holding" in line:
                self._held(team, worker, line["groups"], cluster)
            elif "done" in line:
                self._done += 1
                self._moved_at = time.monotonic()
                self._progress.reach(self._done)
                for helper in (one for one in team.workers if one.task):
                    helper.help()
                self._look(cluster, team, watch)

    def _look(self, cluster: LocalCluster, team: Team, watch: Watch) -> None:
        """Take a sample if one is due, and log the progress at every tenth of the run."""
        share, samples, tally = self._share_done(), self.report.samples, self.report.tally
        if int(share * SAMPLES) <= len(samples):
            return
        pids = {member.name: member.pid for member in (cluster.directory, *cluster.nodes.values())}
        pids |= {worker.name.partition(".")[0]: worker.process.pid for worker in team.workers}
        samples.append(
            Sample(self._done, tally.blocks, tally.hit_blocks, watch.fill(), usage(pids))
        )
        if len(samples) % (SAMPLES // 10) == 0:
            self._say(f"{share:.0%}: {self._done} requests, hit rate {tally.hit_rate:.3f}")

    def _take(self, worker: Worker, line: dict[str, Any] | None) -> None:
        """Merge a worker's message into the report. None means that the worker exited."""
        if line is None:
            code = worker.process.wait(QUIET_S)
            if code != 0:
                raise WorldError(f"{worker.name} exited with code {code}: {worker.last_words()}")
            return
        worker.ready = True
        if "tally" in line:
            self.report.tally.merge(Tally.from_plain(line["tally"]))
            self.report.problems += line["problems"]
            worker.serving = None

    def _look_for_the_dead(self, cluster: LocalCluster, known: str = "") -> None:
        """Raise WorldError if a server other than `expected_down` exited, or if the run stalled."""
        for member in [member for member in cluster.ended() if member.name != known]:
            raise WorldError(
                f"{member.name} exited unexpectedly with code {member.exit_code}: "
                f"{member.last_words()}"
            )
        if time.monotonic() - self._moved_at > STUCK_S:
            raise WorldError(
                f"no progress for {STUCK_S:.0f} s; {self._done} of {len(self.requests)} requests "
                "completed"
            )

    def _kill_holder(self) -> Held | None:
        """Have the main thread kill a client that holds pins, and wait for the kill.

        Called from the fault thread. Return None if the run ends first.
        """
        self._wanted.put(None)
        while not self._progress.stopped:
            with suppress(queue.Empty):
                return self._holders.get(timeout=0.2)
        return None

    def _held(self, team: Team, worker: Worker, groups: list[str], cluster: LocalCluster) -> None:
        """Kill and replace a client that is waiting with pins.

        A client without pins is resumed instead, and another one is asked to wait.
        """
        self._holder_wanted = False
        if not groups:
            worker.tell({"go": True})
            return
        self._wanted.get()
        place = int(worker.name[1:].partition(".")[0])
        team.kill(worker)
        assert worker.serving is not None
        self._todo.appendleft(worker.serving)
        self._holders.put(
            Held(worker.name, tuple(GroupId(bytes.fromhex(group)) for group in groups))
        )
        self._start_client(team, cluster, place)

    def _count(self, watch: Watch, faults: Faults) -> None:
        report, counters = self.report, watch.counters()
        report.evictions = counters.get("evictions", 0)
        report.demotions = counters.get("demotions", 0)
        report.moves_committed = counters.get("moves_committed", 0)
        report.moves_aborted = counters.get("moves_aborted", 0)
        report.faults = list(faults.found)
        report.kills, report.pauses = faults.kills, faults.pauses

    def _settle(self, cluster: LocalCluster) -> None:
        """Wait until the cluster is quiescent, and report a violation on timeout (LIVE-1)."""
        stores = {STORE: self.data / "stores" / STORE}
        until = time.monotonic() + self.quiet_s
        left = ["no status was received"]
        while left and time.monotonic() < until:
            time.sleep(0.5)
            left = restless(stored_state(cluster.store_folder), stores)
        self._look_for_the_dead(cluster)
        if left:
            self._violated(
                f"LIVE-1: not quiescent after {self.quiet_s:.0f} s: {'; '.join(left[:5])} "
                f"({len(left)} in total)"
            )

    def _judge(self, cluster: LocalCluster) -> None:
        """Stop the directory to freeze its records, then audit them against the nodes."""
        code = cluster.terminate(DIRECTORY)
        if code != 0:
            self._violated(
                f"the directory exited with code {code}: {cluster.directory.last_words()}"
            )
        asked = {
            "config": str(cluster.config_file),
            "data": str(cluster.store_folder),
            "nodes": {name: member.endpoint for name, member in cluster.nodes.items()},
        }
        audit = subprocess.run(
            [sys.executable, "-P", "-m", "pinfold.workloads.audit"],
            input=json.dumps(asked),
            capture_output=True,
            text=True,
            timeout=120,
            check=False,
            env=Worker.environment(),
        )
        report = self.report
        if audit.returncode != 0:
            self._violated(
                f"the audit exited with code {audit.returncode}: {audit.stderr.strip()[-2000:]}"
            )
            return
        for kind, invariant, what in json.loads(audit.stdout):
            report.problems.append(f"{invariant}: {what}")
            if kind == "leaked_hold":
                report.leaked_holds += 1
            elif kind in ("orphan_copy", "missing_copy"):
                report.orphan_copies += 1
            else:
                report.violations += 1
