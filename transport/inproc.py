"""A deterministic in-process transport with configurable faults.

    wire = InprocWire(seed=7, faults=Faults(loss=0.1, delay_ms=(1, 20)))
    port = wire.port("node/n1")        # a driver's Wire port: port.send(target, message)
    for delivery in wire.deliver_until(now): ...  # in order of arrival

Time is virtual, in milliseconds, and advances only on request. All randomness comes from the seed.
Each direction of each link has its own random stream, so an extra message on one link does not
affect the others, and a failing run can be shrunk. Nothing depends on hash order, the clock or the
Python version (DET-1).
"""

from __future__ import annotations

import random
from collections.abc import Callable
from heapq import heappop, heappush
from typing import Any

import attrs
from attrs import define

from pinfold.core.events import PeerUnreachable
from pinfold.core.ids import Peer
from pinfold.transport.base import LIMITS, Limits, MisuseError


@define(frozen=True)
class Faults:
    """The faults injected into one direction of a link.

    Probabilities range from 0 to 1, and are drawn for each message.
    """

    loss: float = 0.0
    duplicate: float = 0.0
    """Probability that a message also arrives a second time, with an independent delay."""
    reorder: float = 0.0
    """Probability that a message is delayed by up to `reorder_ms`, so that later ones overtake it.

    All other messages on a link stay in order.
    """
    reorder_ms: int = 100
    delay_ms: tuple[int, int] = (0, 0)
    """Minimum and maximum delay, both inclusive."""

    def __attrs_post_init__(self) -> None:
        if not all(
            0.0 <= probability <= 1.0 for probability in (self.loss, self.duplicate, self.reorder)
        ):
            raise ValueError("probabilities must be between 0 and 1")
        if not 0 <= self.delay_ms[0] <= self.delay_ms[1] or self.reorder_ms < 0:
            raise ValueError("delays must be non-negative, with the minimum first")


NO_FAULTS = Faults()


@define(frozen=True)
class Delivery:
    """The arrival of `message` from `source` at `target`, at the time `at_ms`."""

    at_ms: int
    source: Peer
    target: Peer
    message: Any


@define
class InprocCounters:
    """Message counters.

    `sent + duplicated` equals the sum of the other fields and the number of messages in flight.
    """

    sent: int = 0
    duplicated: int = 0
    delivered: int = 0
    lost: int = 0
    cut: int = 0
    """Messages lost to a partition, when sent or in flight."""
    unreachable: int = 0
    """Messages whose target did not exist, or was removed before they arrived."""
    refused_full: int = 0
    """Messages refused because `Limits.in_flight_max` was reached."""

    def as_dict(self) -> dict[str, int]:
        return attrs.asdict(self)


@define(eq=False)
class _Link:
    """The state of one direction of the link between two peers."""

    faults: Faults
    rng: random.Random
    last_arrival_ms: int = 0
    """The earliest possible arrival time of the next in-order message."""


class Port:
    """One peer's attachment to an `InprocWire`, used as its driver's `Wire` port."""

    def __init__(self, wire: InprocWire, name: Peer) -> None:
        self.name = name
        self._wire = wire
        self._unreachable: dict[Peer, None] = {}

    def send(self, target: str, message: Any) -> None:
        """Send one message to one peer without blocking. Injected faults may lose it."""
        self._wire.send(self.name, target, message)

    def unreachable(self) -> list[PeerUnreachable]:
        """Return each peer for which a delivery has failed since the last call."""
        peers, self._unreachable = self._unreachable, {}
        return [PeerUnreachable(peer) for peer in peers]

    @property
    def has_unreachable_peers(self) -> bool:
        return bool(self._unreachable)

    def mark_unreachable(self, peer: Peer) -> None:
        self._unreachable[peer] = None


