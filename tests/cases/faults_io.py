"""Mutants of tiers, metadata stores, group IDs and the transport."""

from __future__ import annotations

import os
import pickle
import select
import time
from hashlib import blake2b
from typing import Any

import attrs
import lmdb
import pytest
import zmq

from pinfold.backends import locks
from pinfold.backends.base import StoreFull
from pinfold.backends.metadata import lmdb_database
from pinfold.backends.tier import TierFull
from pinfold.backends.tiers import executor, filetier
from pinfold.core import client, events, ids, node, orders, reports
from pinfold.core.client import pacing
from pinfold.core.directory import machine as directory
from pinfold.core.directory.handlers import membership
from pinfold.core.driver import Outcome
from pinfold.core.effects import StoreBlocks
from pinfold.core.node import copy_jobs
from pinfold.core.node import tiering as tiers
from pinfold.transport import codec, sockets
from pinfold.transport.base import WireClosed
from pinfold.transport.polled import PolledBase
from tests.cases.switches import (
    declare_mutant_for_known_bug,
    replace_everywhere,
    wrap_function,
    wrap_method,
)


@declare_mutant_for_known_bug(
    "C74",
    "tier",
    "Guards; BYTES-1",
    "a tier trusts a file's name and ignores the copy ID in its header",
)
def inject_bug_file_header_id_is_ignored(patch: pytest.MonkeyPatch) -> None:

    def read_header_without_checking_copy_id(original: Any, tier: Any, copy: Any) -> Any:
        name = filetier.published_file_name(copy)
        length = tier._files.size(name)
        header_length = (
            filetier.parse_header_length(name, tier._files.read(name, 0, filetier.PREAMBLE_BYTES))
            if length >= 32
            else 0
        )
        if not header_length or length < header_length:
            return original(tier, copy)
        header = filetier.decode_header(name, tier._files.read(name, 0, header_length), length)
        return attrs.evolve(header, copy=copy)

    wrap_method(patch, filetier.FileTier, "_read_header", read_header_without_checking_copy_id)


@declare_mutant_for_known_bug(
    "C79",
    "tier",
    "Bounded work",
    "a tier error crashes the node instead of failing one operation with WorkFailed",
    tests=("test_executor_continues_after_tier_failure",),
)
def inject_bug_tier_error_crashes_node(patch: pytest.MonkeyPatch) -> None:

    def run_without_catching_errors(original: Any, tiers: Any, operation: Any) -> Any:
        return tiers._dispatch_transfer(operation)

    wrap_method(patch, executor.TierSet, "run", run_without_catching_errors)


@declare_mutant_for_known_bug(
    "C81",
    "client",
    "Bounded work; Livelock",
    "the circuit breaker never opens for an unresponsive peer",
)
def inject_bug_circuit_breaker_never_opens(patch: pytest.MonkeyPatch) -> None:
    replace_everywhere(
        patch, pacing.update_breaker_after_failure, lambda breaker, now, limits: pacing.CLOSED
    )


@declare_mutant_for_known_bug(
    "C82",
    "tier",
    "Migration; COPY-1",
    "a write to a full device is reported as successful",
    tests=("test_write_to_full_tier_fails_with_no_space",),
)
def inject_bug_full_device_write_succeeds(patch: pytest.MonkeyPatch) -> None:

    def dispatch_ignoring_full_tier(original: Any, tiers: Any, operation: Any) -> Any:
        try:
            return original(tiers, operation)
        except TierFull:
            if isinstance(operation, StoreBlocks):
                return events.BlocksStored(operation.job, operation.instance.copy)
            raise

    wrap_method(patch, executor.TierSet, "_dispatch_transfer", dispatch_ignoring_full_tier)


@declare_mutant_for_known_bug(
    "C82",
    "tier",
    "Capacity; CAP-1",
    "a node does not reduce its advertised capacity when a device is full",
    tests=("test_node_reports_reduced_capacity_as_soon_as_disk_is_full",),
)
def inject_bug_full_device_is_not_reported(patch: pytest.MonkeyPatch) -> None:

    def skip_capacity_reduction(ctx: Any, operation: Any) -> None:
        return None

    replace_everywhere(patch, tiers.reduce_capacity_of_full_tier, skip_capacity_reduction)


@declare_mutant_for_known_bug(
    "C100",
    "capacity",
    "Capacity; BYTES-1",
    "a block takes one slot, regardless of its size",
    tests=("test_block_sizes_round_up_to_whole_slots",),
)
def inject_bug_every_block_counts_as_one_slot(patch: pytest.MonkeyPatch) -> None:
    replace_everywhere(patch, ids.slots_of, len)


