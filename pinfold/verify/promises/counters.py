"""QUERY-2: the directory's counters, which operators see as metrics, count what has happened."""

from __future__ import annotations

import re
from collections import Counter

from pinfold.core import answers, commands, orders, reports
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    INCOMING,
    MIGRATING_IN,
    MIGRATING_OUT,
    NO_COPY,
    WRITING,
    Reason,
)
from pinfold.verify.promises.membership import is_current, is_malformed
from pinfold.verify.promises.step import Step, require

MALFORMED: dict[type, str] = {
    reports.Register: "refused_registrations",
    reports.Heartbeat: "refused_heartbeats",
    reports.Inventory: "bad_inventories",
}
CHECKED = (
    *("copies_adopted", "evictions", "garbage_objects", "holds_lost", "lapses", "moves_begun"),
    *("moves_committed", "names_taken", "nodes_forgotten", "purges", "registrations", "returns"),
    *("sessions_ended", "authorities_lost", "stale_reports", "other_clusters", "puts_deferred"),
    *MALFORMED.values(),
    "registrations_put_off",
)
NAME = re.compile(r"refused_[A-Z][a-z][A-Za-z]+|[a-z_]+")


def check_counters(step: Step) -> None:
    before, after, seen = step.before, step.after, Counter[str]()
    for old, new in step.iter_transitions():
        earlier = {copy.id: copy for copy in old.copies} if old else {}
        seen["copies_adopted"] += sum(
            c.id not in earlier and c.role is not INCOMING for c in new.copies
        )
        seen["returns"] += sum(c.absent < earlier.get(c.id, c).absent for c in new.copies)
        if old is None or old.group.state in (EVICTING, EVICTED, WRITING):
            continue
        owner = next((c for c in new.copies if c.role is AUTHORITATIVE), None)
        source = next((c.id for c in old.copies if c.role is AUTHORITATIVE), None)
        is_evicted = new.group.reason in (Reason.EVICTED, Reason.DRAINED)
        seen["evictions"] += is_evicted
        seen["replaced"] += is_evicted and any(
            each.group == new.group.id for each in step.list_puts()
        )
        seen["authorities_lost"] += not is_evicted and source not in (
            None,
            *[c.id for c in new.copies],
        )
        seen["moves_begun"] += old.group.target == NO_COPY != new.group.source
        seen["moves_committed"] += bool(owner and owner.id == old.group.target)
    seen["lapses"] = sum(n.alive and not after.nodes[n.name].alive for n in before.nodes.values())
    seen["nodes_forgotten"] = len({*before.nodes, *before.marks} - {*after.nodes, *after.marks})
    seen["registrations"] = sum(
        node.alive and not (name in before.nodes and before.nodes[name].alive)
        for name, node in after.nodes.items()
    )
    seen["sessions_ended"] = len(before.sessions.keys() - after.sessions)
    lost = {key for table, key, hold in step.ready.persist if getattr(hold, "lost", False)}
    seen["holds_lost"] = sum(not getattr(before.holds.get(key), "lost", False) for key in lost)
    seen["names_taken"] = len(step.list_sent(orders.NameTaken))
    deletions = [each.body for each in step.list_sent(orders.Order)]
    seen["garbage_objects"] = sum(
        type(each) is orders.FreeObject and each.copy not in {**before.group_of, **after.group_of}
        for each in deletions
    )
    for reply in step.ready.reply:
        if type(reply.message) is answers.Answered and reply.message not in before.answers.values():
            for item in getattr(reply.message.answer, "items", [reply.message.answer]):
                seen["purges"] += type(item) is answers.PurgeAccepted
                if type(item) is answers.Refused and item.refusal.check != "batch_items":
                    seen[f"refused_{item.refusal.reason}"] += 1
    event = step.event
    if is_malformed(step):
        seen[MALFORMED[type(event)]] = 1
    elif isinstance(event, reports.Heartbeat | reports.Inventory | reports.Report):
        seen["stale_reports"] = not is_current(step)
    elif type(event) is reports.Register:
        seen["registrations_put_off"] = not step.ready.send
    seen["other_clusters"] = bool(step.list_sent(orders.OtherCluster) and step.event.cluster)
    counted = Counter[str]()
    if after.counters != before.counters:
        counted.update(after.counters)
        counted.subtract(before.counters)
    require(
        all(NAME.fullmatch(str(name)) for name in +counted),
        "QUERY-2",
        "{} has an unknown name",
        counted,
    )
    if after.deferred.keys() - before.deferred or before.deferred:
        seen["puts_deferred"] = max(not before.deferred, counted["puts_deferred"])
    _check_lower_bounds(step, counted)
    counted["evictions"] += counted["evictions_asked"]
    if 0 < seen["evictions"] - counted["evictions"] <= seen["replaced"]:
        counted["evictions"] = seen["evictions"]  # a put has replaced an unreadable group
    counted["moves_committed"] -= counted["moves_adopted"]
    refusals = [
        name for name in {*counted, *seen} if name.startswith("refused_") and not name.islower()
    ]
    for name in (*CHECKED, *refusals) if type(step.event) is not commands.Explain else ():
        growth, count = counted.get(name, 0), seen.get(name, 0)
        require(growth == count, "QUERY-2", "{} grows by {}, not {}", name, growth, count)


