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
from pinfold.client.advice import COSTS, Advice, Costs, Worker, advise, collect_group_locations
from pinfold.client.calls import Group, Request
from pinfold.client.connection import CLOSE_MS, Connection, ConnectionBase, start_client_loop
from pinfold.client.streams import bind_caller_cuda_streams
from pinfold.client.writer import WRITE_WINDOW, Writer
from pinfold.core import answers, commands
from pinfold.core.client.calls import Done, GetGroup, GotGroup, Op, PutDone
from pinfold.core.ids import NO_COPY, CopyId, HoldId, Key, MovePolicy, NodeName, Tier
from pinfold.core.requests import NodeStatus
from pinfold.loops.client import CallFailed, CallFuture, LoopWire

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
    return Connecting(lambda: AsyncConnection(start_client_loop(endpoints, make_wire, config, key)))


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


async def _await_shielded(
    future: asyncio.Future[T], on_cancel: Callable[[], object] = lambda: None
) -> T:
    """Await `future`, and delay the task's cancellation until `future` has finished.

    The delay is needed because the operation behind `future` uses the caller's buffers until it
    finishes. `on_cancel` is called if the task is canceled.
    """
    try:
        return await asyncio.shield(future)
    except asyncio.CancelledError:
        on_cancel()
        while not future.done():
            with suppress(asyncio.CancelledError):
                await asyncio.wait((future,))
        if not future.cancelled():
            future.exception()  # asyncio warns about an exception that is never retrieved
        raise


async def _run_in_thread(function: Callable[[], T]) -> T:
    """Run `function`, which reads or writes the caller's buffers, in a thread of the default
    executor.

    The context variables are copied to that thread, so that `function` uses the caller's CUDA
    streams.
    """
    function = partial(copy_context().run, function)
    return await _await_shielded(asyncio.get_running_loop().run_in_executor(None, function))


class AsyncWriter:
    """The asyncio counterpart of `Writer`: `async with await cache.begin(key, sizes) as writer`."""

    def __init__(self, writer: Writer, cache: AsyncConnection) -> None:
        self._writer, self._wait_for_answer = writer, cache._wait_for_answer

    @property
    def created(self) -> bool:
        """Whether this writer creates the group."""
        return self._writer.created

    @bind_caller_cuda_streams
    async def write(self, index: int, block: Any) -> None:
        """Send one block. Do not modify it until `seal` returns."""
        await _run_in_thread(partial(self._writer._send_block, index, block))
        await self._await_writes_in_flight(WRITE_WINDOW)

    async def seal(self) -> PutDone:
        """Finish the write and wait until the group is readable.

        Raises ValueError if blocks are missing.
        """
        op = self._writer._make_seal_op()
        await self._await_writes_in_flight(0)
        self._writer._is_finished = True
        done: PutDone = (await self._wait_for_answer(self._writer._submit(op))).value
        return done

    async def abort(self) -> None:
        """Cancel the blocks in flight and abort the write. Does nothing after `seal`."""
        await _run_in_thread(self._writer.abort)

    async def _await_writes_in_flight(self, limit: int) -> None:
        while len(self._writer._in_flight) > limit:
            await self._wait_for_answer(self._writer._in_flight.pop(0))

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.abort()


