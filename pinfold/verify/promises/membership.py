"""The directory's side of the protocol with nodes: notices, and the effect of reports."""

from __future__ import annotations

from collections import Counter
from typing import Any

from attrs import astuple

from pinfold.core import orders, reports
from pinfold.core.directory.records.members import find_chain_group
from pinfold.core.directory.state import NodeLink
from pinfold.core.ids import FREEING, INCOMING, WRITING, Tier
from pinfold.verify.promises import stores
from pinfold.verify.promises.eviction import check_eviction_for_flush
from pinfold.verify.promises.inventories import check_inventory, is_awaited
from pinfold.verify.promises.node_orders import check_orders, find_copy, list_ordered
from pinfold.verify.promises.step import Step, require


def is_current(step: Step) -> bool:
    """Return whether a node's message comes from its live incarnation."""
    node = step.before.nodes.get(step.event.node)
    return node is not None and node.alive and node.incarnation == step.event.incarnation


def is_malformed(step: Step) -> bool:
    """Return whether a node's message has a name or a count that is out of range."""
    event, limit = step.event, step.config.name_chars_max
    counts = [count for fill in getattr(event, "tiers", ()) for count in astuple(fill)]
    if type(event) is reports.Register:
        counts += [event.capacity, event.group_slots, event.copies_max]
        is_store = event.node in [store.name for store in step.config.stores]
        if is_store or not 0 < len(event.node) <= limit or len(event.host) > limit:
            return True
    if type(event) is reports.Inventory and is_current(step):
        return not 0 <= event.part < event.parts <= step.config.inventory_parts_max
    return not all(0 <= count <= 2**40 for count in counts)


def check_node_messages(step: Step) -> None:
    event, meta = step.event, step.after.meta
    for send in step.ready.send:
        stamp = send.message.shard, getattr(send.message, "term", meta.term)
        require(stamp == (meta.shard, meta.term), "FENCE-1", "{} has another term", send)
    check_orders(step)
    _check_retirement(step)
    if is_malformed(step):
        is_ignored = not step.ready.send and step.before.links == step.after.links
        require(is_ignored, "REFUSE-2", f"{event} is accepted")
    elif type(event) is reports.Register:
        _check_registration(step)
    elif isinstance(event, reports.NodeReport) and not is_current(step):
        _check_rejection(step)
    elif isinstance(event, reports.NodeReport):
        for fact in getattr(event, "facts", ()):
            _check_fact(step, fact)
        if type(event) is reports.Heartbeat:
            _check_heartbeat(step)
        elif type(event) is reports.Inventory and not event.page:
            check_inventory(step)
        elif type(event) is reports.Inventory:
            link = step.before.links.get(event.node, NodeLink())
            is_asked = (event.term, event.number) == (meta.term, link.identify_numbers[1])
            sent = [each.body for each in step.list_sent(orders.Order)]
            pages = [orders.Identify(page, len(link.pages) > 1) for page in link.pages[:is_asked]]
            is_right = [each for each in sent if type(each) is orders.Identify] == pages
            require(is_right, "COPY-2", f"an adoption continues with {sent}")


def _check_retirement(step: Step) -> None:
    """PURGE-1: purges skip exactly the nodes that were drained while dead, or that died empty."""
    before, after = step.before, step.after
    for name, node in after.nodes.items():
        old, link = before.nodes.get(name), before.links.get(name, NodeLink())
        if old and old.alive and not node.alive:
            is_known = link.ready and not link.has_unknown_copies and name not in before.comparing
            is_right = node.retired == (node.draining and is_known and name not in before.copies_at)
            if getattr(step.event, "facts", ()):  # a last heartbeat's facts apply first
                is_right = node.retired <= (
                    node.draining and is_known and name not in after.copies_at
                )
            is_right |= bool(before.restored and not node.retired)
            require(is_right, "PURGE-1", f"{node} is retired wrongly")
            spills = [
                c
                for key in after.moves.get(name, ())
                for c in after.copies[key]
                if c.store and c.role is INCOMING
            ]
            require(
                not spills and not after.links[name].ready, "MOVE-1", f"{name} is dead, but spills"
            )
        if not node.alive and name not in after.expiring_nodes:
            copies = [find_copy(after, key) for key in after.copies_at.get(name, ())]
            require(
                all(c and c.absent for c in copies), "COPY-2", f"{name} is dead, but has copies"
            )


