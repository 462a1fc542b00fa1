"""The rules about changes to the directory's records, whichever event caused them."""

from __future__ import annotations

from itertools import pairwise

from pinfold.core import commands, reports
from pinfold.core.directory.policy.balancing import AUTOMATIC_ORDINAL
from pinfold.core.directory.state import Copy, DirectoryState, Group, GroupRecord
from pinfold.core.events import Tick
from pinfold.core.ids import (
    AUTHORITATIVE,
    EVICTED,
    FREEING,
    INCOMING,
    NO_COPY,
    REPLICA,
    RETIRING,
    WRITING,
    Cause,
    GroupId,
    Reason,
    Tier,
)
from pinfold.verify.promises.records import (
    FORGOTTEN,
    find_owner,
    get_usage,
    is_held,
    is_live,
    is_readable,
    is_unconfirmed,
    list_differing_fields,
)
from pinfold.verify.promises.rules import require
from pinfold.verify.promises.step import Step, on_change
from pinfold.verify.reference.view import is_selected


@on_change()
def check_node_fails_only_with_cause(step: Step) -> None:
    """LEASE-2: a node fails only when its lease expires, or with its last heartbeat."""
    event = step.event
    for name, node in step.before.nodes.items():
        if node.alive and not step.after.nodes[name].alive:
            has_left = type(event) is reports.Heartbeat and event.node == name and event.last
            has_expired = step.before.leases.node_due[name] <= step.now
            require(has_left or has_expired, "LEASE-2", "a node fails early")


@on_change()
def check_copies_are_on_distinct_nodes(step: Step) -> None:
    """REPL-3: no two readable copies of a group share a location."""
    for _, new in step.transitions:
        nodes = [copy.node for copy in new.copies if is_readable(copy)]
        require(len(set(nodes)) == len(nodes), "REPL-3", "two copies share a node")


@on_change()
def check_version_and_epoch_rise(step: Step) -> None:
    """EPOCH-1: each change is one version. Exactly a new state, target or owner is a new epoch."""
    for old, new in step.updates:
        require(
            new.group.version == old.group.version + 1, "EPOCH-1", "a change is not one version"
        )
        is_decision = _describe_decision(old) != _describe_decision(new)
        has_new_epoch = new.group.epoch > old.group.epoch
        require(has_new_epoch == is_decision, "EPOCH-1", "an epoch is not one decision")


def _describe_decision(record: GroupRecord) -> object:
    owner = find_owner(record.copies)
    return record.group.state, record.group.target, owner and (owner.id, owner.incarnation)


@on_change()
def check_ended_group_states_its_reason(step: Step) -> None:
    """ANSWER-1: exactly the groups that have ended have a reason, which is true and final."""
    for old, new in step.updates:
        reason = new.group.reason
        if is_live(new.group):
            require(reason is Reason.NONE, "ANSWER-1", "a live group has the reason {!r}", reason)
            continue
        require(reason is not Reason.NONE, "ANSWER-1", "a group ends without a reason")
        require(not new.group.leaving, "ANSWER-1", "an ended group waits for its eviction")
        if is_live(old.group):
            was_writing = old.group.state is WRITING
            require(
                (reason is Reason.WRITE_ENDED) == was_writing,
                "ANSWER-1",
                "a group ends as {!r}",
                reason,
            )
        else:
            require(reason is old.group.reason, "ANSWER-1", "an ended group changes its reason")


@on_change()
def check_group_ends_with_last_copy(step: Step) -> None:
    """ANSWER-1: a group is EVICTED, which ends the waits for it, exactly if it has no copy."""
    for _, new in step.updates:
        is_evicted = new.group.state is EVICTED
        require(is_evicted == (not new.copies), "ANSWER-1", "a group outlasts its copies")


