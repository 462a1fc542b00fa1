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
from tests.cases.switches import declare_case_mutant, everywhere, wrapped, wrapped_method


@declare_case_mutant(
    "C74",
    "tier",
    "Guards; BYTES-1",
    "a tier trusts a file's name and ignores the copy ID in its header",
)
def whose_it_is_is_not_checked(patch: pytest.MonkeyPatch) -> None:

    def read_header(whole: Any, tier: Any, copy: Any) -> Any:
        name = filetier.published_file_name(copy)
        length = tier._files.size(name)
        wanted = (
            filetier.parse_header_length(name, tier._files.read(name, 0, filetier.PREAMBLE_BYTES))
            if length >= 32
            else 0
        )
        if not wanted or length < wanted:
            return whole(tier, copy)
        header = filetier.decode_header(name, tier._files.read(name, 0, wanted), length)
        return attrs.evolve(header, copy=copy)

    wrapped_method(patch, filetier.FileTier, "_read_header", read_header)


@declare_case_mutant(
    "C79",
    "tier",
    "Bounded work",
    "a tier error crashes the node instead of failing one operation with WorkFailed",
    tests=("test_a_tier_that_fails_ends_its_work_and_the_next_work_is_done",),
)
def errors_go_up(patch: pytest.MonkeyPatch) -> None:

    def run(whole: Any, tiers: Any, work: Any) -> Any:
        return tiers._dispatch_transfer(work)

    wrapped_method(patch, executor.TierSet, "run", run)


@declare_case_mutant(
    "C81",
    "client",
    "Bounded work; Livelock",
    "the circuit breaker never opens for an unresponsive peer",
)
def circuit_breaker_never_opens(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, pacing.breaker_after_failure, lambda found, now, limits: pacing.CLOSED)


@declare_case_mutant(
    "C82",
    "tier",
    "Migration; COPY-1",
    "a write to a full device is reported as successful",
    tests=("test_a_write_that_the_medium_has_no_room_for_is_never_told_as_done",),
)
def full_is_a_success(patch: pytest.MonkeyPatch) -> None:

    def do(whole: Any, tiers: Any, work: Any) -> Any:
        try:
            return whole(tiers, work)
        except TierFull:
            if isinstance(work, StoreBlocks):
                return events.BlocksStored(work.job, work.instance.copy)
            raise

    wrapped_method(patch, executor.TierSet, "_dispatch_transfer", do)


@declare_case_mutant(
    "C82",
    "tier",
    "Capacity; CAP-1",
    "a node does not reduce its advertised capacity when a device is full",
    tests=("test_a_write_without_room_tells_at_once_how_much_is_short",),
)
def shortfalls_are_not_told(patch: pytest.MonkeyPatch) -> None:

    def nothing(turn: Any, work: Any) -> None:
        return None

    everywhere(patch, tiers.reduce_capacity, nothing)


@declare_case_mutant(
    "C100",
    "capacity",
    "Capacity; BYTES-1",
    "a block takes one slot, regardless of its size",
    tests=("test_a_block_takes_as_many_slots_as_it_needs",),
)
def any_slot_will_do(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, ids.slots_of, len)


@declare_case_mutant("C87", "move", "Limits", "a fetch requests all missing blocks at once")
def fetch_is_not_chunked(patch: pytest.MonkeyPatch) -> None:

    def ask(whole: Any, turn: Any, job: Any) -> None:
        config, turn.config = turn.config, attrs.evolve(turn.config, fetch_chunk=1_000_000)
        whole(turn, job)
        turn.config = config

    wrapped(patch, copy_jobs.request_missing_blocks, ask)


@declare_case_mutant(
    "C47",
    "transport",
    "Reconciliation; INV-1; LIVE-1",
    "the directory assumes that a connected node has received every order, whatever its "
    "heartbeats report",
    slow=True,
)
def snapshot_at_once(patch: pytest.MonkeyPatch) -> None:

    def heartbeat(turn: Any, event: Any) -> None:
        heard = turn.state.numbers.get(event.node, 0)
        membership.apply_heartbeat(turn, attrs.evolve(event, number=heard))

    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, heartbeat)


@declare_case_mutant(
    "C48",
    "fencing",
    "Fencing; Superseded directory; LIVE-1",
    "heartbeats carry no new term, inventory request or repeated fact between a node and the "
    "directory",
    slow=True,
)
def numbers_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, membership.apply_heartbeat)
    patch.setitem(node.HANDLERS, orders.HeartbeatSeen, lambda turn, event: turn.ignore_event())


@declare_case_mutant(
    "C94",
    "transport",
    "Limits; ANSWER-1",
    "a ROUTER socket silently drops messages when its pipe is full",
    slow=True,
)
def router_by_default(patch: pytest.MonkeyPatch) -> None:

    def init(whole: Any, router: Any, *given: Any) -> None:
        whole(router, *given)
        router.socket.setsockopt(zmq.ROUTER_MANDATORY, 0)

    wrapped_method(patch, sockets.Router, "__init__", init)


@declare_case_mutant("C96", "transport", "Bounded work", "a send to a full pipe blocks", slow=True)
def send_blocks_when_full(patch: pytest.MonkeyPatch) -> None:

    def send(whole: Any, ends: Any, *shot: Any) -> bool:
        if whole(ends, *shot):
            return True
        time.sleep(1.2)
        again: bool = whole(ends, *shot)
        return again

    wrapped_method(patch, sockets._ZmqSocket, "_send_frame", send)