def _check_registration(step: Step) -> None:
    event, before, after, config = step.event, step.before, step.after, step.config
    old, new, meta = before.nodes.get(event.node), after.nodes.get(event.node), after.meta
    head, lease_ms = (meta.shard, meta.term, event.node, event.boot), config.node_lease_ms
    told = [send.message for send in step.ready.send if send.target == event.address]
    expected: list[Any] = []
    if event.cluster != before.cluster:
        locations = event.node, *event.stores
        marked = [name for name in locations if getattr(before.marks.get(name), "cluster", "")]
        known = [name for node in before.nodes.values() for name in (node.name, *node.stores)]
        used = [name for name in locations if name in known]
        expected = [orders.OtherCluster(*head, before.cluster, tuple(marked), tuple(used))]
    elif event.node in before.expiring_nodes or (old and old.boot == "forgotten"):
        pass
    elif old and old.boot not in ("", event.boot) and (old.alive or old.incarnation != event.over):
        due = before.node_due.get(old.name, 0)
        lease: Any = (
            (old.address, due - lease_ms, lease_ms, max(0, due - step.now)) if old.alive else ()
        )
        expected = [orders.NameTaken(*head, old.incarnation, *lease)]
    else:
        is_same = bool(old and old.alive)
        require(
            new and new.alive and is_same == bool(old and old.incarnation == new.incarnation),
            "FENCE-1",
            "a wrong incarnation",
        )
        assert new is not None
        names = "boot", "address", "capacity", "stores", "group_slots", "copies_max", "host"
        is_right = all(getattr(new, name) == getattr(event, name) for name in names)
        is_right &= is_same or after.links[new.name].tiers == event.tiers
        is_right &= is_same or after.numbers.get(new.name, 0) == 0
        require(is_right and not new.retired, "ORDER-1", f"{event} is recorded as {new}")
        is_over = after.used.get(new.name, 0) > new.capacity
        require(is_over == (new.name in after.shrunk), "CAP-2", f"{new.name} is not shrunk")
        require(after.node_due[new.name] == step.now + lease_ms, "LEASE-2", "no new lease")
        require(new.name not in after.idle, "PURGE-1", "an old outage counts toward forgetting")
        for table, key, record in step.ready.persist:
            is_new = (
                getattr(before, table).get(key) != record if table in ("nodes", "marks") else True
            )
            require(is_new, "DUR-1", "a repeated registration writes a record")
        expected = [orders.Registered(*head, new.incarnation, lease_ms)]
        peers = [
            n for n in after.nodes.values() if n.alive and n is not new and old and not is_same
        ]
        gone = [orders.PeerGone(*head[:3], old.incarnation) for _ in peers if old]
        require(step.list_sent(orders.PeerGone) == gone, "USE-1", "peers keep a node's guards")
        has_disk = any(fill.tier > Tier.DRAM for fill in event.tiers)
        for name in (event.node, *event.stores) if after.cluster else ():
            is_marked = name in after.marks and (
                after.marks[name].cluster or not (has_disk or name != event.node)
            )
            require(is_marked, "COPY-2", f"the folder of {name} is not on record")
    require(told == expected, "ORDER-1", f"{event} gets {told} instead of {expected}")


def _check_rejection(step: Step) -> None:
    """FENCE-1: a node learns that it was replaced, or that it must register again."""
    event, meta = step.event, step.after.meta
    node, head = step.before.nodes.get(event.node), (meta.shard, meta.term, event.incarnation)
    is_replaced = node and node.alive and event.incarnation < node.incarnation
    notice = (
        orders.FencedOff(*head, node.boot) if node and is_replaced else orders.RegisterAgain(*head)
    )
    address = getattr(event, "address", "") or (node and node.address)
    sent = [
        (send.target, send.message)
        for send in step.ready.send
        if type(send.message) is not orders.Order
    ]
    require(sent == [(address, notice)] * bool(address), "FENCE-1", f"{event} gets {sent}")


