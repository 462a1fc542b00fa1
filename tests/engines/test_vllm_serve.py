"""Two `vllm serve` with a real model, started by the documented command."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

from pinfold import connect
from tests.engines.forked import make_prompt
from tests.engines.helpers import (
    ROOT,
    SLOW,
    list_run_lengths,
    request_completion,
    require_engine,
    run_router,
    run_vllm_servers,
)
from tests.support.processes import wait_until

pytestmark = require_engine("vllm")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def cached_tokens(response):
    return response["usage"]["prompt_tokens_details"]["cached_tokens"]


def list_staging_pools():
    return set(Path("/dev/shm").glob("vllm_offload_*"))


def test_two_vllm_servers_share_prompt_and_hand_off_prefill(cluster):
    text, before = " ".join((ROOT / "LICENSE").read_text().split()[:480]), list_staging_pools()
    with (
        run_vllm_servers(MODEL, cluster.endpoint) as [(one, process), (other, _)],
        connect(cluster.endpoint) as cache,
    ):
        first = request_completion(one, MODEL, text, 16)
        wait_until(
            lambda: sum(list_run_lengths(cache, model=MODEL)) == 2,
            "the prompt is stored",
        )
        second = request_completion(other, MODEL, text, 16)
        assert (cached_tokens(first), cached_tokens(second)) == (0, 512)
        assert first["choices"][0]["text"] == second["choices"][0]["text"] != ""
        with urlopen(f"{other}/metrics", timeout=60) as metrics:
            assert 'outcome="loaded"} 2.0' in metrics.read().decode()
        with run_router([other], prefill=[one]) as url:
            whole = [768, 512] + [256] * 18
            assert [
                cached_tokens(request_completion(url, MODEL, make_prompt(seed, tokens + 4), 1))
                for seed, tokens in enumerate(whole)
            ] == whole
            process.kill()
            assert cached_tokens(request_completion(url, MODEL, make_prompt(20, 260), 1)) == 0
    assert list_staging_pools() <= before


@SLOW
def test_vllm_shared_cache_example_hits_with_same_output():
    before = list_staging_pools()
    command = [sys.executable, "examples/vllm_shared_cache", "--json", "--rounds=1"]
    result = json.loads(
        subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    )
    assert result["same_answer"]
    assert result["table"]["pinfold"]["cached_tokens"] >= 512
    assert list_staging_pools() <= before
