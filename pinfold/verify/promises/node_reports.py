"""The rules that registrations, heartbeats and inventories describe a node as it is."""

from __future__ import annotations

from math import ceil
from typing import get_args

from pinfold.core import orders, reports
from pinfold.core.ids import Tier
from pinfold.core.node import registration
from pinfold.core.node.state import Guard, StorageOp, TierRoom
from pinfold.core.reports import Condition
from pinfold.verify.promises.node_step import NodeStep, find_tier, is_verified, on_active_node
from pinfold.verify.promises.records import list_differing_fields, list_wrong_fields
from pinfold.verify.promises.rules import require

REPORTS = get_args(reports.NodeReport)
ADVERTISED_SETTINGS = ("address", "capacity", "stores", "group_slots", "copies_max", "host")


def _get_heartbeat(step: NodeStep) -> reports.Heartbeat:
    """Return the step's first heartbeat, which takes the reads. A second one only adds news."""
    heartbeat: reports.Heartbeat = step.list_sent(reports.Heartbeat)[0]
    return heartbeat


@on_active_node(*REPORTS)
def check_report_identifies_node(step: NodeStep) -> None:
    """ORDER-1: each message to the directory has the node's own identity and settings."""
    link = step.link
    own = {name: getattr(step.config, name) for name in ADVERTISED_SETTINGS}
    own.update(node=step.config.name, boot=step.boot, cluster=link.cluster)
    own.update(term=link.term, incarnation=link.incarnation, over=link.over)
    for send in step.ready.send:
        if type(send.message) in REPORTS:
            wrong = [
                name for name, each in own.items() if getattr(send.message, name, each) != each
            ]
            require(not wrong, "ORDER-1", "{} has the wrong {}", send.message, wrong)


@on_active_node(reports.Heartbeat)
def check_heartbeat_repeats_facts(step: NodeStep) -> None:
    """ORDER-1: a heartbeat confirms the last order, and repeats each unacknowledged fact."""
    heartbeat = _get_heartbeat(step)
    wrong = list_wrong_fields(heartbeat, number=step.link.number, last=False)
    require(not wrong, "ORDER-1", "{} is wrong: {}", heartbeat, wrong)
    for fact in step.before.unacked_facts.values():
        if step.after.unacked_facts.get(fact.copy) is fact:
            require(fact in heartbeat.facts, "ORDER-1", "a report is not repeated")


@on_active_node(reports.Heartbeat)
def check_heartbeat_reports_reads_once(step: NodeStep) -> None:
    """TTL-1: a heartbeat reports the copies that were read since the last one, and how."""
    heartbeat = _get_heartbeat(step)
    reported = [copy for copy, _ in heartbeat.reads]
    if step.config.reads_told_max > 1:  # or a read in this step may have displaced the other
        require(step.before.reads.keys() <= set(reported), "TTL-1", "a heartbeat omits a read")
    require(not (step.after.reads or step.after.shared_reads), "TTL-1", "a read would count twice")
    chunks = sum(step.before.reads.values())
    require(heartbeat.chunks_read == chunks or step.op, "TTL-1", "chunk hits are misreported")
    shared = []
    for copy in reported:
        length = len(step.after.copies[copy].spec.chunks) if copy in step.after.copies else 1
        shared.append(ceil(step.before.shared_reads.get(copy, 0) / length))
    if heartbeat.shared or any(shared):
        require(list(heartbeat.shared) == shared, "TTL-1", "shared-memory reads are misreported")


@on_active_node(reports.Heartbeat)
def check_heartbeat_lists_stuck_work(step: NodeStep) -> None:
    """QUERY-2: a heartbeat lists overdue guards and I/O, failed releases and unreadable tiers."""
    state = step.after
    lines = _get_heartbeat(step).stuck
    running: list[Guard | StorageOp] = [*state.guards.values(), *state.ops.values()]
    overdue = [each for each in running if each.since + step.config.guard_stuck_ms <= step.now]
    unreadable = state.unreadable_since.keys() & set(Tier)
    count = len(overdue) + len(state.release_retries) + len(unreadable)
    for tier, _ in state.queued_releases:
        count += bool(state.release_retries) or tier in state.unwritable_tiers
    require(
        len(lines) == min(count, step.config.stuck_max), "QUERY-2", "{} are not {}", lines, count
    )
    if count <= step.config.stuck_max:
        for each in overdue:
            age = f" {step.now - each.since} ms"
            is_named = any(f" {each.copy} " in line and age in line for line in lines)
            require(is_named, "QUERY-2", "{} omit {}", lines, each)


