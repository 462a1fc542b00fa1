"""The context of one node step: the state that it may change, and the effects that it emits.

Handlers take a `StepContext` and an event. They validate before they mutate, so that a refused
event changes nothing. The context also provides the mutations that many handlers share: replacing
records, starting and ending storage operations, and counting guards.
"""

from __future__ import annotations

from typing import Final

from pinfold.core.commands import Spec
from pinfold.core.effects import Instance, Ready, Reply, Send, Transfer
from pinfold.core.errors import InvariantViolation, Refusal
from pinfold.core.evolve import evolve
from pinfold.core.ids import NO_COPY, CopyId, NodeName, Peer, Tier
from pinfold.core.node.allocator import take
from pinfold.core.node.state import (
    Copy,
    Kind,
    Link,
    NodeConfig,
    NodeState,
    Place,
    Stage,
    Work,
    fills,
    place_of,
)
from pinfold.core.reports import Fact, Lasting, Report, TierFill
from pinfold.core.requests import (
    Let,
    ListCopies,
    NodeAnswer,
    NodeRefused,
    NodeRequest,
    NodeStat,
    Write,
)

NO_PEER: Final = Peer("")
NO_STORE: Final = NodeName("")


class Turn:
    """The state and the collected outputs of one node step.

    A handler sets `no_op` if the event was refused, ignored or only a hint. The end-of-step work
    (admission, tiering and reports) is then skipped.
    """

    def __init__(self, state: NodeState, config: NodeConfig, boot: str, now: int) -> None:
        self.state = state
        self.config = config
        self.boot = boot
        self.now = now
        self.quiet = False
        self.has_facts = False
        self.inventories: dict[int, None] = {}
        """The shards that are sent a full inventory at the end of this step."""
        self.unknown: frozenset[CopyId] = frozenset()
        """The copies whose `Spec` the directory has requested, for inclusion in this step's
        inventory.
        """
        self.heartbeat = False
        """True if a heartbeat must precede this step's facts, because the quarantined slots or a
        tier's capacity shortfall have changed (CAP-1).
        """
        self._sends: list[Send] = []
        self._transfers: list[Transfer] = []
        self._replies: list[Reply] = []
        self._facts: dict[int, list[Fact]] = {}

    def send(self, target: Peer, message: object) -> None:
        """Queue a message to a directory or node, unless this node has been fenced."""
        if not self.state.fenced:
            self._sends.append(Send(target, message))

    def tell(self, fact: Fact, shard: int) -> None:
        """Add a fact to this step's report to the directory of `shard`.

        Facts from before registration are discarded, because the first inventory covers them.
        """
        if self.state.links[shard].incarnation > 0:
            self.has_facts = True
            self._facts.setdefault(shard, []).append(fact)

    def reply(self, client: Peer, answer: NodeAnswer, copy: CopyId = NO_COPY) -> None:
        """Queue the single response to a request.

        A fenced node is no longer authoritative, so its successful responses become `Fenced`
        refusals.
        """
        if self.state.fenced and not isinstance(answer, NodeRefused):
            answer = NodeRefused(self.config.name, answer.token, copy, Refusal("Fenced"))
        if client:  # empty for the node's own requests, such as scrubs
            self._replies.append(Reply(client, answer))

    def refuse(
        self,
        client: Peer,
        token: str,
        copy: CopyId,
        reason: str,
        detail: str = "",
        *,
        check: str = "",
        holder: str = "",
        retry_after_ms: int = 0,
    ) -> None:
        """Send a refusal to a request, whether it was rejected on arrival or failed later."""
        refusal = Refusal(reason, detail, check=check, holder=holder, retry_after_ms=retry_after_ms)
        self.reply(client, NodeRefused(self.config.name, token, copy, refusal))

    def deny(
        self,
        request: NodeRequest,
        reason: str,
        detail: str = "",
        *,
        check: str = "",
        holder: str = "",
    ) -> None:
        """Refuse a request on arrival, and mark the step as having changed nothing."""
        copy = NO_COPY if isinstance(request, NodeStat | ListCopies | Let) else request.copy
        self.refuse(request.client, request.token, copy, reason, detail, check=check, holder=holder)
        self.quiet = True

    def drop(self) -> None:
        """Ignore an event that is late, duplicated or not meant for this node."""
        self.quiet = True

    def transfer(self, work: Transfer) -> None:
        self._transfers.append(work)

    def facts(self, link: Link) -> None:
        """Send this step's facts for one shard, in order, and keep them until acknowledged."""
        facts = self._facts.pop(link.shard, None)
        if not facts:
            return
        self.send(link.peer, Report(self.config.name, link.incarnation, tuple(facts)))
        unheard = self.state.unheard
        for fact in facts:
            if isinstance(fact, Lasting):
                unheard.pop(fact.copy, None)
                unheard[fact.copy] = fact
        while len(unheard) > self.config.unheard_max:
            del unheard[next(iter(unheard))]

    def ready(self, alarm: int | None) -> Ready:
        return Ready((), tuple(self._sends), tuple(self._transfers), tuple(self._replies), alarm)

    def fills(self) -> tuple[TierFill, ...]:
        """Return the usage of each tier as reported to the directory.

        The directory subtracts `short` and `overhead` from the node's capacity, which already
        excludes the reserve. `short` is scaled accordingly, or the reserve for a large configured
        disk could exceed a small real one.
        """
        config, warmth = self.config, self.state.warmth
        total = max(1, sum(room.slots for room in config.tiers))
        return tuple(
            evolve(
                fill,
                short=-(-fill.short * config.capacity // total),
                overhead=room.header_slots * len(warmth[room.tier]),
            )
            for fill, room in zip(fills(self.state), config.tiers, strict=True)
        )

    def number(self) -> int:
        """Return an ID that is unique in this process, for an operation, guard or fetch token."""
        number = self.state.next_number
        self.state.next_number = number + 1
        return number

    def put(self, copy: Copy) -> Copy:
        self.state.copies[copy.id] = copy
        return copy

    def set_place(self, copy: Copy, place: Place) -> Copy:
        """Replace the copy's `Place` in the same tier, and update the LRU and spare lists."""
        tier = place.instance.tier
        warmth = self.state.warmth.get(tier)
        if warmth is not None:
            if place.stage is Stage.VERIFIED:
                warmth.setdefault(copy.id)
            else:
                warmth.pop(copy.id, None)
        spares = self.state.spares.get(tier)
        if spares is not None and (place.stage is Stage.SPARE) is not (copy.id in spares):
            slots, count = self.state.slots[tier], copy.spec.slots
            if place.stage is Stage.SPARE:
                spares[copy.id] = None
                self.state.slots[tier] = evolve(slots, spare=slots.spare + count)
            else:
                del spares[copy.id]
                self.state.slots[tier] = evolve(slots, spare=slots.spare - count)
        places = tuple([place if old.instance.tier == tier else old for old in copy.places])
        return self.put(evolve(copy, places=places))

    def allows(self, spec: Spec, tier: Tier) -> bool:
        """Return whether this node has `tier` available and the group's tenant may use it."""
        if tier is Tier.DRAM and self.config.tenant not in ("", spec.key.tenant):
            return False
        return tier in self.state.slots and tier not in self.state.withdrawn

    def fits(self, spec: Spec, tier: Tier) -> bool:
        """Return whether `allocate_place` would succeed for this group in `tier`."""
        return self.allows(spec, tier) and spec.slots <= self.state.slots[tier].room

    def allocate(self, copy: CopyId, spec: Spec, tier: Tier) -> Place | None:
        """Allocate slots in `tier` and return a FILLING instance.

        Return None if the tier is unavailable, reserved for another tenant or too full.
        """
        taken = take(self.state.slots[tier], spec.slots) if self.allows(spec, tier) else None
        if taken is None:
            return None
        self.state.slots[tier], numbers = taken
        slab = next(room.slab for room in self.config.tiers if room.tier == tier)
        return Place(Instance(copy, tier, numbers if slab else ()), numbers, Stage.FILLING)

    def park(self, request: Write) -> None:
        """Queue a write until its copy has been allocated (`admission.admit_queued_orders`)."""
        queue = self.state.waiting
        waiting = queue[request.copy]
        if any(parked.token == request.token for parked in waiting.writes):
            self.drop()
        elif sum([len(each.writes) for each in queue.values()]) >= self.config.writes_max:
            self.deny(request, "Overloaded", check="writes_max")
        else:
            queue[request.copy] = evolve(waiting, writes=(*waiting.writes, request))

    def stop_waiting(self, copy: CopyId, reason: str, check: str) -> None:
        """Remove a copy from the admission queue and refuse its parked writes."""
        waiting = self.state.waiting.pop(copy, None)
        for request in waiting.writes if waiting is not None else ():
            self.refuse(request.client, request.token, copy, reason, check=check)

    def begin(
        self,
        kind: Kind,
        copy: CopyId,
        tier: Tier,
        touches: tuple[tuple[CopyId, Tier], ...] = (),
        *,
        client: Peer = NO_PEER,
        token: str = "",
        blocks: tuple[int, ...] = (),
        checksums: tuple[int, ...] = (),
        loaded: tuple[int, ...] = (),
        store: NodeName = NO_STORE,
        order: tuple[int, int, int, int] = (0, 0, 0, 0),
        manifest: bytes = b"",
        patient: bool = False,
    ) -> int:
        """Record the start of a storage operation, and guard the instances that it accesses.

        Return the job number to put in the effect.
        """
        job = self.number()
        self.state.works[job] = Work(
            job,
            kind,
            copy,
            tier,
            self.now,
            touches,
            client,
            token,
            blocks,
            checksums,
            loaded,
            store,
            order,
            manifest,
            patient,
        )
        for touched, where in touches:
            self.count_guard(touched, where, 1)
        return job

    def end(self, work: Work) -> None:
        """Remove a completed storage operation, and release its guards."""
        del self.state.works[work.job]
        for touched, where in work.touches:
            self.count_guard(touched, where, -1)

    def count_guard(self, copy_id: CopyId, tier: Tier, change: int) -> None:
        """Add `change` to the guard count of an instance, which must exist (USE-1)."""
        if place_of(self.state.copies[copy_id], tier) is None:
            raise InvariantViolation("USE-1", f"{copy_id} has no instance in {tier.name} to guard")
        touched, key = self.state.touched, (copy_id, tier)
        count = touched.get(key, 0) + change
        if count:
            touched[key] = count
        else:
            del touched[key]