@declare_mutant_for_known_bug(
    "C87", "move", "Limits", "a fetch requests all missing blocks at once"
)
def inject_bug_fetch_is_not_chunked(patch: pytest.MonkeyPatch) -> None:

    def request_all_blocks(original: Any, ctx: Any, job: Any) -> None:
        config, ctx.config = ctx.config, attrs.evolve(ctx.config, fetch_chunk=1_000_000)
        original(ctx, job)
        ctx.config = config

    wrap_function(patch, copy_jobs.request_missing_blocks, request_all_blocks)


@declare_mutant_for_known_bug(
    "C47",
    "transport",
    "Reconciliation; INV-1; LIVE-1",
    "the directory assumes that a connected node has received every order, whatever its "
    "heartbeats report",
    slow=True,
)
def inject_bug_missed_orders_go_unnoticed(patch: pytest.MonkeyPatch) -> None:

    def assume_all_orders_received(ctx: Any, event: Any) -> None:
        last_order_number = ctx.state.numbers.get(event.node, 0)
        membership.apply_heartbeat(ctx, attrs.evolve(event, number=last_order_number))

    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, assume_all_orders_received)


@declare_mutant_for_known_bug(
    "C48",
    "fencing",
    "Fencing; Superseded directory; LIVE-1",
    "heartbeats carry no new term, inventory request or repeated fact between a node and the "
    "directory",
    slow=True,
)
def inject_bug_heartbeats_skip_resync(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, membership.apply_heartbeat)
    patch.setitem(node.HANDLERS, orders.HeartbeatSeen, lambda ctx, event: ctx.ignore_event())


@declare_mutant_for_known_bug(
    "C94",
    "transport",
    "Limits; ANSWER-1",
    "a ROUTER socket silently drops messages when its pipe is full",
    slow=True,
)
def inject_bug_router_drops_when_full(patch: pytest.MonkeyPatch) -> None:

    def init_lossy_router(original: Any, router: Any, *args: Any) -> None:
        original(router, *args)
        router.socket.setsockopt(zmq.ROUTER_MANDATORY, 0)

    wrap_method(patch, sockets.Router, "__init__", init_lossy_router)


@declare_mutant_for_known_bug(
    "C96", "transport", "Bounded work", "a send to a full pipe blocks", slow=True
)
def inject_bug_send_blocks_when_full(patch: pytest.MonkeyPatch) -> None:

    def send_after_sleeping(original: Any, socket: Any, *frame_args: Any) -> bool:
        if original(socket, *frame_args):
            return True
        time.sleep(1.2)
        sent: bool = original(socket, *frame_args)
        return sent

    wrap_method(patch, sockets._ZmqSocket, "_send_frame", send_after_sleeping)


@declare_mutant_for_known_bug(
    "C97",
    "client",
    "Reads; BYTES-1",
    "a client matches each response to its oldest pending request instead of by token",
)
def inject_bug_responses_matched_by_arrival_order(patch: pytest.MonkeyPatch) -> None:

    def match_oldest_request(original: Any, ctx: Any, event: Any) -> None:
        waiting = [token for token, exchange in ctx.state.exchanges.items() if exchange.target]
        original(ctx, attrs.evolve(event, token=waiting[0]) if waiting else event)

    wrap_function(patch, client.on_node_answer, match_oldest_request)


@declare_mutant_for_known_bug(
    "C98", "transport", "Bounded work", "closing a socket waits for its unsent messages"
)
def inject_bug_sockets_linger_on_close(patch: pytest.MonkeyPatch) -> None:
    def configure_long_linger(original: Any, socket: Any, limits: Any) -> None:
        original(socket, limits)
        socket.setsockopt(zmq.LINGER, 30_000)

    wrap_function(patch, sockets._configure_socket, configure_long_linger)


@declare_mutant_for_known_bug("C99", "transport", "Limits", "any thread can use a socket")
def inject_bug_socket_owner_is_not_checked(patch: pytest.MonkeyPatch) -> None:

    def skip_thread_check(self: Any) -> None:
        if self._closed:
            raise WireClosed("the wire is closed")

    patch.setattr(PolledBase, "_check_open_and_in_owner_thread", skip_thread_check)


@declare_mutant_for_known_bug(
    "C71",
    "transport",
    "Bounded work; LIVE-1",
    "the loop waits on edge-triggered descriptors without first checking for queued messages",
    slow=True,
)
def inject_bug_polling_is_edge_triggered(patch: pytest.MonkeyPatch) -> None:

    def poll_edge_triggered(original: Any, selector: Any, wait_ms: int) -> list[int]:
        descriptors: dict[int, Any] = {}
        for key in selector._handlers:
            if isinstance(key, zmq.Socket) and key.getsockopt(zmq.TYPE) == zmq.PAIR:
                if key.poll(0):
                    selector._handlers[key]()
                    return []
            else:
                descriptors[key.FD if isinstance(key, zmq.Socket) else key] = key
        ready, _, _ = select.select(list(descriptors), [], [], wait_ms / 1_000)
        for number in ready:
            handler = selector._handlers.get(descriptors[number])
            if handler is not None:
                handler()
        return []

    wrap_method(patch, sockets.Selector, "run_once", poll_edge_triggered)


