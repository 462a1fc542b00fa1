"""Two `vllm serve` with a real model, started by the documented command."""

import json
import subprocess
import sys
from pathlib import Path
from urllib.request import urlopen

from pinfold import connect
from tests.engines.forked import prompt_of
from tests.engines.helpers import ROOT, SLOW, ask, needs, routed, serving
from tests.support.processes import until

pytestmark = needs("vllm")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def cached(answer):
    return answer["usage"]["prompt_tokens_details"]["cached_tokens"]


def pools():
    return set(Path("/dev/shm").glob("vllm_offload_*"))


def test_two_servers_share_a_prompt_and_hand_off_prefills(cluster):
    text, before = " ".join((ROOT / "LICENSE").read_text().split()[:480]), pools()
    with (
        serving(MODEL, cluster.endpoint) as [(one, process), (other, _)],
        connect(cluster.endpoint) as cache,
    ):
        first = ask(one, MODEL, text, 16)
        until(
            lambda: (
                [group.state.name for group in cache.list_groups(model=MODEL).groups]
                == ["LOCAL"] * 2
            ),
            "the prompt is stored",
        )
        second = ask(other, MODEL, text, 16)
        assert (cached(first), cached(second)) == (0, 512)
        assert first["choices"][0]["text"] == second["choices"][0]["text"] != ""
        with urlopen(f"{other}/metrics", timeout=60) as metrics:
            assert 'outcome="loaded"} 2.0' in metrics.read().decode()
        with routed([other], prefill=[one]) as url:
            whole = [768, 512] + [256] * 18
            assert [
                cached(ask(url, MODEL, prompt_of(seed, tokens + 4), 1))
                for seed, tokens in enumerate(whole)
            ] == whole
            process.kill()
            assert cached(ask(url, MODEL, prompt_of(20, 260), 1)) == 0
    assert pools() <= before


@SLOW
def test_the_example():
    before = pools()
    command = [sys.executable, "examples/vllm_shared_cache", "--json", "--rounds=1"]
    result = json.loads(
        subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, check=True).stdout
    )
    assert result["same_answer"]
    assert result["table"]["pinfold"]["cached_tokens"] >= 512
    assert pools() <= before
