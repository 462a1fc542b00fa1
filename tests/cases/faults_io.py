"""Seeded faults of tiers, stores and wires."""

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
    "C74", "tier", "Guards; BYTES-1", "a file is taken for the copy whose name it has"
)
def whose_it_is_is_not_checked(patch: pytest.MonkeyPatch) -> None:
    """A file is read for the copy whose name it has, whatever its header says."""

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
    "a tier's error is not the end of its work but of the node",
    tests=("test_a_tier_that_fails_ends_its_work_and_the_next_work_is_done",),
)
def errors_go_up(patch: pytest.MonkeyPatch) -> None:
    """Byte work does not end in `WorkFailed` but in the tier's own error."""

    def run(whole: Any, tiers: Any, work: Any) -> Any:
        return tiers._dispatch_transfer(work)

    wrapped_method(patch, executor.TierSet, "run", run)


@declare_case_mutant(
    "C81",
    "client",
    "Bounded work; Livelock",
    "a peer that does not answer is asked as often as ever",
)
def no_breaker(patch: pytest.MonkeyPatch) -> None:
    everywhere(patch, pacing.breaker_after_failure, lambda found, now, limits: pacing.CLOSED)


@declare_case_mutant(
    "C82",
    "tier",
    "Migration; COPY-1",
    "a write for which the medium has no room is told as done",
    tests=("test_a_write_that_the_medium_has_no_room_for_is_never_told_as_done",),
)
def full_is_a_success(patch: pytest.MonkeyPatch) -> None:
    """A write that the medium had no room for is told as done."""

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
    "what a medium lacks is told nobody",
    tests=("test_a_write_without_room_tells_at_once_how_much_is_short",),
)
def shortfalls_are_not_told(patch: pytest.MonkeyPatch) -> None:
    """A node that has met the end of its medium keeps it to itself."""

    def nothing(turn: Any, work: Any) -> None:
        return None

    everywhere(patch, tiers.reduce_capacity, nothing)


@declare_case_mutant(
    "C100",
    "capacity",
    "Capacity; BYTES-1",
    "a block takes one slot, however large it is",
    tests=("test_a_block_takes_as_many_slots_as_it_needs",),
)
def any_slot_will_do(patch: pytest.MonkeyPatch) -> None:
    """A block takes one slot, however large it is."""
    everywhere(patch, ids.slots_of, len)


@declare_case_mutant("C87", "move", "Limits", "a group is fetched in one piece")
def in_one_piece(patch: pytest.MonkeyPatch) -> None:
    """A fetch asks for all that is missing at once."""

    def ask(whole: Any, turn: Any, job: Any) -> None:
        config, turn.config = turn.config, attrs.evolve(turn.config, fetch_chunk=1_000_000)
        whole(turn, job)
        turn.config = config

    wrapped(patch, copy_jobs.request_missing_blocks, ask)


# ---- wires


@declare_case_mutant(
    "C47",
    "wire",
    "Reconciliation; INV-1; LIVE-1",
    "who has connected is believed to have heard everything",
    slow=True,
)
def snapshot_at_once(patch: pytest.MonkeyPatch) -> None:
    """Whoever has connected is believed to have heard everything: heartbeats are not compared with
    what was ordered.
    """

    def heartbeat(turn: Any, event: Any) -> None:
        heard = turn.state.numbers.get(event.node, 0)
        membership.apply_heartbeat(turn, attrs.evolve(event, number=heard))

    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, heartbeat)


@declare_case_mutant(
    "C48",
    "fencing",
    "Fencing; Superseded directory; LIVE-1",
    "numbers and terms are not compared",
    slow=True,
)
def numbers_are_not_compared(patch: pytest.MonkeyPatch) -> None:
    """A node hears neither that the term is another one nor that an inventory is wanted, and nobody
    hears what it repeats.
    """
    patch.setitem(directory._EVENT_HANDLERS, reports.Heartbeat, membership.apply_heartbeat)
    patch.setitem(node.HANDLERS, orders.HeartbeatSeen, lambda turn, event: turn.ignore_event())


@declare_case_mutant(
    "C94", "wire", "Limits; ANSWER-1", "a ROUTER throws away what does not fit", slow=True
)
def router_by_default(patch: pytest.MonkeyPatch) -> None:
    """A ROUTER that throws away what does not fit."""

    def init(whole: Any, router: Any, *given: Any) -> None:
        whole(router, *given)
        router.socket.setsockopt(zmq.ROUTER_MANDATORY, 0)

    wrapped_method(patch, sockets.Router, "__init__", init)


@declare_case_mutant(
    "C96", "wire", "Bounded work", "a send to a full pipe waits for room", slow=True
)
def sends_wait(patch: pytest.MonkeyPatch) -> None:
    """A send to a full pipe waits for room."""

    def send(whole: Any, ends: Any, *shot: Any) -> bool:
        if whole(ends, *shot):
            return True
        time.sleep(1.2)
        again: bool = whole(ends, *shot)
        return again

    wrapped_method(patch, sockets._ZmqSocket, "_send_frame", send)


