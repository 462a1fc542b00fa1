"""The promises about changes to the directory's records, whichever event caused them."""

from __future__ import annotations

from pinfold.core import commands
from pinfold.core.directory.state import Copy, Group, GroupRecord
from pinfold.core.events import Tick
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    EVICTING,
    FREEING,
    INCOMING,
    NO_COPY,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    Reason,
    Tier,
)
from pinfold.core.reports import Report
from pinfold.verify.promises.step import Step, is_held, list_readable, require
from pinfold.verify.reference.view import is_selected


def check_records(step: Step) -> None:
    before, after = step.before, step.after
    for name, old_node in before.nodes.items():
        if old_node.alive and not after.nodes[name].alive:
            is_last = getattr(step.event, "node", "") == name and step.event.last
            require(is_last or before.node_due[name] <= step.now, "LEASE-2", "a node fails early")
    for old, new in step.iter_transitions():
        nodes = [c.node for c in new.copies if c.role in (AUTHORITATIVE, REPLICA) and not c.absent]
        require(len(set(nodes)) == len(nodes), "REPL-3", "two copies share a node")
        earlier = {copy.id: copy for copy in old.copies} if old else {}
        if old:
            _check_transition(step, old, new)
        for copy in new.copies:
            if copy.id not in earlier or earlier[copy.id].absent > copy.absent:
                incarnation = 0 if copy.store else after.nodes[copy.node].incarnation
                require(
                    copy.incarnation == incarnation, "FENCE-1", "a copy has another incarnation"
                )
            if old and copy.id in earlier:
                _check_changed_copy(step, new.group, old.group, earlier[copy.id], copy)
            elif copy.role is INCOMING:
                _check_new_copy(step, new.group, copy)
            elif old is None and new.group.spec.ttl_ms:
                used_at = after.access.get(new.group.id, (0, 0))[1]
                require(used_at == step.now, "TTL-1", "an adopted group's TTL starts in the past")
                require(not after.access[new.group.id][2], "QUERY-2", "adoption counts as a read")
    for copy_id in sorted(before.group_of.keys() - after.group_of):
        group = before.groups[before.group_of[copy_id]]
        _check_removed_copy(step, group, *[c for c in before.copies[group.id] if c.id == copy_id])
    for hold in after.holds.values():
        require({*hold.run} != {NO_COPY}, "HOLD-3", "a released prefix pin stays on record")
    for purge in after.purges.values():
        for group in after.groups.values() if purge.last else ():
            for copy in after.copies[group.id] if is_selected(group.spec, purge) else ():
                is_doomed = group.leaving or copy.role >= RETIRING or copy.id.revision > purge.last
                require(is_doomed, "PURGE-2", f"{copy.id} escapes the first pass of a purge")


def _describe_decision(record: GroupRecord) -> object:
    owners = [(c.id, c.incarnation) for c in record.copies if c.role is AUTHORITATIVE]
    return record.group.state, record.group.target, owners


def _check_transition(step: Step, before: GroupRecord, after: GroupRecord) -> None:
    """Check the version, epoch, reason, pins and backoff across one transition."""
    old, new, config = before.group, after.group, step.config
    is_decision = _describe_decision(before) != _describe_decision(after)
    require(new.version == old.version + 1, "EPOCH-1", "a change is not one version")
    require((new.epoch > old.epoch) == is_decision, "EPOCH-1", "an epoch is not one decision")
    was_live, is_live = (each.state not in (EVICTING, EVICTED) for each in (old, new))
    require(is_live == (new.reason is Reason.NONE), "ANSWER-1", f"a group has reason {new.reason}")
    require((new.state is EVICTED) != bool(after.copies), "ANSWER-1", "a group outlasts its copies")
    if not is_live:
        is_write = new.reason is Reason.WRITE_ENDED
        is_right = is_write == (old.state is WRITING) if was_live else new.reason is old.reason
        require(is_right and not new.leaving, "ANSWER-1", f"a group ends as {new.reason}")
    if was_live and new.reason in (Reason.EVICTED, Reason.DRAINED):
        readable = [
            c.id for c in before.copies if c.role in (AUTHORITATIVE, REPLICA) and not c.absent
        ]
        require(not step.after.pinned.keys() & readable, "USE-1", "evicted under a pin")
    if old.source != NO_COPY != old.target != new.target and new.created == old.created:
        roles = {copy.id: copy.role for copy in after.copies}
        if AUTHORITATIVE in (roles.get(old.target), roles.get(old.source)):
            delay = min(config.backoff_ms * 2 ** min(old.failures, 20), config.backoff_ms_max)
            failures = 0 if roles.get(old.target) is AUTHORITATIVE else old.failures + 1
            is_right = (new.failures, new.move_after) == (failures, step.now + delay)
            require(is_right, "MOVE-1", "a move ends with the wrong backoff")
    elif old.target == NO_COPY != new.source:
        is_right = old.move_after <= step.now and new.failures == old.failures
        require(is_right, "MOVE-1", "a move ignores its backoff")
        if type(step.event) is commands.Move:
            require(new.cause is step.event.cause, "ANSWER-1", "a move has another cause")