def _check_lower_bounds(step: Step, counted: Counter[str]) -> None:
    """Check the counters that other causes in the same step can raise too."""
    before, after, seen = step.before, step.after, Counter[str]()
    for fact in getattr(step.event, "facts", ()) if not counted["stale_reports"] else ():
        key = getattr(fact, "copy", NO_COPY)
        copies = [c for each in before.copies.values() for c in each if c.id == key]
        seen["stale_facts"] += type(step.event) is reports.Report and key != NO_COPY and not copies
        for copy in copies if len(step.event.facts) == 1 else ():
            old, new = (each.hints.get(key, copy.tier) for each in (before, after))
            seen["demotions" if new > old else "promotions"] += new != old and key in after.group_of
            is_rotten = type(fact) is reports.CopyLost and fact.reason is Reason.CORRUPT
            seen["copies_rotten"] += (
                is_rotten and copy.role is not INCOMING and key not in after.group_of
            )
    for old_record, record in step.iter_transitions():
        if (
            old_record
            and old_record.group.state in (MIGRATING_OUT, MIGRATING_IN)
            and record.group.target == NO_COPY
        ):
            owners = [copy.id for copy in record.copies if copy.role is AUTHORITATIVE]
            seen["moves_aborted"] += (
                old_record.group.target not in owners
                and record.group.reason in (Reason.NONE, Reason.LOST)
            )
    body = getattr(step.event, "body", None)
    _check_causes(step, counted, seen["moves_aborted"])
    is_answered = step.ready.reply and not any(name.startswith("refused_") for name in +counted)
    if (
        type(body) is commands.PinPrefix
        and body.chain
        and body.counted
        and is_answered
        and before.progress != after.progress
    ):
        seen["prefix_chunks"] += len(body.groups)
    if type(body) is commands.Pin:
        seen["pins_missed"] += counted["refused_UnknownGroup"] + counted["refused_Unreadable"]
        is_hit = is_answered or counted["refused_NotSealed"]
        require(not (is_hit and counted["pins_missed"]), "QUERY-2", "a hit counts as a miss")
    for fact in step.event.facts[:1] if type(step.event) is reports.Report else ():
        if type(fact) is reports.StoreScanned and is_current(step):
            seen["stale_scans"] += fact.number != getattr(before.scans.get(fact.store), "number", 0)
        elif type(fact) is reports.CopyFailed and len(step.event.facts) == 1:
            seen[f"moves_aborted_{fact.reason.name.lower()}"] = seen["moves_aborted"]
    require(not seen - counted, "QUERY-2", "{} are counted as {}", seen, counted)


def _check_causes(step: Step, counted: Counter[str], aborted: int) -> None:
    """Check that aborts, evictions and stale reports are counted under their own cause."""
    event, body = step.event, getattr(step.event, "body", None)
    if step.before.deferred:
        return
    expected = {"moves_aborted_none": 0}
    if not step.after.restored:
        expected["moves_aborted"] = aborted
    if isinstance(body, commands.CancelMove | commands.Pin):
        expected["moves_aborted_cancelled"] = aborted
    elif type(body) is commands.Evict:
        expected["evictions"] = 0
    elif type(event) is reports.Heartbeat and event.last and not event.facts:
        expected["moves_aborted_node_lost"] = aborted
    elif type(event) is reports.Report and len(event.facts) == 1 and is_current(step):
        (fact,) = event.facts
        if isinstance(fact, reports.Sealed | reports.CopyFailed | reports.CopyLost | reports.Freed):
            expected["stale_facts"] = not step.ready.persist
        if getattr(fact, "reason", None) is not Reason.CORRUPT:
            expected["copies_rotten"] = 0
        if step.before.hints == step.after.hints:
            expected |= {"promotions": 0, "demotions": 0}
    for name, count in expected.items():
        require(counted[name] == count, "QUERY-2", f"{name} grows by {counted[name]}, not {count}")
