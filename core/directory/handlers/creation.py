"""The `Create` command, which starts a write, joins one, or pins existing data.

See Writes in protocol.md.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.answers import Created, Exists, ItemAnswer, Joined
from pinfold.core.commands import Create, Spec
from pinfold.core.directory.context import Turn
from pinfold.core.directory.handlers import pinning, purging, queries
from pinfold.core.directory.policy import eviction, placement, tenants, usage
from pinfold.core.directory.records import capacity, holds, migration
from pinfold.core.directory.records.indexes import enter_order, index, unindex
from pinfold.core.directory.records.ledger import copy_in, happen, read_off, why_not
from pinfold.core.directory.records.table import On
from pinfold.core.directory.records.transitions import NOWHERE, Known
from pinfold.core.directory.state import Copy, DirectoryConfig, Group
from pinfold.core.errors import Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    INCOMING,
    WRITING,
    CopyId,
    HoldId,
    HoldKind,
    NodeName,
    Peer,
    Reason,
    SessionId,
    group_id,
    shard_of,
)

ON_CREATE = On.CREATE
HOLDKIND_PIN = HoldKind.PIN


def create(turn: Turn, session: SessionId, hold: HoldId, body: Create) -> ItemAnswer | Refusal:
    """Start a write, join the write in progress, or pin the existing data.

    The transition table decides which of the three applies.
    """
    spec = body.spec
    refusal = check(turn, session, body)
    if refusal is not None:
        return refusal
    if spec.parent is not None and _closes_a_cycle(turn, spec):
        spec = evolve(spec, parent=None)
        body = evolve(body, spec=spec)
    group = turn.state.groups.get(spec.group) or Group(spec.group, spec)
    known = Known(turn.revision + 1, turn.now, writer=session)
    if group.created:
        known = read_off(turn, group, NOWHERE, writer=session)
        refusal = why_not(turn, group, ON_CREATE, NOWHERE, known)
    if refusal is None:
        return _reserve(turn, session, hold, body, group, known)
    if refusal.reason == "Exists":
        copy = pinning.readable_copy(turn, group.id, body.node)
        if copy is not None:
            known = Known(turn.revision, turn.now, readable=1)
            if body.pin:
                no = pinning.pin_copy(turn, hold, group, copy, known, body.request)
            else:
                no = why_not(turn, group, On.PIN, copy, known)
            return no or Exists(
                group.id,
                pinning.route(turn, group, copy),
                hold if body.pin else None,
                turn.revision,
            )
    elif refusal.reason != "Joined":
        return refusal
    _promise(turn, session, body, group.target, turn.now + turn.config.write_ms)
    if body.avoid and group.state is WRITING and group.writer == session:
        copy = copy_in(turn.state.copies[group.id], group.target)
        if copy is not None and copy.node == body.avoid:
            migration.end_incoming(turn, group, copy.id, Reason.CANCELLED)
    return Joined(group.id, group.target, turn.revision)


def check(turn: Turn, session: SessionId, body: Create) -> Refusal | None:
    """Return a refusal that depends neither on space nor on the group's state, or None."""
    spec = body.spec
    refusal = check_spec(turn.config, spec) or (holds.full(turn, session) if body.pin else None)
    if refusal is not None:
        return refusal
    if turn.tenant not in ("", spec.key.tenant):
        return Refusal(
            "Forbidden", f"the caller's key is for tenant {turn.tenant!r}", check="own_tenant"
        )
    if purging.is_closed(turn.state, spec):
        return Refusal(
            "Leaving",
            "a purge is in progress",
            check="purged",
            retry_after_ms=turn.config.retry_after_ms,
        )
    if body.node and body.node not in turn.state.nodes:
        return Refusal("UnknownNode", f"{body.node!r}", check="known_node")
    group = turn.state.groups.get(spec.group)
    if group is None:
        meta = turn.state.meta
        if shard_of(spec.group, meta.shards) != meta.shard:
            return Refusal(
                "WrongShard",
                f"the group belongs to shard {shard_of(spec.group, meta.shards)}",
                check="own_shard",
            )
        if eviction.would_cut_its_chain(turn, spec):
            return Refusal(
                "TooLarge",
                "the prompt is longer than the cache or the quota; its start is kept",
                check="chain_fits",
            )
        if capacity.is_crowded(turn):
            return Refusal(
                "TooManyRecords",
                f"limit of {turn.config.groups_max} groups reached",
                check="groups_max",
            )
    elif (group.spec.key, group.spec.sizes, group.spec.checksum) != (
        spec.key,
        spec.sizes,
        spec.checksum,
    ):
        return Refusal("LayoutMismatch", check="same_key", row=f"{group.state.name}/CREATE")
    return None


def would_write(turn: Turn, session: SessionId, group: Group) -> bool:
    """Return whether a `Create` of this recorded group would start a new write."""
    return (
        why_not(turn, group, ON_CREATE, NOWHERE, read_off(turn, group, NOWHERE, writer=session))
        is None
    )


def _closes_a_cycle(turn: Turn, spec: Spec) -> bool:
    """Return whether a new group would be its own ancestor.

    A cycle has no tail, so its groups would always be evicted last.
    """
    state, ancestor = turn.state, spec.parent
    for _ in range(turn.config.locate_groups_max if spec.group in state.children else 0):
        if ancestor is None or ancestor == spec.group or ancestor not in state.groups:
            break
        ancestor = state.groups[ancestor].spec.parent
    return ancestor == spec.group


