"""Checks that loads are exact under preemption, corruption and a node's crash.

Outputs cannot show that under load, because vLLM's own differ between batches. So the engine's
connector compares the bytes of each loaded block with those that it had at the store.
"""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor, as_completed
from itertools import count
from pathlib import Path
from typing import Final, NamedTuple

from benchmarks.gpu.engine import TAIL_TOKENS, Engine, make_prompt
from benchmarks.gpu.node import NODE, find_slab_file, flip_stored_bit, list_groups, list_slab_users
from benchmarks.gpu.plan import CHUNK_TOKENS, Cache, Plan
from benchmarks.gpu.report import CheckError, Figures, Report
from benchmarks.gpu.servers import SEQUENCES_MAX, SPARE_TOKENS, EngineSpec
from benchmarks.gpu.shapes import SHAPES

TALLY_VARIABLE: Final = "BLOCK_TALLY_FILE"
PLANTED_REQUEST: Final = "plant-a-wrong-byte"
"""The connector changes one byte of the load of a request with this ID, before it compares."""
DOCUMENT_TOKENS: Final = range(300, 3_072)
DEVICE_CACHE_TOKENS: Final = 2 * (DOCUMENT_TOKENS.stop + SPARE_TOKENS)
NODE_TOKENS: Final = 131_072
QUESTIONS_PER_DOCUMENT: Final = 3
QUESTION_TOKENS: Final = 20
ANSWER_TOKENS: Final = 16
ESSAY_TOKENS: Final = 256
"""The output of short prompts. Together they outgrow the device's cache, so vLLM preempts some."""
RECOVERY_TIMEOUT_S: Final = 20
RELEASE_TIMEOUT_S: Final = 15
SETTLE_S: Final = 0.3
POLL_S: Final = 0.2


class Request(NamedTuple):
    prompt: list[int]
    output_tokens: int


def specify_checked_engine(plan: Plan, shape: str) -> EngineSpec:
    name = f"exact-{shape}"
    return EngineSpec(
        name=name,
        cache=Cache.SHARED_MEMORY,
        shape=shape,
        prompt_tokens_max=DOCUMENT_TOKENS.stop,
        device_cache_bytes=DEVICE_CACHE_TOKENS * SHAPES[shape].token_bytes,
        host_cache_bytes=NODE_TOKENS * SHAPES[shape].token_bytes,
        connector="benchmarks.gpu.checked_connector.CheckedConnector",
        connector_options={"recompute_slow_loads": False},
        environment={
            TALLY_VARIABLE: str(_locate_tally(plan, name)),
            "TORCHDYNAMO_DISABLE": "1",  # nothing is timed, so compiling would gain nothing
        },
    )


def check_exact_loads(plan: Plan, report: Report, engines: Sequence[Engine]) -> None:
    """Nothing is timed, so the engines run side by side."""
    with ThreadPoolExecutor() as threads:
        list(threads.map(lambda engine: ExactChecks(plan, report, engine).run(), engines))


def _locate_tally(plan: Plan, engine: str) -> Path:
    return plan.scratch / f"{engine}.json"