def _check_changed_copy(step: Step, group: Group, earlier: Group, old: Copy, new: Copy) -> None:
    """Check that a copy keeps its place, and gets and keeps the time that it was promised."""
    config, now = step.config, step.now
    fixed = [(copy.node, copy.store, copy.tier, copy.slots) for copy in (old, new)]
    require(fixed[0] == fixed[1], "COPY-3", f"{new.id} changes its place")
    if new.absent:
        due = old.due if old.absent else now + config.absent_limit_ms
        require(new.due == due, "REPL-2", "a wrong absence limit")
    elif new.role is RETIRING and old.role is AUTHORITATIVE and group.reason is Reason.NONE:
        is_replaced = earlier.manifest != group.manifest
        is_spill = earlier.cause is Cause.PRESSURE and earlier.target != NO_COPY
        grace_ms = min(1, config.grace_ms) if is_spill else config.grace_ms
        is_right = new.due == now + grace_ms or (is_replaced and new.due <= now + config.grace_ms)
        require(is_right, "MOVE-2", f"{new.id} gets the wrong grace period")
    elif new.role is FREEING and old.role is RETIRING and group.reason is Reason.NONE:
        require(old.due <= now, "MOVE-2", f"{new.id} is freed within its grace period")
    elif new.role in (AUTHORITATIVE, REPLICA):
        require(not new.due, "REPL-2", f"{new.id} is readable, but has a deadline")


def _check_removed_copy(step: Step, group: Group, copy: Copy) -> None:
    """HOLD-4, REPL-2: a copy that may return stays on record, unless its node reports it gone."""
    before, after = step.before, step.after
    node, reporter = before.nodes.get(copy.node), getattr(step.event, "node", "")
    is_tick = type(step.event) is Tick
    has_lost_holds = after.lost != before.lost
    if copy.store:
        reasons = {getattr(fact, "reason", None) for fact in getattr(step.event, "facts", ())}
        is_outage = is_tick or reasons == {Reason.FAILED}
        is_gone = not (is_outage and has_lost_holds and is_held(before, group.id))
    else:
        is_gone = reporter == copy.node or (is_tick and copy.node in before.comparing)
        is_gone |= (copy.absent and copy.due <= step.now) or bool(node and node.boot == "forgotten")
    later = after.groups.get(group.id)
    is_unwanted = (
        copy.role is RETIRING or not later or later.reason in (Reason.EVICTED, Reason.DRAINED)
    )
    is_pinned = copy.id in before.pinned and any(
        hold.lost and hold.copy == copy.id for hold in after.holds.values()
    )
    require(
        is_gone or copy.role in (INCOMING, FREEING) or (is_unwanted and not is_pinned),
        "HOLD-4" if is_held(before, group.id) else "REPL-2",
        f"{copy.id} is dropped, although it can return",
    )


