"""An HTTP server for `/metrics`, `/livez` and `/readyz`, which runs in its own thread.

    with MetricsEndpoint("0.0.0.0:9400", sample) as endpoint:
        print(endpoint.url)

This is the only module that imports prometheus-client. Counters are collected on demand, inside the
event loop, so a successful `/livez` proves that the loop is running, or that the work which
keeps it from running advances.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterable, Mapping
from http.server import BaseHTTPRequestHandler
from itertools import accumulate
from socket import AF_INET, AF_INET6
from socketserver import ThreadingTCPServer
from threading import BoundedSemaphore, Thread
from typing import Any, Final, Self
from urllib.parse import unquote

from prometheus_client.exposition import choose_encoder
from prometheus_client.metrics_core import (
    CounterMetricFamily,
    GaugeMetricFamily,
    HistogramMetricFamily,
)
from prometheus_client.metrics_core import Metric as Family
from prometheus_client.registry import Collector

from pinfold.core.errors import WorldError
from pinfold.loops.broken_links import list_broken_links
from pinfold.loops.stats import extract_histograms
from pinfold.metrics.definitions import METRICS, Metric, ProcessCounters
from pinfold.system.callbacks import return_false

CONNECTIONS_MAX: Final = 16
UNREADY: Final = "process.unready."

Sampler = Callable[[], Mapping[str, ProcessCounters | None]]
"""A function that returns each process's counters, keyed by `directory` or `node/NAME`.

The value is None for a process that did not respond.
"""


class CannotListen(WorldError):
    """The metrics server cannot listen on its address."""


class MetricsEndpoint(Collector):
    """Serves Prometheus metrics and health probes over HTTP, while its `with` block runs.

    `cell_of` returns the label `cell` of a process's series, or "" for no such label.
    `is_progressing` returns whether a process is alive although its loop cannot run yet.
    """

    def __init__(
        self,
        address: str,
        sample: Sampler,
        cell_of: Callable[[str], str] = lambda _: "",
        is_progressing: Callable[[], bool] = return_false,
    ) -> None:
        host, _, port = address.rpartition(":")
        self._sample = sample
        self._cell_of = cell_of
        self._is_progressing = is_progressing
        try:
            self._server = _HttpServer((host.strip("[]"), int(port)), self._build_response)
        except OSError as error:
            raise CannotListen(f"cannot serve metrics at {address}: {error.strerror}") from None
        self.url = f"http://{host}:{self._server.server_address[1]}"

    def __enter__(self) -> Self:
        Thread(target=self._server.serve_forever, name="pinfold-metrics", daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self._server.shutdown()
        self._server.server_close()

    def collect(self) -> Iterable[Family]:
        for family in self._build_families():
            for series in family.samples:
                if cell := self._cell_of(series.labels["process"]):
                    series.labels["cell"] = cell
            yield family

    def _build_families(self) -> Iterable[Family]:
        samples = self._sample()
        up = GaugeMetricFamily(
            "pinfold_up", "1 if the process responded to the scrape.", labels=["process"]
        )
        for process, counters in samples.items():
            up.add_metric([process], counters is not None)
        yield up
        for metric in METRICS:
            matching = {
                process: counters
                for process, counters in samples.items()
                if counters and process.partition("/")[0] in metric.roles
            }
            if matching:
                yield _build_family(metric, matching)

    def _build_response(self, path: str, accept: str) -> tuple[int, str, bytes]:
        """Return the HTTP status, content type and body for a request."""
        if path == "/metrics":
            encode, content_type = choose_encoder(accept)
            return 200, content_type, encode(self)
        if path not in ("/livez", "/readyz"):
            return 404, "text/plain", b"not found: use /metrics, /livez or /readyz\n"
        samples = {} if path == "/livez" and self._is_progressing() else self._sample()
        failures = [
            f"{process} is not responding"
            for process, counters in samples.items()
            if counters is None
        ]
        notes = []
        if path == "/readyz":
            # A process with a broken link still serves its other peers, so it stays ready.
            names = [name for counters in samples.values() for name in counters or ()]
            notes = [f"broken link: {link}" for link in list_broken_links(names)]
            failures += [
                f"{process} is not ready"
                + "".join(
                    f": {unquote(key.removeprefix(UNREADY))}"
                    for key in counters
                    if key.startswith(UNREADY)
                )
                for process, counters in samples.items()
                if counters is not None and not counters["process.ready"]
            ]
        return (
            503 if failures else 200,
            "text/plain",
            ("\n".join((failures or ["ok"]) + notes) + "\n").encode(),
        )


class _HttpServer(ThreadingTCPServer):
    """An HTTP server that handles up to `CONNECTIONS_MAX` connections and closes further ones.

    `HTTPServer` would look up its own address in the DNS, which can be slow.
    """

    allow_reuse_address = daemon_threads = True

    def __init__(
        self, address: tuple[str, int], respond: Callable[[str, str], tuple[int, str, bytes]]
    ) -> None:
        self.respond = respond
        self._free_slots = BoundedSemaphore(CONNECTIONS_MAX)
        self.address_family = AF_INET6 if ":" in address[0] else AF_INET
        super().__init__(address, _RequestHandler)

    def verify_request(self, request: Any, client_address: Any) -> bool:
        return self._free_slots.acquire(blocking=False)

    def process_request(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request(request, client_address)
        except RuntimeError:  # no thread is available, and a failed probe would restart the server
            self.process_request_thread(request, client_address)

    def process_request_thread(self, request: Any, client_address: Any) -> None:
        try:
            super().process_request_thread(request, client_address)
        finally:
            self._free_slots.release()

    def handle_error(self, request: Any, client_address: Any) -> None:
        # An OSError means that the client disconnected.
        if not isinstance(sys.exception(), OSError):
            super().handle_error(request, client_address)


class _RequestHandler(BaseHTTPRequestHandler):
    timeout = 10
    """Seconds after which an idle connection is closed."""

    def do_GET(self) -> None:
        assert isinstance(self.server, _HttpServer)
        status, content_type, body = self.server.respond(
            self.path.partition("?")[0], self.headers.get("Accept", "")
        )
        self.send_response(status)
        self.send_header("Content-Type", content_type)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, format: str, *args: object) -> None:
        pass


def _build_family(metric: Metric, samples: Mapping[str, ProcessCounters]) -> Family:
    labels = ["process", *metric.labels]
    if metric.kind == "histogram":
        histogram = HistogramMetricFamily(metric.name, metric.help, labels=labels)
        bounds = [f"{bound / metric.divisor:g}" for bound in metric.bounds] + ["+Inf"]
        for process, counters in samples.items():
            histograms = extract_histograms(counters)
            for values, key in metric.list_series(histograms):
                buckets = histograms.get(key, {})
                totals = accumulate(buckets.get(str(n), 0) for n in range(len(bounds)))
                counts = list(zip(bounds, totals, strict=True))
                histogram.add_metric(
                    [process, *values], counts, buckets.get(metric.sum_key, 0) / metric.divisor
                )
        return histogram
    kind = CounterMetricFamily if metric.kind == "counter" else GaugeMetricFamily
    family = kind(metric.name, metric.help, labels=labels)
    for process, counters in samples.items():
        for values, key in metric.list_series(counters):
            family.add_metric([process, *values], counters.get(key, 0) / metric.divisor)
    return family
