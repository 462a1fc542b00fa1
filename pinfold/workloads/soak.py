"""The soak test: the demo workload for any duration, with default settings and repeated faults.

    options = WorkloadOptions("soak", seed=7, requests=900, minutes=20)
    report = SoakRun(options, log=print).run()

Faults are injected one at a time, in shuffled rounds: SIGKILL, SIGTERM, SIGSTOP past the lease and
a full disk, for each process to which they apply. Clients record their calls and results.
`hold_checker` holds groups that must not be evicted, and each lost group must be explained by one
of the `ALLOWED_LOSSES`.
"""

from __future__ import annotations

import resource
import signal
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, Final

from attrs import asdict, evolve

from pinfold.backends.tiers.filetier import parse_name
from pinfold.backends.tiers.runfiles import parse_link
from pinfold.core.answers import StatusReport
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory.state import Copy, DirectoryState, Group
from pinfold.core.errors import WorldError
from pinfold.core.ids import SLOT_BYTES, CopyId, GroupId, Peer, Role, Tier
from pinfold.metrics import DIRECTORY
from pinfold.processes.cluster import ClusterOptions, LocalCluster, Member
from pinfold.verify.history import History
from pinfold.workloads.audit import stored_state
from pinfold.workloads.calls import MINUTE_NS, PART_MINUTES, history_file
from pinfold.workloads.client import ClientJob
from pinfold.workloads.demo import NODES, STORE, JobRun
from pinfold.workloads.faults import RECOVER_S, Faults, Held, Plan, Progress, Step
from pinfold.workloads.generator import Draw
from pinfold.workloads.status_poller import Watch, line_of
from pinfold.workloads.workers import Team, Worker

KILLED: Final = "in the memory of a node that was killed"
STOPPED: Final = "in the memory of a node that had no room or time to write it down"
RULES: Final = (KILLED, STOPPED)
"""The allowed causes of losing a held group.

Groups without a hold may also be evicted, which the directory counts.
"""

VALUES: Final = {"node.dram": "64MiB", "node.ssd": "64MiB"}
"""Tier sizes, the only settings that differ from the defaults.

The caches fill within minutes, and eviction continues until the run ends.
"""
FILE_BYTES: Final = 16 << 10
"""The file size limit that simulates a node's full disk. It cuts a group's file short."""
FULL: Final = 0.95
"""The fraction of its disk that a stopping node must have filled before it may lose DRAM data.

The remainder may have been freed in the meantime.
"""
FULL_S: Final = (3, 8)
PAUSE_S: Final = (1, 6)
"""The range of a directory pause's duration, which the directory's clock does not count.

Nodes and clients are instead paused past their lease.
"""
GAP: Final = (5, 40)
"""The range of the number of requests between two faults."""
FLAT_MINUTES: Final = 15
"""The shortest run that is checked for leaks.

In a shorter run, caches are still filling during the second quarter.
"""
FIRST_LINE: Final = f"{next(History().lines())}\n"
PARTS_MORE: Final = 3
"""Extra history files, for the partial first period and for the end of the run."""


def published(folder: Path) -> dict[CopyId, int]:
    """Return the complete copies on a node's disk, with each file's slots excluding the header.

    The directory's records would not suffice, because a group evicted while the node is down no
    longer has one.
    """
    files = [(parse_name(path.name), path.stat().st_size) for path in folder.rglob("*")]
    files += [
        (parse_name(link[0]), link[1].length)
        for path in folder.rglob("*")
        if (link := parse_link(path.name))
    ]
    return {
        found[0]: size // SLOT_BYTES - 1 for found, size in files if found is not None and found[1]
    }


def at_risk(
    state: DirectoryState, node: str, on_disk: Mapping[CopyId, int], room: int = 0
) -> set[GroupId]:
    """Return the groups whose only copy was in the memory of a stopped node.

    Call this after the node's lease has expired, because until then the directory may rely on the
    node's copies. `disk_slots` is the disk's capacity if the node had time to flush, or else 0. A
    node that had time puts no group at risk unless its disk is full.
    """

    def counts(group: Group, copy: Copy) -> bool:
        whole = (
            copy.role in (Role.AUTHORITATIVE, Role.REPLICA, Role.RETIRING)
            and copy.id.revision >= group.created
        )
        return whole and (copy.node != node or copy.id in on_disk)

    if sum(on_disk.values()) + len(on_disk) < FULL * room:  # each copy's header takes a slot too
        return set()
    return {
        name
        for name, group in state.groups.items()
        if not any(counts(group, copy) for copy in state.copies[name])
    }


