"""Short random sequences of related events, which independent choices would rarely form."""

from __future__ import annotations

from itertools import permutations
from typing import Any, Final

from pinfold.core import answers, commands, reports
from pinfold.core.directory import Directory
from pinfold.core.directory.state import Node
from pinfold.core.events import Tick
from pinfold.core.evolve import evolve
from pinfold.core.ids import (
    FREEING,
    INCOMING,
    SLOT_BYTES,
    WRITING,
    CopyId,
    GroupId,
    HoldId,
    MovePolicy,
    NodeName,
    Reason,
    SessionId,
    Tier,
    group_id,
)
from pinfold.core.reports import Condition
from pinfold.verify.promises.records import list_readable
from pinfold.verify.reference import require
from pinfold.verify.simulator.config import STORE
from pinfold.verify.simulator.model import SPECS
from pinfold.verify.simulator.probes import PROBE
from pinfold.verify.simulator.walker import Walker

FEW_WAITERS: Final = 8
"""The highest limit on waiters that an episode fills."""


def finish_work(walk: Walker, key: GroupId, failure: Reason = Reason.NONE) -> None:
    """Report the end of a group's writes, transfers and deletions."""
    for copy in walk.state.copies.get(key, ()):
        group = walk.state.groups[key]
        if copy.role is FREEING:
            walk.report(copy.node, reports.Freed(copy.id))
        elif copy.role is INCOMING and failure:
            walk.report(copy.node, reports.CopyFailed(copy.id, failure))
        elif copy.role is INCOMING:
            done = reports.Sealed if group.state is WRITING else reports.CopyDone
            walk.report(copy.node, done(copy.id, walk.find_manifest(group)))


def _pick_readable(walk: Walker) -> GroupId:
    """Return a readable group if possible, after a put if there are few."""
    keys = [
        k for k, v in walk.state.groups.items() if list_readable(walk.state, k) and not v.leaving
    ]
    if len(keys) > 1:
        return walk.rng.pick(keys)
    spec = walk.rng.pick(SPECS[:12])
    walk.send(walk.pick_session(), commands.Create(spec, pin=False))
    finish_work(walk, spec.group)
    return spec.group if list_readable(walk.state, spec.group) or not keys else keys[0]


def _pick_target(walk: Walker, key: GroupId) -> NodeName:
    used = [copy.node for copy in walk.state.copies.get(key, ())]
    return walk.rng.pick([n.name for n in walk.list_live_nodes() if n.name not in used] or [STORE])


def _send_inventory(walk: Walker, name: NodeName) -> None:
    entries = [
        reports.InventoryEntry(
            copy.id, Condition.VERIFIED, walk.find_manifest(group), copy.tier, copy.slots
        )
        for group, copy in walk.list_copies_by_id(name)
        if copy.role is not FREEING
    ]
    stamp = walk.stamp(walk.state.nodes[name])
    inventory = reports.Inventory(
        *stamp, walk.next_snapshot, part=0, parts=1, entries=tuple(entries), run_slots=3
    )
    walk.step(inventory)


def _pass_time(walk: Walker, duration_ms: int) -> None:
    for node in walk.list_live_nodes():
        walk.step(reports.Heartbeat(*walk.stamp(node)))
    walk.now += duration_ms
    walk.step(Tick())


def _answer_scan(walk: Walker, missing: GroupId | None = None) -> None:
    if (scan := walk.state.store_watch.scans.get(STORE)) and scan.node:
        objects = tuple([copy.id for group, copy in walk.list_copies(STORE) if group.id != missing])
        walk.report(
            scan.node, reports.StoreScanned(STORE, walk.state.meta.term, scan.number, objects)
        )


def share_prefix_pins(walk: Walker) -> None:
    """Pin prefixes under a shared session name, lose copies, and release ranges of the pins."""
    rng = walk.rng
    keys = tuple([_pick_readable(walk) for _ in range(3)])
    for _ in range(2 - len(walk.state.named.get("pins", ()))):
        walk.step(commands.OpenSession(PROBE, walk.token, "pins", join=True))
    sessions = list(walk.state.named.get("pins", ())) or [walk.pick_session()]
    others: list[Any] = [commands.Pin(keys[0]), commands.Ref(keys[1]), commands.PinPrefix(keys[1:])]
    items = rng.pick(others), commands.PinPrefix(keys, "r", prefix=False), rng.pick(others)
    answer = walk.send(sessions[0], commands.Batch(items[rng.random_below(2) :]))
    holds = [each.hold for each in getattr(answer, "items", ()) if hasattr(each, "hold")]
    if holds:
        for _ in range(5):
            if rng.one_in(3):
                _lose_group(walk, rng.pick(keys))
            _release_range(walk, sessions, holds[0])
    _check_response_limits(walk, sessions[0], keys[0])
    for session in sessions:
        kind = rng.pick((commands.KeepAlive, commands.CloseSession))
        walk.step(kind(PROBE, walk.token, session))


