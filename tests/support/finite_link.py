"""The real state machines in virtual time, with a link of finite bandwidth at each node."""

import random
from collections import defaultdict, deque
from functools import partial
from heapq import heappop, heappush
from itertools import count, takewhile

from pinfold import chain_keys
from pinfold.backends.tiers.executor import InlineExecutor
from pinfold.core.client import Client
from pinfold.core.client.calls import Call, Calls, Failed, GetChunks, PutGroup
from pinfold.core.client.state import ClientConfig
from pinfold.core.commands import Spec
from pinfold.core.directory import Directory
from pinfold.core.directory.state import DirectoryConfig
from pinfold.core.events import Tick
from pinfold.core.ids import Layout, Tier, group_id
from pinfold.core.node import Node
from pinfold.core.node.state import NodeConfig, TierRoom
from pinfold.core.requests import Blocks, Write

PAGES = 128
RUN = 32
TIMEOUT_MS = 2_000
GBIT = 125_000
"""In bytes per ms."""


class Network:
    """Each node has a link in each direction, which all its messages cross.

    A fair link serves its peers in turn, and the other kind has a single queue.
    """

    def __init__(
        self, *, is_fair=False, rate=10 * GBIT, latency_ms=0.1, page_bytes=2 << 20, nodes=("n1",)
    ):
        self.is_fair = is_fair
        self.rate = rate
        self.latency_ms = latency_ms
        self.page_bytes = page_bytes
        self.is_lost = lambda target, message: False
        self.now = 0.0
        self.sent_pages = 0
        self._numbers = count()
        self._timeline = []
        self._links = defaultdict(dict)
        self._alarms = {}
        self._results = {}
        self._running = 0
        self._storage = {}
        directory = Directory(DirectoryConfig(), Directory.blank("test"))
        self.machines = {"directory": directory}
        self._apply("directory", directory.start(0))
        for name in nodes:
            self.restart_node(name)
        self.advance(5_000)

    def restart_node(self, name):
        tiers = (TierRoom(Tier.DRAM, 1 << 30),)
        config = NodeConfig(name, name, ("directory",), tiers, group_slots=0)
        self.machines[name] = Node(config, f"{name} at {self.now}")
        self._storage[name] = InlineExecutor.without_payloads([Tier.DRAM])
        self._step(name, Tick())

    def count_capacity(self, ms):
        """Return the pages that a link can carry in this time."""
        return ms * self.rate / self.page_bytes

    def make_puts(self, prompt, *, run=RUN, node="n1", pages=PAGES):
        keys = chain_keys(range(pages), ("model", str(prompt)), Layout(), 1, chunk_tokens=1)
        groups = list(map(group_id, keys))
        return [
            PutGroup(Spec(group, key, (self.page_bytes,), parent=parent), (1,), node=node, run=run)
            for key, group, parent in zip(keys, groups, [None, *groups], strict=False)
        ]

    def make_load(self, prompt, pages=PAGES):
        return [GetChunks(tuple(put.spec.group for put in self.make_puts(prompt, pages=pages)))]

    def start(self, client, ops, timeout_ms=TIMEOUT_MS):
        if client not in self.machines:
            config = ClientConfig(client, ("directory",), client, seed=len(self.machines))
            self.machines[client] = Client(config)
        calls = tuple(Call(next(self._numbers), op, timeout_ms) for op in ops)
        self._running += len(calls)
        self._step(client, Calls(calls))
        return calls

    def finish(self, calls):
        """Wait for all running calls, and count the pages of `calls` before the first failure."""
        while self._running:
            self._run_next_event()
        results = self.list_results(calls)
        return len(list(takewhile(lambda result: not isinstance(result, Failed), results)))

    def list_results(self, calls):
        """Return one result for each page of finished calls."""
        results = [self._results[each.call] for each in calls]
        return results[0].value if isinstance(calls[0].op, GetChunks) else results

    def advance(self, ms):
        end = self.now + ms
        while self._timeline[0][0] <= end:
            self._run_next_event()
        self.now = end

    def _run_next_event(self):
        self.now, _, action = heappop(self._timeline)
        action()

    def _schedule(self, at_ms, *action):
        heappush(self._timeline, (max(at_ms, self.now), next(self._numbers), partial(*action)))

    def _step(self, name, event):
        self._apply(name, self.machines[name].step(event, int(self.now)))

    def _ring(self, name, alarm):
        if self._alarms[name] == alarm:
            self._alarms[name] = None
            self._step(name, Tick())

    def _apply(self, name, ready):
        for work in ready.transfer:
            self._storage[name].submit(work)
            self._schedule(self.now, self._step, name, *self._storage[name].poll())
        for output in (*ready.send, *ready.reply):
            if output.target in self.machines:
                self._send(name, output.target, output.message)
            else:
                self._results[output.target] = output.message
                self._running -= 1
        if ready.alarm not in (None, self._alarms.get(name)):
            self._schedule(ready.alarm, self._ring, name, ready.alarm)
        self._alarms[name] = ready.alarm

    def _send(self, source, target, message):
        pages = len(message.blocks) if isinstance(message, Write | Blocks) else 0
        self.sent_pages += pages
        if self.is_lost(target, message):
            return
        if source not in self._storage and target not in self._storage:
            self._schedule(self.now + self.latency_ms, self._step, target, message)
            return
        link = self._links[(target, "in") if target in self._storage else (source, "out")]
        was_idle = not link
        flow = (source, target) if self.is_fair else None
        link.setdefault(flow, deque()).append((pages, target, message))
        if was_idle:
            self._start_transmission(link)

    def _start_transmission(self, link):
        flow = next(iter(link))
        pages, _, _ = link[flow][0]
        self._schedule(
            self.now + pages / self.count_capacity(1), self._end_transmission, link, flow
        )

    def _end_transmission(self, link, flow):
        queue = link[flow]
        pages, target, message = queue.popleft()
        self._schedule(self.now + self.latency_ms, self._step, target, message)
        if not queue:
            del link[flow]
        elif pages:  # a small message does not use up a turn
            link[flow] = link.pop(flow)
        if link:
            self._start_transmission(link)


def measure_usable_share(network, *, load, clients, lasting_ms=0, is_load=False, seed=0):
    """Offer `load` times a link's capacity, and return the share of it that gave usable pages.

    The prompts arrive at random over `lasting_ms`, or else in one burst.
    """
    rng = random.Random(seed)
    prompts = round(load * network.count_capacity(lasting_ms or TIMEOUT_MS) / PAGES)
    if is_load:
        assert network.finish(network.start("writer", network.make_puts(0), 60_000)) == PAGES
    began = network.now
    arrivals = sorted(began + rng.uniform(0, lasting_ms or 10) for _ in range(prompts))
    started = []
    for prompt, at_ms in enumerate(arrivals):
        network.advance(at_ms - network.now)
        ops = network.make_load(0) if is_load else network.make_puts(prompt)
        started.append(network.start(f"c{prompt % clients}", ops))
    return sum(map(network.finish, started)) / network.count_capacity(lasting_ms + TIMEOUT_MS)
