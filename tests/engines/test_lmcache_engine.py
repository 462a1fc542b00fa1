"""Whole vLLM engines behind LMCache servers on the CPU, and the adapter's load threads."""

import json
import os
import re
import select
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from threading import Event
from urllib.request import urlopen

from pinfold.processes.probe import find_free_port
from tests.engines.forked import make_prompt, start_engine
from tests.engines.helpers import (
    ROOT,
    SLOW,
    make_model,
    read_command_from_docs,
    request_completion,
    require_engine,
)
from tests.engines.patches import register_kernels_early
from tests.engines.probes import ask_with_embeddings
from tests.engines.sharing import BATCH, CACHED_TOKENS, check_engines_share_cache, run_process
from tests.support.waiting import wait_until

pytestmark = require_engine("lmcache")
CHUNK_TOKENS = 256
CPU_FLAGS = [
    "--dtype=float32",
    "--enforce-eager",
    "--skip-tokenizer-init",
    "--max-model-len=1024",
    f"--max-num-seqs={BATCH}",
    "--enable-prompt-tokens-details",
]


@contextmanager
def run_server(command_words, *flags, **options):
    """Start a program of the engines' environment on loopback, and yield its process."""
    command = [
        Path(sys.executable).with_name(command_words[0]),
        *command_words[1:],
        "--host=127.0.0.1",
        *flags,
    ]
    with run_process(command, env=os.environ | {"TORCHDYNAMO_DISABLE": "1"}, **options) as process:
        yield process


def fetch_json_once_server_is_up(process, url):
    def fetch():
        assert process.poll() is None, f"{process.args[0]} has exited"
        with suppress(OSError), urlopen(url, timeout=5) as response:
            return response.read() or b"{}"

    return json.loads(wait_until(fetch, f"{url} responds", wait_s=900))


def read_vllm_command_from_docs(model, lmcache_port):
    page = (ROOT / "docs" / "engines" / "others.md").read_text(encoding="utf-8")
    [command] = re.findall(r"^\$ (vllm serve .*?)^```", page, re.DOTALL | re.MULTILINE)
    command = command.replace("LMCACHE_HOST", "127.0.0.1").replace("5555", str(lmcache_port))
    return [str(model) if word == "MODEL" else word for word in shlex.split(command)]


class LMCacheServer:
    """An LMCache server that is started with the documented command."""

    @contextmanager
    def run(self, endpoint, **process_options):
        self.port = find_free_port()
        self._status_port = find_free_port()
        flags = [f"--port={self.port}", f"--http-port={self._status_port}"]
        flags += ["--supported-transfer-mode=auto", "--l1-size-gb=0.1", "--no-l1-use-lazy"]
        command = read_command_from_docs("lmcache", endpoint)
        with run_server(command, *flags, **process_options) as self._process:
            yield self

    def count_chunks(self, outcome):
        url = f"http://127.0.0.1:{self._status_port}/status"
        status = fetch_json_once_server_is_up(self._process, url)
        [adapter] = status["storage_manager"]["l2_adapters"]
        return adapter["chunks"].get(outcome, 0)


class Engine:
    """`vllm serve` and its own LMCache server, both started with the documented commands."""

    def __init__(self, model, endpoint):
        self.model = model
        self.endpoint = endpoint

    @contextmanager
    def run(self):
        port = find_free_port()
        self.url = f"http://127.0.0.1:{port}"
        with LMCacheServer().run(self.endpoint) as self.lmcache:
            command = read_vllm_command_from_docs(self.model, self.lmcache.port)
            with run_server(command, f"--port={port}", *CPU_FLAGS) as self.vllm:
                yield self

    def generate(self, prompts):
        fetch_json_once_server_is_up(self.vllm, f"{self.url}/health")
        with ThreadPoolExecutor(len(prompts)) as threads:
            answers = list(
                threads.map(lambda each: request_completion(self.url, self.model, each, 8), prompts)
            )
        return [
            (
                (each["usage"]["prompt_tokens_details"] or {}).get("cached_tokens", 0),
                each["choices"][0]["token_ids"],
            )
            for each in answers
        ]


@SLOW
def test_engines_share_cached_prompts_across_a_node_restart(cluster, model):
    with (
        Engine(model, cluster.endpoint).run() as first,
        Engine(model, cluster.endpoint).run() as second,
    ):
        check_engines_share_cache(cluster, first.generate, second.generate, CHUNK_TOKENS)
        per_batch = BATCH * CACHED_TOKENS // CHUNK_TOKENS
        assert first.lmcache.count_chunks("loaded") == per_batch
        assert second.lmcache.count_chunks("loaded") == 2 * per_batch


@SLOW
def test_reset_after_a_weight_update_brings_no_earlier_kv_back(cluster, model, tmp_path):
    trained = make_model(tmp_path / "trained", 8)
    prompt = make_prompt(5)
    with LMCacheServer().run(cluster.endpoint) as server:
        assert server.count_chunks("stored") == 0  # waits until the server is up
        config = json.loads(read_vllm_command_from_docs(model, server.port)[-1])
        patches = [register_kernels_early]
        with start_engine(model, "", patches=patches, kv_transfer_config=config) as llm:
            earlier = llm.ask(prompt)
            wait_until(lambda: server.count_chunks("stored") == 2, "the prompt is stored")
            assert llm.reload_weights(trained, "connector")
            later = llm.ask(prompt)
            assert later["cached"] == server.count_chunks("loaded") == 0
            assert later["tokens"] != earlier["tokens"]
            wait_until(lambda: server.count_chunks("stored") == 4, "the new KV is stored")
            assert llm.reset("plain")
            assert llm.check(prompt) == 2 * CHUNK_TOKENS


def test_load_completes_while_writes_are_blocked(empty_tenant_options, monkeypatch):
    from pinfold.engines.lmcache import PinfoldL2Adapter

    resume = Event()
    with closing(PinfoldL2Adapter(empty_tenant_options | {"threads": 1})) as adapter:
        monkeypatch.setattr(adapter, "_store_chunks", lambda *_: resume.wait())
        try:
            adapter.submit_store_task([], [])
            job_id = adapter.submit_load_task([], [])
            assert select.select([adapter.get_load_event_fd()], [], [], 10)[0]
            assert adapter.query_load_result(job_id) is not None
            assert adapter.pop_completed_store_tasks() == {}
        finally:
            resume.set()


@SLOW
def test_only_equal_embeddings_hit(cluster, model):
    with LMCacheServer().run(cluster.endpoint) as server:
        assert server.count_chunks("stored") == 0  # waits until the server is up
        config = json.loads(read_vllm_command_from_docs(model, server.port)[-1])
        options = {"kv_transfer_config": config, "enable_prompt_embeds": True}
        with start_engine(model, "", patches=[register_kernels_early], **options) as llm:
            first = llm.run(ask_with_embeddings, 1)
            wait_until(lambda: server.count_chunks("stored") == 2, "the prompt is stored")
            assert llm.reset("plain")
            assert llm.run(ask_with_embeddings, 2)["cached"] == 0
            again = llm.run(ask_with_embeddings, 1)
            assert (again["cached"], again["tokens"]) == (2 * CHUNK_TOKENS, first["tokens"])
