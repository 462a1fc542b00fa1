"""A real vLLM keeps serving while the directory fails over."""

import shutil

import pytest

from pinfold.processes.cluster import ClusterOptions
from pinfold.testing import ChaosCluster
from tests.engines.helpers import ROOT, SLOW, request_completion, require_engine, run_vllm_servers
from tests.engines.test_vllm_serve import MODEL, cached_tokens
from tests.support.waiting import Stopwatch, spend_time, wait_until

pytestmark = require_engine("vllm")


@SLOW
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd: apt install etcd-server")
def test_vllm_output_is_unchanged_by_directory_failover():
    options = ClusterOptions(("n1",), directories=2, etcd_members=3, start_ms=120_000)
    with (
        ChaosCluster(options) as cluster,
        run_vllm_servers(MODEL, cluster.endpoint) as [(one, _), (other, _)],
    ):
        cache = cluster.connect()
        words = (ROOT / "LICENSE").read_text().split()
        prompts = [" ".join(words[start : start + 260]) for start in range(0, 500, 100)]

        def count_stored_groups():
            return sum(
                group.state.name == "LOCAL" for group in cache.list_groups(model=MODEL).groups
            )

        expected = [request_completion(one, MODEL, prompt, 8) for prompt in prompts[:4]]
        wait_until(lambda: count_stored_groups() == 4)
        leader = cluster.leader()
        cluster.kill(leader)
        responses = [request_completion(other, MODEL, prompt, 8) for prompt in prompts[:3]]
        assert cluster.leader() != leader
        cluster.wait_ready()
        expected.append(request_completion(one, MODEL, prompts[4], 8))
        wait_until(lambda: count_stored_groups() == 5)
        responses += [request_completion(other, MODEL, prompt, 8) for prompt in prompts[3:]]
    assert [each["choices"][0]["text"] for each in responses] == [
        each["choices"][0]["text"] for each in expected
    ]
    # These two prompts were stored before and after the failover, respectively.
    assert [cached_tokens(each) for each in responses[3:]] == [256, 256]


@SLOW
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd: apt install etcd-server")
def test_vllm_keeps_its_hits_while_etcd_is_down():
    options = ClusterOptions(("n1",), directories=2, etcd_members=1, start_ms=120_000)
    with (
        ChaosCluster(options) as cluster,
        run_vllm_servers(MODEL, cluster.endpoint, "--no-enable-prefix-caching", count=1) as servers,
    ):
        [(engine, _)] = servers
        words = (ROOT / "LICENSE").read_text().split()
        prompts = [" ".join(words[start : start + 260]) for start in range(0, 300, 100)]

        def ask():
            responses = [request_completion(engine, MODEL, prompt, 4) for prompt in prompts]
            return [(each["choices"][0]["text"], cached_tokens(each)) for each in responses]

        wait_until(lambda: [tokens for _, tokens in ask()] == [256] * 3, wait_s=120)
        expected = ask()
        cluster.kill("etcd1")
        outage = Stopwatch()
        while outage.elapsed_s < 60:
            assert ask() == expected
            spend_time(10)
