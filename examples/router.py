"""A KV-aware router for several `vllm serve`, with optional disaggregated prefill.

    python examples/router.py --port 8000 http://127.0.0.1:8001 http://127.0.0.1:8002
    python examples/router.py --prefill http://127.0.0.1:8001 http://127.0.0.1:8002

The router tracks each engine's load and the prefixes that it has seen, and `pinfold.advise` weighs
the two. An engine that fails before it responds is skipped for a while. With `--prefill`, a prefill
engine computes each prompt first, and the decode engine loads the KV from pinfold
(docs/engines/vllm.md). Needs only pinfold and the standard library.
"""

from __future__ import annotations

import argparse
import json
from collections import OrderedDict
from collections.abc import Sequence
from contextlib import closing, suppress
from hashlib import blake2b
from http.client import HTTPConnection, HTTPException, HTTPResponse
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Lock
from time import monotonic
from typing import Any
from urllib.parse import urlsplit

import pinfold
from pinfold.core.ids import GroupId, Tier

PIECE_CHARS = 256
"""The number of prompt characters per piece. The router hashes each piece to match prefixes."""
PIECES_PER_ENGINE_MAX = 20_000
"""The number of prompt pieces remembered per engine, which is about what fits in its cache."""
AVOID_FAILED_S = 5.0
"""How long an engine is ranked last after it has failed."""
RESPONSE_TIMEOUT_S = 600.0
"""The timeout for an engine's response."""
COSTS = pinfold.Costs()


class Engine:
    """The router's view of one `vllm serve`: its recent prefixes, load and availability."""

    def __init__(self, url: str) -> None:
        self.url = url
        self.seen: OrderedDict[GroupId, None] = OrderedDict()
        self.busy_ms = 0.0
        self.avoid_until = 0.0

    def remember_prefixes(self, prefix_hashes: list[GroupId]) -> None:
        """Record that the engine has used these prompt pieces, and forget the oldest ones."""
        for piece in prefix_hashes:
            self.seen[piece] = None
            self.seen.move_to_end(piece)
        while len(self.seen) > PIECES_PER_ENGINE_MAX:
            self.seen.popitem(last=False)


def hash_prompt_prefixes(request: dict[str, Any]) -> list[GroupId]:
    """Split a request's prompt into pieces, and hash the prefix that ends at each piece."""
    text = json.dumps(request.get("messages") or request.get("prompt") or "", ensure_ascii=False)
    chain = []
    digest = request.get("model", "").encode()
    for start in range(0, len(text) - PIECE_CHARS + 1, PIECE_CHARS):
        digest = blake2b(
            digest + text[start : start + PIECE_CHARS].encode(), digest_size=16
        ).digest()
        chain.append(GroupId(digest))
    return chain


class Router:
    """Chooses an engine for each request. `policy` is a policy name of `pinfold.advise`."""

    def __init__(self, urls: list[str], policy: str = "cost") -> None:
        self.engines = {url: Engine(url) for url in urls}
        self.policy = policy
        self._lock = Lock()
        self._number = 0

    def rank_engines(self, prefix_hashes: list[GroupId]) -> list[tuple[Engine, float]]:
        """Return the engines, best first, each with the request's estimated time on it in ms.

        Engines that failed recently come last.
        """
        with self._lock:
            self._number += 1
            locations = {
                piece: ("", Tier.DRAM)
                for piece in prefix_hashes
                if any(piece in engine.seen for engine in self.engines.values())
            }
            workers = [
                pinfold.Worker(each.url, has=each.seen, waiting_ms=each.busy_ms)
                for each in self.engines.values()
            ]
            advice = pinfold.advise(
                prefix_hashes,
                workers,
                locations,
                policy=self.policy,
                costs=COSTS,
                number=self._number,
            )
            ranked = [
                (self.engines[each.worker], each.compute_ms + each.move_ms + COSTS.compute)
                for each in advice
            ]
            return sorted(ranked, key=lambda each: each[0].avoid_until > monotonic())

    def record_request_start(
        self, engine: Engine, prefix_hashes: list[GroupId], busy_ms: float
    ) -> None:
        """Record that a request has started on `engine`, adding its load and its prefix."""
        with self._lock:
            engine.busy_ms += busy_ms
            engine.remember_prefixes(prefix_hashes)

    def record_request_end(self, engine: Engine, busy_ms: float, *, failed: bool) -> None:
        """Remove a finished request's load. After a failure, avoid the engine for
        `AVOID_FAILED_S`.
        """
        with self._lock:
            engine.busy_ms -= busy_ms
            if failed:
                engine.seen.clear()  # the engine will restart with an empty cache
                engine.avoid_until = monotonic() + AVOID_FAILED_S