@on_change()
def check_pinned_group_is_not_evicted(step: Step) -> None:
    """USE-1: neither eviction nor a drain ends a group while a readable copy is pinned."""
    for old, new in step.updates:
        if is_live(old.group) and new.group.reason in (Reason.EVICTED, Reason.DRAINED):
            for copy in filter(is_readable, old.copies):
                is_in_use = copy.id in step.after.pinned and not _was_unconfirmed(step, old, copy)
                require(not is_in_use, "USE-1", "evicted under a pin")


def _was_unconfirmed(step: Step, record: GroupRecord, copy: Copy) -> bool:
    """Return whether a copy was absent without a record of that, when a change found it."""
    if copy.store or copy.role is not AUTHORITATIVE or len(record.copies) > 1:
        return False
    return not step.after.nodes[copy.node].alive or is_unconfirmed(step.before, copy)


@on_change()
def check_moves_are_apart(step: Step) -> None:
    """MOVE-1: between two moves of a group lies a pause within the configured range."""
    longest_ms = step.config.backoff_ms_max
    shortest_ms = min(step.config.backoff_ms, longest_ms)
    for old, new in step.updates:
        if _starts_move(old.group, new.group):
            require(old.group.move_after <= step.now, "MOVE-1", "a move ignores its backoff")
        elif _commits_or_aborts_move(old.group, new):
            pause_ms = new.group.move_after - step.now
            require(shortest_ms <= pause_ms <= longest_ms, "MOVE-1", "a backoff of {} ms", pause_ms)


@on_change(commands.Move)
def check_move_keeps_its_cause(step: Step) -> None:
    """ANSWER-1: a requested move is recorded with the cause that its caller gave."""
    for old, new in step.updates:
        if _starts_move(old.group, new.group):
            require(new.group.cause is step.event.cause, "ANSWER-1", "a move has another cause")


def _starts_move(old: Group, new: Group) -> bool:
    return old.target == NO_COPY and new.source != NO_COPY


def _commits_or_aborts_move(old: Group, new: GroupRecord) -> bool:
    ends = old.source, old.target
    if NO_COPY in ends or new.group.target == old.target or new.group.created != old.created:
        return False
    owner = find_owner(new.copies)
    return owner is not None and owner.id in ends


@on_change()
def check_copy_has_current_incarnation(step: Step) -> None:
    """FENCE-1: a new or returning copy belongs to the current incarnation of its node."""
    for _, old, new in step.copy_changes:
        if old is None or (old.absent and not new.absent):
            current = 0 if new.store else step.after.nodes[new.node].incarnation
            require(new.incarnation == current, "FENCE-1", "a copy has another incarnation")


@on_change()
def check_copy_keeps_its_place(step: Step) -> None:
    """COPY-3: a copy's ID always stands for the same location and size."""
    for _, old, new in step.copy_changes:
        if old and old is not new:
            changed = list_differing_fields(old, new, ("node", "store", "tier", "slots"))
            require(not changed, "COPY-3", "{} changes its {}", new.id, changed)


@on_change()
def check_absent_copy_gets_its_time(step: Step) -> None:
    """REPL-2: a copy has `absent_limit` to return, and no deadline once it is readable."""
    for _, old, new in step.copy_changes:
        if old and new.absent:
            due = old.due if old.absent else step.now + step.config.absent_limit_ms
            require(new.due == due, "REPL-2", "a wrong absence limit")
        elif old and is_readable(new):
            require(not new.due, "REPL-2", "{} is readable, but has a deadline", new.id)


@on_change()
def check_former_owner_retires(step: Step) -> None:
    """MOVE-2, REPL-1: a replaced owner retires, unless it is lost or promised copies need it."""
    for old, new in step.updates:
        owner = find_owner(old.copies)
        successor = find_owner(new.copies)
        if owner is None or successor is None or successor.id == owner.id:
            continue
        source = _find_former_owner(old, new)
        is_move = _commits_move(step, old, new)
        if source is None:
            require(not is_move, "MOVE-2", "a move forgets its source {}", owner.id)
        elif is_move and _is_source_promised(step, old, owner, successor):
            require(source.role is REPLICA, "REPL-1", "a move gives up the promised {}", owner.id)
        elif source.role is not RETIRING:
            is_repair = not is_move and old.group.wanted_copies > 1 and source.role is REPLICA
            require(is_repair, "MOVE-2", "the former owner is {}, not RETIRING", source.role.name)


