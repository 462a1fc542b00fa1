"""Workloads for one link, drawn from seeds."""

import random

from attrs import frozen

from tests.support.finite_link import GBIT, PAGES, RUN, TIMEOUT_MS, Network

PAGES_MIN = 8
WARM_MS = 2 * TIMEOUT_MS
"""The time in which the queues build up."""
PROMPTS_MIN = 30


@frozen
class Workload:
    seed: int
    is_load: bool
    load: float
    """The offered pages, relative to the link's capacity."""
    shortest: int
    longest: int
    clients: int
    is_fair: bool
    rate: float
    latency_ms: float
    is_regular: bool

    def make_network(self):
        return Network(is_fair=self.is_fair, rate=self.rate, latency_ms=self.latency_ms)

    def list_prompts(self, network):
        """Return the arrival time, client and pages of each prompt."""
        rng = random.Random(self.seed)
        gap_ms = (self.shortest + self.longest) / 2 / network.count_capacity(self.load)
        prompts = []
        at_ms = 0
        while at_ms < 3 * WARM_MS or len(prompts) < PROMPTS_MIN:
            pages = rng.randint(self.shortest, self.longest)
            prompts.append((at_ms, f"c{rng.randrange(self.clients)}", pages))
            at_ms += gap_ms * (1 if self.is_regular else rng.expovariate(1))
        return prompts


def draw_workload(seed, *, is_load, loads):
    """Draw a workload in which each client's share of the link can carry a run in time."""
    rng = random.Random(seed)
    lengths = sorted(round(PAGES_MIN * (PAGES / PAGES_MIN) ** rng.random()) for _ in range(2))
    if rng.random() < 0.5:
        lengths = [rng.choice(lengths)] * 2
    clients = rng.choice([1, 1, 2, 4, 8, 16])
    run_bytes = min(RUN, lengths[1]) * (2 << 20)
    rate_min = 1.1 * clients * run_bytes / TIMEOUT_MS
    return Workload(
        seed,
        is_load,
        rng.choice(loads),
        *lengths,
        clients,
        is_fair=rng.random() < 0.5,
        rate=max(rng.uniform(0.5, 2) * GBIT, rate_min * rng.uniform(1, 1.5)),
        latency_ms=rng.choice([0.1, 0.1, 2, 20]),
        is_regular=rng.random() < 0.3,
    )


@frozen
class Outcome:
    offered: int
    usable: int
    share: float
    """The usable pages once the queues have built up, relative to the link's capacity."""


def run_workload(workload):
    network = workload.make_network()
    if workload.is_load:
        assert network.finish(network.start("writer", network.make_puts("doc"), 60_000)) == PAGES
    began = network.now
    prompts = workload.list_prompts(network)
    started = []
    for number, (at_ms, client, pages) in enumerate(prompts):
        network.advance(began + at_ms - network.now)
        if workload.is_load:
            started.append(network.start(client, network.make_load("doc", pages)))
        else:
            started.append(network.start(client, network.make_puts(number, pages=pages)))
    usable = list(map(network.finish, started))
    # The last prompts have the link to themselves.
    end_ms = prompts[-1][0] - TIMEOUT_MS
    steady = [
        pages for pages, each in zip(usable, prompts, strict=True) if WARM_MS <= each[0] < end_ms
    ]
    share = sum(steady) / network.count_capacity(end_ms - WARM_MS)
    return Outcome(sum(each[2] for each in prompts), sum(usable), share)
