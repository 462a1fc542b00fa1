"""Canonical keys that decide when two directories, nodes or messages are the same state.

A key omits the following. Two states that differ only in these have the same future behavior, apart
from the omitted values.

- **Time.** Clocks do not advance in a world. The model checker fires timers at any moment and in
  any order, regardless of what is in flight, and the world's file limits how often a timer fires
  early. So a key records only whether each deadline has passed. A deadline that a step sets to "now
  + a duration" has not.
- **Statistics.** Counters, access times, the alarm, versions (`check_progress` compares them on
  whole states), an inventory's snapshot number (it separates the parts of different snapshots, and
  snapshots in a world have one part), and the count of registration attempts (it only spaces the
  retries). The *order* of last use is kept, because eviction depends on it.
- **Indexes.** An invariant already requires them to match the records. The order in which they list
  copies is kept.

Revisions, epochs, terms, incarnations, order numbers, job numbers and tokens are kept exactly,
because scripts and fault budgets bound them.
"""

from __future__ import annotations

from typing import Any

from pinfold.core import plain, reports
from pinfold.core.directory.state import Copy, DirectoryState, Group, Hold
from pinfold.core.node.state import Copy as NodeCopy
from pinfold.core.node.state import NodeState, Place
from pinfold.core.reports import Inventory

Key = tuple[Any, ...]


def _when(due: int, clock: int) -> int:
    """Return 0 if there is no deadline, 1 if it has passed, or 2 if it is in the future."""
    return 0 if due == 0 else 1 if due <= clock else 2


def _group(g: Group, clock: int) -> Key:
    return (
        g.id,
        int(g.state),
        g.epoch,
        int(g.reason),
        g.manifest,
        *g.target,
        *g.source,
        int(g.cause),
        g.leaving,
        g.writer,
        g.created,
        g.failures,
        g.move_after > clock,
        g.spec.request,
        g.spec.parent,
    )


def _copy(c: Copy, clock: int) -> Key:
    return (
        *c.id,
        c.node,
        int(c.tier),
        int(c.role),
        c.slots,
        c.incarnation,
        _when(c.due, clock),
        c.absent,
    )


def _hold(h: Hold) -> Key:
    return (*h.id, int(h.kind), h.group, *h.copy, h.request, h.lost, *h.run, *h.deaf)


def facts_key(state: DirectoryState) -> Key:
    """Return the canonical key of a directory's durable state."""
    meta = state.meta
    clock = meta.clock_ms
    return (
        meta.term,
        meta.revision,
        tuple([_group(state.groups[g], clock) for g in sorted(state.groups)]),
        tuple([tuple([_copy(c, clock) for c in state.copies[g]]) for g in sorted(state.groups)]),
        tuple([_hold(state.holds[h]) for h in sorted(state.holds)]),
        tuple([plain.pack(state.sessions[s]) for s in sorted(state.sessions)]),
        tuple([plain.pack(state.answers[a]) for a in sorted(state.answers)]),
        tuple([plain.pack(node) for node in state.nodes.values()]),
        tuple(sorted(state.session_leases)),
        tuple(sorted(state.node_leases)),
        tuple(sorted([(name, restored.revision) for name, restored in state.restored.items()])),
    )


def directory_key(state: DirectoryState) -> Key:
    """Return the canonical key of a running directory, including its volatile state."""
    clock = state.meta.clock_ms
    touched = sorted(state.access, key=state.access.__getitem__)
    return (
        facts_key(state),
        tuple(
            [(place, tuple([tuple(c) for c in there])) for place, there in state.copies_at.items()]
        ),
        tuple(state.ending),
        state.halted,
        tuple(
            [
                (name, k.seen, k.ready, tuple(map(plain.pack, k.tiers)), k.stuck, k.asked)
                for name, k in state.links.items()
            ]
        ),
        tuple(sorted(state.numbers.items())),
        tuple(sorted([(*c, number) for c, number in state.ordered.items()])),
        tuple(sorted([(*c, int(tier)) for c, tier in state.hints.items()])),
        tuple(
            [
                (name, s.node, s.number, s.revision, s.due > clock, s.sought)
                for name, s in state.scans.items()
            ]
        ),
        tuple(sorted(state.tidy.items())) if state.purges else (),
        tuple(state.waiters),
        tuple(sorted(state.pressure.items())),
        tuple(state.shrunk),
        tuple(state.easing.items()),
        tuple(
            [(tuple(map(plain.pack, one.commands)), one.claims) for one in state.deferred.values()]
        ),
        (tuple(state.slow_to_free), tuple(state.common_heads), tuple(state.prefetches.items())),
        tuple(sorted(state.crowding.items())),
        tuple(sorted(state.in_vain.items())),
        state.short_of_room,
        state.repair_at > clock,
        tuple(touched),
        tuple(state.session_due),
        tuple(state.node_due),
    )