@on_active_node(reports.Heartbeat)
def check_heartbeat_lists_guarding_peers(step: NodeStep) -> None:
    """USE-1: a heartbeat names the peers that hold guards, so that it learns of their end."""
    listed = {f"peer:{name}/{incarnation}" for name, incarnation in _get_heartbeat(step).peers}
    owners = {
        guard.owner for guard in step.after.guards.values() if guard.owner.startswith("peer:")
    }
    require(listed == owners, "USE-1", "a peer is omitted")


@on_active_node(reports.Register, reports.Heartbeat)
def check_reported_space_is_true(step: NodeStep) -> None:
    """CAP-1: a node reports each tier's used slots, and those that the directory must not use."""
    # A tick sends its heartbeat before the work that it starts.
    if step.is_tick and list_differing_fields(
        step.before, step.after, ("slots", "shortfall", "surplus")
    ):
        return
    first, *_ = step.list_sent(reports.Register) + step.list_sent(reports.Heartbeat)
    fills = tuple([_measure_tier(step, room) for room in step.config.tiers])
    require(first.tiers == fills, "CAP-1", "{} are not {}", first.tiers, fills)


@on_active_node(reports.Heartbeat)
def check_unwritable_disk_is_reported(step: NodeStep) -> None:
    """CAP-1: exactly while its disk refuses writes, a node offers no more than its memory."""
    state = step.after
    closed = state.unwritable_tiers + state.lost_tiers
    memory = sum(pool.capacity for tier, pool in state.slots.items() if tier not in closed)
    for heartbeat in step.list_sent(reports.Heartbeat):
        allowed = range(memory + 1) if state.unwritable_tiers else [-1]
        require(heartbeat.memory_slots in allowed, "CAP-1", "{} misstates its memory", heartbeat)


def _measure_tier(step: NodeStep, room: TierRoom) -> reports.TierFill:
    state = step.after
    config = step.config
    missing = room.slots if room.tier in state.lost_tiers else state.shortfall.get(room.tier, 0)
    # The directory's capacity lacks the reserve, so the missing slots are scaled to it.
    short = ceil(missing * config.capacity / sum(each.slots for each in config.tiers))
    overhead = room.header_slots * len(state.lru[room.tier])
    if room.tier is next(iter(state.surplus.values()), None):
        # The directory must evict until the files of a shrunk tier fit into that tier alone.
        overhead += max(0, config.capacity - room.slots)
    pool = state.slots[room.tier]
    return reports.TierFill(room.tier, room.slots, pool.used, pool.quarantined, short, overhead)


@on_active_node(reports.Inventory)
def check_inventory_entries_are_true(step: NodeStep) -> None:
    """INV-1: an entry has its copy's condition and size, and once verified its hash and tier."""
    for inventory in step.list_sent(reports.Inventory):
        for entry in inventory.entries:
            copy = step.after.copies[entry.copy]
            slots = sum(count for place in copy.places for _, count in place.slots)
            wrong = list_wrong_fields(entry, condition=copy.condition, slots=slots)
            if is_verified(copy):
                wrong += list_wrong_fields(entry, manifest=copy.manifest, tier=find_tier(copy))
            require(not wrong, "INV-1", "{} is wrong: {}", entry, wrong)
            require(entry.spec in (None, copy.spec), "INV-1", "{} has another spec", entry)


@on_active_node(reports.Inventory)
def check_inventory_parts_are_bounded(step: NodeStep) -> None:
    """INV-1: a part has a valid number and, unless it is the last, a limited size."""
    for message in step.list_sent(reports.Inventory):
        require(0 <= message.part < message.parts, "INV-1", "{} is misnumbered", message)
        if not message.page and message.part + 1 < message.parts:
            require(
                len(message.entries) <= step.config.inventory_part, "INV-1", "a part is too long"
            )


@on_active_node(orders.Identify)
def check_identify_gets_its_specs(step: NodeStep) -> None:
    """INV-1: exactly the verified copies in an `Identify` get their spec, while it fits."""
    for inventory in step.list_sent(reports.Inventory):
        chars_left = registration.SPEC_CHARS_MAX  # type: ignore[attr-defined]
        for entry in inventory.entries:
            is_asked = entry.copy in step.order.copies and entry.condition is Condition.VERIFIED
            is_due = is_asked and chars_left > 0
            require(bool(entry.spec) == is_due, "INV-1", "{} gets {}", step.order, entry)
            if entry.spec:
                chars_left -= len(repr(entry.spec))


@on_active_node(orders.Identify)
def check_identify_gets_its_page(step: NodeStep) -> None:
    """INV-1: exactly an `Identify` for a page gets one, with the named copies that exist."""
    order = step.order
    pages = [each for each in step.list_sent(reports.Inventory) if each.page]
    listed = [[entry.copy for entry in page.entries] for page in pages]
    known = [key for key in order.copies if key in step.after.copies]
    require(listed == ([known] if order.page else []), "INV-1", "{} gets {}", order, pages)
