"""One side of `vllm_backlogs`: vLLM's scheduler, the whole connector and a site, without a model.

Time is virtual, as in `vllm_queue_probe.py`. Stores and loads are real, and end with their step.
Which tokens are reusable follows from a second engine's view of the site, and not from the lookups.
"""

from __future__ import annotations

import gc
from collections import Counter, deque
from collections.abc import Iterator, Sequence
from concurrent.futures import Future, wait
from contextlib import contextmanager
from math import inf
from statistics import mean
from time import thread_time
from typing import Any

from vllm.v1.request import RequestStatus

from benchmarks.clusters import CELL, TENANT
from benchmarks.engine_probes import answer_requests
from benchmarks.vllm_backlog_draws import CHUNK_S, Backlog, Event, Question
from benchmarks.vllm_queue_probe import REAL_TIMEOUT_S, STEP_S, VirtualTime, start_site
from pinfold.core.ids import GroupId
from tests.engines.modelless import CHUNK_TOKENS, Model, ModellessEngine, start_modelless_engine

SHARD_BYTES = 1_024
KEPT_CHUNKS = 32
"""What the default of the option `keep` pins of an 8B model."""
RECENT_S = 10
"""The age up to which an answer may be wrong."""
PREFIX_CONTENT = 2
FIRST_DOCUMENT_CONTENT = 3
FIRST_QUESTION_CONTENT = 100_000
WARM_UP_STEPS = 10
"""These wait for the first lookups and the common prefix, and count for no figure per step."""
WRITER_PROMPTS = 8


class TimedLookups(VirtualTime):
    """Counts the lookups. They run in the scheduler's thread here, so it also takes their time."""

    def __init__(self) -> None:
        super().__init__()
        self.lookups = 0
        self.cpu_s = 0.0

    def submit(self, run: Any) -> Future[None]:
        started_s = thread_time()
        result = super().submit(run)
        self.cpu_s += thread_time() - started_s
        self.lookups += 1
        return result


def make_document_prompt(backlog: Backlog, document: int) -> list[int]:
    prefix = [PREFIX_CONTENT] * backlog.prefix_chunks
    return prefix + [FIRST_DOCUMENT_CONTENT + document] * backlog.document_chunks[document]


class Documents:
    """Another engine, which stores and evicts the documents, and sees which are cached."""

    def __init__(self, engine: ModellessEngine, backlog: Backlog) -> None:
        self._engine = engine
        self._manager = engine.scheduler.connector._catalog
        self._backlog = backlog
        self._ids: dict[int, list[GroupId]] = {}
        self.usable_since_s: dict[int, float] = {}
        """From when a request must hit each cached document."""
        self.evicted_s: dict[int, float] = {}
        if backlog.prefix_chunks:  # in a run of its own, which no eviction takes
            engine.serve_cold([PREFIX_CONTENT] * backlog.prefix_chunks)
        self.store(backlog.cached_documents, usable_s=-inf)

    def store(self, documents: Sequence[int], usable_s: float) -> None:
        for first in range(0, len(documents), WRITER_PROMPTS):
            part = documents[first : first + WRITER_PROMPTS]
            self._engine.serve_cold(*[make_document_prompt(self._backlog, each) for each in part])
        for document in documents:
            self.check(document, usable_s)

    def _get_ids(self, document: int) -> list[GroupId]:
        if document not in self._ids:
            name = self._engine.add(make_document_prompt(self._backlog, document))
            lookup = self._manager.get_lookup(name).current
            chunks = lookup.sequences[0].chunks[self._backlog.prefix_chunks :]
            self._ids[document] = lookup.template.make_ids((chunk, 0) for chunk in chunks)
            self._engine.scheduler.finish_requests(name, RequestStatus.FINISHED_ABORTED)
        return self._ids[document]

    def check(self, document: int, usable_s: float) -> None:
        if document in self.usable_since_s:
            return
        if all(self._manager._chunks.peek(self._get_ids(document))):
            self.usable_since_s[document] = usable_s
            self.evicted_s.pop(document, None)

    def apply(self, event: Event, now_s: float) -> None:
        if not event.is_eviction:
            self.store([event.document], usable_s=now_s + RECENT_S)
        elif event.document in self.usable_since_s:
            # A pinned run stays.
            if any(self._manager._chunks.evict(self._get_ids(event.document))):
                del self.usable_since_s[event.document]
                self.evicted_s[event.document] = now_s