def _lose_group(walk: Walker, key: GroupId) -> None:
    for copy in list_readable(walk.state, key):
        walk.report(copy.node, reports.CopyLost(copy.id, Reason.LOST))


def _release_range(walk: Walker, sessions: list[SessionId], hold: HoldId) -> None:
    """Dry-run the release of many ranges of the holds of one batch, and then release one."""
    rng = walk.rng
    releases = []
    for _ in range(6):
        first = hold._replace(ordinal=rng.random_below(6))
        releases.append(commands.Unpin(first, parts=rng.pick((1, 1, 2, 3, 4))))
    releases += [commands.Unpin(hold._replace(ordinal=ordinal), parts=2) for ordinal in range(5)]
    for release in releases:
        walk.dry_run(rng.pick(sessions), release)
    walk.send(rng.pick(sessions), releases[0])


def _check_response_limits(walk: Walker, number: SessionId, key: GroupId) -> None:
    """LIMIT-1: a response lists no more holds than the settings allow."""
    directory = Directory(evolve(walk.config, holds_told_max=1, lost_told_max=1), walk.state.copy())
    session = walk.state.sessions[number]
    for query in (
        commands.OpenSession(session.client, session.token),
        commands.KeepAlive(session.client, "", number),
        commands.Describe(PROBE, "", key),
    ):
        answer = directory.step(query, walk.now).reply[0].message.answer
        listed = getattr(answer, "holds", getattr(answer, "lost", ()))
        require(len(listed) <= 1, "LIMIT-1", f"{query} lists {len(listed)} holds")


def load_from_store(walk: Walker) -> None:
    """Move a group to the shared store, and load it while it may be held or the store may fail."""
    if not walk.config.stores:
        disturb_move(walk)
        return
    rng = walk.rng
    key = _pick_readable(walk)
    session = walk.pick_session()
    walk.send(
        session,
        commands.Move(key, STORE, allow_pinned=True, deadline_ms=rng.pick((0, 500, 1_000, 2_000))),
    )
    finish_work(walk, key)
    if any(copy.store for copy in list_readable(walk.state, key)):
        _load(walk, session, key, usual_failure=Reason.FAILED)
        _load(walk, session, key, usual_failure=Reason.NONE)
    if rng.flip_coin():
        walk.send(session, rng.pick((commands.Evict(key), commands.Ref(key))))
        _pass_time(walk, walk.config.scan_ms)
        for _ in range(2):
            _answer_scan(walk, key)


def _load(walk: Walker, session: SessionId, key: GroupId, usual_failure: Reason) -> None:
    rng = walk.rng
    near = rng.mostly(_pick_target(walk, key), STORE, "")
    bodies = (
        commands.Pin(key, near=near),
        commands.Ref(key),
        commands.Move(key, near, allow_pinned=True),
        commands.Replicate(key, near),
    )
    walk.send(session, rng.pick(bodies))
    walk.step(commands.Await(PROBE, walk.token, "loaded", key, node=near, timeout_ms=500))
    walk.step(Tick())
    finish_work(walk, key, rng.pick((Reason.NONE, Reason.LOST, usual_failure, usual_failure)))


def disturb_move(walk: Walker) -> None:
    """Move a group that may have a replica, while its copies fail, leave and return."""
    rng = walk.rng
    key = _pick_readable(walk)
    session = walk.pick_session()
    if rng.mostly(True, False):
        walk.send(session, commands.Replicate(key, NodeName(""), copies=rng.pick((0, 2))))
        finish_work(walk, key)
    walk.send(session, commands.Move(key, _pick_target(walk, key), allow_pinned=True))
    victims = [copy for copy in walk.state.copies.get(key, ()) if not rng.one_in(3)]
    for copy in victims:
        node = walk.state.nodes.get(copy.node)
        fault = rng.pick(("outage", "disk", "loss"))
        if node and fault == "outage":
            _use_during_outage(walk, session, key, node)
        elif node and fault == "disk":
            _use_on_failing_disk(walk, session, key, node, copy.id)
        else:
            walk.report(copy.node, reports.CopyLost(copy.id, Reason.LOST))
    if group := walk.state.groups.get(key):
        cancels = (
            commands.CancelMove(key, group.target),
            commands.Pin(key, policy=MovePolicy.CANCEL),
        )
        walk.send(
            session, rng.pick((*cancels, commands.Ref(key), commands.Replicate(key, NodeName(""))))
        )
    finish_work(walk, key, rng.pick((Reason.NONE, Reason.FAILED)))


