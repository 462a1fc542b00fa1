"""The HTTP client of one `vllm serve`."""

from __future__ import annotations

import json
import random
import re
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException, HTTPResponse
from pathlib import Path
from typing import Any, Final, NamedTuple

from attrs import frozen

from benchmarks.gpu.plan import CHUNK_TOKENS, Cache
from benchmarks.gpu.report import CheckError
from benchmarks.gpu.shapes import VOCABULARY_MIN
from pinfold.processes.cluster import LocalCluster

TAIL_TOKENS: Final = 4
"""The tokens after a prompt's last chunk. They fill no block, so all caches restore the same
prefix, and rounding cannot make their outputs differ.
"""
ORDINARY_TOKENS: Final = range(10, VOCABULARY_MIN)
SHORTEST_PROMPT: Final = [5, 6, 7]
REQUEST_TIMEOUT_S: Final = 30
STORE_STALL_S: Final = 3
"""A wait for stores ends after this time without progress."""
OFFLOADED_TOKENS_PER_S: Final = 65_536
"""Less than vLLM's offloading stores, for the largest shape."""
OFFLOADING_S_MAX: Final = 0.5
"""It keeps up with the prefill, so only the last steps remain."""
POLL_S: Final = 0.02
QUOTED_CHARACTERS: Final = 600
EVENT_PREFIX: Final = b"data: "
COUNTER: Final = re.compile(r'(?m)^vllm:pinfold_(\w+)_total\{.*(?:outcome|work)="(.*?)".*\} (.+)')
PREEMPTIONS: Final = re.compile(r"^vllm:num_preemptions_total\S* (.+)", re.MULTILINE)


class Reply(NamedTuple):
    first_token_s: float
    cached_tokens: int
    words: list[str]
    logprobs: list[dict[str, float]]
    """For each token, those of the likeliest ones, if the request has asked for them."""

    def has_output_of(self, other: Reply) -> bool:
        return self.words == other.words and self.logprobs == other.logprobs


def make_prompt(seed: str, tokens: int) -> list[int]:
    return random.Random(seed).choices(ORDINARY_TOKENS, k=tokens)


@frozen(eq=False)
class Engine:
    name: str
    cache: Cache
    port: int
    log: Path
    cluster: LocalCluster | None
    patience: int

    def complete(self, prompt: list[int], tokens: int = 1, **options: Any) -> Reply:
        request = {
            "prompt": prompt,
            "max_tokens": tokens,
            "ignore_eos": True,
            "temperature": 0,
            "stream": True,
            "stream_options": {"include_usage": True},
        }
        body = json.dumps(request | options)
        started_s = time.perf_counter()
        with self._request("POST", "/v1/completions", body) as response:
            return _read_reply(response, started_s)

    def complete_with_logprobs(self, prompt: list[int]) -> Reply:
        return self.complete(prompt, TAIL_TOKENS, logprobs=5)

    def run_step(self) -> Reply:
        """An idle engine neither advances its own offloading nor updates its metrics."""
        return self.complete(SHORTEST_PROMPT)

    def reset_device_cache(self) -> Reply:
        """Empty vLLM's own prefix cache, and return the first request after that.

        That request waits for pinfold's checksum of the weights, so that no later one does.
        """
        deadline_s = time.monotonic() + REQUEST_TIMEOUT_S * self.patience
        while not json.loads(self._fetch("POST", "/reset_prefix_cache"))["success"]:
            if time.monotonic() > deadline_s:
                raise CheckError("vLLM cannot reset its cache, because blocks stay in use")
            self.run_step()
        return self.run_step()

    @contextmanager
    def storing(self, tokens: int) -> Iterator[None]:
        """After the block, wait until the cache has stored or dropped that many new tokens."""
        before = self._count_ended_stores()
        yield
        if self.cache.is_pinfold:
            self._wait_for_ended_stores(before + tokens // CHUNK_TOKENS)
        elif self.cache is Cache.OFFLOADING:
            self.run_steps_for(min(OFFLOADING_S_MAX, POLL_S + tokens / OFFLOADED_TOKENS_PER_S))

    def run_steps_for(self, duration_s: float) -> None:
        deadline_s = time.monotonic() + duration_s
        while time.monotonic() < deadline_s:
            self.run_step()
            time.sleep(POLL_S)

    def _count_ended_stores(self) -> float:
        counters = self.read_counters()
        return counters["stored"] + counters["dropped"]

    def _wait_for_ended_stores(self, wanted: float) -> None:
        ended = 0.0
        progress_s = time.monotonic()
        while ended < wanted and time.monotonic() < progress_s + STORE_STALL_S:
            self.run_steps_for(POLL_S)
            if (count := self._count_ended_stores()) > ended:
                ended = count
                progress_s = time.monotonic()

    def read_counters(self) -> Counter[str]:
        """Return pinfold's chunks by outcome, and others as `declined_tokens` or `load_seconds`."""
        counters = Counter[str]()
        if self.cache.is_pinfold:
            for unit, label, value in COUNTER.findall(self._fetch("GET", "/metrics")):
                counters[label if unit == "chunks" else f"{label}_{unit}"] = float(value)
        return counters

    def count_preemptions(self) -> int:
        [value] = PREEMPTIONS.findall(self._fetch("GET", "/metrics"))
        return int(float(value))

    def is_healthy(self) -> bool:
        try:
            self._fetch("GET", "/health")
        except CheckError:
            return False
        return True

    def read_log(self) -> str:
        return self.log.read_text(errors="replace")

    def summarize_log(self) -> str:
        """Return the log's first errors, which vLLM follows with long tracebacks, and its end."""
        log = self.read_log()
        errors = dict.fromkeys(re.findall(r"\b\w+(?:Error|Exception): .{1,300}", log))
        return "\n".join([*list(errors)[:3], log[-QUOTED_CHARACTERS:]])

    def _fetch(self, method: str, path: str) -> str:
        with self._request(method, path) as response:
            return response.read().decode()

    @contextmanager
    def _request(self, method: str, path: str, body: str = "") -> Iterator[HTTPResponse]:
        timeout_s = REQUEST_TIMEOUT_S * self.patience
        try:
            with closing(HTTPConnection("127.0.0.1", self.port, timeout=timeout_s)) as connection:
                connection.request(method, path, body, {"Content-Type": "application/json"})
                response = connection.getresponse()
                if response.status != HTTPStatus.OK:
                    raise HTTPException(response.status, response.read(QUOTED_CHARACTERS))
                yield response
        except (OSError, HTTPException) as error:
            raise CheckError(f"{path} failed: {error!r}\n{self.summarize_log()}") from error


def _read_reply(response: HTTPResponse, started_s: float) -> Reply:
    first_token_s = 0.0
    cached_tokens = 0
    text = ""
    logprobs = []
    for line in response:
        if not line.startswith(EVENT_PREFIX + b"{"):
            continue
        first_token_s = first_token_s or time.perf_counter() - started_s
        event = json.loads(line.removeprefix(EVENT_PREFIX))
        if "error" in event:
            raise HTTPException(event["error"])
        for choice in event["choices"]:
            text += choice["text"]
            logprobs += (choice.get("logprobs") or {}).get("top_logprobs", [])
        details = (event.get("usage") or {}).get("prompt_tokens_details") or {}
        cached_tokens = details.get("cached_tokens") or cached_tokens
    if not first_token_s:
        raise HTTPException("the reply is empty")
    return Reply(first_token_s, cached_tokens, text.split(), logprobs)
