"""Asynchronous scheduling on devices that run as late as they may, and check all KV that they read.

A token's KV is a hash of its prefix, its KV cache group and its rank. A device runs a step only
when the engine needs the result, so a transfer that does not wait for the device comes first.
"""

import pickle
from collections import Counter, deque
from functools import partial
from itertools import accumulate
from threading import Event
from typing import NamedTuple

import numpy as np
from vllm.distributed.kv_transfer.kv_connector.utils import yield_req_data

from tests.engines.modelless import CHUNK_TOKENS
from tests.support.waiting import wait_until

SAMPLED_TOKEN = 1
HASH_MODULUS = 2**55 - 55


class Race(AssertionError):
    """A transfer and a step are not ordered, or a step has read wrong KV."""


class Mark(Event):
    """A CUDA event behind the first `position` operations of a device."""

    query = Event.is_set

    def __init__(self, position):
        super().__init__()
        self.position = position
        self.is_awaited = False

    def synchronize(self):
        self.is_awaited = True
        self.wait()


class Span(NamedTuple):
    """The tokens of one request that a step computes, in one KV cache group."""

    kind: str
    values: np.ndarray
    blocks: np.ndarray
    first_read: int
    start: int
    end: int

    def locate(self, first):
        """Return the block and the slot of each token from `first` on."""
        tokens = np.arange(first, self.end)
        return self.blocks[tokens // CHUNK_TOKENS], tokens % CHUNK_TOKENS

    def find_state_block(self, tokens):
        return self.blocks[max(0, tokens - 1) // CHUNK_TOKENS]

    def list_used_blocks(self):
        if self.kind == "state":
            return [self.find_state_block(each) for each in (self.start, self.end) if each]
        blocks, _ = self.locate(self.first_read)
        return blocks.tolist()


class LateDevice:
    """One rank's compute stream."""

    def __init__(self, connector, rank):
        self.connector = connector
        self._worker = connector._worker
        self._rank = rank
        self._pages = connector.kv_pages.numpy().view(np.int64)
        self._queued = deque()
        self._used_blocks = []
        """Those of each operation so far."""
        self._marks = deque()
        self._loads = {}
        """The number of operations that each load follows, and its blocks."""
        self._worker._uploader.record_cuda_event = self.record_mark
        self._worker._downloader.record_cuda_event = self.record_mark

    def record_mark(self):
        mark = Mark(len(self._used_blocks))
        self._marks.append(mark)
        self.run_until(0)
        return mark

    def _count_finished(self):
        return len(self._used_blocks) - len(self._queued)

    def run_until(self, position):
        while self._count_finished() < position:
            self._queued.popleft()()
        while self._marks and self._marks[0].position <= self._count_finished():
            self._marks.popleft().set()

    def discard_work(self):
        self._queued.clear()
        self.run_until(0)

    def _queue(self, operation, blocks):
        self._queued.append(operation)
        self._used_blocks.append(set(blocks))

    def queue_step(self, step, spans):
        """Call the connector as vLLM's model runner does. Return the position of the step's end."""
        meta = pickle.loads(pickle.dumps(step.kv_connector_metadata))  # noqa: S301
        if meta.jobs_to_flush:  # the worker is about to wait for the device
            self.run_until(len(self._used_blocks))
        self.connector.handle_preemptions(meta)
        self._queue(partial(self._initialize_blocks, step), step.new_block_ids_to_zero or ())
        self.connector.bind_connector_metadata(meta)
        used = [block for span in spans for block in span.list_used_blocks()]
        self._queue(partial(self._run_forward, spans), used)
        self.connector.start_load_kv(None)
        self.connector.wait_for_save()
        for number, load in meta.load_jobs.items():
            after = self._worker._jobs[number].after
            position = max(self._count_finished(), after.position if after else 0)
            self._loads[number] = position, set(load.dst_spec.block_ids.tolist())
        self._check_order_of_loads()
        return len(self._used_blocks)

    def _check_order_of_loads(self):
        """Whatever the timing, no work behind an unreported load's event may use its blocks."""
        for number in self._loads.keys() & self._worker._jobs.keys():
            position, blocks = self._loads[number]
            if any(blocks & used for used in self._used_blocks[position:]):
                raise Race(f"load {number} is not ordered against a step that uses its blocks")

    def are_loads_settled(self):
        """Return whether each load has ended, or waits for the device."""
        jobs = self._worker._jobs.values()
        marks = [job.after for job in jobs if job.is_load and not job.steps[0].done()]
        are_ahead = all(mark and not mark.query() for mark in marks)
        return not marks or (are_ahead and any(mark.is_awaited for mark in marks))

    def _initialize_blocks(self, step):
        self._pages[step.new_block_ids_to_zero or []] = 0
        for copy in step.kv_cache_block_copies or ():
            self._pages[copy.dst_block_id] = self._pages[copy.src_block_id]

    def _run_forward(self, spans):
        """An attention layer writes all new KV before any request reads."""
        states = [span for span in spans if span.kind == "state"]
        attention = [span for span in spans if span.kind != "state"]
        for span in attention:
            self._pages[span.locate(span.start)] = span.values[span.start : span.end] + self._rank
        for span in attention:
            found = self._pages[span.locate(span.first_read)]
            self._check_kv(span, found, span.values[span.first_read : span.end])
        for span in states:
            if span.start:
                found = self._pages[span.find_state_block(span.start), 0]
                self._check_kv(span, found, span.values[span.start - 1])
        for span in states:
            self._pages[span.find_state_block(span.end)] = span.values[span.end - 1] + self._rank

    def _check_kv(self, span, found, expected):
        if np.any(found != expected + self._rank):
            raise Race(f"wrong KV in a {span.kind} layer, at tokens {span.start} to {span.end}")


class OverlappingSteps:
    """Schedules each step of a `ModellessEngine` before the previous one has run."""

    def __init__(self, engine, model):
        assert engine.scheduler.vllm_config.max_concurrent_batches == 2
        self.engine = engine
        self.devices = [LateDevice(worker, rank) for rank, worker in enumerate(engine.workers)]
        self.counts = Counter()
        self._window_tokens = model.window_chunks * CHUNK_TOKENS
        layers = ["full"] + ["window"] * model.window_groups + ["state"] * model.recurrent_groups
        kinds = dict(zip(model.make_layer_specs(), layers, strict=True))
        groups = engine.scheduler.kv_cache_config.kv_cache_groups
        self._kinds = [kinds[group.layer_names[0]] for group in groups]
        self._values = {}
        self._block_tables = {}
        self._in_flight = deque()

    def add(self, request):
        tokens = request.prompt_token_ids + [SAMPLED_TOKEN] * request.max_tokens
        hashes = accumulate(tokens, lambda before, new: (before * 1_000_003 + new) % HASH_MODULUS)
        self._values[request.request_id] = np.array(list(hashes))
        self.engine.add_request(request)

    def await_lookups(self):
        catalog = self.engine.scheduler.connector._catalog
        for name in self.engine.scheduler.requests:
            if lookup := catalog._get_current_lookup(name):
                lookup.result.result()

    def has_work(self):
        return bool(self._in_flight) or self.engine.scheduler.has_requests()

    def advance(self, awaits_loads=True):
        """Queue a step, and then finish the one before it."""
        if self.engine.scheduler.has_requests():
            self._queue_step()
            if len(self._in_flight) < 2:
                return
        if awaits_loads:
            for device in self.devices:
                wait_until(device.are_loads_settled, "the loads end, or wait for the device")
        if self._in_flight:
            self._finish_step(*self._in_flight.popleft())

    def _queue_step(self):
        step, output = self.engine.schedule()
        self.counts["loads"] += len(step.kv_connector_metadata.load_jobs)
        self.counts["preemptions"] += len(step.preempted_req_ids or ())
        self._update_block_tables(step)
        spans = list(self._list_spans(step))
        ends = [device.queue_step(step, spans) for device in self.devices]
        self._in_flight.append((step, output, ends))

    def _finish_step(self, step, output, ends):
        for device, end in zip(self.devices, ends, strict=True):
            device.run_until(end)
        output.kv_connector_output = self.engine.collect_transfer_results(step)
        self.counts["failed loads"] += len(output.kv_connector_output.failed_recving)
        self.engine.scheduler.update_from_output(step, output)

    def _update_block_tables(self, step):
        new = {request.req_id for request in step.scheduled_new_reqs}
        for name, groups, is_resumed in yield_req_data(step):
            if is_resumed or name in new:
                self._block_tables[name] = [[] for _ in self._kinds]
            for table, blocks in zip(self._block_tables[name], groups or (), strict=False):
                table.extend(blocks)

    def _list_spans(self, step):
        for name, tokens in step.num_scheduled_tokens.items():
            end = self.engine.scheduler.requests[name].num_computed_tokens
            start = end - tokens
            for group, kind in enumerate(self._kinds):
                yield Span(
                    kind=kind,
                    values=self._values[name] + 1_000 * group,
                    blocks=np.array(self._block_tables[name][group]),
                    first_read=max(0, start - self._window_tokens + 1) if kind == "window" else 0,
                    start=start,
                    end=end,
                )