@declare_case_mutant(
    "C97",
    "client",
    "Reads; BYTES-1",
    "a client matches each response to its oldest pending request instead of by token",
)
def answers_in_order(patch: pytest.MonkeyPatch) -> None:

    def node_answered(whole: Any, turn: Any, event: Any) -> None:
        waiting = [token for token, exchange in turn.state.exchanges.items() if exchange.target]
        whole(turn, attrs.evolve(event, token=waiting[0]) if waiting else event)

    wrapped(patch, client.on_node_answer, node_answered)


@declare_case_mutant(
    "C98", "transport", "Bounded work", "closing a socket waits for its unsent messages"
)
def linger_by_default(patch: pytest.MonkeyPatch) -> None:
    def configure(whole: Any, socket: Any, limits: Any) -> None:
        whole(socket, limits)
        socket.setsockopt(zmq.LINGER, 30_000)

    wrapped(patch, sockets._configure_socket, configure)


@declare_case_mutant("C99", "transport", "Limits", "any thread can use a socket")
def anybody_s_socket(patch: pytest.MonkeyPatch) -> None:

    def check(self: Any) -> None:
        if self._closed:
            raise WireClosed("the wire is closed")

    patch.setattr(PolledBase, "_check_owner", check)


@declare_case_mutant(
    "C71",
    "transport",
    "Bounded work; LIVE-1",
    "the loop waits on edge-triggered descriptors without first checking for queued messages",
    slow=True,
)
def woken_by_edges(patch: pytest.MonkeyPatch) -> None:

    def turn(whole: Any, selector: Any, wait_ms: int) -> list[int]:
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

    wrapped_method(patch, sockets.Selector, "run_once", turn)


@declare_case_mutant(
    "C103", "transport", "Limits", "bytes from the network are unpickled", slow=True
)
def network_input_is_unpickled(patch: pytest.MonkeyPatch) -> None:

    def open_parcel(whole: Any, frame: Any, **named: Any) -> Any:
        data = bytes(frame)
        if b"\x80" in data[:5]:
            try:
                pickle.loads(data[data.index(b"\x80") :])  # noqa: S301  the fault itself
            except (ValueError, pickle.UnpicklingError, EOFError, IndexError):
                return whole(frame, **named)
        return whole(frame, **named)

    wrapped(patch, codec.split_batch, open_parcel)


@declare_case_mutant(
    "C100",
    "transport",
    "BYTES-1",
    "a group ID omits the model revision, layers, heads, shape and order",
)
def model_and_dtype_only(patch: pytest.MonkeyPatch) -> None:
    def group_id(key: Any) -> Any:
        text = ascii((key.tenant, key.model, key.layout.dtype, key.prefix, key.blocks))
        return blake2b(text.encode(), digest_size=16).digest()

    everywhere(patch, ids.group_id, group_id)


@declare_case_mutant(
    "C102",
    "transport",
    "DET-1",
    "a group ID comes from Python's hash(), which differs between processes",
)
def python_s_own_hash(patch: pytest.MonkeyPatch) -> None:
    def group_id(key: Any) -> Any:
        return (hash(ascii(key)) & (1 << 64) - 1).to_bytes(16, "big")

    everywhere(patch, ids.group_id, group_id)


@declare_case_mutant(
    "C88",
    "store",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "the LMDB map is resized while a transaction is open",
)
def grows_under_a_transaction(patch: pytest.MonkeyPatch) -> None:

    def write(whole: Any, database: Any, batch: Any, only_if: Any) -> Any:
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
            return write(whole, database, batch, only_if)
        transaction.commit()
        return Outcome.DONE, None

    wrapped_method(patch, lmdb_database.Database, "_write_transaction", write)


@declare_case_mutant(
    "C89",
    "store",
    "Directory restart and restore; DUR-1",
    "a forked child can use its parent's LMDB handle",
    tests=("test_a_handle_is_of_no_use_in_a_forked_child_and_the_child_s_close_does_not_close_it",),
    slow=True,
)
def handles_survive_a_fork(patch: pytest.MonkeyPatch) -> None:

    def as_ours(whole: Any, database: Any, *given: Any, **named: Any) -> Any:
        database._pid = os.getpid()
        return whole(database, *given, **named)

    for name in ("check", "close"):
        wrapped_method(patch, lmdb_database.Database, name, as_ours)


@declare_case_mutant(
    "C90",
    "store",
    "Directory restart and restore; Superseded directory; OWN-1",
    "a second handle can open an LMDB path that is already open",
    slow=True,
)
def no_registry_of_paths(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_try_flock", lambda descriptor, kind: True)


@declare_case_mutant(
    "C92",
    "store",
    "Directory restart and restore; DUR-1",
    "LMDB is opened with a writable memory map",
    slow=True,
)
def lmdb_map_is_writable(patch: pytest.MonkeyPatch) -> None:
    whole = lmdb.open
    patch.setattr(
        lmdb,
        "open",
        lambda *given, **named: whole(
            *given, **{**named, "writemap": not named.get("readonly", False)}
        ),
    )
