"""The stores that fill vLLM's staging pool do not turn hits into misses.

`test_newest.py` repeats most tests on newer releases of vLLM.
"""

import random
from contextlib import contextmanager
from itertools import islice

import pytest

from tests.engines.forked import make_prompt
from tests.engines.helpers import SLOW, require_engine
from tests.engines.pool_controls import (
    allow_stores,
    control_stores_and_clock,
    have_lookups_ended,
    outdate_all_answers,
    skip_time,
)
from tests.engines.transfer_paths import start_engine_on_path
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
CHUNK_BYTES = 512 << 10
POOL_CHUNKS = 8
QUEUE_REQUESTS = 6
STREAM_MISSES = 60
HITS = [make_prompt(f"hit {number}") for number in range(3)]


@contextmanager
def start_with_empty_pool(model, tenant_options, hits=HITS, chunks=POOL_CHUNKS, **options):
    """Only pinfold has the chunks of `hits`."""
    extra = {"cpu_bytes_to_use": chunks * CHUNK_BYTES}
    patches = [control_stores_and_clock]
    with start_engine_on_path(
        model, "staging pool", tenant_options, extra, patches, **options
    ) as llm:
        for prompt in hits:
            llm.ask(prompt, tokens=1)
        assert llm.reset("connector")
        llm.settle()
        try:
            yield llm
        finally:
            llm.run(allow_stores, True)  # or the engine could not stop


def fill_pool_with_hung_stores(llm, name):
    llm.run(allow_stores, False)
    misses = [make_prompt(f"{name} {number}") for number in range(POOL_CHUNKS // 2)]
    llm.generate_for_concurrent_prompts(misses)


def add_looked_up_requests(llm, prompts):
    names = llm.add_requests(prompts, 1)
    wait_until(lambda: llm.run(have_lookups_ended), "the lookups have ended")
    return names


def test_hit_waits_for_stores_within_a_bound(empty_tenant_options, model):
    from pinfold.engines.vllm.admission import ROW_WAIT_S, WAIT_PAUSE_S

    with start_with_empty_pool(model, empty_tenant_options) as llm:
        fill_pool_with_hung_stores(llm, "first")
        hit, miss = add_looked_up_requests(llm, [HITS[0], make_prompt("behind")])
        assert llm.run_steps(5) == {}
        llm.run(skip_time, ROW_WAIT_S - 1)
        assert llm.run_steps(5) == {}, "the miss would take the rows that become idle"
        llm.run(skip_time, 1)
        answers = llm.run_steps(5)
        assert (answers[hit]["cached"], answers[miss]["cached"]) == (0, 0)
        assert "a hit has waited 5 s for the staging pool" in llm.read_log()

        llm.run(skip_time, WAIT_PAUSE_S - 1)
        [hit] = add_looked_up_requests(llm, [HITS[1]])
        assert llm.run_steps(5)[hit]["cached"] == 0, "each hit would wait for the hung stores"

        llm.run(skip_time, 1)
        [hit] = add_looked_up_requests(llm, [HITS[2]])
        assert llm.run_steps(5) == {}
        llm.run(allow_stores, True)
        assert llm.run_steps(None)[hit]["cached"] == 512


def test_outdated_hit_is_renewed_and_loaded(empty_tenant_options, model):
    with start_with_empty_pool(model, empty_tenant_options, HITS[:1]) as llm:
        [hit] = add_looked_up_requests(llm, HITS[:1])
        llm.run(outdate_all_answers)
        assert llm.run_steps(None)[hit]["cached"] == 512


@SLOW
@pytest.mark.parametrize("step_tokens", [256, 4_096], ids=["long prefills", "many in a step"])
def test_stream_of_misses_does_not_starve_a_hit(empty_tenant_options, model, step_tokens):
    """Misses always wait behind the hit, and no wait expires. Each would evict the hit's chunks."""
    options = {"chunks": 4, "max_num_batched_tokens": step_tokens, "max_num_seqs": 8}
    misses = (make_prompt(f"miss {number}", 1_000) for number in range(STREAM_MISSES))
    with start_with_empty_pool(model, empty_tenant_options, HITS[:1], **options) as llm:
        *_, hit = add_looked_up_requests(llm, [*islice(misses, 3), HITS[0]])
        answers = {}
        while hit not in answers:
            if len(llm.list_request_states()) < QUEUE_REQUESTS:
                more = list(islice(misses, 4))
                assert more, "the hit has not started"
                add_looked_up_requests(llm, more)
            answers |= llm.run_steps(1)
        assert answers[hit]["cached"] == 512


@SLOW
def test_batch_loads_every_hit_beside_its_own_stores(empty_tenant_options, model):
    documents = [make_prompt(f"document {number}", 512) for number in range(8)]
    asked = documents * 3
    random.Random(0).shuffle(asked)
    prompts = [document + make_prompt(at, 300) for at, document in enumerate(asked)]
    options = {"max_num_seqs": 64, "kv_cache_memory_bytes": 12 * CHUNK_BYTES}
    with start_with_empty_pool(model, empty_tenant_options, documents, **options) as llm:
        answers = llm.generate_for_concurrent_prompts(prompts)
        assert [answer["cached"] for answer in answers] == [512] * len(prompts)