def _promise(turn: Turn, session: SessionId, body: Create, copy: CopyId, due: int) -> None:
    """Register a waiter for the copy, if the `Create` asked to be notified when it is readable."""
    if body.promise:
        queries.promise(
            turn, turn.state.sessions[session].client, body.promise, body.spec.group, copy, due
        )


BLOCK_BYTES_MAX: Final = 64 * 2**20
"""The largest block, limited because a block is sent in one frame."""


def check_spec(config: DirectoryConfig, spec: Spec) -> Refusal | None:
    """Refuse a malformed group specification, or return None.

    The group ID must be derived from the key, and the blocks must match the key's block count.
    """
    count = len(spec.sizes)
    if not 1 <= count <= config.group_blocks_max:
        return Refusal(
            "TooLarge",
            f"a group needs 1 to {config.group_blocks_max} blocks, got {count}",
            check="group_blocks_max",
        )
    key = spec.key
    if count != key.blocks or (spec.block_ids and len(spec.block_ids) != count):
        return Refusal(
            "BadRequest",
            "key, sizes and block ids disagree about the number of blocks",
            check="block_count",
        )
    if (
        len(key.tenant)
        + len(key.model)
        + len(key.model_revision)
        + len(key.prefix)
        + len(spec.request)
        > config.key_chars_max
    ):
        return Refusal(
            "TooLarge",
            f"the key and request ID exceed {config.key_chars_max} characters",
            check="key_chars_max",
        )
    for size in spec.sizes:
        if size < 1:
            return Refusal(
                "BadRequest", f"a block needs at least one byte, got {size}", check="block_bytes"
            )
        if size > BLOCK_BYTES_MAX:
            return Refusal(
                "TooLarge",
                f"a block may have at most {BLOCK_BYTES_MAX} bytes, got {size}",
                check="block_bytes",
            )
    if spec.group != group_id(key):
        return Refusal("BadRequest", "the group ID does not match the key", check="group_id")
    return None


def _reserve(
    turn: Turn, session: SessionId, hold: HoldId, body: Create, group: Group, known: Known
) -> ItemAnswer | Refusal:
    """Reserve a copy for a new write. Only capacity and tenant limits can still refuse it."""
    state, config, spec = turn.state, turn.config, body.spec
    slots = spec.slots
    if state.tenants and (early := tenants.pace(turn, body)):
        tenants.count_throttled(state, spec.key.tenant)
        return capacity.too_large(turn, slots, placement.NONE) or early
    place = _choose(turn, body, slots)
    refusal = capacity.over_quota(turn, spec) if place else None
    if refusal is not None:
        return refusal
    known.room = bool(place)
    node = state.nodes.get(place)
    write_ms = body.write_ms if 0 < body.write_ms < config.write_ms else config.write_ms
    copy = Copy(
        CopyId(state.meta.shard, turn.revision + 1, 0),
        place,
        False,
        capacity.tier_wish(body.tier),
        INCOMING,
        slots,
        node.incarnation if node is not None else 0,
        turn.now + write_ms,
    )
    refusal = begin(turn, group, spec, ON_CREATE, copy, known)
    if refusal is not None:
        where = capacity.everywhere(turn, slots, body.node)
        return capacity.too_large(turn, slots, NodeName("")) or capacity.wanted(
            turn, refusal, slots, where
        )
    state.last_placed = place
    if state.tickets:
        state.tickets.pop((spec.key.tenant, spec.group), None)
    if (
        spec.parent is not None
        and len(state.copies.get(spec.parent, ())) == 1
        and placement.is_common_head(state, spec.parent)
    ):
        state.common_heads[spec.parent] = None
        turn.wake(turn.now)
    if body.pin:
        holds.take(turn, hold, HOLDKIND_PIN, group.id, copy.id, body.request)
    usage.stored(turn, group.id)
    _promise(turn, session, body, copy.id, copy.due)
    address = node.address if node is not None else Peer("")
    return Created(
        group.id, copy.id, place, address, hold if body.pin else None, turn.revision, turn.revision
    )


def begin(turn: Turn, group: Group, spec: Spec, on: On, copy: Copy, known: Known) -> Refusal | None:
    """Apply a transition that adds `copy` to a group, and set and index the group's `spec`.

    The event is CREATE for a new write, or FOUND for a copy that is adopted after a restore.
    """
    new = evolve(group, spec=spec) if group.created else group
    refusal = happen(turn, new, on, copy, known)
    if refusal is None:
        if group.created:
            unindex(turn.state, group)
        else:
            enter_order(turn.state.in_order, group.id)
        index(turn.state, new)
    return refusal


def _choose(turn: Turn, body: Create, slots: int) -> NodeName:
    """Choose a node that has space now. A node to avoid is chosen only if no other has space."""
    home = placement.NONE if body.node else placement.home_of(turn, body.spec.parent or body.beside)
    found = placement.choose(
        turn,
        slots,
        wish=body.node,
        home=home,
        host=body.host,
        avoid=(body.avoid, *body.unreachable),
    )
    return found or placement.choose(turn, slots, wish=body.node)
