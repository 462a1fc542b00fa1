"""The asyncio client. Its methods behave like those of `pinfold.Connection` with the same name.

    async with pinfold.connect_async("tcp://127.0.0.1:5555") as cache:
        await cache.put_cache(key, blocks)
        got, other = await asyncio.gather(cache.get_cache(key), cache.get_cache(another))

`cache = await pinfold.connect_async(...)` also works. Network I/O runs in the connection's thread
and checksums in worker threads, so neither blocks the event loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Generator, Iterable, Sequence
from contextlib import asynccontextmanager, suppress
from contextvars import copy_context
from functools import partial
from pathlib import Path
from types import TracebackType
from typing import Any, Self, TypeVar

from pinfold.client import calls, chains
from pinfold.client.advice import COSTS, Advice, Costs, Worker, advise, where
from pinfold.client.calls import Group, Request
from pinfold.client.connection import CLOSE_MS, Base, Connection, start
from pinfold.client.streams import on_callers_streams
from pinfold.client.writer import WINDOW, Writer
from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import Done, GetGroup, GotGroup, Op, PutDone
from pinfold.core.ids import NO_COPY, CopyId, HoldId, Key, MovePolicy, NodeName, Tier
from pinfold.core.requests import NodeStatus
from pinfold.loops.client import Answer, CallFailed, LoopWire

T = TypeVar("T")


def connect_async(
    endpoints: str | Sequence[str],
    *,
    key: str | Path = "",
    make_wire: Callable[[str], LoopWire] | None = None,
    **config: Any,
) -> Connecting:
    """Create an `AsyncConnection`, with `async with` or `await`.

    Takes the same arguments as `connect`.
    """
    return Connecting(lambda: AsyncConnection(start(endpoints, make_wire, config, key)))


class Connecting:
    """A pending connection. `await` or `async with` yields the `AsyncConnection`."""

    def __init__(self, connect: Callable[[], AsyncConnection]) -> None:
        self._connect = connect

    def __await__(self) -> Generator[Any, None, AsyncConnection]:
        return asyncio.to_thread(self._connect).__await__()

    async def __aenter__(self) -> AsyncConnection:
        self._cache = await self
        return self._cache

    async def __aexit__(self, *_: object) -> None:
        await self._cache.close()


async def _to_its_end(work: asyncio.Future[T], give_up: Callable[[], object] = lambda: None) -> T:
    """Await `future`, and delay the task's cancellation until `future` has finished.

    The caller's buffers are in use until then. `on_cancel` is called if the task is canceled.
    """
    try:
        return await asyncio.shield(work)
    except asyncio.CancelledError:
        give_up()
        while not work.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait((work,))
        if not work.cancelled():
            work.exception()  # asyncio warns about an exception that is never retrieved
        raise


async def _in_thread(look: Callable[[], T]) -> T:
    """Run a function that reads or writes the caller's buffers in a worker thread.

    The copied context carries the caller's CUDA streams.
    """
    look = partial(copy_context().run, look)
    return await _to_its_end(asyncio.get_running_loop().run_in_executor(None, look))


class AsyncWriter:
    """The asyncio counterpart of `Writer`: `async with await cache.begin(key, sizes) as writer`."""

    def __init__(self, writer: Writer, cache: AsyncConnection) -> None:
        self._writer, self._wait = writer, cache._wait

    @property
    def created(self) -> bool:
        """Whether this writer creates the group."""
        return self._writer.created

    @on_callers_streams
    async def write(self, index: int, block: Any) -> None:
        """Send one block. Do not modify it until `seal` returns."""
        await _in_thread(partial(self._writer._send, index, block))
        await self._drain(WINDOW)

    async def seal(self) -> PutDone:
        """Finish the write and wait until the group is readable.

        Raises ValueError if blocks are missing.
        """
        op = self._writer._sealing()
        await self._drain(0)
        self._writer._over = True
        done: PutDone = (await self._wait(self._writer._submit(op))).value
        return done

    async def abort(self) -> None:
        """Cancel the blocks in flight and abort the write. Does nothing after `seal`."""
        await _in_thread(self._writer.abort)

    async def _drain(self, left: int) -> None:
        while len(self._writer._under_way) > left:
            await self._wait(self._writer._under_way.pop(0))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.abort()


class AsyncConnection(Base):
    """The asyncio counterpart of `Connection`, created by `connect_async`.

    It may be shared between event loops. Cancelling a task cancels its call and releases any holds
    that the call took.
    """

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        await self.close()

    async def close(self, *, timeout_ms: int = CLOSE_MS) -> None:
        await asyncio.to_thread(self._close, timeout_ms)

    async def run(self, op: Op, *, timeout_ms: int = 0) -> Done:
        return await self._wait(self._loop.submit(op, timeout_ms))

    async def _wait(self, answer: Answer) -> Done:
        return await _to_its_end(asyncio.wrap_future(answer), lambda: self._loop.abandon(answer))

    async def _finish(self, request: Request[T], done: Done) -> T:
        try:
            if request.heavy:
                return await _in_thread(partial(request.finish, done.value))
            return request.finish(done.value)
        except BaseException:
            self._loop.give_back(done)
            raise

    async def _run(self, request: Request[T], timeout_ms: int) -> T:
        read = await self._at_hand([request])
        if read[0] is not None:
            return read[0]
        return await self._finish(request, await self.run(request.op, timeout_ms=timeout_ms))

    async def _at_hand(self, requests: Sequence[Request[T]]) -> list[T | None]:
        """Serve read requests from this host's shared memory. The result is None for each miss."""
        if not self._loop.shared or not any(request.heavy for request in requests):
            return [None] * len(requests)
        return await _in_thread(lambda: list(map(self._nearby.read, requests)))

    async def _run_all(
        self, requests: Sequence[Request[T]], timeout_ms: int
    ) -> list[T | CallFailed]:
        read = await self._at_hand(requests)
        left = [request for request, got in zip(requests, read, strict=True) if got is None]
        asked = await self._ask_all(left, timeout_ms) if left else []
        rest = iter(asked)
        return [next(rest) if got is None else got for got in read]

    async def _ask_all(
        self, requests: Sequence[Request[T]], timeout_ms: int
    ) -> list[T | CallFailed]:
        async def outcome(request: Request[T], answer: Answer) -> T | CallFailed:
            try:
                return await self._finish(request, await self._wait(answer))
            except CallFailed as failed:
                return failed.with_traceback(None)

        answers = self._loop.submit_all([(request.op, None) for request in requests], timeout_ms)
        # `return_exceptions` makes the gather wait for every request, even after a failure.
        asked = asyncio.gather(*map(outcome, requests, answers), return_exceptions=True)
        try:
            found: list[Any] = await _to_its_end(
                asked, lambda: [answer.cancel() for answer in answers]
            )
            for each in found:
                if isinstance(each, BaseException) and not isinstance(each, CallFailed):
                    raise each
        except (Exception, asyncio.CancelledError):
            for each in asked.result():
                self._loop.give_back(Done(each))
            raise
        return found

    @on_callers_streams
    async def put_cache(
        self,
        key: Key,
        blocks: Sequence[Any],
        *,
        node: str = "",
        tier: Tier = Tier.DRAM,
        request: str = "",
        sequence: str = "",
        keep_pin: bool = False,
        block_ids: Sequence[str] = (),
        parent: Group | None = None,
        priority: int = 0,
        recompute_cost: int = 0,
        ttl_ms: int = 0,
        checksum: str = "",
        copies: int = 1,
        timeout_ms: int = 0,
    ) -> PutDone:
        request_ = await _in_thread(
            partial(
                calls.put,
                key,
                blocks,
                node=node,
                tier=tier,
                request=request,
                sequence=sequence,
                keep_pin=keep_pin,
                block_ids=block_ids,
                parent=parent,
                priority=priority,
                recompute_cost=recompute_cost,
                ttl_ms=ttl_ms,
                checksum=checksum,
                copies=copies,
                device=self._loop.device,
            )
        )
        return await self._run(request_, timeout_ms)

    async def get_cache(
        self,
        group: Group,
        *,
        policy: MovePolicy = MovePolicy.SOURCE,
        near: str = "",
        blocks: Sequence[int] = (),
        request: str = "",
        keep_pin: bool = False,
        timeout_ms: int = 0,
        layout: object = None,
        sizes: object = None,
    ) -> GotGroup:
        request_ = calls.get(
            group, policy=policy, near=near, blocks=blocks, request=request, keep_pin=keep_pin
        )
        return await self._run(request_, timeout_ms)

    async def move_cache(
        self,
        group: Group,
        target: str,
        *,
        allow_pinned: bool = False,
        expected_epoch: int = 0,
        deadline_ms: int = 0,
        timeout_ms: int = 0,
    ) -> a.MoveAccepted:
        body = c.Move(
            calls.id_of(group), NodeName(target), allow_pinned, expected_epoch, deadline_ms
        )
        return await self._run(calls.do(body, a.MoveAccepted), timeout_ms)

    async def evict_cache(
        self, group: Group, *, expected_epoch: int = 0, wait: bool = False, timeout_ms: int = 0
    ) -> a.EvictAccepted:
        return await self._run(
            calls.do(c.Evict(calls.id_of(group), expected_epoch, wait), a.EvictAccepted), timeout_ms
        )

    async def pin_cache(
        self,
        group: Group,
        *,
        copy: CopyId = NO_COPY,
        policy: MovePolicy = MovePolicy.SOURCE,
        request: str = "",
        near: str = "",
        timeout_ms: int = 0,
    ) -> a.Pinned:
        return await self._run(calls.pin(group, copy, policy, request, near), timeout_ms)

    async def unpin_cache(self, hold: HoldId, *, timeout_ms: int = 0) -> a.Released:
        return await self._run(calls.release(hold, c.Unpin), timeout_ms)

    @on_callers_streams
    async def put_many(
        self,
        groups: Iterable[tuple[Key, Sequence[Any]]],
        *,
        node: str = "",
        tier: Tier = Tier.DRAM,
        request: str = "",
        keep_pin: bool = False,
        ttl_ms: int = 0,
        priority: int = 0,
        recompute_cost: int = 0,
        parents: Sequence[Group | None] | None = None,
        copies: int = 1,
        timeout_ms: int = 0,
    ) -> list[PutDone | CallFailed]:
        prepare = partial(
            chains.puts,
            groups,
            parents,
            node=node,
            tier=tier,
            request=request,
            keep_pin=keep_pin,
            ttl_ms=ttl_ms,
            priority=priority,
            recompute_cost=recompute_cost,
            copies=copies,
            device=self._loop.device,
        )
        return await self._run_all(await _in_thread(prepare), timeout_ms)

    async def find_prefix(
        self, chain: Sequence[Group], *, request: str = "", timeout_ms: int = 0
    ) -> int:
        return chains.prefix_length(
            await self.locate_chain(chain, request=request, timeout_ms=timeout_ms)
        )

    async def locate_chain(
        self,
        chain: Sequence[Group],
        *,
        request: str = "",
        new_request: bool = True,
        timeout_ms: int = 0,
    ) -> list[a.Route | None]:
        return [
            route
            for part in chains.lookups(chain, request, new_request)
            for route in await self._run(part, timeout_ms)
        ]

    async def prefetch(
        self, groups: Sequence[Group], *, near: str = "", timeout_ms: int = 0
    ) -> int:
        return sum([await self._run(part, timeout_ms) for part in chains.prefetches(groups, near)])

    @on_callers_streams
    async def load_prefix(
        self, chain: Sequence[Group], buffers: Sequence[Any] | None = None, *, timeout_ms: int = 0
    ) -> list[GotGroup]:
        results = await self._run_all(chains.loads(chain, buffers), timeout_ms)
        return chains.loaded_prefix(results)

    @on_callers_streams
    async def store_chain(
        self,
        chain: Sequence[Key],
        chunks: Sequence[Sequence[Any]],
        *,
        start: int = 0,
        timeout_ms: int = 0,
        **options: Any,
    ) -> list[PutDone | CallFailed]:
        groups, parents = chains.linked(chain, chunks, start)
        return await self.put_many(groups, parents=parents, timeout_ms=timeout_ms, **options)

    async def get_many(
        self, groups: Iterable[Group], *, near: str = "", timeout_ms: int = 0
    ) -> list[GotGroup | CallFailed]:
        return await self._run_all([calls.get(group, near=near) for group in groups], timeout_ms)

    @on_callers_streams
    async def get_into(
        self, group: Group, buffer: Any, *, near: str = "", timeout_ms: int = 0
    ) -> GotGroup:
        return await self._run(calls.get_into(group, buffer, near), timeout_ms)

    @on_callers_streams
    async def get_into_many(
        self, groups: Iterable[tuple[Group, Any]], *, near: str = "", timeout_ms: int = 0
    ) -> list[GotGroup | CallFailed]:
        return await self._run_all(
            [calls.get_into(group, buffer, near) for group, buffer in groups], timeout_ms
        )

    @asynccontextmanager
    async def view(
        self, group: Group, *, near: str = "", timeout_ms: int = 0
    ) -> AsyncIterator[GotGroup]:
        request = calls.get(group, near=near)
        found = (
            await _in_thread(partial(self._nearby.view, request.op))
            if isinstance(request.op, GetGroup)
            else None
        )
        yield await self._run(request, timeout_ms) if found is None else found[0]
        if found is not None and not found[1]():
            raise calls.stale_view(found[0])

    async def begin(
        self,
        key: Key,
        sizes: int | Sequence[int],
        *,
        node: str = "",
        tier: Tier = Tier.DRAM,
        request: str = "",
        keep_pin: bool = False,
        timeout_ms: int = 0,
    ) -> AsyncWriter:
        op = self._beginning(key, sizes, node, tier, request, keep_pin)
        return AsyncWriter(
            self._writer(op, await self.run(op, timeout_ms=timeout_ms), timeout_ms), self
        )

    async def pin_many(
        self, groups: Iterable[Group], *, request: str = "", near: str = "", timeout_ms: int = 0
    ) -> list[a.Pinned | CallFailed]:
        return await self._run_all(
            [calls.pin(group, NO_COPY, MovePolicy.SOURCE, request, near) for group in groups],
            timeout_ms,
        )

    async def locate_many(
        self, groups: Sequence[Group], *, near: str = "", timeout_ms: int = 0
    ) -> list[a.Route | a.Missing]:
        return await self._run(calls.locate_many(groups, near), timeout_ms)

    async def pin_prefix(
        self, groups: Sequence[Group], *, request: str = "", near: str = "", timeout_ms: int = 0
    ) -> a.PrefixPinned:
        return await self._run(calls.pin_prefix(groups, request, near), timeout_ms)

    async def ref(self, group: Group, *, request: str = "", timeout_ms: int = 0) -> a.Referred:
        return await self._run(calls.do(c.Ref(calls.id_of(group), request), a.Referred), timeout_ms)

    async def unref(self, hold: HoldId, *, timeout_ms: int = 0) -> a.Released:
        return await self._run(calls.release(hold, c.Unref), timeout_ms)

    async def release_request(self, request: str, *, timeout_ms: int = 0) -> a.RequestReleased:
        return await self._run(calls.do(c.ReleaseRequest(request), a.RequestReleased), timeout_ms)

    async def batch(
        self, bodies: Sequence[c.Body], *, timeout_ms: int = 0
    ) -> tuple[a.ItemAnswer, ...]:
        return await self._run(calls.batch(bodies), timeout_ms)

    async def read(
        self,
        route: a.Route,
        *,
        blocks: Sequence[int] = (),
        timeout_ms: int = 0,
        layout: object = None,
    ) -> GotGroup:
        return await self._run(calls.read(route, blocks), timeout_ms)

    async def locate(
        self,
        groups: Sequence[Group],
        *,
        prefix: bool = True,
        touch: bool = True,
        near: str = "",
        timeout_ms: int = 0,
    ) -> a.Located:
        return await self._run(calls.locate(groups, prefix, touch, near), timeout_ms)

    async def advise(
        self,
        groups: Sequence[Group],
        workers: Sequence[Worker],
        *,
        policy: str = "cost",
        costs: Costs = COSTS,
        number: int = 0,
        decode_tokens: int = 0,
        current: str = "",
        timeout_ms: int = 0,
    ) -> list[Advice]:
        ids = [calls.id_of(group) for group in groups]
        stored = where(await self._run(self._survey(ids), timeout_ms))
        return advise(
            ids,
            workers,
            stored,
            policy=policy,
            costs=costs,
            number=number,
            decode_tokens=decode_tokens,
            current=current,
        )

    async def cancel_move(
        self, group: Group, move: CopyId, *, timeout_ms: int = 0
    ) -> a.MoveCancelled:
        return await self._run(
            calls.do(c.CancelMove(calls.id_of(group), move), a.MoveCancelled), timeout_ms
        )

    async def replicate(
        self, group: Group, target: str = "", *, deadline_ms: int = 0, timeout_ms: int = 0
    ) -> a.ReplicaAccepted:
        body = c.Replicate(calls.id_of(group), NodeName(target), deadline_ms)
        return await self._run(calls.do(body, a.ReplicaAccepted), timeout_ms)

    async def drop_replica(
        self, group: Group, copy: CopyId, *, timeout_ms: int = 0
    ) -> a.ReplicaDropped:
        return await self._run(
            calls.do(c.DropReplica(calls.id_of(group), copy), a.ReplicaDropped), timeout_ms
        )

    async def drain(self, node: str, *, on: bool = True, timeout_ms: int = 0) -> a.DrainAccepted:
        return await self._run(calls.do(c.Drain(NodeName(node), on), a.DrainAccepted), timeout_ms)

    async def await_readable(self, group: Group, *, timeout_ms: int = 0) -> a.Awaited:
        return await self._run(calls.await_("readable", group=group), timeout_ms)

    async def await_settled(
        self, group: Group, move: CopyId = NO_COPY, *, timeout_ms: int = 0
    ) -> a.Awaited:
        return await self._run(calls.await_("settled", group=group, copy=move), timeout_ms)

    async def await_gone(self, group: Group, *, timeout_ms: int = 0) -> a.Awaited:
        return await self._run(calls.await_("gone", group=group), timeout_ms)

    async def await_drained(self, node: str, *, timeout_ms: int = 0) -> a.Awaited:
        return await self._run(calls.await_("drained", node=node), timeout_ms)

    async def set_limits(
        self,
        tenant: str,
        *,
        read_bytes_per_s: float | str | None = None,
        write_bytes_per_s: float | str | None = None,
        requests_per_s: int | None = None,
        priority: str | None = None,
        quota_bytes: float | str | None = None,
        records: int | None = None,
        timeout_ms: int = 0,
    ) -> a.LimitsSet:
        body = calls.limits(
            tenant,
            read_bytes_per_s,
            write_bytes_per_s,
            requests_per_s,
            priority,
            quota_bytes,
            records,
        )
        return await self._run(calls.do(body, a.LimitsSet), timeout_ms)

    async def purge(
        self, tenant: str, model: str = "", *, revision: str = "", timeout_ms: int = 0
    ) -> a.PurgeAccepted:
        return await self._run(
            calls.do(c.Purge(tenant, model, revision), a.PurgeAccepted), timeout_ms
        )

    async def await_purged(self, purge: str, *, timeout_ms: int = 0) -> a.Awaited:
        return await self._run(calls.await_("purged", node=purge), timeout_ms)

    async def describe(self, group: Group, *, timeout_ms: int = 0) -> a.Described:
        return await self._run(
            calls.ask(c.Describe(calls.NOBODY, "", calls.id_of(group)), a.Described), timeout_ms
        )

    async def list_groups(
        self,
        *,
        after: Group = b"",
        limit: int = 100,
        tenant: str = "",
        model: str = "",
        node: str = "",
        request: str = "",
        block: str = "",
        revision: str = "",
        timeout_ms: int = 0,
    ) -> a.Listed:
        return await self._run(
            calls.list_groups(after, limit, tenant, model, node, request, block, revision),
            timeout_ms,
        )

    async def status(self, *, timeout_ms: int = 0) -> a.StatusReport:
        return await self._run(calls.ask(c.Status(calls.NOBODY, ""), a.StatusReport), timeout_ms)

    async def stat(self, address: str, *, timeout_ms: int = 0) -> NodeStatus:
        return await self._run(calls.node_status(address), timeout_ms)

    async def explain(self, body: c.Body, *, timeout_ms: int = 0) -> a.Explained:
        return await self._run(calls.explain(body), timeout_ms)


for _name, _call in vars(AsyncConnection).items():
    if callable(_call) and not _call.__doc__:  # inherit the synchronous method's docstring
        _call.__doc__ = getattr(Connection, _name, _call).__doc__