class SoakFaults(Faults):
    """A fault injector that runs shuffled rounds of all faults until `until`, and at least one.

    - `risks`: the groups that may have been lost, with the allowed cause.
    - `_loss_cause`: why the node that just stopped may have lost its memory.
    - `_disk_slots`: the argument of the same name for `find_groups_at_risk`.
    """

    def __init__(
        self,
        seed: int,
        until: float,
        cluster: LocalCluster,
        watch: Watch,
        progress: Progress,
        *,
        kill_holder: Callable[[], Held | None],
        clients: Callable[[], list[Worker]],
        say: Callable[[str], None],
    ) -> None:
        super().__init__(Plan(), cluster, watch, progress, kill_holder=kill_holder, say=say)
        self.until = until
        self.risks: dict[GroupId, str] = {}
        self._rule = ""
        self._room = 0
        self._clients = clients
        self._draw = Draw(seed ^ 0x50AC)

    def _due(self) -> Iterator[tuple[str, Step]]:
        while True:
            deck = self._deck()
            while deck:
                if not self.progress.wait_for(self.progress.done + self._draw.between(*GAP)):
                    return
                if self.found and time.monotonic() >= self.until:
                    return
                yield deck.pop(self._draw.below(len(deck)))

    def _deck(self) -> list[tuple[str, Step]]:
        deck: list[tuple[str, Step]] = [
            ("kill directory", self._directory),
            ("stop directory", partial(self._stop, DIRECTORY)),
            ("pause directory", self._pause_directory),
            ("full disk of directory", partial(self._fill, (DIRECTORY,))),
            ("kill client", self._client),
            ("pause client", self._pause_client),
            ("full store", partial(self._fill, NODES)),
        ]
        for node in NODES:
            deck += [
                (f"kill {node}", partial(self._node, node, self._draw.between(1, 60))),
                (f"stop {node}", partial(self._stop, node)),
                (f"pause {node}", partial(self._pause, node)),
                (f"full disk of {node}", partial(self._fill, (node,))),
            ]
        return deck

    def _kill(self, name: str) -> None:
        super()._kill(name)
        self._rule, self._room = KILLED, 0

    def _restart(self, name: str) -> None:
        """Record the groups that a node may have lost, then restart the server."""
        if name != DIRECTORY:
            self._await_lapse(name)
            state = stored_state(self.cluster.store_folder)
            on_disk = published(self.cluster.data / name)
            self.risks |= dict.fromkeys(at_risk(state, name, on_disk, self._room), self._rule)
        super()._restart(name)

    def _stop(self, name: str) -> float:
        """Stop a server with SIGTERM, as for an upgrade, and restart it."""
        self._say(f"stopping {name} after {self.progress.done} requests")
        self.watch.look()
        before, begun = self._incarnation(name), time.monotonic()
        line = line_of(self.watch.latest, name) if self.watch.latest is not None else None
        room = (
            sum(fill.capacity for fill in line.tiers if fill.tier is Tier.SSD)
            if line is not None
            else 0
        )
        node_stop_s = self.cluster.config.settings.node.stop_limit_ms / 1_000
        self.down = name
        code = self.cluster.terminate(name)
        if code != 0:
            raise WorldError(
                f"{name} exited with code {code} on shutdown: {self._member(name).last_words()}"
            )
        in_time = time.monotonic() - begun < node_stop_s
        self._rule, self._room = STOPPED, room if in_time else 0
        self._restart(name)
        if name == DIRECTORY:
            self._await_first_words()
        else:
            self._await_ready(name, incarnation_after=before)
        return time.monotonic() - begun

    def _pause_directory(self) -> float:
        self._say(f"pausing the directory after {self.progress.done} requests")
        begun = time.monotonic()
        self.pauses += 1
        self.cluster.pause(DIRECTORY)
        self._last(PAUSE_S)
        self.cluster.resume(DIRECTORY)
        self._await_first_words()
        return time.monotonic() - begun

    def _pause_client(self) -> float:
        """Pause a client past its lease, so that it must continue without its pins."""
        clients = self._clients()
        client = clients[self._draw.below(len(clients))]
        self._say(f"pausing client {client.name} after {self.progress.done} requests")
        begun = time.monotonic()
        self.pauses += 1
        client.process.send_signal(signal.SIGSTOP)
        time.sleep(ClientConfig(Peer(""), (), "").lease_ms / 1_000 + 1)
        client.process.send_signal(signal.SIGCONT)
        self.progress.wait_for(self.progress.done + len(clients))
        return time.monotonic() - begun

    def _fill(self, names: tuple[str, ...]) -> float:
        """Simulate full disks with a file size limit.

        Limiting all nodes also makes the shared store appear full.
        """
        self._say(f"the disk of {', '.join(names)} is full after {self.progress.done} requests")
        begun = time.monotonic()
        for name in names:
            self._limit_files(
                name, FILE_BYTES if name != DIRECTORY else largest_file(self.cluster.store_folder)
            )
        self._last(FULL_S)
        for name in names:
            self._limit_files(name, resource.RLIM_INFINITY)

        def well(status: StatusReport) -> bool:
            return not status.trouble and all(line.alive and line.ready for line in status.nodes)

        self.watch.wait_for("writes succeed again after a full disk", well, RECOVER_S)
        return time.monotonic() - begun

    def _limit_files(self, name: str, limit: int) -> None:
        resource.prlimit(
            self._member(name).pid, resource.RLIMIT_FSIZE, (limit, resource.RLIM_INFINITY)
        )

    def _member(self, name: str) -> Member:
        return self.cluster.directory if name == DIRECTORY else self.cluster.nodes[name]

    def _last(self, seconds: tuple[int, int]) -> None:
        time.sleep(self._draw.between(*(1_000 * bound for bound in seconds)) / 1_000)


