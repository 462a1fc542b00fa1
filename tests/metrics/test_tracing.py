"""Tracing: a request has spans in the client, directory, node and tier, and a move is one trace."""

from __future__ import annotations

import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from opentelemetry import trace
from opentelemetry.sdk.trace import ReadableSpan, TracerProvider
from opentelemetry.sdk.trace.export import SimpleSpanProcessor
from opentelemetry.sdk.trace.export.in_memory_span_exporter import InMemorySpanExporter

from pinfold import CallFailed, Key, Layout, LocalCache
from pinfold.backends.tiers.ssd import SsdTier
from pinfold.core import commands
from pinfold.core.client.calls import Do
from pinfold.core.ids import NodeName, Peer, Tier
from pinfold.loops.logs import extract_log_fields
from pinfold.loops.traces import attach_trace, strip_trace
from pinfold.verify.simulator.config import ClusterShape
from pinfold.verify.simulator.model import CLIENTS, SPECS, Run

KEY = Key("tests", "model", "1", Layout(), "traced", 1)
EXPORTER = InMemorySpanExporter()


@pytest.fixture(scope="module", autouse=True)
def exporting() -> Iterator[None]:
    provider = TracerProvider()
    provider.add_span_processor(SimpleSpanProcessor(EXPORTER))
    trace.set_tracer_provider(provider)
    yield
    provider.shutdown()


def spans_of(what: Any) -> dict[str, ReadableSpan]:
    """Call `action` inside a new trace, and return that trace's spans by name."""
    EXPORTER.clear()
    with trace.get_tracer("engine").start_as_current_span("engine") as engine:
        what()
    wanted = engine.get_span_context().trace_id
    return {
        span.name: span for span in EXPORTER.get_finished_spans() if span.context.trace_id == wanted
    }


def test_a_read_is_followed_to_its_tier() -> None:
    with LocalCache("1MiB") as cache:
        found = spans_of(lambda: cache.put_cache(KEY, [b"x" * 4_096]))
        assert (
            found["pinfold directory Create"].parent.span_id
            == found["pinfold PutGroup"].context.span_id
        )
        assert "pinfold storage.store.DRAM" in found
        found = spans_of(lambda: cache.locate([KEY]))
        assert (
            found["pinfold directory Locate"].parent.span_id == found["pinfold Ask"].context.span_id
        )
        route = cache.locate([KEY]).routes[0]
        found = spans_of(lambda: cache.read(route))
        assert found.keys() == {
            "engine",
            "pinfold ReadRoute",
            "pinfold node Read",
            "pinfold storage.load.DRAM",
        }


def test_the_step_that_is_slow_is_the_long_one(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    load = SsdTier.load

    def slow(*arguments: Any) -> Any:
        time.sleep(0.2)
        return load(*arguments)

    with LocalCache("1MiB", ssd="1MiB", path=tmp_path) as cache:
        cache.put_cache(KEY, [b"x" * 4_096], tier=Tier.SSD)
        route = cache.locate([KEY]).routes[0]
        monkeypatch.setattr(SsdTier, "load", slow)
        found = spans_of(lambda: cache.read(route))
    disk, node = found["pinfold storage.load.SSD"], found["pinfold node Read"]
    assert disk.end_time - disk.start_time >= 200_000_000
    assert node.end_time - node.start_time >= disk.end_time - disk.start_time


def test_a_call_that_fails_says_why_and_one_that_nobody_traces_says_nothing() -> None:
    def fails() -> None:
        with pytest.raises(CallFailed):
            cache.get_cache(KEY)

    with LocalCache("1MiB") as cache:
        found = spans_of(fails)
        assert found["pinfold GetGroup"].status.description == "UnknownGroup"
        assert "pinfold directory Locate" in found
        EXPORTER.clear()
        fails()
        assert EXPORTER.get_finished_spans() == ()


def test_logs_name_the_trace() -> None:
    asked = commands.Locate(Peer("client/a"), "1f.17", ())
    trace = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01"
    assert (
        extract_log_fields(attach_trace(asked, trace))["trace"]
        == "0af7651916cd43dd8448eb211c80319c"
    )
    assert "trace" not in extract_log_fields(asked)
    assert extract_log_fields(attach_trace(asked, "x"))["trace"] == "", (
        "a malformed trace from a peer is ignored"
    )
    assert strip_trace(attach_trace(asked, trace)) == asked


class Told:
    """A tracer that records the trace and name of each span."""

    def __init__(self) -> None:
        self.told: list[tuple[str, str]] = []

    def start_span(self, name: str) -> None:
        """Return None, because client calls are not traced in this test."""

    def record_span(self, name: str, trace: str, took_us: int) -> None:
        self.told.append((trace, name))


def test_a_move_is_one_trace_through_all_processes() -> None:
    run, tracer = Run(ClusterShape()), Told()
    run.start()
    run.world.advance(1_000)
    run.submit_put(CLIENTS[0], 0, NodeName("n1"), False, 4_000)
    run.world.advance(1_000)
    for member in run.world.members.values():
        getattr(member.loop, "stats", member.loop).tracer = tracer
    run.submit_call(CLIENTS[0], Do(commands.Move(SPECS[0].group, NodeName("n2"))), 4_000)
    run.world.advance(2_000)
    ((trace, names),) = {
        trace: {name for each, name in tracer.told if each == trace} for trace, _ in tracer.told
    }.items()
    assert names == {"move", "node Fetch", "storage.store.DRAM", "storage.verify.DRAM"}
    assert len(trace.split("-")[1]) == 32