def _is_source_promised(step: Step, old: GroupRecord, source: Copy, target: Copy) -> bool:
    """Whether a move goes to a replica, and the promise needs its undrained source too."""
    others = [copy for copy in old.copies if is_readable(copy) and copy.id != source.id]
    return (
        target.id in [copy.id for copy in others]
        and len(others) < old.group.wanted_copies
        and not any(copy.store for copy in others)
        and (source.store or not step.before.nodes[source.node].draining)
    )


@on_change()
def check_commit_leaves_other_copies(step: Step) -> None:
    """MOVE-1: a move's commit changes only its source and its target."""
    for old, new in step.updates:
        if _commits_move(step, old, new):
            ends = {copy.id for copy in old.copies + new.copies if copy.role is AUTHORITATIVE}
            for copy in old.copies:
                is_kept = copy.id in ends or copy in new.copies
                require(is_kept, "MOVE-1", "a commit changes the unrelated {}", copy.id)


def _commits_move(step: Step, old: GroupRecord, new: GroupRecord) -> bool:
    """A `Move` to a location that already has a copy commits at once, without a target."""
    owner = find_owner(new.copies)
    if owner is None or old.group.state is WRITING or _has_same_owner(old, new):
        return False
    return owner.id == old.group.target or type(step.event) is commands.Move


@on_change()
def check_source_gets_grace_period(step: Step) -> None:
    """MOVE-2: a former owner stays for `grace`, or less if it was spilled or its bytes replaced."""
    grace_ms = step.config.grace_ms
    for old, new in step.updates:
        source = _find_former_owner(old, new)
        # `check_former_owner_retires` decides whether it may have another role.
        if source is None or source.role is not RETIRING or source.absent or new.group.reason:
            continue
        left_ms = source.due - step.now
        if old.group.manifest != new.group.manifest:
            require(left_ms <= grace_ms, "MOVE-2", "old bytes stay for {} ms", left_ms)
        elif old.group.cause is Cause.PRESSURE and old.group.target != NO_COPY:
            require(left_ms == min(1, grace_ms), "MOVE-2", "a spill keeps its source")
        else:
            require(left_ms == grace_ms, "MOVE-2", "{} gets the wrong grace period", source.id)


def _find_former_owner(old: GroupRecord, new: GroupRecord) -> Copy | None:
    """Return the copy that owned `old`, as `new` records it."""
    owner = find_owner(old.copies)
    return next((copy for copy in new.copies if owner and copy.id == owner.id), None)


@on_change(commands.DropReplica)
def check_dropped_replica_gets_grace_period(step: Step) -> None:
    """MOVE-2: a replica that a caller drops retires for `grace`."""
    due = step.now + step.config.grace_ms
    for _, old, new in step.copy_changes:
        if old and old.id == step.event.copy and is_readable(old):
            has_grace = new.role is RETIRING and new.due == due
            require(has_grace, "MOVE-2", "the dropped {} gets no grace period", new.id)


@on_change()
def check_source_outlasts_grace_period(step: Step) -> None:
    """MOVE-2: a live group's finished copy is freed only after a grace period, which is fixed."""
    for group, old, new in step.copy_changes:
        if old is None or old.role in (INCOMING, FREEING) or group.reason or new.absent:
            continue
        if new.role is FREEING:
            is_over = old.role is RETIRING and old.due <= step.now
            require(is_over, "MOVE-2", "{} is freed within its grace period", new.id)
        elif old.role is new.role is RETIRING and not old.absent:
            require(new.due == old.due, "MOVE-2", "the grace period of {} changes", new.id)


