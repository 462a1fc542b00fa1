"""A directory that a test brings into a state with real events, to then call one function on it.

Unlike `DirectoryHarness`, it does not check and reload the whole state after each event.
"""

from __future__ import annotations

from typing import Any

from attrs import evolve

from pinfold.core import commands
from pinfold.core.answers import Answered, Created, Refused
from pinfold.core.directory.context import StepContext
from pinfold.core.directory.policy import ranking
from pinfold.core.directory.records import indexes, quotas
from pinfold.core.directory.records.quotas import is_live_group
from pinfold.core.directory.state import Copy, Group, NodeReadRates
from pinfold.core.effects import Ready
from pinfold.core.errors import Refusal
from pinfold.core.ids import GroupId, NodeName, Role, group_id
from pinfold.core.reports import Part, Symptom
from tests.support.bare_directory import NO_ALARM, NOW
from tests.support.directory_harness import BLOCK, N1, DirectoryHarness, make_spec

N4, N5 = NodeName("n4"), NodeName("n5")


def sized_spec(name: str, slots: int = 1, tenant: str = "t", **more: Any) -> commands.Spec:
    spec = make_spec(name, **more)
    key = evolve(spec.key, tenant=tenant)
    return evolve(spec, group=group_id(key), key=key, sizes=(BLOCK * slots,))


def summarize(answer: Any) -> tuple[str, str, int] | None:
    """Return the reason, check and retry delay of a refusal, or None for any other answer."""
    refusal = answer.refusal if isinstance(answer, Refused) else answer
    if not isinstance(refusal, Refusal):
        return None
    return refusal.reason, refusal.check, refusal.retry_after_ms


class StagedDirectory(DirectoryHarness):
    """The clock starts at `NOW`. By default, groups are evicted in the order of their creation."""

    def __init__(self, *nodes: NodeName, **config: Any) -> None:
        self.ids: dict[str, GroupId] = {}
        self._context: StepContext | None = None
        super().__init__(*nodes, **{"eviction": "fifo", "checks": False, **config})

    def _start_term(self) -> None:
        self.state.meta = evolve(self.state.meta, clock_ms=max(NOW, self.state.meta.clock_ms))
        super()._start_term()

    def _keep_revision_of_context(self) -> None:
        if self._context is not None:
            self.state.meta = evolve(self.state.meta, revision=self._context.revision)
            self._context = None

    def step(self, event: Any) -> Ready:
        self._keep_revision_of_context()
        self.ready = self.directory.step(event, self.now)
        return self.ready

    def send_command(self, command: commands.Command) -> Answered:
        replies = [reply.message for reply in self.step(command).reply]
        (answered,) = [reply for reply in replies if isinstance(reply, Answered)]
        return answered

    def context(self, tenant: str = "", **config: Any) -> StepContext:
        """Begin a step with these settings, and without counters, alarm or requested evictions."""
        self._keep_revision_of_context()
        state = self.state
        self.config = self.directory.config = evolve(self.config, **config)
        quotas.recount_all_quota_usage(state, self.config)
        ranking.rebuild_ranks(state, self.config)
        state.counters = {}
        state.evictor.pressure = {}
        state.evictor.quota_pressure = {}
        state.alarm_at = NO_ALARM
        meta = state.meta
        self._context = StepContext(state, self.config, meta.clock_ms, meta.revision, tenant)
        return self._context

    def add(
        self, name: str, node: NodeName = N1, *replicas: NodeName, copies: int = 0, **spec: Any
    ) -> GroupId:
        """Store a group on `node` and on `replicas`, and promise it `copies` copies."""
        created = self.execute(commands.Create(sized_spec(name, **spec), node, pin=False))
        assert isinstance(created, Created), created
        assert created.node == node
        self.report_write_verified(created.copy)
        group = self.ids[name] = created.group
        for target in replicas:
            self.report_copy_done(self.execute(commands.Replicate(group, target)).copy)
        if copies:
            self.change_group(name, wanted_copies=copies)
        return group

    def fill(self, names: str, node: NodeName = N1, *, chain: bool = False, **spec: Any) -> None:
        """Store one group per letter. With `chain`, each is the parent of the next."""
        parent = None
        for name in names:
            group = self.add(name, node, parent=parent, **spec)
            parent = group if chain else None

    def evicted(self) -> str:
        groups = self.state.groups
        return "".join(
            name
            for name, group in self.ids.items()
            if group not in groups or not is_live_group(groups[group])
        )

    def nodes_of(self, name: str, role: Role) -> list[NodeName]:
        return [copy.node for copy in self.state.copies[self.ids[name]] if copy.role is role]

    def incoming(self) -> dict[str, NodeName]:
        """Return the target of each group that is being moved or replicated."""
        return {name: node for name in self.ids for node in self.nodes_of(name, Role.INCOMING)}

    def change_node(self, name: NodeName, **fields: Any) -> None:
        self.state.nodes[name] = evolve(self.state.nodes[name], **fields)

    def change_link(self, name: NodeName, **fields: Any) -> None:
        self.state.membership.links[name] = evolve(self.state.membership.links[name], **fields)

    def change_group(self, name: str, **fields: Any) -> None:
        group = self.state.groups[self.ids[name]]
        self._replace_record(evolve(group, **fields), self.state.copies[group.id])

    def change_copy(self, name: str, index: int, **fields: Any) -> None:
        copies = list(self.state.copies[self.ids[name]])
        copies[index] = evolve(copies[index], **fields)
        self._replace_record(self.state.groups[self.ids[name]], tuple(copies))

    def _replace_record(self, group: Group, copies: tuple[Copy, ...]) -> None:
        state = self.state
        indexes.update_group_counts(state, state.groups[group.id], state.copies[group.id], -1)
        indexes.update_group_counts(state, group, copies, 1)
        state.groups[group.id] = group
        state.copies[group.id] = copies
        indexes.refresh_group_background_work(state, group.id)

    def fail(self, name: NodeName, part: Part, subject: str = "", unreadable: bool = False) -> None:
        symptom = Symptom(part, subject, "fails", unreadable)
        self.change_link(name, symptoms=(*self.state.membership.links[name].symptoms, symptom))

    def set_reads(self, node: NodeName, load: int = 0, **rates: int) -> None:
        """Set a node's load and its groups' reads per 1,000 seconds, none by shared memory."""
        by_group = {self.ids[name]: (rate, rate) for name, rate in rates.items()}
        self.state.balancer.read_rates[node] = NodeReadRates(NOW, load, by_group)
