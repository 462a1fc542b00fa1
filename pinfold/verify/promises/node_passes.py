"""The rules that a node's inventories and scrubs, which span several steps, omit no copy."""

from __future__ import annotations

from math import ceil

from pinfold.core import effects, events, reports
from pinfold.core.ids import CopyId, Tier
from pinfold.core.node.state import NodeState, OpKind
from pinfold.verify.promises.node_step import (
    NodeStep,
    is_verified,
    list_local_copies,
    on_active_node,
)
from pinfold.verify.promises.records import list_differing_fields, list_wrong_fields
from pinfold.verify.promises.rules import require


def _list_parts(step: NodeStep) -> list[reports.Inventory]:
    return [each for each in step.list_sent(reports.Inventory) if not each.page]


def _is_within(key: CopyId, remaining: tuple[CopyId, CopyId]) -> bool:
    after, last = remaining
    return after < key <= last


@on_active_node(reports.Inventory)
def check_inventory_lists_each_copy_once(step: NodeStep) -> None:
    """INV-1: each copy that an inventory still owes is listed now, or is left for a later part."""
    parts = _list_parts(step)
    if not parts:
        return
    owed = list_local_copies(step.after)
    if step.old_link.sending and step.is_tick:
        owed = [key for key in owed if _is_within(key, step.old_link.sending.remaining)]
    covered = [entry.copy for part in parts for entry in part.entries]
    if step.link.sending:
        covered += [key for key in owed if _is_within(key, step.link.sending.remaining)]
    require(covered == owed, "INV-1", "an inventory skips or repeats a copy")


@on_active_node(reports.Inventory)
def check_inventory_parts_follow_each_other(step: NodeStep) -> None:
    """INV-1: parts are numbered without a gap, and all name the last order before the first."""
    parts = _list_parts(step)
    if not parts:
        return
    old = step.old_link
    if old.sending and step.is_tick:
        first = old.sending.message
    else:
        first = parts[0]
        count = max(1, ceil(len(list_local_copies(step.after)) / step.config.inventory_part))
        wrong = list_wrong_fields(
            first, part=0, parts=count, snapshot=old.snapshot + 1, number=step.link.number
        )
        require(not wrong, "INV-1", "an inventory starts wrongly: {}", wrong)
    for number, part in enumerate(parts, first.part):
        wrong = list_differing_fields(part, first, ("snapshot", "number", "parts"))
        require(part.part == number and not wrong, "INV-1", "{} is not part {}", part, number)
    following = step.link.sending.message.part if step.link.sending else first.parts
    require(following == first.part + len(parts), "INV-1", "an inventory skips or repeats a part")
    require(step.link.snapshot == first.snapshot, "INV-1", "two inventories would share a number")


@on_active_node(events.Tick)
def check_scrub_timers_run(step: NodeStep) -> None:
    """TIME-1: a scrub that is due schedules the next, and a tick leaves none of it overdue."""
    state = step.after
    if state.scrub_queue or state.scrub_pass:
        require(state.scrub_read_at > step.now, "TIME-1", "a scrub's read is overdue")
    if step.config.scrub_ms and step.before.scrub_at <= step.now:
        require(state.scrub_at == step.now + step.config.scrub_ms, "TIME-1", "a scrub is skipped")


@on_active_node(events.Tick)
def check_scrub_reads_each_file_once(step: NodeStep) -> None:
    """BYTES-1: once a scrub is due, each file stays scheduled until it is read."""
    before = step.before
    if not step.config.scrub_ms or Tier.SSD not in before.spares:
        return
    is_starting = 0 < before.scrub_at <= step.now and not before.scrub_pass
    reading = _list_scrubbed_copies(step.after)
    for key in before.lru[Tier.SSD]:
        if key not in reading:
            is_owed = is_starting or _is_scheduled(before, key)
            require(
                _is_scheduled(step.after, key) == is_owed,
                "BYTES-1",
                "a scrub skips or repeats {}",
                key,
            )


def _is_scheduled(state: NodeState, key: CopyId) -> bool:
    is_ahead = state.scrub_pass is not None and _is_within(key, state.scrub_pass)
    return is_ahead or state.scrub_queue.get(key, False)


def _list_scrubbed_copies(state: NodeState) -> list[CopyId]:
    return [op.copy for op in state.ops.values() if op.kind is OpKind.LOAD and not op.client]


@on_active_node(events.Tick)
def check_scrub_keeps_its_pace(step: NodeStep) -> None:
    """TIME-1: a scrub reads one file at a time, with the configured pause."""
    if step.list_io(effects.LoadBlocks):
        require(_may_scrub(step), "TIME-1", "a scrub reads too fast")
        due = step.now + step.config.read_back_ms
        require(step.after.scrub_read_at == due, "TIME-1", "a scrub has the wrong pause")


@on_active_node(events.Tick)
def check_scrub_verifies_whole_file(step: NodeStep) -> None:
    """BYTES-1: a scrub hashes all of the next queued file, unless a read has made that needless."""
    if not (step.before.scrub_queue and _may_scrub(step)):
        return
    key, is_required = next(iter(step.before.scrub_queue.items()))
    copy = step.before.copies.get(key)
    if copy and is_verified(copy) and (is_required or not copy.checksums):
        loads = step.list_io(effects.LoadBlocks)
        require([load.instance.copy for load in loads] == [key], "BYTES-1", "a scrub skips {}", key)
        (load,) = loads
        is_whole = len(load.blocks) == len(copy.spec.sizes)
        require(is_whole and not load.unverified, "BYTES-1", "a scrub starts {}", load)


def _may_scrub(step: NodeStep) -> bool:
    return step.before.scrub_read_at <= step.now and not _list_scrubbed_copies(step.before)