@on_change()
def check_unfinished_copy_never_retires(step: Step) -> None:
    """COPY-1: a live group's abandoned copy is freed, because a retiring one can be promoted."""
    for group, old, new in step.copy_changes:
        if old and old.role is INCOMING and is_live(group):
            require(new.role is not RETIRING, "COPY-1", "the unfinished {} retires", new.id)


@on_change()
def check_content_changes_only_with_new_copy(step: Step) -> None:
    """COPY-1: only a write or an adoption replaces a group's content, which other rules excuse."""
    for old, new in step.updates:
        has_new_copy = {copy.id for copy in new.copies} - {copy.id for copy in old.copies}
        is_transfer = new.group.state is not WRITING and _has_same_owner(old, new)
        if has_new_copy and not is_transfer:
            continue
        fixed = ("created",) if old.group.state is WRITING else ("created", "manifest")
        changed = list_differing_fields(old.group, new.group, fixed)
        require(not changed, "COPY-1", "a group changes its {} without a write", changed)


def _has_same_owner(old: GroupRecord, new: GroupRecord) -> bool:
    return find_owner(old.copies) == find_owner(new.copies)


@on_change()
def check_only_dead_nodes_copy_becomes_absent(step: Step) -> None:
    """COPY-2: a copy becomes absent, which other rules excuse, only if it may really be gone.

    That is so while its node is down, and for a sole copy until an inventory has confirmed it.
    """
    for _, old, new in step.copy_changes:
        if old and new.absent and not old.absent:
            node = step.after.nodes.get(new.node)
            may_be_gone = node and (not node.alive or is_unconfirmed(step.before, old))
            require(may_be_gone, "COPY-2", "{} is absent from a live node", new.id)


@on_change()
def check_change_records_absence(step: Step) -> None:
    """COPY-2, MOVE-2: an unconfirmed copy never becomes readable or an heir by a group's change."""
    for _, old, new in step.copy_changes:
        if old and is_unconfirmed(step.before, old) and not new.absent:
            name = old.node
            is_compared = type(step.event) is reports.Inventory and step.event.node == name
            is_compared |= type(step.event) is Tick and name in step.before.inventories.comparing
            if new.role is old.role:
                require(is_compared, "COPY-2", "{} is trusted without an inventory", new.id)
            else:
                require(is_compared, "MOVE-2", "the unconfirmed {} changes its role", new.id)


@on_change()
def check_adoption_starts_ttl(step: Step) -> None:
    """TTL-1, QUERY-2: an adopted group's TTL starts now, but its adoption is no read."""
    for old, new in step.transitions:
        is_adopted = old is None and any(copy.role is not INCOMING for copy in new.copies)
        # The same step may also adopt newer content, with another spec.
        latest = step.after.groups.get(new.group.id, new.group)
        if is_adopted and new.group.spec.ttl_ms and latest.spec.ttl_ms:
            usage = get_usage(step.after, new.group.id)
            require(
                usage.used_at_ms == step.now, "TTL-1", "an adopted group's TTL starts in the past"
            )
            saved = step.before.usage.saved_uses.get(new.group.id)
            is_saved = saved is not None and usage.uses == saved.uses
            require(not usage.uses or is_saved, "QUERY-2", "adoption counts as a read")


@on_change()
def check_adoption_keeps_order_of_writing(step: Step) -> None:
    """EVICT-3: without a saved order, the groups that one step adopts rank as they were written."""
    adopted = {
        new.group.id: max(copy.id.content_revision for copy in new.copies)
        for old, new in step.transitions
        if old is None and any(copy.role is not INCOMING for copy in new.copies)
    }
    ranks = sorted(
        (written, get_usage(step.after, group).value)
        for group, written in adopted.items()
        if group not in step.before.usage.saved_uses and len(step.after.copies.get(group, ())) == 1
    )
    for (written, rank), (later, later_rank) in pairwise(ranks):
        require(written == later or rank < later_rank, "EVICT-3", "newer content would go first")