def _place(p: Place) -> Key:
    return (int(p.instance.tier), p.slots, int(p.stage))


def _node_copy(c: NodeCopy) -> Key:
    ending = c.ending
    return (
        *c.id,
        c.spec.group,
        int(c.condition),
        tuple([_place(p) for p in c.places]),
        c.manifest,
        c.writer,
        c.store,
        c.stored,
        c.checksums,
        c.mapped,
        ending and (ending.client, ending.token, ending.manifest),
        int(c.failed),
        c.uncertain,
        c.wanted,
    )


def node_key(state: NodeState) -> Key:
    """Return the canonical key of a running node."""
    return (
        tuple(
            [(k.term, k.incarnation, k.number, k.registered, k.over) for k in state.links.values()]
        ),
        tuple([s.free for s in state.slots.values()]),
        tuple([tuple([tuple(c) for c in order]) for order in state.warmth.values()]),
        tuple([tuple([tuple(c) for c in order]) for order in state.spares.values()]),
        tuple([_node_copy(c) for c in state.copies.values()]),
        tuple(
            [
                (g.guard, *g.copy, int(g.tier), g.owner, g.client, g.token, g.write, g.stay)
                for g in state.guards.values()
            ]
        ),
        tuple(
            [
                (w.job, int(w.kind), *w.copy, int(w.tier), w.client, w.token, w.blocks, w.order)
                for w in state.works.values()
            ]
        ),
        tuple(
            [
                (
                    *j.copy,
                    j.manifest,
                    *j.source_copy,
                    j.source_address,
                    j.token,
                    j.storing,
                    j.asked,
                    j.ask_at > 0,
                    j.tries,
                )
                for j in state.jobs.values()
            ]
        ),
        tuple([(*m.copy, int(m.source), int(m.target), m.extra) for m in state.moves.values()]),
        tuple(state.pressed.values()),
        tuple(
            [
                (plain.pack(w.order), tuple([(r.token, r.blocks) for r in w.writes]))
                for w in state.waiting.values()
            ]
        ),
        tuple([tuple(c) for c in state.promotions]),
        tuple([(*c, int(tier), u.tries) for (c, tier), u in state.unreleased.items()]),
        tuple(
            [(*c, tuple([(int(t), n) for t, n in parts])) for c, parts in state.quarantine.items()]
        ),
        tuple([(*c, int(reason)) for c, reason in state.failed_spills.items()]),
        tuple([(int(tier), slots) for tier, slots in state.short.items()]),
        tuple([tuple(c) for c in state.uncompared]),
        tuple(sorted([(type(fact).__name__, plain.pack(fact)) for fact in state.unheard.values()])),
        tuple([tuple(c) for c in state.reads]),
        state.next_number,
        state.move_again_at > 0,
        tuple(map(int, state.withdrawn)),
        None if state.unwritten is None else tuple([tuple(c) for c in state.unwritten]),
        state.started,
        state.fenced,
    )


def message_key(target: str, message: Any) -> Key:
    """Return the canonical key of a message in flight to `target`."""
    if type(message) is Inventory:
        message = reports.Inventory(
            message.node,
            message.incarnation,
            message.term,
            message.number,
            0,
            message.part,
            message.parts,
            message.entries,
        )
    return (target, type(message).__name__, plain.pack(message))