def _use_during_outage(walk: Walker, session: SessionId, key: GroupId, node: Node) -> None:
    walk.step(reports.Heartbeat(*walk.stamp(node), last=True))
    put = commands.Create(walk.state.groups[key].spec)
    walk.send(session, walk.rng.pick((commands.Pin(key), put)))
    register = reports.Register(
        node.name,
        node.boot,
        node.address,
        node.capacity,
        stores=node.stores,
        cluster=walk.state.cluster,
    )
    walk.step(register)
    _send_inventory(walk, node.name)


def _use_on_failing_disk(
    walk: Walker, session: SessionId, key: GroupId, node: Node, copy: CopyId
) -> None:
    walk.report(node.name, reports.TierChanged(copy, Tier.SSD))
    walk.step(commands.Locate(PROBE, walk.token, (key,)))
    symptom = reports.Symptom(reports.Part.DISK, "", "", unreadable=walk.rng.mostly(True, False))
    walk.step(reports.Heartbeat(*walk.stamp(node), symptoms=(symptom,)))
    put = commands.Create(walk.state.groups[key].spec, wait=True)
    walk.dry_run(session, commands.Pin(key))
    walk.send(session, walk.rng.pick((commands.Pin(key), commands.PinPrefix((key,)), put)))


def look_up_behind_broken_links(walk: Walker) -> None:
    """Copy a group to every node, and look it up as callers that each cannot reach one."""
    key = _pick_readable(walk)
    nodes = walk.list_live_nodes()
    for node in nodes:
        walk.send(walk.pick_session(), commands.Replicate(key, node.name))
        finish_work(walk, key)
    for lost, own in permutations(nodes, 2):
        lookup = commands.Locate(PROBE, walk.token, (key,), host=own.host, cut_off=(lost.address,))
        lookup.near = walk.rng.pick((own.name, own.name, lost.name, NodeName("")))
        lookup.for_read = walk.rng.flip_coin()
        walk.step(lookup)


def purge_held_group(walk: Walker) -> None:
    """Run the passes of a purge while a pin keeps one of its groups."""
    key = _pick_readable(walk)
    session = walk.pick_session()
    if type(walk.send(session, commands.Pin(key))) is answers.Pinned:
        name = walk.state.groups[key].spec.key
        walk.send(session, commands.Purge(name.tenant, name.model, name.model_revision))
        for _ in range(3):
            _pass_time(walk, walk.config.repair_ms)
            walk.step(Tick())
            _answer_scan(walk)


def put_under_pressure(walk: Walker) -> None:
    """Put a chain near its tenant's quota, or on a full node whose store may be failing."""
    rng = walk.rng
    session = walk.pick_session()
    key = _pick_readable(walk)
    if rng.flip_coin():
        slots = sum(c.slots for g, c in walk.list_copies() if g.spec.key.tenant == "t")
        quota = max(3, slots + rng.random_below(3)) * SLOT_BYTES
        walk.send(session, commands.SetLimits("t", quota_bytes=quota, records=rng.pick((3, 50))))
        for _ in range(2):
            walk.step(Tick())
    else:
        walk.send(session, commands.Move(key, STORE))
        for node in walk.list_live_nodes():
            free = max(0, node.capacity - max(3, walk.state.used.get(node.name, 0)))
            symptoms = (reports.Symptom(reports.Part.STORE, STORE, ""),) if rng.flip_coin() else ()
            tiers = (reports.TierFill(Tier.DRAM, node.capacity, quarantined=free),)
            walk.step(reports.Heartbeat(*walk.stamp(node), tiers, symptoms=symptoms))
    if rng.one_in(3):
        walk.send(session, commands.Pin(key))
        walk.send(session, commands.Move(key, _pick_target(walk, key), allow_pinned=True))
    chain = SPECS[rng.pick((0, 12, 24)) :][:5]
    walk.step(commands.Locate(PROBE, walk.token, tuple([each.group for each in chain]), chain=True))
    for spec in chain:
        walk.send(walk.pick_session(), commands.Create(spec, pin=False, wait=True))
        finish_work(walk, spec.group)