@on_change()
def check_closed_node_gets_no_copy(step: Step) -> None:
    """DRAIN-1: no copy is reserved on a node that is dead or draining."""
    for _, copy in step.reservations:
        if node := step.after.nodes.get(copy.node):
            require(node.alive and not node.draining, "DRAIN-1", "a closed node gets a copy")


@on_change()
def check_reservation_size_and_deadline(step: Step) -> None:
    """MOVE-1: a new copy has its group's size, and the requested deadline within the limit."""
    for group, copy in step.reservations:
        limit_ms = step.config.write_ms if group.state is WRITING else step.config.move_ms
        asked_ms = getattr(step.event, "write_ms", getattr(step.event, "deadline_ms", 0))
        due = step.now + min(asked_ms or limit_ms, limit_ms)
        require(copy.due == due, "MOVE-1", "{} is not due at {}", copy, due)
        require(copy.slots == group.spec.slots, "MOVE-1", "{} has the wrong size", copy)


@on_change()
def check_reservation_tier(step: Step) -> None:
    """TIER-1: a new copy on a node is reserved in the requested local tier, by default DRAM."""
    for _, copy in step.reservations:
        asked = getattr(step.event, "tier", Tier.DRAM)
        tier = Tier.REMOTE_SSD if copy.store else min(asked, Tier.SSD)
        require(copy.tier is tier, "TIER-1", "a copy is reserved in another tier")


@on_change()
def check_unreachable_group_is_not_spilled(step: Step) -> None:
    """CHAIN-1: eviction spills no group that lies behind a gap in its chain."""
    for group, copy in step.reservations:
        if copy.store and group.cause is Cause.PRESSURE and not step.session:
            is_cut_off = (
                group.id in step.before.chains.unreachable
                and group.id in step.after.chains.unreachable
            )
            require(not is_cut_off, "CHAIN-1", "an unreachable group is spilled")


@on_change()
def check_new_copy_fits_quota(step: Step) -> None:
    """QUOTA-1: no new copy exceeds a quota, and one above its high watermark starts eviction."""
    if step.before.evictor.recounting is not None:  # a changed quota is not in force yet
        return
    for group, copy in step.reservations:
        tenant = group.spec.key.tenant
        quota = step.find_quota(tenant)
        if not quota:
            continue
        used = _count_charged_slots(step, tenant)
        if _is_move_target(group, copy):
            # A move adds to its tenant's usage only if a pin keeps an old copy.
            if not (step.session and _has_pinned_source(step.after, group)):
                continue
            used += copy.slots
        elif step.session and used * 1000 > quota * step.config.high:
            require(
                tenant in step.after.evictor.quota_pressure,
                "QUOTA-1",
                "{} starts no eviction",
                tenant,
            )
        require(
            used <= quota, "QUOTA-1", "a new copy takes {} to {} of {} slots", tenant, used, quota
        )


def _is_move_target(group: Group, copy: Copy) -> bool:
    return copy.id == group.target and group.state is not WRITING


def _has_pinned_source(state: DirectoryState, group: Group) -> bool:
    sources = [copy for copy in state.copies[group.id] if copy.role in (AUTHORITATIVE, RETIRING)]
    return any(copy.id in state.pinned for copy in sources)


def _count_charged_slots(step: Step, tenant: str) -> int:
    return sum(
        copy.slots
        for group in step.after.groups.values()
        if group.spec.key.tenant == tenant
        for copy in step.after.copies[group.id]
        if _is_charged(step, group, copy)
    )


def _is_charged(step: Step, group: Group, copy: Copy) -> bool:
    if copy.role is RETIRING:
        return bool(step.session) and copy.id in step.after.pinned
    # A move's target takes its source's place.
    return copy.role is not FREEING and not _is_move_target(group, copy)