class Handler(BaseHTTPRequestHandler):
    """One client connection. `serve` sets `router` and `prefill`."""

    protocol_version = "HTTP/1.1"
    router: Router
    prefill: Router

    def do_GET(self) -> None:
        self._forward_request(b"", [])

    def do_POST(self) -> None:
        body = self.rfile.read(int(self.headers.get("Content-Length", 0)))
        prefix_hashes = list[GroupId]()
        with suppress(ValueError, AttributeError):  # The engine reports malformed requests.
            prefix_hashes = hash_prompt_prefixes(json.loads(body))
        if prefix_hashes and self.prefill.engines and self.path.endswith("/completions"):
            body = self._run_prefill(json.loads(body), prefix_hashes) or body
        self._forward_request(body, prefix_hashes)

    def _run_prefill(self, request: dict[str, Any], prefix_hashes: list[GroupId]) -> bytes | None:
        """Run the prefill, and return the request body for the decode engine.

        The body's `kv_transfer_params` make the decode engine wait until the prompt's KV is in
        pinfold. Return None if every prefill engine fails.
        """
        dropped = "stream", "stream_options", "max_completion_tokens", "min_tokens", "n"
        prefill_request = {name: value for name, value in request.items() if name not in dropped}
        prefill_request |= {"max_tokens": 1, "kv_transfer_params": {"do_remote_decode": True}}
        for engine, busy_ms in self.prefill.rank_engines(prefix_hashes):
            self.prefill.record_request_start(engine, prefix_hashes, busy_ms)
            connection = HTTPConnection(urlsplit(engine.url).netloc, timeout=RESPONSE_TIMEOUT_S)
            reply = None
            with closing(connection), suppress(OSError, HTTPException, ValueError):
                response = self._send_to_engine(connection, json.dumps(prefill_request).encode())
                reply = response and json.load(response)
            self.prefill.record_request_end(engine, busy_ms, failed=reply is None)
            if reply is not None:
                return json.dumps(
                    request | {"kv_transfer_params": reply.get("kv_transfer_params")}
                ).encode()
        return None  # the decode engine computes the prompt itself

    def _forward_request(self, body: bytes, prefix_hashes: list[GroupId]) -> None:
        """Try the engines in rank order, and relay the first response."""
        for engine, busy_ms in self.router.rank_engines(prefix_hashes):
            self.router.record_request_start(engine, prefix_hashes, busy_ms)
            connection = HTTPConnection(urlsplit(engine.url).netloc, timeout=RESPONSE_TIMEOUT_S)
            response = None
            try:
                response = self._send_to_engine(connection, body)
                if response is not None:
                    self._relay_response(response, engine)
                    return
            finally:
                connection.close()
                self.router.record_request_end(engine, busy_ms, failed=response is None)
        self.send_error(503, "no engine answers")

    def _send_to_engine(self, connection: HTTPConnection, body: bytes) -> HTTPResponse | None:
        """Send the request to an engine. Return None if it failed and another may be tried."""
        skipped = "host", "connection", "content-length"
        headers = {
            name: value for name, value in self.headers.items() if name.lower() not in skipped
        }
        try:
            connection.request(self.command, self.path, body, headers)
            response = connection.getresponse()
        except (OSError, HTTPException):
            return None
        return None if response.status >= 500 else response

    def _relay_response(self, response: HTTPResponse, engine: Engine) -> None:
        """Stream the engine's response to the client, so that tokens arrive without delay."""
        self.send_response(response.status)
        for name in ("Content-Type", "Content-Length"):
            if response.headers[name]:
                self.send_header(name, response.headers[name])
        self.send_header("X-Engine", engine.url)
        self.send_header("Connection", "close")
        self.end_headers()
        self.close_connection = True
        # If either side disconnects, the client sees a truncated response.
        with suppress(ConnectionError):
            while data := response.read1(1 << 16):
                self.wfile.write(data)

    def log_message(self, *_: Any) -> None:
        """Disable the access log."""


def serve(
    urls: list[str], port: int = 0, policy: str = "cost", prefill: Sequence[str] = ()
) -> ThreadingHTTPServer:
    """Return a server that listens on loopback. Call `serve_forever` to handle requests."""
    handler = type(
        "Handler",
        (Handler,),
        {"router": Router(urls, policy), "prefill": Router(list(prefill), policy)},
    )
    return ThreadingHTTPServer(("127.0.0.1", port), handler)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=(__doc__ or "").splitlines()[0])
    parser.add_argument("engines", nargs="+", metavar="URL")
    parser.add_argument("--port", type=int, default=8000)
    parser.add_argument(
        "--policy", default="cost", help="cost, locality, least_loaded, power_of_two, round_robin"
    )
    parser.add_argument(
        "--prefill",
        action="append",
        default=[],
        metavar="URL",
        help="a prefill engine; may be repeated",
    )
    args = parser.parse_args()
    with serve(args.engines, args.port, args.policy, args.prefill) as server:
        print(f"http://127.0.0.1:{server.server_port}", flush=True)
        with suppress(KeyboardInterrupt):
            server.serve_forever()
