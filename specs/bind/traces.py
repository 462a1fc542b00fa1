"""Trace validation: TLC checks random, fault-injected runs of the embedded cluster in one batch.

Every step must map to an action of the model, and every action must occur in an accepted trace. One
trace is corrupted on purpose, and must be rejected at the corrupted event.
"""

from __future__ import annotations

import random
import re
import time
from pathlib import Path
from typing import Any

import tlc
from attrs import define, field
from recorder import RecordedCluster, Trace, TraceEvent
from slices import BUDGETS, ModelConfiguration
from world import CHECKSUMS, MANIFEST, NEVER_MS, SPEC, client_name, model_phase_of_copy

from pinfold.core import commands
from pinfold.core.client.calls import Call, CloseSessionOp, Do, GetGroup, PutGroup
from pinfold.core.client.state import ClientConfig
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.ids import GroupId, HoldKind, NodeName, Peer, Tier
from pinfold.core.node.state import get_tier_usage
from pinfold.core.reports import Register
from pinfold.core.requests import EndWrite, Write
from pinfold.embedded import DIRECTORY, EmbeddedConfig
from pinfold.transport.inproc import Faults

TRACE_SLICE = ModelConfiguration(
    "traced",
    "what is recorded",
    2,
    3,
    5,
    dict.fromkeys(BUDGETS, 1_000_000),
    pins=1_000,
    touch=1_000,
)
DIRECTORY_CONFIG = DirectoryConfig(
    grace_ms=0,
    backoff_ms=0,
    high=1000,
    low=1000,
    repair_ms=NEVER_MS,
    absent_limit_ms=4_000,
    node_lease_ms=1_500,
    write_ms=1_500,
    move_ms=1_500,
)
NETWORK_FAULTS = Faults(loss=0.1, duplicate=0.1, reorder=0.2, reorder_ms=300, delay_ms=(0, 20))
NODE_LINK_FAULTS = Faults(loss=0.15, delay_ms=(0, 400))


def record_random_trace(seed: int, events_max: int) -> Trace:
    """Run a cluster with random operations and faults, and return up to `events_max` events."""
    rng = random.Random(seed)
    config = EmbeddedConfig(
        nodes=("n1", "n2"),
        tiers=((Tier.DRAM, 64),),
        directory=DIRECTORY_CONFIG,
        seed=seed,
        heartbeat_ms=300,
        inventory_ms=900,
        checks=False,
    )
    cluster = RecordedCluster(config, TRACE_SLICE, seed)
    clients = [f"client/s{s}" for s in range(1, TRACE_SLICE.sessions + 1)]
    for client in clients:
        settings = {"lease_ms": 4_000, "keep_session": True, "timeout_ms": 3_000, "seed": seed}
        settings["batch_max"] = 1  # the model has no batches
        cluster.add_client(ClientConfig(Peer(client), (DIRECTORY,), f"{client}-1", **settings))
    cluster.advance(50)
    for client in clients:
        cluster.call(client, Do(commands.Ref(GroupId(b"nobody"))))
    cluster.advance(50)
    cluster.start_recording()
    if rng.random() < 0.7:
        cluster.wire.set_all_faults(
            NETWORK_FAULTS if rng.random() < 0.7 else Faults(delay_ms=(0, 30))
        )
    for source, target in (("node/n1", "node/n2"), ("node/n2", "node/n1")):
        cluster.wire.set_faults(source, target, NODE_LINK_FAULTS)
    workload = RandomWorkload(cluster, rng, clients)
    while (
        len(cluster.trace.events) < events_max
        and not cluster.trace.end_reason
        and workload.iterations < 400
    ):
        workload.run_once()
    del cluster.trace.events[events_max:]
    while cluster.trace.events and cluster.trace.events[-1].observed is None:
        cluster.trace.events.pop()
    return cluster.trace


OPERATION_KINDS = (
    *("put",) * 6,
    "create",
    *("get",) * 6,
    *("move",) * 6,
    *("cancel",) * 2,
    *("replicate",) * 3,
    *("drop",) * 2,
    *("evict",) * 2,
    *("wait",) * 2,
    *("ref",) * 2,
    *("pin",) * 2,
    *("release",) * 4,
)
"""The kinds of client operation, each repeated according to its weight."""