@declare_mutant_for_known_bug(
    "C103", "transport", "Limits", "bytes from the network are unpickled", slow=True
)
def inject_bug_network_input_is_unpickled(patch: pytest.MonkeyPatch) -> None:

    def unpickle_frame_before_parsing(original: Any, frame: Any, **kwargs: Any) -> Any:
        data = bytes(frame)
        if b"\x80" in data[:5]:
            try:
                # Unpickling is this mutant's bug.
                pickle.loads(data[data.index(b"\x80") :])  # noqa: S301
            except (ValueError, pickle.UnpicklingError, EOFError, IndexError):
                return original(frame, **kwargs)
        return original(frame, **kwargs)

    wrap_function(patch, codec.split_batch, unpickle_frame_before_parsing)


@declare_mutant_for_known_bug(
    "C100",
    "transport",
    "BYTES-1",
    "a group ID omits the model revision, layers, heads, shape and order",
)
def inject_bug_group_id_ignores_layout(patch: pytest.MonkeyPatch) -> None:
    def hash_partial_key(key: Any) -> Any:
        text = ascii((key.tenant, key.model, key.layout.dtype, key.prefix, key.blocks))
        return blake2b(text.encode(), digest_size=16).digest()

    replace_everywhere(patch, ids.group_id, hash_partial_key)


@declare_mutant_for_known_bug(
    "C102",
    "transport",
    "DET-1",
    "a group ID comes from Python's hash(), which differs between processes",
)
def inject_bug_group_id_uses_builtin_hash(patch: pytest.MonkeyPatch) -> None:
    def hash_with_builtin(key: Any) -> Any:
        return (hash(ascii(key)) & (1 << 64) - 1).to_bytes(16, "big")

    replace_everywhere(patch, ids.group_id, hash_with_builtin)


@declare_mutant_for_known_bug(
    "C88",
    "store",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "the LMDB map is resized while a transaction is open",
)
def inject_bug_lmdb_map_grows_during_transaction(patch: pytest.MonkeyPatch) -> None:

    def write_and_grow_in_transaction(
        original: Any, database: Any, batch: Any, only_if: Any
    ) -> Any:
        transaction = database._env.begin(write=True)
        try:
            for key, value in batch.items():
                if value is None:
                    transaction.delete(key)
                else:
                    transaction.put(key, value)
        except lmdb.MapFullError as error:
            grown = database._grow_map()
            transaction.abort()
            if not grown:
                return Outcome.NOT_DONE, StoreFull(str(error))
            return write_and_grow_in_transaction(original, database, batch, only_if)
        transaction.commit()
        return Outcome.DONE, None

    wrap_method(patch, lmdb_database.Database, "_write_transaction", write_and_grow_in_transaction)


@declare_mutant_for_known_bug(
    "C89",
    "store",
    "Directory restart and restore; DUR-1",
    "a forked child can use its parent's LMDB handle",
    tests=("test_store_handle_is_unusable_in_forked_child",),
    slow=True,
)
def inject_bug_database_handles_stay_usable_after_fork(patch: pytest.MonkeyPatch) -> None:

    def call_as_owning_process(original: Any, database: Any, *args: Any, **kwargs: Any) -> Any:
        database._pid = os.getpid()
        return original(database, *args, **kwargs)

    for name in ("check", "close"):
        wrap_method(patch, lmdb_database.Database, name, call_as_owning_process)


@declare_mutant_for_known_bug(
    "C90",
    "store",
    "Directory restart and restore; Superseded directory; OWN-1",
    "a second handle can open an LMDB path that is already open",
    slow=True,
)
def inject_bug_database_can_be_opened_twice(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_try_flock", lambda descriptor, exclusive: True)


@declare_mutant_for_known_bug(
    "C92",
    "store",
    "Directory restart and restore; DUR-1",
    "LMDB is opened with a writable memory map",
    slow=True,
)
def inject_bug_lmdb_map_is_writable(patch: pytest.MonkeyPatch) -> None:
    original = lmdb.open
    patch.setattr(
        lmdb,
        "open",
        lambda *args, **kwargs: original(
            *args, **{**kwargs, "writemap": not kwargs.get("readonly", False)}
        ),
    )