@declare_case_mutant("C97", "client", "Reads; BYTES-1", "answers are matched in order")
def answers_in_order(patch: pytest.MonkeyPatch) -> None:
    """An answer belongs to the oldest question that waits."""

    def node_answered(whole: Any, turn: Any, event: Any) -> None:
        waiting = [token for token, exchange in turn.state.exchanges.items() if exchange.target]
        whole(turn, attrs.evolve(event, token=waiting[0]) if waiting else event)

    wrapped(patch, client.on_node_answer, node_answered)


@declare_case_mutant("C98", "wire", "Bounded work", "sockets linger as by default")
def linger_by_default(patch: pytest.MonkeyPatch) -> None:
    def configure(whole: Any, socket: Any, limits: Any) -> None:
        whole(socket, limits)
        socket.setsockopt(zmq.LINGER, 30_000)

    wrapped(patch, sockets._configure_socket, configure)


@declare_case_mutant("C99", "wire", "Limits", "a socket is shared between threads")
def anybody_s_socket(patch: pytest.MonkeyPatch) -> None:
    """Whose thread it is is not asked."""

    def check(self: Any) -> None:
        if self._closed:
            raise WireClosed("the wire is closed")

    patch.setattr(PolledBase, "_check_owner", check)


@declare_case_mutant(
    "C71", "wire", "Bounded work; LIVE-1", "the loop sleeps on edges of a descriptor", slow=True
)
def woken_by_edges(patch: pytest.MonkeyPatch) -> None:
    """The loop sleeps on the sockets' descriptors, and asks none of them before."""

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


@declare_case_mutant("C103", "wire", "Limits", "what arrives is unpickled", slow=True)
def unpickles(patch: pytest.MonkeyPatch) -> None:
    """What begins like a pickle is unpickled, for those who send one."""

    def open_parcel(whole: Any, frame: Any, **named: Any) -> Any:
        data = bytes(frame)
        if b"\x80" in data[:5]:
            try:
                pickle.loads(data[data.index(b"\x80") :])  # noqa: S301  the fault itself
            except (ValueError, pickle.UnpicklingError, EOFError, IndexError):
                return whole(frame, **named)
        return whole(frame, **named)

    wrapped(patch, codec.split_batch, open_parcel)


# ---- identity


@declare_case_mutant("C100", "wire", "BYTES-1", "an id is made from model and dtype only")
def model_and_dtype_only(patch: pytest.MonkeyPatch) -> None:
    def group_id(key: Any) -> Any:
        text = ascii((key.tenant, key.model, key.layout.dtype, key.prefix, key.blocks))
        return blake2b(text.encode(), digest_size=16).digest()

    everywhere(patch, ids.group_id, group_id)


@declare_case_mutant("C102", "wire", "DET-1", "an id is Python's own hash")
def python_s_own_hash(patch: pytest.MonkeyPatch) -> None:
    def group_id(key: Any) -> Any:
        return (hash(ascii(key)) & (1 << 64) - 1).to_bytes(16, "big")

    everywhere(patch, ids.group_id, group_id)


# ---- LMDB


@declare_case_mutant(
    "C88",
    "store",
    "Directory restart and restore; Lost acknowledgment; DUR-1",
    "the map grows under an open transaction",
)
def grows_under_a_transaction(patch: pytest.MonkeyPatch) -> None:
    """The map is made larger where its being full is met."""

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
    "a handle does not know which process opened it",
    tests=("test_a_handle_is_of_no_use_in_a_forked_child_and_the_child_s_close_does_not_close_it",),
    slow=True,
)
def handles_survive_a_fork(patch: pytest.MonkeyPatch) -> None:
    """Which process opened a handle is not asked."""

    def as_ours(whole: Any, database: Any, *given: Any, **named: Any) -> Any:
        database._pid = os.getpid()
        return whole(database, *given, **named)

    for name in ("check", "close"):
        wrapped_method(patch, lmdb_database.Database, name, as_ours)


@declare_case_mutant(
    "C90",
    "store",
    "Directory restart and restore; Superseded directory; OWN-1",
    "nobody keeps a list of open paths",
    slow=True,
)
def no_registry_of_paths(patch: pytest.MonkeyPatch) -> None:
    patch.setattr(locks, "_try_flock", lambda descriptor, kind: True)


@declare_case_mutant(
    "C92", "store", "Directory restart and restore; DUR-1", "the map is writable", slow=True
)
def writable_map(patch: pytest.MonkeyPatch) -> None:
    whole = lmdb.open
    patch.setattr(
        lmdb,
        "open",
        lambda *given, **named: whole(
            *given, **{**named, "writemap": not named.get("readonly", False)}
        ),
    )