def drain_beside_failing_store(walk: Walker) -> None:
    """Drain a node while the other nodes are full, and have more valuable groups."""
    holders = [node for node in walk.list_live_nodes() if walk.list_copies(node.name)]
    if not (walk.config.stores and holders):
        return
    session = walk.pick_session()
    source = min(holders, key=lambda node: walk.state.used[node.name])
    for node in [each for each in walk.list_live_nodes() if each.name != source.name]:
        keys = tuple([group.id for group, _ in walk.list_copies(node.name)])
        walk.step(commands.Locate(PROBE, walk.token, keys, prefix=False))
        # With one free slot, the node is below its high watermark until it takes a group.
        usable = walk.state.used[node.name] + 1 if keys else 0
        withheld = max(0, node.capacity - usable)
        tiers = (reports.TierFill(Tier.DRAM, node.capacity, quarantined=withheld),)
        walk.step(reports.Heartbeat(*walk.stamp(node), tiers))
    symptoms = (reports.Symptom(reports.Part.STORE, STORE, ""),)
    walk.step(reports.Heartbeat(*walk.stamp(source), symptoms=symptoms))
    walk.send(session, commands.Drain(source.name))
    walk.step(Tick())
    if walk.rng.flip_coin():
        walk.send(session, commands.Drain(source.name, on=False))


def reach_limits(walk: Walker) -> None:
    """Make requests that are exactly at a documented limit, or just beyond it."""
    config = walk.config
    session = walk.pick_session()
    key = evolve(SPECS[6].key, prefix="limits")
    spec = commands.Spec(group_id(key), key, (1,))
    chars = config.key_chars_max
    names = key.tenant + key.model + key.model_revision + key.prefix
    details = key.root + spec.checksum + key.layout.dtype + key.layout.order
    for extra in 0, 1:
        wide = evolve(key, blocks=config.group_blocks_max + extra)
        for each in (
            evolve(spec, request="x" * (chars - len(names) + extra)),
            evolve(spec, sequence="x" * (chars - len(details) - len(key.layout.shape) + extra)),
            evolve(spec, block_ids=("x" * (chars + extra),)),
            evolve(spec, sizes=(1 - extra,)),
            evolve(spec, sizes=(2**26 + extra,)),
            evolve(spec, block_ids=("a",) * (1 + extra)),
            evolve(spec, group=SPECS[0].group if extra else spec.group),
            commands.Spec(group_id(wide), wide, (1,) * wide.blocks),
        ):
            walk.dry_run(session, commands.Create(each))
        walk.dry_run(session, commands.Purge("t", "m", "x" * (chars - 2 + extra)))
        limit = walk.rng.pick((config.list_max + extra, 1 - extra))
        walk.step(commands.ListGroups(PROBE, walk.token, limit=limit))
    group = _pick_readable(walk)
    if config.waiters_max > FEW_WAITERS:
        return
    free_places = config.waiters_max - len(walk.state.waits.waiters)
    for _ in range(free_places + 1):
        # Waits for loads are refused shortly before the limit.
        if len(walk.state.waits.waiters) + 2 >= config.waiters_max:
            walk.step(commands.Await(PROBE, walk.token, "loaded", group))
        walk.step(commands.Await(PROBE, walk.token, "gone", group, timeout_ms=1))


def restart_during_cleanup(walk: Walker) -> None:
    """Restart the directory just after a session and perhaps a node have ended."""
    number = walk.pick_session()
    nodes = walk.list_live_nodes()
    walk.step(commands.CloseSession(walk.state.sessions[number].client, walk.token, number))
    if len(nodes) > 1 and walk.rng.mostly(True, False):
        node = max(nodes, key=lambda each: len(walk.list_copies(each.name)))
        walk.step(reports.Heartbeat(*walk.stamp(node), last=True))
    walk.restart()
    walk.step(Tick())
    for node in walk.list_live_nodes():
        _send_inventory(walk, node.name)


EPISODES: Final = (
    *(share_prefix_pins, load_from_store, disturb_move, put_under_pressure) * 2,
    *(purge_held_group, reach_limits, restart_during_cleanup, look_up_behind_broken_links),
    drain_beside_failing_store,
)
