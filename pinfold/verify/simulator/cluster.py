"""The parts of a simulated cluster that its checks compare: processes, storage and the model."""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

from pinfold.core.client import Client
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryState
from pinfold.core.ids import CopyId
from pinfold.core.node import Node
from pinfold.transport.virtual_time import VirtualTime
from pinfold.verify.promises import observe
from pinfold.verify.reference import Reference
from pinfold.verify.simulator.config import DIRECTORY, ClusterShape, make_directory_config
from pinfold.verify.simulator.faulty_io import FaultCounts, SimStore, SimTier
from pinfold.verify.simulator.probes import Prober
from pinfold.verify.simulator.process import SimProcess
from pinfold.verify.simulator.trace import Trace


class Commit(NamedTuple):
    """The directory's state and the reference model at one commit."""

    state: DirectoryState
    model: Reference


class Cluster(VirtualTime):
    """A simulated cluster at one instant. `World` runs it."""

    def __init__(self, shape: ClusterShape, trace: Trace) -> None:
        self.shape = shape
        self.trace = trace
        self.counts = FaultCounts()
        self.config = shape.apply_settings("directory", make_directory_config(shape))
        self.store = SimStore(RECORD_TYPES, store_id="model", sync=shape.memory)
        self.members: dict[str, SimProcess] = {}
        self.deposed: SimProcess | None = None
        """A superseded directory that is unaware of its successor and still gets messages."""
        self.disks: dict[str, SimTier] = {}
        self.damaged: dict[CopyId, None] = {}
        """The copies whose data an injected fault corrupted, deleted or made unreadable."""
        self.remote = SimTier(self.counts, self.damaged, durable=True)
        self.remote.keeps_freed_bytes = False
        self.duplicated: set[str] = set()
        """The node names that two processes have used. A purge or restore reaches only one."""
        self.model = Reference(self.config, observe(self.config, Directory.blank("")))
        """The reference model, as of the latest step of the latest directory."""
        self.stale_model: Reference | None = None
        """The model of a directory that runs on a rolled-back store."""
        self.durable: Commit | None = None
        """The latest commit that is known to have succeeded."""
        self.committed: list[Commit] = []
        """The commits after `durable`, each of which may or may not survive a crash."""
        self.prober = Prober(shape.seed) if shape.settings else None
        """Only swarm runs look ahead."""
        self.checks: list[Callable[[], None]] = []

    @property
    def directory(self) -> Directory | None:
        process = self.members.get(DIRECTORY)
        return None if process is None else process.machine

    @property
    def is_directory_healthy(self) -> bool:
        return DIRECTORY in self.members and not (self.deposed or self.store.is_faulty)

    def nodes(self) -> list[SimProcess]:
        return [process for process in self.members.values() if isinstance(process.machine, Node)]

    def clients(self) -> list[SimProcess]:
        return [process for process in self.members.values() if isinstance(process.machine, Client)]

    def is_alive(self, process: SimProcess) -> bool:
        return self.members.get(process.address) is process or self.deposed is process
