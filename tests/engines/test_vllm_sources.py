"""vLLM's scheduler stops loading from a source that its real workers cannot reach."""

import os
from collections import Counter
from contextlib import ExitStack

import pytest

from pinfold import Tier
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from tests.engines.helpers import SLOW, require_engine
from tests.support.waiting import wait_until

pytestmark = [*require_engine("vllm"), pytest.mark.usefixtures("long_lookup_timeouts")]
CHUNKS = 8
IN_DRAM = [2] * CHUNKS
ON_SSD = [3] * CHUNKS
HOUR_S = 3_600
MODELS = [{}, {"ranks": 2}, {"window_groups": 1}, {"recurrent_groups": 1}]


class Sources:
    """An engine with the default policy, whose last rank can lose the SSD tier.

    The tests set the clocks, so no load or probe is late by chance.
    """

    def __init__(self, engine, monkeypatch):
        self.engine = engine
        self.is_ssd_hung = False
        self.timeouts = []
        """The size of each batch that has timed out."""
        self._fetch_s = []
        self.now_s = 0.0
        monkeypatch.setattr("pinfold.engines.transfer.loads.monotonic", lambda: sum(self._fetch_s))
        monkeypatch.setattr("pinfold.engines.vllm.recompute.monotonic", lambda: self.now_s)
        transfers = engine.workers[-1]._worker._transfers
        self._load = transfers.load
        transfers.load = self._load_or_time_out
        engine.forward = self._let_transfers_end
        self.store(IN_DRAM, Tier.DRAM)
        self.store(ON_SSD, Tier.SSD)

    def _load_or_time_out(self, shards, *args):
        from pinfold.engines.transfer.framing import unpack_route

        if self.is_ssd_hung and unpack_route(shards[0].route).tier is Tier.SSD:
            self.timeouts.append(len(shards))
            self._fetch_s.append(HOUR_S)
            return False
        return self._load(shards, *args)

    def _let_transfers_end(self, _step):
        """Each step takes 10 ms, and outlasts the loads and probes of the one before."""
        self.now_s += 0.01
        self.wait_for_loads()

    def wait_for_loads(self):
        pipelines = [worker._worker._loads for worker in self.engine.workers]
        wait_until(lambda: not any(each._running for each in pipelines), "the loads end")

    def store(self, prompt, tier):
        """Store the chunks that are not cached yet in a tier."""
        for worker in self.engine.workers:
            worker._worker._transfers._mover._chunks._tier = tier
        self.engine.serve_cold(prompt)

    def serve(self, *prompts, **params):
        loaded = self.engine.serve_cold(*prompts, max_offload_tokens=0, **params)
        self.wait_for_loads()
        return loaded

    def hang_ssd(self):
        """Let one load time out, and wait until the worker would try again."""
        self.is_ssd_hung = True
        assert self.serve(ON_SSD) == [0]
        self._fetch_s.append(HOUR_S)
        self.timeouts.clear()


@pytest.fixture(autouse=True)
def accept_any_rate(monkeypatch):
    """Without a model, every load would be slower than recomputing."""
    monkeypatch.setattr("pinfold.engines.rates.SHORT_LOAD_S", 100 * HOUR_S)


@pytest.fixture(scope="module")
def endpoint(tmp_path_factory):
    options = ClusterOptions(("n1",), tmp_path_factory.mktemp("n1"), {"node.promote": "false"})
    with LocalCluster(options) as cluster:
        yield cluster.endpoint


@pytest.fixture
def start(endpoint, monkeypatch):
    from tests.engines.modelless import Model, start_modelless_engine

    def start_sources(*, recompute_slow_loads=True, **model):
        started = start_modelless_engine(
            Model(device_prompts=2, **model),
            endpoint=endpoint,
            tenant=os.urandom(8).hex(),
            timeout="600s",
            transfer_process=False,
            recompute_slow_loads=recompute_slow_loads,
        )
        return Sources(stack.enter_context(started), monkeypatch)

    with ExitStack() as stack:
        yield start_sources


@pytest.mark.parametrize("model", MODELS, ids=str)
def test_source_misses_from_its_timeout_until_a_probe_succeeds(start, model):
    sources = start(**model)
    assert sources.serve(ON_SSD, IN_DRAM) == [CHUNKS, CHUNKS]
    sources.hang_ssd()
    for _ in range(3):
        assert sources.serve(ON_SSD, IN_DRAM) == [0, CHUNKS]
        sources.now_s += 5
    assert sources.timeouts == [1, 1, 1], "only probes of one chunk have waited"
    sources.is_ssd_hung = False
    assert sources.serve(ON_SSD) == [0], "this starts the probe"
    assert sources.serve(ON_SSD) == [CHUNKS]
    manager = sources.engine.scheduler.connector._catalog
    assert not manager.rates._running
    assert not manager.places._requests


@pytest.fixture
def lines(monkeypatch):
    """The adapter's lines about sources."""
    lines = []

    def record(text, *args):
        if " hits from " in text:
            lines.append(text % args)

    for level in ("warning", "info"):
        monkeypatch.setattr(f"pinfold.engines.vllm.model.log.{level}", record)
    return lines