def _check_heartbeat(step: Step) -> None:
    event, before, after = step.event, step.before, step.after
    seen = step.list_sent(orders.HeartbeatSeen)
    if event.last:
        require(not after.nodes[event.node].alive, "LEASE-2", "a last heartbeat ends no lease")
        return
    require(len(seen) == 1, "ANSWER-1", "a heartbeat gets no response")
    old, link, ack = before.links.get(event.node, NodeLink()), after.links[event.node], seen[0]
    check_eviction_for_flush(step, ack.evicted)
    is_renewed = after.node_due[event.node] == step.now + step.config.node_lease_ms
    require(is_renewed and event.node not in after.node_leases, "LEASE-2", "no renewal")
    withheld = [sum(f.quarantined + f.short + f.overhead for f in e.tiers) for e in (old, link)]
    if withheld[0] != withheld[1]:
        is_noticed = after.alarm_at <= step.now and not after.futile_visits
        require(is_noticed, "CAP-2", f"the new capacity of {event.node} starts no work")
    elif not (step.ready.persist or event.reads or before.read_rates or before.deferred):
        require(after.alarm_at == before.alarm_at, "TIME-1", "a plain heartbeat asks for a tick")
    for store, scan in before.scans.items():
        is_running = store in event.listing and scan.node == event.node
        later = step.now + max(step.config.scan_ms, step.config.node_lease_ms)
        is_right = after.scans[store].due == (later if is_running else scan.due)
        require(is_right, "TIME-1", "{} leaves {}", event, after.scans[store])
    names = "tiers", "stuck", "symptoms", "demands", "erased"
    require(
        all(getattr(link, n) == getattr(event, n) for n in names), "QUERY-2", f"{event} is ignored"
    )
    is_right = (ack.incarnation, ack.heard, set(map(repr, ack.limits))) == (
        event.incarnation,
        event.facts,
        set(map(repr, after.tenants.values())),
    )
    require(is_right and bool(ack.shares) == bool(ack.limits), "ORDER-1", "{} gets {}", event, ack)
    is_needed = event.term != after.meta.term or not (old.ready or event.node in before.comparing)
    # A node cannot be behind on the orders that answer its request for space.
    numbers = after.numbers if link.evicted == old.evicted else before.numbers
    is_behind = event.number < numbers.get(event.node, 0)
    is_late = old.seen == event.number and old.seen_at + step.config.repair_ms <= step.now
    require(
        ack.inventory == (is_needed or (is_behind and is_late)), "INV-1", "{} gets {}", event, ack
    )
    has_progressed = old.seen != link.seen or (is_behind and is_late and not is_needed)
    is_timed = link.seen_at == (step.now if has_progressed else old.seen_at) or is_needed
    require(
        is_timed and link.seen == event.number * (event.term == after.meta.term), "INV-1", f"{link}"
    )
    erase = (
        max(after.erasures.values(), default=0) if link.ready and not link.has_unknown_copies else 0
    )
    require(
        ack.erase == erase, "PURGE-2", f"{event.node} is asked to erase {ack.erase}, not {erase}"
    )
    stale = [
        peer
        for peer in event.peers
        if peer[0] in after.nodes and after.nodes[peer[0]].incarnation > peer[1]
    ]
    gone = [(each.node, each.incarnation) for each in step.list_sent(orders.PeerGone)]
    require(gone == stale, "USE-1", f"{event.node} keeps the guards of {stale}")
    failing = [s.subject for n in after.node_due for s in after.links[n].symptoms if s.unreadable]
    suspects = tuple([name for name in after.nodes[event.node].stores if name in failing])
    require(ack.suspects == suspects, "ORDER-1", f"{event.node} is not warned of {suspects}")
    throttled = Counter(before.throttled)
    for tenant, _, count in event.demands:
        throttled[tenant if tenant in after.tenants else "*"] += count
    is_right = all(after.throttled.get(name, 0) == throttled[name] for name in after.tenants)
    require(is_right or before.deferred, "QUERY-2", "throttled reads are miscounted")
    for copy, times in event.reads:
        if copy in after.group_of:
            counts = [
                each.access.get(after.group_of[copy], (0, 0, 0))[2] for each in (before, after)
            ]
            is_rated = event.node in after.read_rates or not times
            spec = after.groups[after.group_of[copy]].spec
            has_head = find_chain_group(after, spec.chunks[0]) != spec.group
            uses = 0 if has_head else times
            require(is_rated and counts[1] >= counts[0] + uses, "QUERY-2", "reads are not counted")
            require(after.access[after.group_of[copy]][1] == step.now, "TTL-1", "a read is no use")


def _check_fact(step: Step, fact: Any) -> None:
    """ORDER-1: a node's report about its own copy takes effect at once."""
    event, copy_id = step.event, getattr(fact, "copy", None)
    old, new = (find_copy(state, copy_id) for state in (step.before, step.after))  # type: ignore[arg-type]
    is_done = isinstance(fact, reports.Sealed | reports.CopyDone)
    is_own = old and old.node in (event.node, *step.before.nodes[event.node].stores)
    if len(event.facts) == 1 and type(fact) is reports.StoreScanned:
        stores.check_listing(step, fact)
    elif (
        len(event.facts) == 1
        and old
        and is_own
        and isinstance(fact, reports.CopyDone | reports.CopyFailed)
    ):
        stores.check_transfer(step, fact, old)
    if old is None:
        is_garbage = is_done and not is_awaited(step.before, event.node) and not copy_id.shard  # type: ignore[union-attr]
        require(
            not is_garbage or copy_id in list_ordered(step, orders.Free),
            "CAP-1",
            f"{fact} is ignored",
        )
    elif not is_own or fact == reports.Sealed(old.id, b""):
        require(new == old or len(event.facts) > 1, "FENCE-1", f"{fact} counts")
    elif is_done or type(fact) is reports.CopyFailed:
        is_alone = len(event.facts) == 1 and old.role is INCOMING
        group = step.before.groups[step.before.group_of[old.id]]
        is_done = is_done and (
            group.state is WRITING or getattr(fact, "manifest", b"") == group.manifest
        )
        is_alone &= not step.is_contested(group.id, getattr(fact, "manifest", b""))
        is_right = not new or new.role is not INCOMING
        is_right &= not is_alone or is_done == bool(new and new.role is not FREEING)
        require(is_right, "ORDER-1", f"{fact} leaves {new}")
    elif type(fact) is reports.CopyLost or (type(fact) is reports.Freed and old.role is FREEING):
        require(new is None, "ORDER-1", f"{fact} leaves {new}")
    elif (
        new and fact == [each for each in event.facts if getattr(each, "copy", None) == new.id][-1]
    ):
        tier = step.after.hints.get(new.id, new.tier)
        require(tier == getattr(fact, "tier", tier), "QUERY-2", f"{fact} leaves {tier}")
