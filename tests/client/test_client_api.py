"""The client library: typed results, deadlines, threads, closing, forking."""

import errno
import gc
import os
import select
import signal
import subprocess
import sys
import threading
import time
from array import array
from collections.abc import Iterator
from typing import Any

import pytest

from pinfold.backends.checksums import compute_checksums, fastest_checksum_name
from pinfold.client import calls, connect, loop
from pinfold.client.loop import CallFailed, ConnectionEnded
from pinfold.core import answers as a
from pinfold.core import commands as c
from pinfold.core.client.calls import Ask
from pinfold.core.client.state import Degradation
from pinfold.core.errors import WorldError
from pinfold.core.ids import GroupId, Key, Layout, Peer, group_id
from pinfold.loops import POLL_MS_MAX
from pinfold.transport.base import IdentityTaken, MisuseError
from tests.support.fake_cluster import FakeCluster
from tests.support.fake_transport import QueueWire

KEY = Key("tenant", "model", "1", Layout(), "prefix", 2)
BLOCKS = [b"12345678", bytearray(b"abc")]
MISSING = GroupId(b"no such group...")


class World:
    """A connection to a fake cluster, through an in-memory transport."""

    def __init__(self, **config: Any) -> None:
        self.cluster = FakeCluster()
        self.wire = QueueWire(self.cluster)
        self.cache = connect("tcp://nowhere:1", make_wire=lambda identity: self.wire, **config)


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.cache.close()


def threads() -> list[str]:
    return [thread.name for thread in threading.enumerate() if thread.name == "pinfold-client"]


def until(done: Any, seconds: float = 5) -> None:
    """Wait until `done()` is true, or fail after `seconds`."""
    end = time.monotonic() + seconds
    while not done():
        assert time.monotonic() < end, "timed out waiting for the condition"
        time.sleep(0.005)


def test_put_then_get_gives_the_same_bytes(world: World) -> None:
    put = world.cache.put_cache(KEY, BLOCKS)
    assert (put.group, put.created, put.hold) == (group_id(KEY), True, None)
    assert not world.cache.put_cache(KEY, BLOCKS).created
    got = world.cache.get_cache(KEY)
    assert [bytes(block) for block in got.data] == [bytes(block) for block in BLOCKS]
    assert got.checksums == compute_checksums(fastest_checksum_name(), BLOCKS)
    assert world.cache.get_cache(group_id(KEY), blocks=(1,)).data == (BLOCKS[1],)


def test_any_buffer_is_a_block(world: World) -> None:
    numpy = pytest.importorskip("numpy")
    world.cache.put_cache(KEY, [numpy.arange(8, dtype="u1").reshape(2, 4), array("I", [7, 8])])
    got = world.cache.get_cache(KEY).data
    assert [bytes(block) for block in got] == [bytes(range(8)), array("I", [7, 8]).tobytes()]
    assert not world.cache.put_cache(
        KEY, [numpy.arange(8, dtype="u1").repeat(2)[::2], got[1]]
    ).created


def test_an_array_has_the_type_that_the_key_names(world: World) -> None:
    numpy = pytest.importorskip("numpy")
    key = Key("tenant", "model", "1", Layout("float16"), "prefix", 1)
    with pytest.raises(ValueError, match="dtype float32, but the key's layout specifies float16"):
        world.cache.put_cache(key, [numpy.ones(2, "f4")])
    with pytest.raises(ValueError, match="dtype float32, but the key's layout specifies uint8"):
        world.cache.put_cache(KEY, [numpy.ones(2, "f4"), b"x"])
    assert world.cache.put_cache(key, [numpy.ones(4, "f2")]).created
    assert not world.cache.put_cache(key, [numpy.ones(4, "f2").view("u1")]).created


def test_blocks_that_do_not_fit_the_key_are_refused_at_once(world: World) -> None:
    with pytest.raises(ValueError, match="2 blocks, but 1 were given"):
        world.cache.put_cache(KEY, [b"x"])


def test_a_refusal_is_raised_with_all_that_is_known(world: World) -> None:
    with pytest.raises(CallFailed) as caught:
        world.cache.get_cache(MISSING)
    assert (caught.value.refusal.reason, caught.value.definite, caught.value.exit_code) == (
        "UnknownGroup",
        True,
        6,
    )