class AsyncConnection(ConnectionBase):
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
        return await self._wait_for_answer(self._loop.submit(op, timeout_ms))

    async def _wait_for_answer(self, answer: CallFuture) -> Done:
        return await _await_shielded(
            asyncio.wrap_future(answer), lambda: self._loop.abandon_call(answer)
        )

    async def _finish_request(self, request: Request[T], done: Done) -> T:
        try:
            if request.reads_data:
                return await _run_in_thread(partial(request.finish, done.value))
            return request.finish(done.value)
        except BaseException:
            self._loop.release_holds(done)
            raise

    async def _run_request(self, request: Request[T], timeout_ms: int) -> T:
        local = await self._read_locally([request])
        if local[0] is not None:
            return local[0]
        return await self._finish_request(
            request, await self.run(request.op, timeout_ms=timeout_ms)
        )

    async def _read_locally(self, requests: Sequence[Request[T]]) -> list[T | None]:
        """Serve read requests from this host's shared memory. The result is None for each miss."""
        if not self._loop.shared_memory or not any(request.reads_data for request in requests):
            return [None] * len(requests)
        return await _run_in_thread(lambda: list(map(self._local_reader.read, requests)))

    async def _run_requests(
        self, requests: Sequence[Request[T]], timeout_ms: int
    ) -> list[T | CallFailed]:
        local = await self._read_locally(requests)
        misses = [request for request, got in zip(requests, local, strict=True) if got is None]
        fetched: list[T | CallFailed] = []
        for batch, remaining_ms in self._schedule_batches(misses, timeout_ms):
            results = await self._run_requests_remotely(batch, remaining_ms)
            fetched += results
        remote = iter(fetched)
        return [next(remote) if got is None else got for got in local]

    async def _run_requests_remotely(
        self, requests: Sequence[Request[T]], timeout_ms: int
    ) -> list[T | CallFailed]:
        async def wait_for_result(request: Request[T], answer: CallFuture) -> T | CallFailed:
            try:
                return await self._finish_request(request, await self._wait_for_answer(answer))
            except CallFailed as failed:
                return failed.with_traceback(None)

        pending = self._loop.submit_all([(request.op, None) for request in requests], timeout_ms)
        # `return_exceptions` makes the gather wait for every request, even after a failure.
        gathered = asyncio.gather(*map(wait_for_result, requests, pending), return_exceptions=True)
        try:
            results: list[Any] = await _await_shielded(
                gathered, lambda: [answer.cancel() for answer in pending]
            )
            for each in results:
                if isinstance(each, BaseException) and not isinstance(each, CallFailed):
                    raise each
        except (Exception, asyncio.CancelledError):
            for each in gathered.result():
                self._loop.release_holds(Done(each))
            raise
        return results

    @bind_caller_cuda_streams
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
        request_ = await _run_in_thread(
            partial(
                calls.make_put_request,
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
        return await self._run_request(request_, timeout_ms)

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
        request_ = calls.make_get_request(
            group, policy=policy, near=near, blocks=blocks, request=request, keep_pin=keep_pin
        )
        return await self._run_request(request_, timeout_ms)

    async def move_cache(
        self,
        group: Group,
        target: str,
        *,
        allow_pinned: bool = False,
        expected_epoch: int = 0,
        deadline_ms: int = 0,
        timeout_ms: int = 0,
    ) -> answers.MoveAccepted:
        body = commands.Move(
            calls.to_group_id(group), NodeName(target), allow_pinned, expected_epoch, deadline_ms
        )
        return await self._run_request(
            calls.make_command_request(body, answers.MoveAccepted), timeout_ms
        )

    async def evict_cache(
        self, group: Group, *, expected_epoch: int = 0, wait: bool = False, timeout_ms: int = 0
    ) -> answers.EvictAccepted:
        return await self._run_request(
            calls.make_command_request(
                commands.Evict(calls.to_group_id(group), expected_epoch, wait),
                answers.EvictAccepted,
            ),
            timeout_ms,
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
    ) -> answers.Pinned:
        return await self._run_request(
            calls.make_pin_request(group, copy, policy, request, near), timeout_ms
        )

    async def unpin_cache(self, hold: HoldId, *, timeout_ms: int = 0) -> answers.Released:
        return await self._run_request(calls.make_release_request(hold, commands.Unpin), timeout_ms)

    @bind_caller_cuda_streams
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
            chains.make_put_requests,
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
        return await self._run_requests(await _run_in_thread(prepare), timeout_ms)

    async def find_prefix(
        self, chain: Sequence[Group], *, request: str = "", timeout_ms: int = 0
    ) -> int:
        return chains.count_cached_prefix(
            await self.locate_chain(chain, request=request, timeout_ms=timeout_ms)
        )

    async def locate_chain(
        self,
        chain: Sequence[Group],
        *,
        request: str = "",
        new_request: bool = True,
        timeout_ms: int = 0,
    ) -> list[answers.Route | None]:
        return [
            route
            for part in chains.make_lookup_requests(chain, request, new_request)
            for route in await self._run_request(part, timeout_ms)
        ]

    async def prefetch(
        self, groups: Sequence[Group], *, near: str = "", timeout_ms: int = 0
    ) -> int:
        return sum(
            [
                await self._run_request(part, timeout_ms)
                for part in chains.make_prefetch_requests(groups, near)
            ]
        )

    @bind_caller_cuda_streams
    async def load_prefix(
        self, chain: Sequence[Group], buffers: Sequence[Any] | None = None, *, timeout_ms: int = 0
    ) -> list[GotGroup]:
        results = await self._run_requests(chains.make_load_requests(chain, buffers), timeout_ms)
        return chains.take_loaded_prefix(results)

    @bind_caller_cuda_streams
    async def store_chain(
        self,
        chain: Sequence[Key],
        chunks: Sequence[Sequence[Any]],
        *,
        start: int = 0,
        timeout_ms: int = 0,
        **options: Any,
    ) -> list[PutDone | CallFailed]:
        groups, parents = chains.assign_keys_and_parents(chain, chunks, start)
        return await self.put_many(groups, parents=parents, timeout_ms=timeout_ms, **options)

    async def get_many(
        self, groups: Iterable[Group], *, near: str = "", timeout_ms: int = 0
    ) -> list[GotGroup | CallFailed]:
        return await self._run_requests(
            [calls.make_get_request(group, near=near) for group in groups], timeout_ms
        )

    @bind_caller_cuda_streams
    async def get_into(
        self, group: Group, buffer: Any, *, near: str = "", timeout_ms: int = 0
    ) -> GotGroup:
        return await self._run_request(calls.make_get_into_request(group, buffer, near), timeout_ms)

    @bind_caller_cuda_streams
    async def get_into_many(
        self, groups: Iterable[tuple[Group, Any]], *, near: str = "", timeout_ms: int = 0
    ) -> list[GotGroup | CallFailed]:
        return await self._run_requests(
            [calls.make_get_into_request(group, buffer, near) for group, buffer in groups],
            timeout_ms,
        )

    @asynccontextmanager
    async def view(
        self, group: Group, *, near: str = "", timeout_ms: int = 0
    ) -> AsyncIterator[GotGroup]:
        request = calls.make_get_request(group, near=near)
        local_view = (
            await _run_in_thread(partial(self._local_reader.view, request.op))
            if isinstance(request.op, GetGroup)
            else None
        )
        yield await self._run_request(request, timeout_ms) if local_view is None else local_view[0]
        if local_view is not None and not local_view[1]():
            raise calls.make_stale_view_error(local_view[0])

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
        op = self._make_begin_write_op(key, sizes, node, tier, request, keep_pin)
        return AsyncWriter(
            self._make_writer(op, await self.run(op, timeout_ms=timeout_ms), timeout_ms), self
        )

    async def pin_many(
        self, groups: Iterable[Group], *, request: str = "", near: str = "", timeout_ms: int = 0
    ) -> list[answers.Pinned | CallFailed]:
        return await self._run_requests(
            [
                calls.make_pin_request(group, NO_COPY, MovePolicy.SOURCE, request, near)
                for group in groups
            ],
            timeout_ms,
        )

    async def locate_many(
        self, groups: Sequence[Group], *, near: str = "", timeout_ms: int = 0
    ) -> list[answers.Route | answers.Missing]:
        return await self._run_request(calls.make_locate_many_request(groups, near), timeout_ms)

    async def pin_prefix(
        self, groups: Sequence[Group], *, request: str = "", near: str = "", timeout_ms: int = 0
    ) -> answers.PrefixPinned:
        return await self._run_request(
            calls.make_pin_prefix_request(groups, request, near), timeout_ms
        )

    async def ref(
        self, group: Group, *, request: str = "", timeout_ms: int = 0
    ) -> answers.Referred:
        return await self._run_request(
            calls.make_command_request(
                commands.Ref(calls.to_group_id(group), request), answers.Referred
            ),
            timeout_ms,
        )

    async def unref(self, hold: HoldId, *, timeout_ms: int = 0) -> answers.Released:
        return await self._run_request(calls.make_release_request(hold, commands.Unref), timeout_ms)

    async def release_request(
        self, request: str, *, timeout_ms: int = 0
    ) -> answers.RequestReleased:
        return await self._run_request(
            calls.make_command_request(commands.ReleaseRequest(request), answers.RequestReleased),
            timeout_ms,
        )

    async def batch(
        self, bodies: Sequence[commands.Body], *, timeout_ms: int = 0
    ) -> tuple[answers.ItemAnswer, ...]:
        return await self._run_request(calls.make_batch_request(bodies), timeout_ms)

    async def read(
        self,
        route: answers.Route,
        *,
        blocks: Sequence[int] = (),
        timeout_ms: int = 0,
        layout: object = None,
    ) -> GotGroup:
        return await self._run_request(calls.make_read_request(route, blocks), timeout_ms)

    async def locate(
        self,
        groups: Sequence[Group],
        *,
        prefix: bool = True,
        touch: bool = True,
        near: str = "",
        timeout_ms: int = 0,
    ) -> answers.Located:
        return await self._run_request(
            calls.make_locate_request(groups, prefix, touch, near), timeout_ms
        )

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
        ids = [calls.to_group_id(group) for group in groups]
        stored = collect_group_locations(
            await self._run_request(self._make_locate_request_for_advice(ids), timeout_ms)
        )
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
    ) -> answers.MoveCancelled:
        return await self._run_request(
            calls.make_command_request(
                commands.CancelMove(calls.to_group_id(group), move), answers.MoveCancelled
            ),
            timeout_ms,
        )

    async def replicate(
        self, group: Group, target: str = "", *, deadline_ms: int = 0, timeout_ms: int = 0
    ) -> answers.ReplicaAccepted:
        body = commands.Replicate(calls.to_group_id(group), NodeName(target), deadline_ms)
        return await self._run_request(
            calls.make_command_request(body, answers.ReplicaAccepted), timeout_ms
        )

    async def drop_replica(
        self, group: Group, copy: CopyId, *, timeout_ms: int = 0
    ) -> answers.ReplicaDropped:
        return await self._run_request(
            calls.make_command_request(
                commands.DropReplica(calls.to_group_id(group), copy), answers.ReplicaDropped
            ),
            timeout_ms,
        )

    async def drain(
        self, node: str, *, on: bool = True, forget: bool = False, timeout_ms: int = 0
    ) -> answers.DrainAccepted:
        return await self._run_request(
            calls.make_command_request(
                commands.Drain(NodeName(node), on, forget), answers.DrainAccepted
            ),
            timeout_ms,
        )

    async def await_readable(self, group: Group, *, timeout_ms: int = 0) -> answers.Awaited:
        return await self._run_request(
            calls.make_long_poll_request("readable", group=group), timeout_ms
        )

    async def await_settled(
        self, group: Group, move: CopyId = NO_COPY, *, timeout_ms: int = 0
    ) -> answers.Awaited:
        return await self._run_request(
            calls.make_long_poll_request("settled", group=group, copy=move), timeout_ms
        )

    async def await_gone(self, group: Group, *, timeout_ms: int = 0) -> answers.Awaited:
        return await self._run_request(
            calls.make_long_poll_request("gone", group=group), timeout_ms
        )

    async def await_drained(self, node: str, *, timeout_ms: int = 0) -> answers.Awaited:
        return await self._run_request(
            calls.make_long_poll_request("drained", node=node), timeout_ms
        )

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
    ) -> answers.LimitsSet:
        body = calls.make_limits_command(
            tenant,
            read_bytes_per_s,
            write_bytes_per_s,
            requests_per_s,
            priority,
            quota_bytes,
            records,
        )
        return await self._run_request(
            calls.make_command_request(body, answers.LimitsSet), timeout_ms
        )

    async def purge(
        self, tenant: str, model: str = "", *, revision: str = "", timeout_ms: int = 0
    ) -> answers.PurgeAccepted:
        return await self._run_request(
            calls.make_command_request(
                commands.Purge(tenant, model, revision), answers.PurgeAccepted
            ),
            timeout_ms,
        )

    async def await_purged(self, purge: str, *, timeout_ms: int = 0) -> answers.Awaited:
        return await self._run_request(
            calls.make_long_poll_request("purged", node=purge), timeout_ms
        )

    async def describe(self, group: Group, *, timeout_ms: int = 0) -> answers.Described:
        return await self._run_request(
            calls.make_query_request(
                commands.Describe(calls.CLIENT_PLACEHOLDER, "", calls.to_group_id(group)),
                answers.Described,
            ),
            timeout_ms,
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
    ) -> answers.Listed:
        return await self._run_request(
            calls.make_list_request(after, limit, tenant, model, node, request, block, revision),
            timeout_ms,
        )

    async def status(self, *, timeout_ms: int = 0) -> answers.StatusReport:
        return await self._run_request(
            calls.make_query_request(
                commands.Status(calls.CLIENT_PLACEHOLDER, ""), answers.StatusReport
            ),
            timeout_ms,
        )

    async def stat(self, address: str, *, timeout_ms: int = 0) -> NodeStatus:
        return await self._run_request(calls.make_node_status_request(address), timeout_ms)

    async def explain(self, body: commands.Body, *, timeout_ms: int = 0) -> answers.Explained:
        return await self._run_request(calls.make_explain_request(body), timeout_ms)


for _name, _call in vars(AsyncConnection).items():
    if callable(_call) and not _call.__doc__:  # inherit the synchronous method's docstring
        _call.__doc__ = getattr(Connection, _name, _call).__doc__