class Run:
    """Serves a backlog. Without `documents`, the engine has no cache but its own."""

    def __init__(
        self, engine: ModellessEngine, backlog: Backlog, documents: Documents | None = None
    ) -> None:
        self._engine = engine
        self._scheduler = engine.scheduler
        self._documents = documents
        self._backlog = backlog
        self._time = TimedLookups()
        self._coming = deque(backlog.questions)
        self._events = deque(backlog.events)
        self._waiting: dict[str, Question] = {}
        """The requests without a first token."""
        self._had_usable_document: dict[str, bool] = {}
        """At the start of each request's load or prefill."""
        self._computed_tokens = Counter[str]()
        self._totals = Counter[str]()
        self._waits_s: list[float] = []
        self._step_cpu_s: list[float] = []
        self._step_reads: list[int] = []
        self._count_reads()

    def _count_reads(self) -> None:
        """Count how many waiting requests each step searches vLLM's own prefix cache for."""
        search = self._scheduler._get_local_prefix_cache_hit

        def count_and_search(*args: Any) -> Any:
            self._step_reads[-1] += 1
            return search(*args)

        self._scheduler._get_local_prefix_cache_hit = count_and_search

    def serve(self) -> dict[str, Any]:
        """Return the fields of a `vllm_backlogs.Outcome`."""
        with self._time.install(self._engine), _freeze_garbage():
            while (self._coming or self._waiting) and not self._has_reached_last_step():
                self._admit_arrivals()
                self._apply_events()
                self._run_step()
        return {
            "reusable_chunks": self._totals["reusable"],
            "reused_chunks": self._totals["reused"],
            "computed_chunks": self._computed_tokens.total() // CHUNK_TOKENS,
            "stale_loads": self._totals["stale loads"],
            "mean_wait_s": mean(self._waits_s),
            "steps": len(self._step_cpu_s),
            "cpu_s": sum(self._step_cpu_s),
            "step_cpu_ms": 1_000 * mean(self._step_cpu_s[WARM_UP_STEPS:] or self._step_cpu_s),
            "step_reads": mean(self._step_reads[WARM_UP_STEPS:] or self._step_reads),
            "lookups": self._time.lookups,
        }

    def _has_reached_last_step(self) -> bool:
        return len(self._step_cpu_s) == self._backlog.steps_max

    def _admit_arrivals(self) -> None:
        if not self._scheduler.has_requests():
            self._time.advance_to(self._coming[0].arrival_s)
        while self._coming and self._coming[0].arrival_s <= self._time.now_s:
            question = self._coming.popleft()
            own = [FIRST_QUESTION_CONTENT + len(self._coming)] * question.chunks
            prompt = make_document_prompt(self._backlog, question.document) + own
            options = {"max_tokens": question.output_tokens, "priority": question.priority}
            self._waiting[self._engine.add(prompt, **options)] = question

    def _apply_events(self) -> None:
        while self._documents and self._events and self._events[0].time_s <= self._time.now_s:
            self._documents.apply(self._events.popleft(), self._time.now_s)

    def _run_step(self) -> None:
        self._step_reads.append(0)
        started_s = thread_time() - self._time.cpu_s
        step, output = self._engine.schedule()
        self._step_cpu_s.append(thread_time() - self._time.cpu_s - started_s)
        prefills = step.num_scheduled_tokens.keys() & self._waiting.keys()
        loads = getattr(step.kv_connector_metadata, "load_jobs", {}).values()
        for name in [*prefills, *[job.req_id for job in loads]]:
            self._record_start(name)
        tokens = {name: step.num_scheduled_tokens[name] for name in prefills}
        self._computed_tokens.update(tokens)
        step_s = STEP_S + CHUNK_S * sum(tokens.values()) / CHUNK_TOKENS
        if self._documents:
            output.kv_connector_output = self._run_transfers(step, self._documents)
        self._time.advance_to(self._time.now_s + step_s)
        self._scheduler.update_from_output(step, output)
        for name, sampled in zip(output.req_ids, output.sampled_token_ids, strict=True):
            if sampled and name in self._waiting:
                self._record_first_token(name)

    def _record_start(self, name: str) -> None:
        if self._documents and (question := self._waiting.get(name)):
            usable_s = self._documents.usable_since_s.get(question.document, inf)
            self._had_usable_document.setdefault(name, usable_s <= self._time.now_s)

    def _run_transfers(self, step: Any, documents: Documents) -> Any:
        self._engine.run_before_forward(step)
        self._engine.run_after_forward()
        [worker] = [each._worker for each in self._engine.workers]
        # A store that waits for its lookup gets the answer with a later step.
        for job in worker._jobs.values():
            while job not in worker._unanswered and not all(each.done() for each in job.steps):
                wait(list(job.steps))
        report = self._engine.collect_transfer_results(step)
        for name in report.failed_recving & self._waiting.keys():
            evicted_s = documents.evicted_s.get(self._waiting[name].document, inf)
            self._totals["stale loads"] += self._time.now_s - evicted_s > RECENT_S
        return report

    def _record_first_token(self, name: str) -> None:
        question = self._waiting.pop(name)
        self._waits_s.append(self._time.now_s - question.arrival_s)
        chunks = self._backlog.document_chunks[question.document]
        computed = self._computed_tokens[name] // CHUNK_TOKENS
        reused = min(chunks, max(0, chunks + question.chunks - computed))
        self._totals["reused"] += reused
        self._totals["reusable"] += chunks if self._had_usable_document.get(name) else reused
        if self._documents:
            self._documents.check(question.document, usable_s=self._time.now_s)


