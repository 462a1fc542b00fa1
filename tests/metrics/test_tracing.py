"""Tracing: a request has spans in the client, directory, node and tier, and a move is one trace."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from pinfold import CallFailed, Key, Layout, LocalCache
from pinfold.core import commands
from pinfold.core.client.calls import Do
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.loops.logs import extract_log_fields
from pinfold.loops.traces import attach_trace, strip_trace
from pinfold.verify.simulator.config import ClusterShape
from pinfold.verify.simulator.model import CLIENTS, SPECS, Run
from tests.support.launcher import slow_clock

KEY = Key("tests", "model", "1", Layout(), "traced", 1)
EXPORTER = InMemorySpanExporter()


@pytest.fixture(scope="module", autouse=True)
def tracer_provider() -> Iterator[None]:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(EXPORTER))
    trace.set_tracer_provider(provider)
    yield
    provider.shutdown()


def collect_spans(action: Any) -> dict[str, ReadableSpan]:
    """Call `action` inside a new trace, and return that trace's spans by name."""
    EXPORTER.clear()
    with trace.get_tracer("engine").start_as_current_span("engine") as engine:
        action()
    wanted = engine.get_span_context().trace_id
    return {
        span.name: span for span in EXPORTER.get_finished_spans() if span.context.trace_id == wanted
    }


def test_read_trace_reaches_the_storage_tier() -> None:
    with LocalCache("1MiB") as cache:
        spans = collect_spans(lambda: cache.put_cache(KEY, [b"x" * 4_096]))
        assert (
            spans["pinfold directory Create"].parent.span_id
            == spans["pinfold PutGroup"].context.span_id
        )
        assert "pinfold storage.store.DRAM" in spans
        spans = collect_spans(lambda: cache.locate([KEY]))
        assert (
            spans["pinfold directory Locate"].parent.span_id == spans["pinfold Ask"].context.span_id
        )
        route = cache.locate([KEY]).routes[0]
        spans = collect_spans(lambda: cache.read(route))
        assert spans.keys() == {
            "engine",
            "pinfold ReadRoute",
            "pinfold node Read",
            "pinfold storage.load.DRAM",
        }


def test_slow_ssd_load_shows_in_its_span(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    load = os.preadv

    def slow_load(*arguments: Any) -> Any:
        slow_clock.skip(0.2)
        return load(*arguments)

    with LocalCache("1MiB", ssd="1MiB", path=tmp_path) as cache:
        cache.put_cache(KEY, [b"x" * 4_096], tier=Tier.SSD)
        route = cache.locate([KEY]).routes[0]
        monkeypatch.setattr(os, "preadv", slow_load)
        spans = collect_spans(lambda: cache.read(route))
    disk = spans["pinfold storage.load.SSD"]
    node = spans["pinfold node Read"]
    assert disk.end_time - disk.start_time >= 200_000_000
    assert node.end_time - node.start_time >= disk.end_time - disk.start_time


def test_failed_call_records_its_reason_only_when_traced() -> None:
    def get_missing_group() -> None:
        with pytest.raises(CallFailed):
            cache.get_cache(KEY)

    with LocalCache("1MiB") as cache:
        spans = collect_spans(get_missing_group)
        assert spans["pinfold GetGroup"].status.description == "UnknownGroup"
        assert "pinfold directory Locate" in spans
        EXPORTER.clear()
        get_missing_group()
        assert EXPORTER.get_finished_spans() == ()


def test_log_fields_include_the_trace_id() -> None:
    query = commands.Locate(Peer("client/a"), "1f.17", ())
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    assert (
        extract_log_fields(attach_trace(query, trace))["trace"]
        == "0af7651916cd43dd8448eb211c80319c"
    )
    assert "trace" not in extract_log_fields(query)
    assert extract_log_fields(attach_trace(query, "x"))["trace"] == "", (
        "a malformed trace from a peer is ignored"
    )
    assert strip_trace(attach_trace(query, trace)) == query


class RecordingTracer:
    """A tracer that records the trace and name of each span."""

    def __init__(self) -> None:
        self.spans: list[tuple[str, str]] = []

    def start_span(self, name: str) -> None:
        """Return None, because client calls are not traced in this test."""

    def record_span(self, name: str, trace: str, took_us: int) -> None:
        self.spans.append((trace, name))


def test_move_is_one_trace_across_all_processes() -> None:
    run = Run(ClusterShape())
    tracer = RecordingTracer()
    run.start()
    run.world.advance(1_000)
    run.submit_put(CLIENTS[0], 0, NodeName("n1"), False, 4_000)
    run.world.advance(1_000)
    for member in run.world.members.values():
        getattr(member.loop, "stats", member.loop).tracer = tracer
    run.submit_call(CLIENTS[0], Do(commands.Move(SPECS[0].group, NodeName("n2"))), 4_000)
    run.world.advance(2_000)
    ((trace, names),) = {
        trace: {name for each, name in tracer.spans if each == trace} for trace, _ in tracer.spans
    }.items()
    assert names == {"move", "node Fetch", "storage.store.DRAM", "storage.verify.DRAM"}
    assert len(trace.split("-")[1]) == 32
