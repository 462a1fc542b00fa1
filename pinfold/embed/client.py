"""The client endpoint, which is an asyncio connection without a thread or socket of its own."""

from __future__ import annotations

import asyncio
import threading
import uuid
from collections.abc import Callable
from contextlib import suppress
from typing import Any

from pinfold.client.aio import AsyncConnection
from pinfold.client.calls import verify_checksums
from pinfold.client.connection import build_client_config
from pinfold.client.loop import GRACE_MS, Loop, clock_ms
from pinfold.core.client.calls import Done, GotGroup, Op
from pinfold.core.client.state import ClientConfig
from pinfold.embed.endpoint import DIRECTORY, Endpoint, EndpointStopped
from pinfold.loops.future import CallFailed, CallFuture
from pinfold.transport.base import MisuseError


class _SteppedLoop(Loop):
    """A connection's loop that the host steps."""

    has_run = False

    def __init__(self, config: ClientConfig, wire: Any, clock_ms: Callable[[], int]) -> None:
        self._init_state(config)
        self._clock_ms, self._thread = clock_ms, threading.current_thread()
        self.has_stopped = threading.Event()
        self.attach_wire(wire)

    def run_once(self) -> int | None:
        self.has_run = True
        exit_code = super().run_once()
        self._is_awake = False  # the host waits between iterations, so new calls must wake it
        return exit_code

    def close(self, *, end_session: bool, timeout_ms: int) -> None:
        self.stop(end_session=end_session, timeout_ms=timeout_ms)
        if self.has_run:
            self.has_stopped.wait((timeout_ms + GRACE_MS) / 1_000)


class ClientEndpoint(Endpoint, AsyncConnection):
    """A client with all calls of `AsyncConnection`, at the address `name` (default: a unique one).

    `settings` are those of `pinfold.connect`, such as `timeout_ms`.
    """

    def __init__(
        self, name: str = "", *, clock_ms: Callable[[], int] = clock_ms, **settings: Any
    ) -> None:
        if name == DIRECTORY:
            raise ValueError(f"a client cannot be named {name!r}")
        boot = uuid.uuid4().hex
        Endpoint.__init__(self, name or f"client-{boot[-16:]}", clock_ms)
        config = build_client_config(DIRECTORY, self.address, boot, {"host": boot, **settings})
        AsyncConnection.__init__(self, _SteppedLoop(config, self._mailbox, clock_ms))
        self._finalizer.detach()  # no thread is left to close the session at exit

    def submit(self, op: Op, timeout_ms: int = 0) -> CallFuture:
        """Start an operation without asyncio. The future yields its value, with verified data."""

        def finish(done: Done) -> Any:
            return verify_checksums(done.value) if type(done.value) is GotGroup else done.value

        future: CallFuture = self._loop.submit(op, timeout_ms, finish=finish)
        return future

    async def _wait_for_host(self, timeout_ms: int) -> None:
        """Wait for the first step: only steps can end a call."""
        left_ms = min(timeout_ms or 2_000, 2_000)
        while not (self._loop.has_run or self.stopped):
            if left_ms <= 0:
                raise MisuseError("the client is not running: start `serve(client, send)`")
            await asyncio.sleep(0.01)
            left_ms -= 10

    async def run(self, op: Op, *, timeout_ms: int = 0) -> Done:
        await self._wait_for_host(timeout_ms)
        return await super().run(op, timeout_ms=timeout_ms)

    async def _run_requests(self, requests: Any, timeout_ms: int) -> list[Any]:
        await self._wait_for_host(timeout_ms)
        return await super()._run_requests(requests, timeout_ms)

    async def wait_for_nodes(self, *names: str, timeout_ms: int = 60_000) -> None:
        """Wait until the running endpoints of these nodes have registered. Raises TimeoutError."""
        if not all(isinstance(name, str) for name in names):
            raise TypeError("pass each node's name as a separate string")
        try:
            async with asyncio.timeout(timeout_ms / 1_000):
                for name in names:
                    while not await self._is_registered(name):  # noqa: ASYNC110
                        await asyncio.sleep(0.05)
        except TimeoutError:
            raise TimeoutError(f"{names} did not all register: check `send` and `serve`") from None

    async def _is_registered(self, name: str) -> bool:
        with suppress(CallFailed):
            for line in (await self.status()).nodes:
                if line.node == name and line.ready:  # the line may be of a previous process
                    return line.incarnation == (await self.stat(name)).incarnation
        return False

    def _stop(self, reason: str = "") -> None:
        super()._stop(reason)
        self._loop._cause = EndpointStopped(self.stopped)
        self._loop.shut_down()
        self._loop.has_stopped.set()