def _make_model(backlog: Backlog) -> Model:
    output_tokens = max(question.output_tokens for question in backlog.questions)
    prompt_chunks = max(map(backlog.count_prompt_chunks, backlog.questions))
    has_priorities = any(question.priority for question in backlog.questions)
    return Model(
        shard_bytes=SHARD_BYTES,
        prompt_chunks_max=prompt_chunks + output_tokens // CHUNK_TOKENS + 1,
        step_chunks=backlog.step_chunks,
        device_prompts=backlog.device_prompts,
        policy="priority" if has_priorities else "fcfs",
        max_num_seqs=backlog.max_num_seqs,
    )


@contextmanager
def _freeze_garbage() -> Iterator[None]:
    """Keep the engines' own objects out of the collections that fall into a step."""
    gc.collect()
    gc.freeze()
    yield
    gc.unfreeze()


def measure(system: str, fields: Sequence[Any]) -> dict[str, Any]:
    """Serve the fields of a `Backlog` with "pinfold", or with "none"."""
    backlog = Backlog(*fields)
    backlog = backlog._replace(
        questions=[Question(*each) for each in backlog.questions],
        events=[Event(*each) for each in backlog.events],
    )
    model = _make_model(backlog)
    if system == "none":
        with start_modelless_engine(model) as engine:
            return Run(engine, backlog).serve()
    with start_site(dram="1GiB") as endpoint:
        options = {
            "endpoint": endpoint,
            "cell": CELL,
            "tenant": TENANT,
            "timeout": f"{REAL_TIMEOUT_S}s",
            "transfer_process": False,
        }
        ours = options | {"keep": f"{KEPT_CHUNKS * SHARD_BYTES}B", "recompute_slow_loads": True}
        with (
            start_modelless_engine(model, keep="0B", **options) as other,
            start_modelless_engine(model, **ours) as engine,
        ):
            return Run(engine, backlog, Documents(other, backlog)).serve()


if __name__ == "__main__":
    answer_requests(measure)