class RandomWorkload:
    """The random client operations and faults of one run."""

    def __init__(self, cluster: RecordedCluster, rng: random.Random, clients: list[str]) -> None:
        self.cluster = cluster
        self.rng = rng
        self.clients = clients
        self.iterations = 0
        self.calls = 0

    def run_once(self) -> None:
        self.iterations += 1
        rng = self.rng
        cluster = self.cluster
        draw = rng.random()
        if draw < 0.62 and self.clients:
            self.calls += 1
            cluster.tell(
                rng.choice(self.clients), Call(self.calls, self._choose_operation(), 3_000)
            )
        elif draw < 0.65:
            cluster.restart_node(rng.choice(("n1", "n2")))
        elif draw < 0.68:
            cluster.crash_directory()
            cluster.start_directory()
        elif draw < 0.70 and len(self.clients) > 1:
            gone = self.clients.pop()
            if rng.random() < 0.5:
                cluster.remove_client(gone)
            else:
                self.calls += 1
                cluster.tell(gone, Call(self.calls, CloseSessionOp(), 3_000))
        elif draw < 0.75:
            self._partition_node(rng.choice(("n1", "n2")))
        elif draw < 0.77:
            self._inject_late_register(rng.choice(("n1", "n2")))
        elif draw < 0.80:
            self._inject_late_end_write(rng.choice(("n1", "n2")))
        elif draw < 0.81:
            self._inject_repeated_write("n1")
        cluster.advance(rng.choice((0, 1, 5, 20, 60, 200, 400)))

    def _partition_node(self, name: str) -> None:
        """Partition a node from the directory for a random time."""
        self.cluster.wire.partition_peers(f"node/{name}", DIRECTORY)
        self.cluster.advance(self.rng.choice((300, 2_000, 5_500)))
        self.cluster.wire.heal_partition(f"node/{name}", DIRECTORY)

    def _inject_late_register(self, name: str) -> None:
        """Deliver a duplicate of an earlier `Register` after the node's lease has expired.

        The response is lost, so the directory has a registration that the node is unaware of.
        """
        cluster = self.cluster
        wire = cluster.wire
        config = cluster.node(name).config
        if not cluster.has_sent_register_message(name):
            return
        wire.partition_peers(config.address, DIRECTORY)
        cluster.advance(2_500)
        state = cluster.node(name).state
        boot = f"{name}-{cluster.boots[name]}"
        cluster.inject_message(
            Register(
                config.name,
                boot,
                config.address,
                config.capacity,
                get_tier_usage(state),
                config.stores,
            )
        )
        wire.heal_partition(config.address, DIRECTORY)

    def _inject_late_end_write(self, name: str) -> None:
        """Deliver an `EndWrite` for an already verified copy, so that the node reports `Sealed`.

        A copy fetched from another node is preferred, because its earlier report was `CopyDone`,
        not `Sealed`.
        """
        state = self.cluster.node(name).state
        verified = sorted(
            (copy.writer != "", copy.id)
            for copy in state.copies.values()
            if model_phase_of_copy(state, copy) == "verified"
        )
        if verified:
            end = EndWrite(client_name(1), "again", verified[0][1], MANIFEST)
            self.cluster.inject_message(end, f"node/{name}")

    def _inject_repeated_write(self, name: str) -> None:
        """Write a block twice, as a streaming writer may.

        A put cannot cause this, because its last block also ends the write.
        """
        state = self.cluster.node(name).state
        for copy in [
            copy for copy in state.copies.values() if model_phase_of_copy(state, copy) == "reserved"
        ]:
            for token in ("first", "second"):
                self.cluster.inject_message(
                    Write(copy.writer, token, copy.id, (0,), CHECKSUMS), f"node/{name}"
                )
                self.cluster.advance(50)

    def _choose_operation(self) -> Any:
        rng = self.rng
        state = self.cluster.state
        node = NodeName(rng.choice(("n1", "n2")))
        copies = state.copies.get(SPEC.group, ())
        group = state.groups.get(SPEC.group)
        kind = rng.choice(OPERATION_KINDS)
        if kind == "put":
            return PutGroup(SPEC, CHECKSUMS, node=node, keep_pin=rng.random() < 0.2)
        if kind == "create":
            return Do(commands.Create(SPEC, node, request="r"))
        if kind == "get":
            return GetGroup(SPEC.group, near=node)
        if kind == "move":
            return Do(commands.Move(SPEC.group, node, allow_pinned=rng.random() < 0.5))
        if kind == "cancel" and group is not None:
            return Do(commands.CancelMove(SPEC.group, group.target))
        if kind == "replicate":
            return Do(commands.Replicate(SPEC.group, node))
        if kind == "drop" and copies:
            return Do(commands.DropReplica(SPEC.group, rng.choice(copies).id))
        if kind in ("evict", "wait"):
            return Do(commands.Evict(SPEC.group, wait=kind == "wait"))
        if kind == "ref":
            return Do(commands.Ref(SPEC.group, request="r"))
        if kind == "pin":
            return Do(commands.Pin(SPEC.group, near=node, request="r"))
        return self._choose_unpin_or_unref()

    def _choose_unpin_or_unref(self) -> Any:
        holds = sorted(self.cluster.state.holds)
        if not holds or self.rng.random() < 0.4:
            return Do(commands.ReleaseRequest("r"))
        hold = self.cluster.state.holds[self.rng.choice(holds)]
        return Do(commands.Unpin(hold.id) if hold.kind is HoldKind.PIN else commands.Unref(hold.id))