def test_log_names_the_source_that_is_off_and_its_return(start, lines):
    sources = start()
    sources.hang_ssd()
    assert sources.serve(ON_SSD, IN_DRAM) == [0, CHUNKS]
    sources.is_ssd_hung = False
    sources.now_s += 10
    assert sources.serve(ON_SSD) == [CHUNKS]
    off, back = lines
    assert off.startswith("pinfold: recomputing hits from n1/SSD, because a load from it has timed")
    assert back == "pinfold: loading hits from n1/SSD again"


def test_timeout_in_a_quiet_minute_is_logged_by_a_later_hit(start, lines):
    sources = start()
    sources.hang_ssd()
    sources.is_ssd_hung = False
    assert sources.serve(ON_SSD) == [CHUNKS]
    sources.hang_ssd()
    assert len(lines) == 2
    sources.is_ssd_hung = False
    sources.now_s += 60
    assert sources.serve(ON_SSD) == [CHUNKS]
    assert ["has timed out" in line for line in lines] == [True, False] * 2


@pytest.mark.parametrize(
    ("load_s", "reason"), [(1_000 * HOUR_S, "it is too slow"), (0, "of other loads")]
)
def test_log_says_why_a_slow_hit_is_declined(start, lines, load_s, reason):
    sources = start()
    rates = sources.engine.scheduler.connector._catalog.rates
    rates.estimate_prefill_s = lambda *_: 1
    rates.estimate_load_s = lambda _: load_s
    rates.estimate_shared_load_s = lambda _: 1_000 * HOUR_S
    assert sources.serve(ON_SSD) == [0]
    [line] = lines
    assert f"n1/SSD, because {reason}" in line


def test_first_hit_after_a_pause_waits_for_its_probe(start):
    sources = start()
    sources.hang_ssd()
    assert sources.serve(ON_SSD) == [0]
    sources.is_ssd_hung = False
    sources.now_s += 10
    assert sources.serve(ON_SSD) == [CHUNKS]


def test_single_timeout_costs_no_other_hit(start):
    sources = start()
    sources.hang_ssd()
    sources.is_ssd_hung = False
    assert sources.serve(ON_SSD) == [CHUNKS]


@pytest.mark.parametrize("model", MODELS, ids=str)
def test_hit_ends_at_its_first_chunk_of_a_hung_source(start, model):
    """A shorter hit would need another window or state, so those models recompute it all."""
    sources = start(**model)
    mixed = IN_DRAM + [4] * 3
    sources.store(mixed, Tier.SSD)
    assert sources.serve(mixed) == [len(mixed)]
    sources.hang_ssd()
    is_chain = not (model.get("window_groups") or model.get("recurrent_groups"))
    assert sources.serve(mixed) == [CHUNKS if is_chain else 0]
    assert sources.timeouts == [1]


def test_handoff_from_a_hung_source_is_recomputed(start):
    sources = start()
    ticket = "@".join(sources.engine.scheduler.connector._catalog.identity.name)
    sources.hang_ssd()
    assert sources.serve(ON_SSD, pinfold_handoff=ticket) == [0]
    assert sources.timeouts == [1]


def test_option_makes_the_engine_try_every_load(start):
    sources = start(recompute_slow_loads=False)
    sources.hang_ssd()
    assert sources.serve(ON_SSD) == [0]
    assert sources.timeouts == [CHUNKS]


def test_aborted_requests_leave_nothing_behind(start):
    from vllm.v1.request import RequestStatus

    sources = start()
    engine = sources.engine
    connector = engine.scheduler.connector
    sources.hang_ssd()
    for steps in range(1, 12):
        sources.now_s += 10
        assert engine.scheduler.kv_cache_manager.reset_prefix_cache()
        names = [engine.add(prompt) for prompt in (IN_DRAM, ON_SSD, [5 + steps] * 64)]
        for _ in range(steps):
            engine.step()
        engine.scheduler.finish_requests(names, RequestStatus.FINISHED_ABORTED)
        engine.finish()
        places = connector._catalog.places
        assert not places._requests
        assert not places._loads
        assert not places._turns._sorted
        assert not places._queued_tokens
        assert not connector._catalog.rates._running
    assert sources.serve(IN_DRAM, ON_SSD) == [CHUNKS, 0]
    assert not connector._path.recompute._awaited_probes
    assert not connector._path.recompute._declined_tokens


@SLOW
def test_hits_return_when_a_suspended_node_resumes(tmp_path):
    """With the real timeouts and the transfer process, as for a node on another host."""
    from tests.engines.modelless import Model, start_modelless_engine

    values = {"node.share": "false", "directory.node_lease": "600s"}
    with (
        LocalCluster(ClusterOptions(("n1",), tmp_path / "cluster", values)) as cluster,
        start_modelless_engine(
            Model(), endpoint=cluster.endpoint, recompute_slow_loads=True
        ) as engine,
    ):
        connector = engine.scheduler.connector
        outcomes = Counter()
        engine.forward = lambda _: outcomes.update(connector._catalog.token_counts)

        def is_served_as(outcome):
            outcomes.clear()
            [loaded] = engine.serve_cold(IN_DRAM, max_offload_tokens=0)
            return outcomes[outcome] and loaded == (CHUNKS if outcome == "used" else 0)

        engine.serve_cold(IN_DRAM)
        wait_until(lambda: is_served_as("used"), "the prompt hits", wait_s=60)
        cluster.pause("n1")
        try:
            wait_until(lambda: is_served_as("declined"), "the hit is declined", wait_s=60)
        finally:
            cluster.resume("n1")
        wait_until(lambda: is_served_as("used"), "the prompt hits again", wait_s=60)