@on_change()
def check_automatic_replicas_fit_budget(step: Step) -> None:
    """HOT-1: with a new automatic replica, all of them take at most a tenth of the capacity."""
    state = step.after
    if any(_is_automatic_replica(group, copy) for group, copy in step.reservations):
        used = sum(
            copy.slots
            for group in state.groups.values()
            for copy in state.copies[group.id]
            if _is_automatic_replica(group, copy)
        )
        capacity = sum(node.capacity for node in state.nodes.values())
        require(10 * used <= capacity, "HOT-1", "automatic replicas take over a tenth")


def _is_automatic_replica(group: Group, copy: Copy) -> bool:
    is_replica = copy.role in (INCOMING, REPLICA) and not _is_move_target(group, copy)
    return is_replica and copy.id.purpose == AUTOMATIC_ORDINAL


@on_change()
def check_copy_that_can_return_stays(step: Step) -> None:
    """HOLD-4, REPL-2: a copy leaves the record only if its data is gone or no longer wanted."""
    before = step.before
    for copy_id in sorted(before.group_of.keys() - step.after.group_of):
        group = before.group_of[copy_id]
        (copy,) = [each for each in before.copies[group] if each.id == copy_id]
        is_gone = _may_lose_object(step, group) if copy.store else _is_gone_from_node(step, copy)
        require(
            is_gone or _is_unwanted(step, group, copy),
            "HOLD-4" if is_held(before, group) else "REPL-2",
            "{} is dropped, although it can return",
            copy.id,
        )


def _may_lose_object(step: Step, group: GroupId) -> bool:
    """Return False if a mere outage of a shared store has ended a hold."""
    reasons = {getattr(fact, "reason", None) for fact in step.facts}
    is_outage = type(step.event) is Tick or reasons == {Reason.FAILED}
    has_lost_holds = step.after.lost != step.before.lost
    return not (is_outage and has_lost_holds and is_held(step.before, group))


def _is_gone_from_node(step: Step, copy: Copy) -> bool:
    node = step.before.nodes.get(copy.node)
    is_reported = getattr(step.event, "node", "") == copy.node
    is_in_long_inventory = (
        type(step.event) is Tick and copy.node in step.before.inventories.comparing
    )
    is_overdue = copy.absent and copy.due <= step.now
    is_overdue |= step.before.membership.absence_due.get(copy.node, step.now + 1) <= step.now
    is_forgotten = node is not None and node.boot == FORGOTTEN
    return is_reported or is_in_long_inventory or is_overdue or is_forgotten


def _is_unwanted(step: Step, group: GroupId, copy: Copy) -> bool:
    if copy.role in (INCOMING, FREEING):
        return True
    if copy.id in step.before.pinned:
        if any(hold.lost and hold.copy == copy.id for hold in step.after.holds.values()):
            return False
    later = step.after.groups.get(group)
    return copy.role is RETIRING or not later or later.reason in (Reason.EVICTED, Reason.DRAINED)


@on_change()
def check_released_prefix_pin_is_removed(step: Step) -> None:
    """HOLD-3: the record of a prefix pin ends with the last of its pins."""
    for hold in step.after.holds.values():
        require(set(hold.run) != {NO_COPY}, "HOLD-3", "a released prefix pin stays on record")


@on_change()
def check_no_copy_escapes_purge(step: Step) -> None:
    """PURGE-2: after a purge's first pass, each older copy is leaving, or waits for its holds."""
    state = step.after
    for purge in state.purges.values():
        if not purge.last:
            continue
        for group in state.groups.values():
            if group.leaving or not is_selected(group.spec, purge):
                continue
            for copy in state.copies[group.id]:
                is_newer = copy.id.revision > purge.last
                is_leaving = copy.role in (RETIRING, FREEING)
                require(is_newer or is_leaving, "PURGE-2", "{} escapes a purge", copy.id)