def _check_new_copy(step: Step, group: Group, copy: Copy) -> None:
    after, tenant, config = step.after, group.spec.key.tenant, step.config
    node = after.nodes.get(copy.node)
    require(not node or (node.alive and not node.draining), "DRAIN-1", "a closed node gets a copy")
    limit_ms = config.write_ms if group.state is WRITING else config.move_ms
    asked_ms = getattr(step.event, "write_ms", getattr(step.event, "deadline_ms", 0))
    is_right = copy.due == step.now + min(asked_ms or limit_ms, limit_ms)
    require(is_right and copy.slots == group.spec.slots, "MOVE-1", f"{copy} is reserved wrongly")
    tier = Tier.REMOTE_SSD if copy.store else min(getattr(step.event, "tier", Tier.DRAM), Tier.SSD)
    require(copy.tier is tier, "TIER-1", "a copy is reserved in another tier")
    if copy.store and group.cause is Cause.PRESSURE and not step.session:
        is_cut_off = group.id in step.before.unreachable and group.id in after.unreachable
        require(not is_cut_off, "CHAIN-1", "an unreachable group is spilled")
    # A move adds to its tenant's usage only if a pin keeps an old copy.
    keeps_copy = any(
        c.id in after.pinned and c.role in (AUTHORITATIVE, RETIRING) for c in after.copies[group.id]
    )
    is_move = copy.id == group.target and group.state is not WRITING
    if is_move and not (step.session and keeps_copy):
        return
    # A replica and a pinned retiring copy each count. A move's target takes its source's place.
    charged = [
        (other.spec.key.tenant, each)
        for other in after.groups.values()
        for each in after.copies[other.id]
        if each.role is not FREEING and (each.id != other.target or other.state is WRITING)
        if each.role is not RETIRING or (step.session and each.id in after.pinned)
    ]
    quota = step.find_quota(tenant)
    if quota and step.before.recounting is None:
        used = sum(each.slots for owner, each in charged if owner == tenant) + is_move * copy.slots
        if step.session and not is_move and used * 1000 > quota * config.high:
            require(tenant in after.quota_pressure, "QUOTA-1", f"{tenant} starts no eviction")
        require(used <= quota, "QUOTA-1", f"a new copy takes {tenant} to {used} of {quota} slots")
    if copy.id.purpose == 1:
        used = sum(
            c.slots for _, c in charged if c.id.purpose == 1 and c.role in (INCOMING, REPLICA)
        )
        total = sum(each.capacity for each in after.nodes.values())
        require(10 * used <= total, "HOT-1", "automatic replicas take over a tenth")


def check_alarm(step: Step) -> None:
    """TIME-1: the directory asks for a tick no later than its next deadline or pending work."""
    state, now = step.after, step.now
    deadlines = [*state.session_due.values(), *state.node_due.values()]
    deadlines += [each.due for each in state.waiters.values()]
    deadlines += [each.due for each in state.deferred.values()]
    for key, group in state.groups.items():
        for copy in state.copies[key]:
            is_kept = copy.id in state.pinned or not list_readable(state, key)
            if copy.due and (copy.role is not RETIRING or copy.absent or not is_kept):
                deadlines.append(copy.due)
        is_free = group.leaving and group.state is not WRITING and not is_held(state, key)
        if is_free or group.state is EVICTED:
            deadlines.append(now)
    batched = state.orphaned_owners, state.expiring_nodes, state.comparing, state.chain_checks
    is_asked = step.before.purges.keys() < state.purges.keys() or any(
        node.draining > step.before.nodes.get(name, node).draining
        for name, node in state.nodes.items()
    )
    for old, new in step.iter_transitions():
        owners = [copy.id for copy in new.copies if copy.role is AUTHORITATIVE]
        is_asked |= bool(old and old.group.cause is Cause.DRAIN and [old.group.target] == owners)
    if type(step.event) is Report and state.nodes == step.before.nodes and step.ready.persist:
        is_asked |= bool(step.before.prefetches or step.before.repairing)
    for name, link in state.links.items() if type(step.event) is not Tick else ():
        has_joined = link.ready and not step.before.links.get(name, link).ready
        require(not (has_joined and state.futile_visits), "DRAIN-1", f"a drain ignores {name}")
    if is_asked or any(batched) or state.pressure or state.quota_pressure:
        deadlines.append(now)
    due = max(now, min(deadlines, default=state.alarm_at))
    require(state.halted or state.alarm_at <= due, "TIME-1", f"the directory sleeps past {due}")
