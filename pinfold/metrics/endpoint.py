"""An HTTP server for `/metrics`, `/livez` and `/readyz`, which runs in its own thread.

    with MetricsEndpoint("0.0.0.0:9400", sample) as endpoint:
        print(endpoint.url)

This is the only module that imports prometheus-client. Counters are collected on demand, inside the
event loop, so a successful `/livez` proves that the loop is running.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from socket import AF_INET, AF_INET6
from socketserver import TCPServer
from threading import BoundedSemaphore, Thread
from types import TracebackType
from typing import Any, Final, Self

from prometheus_client import CollectorRegistry
from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from pinfold.core.errors import WorldError
from pinfold.loops.stats import STEPS_US, times_in
from pinfold.metrics.definitions import METRICS, Flat, Metric

AT_ONCE: Final = 16
ENDS: Final = (*(f"{us / 1_000_000:g}" for us in STEPS_US), "+Inf")

Look = Callable[[], Mapping[str, Flat | None]]
"""A function that returns each process's counters, keyed by `directory` or `node/NAME`.

The value is None for a process that did not respond.
"""


class CannotListen(WorldError):
    """The metrics server cannot listen on its address."""


class Page(Collector):
    """Serves Prometheus metrics and health probes over HTTP, while its `with` block runs."""

    def __init__(self, address: str, look: Look) -> None:
        host, _, port = address.rpartition(":")
        self._look = look
        self._registry = CollectorRegistry(auto_describe=False)
        self._registry.register(self)
        try:
            self._server = _Server((host.strip("[]"), int(port)), self._answer)
        except OSError as error:
            raise CannotListen(f"cannot serve metrics at {address}: {error.strerror}") from None
        self.url = f"http://{host}:{self._server.server_port}"

    def __enter__(self) -> Self:
        Thread(target=self._server.serve_forever, name="pinfold-metrics", daemon=True).start()
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._server.shutdown()
        self._server.server_close()

    def collect(self) -> Iterable[Family]:
        seen = self._look()
        up = GaugeMetricFamily(
            "pinfold_up", "1 if the process responded to the scrape.", labels=["process"]
        )
        for process, flat in seen.items():
            up.add_metric([process], flat is not None)
        yield up
        for metric in METRICS:
            there = {
                process: flat
                for process, flat in seen.items()
                if flat and process.partition("/")[0] in metric.of
            }
            if there:
                yield _family(metric, there)

    def _answer(self, path: str, accept: str) -> tuple[int, str, bytes]:
        """Return the HTTP status, content type and body for a request."""
        if path == "/metrics":
            encode, kind = choose_encoder(accept)
            return 200, kind, encode(self._registry)
        if path not in ("/livez", "/readyz"):
            return 404, "text/plain", b"not found: use /metrics, /livez or /readyz\n"
        seen = self._look()
        bad = [f"{process} is not responding" for process, flat in seen.items() if flat is None]
        if path == "/readyz":
            bad += [
                f"{process} is not ready"
                for process, flat in seen.items()
                if flat is not None and not flat["process.ready"]
            ]
        return 503 if bad else 200, "text/plain", ("\n".join(bad or ["ok"]) + "\n").encode()


class _Server(ThreadingHTTPServer):
    """An HTTP server that handles up to `CONNECTIONS_MAX` connections and closes further ones."""

    daemon_threads = True

    def __init__(
        self, address: tuple[str, int], answer: Callable[[str, str], tuple[int, str, bytes]]
    ) -> None:
        self.answer = answer
        self._room = BoundedSemaphore(AT_ONCE)
        self.address_family = AF_INET6 if ":" in address[0] else AF_INET
        super().__init__(address, _Handler)

    def server_bind(self) -> None:
        """Bind without the reverse DNS lookup of the server's own address, which can be slow."""
        TCPServer.server_bind(self)
        self.server_name, self.server_port = (
            str(self.server_address[0]),
            int(self.server_address[1]),
        )

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._room.acquire(blocking=False)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._room.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        # An OSError means that the client disconnected.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _Handler(BaseHTTPRequestHandler):
    timeout = 10
    """Seconds after which an idle connection is closed."""

    def do_GET(self) -> None:
        assert isinstance(self.server, _Server)
        status, kind, text = self.server.answer(
            self.path.partition("?")[0], self.headers.get("Accept", "")
        )
        self.send_response(status)
        self.send_header("Content-Type", kind)
        self.send_header("Content-Length", str(len(text)))
        self.end_headers()
        self.wfile.write(text)

    def log_message(self, format: str, *args: object) -> None:
        pass


def _family(metric: Metric, seen: Mapping[str, Flat]) -> Family:
    """Build the Prometheus family of one metric, with the series of all processes."""
    labels = ["process", *metric.labels]
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(metric.name, metric.help, labels=labels)
        for process, flat in seen.items():
            times = times_in(flat)
            for values, key in metric.series(times):
                steps = times.get(key, {})
                counts, total = [], 0
                for step, end in enumerate(ENDS):
                    total += steps.get(str(step), 0)
                    counts.append((end, total))
                histogram.add_metric([process, *values], counts, steps.get("us", 0) / metric.per)
        return histogram
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    family = kind(metric.name, metric.help, labels=labels)
    for process, flat in seen.items():
        for values, key in metric.series(flat):
            family.add_metric([process, *values], flat.get(key, 0) / metric.per)
    return family