def test_ctrl_c_while_an_answer_is_looked_at_gives_back_what_it_has_brought(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(*_: Any) -> Any:
        raise KeyboardInterrupt

    world.cache.put_cache(KEY, BLOCKS)
    monkeypatch.setattr(calls, "verify_checksums", interrupted)
    with pytest.raises(KeyboardInterrupt):
        world.cache.get_cache(KEY, keep_pin=True)
    until(lambda: not world.cluster.holds)


def test_ctrl_c_while_a_call_is_handed_over_gives_back_what_it_has_brought(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The caller releases the GIL while waking the client thread, so the interrupt arrives
    there.
    """
    wake = world.wire.wake

    def interrupted() -> None:
        monkeypatch.undo()
        wake()
        until(lambda: world.cluster.holds)
        raise KeyboardInterrupt

    world.cache.put_cache(KEY, BLOCKS)
    until(lambda: not world.cache._loop._is_awake)
    monkeypatch.setattr(world.wire, "wake", interrupted)
    with pytest.raises(KeyboardInterrupt):
        world.cache.pin_cache(KEY)
    until(lambda: not world.cluster.holds)


def test_degradation_by_name_advises_the_caller() -> None:
    world = World(degradation="recompute")
    assert world.cache.config.degradation is Degradation.RECOMPUTE
    with pytest.raises(CallFailed) as caught:
        world.cache.get_cache(MISSING)
    assert caught.value.action == "recompute"
    world.cache.close()


def test_pins_and_refs_are_taken_and_given_back(world: World) -> None:
    kept = world.cache.put_cache(KEY, BLOCKS, keep_pin=True)
    pinned = world.cache.pin_cache(KEY)
    referred = world.cache.ref(KEY)
    assert sorted(world.cluster.holds) == sorted([kept.hold, pinned.hold, referred.hold])  # type: ignore[type-var]
    assert world.cache.read(pinned.route).checksums == pinned_checksums()
    world.cache.unpin_cache(pinned.hold)
    world.cache.unref(referred.hold)
    assert list(world.cluster.holds) == [kept.hold]
    with pytest.raises(CallFailed, match="AlreadyDone"):
        world.cache.unpin_cache(pinned.hold)


def pinned_checksums() -> tuple[int, ...]:
    return compute_checksums(fastest_checksum_name(), BLOCKS)


def test_queries_and_batches(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    assert [route.group for route in world.cache.locate([KEY]).routes] == [group_id(KEY)]
    assert world.cache.await_readable(KEY).outcome == "readable"
    first, second = world.cache.batch([c.Ref(group_id(KEY)), c.Pin(MISSING)])
    assert isinstance(first, a.Referred)
    assert isinstance(second, a.Refused)
    done = world.cache.run(Ask(c.Locate(Peer(""), "", (group_id(KEY),))))
    assert (done.term, done.revision) == (1, world.cluster.revision)


def test_bytes_that_changed_on_the_way_are_never_given_to_the_caller(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    for record in world.cluster.copies.values():
        record.blocks[0] = (record.blocks[0][0], b"12345679")
    with pytest.raises(CallFailed, match="Corrupt"):
        world.cache.get_cache(group_id(KEY), keep_pin=True)
    until(lambda: not world.cluster.holds)


def test_a_silent_cluster_costs_the_deadline_and_no_more(world: World) -> None:
    world.wire.silent = True
    begun = time.monotonic()
    with pytest.raises(CallFailed, match="DeadlineReached"):
        world.cache.status(timeout_ms=200)
    assert 0.15 < time.monotonic() - begun < 3


def test_a_thread_that_stands_still_is_told_to_who_waits(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loop, "GRACE_MS", 50)
    world.wire.silent, stuck = True, threading.Event()
    monkeypatch.setattr(world.wire, "poll", lambda _: stuck.wait(20) and [])
    world.wire.wake()
    with pytest.raises(WorldError, match="is not responding") as caught:
        world.cache.status(timeout_ms=50)
    assert not caught.value.definite
    stuck.set()


def test_many_threads_share_a_connection(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    failures: list[BaseException] = []

    def work() -> None:
        try:
            for _ in range(20):
                world.cache.unpin_cache(world.cache.pin_cache(KEY).hold)
        except BaseException as error:  # noqa: BLE001  # reported by the main thread
            failures.append(error)

    workers = [threading.Thread(target=work) for _ in range(8)]
    for worker in workers:
        worker.start()
    for worker in workers:
        worker.join()
    assert not failures
    assert not world.cluster.holds


def test_a_value_that_cannot_travel_is_told_to_its_caller_alone(world: World) -> None:
    world.wire.poison = c.Evict
    with pytest.raises(MisuseError):
        world.cache.evict_cache(KEY, timeout_ms=300)
    world.wire.poison = c.Locate
    with pytest.raises(MisuseError):
        world.cache.locate([KEY], timeout_ms=300)
    with pytest.raises(MisuseError):
        world.cache.get_cache(KEY, timeout_ms=300)
    world.wire.poison = c.ReleaseRequest
    with pytest.raises(MisuseError):
        world.cache.release_request(
            "a release is never cancelled, but this one cannot be encoded", timeout_ms=300
        )
    world.wire.poison = None
    assert world.cache.put_cache(KEY, BLOCKS, timeout_ms=5_000).created
    assert "sessions_ended" not in world.cache.counters


def test_the_wrong_thing_is_told_to_its_caller_alone(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    pinned: Any = world.cache.pin_cache(KEY)
    with pytest.raises(TypeError, match="expected the `hold`"):
        world.cache.unpin_cache(pinned)
    with pytest.raises(TypeError, match="expected the `route`"):
        world.cache.read(pinned)
    with pytest.raises(TypeError, match="integer number of milliseconds"):
        world.cache.pin_cache(KEY, timeout_ms=0.5)  # type: ignore[arg-type]
    with pytest.raises(TypeError):
        world.cache.read(pinned.route, blocks=["0"])  # type: ignore[list-item]
    with pytest.raises(TypeError, match="name of one node"):
        world.cache.get_cache(KEY, near=["n1", "n2"])  # type: ignore[arg-type]
    world.cache.unpin_cache(pinned.hold)


def test_a_dead_thread_tells_everybody_why(world: World) -> None:
    world.wire.silent = True
    future = world.cache._loop.submit(Ask(c.Status(Peer(""), "")), 60_000)
    world.wire.fatal = IdentityTaken("name in use")
    world.wire.wake()
    with pytest.raises(ConnectionEnded, match="name in use"):
        future.result(5)
    with pytest.raises(ConnectionEnded, match="name in use"):
        world.cache.status()
    assert world.wire.closed


STOPPED = """
import sys
from pinfold.client import connect, loop
loop.GRACE_MS = 1_000
with connect("tcp://127.0.0.1:9", timeout_ms=500) as cache:
    print("asks", flush=True)
    try:
        cache.status()
    except loop.CallFailed as failed:
        print(failed.refusal.reason)
"""


@pytest.mark.processes
def test_a_process_that_was_stopped_for_longer_than_its_call_gets_a_refusal_as_ever() -> None:
    with subprocess.Popen(
        [sys.executable, "-c", STOPPED], stdout=subprocess.PIPE, text=True
    ) as engine:
        assert engine.stdout is not None
        assert engine.stdout.readline() == "asks\n"
        engine.send_signal(signal.SIGSTOP)
        time.sleep(2.5)
        engine.send_signal(signal.SIGCONT)
        assert engine.stdout.readline() in ("DeadlineReached\n", "Unreachable\n")


def test_closing_ends_the_session_its_holds_and_the_thread() -> None:
    world = World()
    world.cache.put_cache(KEY, BLOCKS, keep_pin=True)
    assert world.cluster.holds
    world.cache.close()
    assert not world.cluster.holds
    assert not world.cluster.sessions
    assert world.wire.closed
    world.cache.close()
    with pytest.raises(ConnectionEnded, match="closed"):
        world.cache.status()


def test_closing_what_was_never_used_takes_no_time() -> None:
    world = World()
    began = time.monotonic()
    world.cache.close()
    assert time.monotonic() - began < POLL_MS_MAX / 2_000


def test_closing_a_named_session_leaves_it_and_says_what_was_to_be_released() -> None:
    world = World(session_name="engine")
    kept = world.cache.put_cache(KEY, BLOCKS, keep_pin=True).hold
    world.cache.get_cache(KEY)  # its pin is released in the background
    world.cache.close()
    assert list(world.cluster.holds) == [kept]
    assert len(world.cluster.sessions) == 1


def test_closing_fails_the_calls_that_wait_and_does_not_hang() -> None:
    world = World()
    world.cache.put_cache(KEY, BLOCKS)
    world.wire.silent = True
    future = world.cache._loop.submit(Ask(c.Status(Peer(""), "")), 60_000)
    begun = time.monotonic()
    world.cache.close(timeout_ms=300)
    assert time.monotonic() - begun < 3
    with pytest.raises(ConnectionEnded):
        future.result(0)


def test_a_with_block_closes(world: World) -> None:
    with world.cache as cache:
        cache.put_cache(KEY, BLOCKS)
    assert world.wire.closed


def test_a_connection_that_is_forgotten_ends_its_thread() -> None:
    before = len(threads())
    world = World()
    wire = world.wire
    assert len(threads()) == before + 1
    del world
    gc.collect()
    until(lambda: wire.closed and len(threads()) == before)


def test_who_has_no_descriptor_left_is_told_what_to_do(monkeypatch: pytest.MonkeyPatch) -> None:
    def full(*_: Any) -> int:
        raise OSError(errno.EMFILE, os.strerror(errno.EMFILE))

    monkeypatch.setattr(os, "eventfd", full)
    with pytest.raises(WorldError, match="ulimit -n"):
        connect("tcp://127.0.0.1:1")


def test_a_process_that_gevent_has_patched_is_told_what_is_missing(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.delattr(select, "epoll")
    with pytest.raises(WorldError, match="gevent"):
        connect("tcp://127.0.0.1:1")


@pytest.mark.filterwarnings("ignore:.*fork.*:DeprecationWarning")
def test_a_forked_child_may_not_use_it_and_may_close_it(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    child = os.fork()
    if child == 0:
        code = 1
        try:
            world.cache.status()
        except ConnectionEnded as error:
            world.cache.close()
            code = 0 if "fork" in str(error) else 2
        finally:
            os._exit(code)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
    assert world.cache.get_cache(KEY).data


def test_a_wire_that_cannot_be_made_is_told_where_the_connection_is_made() -> None:
    def broken(identity: str) -> Any:
        raise WorldError(f"no wire for {identity[:7]}")

    before = len(threads())
    with pytest.raises(WorldError, match="no wire for client/"):
        connect("tcp://nowhere:1", make_wire=broken)
    assert len(threads()) == before