class ExactChecks:
    def __init__(self, plan: Plan, report: Report, engine: Engine) -> None:
        assert engine.cluster is not None
        self._plan = plan
        self._report = report
        self._engine = engine
        self._cluster = engine.cluster
        self._seeds = (f"exact {number}" for number in count())
        self._draw = random.Random(0)
        self._documents = [
            make_prompt(next(self._seeds), self._draw.choice(DOCUMENT_TOKENS))
            for _ in range(plan.sizes.exact_documents)
        ]

    def run(self) -> None:
        self._run_check("preemption", self._check_preemption)
        self._run_check("kill under load", self._check_kill_under_load)
        self._run_check("kill when idle", self._check_kill_when_idle)
        self._run_check("flipped bit", self._check_flipped_bit)
        # The last, because it leaves a wrong block in vLLM's own cache.
        self._run_check("planted byte", self._check_planted_byte, planted_blocks=1)

    def _run_check(self, name: str, check: Callable[[], Figures], planted_blocks: int = 0) -> None:
        subject = f"{self._engine.name.removeprefix('exact-')} {name}"
        with self._report.step(f"exact {subject}"):
            before = self._read_tally()
            try:
                figures = check()
            finally:
                # A check that has failed for another reason must not hide wrong blocks.
                tally = self._wait_for_tally() - before
                problem = f"exact {subject}: {tally['wrong']} wrong blocks, not {planted_blocks}"
                self._report.require(tally["wrong"] == planted_blocks, problem)
            blocks = {"compared_blocks": tally["compared"], "wrong_blocks": tally["wrong"]}
            self._report.add("exact", subject, blocks | figures)
            if tally["errors"] or not tally["compared"]:
                raise CheckError(f"the blocks were not compared\n{self._engine.summarize_log()}")

    def _check_preemption(self) -> Figures:
        self._send(self._draw_questions() + self._draw_essays() + self._draw_questions())
        preemptions = self._engine.count_preemptions()
        if not preemptions:
            raise CheckError("vLLM has preempted no request")
        return {"preemptions": preemptions}

    def _check_kill_under_load(self) -> Figures:
        before = self._engine.read_counters()
        self._send(self._draw_questions(), meanwhile=self._restart_node)
        recovery_s = self._wait_for_hits()
        self._send(self._draw_questions())
        failed_tokens = (self._engine.read_counters() - before)["failed_tokens"]
        return {"recovery_s": recovery_s, "failed_tokens": failed_tokens}

    def _check_kill_when_idle(self) -> Figures:
        inode = find_slab_file(self._cluster).stat().st_ino
        if not set(list_slab_users(inode)) - {self._cluster.member(NODE).pid}:
            raise CheckError("the engine has not mapped the node's memory")
        self._restart_node()
        started_s = time.monotonic()
        while (
            users := list_slab_users(inode)
        ) and time.monotonic() < started_s + RELEASE_TIMEOUT_S:
            time.sleep(POLL_S)
        release_s = time.monotonic() - started_s
        problem = f"{self._engine.name}: idle processes {users} keep a dead node's memory"
        self._report.require(not users, problem)
        return {"release_s": release_s, "recovery_s": self._wait_for_hits()}

    def _check_flipped_bit(self) -> Figures:
        """The prompt has one chunk, so its miss repeats the first computation exactly."""
        known = list_groups(self._cluster)
        prompt = make_prompt(next(self._seeds), CHUNK_TOKENS + TAIL_TOKENS)
        expected = self._engine.complete_with_logprobs(prompt)
        if not self._is_loaded(prompt):
            raise CheckError("the chunk misses even without a flipped bit")
        flip_stored_bit(self._cluster, list_groups(self._cluster) - known)
        self._engine.reset_device_cache()
        before = self._engine.read_counters()
        reply = self._engine.complete_with_logprobs(prompt)
        self._engine.run_steps_for(SETTLE_S)
        counters = self._engine.read_counters() - before
        if counters["used_tokens"]:
            raise CheckError("the corrupt chunk was used")
        if not reply.has_output_of(expected):
            raise CheckError(f"the output has changed\n{expected}\n{reply}")
        return {"cached_tokens": reply.cached_tokens, "failed_tokens": counters["failed_tokens"]}

    def _check_planted_byte(self) -> Figures:
        """Show that the comparison can fail."""
        prompt = make_prompt(next(self._seeds), 4 * CHUNK_TOKENS + TAIL_TOKENS)
        self._engine.complete(prompt)
        self._is_loaded(prompt, request_id=PLANTED_REQUEST)
        return {}

    def _draw_questions(self) -> list[Request]:
        """Each is about a prefix of a document, so that loads begin and end anywhere."""
        requests = []
        for document in self._documents * QUESTIONS_PER_DOCUMENT:
            prefix = document[: self._draw.randrange(len(document) // 2, len(document))]
            question = make_prompt(next(self._seeds), QUESTION_TOKENS)
            requests.append(Request(prefix + question, ANSWER_TOKENS))
        self._draw.shuffle(requests)
        return requests

    def _draw_essays(self) -> list[Request]:
        return [
            Request(make_prompt(next(self._seeds), DOCUMENT_TOKENS.start), ESSAY_TOKENS)
            for _ in range(SEQUENCES_MAX)
        ]

    def _send(self, requests: list[Request], meanwhile: Callable[[], None] | None = None) -> None:
        """Call `meanwhile` once a quarter of the requests have finished."""
        clients = ThreadPoolExecutor(SEQUENCES_MAX)
        try:
            replies = [clients.submit(self._engine.complete, *request) for request in requests]
            for number, reply in enumerate(as_completed(replies)):
                reply.result()
                if meanwhile is not None and number == len(requests) // 4:
                    meanwhile()
        finally:
            clients.shutdown(cancel_futures=True)

    def _restart_node(self) -> None:
        self._cluster.kill(NODE)
        self._cluster.restart(NODE)
        self._cluster.wait_ready()

    def _wait_for_hits(self) -> float:
        """Return the time until a new prompt is stored and loaded."""
        started_s = time.monotonic()
        while time.monotonic() < started_s + RECOVERY_TIMEOUT_S * self._plan.sizes.patience:
            prompt = make_prompt(next(self._seeds), CHUNK_TOKENS + TAIL_TOKENS)
            self._engine.complete(prompt)
            if self._is_loaded(prompt):
                return time.monotonic() - started_s
        raise CheckError("hits do not resume after the node's restart")

    def _is_loaded(self, prompt: list[int], **options: str) -> bool:
        """Repeat a prompt that the engine has just computed, without vLLM's own cache."""
        self._engine.run_steps_for(SETTLE_S * self._plan.sizes.patience)
        self._engine.reset_device_cache()
        before = self._engine.read_counters()
        self._engine.complete(prompt, **options)
        self._engine.run_step()
        # vLLM's count of cached tokens can include those of a failed load.
        return bool((self._engine.read_counters() - before)["used_tokens"])

    def _read_tally(self) -> Counter[str]:
        file = _locate_tally(self._plan, self._engine.name)
        return Counter(json.loads(file.read_text()) if file.exists() else {})

    def _wait_for_tally(self) -> Counter[str]:
        """Return it once the checker has no work left."""
        deadline_s = time.monotonic() + RECOVERY_TIMEOUT_S * self._plan.sizes.patience
        while (tally := self._read_tally())["pending"]:
            if time.monotonic() > deadline_s:
                raise CheckError("the comparison of blocks does not end")
            time.sleep(POLL_S)
        return tally
