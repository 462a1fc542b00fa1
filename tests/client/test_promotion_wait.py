"""When a batch of reads waits for a promotion, in virtual time."""

import pytest

from pinfold.backends.tiers.promotion_list import LIST_BYTES, RUNS_MAX, PromotionList
from pinfold.client import promotion_wait
from pinfold.client.promotion_wait import PromotionWait
from pinfold.client.shared_memory import LocalRun
from pinfold.core.answers import Route
from pinfold.core.ids import NO_COPY, Tier

CHUNK_BYTES = 10 << 20
RUN_BYTES = 32 * CHUNK_BYTES
TIMEOUT_S = 2.0
RUNS = [bytes([number]) * 16 for number in (1, 2, 3)]


class Host:
    """A node that promotes `RUNS` a chunk at a time. A request is the ID of its chunk's run."""

    def __init__(self):
        self.now_s = 0.0
        self.bytes_per_s = 3e9
        self.listed_s = 0.0
        self.hung_s = 60.0
        self.tier = Tier.SSD
        self.chunks = 0
        self.promotions = PromotionList(memoryview(bytearray(LIST_BYTES)))

    def run_for(self, seconds):
        self.now_s += seconds
        chunk_s = CHUNK_BYTES / self.bytes_per_s
        while self.listed_s + (self.chunks + 1) * chunk_s <= min(self.now_s, self.hung_s):
            self.promotions.record_piece(CHUNK_BYTES, chunk_s)
            self.chunks += 1
        if self.now_s >= self.listed_s:
            self.promotions.publish([(run, RUN_BYTES) for run in RUNS[self.chunks // 32 :]])

    def find_local_run(self, run):
        route = Route(b"", NO_COPY, "n1", "n1", self.tier, 1, b"", 1, CHUNK_BYTES, run=run)
        return LocalRun(route, self.promotions) if run in RUNS else None

    def read(self, run):
        return run if run in RUNS[: self.chunks // 32] else None

    def load(self, requests):
        """Return how many chunks came through shared memory, and how long the batch waited."""
        self.run_for(0)
        started_s = self.now_s
        results = list(map(self.read, requests))
        wait = PromotionWait(self, requests, results, int(TIMEOUT_S * 1_000))
        while wait.is_waiting:
            self.run_for(wait.pause_s)
            wait.advance()
        count = len(requests) - results.count(None)
        assert results[:count] == requests[:count]
        assert wait.waited_ms == pytest.approx((self.now_s - started_s) * 1_000, abs=1.1)
        return count, self.now_s - started_s


@pytest.fixture
def host(monkeypatch):
    host = Host()
    monkeypatch.setattr(promotion_wait, "monotonic", lambda: host.now_s)
    return host


@pytest.mark.parametrize("listed_s", [0, 0.002], ids=["listed", "ahead of the prefetch"])
def test_engine_batches_wait_for_each_run(host, listed_s):
    host.listed_s = listed_s
    assert [host.load([run] * 3)[0] for run in RUNS] == [3, 3, 3]
    assert host.now_s < listed_s + 3.1 * RUN_BYTES / host.bytes_per_s


@pytest.mark.parametrize(
    "requests",
    [RUNS[:1], RUNS[1:2] * 3, [*RUNS[:1] * 3, b"remote"]],
    ids=["short read", "far back in the queue", "beside another host's chunk"],
)
def test_batch_does_not_wait(host, requests):
    assert host.load(requests) == (0, 0)


def test_whole_chain_keeps_most_of_its_timeout(host):
    host.bytes_per_s = 1.5e9
    count, waited_s = host.load(sorted(RUNS * 32))
    assert count == 64
    assert waited_s <= TIMEOUT_S / 4


def test_slow_disk_costs_one_wait_for_one_piece(host):
    host.bytes_per_s = 2e8
    assert host.load(RUNS[:1] * 3)[0] == 0
    assert host.chunks == 1
    assert host.load(RUNS[:1] * 3) == (0, 0)


def test_hung_disk_ends_the_wait_early(host):
    host.hung_s = 0.02
    count, waited_s = host.load(RUNS[:1] * 3)
    assert count == 0
    assert waited_s < host.hung_s + TIMEOUT_S / 7


@pytest.mark.parametrize(("tier", "limit_s"), [(Tier.SSD, 0.005), (Tier.DRAM, 0)])
def test_run_that_is_never_listed_costs_little(host, tier, limit_s):
    host.listed_s = 60
    host.tier = tier
    assert host.load(RUNS[:1] * 3)[1] <= limit_s


def test_list_keeps_its_first_runs(host):
    runs = [number.to_bytes(16) for number in range(1, RUNS_MAX + 2)]
    host.promotions.publish([(run, 1) for run in runs])
    assert list(map(host.promotions.find_bytes_ahead, runs)) == [*range(1, RUNS_MAX + 1), 0]
    host.promotions.publish([])
    assert not any(map(host.promotions.find_bytes_ahead, runs))
