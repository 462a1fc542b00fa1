"""Seeds that draw a full cell, its traffic and an event, and count the recomputed chunks.

Time is virtual, so a seed gives the same result on every host. This file also runs on the code of
earlier releases, so it imports no other benchmark. `usable_hits.py` has the command.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable, Iterator
from functools import partial
from random import Random
from typing import NamedTuple

from attrs import define, evolve

from pinfold import ClientConfig, Key, Layout, Tier
from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.backends.tiers.memory_tier import PhantomTier
from pinfold.core.client.calls import Ask, Do, Done, PutGroup
from pinfold.core.commands import Drain, Locate, Spec
from pinfold.core.directory.state import DirectoryConfig, StoreSpec
from pinfold.core.driver import Driver
from pinfold.core.events import EndAsked, Tick
from pinfold.core.ids import NodeName, Peer, group_id
from pinfold.core.node import Node
from pinfold.core.node.flushing import is_flush_complete
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.embedded import DIRECTORY, EmbeddedCluster, EmbeddedConfig, Member

EVENTS = {
    "memory": (
        "nothing",
        "crash",
        "restart",
        "join",
        "drain",
        "replace",
        "directory restart",
        "lost newcomer",
    ),
    "disks": ("return", "rolling restart", "failover in outage", "shared store"),
}
"""The events of each family of seeds. A seed's remainder selects one."""
BEFORE, SETTLING, COUNTED = 240, 160, 240
"""The requests before the event, while it settles, and afterward. One arrives each second."""
LRU_SHARE = 0.85
"""The share of the capacity in service that the exact LRU gets."""
RUN = 32
NODE_CHUNKS_MIN = 200
DETECTION_MS = 5_000
"""The pause after an event, which outlasts a node's lease."""
FLUSH_MS = 20_000
CLIENT = Peer("client/a")
NEWCOMER = "new"
STORE = NodeName("store")

Prompt = list[str]
"""The names of a prompt's chunks."""


class Traffic(NamedTuple):
    kind: str
    prompts: list[Prompt]
    working_set: int


class SeedResult(NamedTuple):
    seed: int
    event: str
    traffic: str
    nodes: int
    recomputed: int
    recomputed_by_lru: int


@define
class _Conversation:
    name: int
    chunks: int
    turns_left: int


def draw_traffic(rng: Random) -> Traffic:
    system = [f"system/{at}" for at in range(rng.choice((0, 0, 4, 20)))]
    kind = rng.choice(("agents", "agents", "chats", "documents"))
    count = BEFORE + SETTLING + COUNTED
    if kind == "documents":
        traffic = _draw_questions(rng, count)
    else:
        traffic = _draw_conversations(rng, kind, count)
    return traffic._replace(prompts=[system + prompt for prompt in traffic.prompts])


def _draw_questions(rng: Random, count: int) -> Traffic:
    """Draw questions about documents whose popularity follows Zipf's law."""
    lengths = [rng.randint(10, 60) for _ in range(rng.randint(20, 60))]
    weights = [1 / rank for rank in range(1, len(lengths) + 1)]
    documents = rng.choices(range(len(lengths)), weights, k=count)
    prompts = [
        [*[f"{document}/{at}" for at in range(lengths[document])], f"question {number}"]
        for number, document in enumerate(documents)
    ]
    return Traffic("documents", prompts, sum(lengths))


