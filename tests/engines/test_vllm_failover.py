"""A real vLLM keeps serving while the directory fails over."""

import shutil

import pytest

from pinfold.processes.cluster import ClusterOptions
from pinfold.testing import ChaosCluster
from tests.engines.helpers import ROOT, SLOW, ask, needs, serving
from tests.engines.test_vllm_serve import MODEL, cached

pytestmark = needs("vllm")


@SLOW
@pytest.mark.skipif(not shutil.which("etcd"), reason="needs etcd: apt install etcd-server")
def test_no_request_fails_and_the_tokens_are_the_same():
    options = ClusterOptions(("n1",), directories=2, etcd_members=3, start_ms=120_000)
    with (
        ChaosCluster(options) as cluster,
        serving(MODEL, cluster.endpoint) as [(one, _), (other, _)],
    ):
        cache, words = cluster.connect(), (ROOT / "LICENSE").read_text().split()
        prompts = [" ".join(words[start : start + 260]) for start in range(0, 500, 100)]

        def stored():
            return sum(
                group.state.name == "LOCAL" for group in cache.list_groups(model=MODEL).groups
            )

        expected = [ask(one, MODEL, prompt, 8) for prompt in prompts[:4]]
        cluster.wait_until(lambda: stored() == 4)
        leader = cluster.leader()
        cluster.kill(leader)
        answers = [ask(other, MODEL, prompt, 8) for prompt in prompts[:3]]
        assert cluster.leader() != leader
        cluster.wait_ready()
        expected.append(ask(one, MODEL, prompts[4], 8))
        cluster.wait_until(lambda: stored() == 5)
        answers += [ask(other, MODEL, prompt, 8) for prompt in prompts[3:]]
    assert [each["choices"][0]["text"] for each in answers] == [
        each["choices"][0]["text"] for each in expected
    ]
    # These two prompts were stored before and after the failover, respectively.
    assert [cached(each) for each in answers[3:]] == [256, 256]