def format_tla_value(value: Any) -> str:
    """Format a Python value as TLA+ source."""
    if isinstance(value, bool):
        return "TRUE" if value else "FALSE"
    if isinstance(value, str):
        return f'"{value}"'
    if isinstance(value, tuple):
        return "<<" + ", ".join(format_tla_value(item) for item in value) + ">>"
    if isinstance(value, frozenset):
        return "{" + ", ".join(format_tla_value(item) for item in sorted(value)) + "}"
    return str(value)


def format_traces_module(traces: list[list[TraceEvent]]) -> str:
    lines = [
        "<<"
        + ",\n".join(
            format_tla_value((event.name, event.arguments, event.observed or ()))
            for event in events
        )
        + ">>"
        for events in traces
    ]
    return (
        "---- MODULE pinfold_traces ----\nEXTENDS Naturals\nTraces == <<\n"
        + ",\n".join(lines)
        + "\n>>\n====\n"
    )


TRACE_CONFIG = TRACE_SLICE.format_tlc_config("INVARIANT Safe").replace(
    "SPECIFICATION Spec", "SPECIFICATION TSpec"
)


def check_traces(traces: list[list[TraceEvent]], folder: Path) -> tuple[set[int], tlc.TlcResult]:
    """Run TLC on the traces, and return the indices of the accepted ones and TLC's result."""
    root = TRACE_SLICE.format_tla_module().replace("EXTENDS pinfold", "EXTENDS pinfold_trace")
    tlc.write_model_files(
        folder,
        traced__tla=root,
        traced__cfg=TRACE_CONFIG,
        pinfold_traces__tla=format_traces_module(traces),
    )
    verdict = tlc.run_tlc(folder, "traced")
    accepted = {int(number) - 1 for number in re.findall(r'<<"ACCEPTED", (\d+)>>', verdict.text)}
    return accepted, verdict


@define
class ValidationResult:
    """The result of validating a batch of traces.

    `names` counts the actions in accepted traces. `corrupted_at` is the event that was corrupted on
    purpose, and `refused_at` the event at which TLC rejected that trace.
    """

    traces: int = 0
    events: int = 0
    accepted: int = 0
    seconds: float = 0.0
    names: dict[str, int] = field(factory=dict)
    corrupted_at: int = 0
    refused_at: int = 0
    differences: list[str] = field(factory=list)


def corrupt_trace(events: list[TraceEvent]) -> tuple[list[TraceEvent], int]:
    """Corrupt one observation in the second half of a trace.

    Return the new trace and the position of the corrupted event, from 1.
    """
    for index in range(len(events) // 2, len(events)):
        event = events[index]
        if event.observed is not None and isinstance(event.observed[0], str):
            observed = (*event.observed[:2], event.observed[2] + 1, *event.observed[3:])
            return [
                *events[:index],
                TraceEvent(event.name, event.arguments, observed),
                *events[index + 1 :],
            ], index + 1
    raise ValueError("no directory step in the second half of the trace")


def validate_random_traces(
    count: int, events_max: int, folder: Path, seed: int = 1
) -> ValidationResult:
    """Record `count` traces, add a corrupted one, and validate them all with TLC."""
    started = time.monotonic()
    result = ValidationResult()
    recorded = [record_random_trace(seed + index, events_max) for index in range(count)]
    batch = [trace.events for trace in recorded if len(trace.events) >= 2]
    longest = max(range(len(batch)), key=lambda index: len(batch[index]))
    corrupted, result.corrupted_at = corrupt_trace(batch[longest])
    accepted, verdict = check_traces([*batch, corrupted], folder)
    if verdict.violated:
        details = verdict.text[verdict.text.index("Error:") :][:6000]
        result.differences.append(f"a recorded trace violates {verdict.violated}:\n{details}")
    result.traces = len(batch)
    result.events = sum(len(events) for events in batch)
    result.accepted = len(accepted - {len(batch)})
    for index in sorted(accepted - {len(batch)}):
        for event in batch[index]:
            result.names[event.name] = result.names.get(event.name, 0) + 1
    if len(batch) in accepted:
        result.differences.append("the corrupted trace was accepted")
    _, single = check_traces([corrupted], folder)
    result.refused_at = single.depth
    if result.refused_at != result.corrupted_at:
        result.differences.append(
            f"the trace was corrupted at event {result.corrupted_at} but rejected at "
            f"{result.refused_at}"
        )
    for index in [index for index in range(len(batch)) if index not in accepted][:3]:
        _, single = check_traces([batch[index]], folder)
        details = "\n".join(
            f"  {n}: {event.name}{event.arguments} {event.observed}"
            for n, event in enumerate(batch[index][: single.depth], 1)
        )
        result.differences.append(
            f"a recorded trace is not a behavior of the model, at event {single.depth}:\n{details}"
        )
    result.seconds = time.monotonic() - started
    return result