def _draw_conversations(rng: Random, kind: str, count: int) -> Traffic:
    is_agent = kind == "agents"
    first_chunks = (30, 70) if is_agent else (1, 10)
    added_chunks = (3, 12) if is_agent else (1, 5)
    turns = (6, 16) if is_agent else (2, 8)
    concurrent = rng.randint(6, 14) if is_agent else rng.randint(20, 40)
    running: list[_Conversation] = []
    prompts = []
    for number in range(count):
        if len(running) < concurrent:
            running.append(_Conversation(number, rng.randint(*first_chunks), rng.randint(*turns)))
        conversation = rng.choice(running)
        conversation.chunks += rng.randint(*added_chunks)
        conversation.turns_left -= 1
        if not conversation.turns_left:
            running.remove(conversation)
        prompts.append([f"{conversation.name}/{at}" for at in range(conversation.chunks)])
    return Traffic(kind, prompts, concurrent * sum(map(len, prompts)) // count)


class Cell(EmbeddedCluster):
    """A cell with default settings. With `has_disks`, a node's SSD outlasts its process."""

    def __init__(self, sizes: dict[str, int], *, has_disks: bool, store_chunks: int = 0) -> None:
        self.sizes = dict(sizes)
        self.disks = {name: PhantomTier() for name in sizes} if has_disks else {}
        self.stores = {STORE: PhantomTier()} if store_chunks else {}
        self.store_chunks = store_chunks
        self.serving: set[str] = set()
        specs = tuple([StoreSpec(name, store_chunks) for name in self.stores])
        config = EmbeddedConfig(
            nodes=tuple(sizes),
            group_slots=RUN,
            directory=DirectoryConfig(checks=False, stores=specs, spill=bool(specs)),
            heartbeat_ms=1_000,
            inventory_ms=60_000,
            checks=False,
        )
        super().__init__(config)
        self.add_client(ClientConfig(CLIENT, (DIRECTORY,), boot="a"))

    @property
    def capacity_in_service(self) -> int:
        return sum(self.sizes[name] for name in self.serving) + self.store_chunks

    def node_config(self, name: str) -> NodeConfig:
        size = self.sizes[name]
        tiers: tuple[TierRoom, ...] = (TierRoom(Tier.DRAM, size),)
        if name in self.disks:
            memory = max(2 * RUN, size // 4)
            disk = size - memory + RUN  # a node with two tiers keeps one group's space in reserve
            tiers = TierRoom(Tier.DRAM, memory), TierRoom(Tier.SSD, disk, slab=False)
        return evolve(super().node_config(name), tiers=tiers)

    def start_node(self, name: str) -> None:
        """Start a node, which first finds the files on its disk."""
        boot = self.boots[name] = self.boots.get(name, 0) + 1
        node = Node(self.node_config(name), f"{name}-{boot}")
        tiers = {Tier.DRAM: PhantomTier()}
        if name in self.disks:
            tiers[Tier.SSD] = self.disks[name]
        executor = InlineExecutor(tiers, self.stores)
        address = f"node/{name}"
        port = self.wire.port(address)
        driver = Driver(node, wire=port, bytework=executor)
        self.members[address] = Member(driver, port, node, executor)
        if name in self.disks:
            for found in self.disks[name].scan().found:
                self.tell(address, found.event(Tier.SSD))
        self.tell(address, Tick())
        self.serving.add(name)

    def crash_node(self, name: str) -> None:
        super().crash_node(name)
        self.serving.remove(name)

    def stop_node(self, name: str) -> None:
        """Stop a node cleanly: it flushes its memory to its disk, and ends its lease."""
        member = self.members[f"node/{name}"]
        self.tell(f"node/{name}", EndAsked())
        deadline = self.now + FLUSH_MS
        self.settle()
        while not is_flush_complete(member.machine.state) and self.now < deadline:
            self.advance(100)
        member.driver.hold(member.machine.end(self.now))
        member.driver.flush()
        self.settle()
        self.crash_node(name)

    def add_newcomer(self, like: str) -> None:
        self.sizes[NEWCOMER] = self.sizes[like]
        self.start_node(NEWCOMER)
        self.advance(3_000)

    def drain_node(self, name: str) -> None:
        self.call(CLIENT, Do(Drain(NodeName(name))))
        self.serving.remove(name)

    def restart_directory(self) -> None:
        self.crash_directory()
        self.start_directory()

    def serve(self, prompt: Prompt) -> int:
        """Look up a prompt, store what is missing, and return the number of those chunks."""
        keys = [Key("team", "model", "r1", Layout(), name, 1) for name in prompt]
        ids = tuple(map(group_id, keys))
        found = self.call(CLIENT, Ask(Locate(Peer(""), "", ids, chain=True)))
        hits = sum(route.chunks for route in found.value.routes) if isinstance(found, Done) else 0
        specs = [
            Spec(ids[at], keys[at], (1,), parent=ids[at - 1] if at else None)
            for at in range(hits, len(keys))
        ]
        if specs:
            self.call_all(CLIENT, [PutGroup(spec, (0,), run=RUN) for spec in specs])
        return len(specs)


class Action(NamedTuple):
    """A part of an event, which runs before the request with this number."""

    request: int
    run: Callable[[], None]


def _plan_memory_event(cell: Cell, event: str, chosen: str) -> Iterator[Action]:
    if event in ("join", "replace"):
        yield Action(BEFORE, partial(cell.add_newcomer, chosen))
    if event in ("drain", "replace"):
        yield Action(BEFORE, partial(cell.drain_node, chosen))
    elif event == "crash":
        yield Action(BEFORE, partial(cell.crash_node, chosen))
    elif event == "restart":
        yield Action(BEFORE, partial(cell.restart_node, chosen))
    elif event == "directory restart":
        yield Action(BEFORE, cell.restart_directory)
    elif event == "lost newcomer":
        yield Action(BEFORE - 30, partial(cell.add_newcomer, chosen))
        yield Action(BEFORE, partial(cell.crash_node, NEWCOMER))
    yield Action(BEFORE, partial(cell.advance, DETECTION_MS))


def _plan_disk_event(cell: Cell, event: str, chosen: str, rng: Random) -> Iterator[Action]:
    pause = partial(cell.advance, DETECTION_MS)
    if event == "rolling restart":
        interval = (SETTLING + COUNTED) // (len(cell.sizes) + 1)
        outage = rng.randint(1, interval - 1)
        for position, name in enumerate(cell.sizes):
            stop = BEFORE + position * interval
            yield Action(stop, partial(cell.stop_node, name))
            yield Action(stop + outage, partial(cell.start_node, name))
        return
    yield Action(BEFORE, partial(rng.choice((cell.crash_node, cell.stop_node)), chosen))
    yield Action(BEFORE, pause)
    outage = rng.randint(20, SETTLING + COUNTED // 2)
    if event == "failover in outage":
        failover = BEFORE + rng.randrange(outage)
        yield Action(failover, cell.restart_directory)
        yield Action(failover, pause)
    if event == "return" or rng.random() < 0.5:
        yield Action(BEFORE + outage, partial(cell.start_node, chosen))


def serve_from_lru(lru: OrderedDict[str, None], prompt: Prompt, capacity: float) -> int:
    """Like `Cell.serve`, for an exact LRU that evicts a prompt from its end."""
    hits = next((at for at, name in enumerate(prompt) if name not in lru), len(prompt))
    for name in reversed(prompt):
        lru[name] = None
        lru.move_to_end(name)
    while len(lru) > capacity:
        lru.popitem(last=False)
    return len(prompt) - hits


def run_seed(family: str, seed: int) -> SeedResult:
    """Run one seed. Keep the order of the draws, so that a seed's results stay comparable."""
    has_disks = family == "disks"
    rng = Random(f"{family} {seed}" if has_disks else seed)
    traffic = draw_traffic(rng)
    event = EVENTS[family][seed % len(EVENTS[family])]
    shares = [rng.choice((1, 1, 1, 2)) for _ in range(rng.randint(2, 6))]
    capacity = traffic.working_set * rng.uniform(0.8, 3)
    store_chunks = int(capacity * rng.uniform(0.3, 0.7)) if event == "shared store" else 0
    sizes = {
        f"n{number}": max(NODE_CHUNKS_MIN, int((capacity - store_chunks) * share / sum(shares)))
        for number, share in enumerate(shares)
    }
    chosen = rng.choice(tuple(sizes))
    cell = Cell(sizes, has_disks=has_disks, store_chunks=store_chunks)
    if has_disks:
        actions = list(_plan_disk_event(cell, event, chosen, rng))
        first_counted = BEFORE  # these outages may end before the cell has settled
    else:
        actions = list(_plan_memory_event(cell, event, chosen))
        first_counted = BEFORE + SETTLING
    lru: OrderedDict[str, None] = OrderedDict()
    recomputed = recomputed_by_lru = 0
    for number, prompt in enumerate(traffic.prompts):
        cell.advance(1_000)
        for action in actions:
            if action.request == number:
                action.run()
        missed = cell.serve(prompt)
        missed_by_lru = serve_from_lru(lru, prompt, LRU_SHARE * cell.capacity_in_service)
        if number >= first_counted:
            recomputed += missed
            recomputed_by_lru += missed_by_lru
    return SeedResult(seed, event, traffic.kind, len(sizes), recomputed, recomputed_by_lru)
