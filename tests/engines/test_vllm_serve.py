"""Two `vllm serve` with a real model, started by the documented command."""

import json
import re
import shlex
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from importlib import metadata
from pathlib import Path
from threading import Event
from urllib.request import urlopen

import pytest

from pinfold import connect
from pinfold.processes.probe import find_free_port
from tests.compatibility.releases import run_server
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
from tests.support.waiting import wait_until

pytestmark = require_engine("vllm")
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"


def cached_tokens(response):
    return response["usage"]["prompt_tokens_details"]["cached_tokens"]


def list_staging_pools():
    return set(Path("/dev/shm").glob("vllm_offload_*"))


@SLOW
def test_two_vllm_servers_share_prompt_and_hand_off_prefill(cluster):
    text = " ".join((ROOT / "LICENSE").read_text().split()[:480])
    before = list_staging_pools()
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


@contextmanager
def probe_in_every_second(url):
    """Yield the list of the probes' HTTP statuses."""
    statuses = []
    is_done = Event()

    def probe():
        while not is_done.wait(1):
            with urlopen(f"{url}/health_generate?timeout_s=300", timeout=300) as response:
                statuses.append(response.status)

    with ThreadPoolExecutor(1) as thread:
        probing = thread.submit(probe)
        try:
            yield statuses
        finally:
            is_done.set()
            probing.result()


@SLOW
def test_readiness_probes_cost_no_hit_and_no_checksum(cluster, model, tmp_path, monkeypatch):
    if metadata.version("vllm").startswith("0.32."):
        pytest.skip("vLLM 0.32 has no /health_generate")
    checksums = tmp_path / "checksums"
    monkeypatch.setenv("PINFOLD_TEST_CHECKSUMS", str(checksums))
    flags = "--skip-tokenizer-init", "--max-model-len=1024"
    extension = "--worker-extension-cls=tests.engines.counted_checksums.Extension"
    with (
        run_vllm_servers(model, cluster.endpoint, *flags, extension) as [(writer, _), (probed, _)],
        connect(cluster.endpoint) as cache,
    ):
        assert len(checksums.read_text()) == 2, "each server takes one at its start"
        with probe_in_every_second(probed) as statuses:
            for seed in range(1, 6):
                prompt = make_prompt(seed, 516)
                request_completion(writer, model, prompt, 1)
                wait_until(lambda n=2 * seed: sum(list_run_lengths(cache)) == n, "it is stored")
                probes = len(statuses)
                wait_until(lambda n=probes: len(statuses) > n + 1, "a whole probe has run")
                assert cached_tokens(request_completion(probed, model, prompt, 1)) == 512
        assert set(statuses) == {200}
    assert len(checksums.read_text()) == 2


def read_readme_commands():
    """Return the arguments of `pinfold up` and the command `vllm serve`, with a free port."""
    block = (ROOT / "README.md").read_text().partition("### Serve")[2].split("```")[1]
    block = block.replace("\\\n", "").replace("7400", str(find_free_port()))
    _, (_, *up, _), serve = map(shlex.split, block.split("\n$ ")[1:])
    return up, serve


def run_check_of_the_guide(url):
    """Run the guide's loop for one server, without its pause."""
    guide = (ROOT / "docs" / "engines" / "vllm.md").read_text(encoding="utf-8")
    loop = re.search(r"\$ (for port in .*?done)\n", guide, re.DOTALL)[1]
    loop = loop.replace("8000 8001", url.rpartition(":")[2]).replace("localhost", "127.0.0.1")
    loop = loop.replace("MODEL", MODEL).replace("sleep 2", "")
    return subprocess.check_output(["bash", "-c", loop], text=True)


@SLOW
def test_two_servers_of_the_readme_share_a_prompt_and_agree(tmp_path, monkeypatch):
    up, serve = read_readme_commands()
    text = " ".join((ROOT / "LICENSE").read_text().split()[:480])
    monkeypatch.chdir(tmp_path)
    with (
        run_server(ROOT, *up) as ready,
        run_vllm_servers(MODEL, "", command=serve) as [(one, _), (other, _)],
        connect(ready["endpoint"]) as cache,
    ):
        first = request_completion(one, MODEL, text, 16)
        wait_until(lambda: sum(list_run_lengths(cache)) == 2, "the prompt is stored")
        second = request_completion(other, MODEL, text, 16)
        assert run_check_of_the_guide(one) == '"cached_tokens":0\n'
        wait_until(lambda: sum(list_run_lengths(cache)) == 4, "the guide's prompt is stored")
        assert run_check_of_the_guide(other) == '"cached_tokens":512\n'
    assert (cached_tokens(first), cached_tokens(second)) == (0, 512)
    assert first["choices"][0]["text"] == second["choices"][0]["text"] != ""


def test_readme_commands_hit_after_both_restart(tmp_path, monkeypatch):
    up, serve = read_readme_commands()
    monkeypatch.chdir(tmp_path)
    responses = []
    for _ in range(2):
        with (
            run_server(ROOT, *up) as ready,
            run_vllm_servers(MODEL, "", count=1, command=serve) as [(url, _)],
            connect(ready["endpoint"]) as cache,
        ):
            assert ready["kv_transfer_config"] == json.loads(serve[-1])
            responses.append(request_completion(url, MODEL, make_prompt(1, 520), 8))
            wait_until(lambda: sum(list_run_lengths(cache)) == 2, "the prompt is stored")
    assert list(map(cached_tokens, responses)) == [0, 512]
    assert responses[0]["choices"] == responses[1]["choices"]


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