class InprocWire:
    """A simulated network between ports in one process.

    With `through_codec` (which needs msgspec), each message is encoded and decoded, so that a
    message that the network transport cannot serialize fails here too.
    """

    def __init__(
        self,
        *,
        seed: int = 0,
        faults: Faults = NO_FAULTS,
        through_codec: bool = False,
        now_ms: int = 0,
        limits: Limits = LIMITS,
    ) -> None:
        self.now_ms = now_ms
        self.counters = InprocCounters()
        self.reordered = 0
        """Number of messages delayed for reordering (`Faults.reorder`)."""
        self._seed = seed
        self._faults = faults
        self._limits = limits
        self._ports: dict[str, Port] = {}
        self._links: dict[tuple[str, str], _Link] = {}
        self._partitions: dict[tuple[str, str], None] = {}
        self._heap: list[tuple[int, int, Delivery]] = []
        self._sequence = 0
        self._transcode = _make_codec_round_trip(limits) if through_codec else None

    def port(self, name: str) -> Port:
        """Register a peer and return its port.

        Raise `MisuseError` if the name is taken, since two such peers would split the messages.
        """
        if name in self._ports:
            raise MisuseError(f"{name} already has a port")
        port = self._ports[name] = Port(self, Peer(name))
        return port

    def remove(self, name: str) -> None:
        """Remove a peer, and drop the messages in flight to it.

        A later port with the same name represents a new process.
        """
        del self._ports[name]
        kept = [entry for entry in self._heap if entry[2].target != name]
        self.counters.unreachable += len(self._heap) - len(kept)
        kept.sort()  # a sorted list is a heap
        self._heap = kept

    def set_faults(self, source: str, target: str, faults: Faults) -> None:
        """Override the faults of one direction of one link, from the next message on."""
        self._get_link(source, target).faults = faults

    def set_all_faults(self, faults: Faults) -> None:
        """Set the faults of every link, replacing any overrides. `NO_FAULTS` disables them."""
        self._faults = faults
        for link in self._links.values():
            link.faults = faults

    def partition_peers(self, one: str, other: str, *, one_way: bool = False) -> None:
        """Partition two peers from each other, and drop the messages in flight between them.

        With `one_way`, block only the direction from `one` to `other`.
        """
        self._partitions[one, other] = None
        if not one_way:
            self._partitions[other, one] = None

    def delay_messages(self, one: str, other: str, until_ms: int) -> None:
        """Delay new messages between two peers until `until_ms`, then deliver them all in order."""
        for link in (self._get_link(one, other), self._get_link(other, one)):
            link.last_arrival_ms = max(link.last_arrival_ms, until_ms)

    def is_obstructed(self, one: str, other: str) -> bool:
        """Return whether a partition or `delay_messages` affects either direction of a link."""
        for direction in ((one, other), (other, one)):
            link = self._links.get(direction)
            is_delayed = link and link.last_arrival_ms > self.now_ms + link.faults.delay_ms[1]
            if is_delayed or direction in self._partitions:
                return True
        return False

    def heal_partition(self, one: str, other: str) -> None:
        """End the partition between two peers, in both directions."""
        self._partitions.pop((one, other), None)
        self._partitions.pop((other, one), None)

    def heal_all_partitions(self) -> None:
        self._partitions.clear()

    def _get_link(self, source: str, target: str) -> _Link:
        link = self._links.get((source, target))
        if link is None:
            # `random` hashes a string seed with SHA-512, so the result does not depend on
            # PYTHONHASHSEED.
            rng = random.Random(f"{self._seed} {len(source)} {source} {target}")
            link = self._links[source, target] = _Link(self._faults, rng)
        return link

    def send(self, source: str, target: str, message: Any) -> None:
        """Send a message, subject to the link's faults.

        This raises an exception only if the codec cannot serialize the message.
        """
        self.counters.sent += 1
        if target not in self._ports:
            self.counters.unreachable += 1
            self._report_unreachable(source, target)
        elif (source, target) in self._partitions:
            self.counters.cut += 1
        else:
            link = self._get_link(source, target)
            # Draw every random number for every message, so that changing one fault's probability
            # does not shift the random sequence of the others.
            is_lost = link.rng.random() < link.faults.loss
            is_duplicated = link.rng.random() < link.faults.duplicate
            first, second = self._draw_arrival_time(link), self._draw_arrival_time(link)
            if is_lost:
                self.counters.lost += 1
            else:
                self._schedule_delivery(first, source, target, message)
                if is_duplicated:
                    self.counters.duplicated += 1
                    self._schedule_delivery(second, source, target, message)

    def _draw_arrival_time(self, link: _Link) -> tuple[int, bool]:
        """Return a message's arrival time and whether it stays in order, using three random draws.

        Only `random()` is used, because no other method is stable across Python versions.
        """
        faults = link.faults
        min_ms, max_ms = faults.delay_ms
        delay = min_ms + int(link.rng.random() * (max_ms - min_ms + 1))
        is_reordered = link.rng.random() < faults.reorder
        fraction = link.rng.random()
        if is_reordered:
            return self.now_ms + delay + 1 + int(fraction * faults.reorder_ms), False
        return self.now_ms + delay, True

    def _schedule_delivery(
        self, arrival: tuple[int, bool], source: str, target: str, message: Any
    ) -> None:
        if len(self._heap) >= self._limits.in_flight_max:
            self.counters.refused_full += 1
            self._report_unreachable(source, target)
            return
        at_ms, in_order = arrival
        if in_order:
            link = self._links[source, target]
            at_ms = link.last_arrival_ms = max(at_ms, link.last_arrival_ms)
        else:
            self.reordered += 1
        self._sequence += 1
        if self._transcode is not None:
            message = self._transcode(source, message)
        heappush(
            self._heap,
            (at_ms, self._sequence, Delivery(at_ms, Peer(source), Peer(target), message)),
        )

    def _report_unreachable(self, source: str, target: str) -> None:
        port = self._ports.get(source)
        if port is not None:
            port.mark_unreachable(Peer(target))

    @property
    def in_flight(self) -> int:
        return len(self._heap)

    @property
    def next_arrival_ms(self) -> int | None:
        """The next arrival time, or None if no message is in flight.

        A partition may still drop that message.
        """
        return self._heap[0][0] if self._heap else None

    def deliver_next(self, by_ms: int | None = None) -> Delivery | None:
        """Advance time to the next arrival and return that delivery.

        Return None if no message arrives by `by_ms`. A `by_ms` of None sets no time limit.
        """
        while self._heap and (by_ms is None or self._heap[0][0] <= by_ms):
            at_ms, _, delivery = heappop(self._heap)
            self.now_ms = max(self.now_ms, at_ms)
            if (delivery.source, delivery.target) in self._partitions:
                self.counters.cut += 1
                continue
            self.counters.delivered += 1
            return delivery
        return None

    def deliver_until(self, now_ms: int) -> list[Delivery]:
        """Advance time to `now_ms`, and return the deliveries up to then in order of arrival."""
        arrived = list(iter(lambda: self.deliver_next(now_ms), None))
        self.now_ms = max(self.now_ms, now_ms)
        return arrived


def _make_codec_round_trip(limits: Limits) -> Callable[[str, Any], Any]:
    from pinfold.transport.codec import decode_message, encode_message

    def encode_and_decode(source: str, message: Any) -> Any:
        return decode_message(encode_message(message, source, limits=limits), limits=limits)[1]

    return encode_and_decode