def largest_file(folder: Path) -> int:
    return max(path.stat().st_size for path in folder.rglob("*") if path.is_file())


class SoakRun(JobRun):
    """A timed workload run that also checks for data loss, inconsistency and leaks."""

    # Shared stores are scanned every ten seconds, and an orphan is freed after the second scan.
    quiet_s = 90.0

    @property
    def histories(self) -> Path:
        """The folder of all clients' histories, with one file per `HISTORY_FILE_MINUTES`."""
        return self.data / "histories"

    def _prepare(self) -> ClusterOptions:
        self.histories.mkdir()
        for part in range(int(self.options.minutes / PART_MINUTES) + PARTS_MORE):
            at_ns = time.monotonic_ns() + part * PART_MINUTES * MINUTE_NS
            history_file(self.histories, at_ns).write_text(FIRST_LINE, encoding="utf-8")
        shown = ("minutes", "clients", "group_blocks", "block_bytes")
        self.report.settings = {name: getattr(self.options, name) for name in shown} | VALUES
        self._todo.clear()
        self._handed_out = 0
        self._kept = 0
        self._lost: list[GroupId] = []
        return ClusterOptions(NODES, self.data, VALUES, stores=(STORE,))

    def _faults(self, cluster: LocalCluster, watch: Watch, team: Team) -> Faults:
        return SoakFaults(
            self.options.seed,
            time.monotonic() + 60 * self.options.minutes,
            cluster,
            watch,
            self._progress,
            kill_holder=self._kill_holder,
            clients=lambda: [one for one in team.workers if not one.task],
            say=self._say,
        )

    def _share_done(self) -> float:
        return (time.monotonic() - self._begun) / (60 * self.options.minutes)

    def _hand_out(self, team: Team, faults: Faults) -> None:
        """Refill the request queue, which never runs out in a soak test, and assign requests."""
        while len(self._todo) < self.options.clients:
            self._todo.append(self._handed_out)
            self._handed_out += 1
        super()._hand_out(team, faults)

    def _client_job(self, cluster: LocalCluster, name: str, place: int) -> ClientJob:
        return evolve(
            super()._client_job(cluster, name, place), soak=True, history=str(self.histories)
        )

    def _start_helpers(self, team: Team, cluster: LocalCluster) -> None:
        super()._start_helpers(team, cluster)
        job = asdict(self._client_job(cluster, "keeper", 0))
        team.add(
            Worker.start(
                "keeper",
                "pinfold.workloads.hold_checker",
                job,
                self.data / "logs" / "keeper.log",
                "keep",
            )
        )

    def _take(self, worker: Worker, line: dict[str, Any] | None) -> None:
        super()._take(worker, line)
        if line is not None and "kept" in line:
            self._kept += line["kept"]
            self._lost += [GroupId(bytes.fromhex(group)) for group in line["lost"]]

    def _count(self, watch: Watch, faults: Faults) -> None:
        assert isinstance(faults, SoakFaults)
        super()._count(watch, faults)
        self.note_losses(self._lost, self._kept, faults.risks)

    def note_losses(self, lost: Sequence[GroupId], kept: int, risks: Mapping[GroupId, str]) -> None:
        """Report the `lost` groups out of `held_count` held ones, and fail on an unexplained loss.

        `risks` gives the allowed cause for each group that may be lost.
        """
        by_rule = Counter(risks.get(group, "") for group in lost)
        self.report.losses = {"acknowledged and held": kept} | {
            rule: by_rule[rule] for rule in RULES
        }
        if by_rule[""]:
            first = next(group for group in lost if group not in risks)
            self._violated(
                f"DUR-1: {by_rule['']} held groups were lost unexpectedly, including {first.hex()}"
            )

    def _judge(self, cluster: LocalCluster) -> None:
        super()._judge(cluster)
        for name, found in self.report.growth.items():
            if not found.flat and self.options.minutes >= FLAT_MINUTES:
                self._violated(
                    f"{name} grows: {found.before} in the second quarter of the run, "
                    f"{found.after} in the last"
                )
        files = [
            str(path)
            for path in sorted(self.histories.iterdir())
            if path.stat().st_size > len(FIRST_LINE)
        ]
        command = [sys.executable, "-P", "-m", "pinfold", "history", "check", *files]
        checked = subprocess.run(
            command, capture_output=True, text=True, check=False, env=Worker.environment()
        )
        said = (checked.stdout or checked.stderr).strip()
        self._say(said)
        if checked.returncode != 0:
            self._violated(f"the client history is inconsistent: {said[-2000:]}")
