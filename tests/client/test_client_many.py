"""Batch calls, reads into the caller's buffers, futures, and streaming writes."""

import select
from collections.abc import Iterator
from concurrent.futures import CancelledError, Future
from threading import Timer
from typing import Any

import pytest

from pinfold.client.loop import CallFailed
from pinfold.core import answers as a
from pinfold.core.evolve import evolve
from pinfold.core.ids import Key
from pinfold.transport.base import MisuseError
from tests.client.test_client_api import BLOCKS, KEY, MISSING, World, until


@pytest.fixture
def world() -> Iterator[World]:
    made = World()
    yield made
    made.cache.close()


def key_of(name: str) -> Key:
    return evolve(KEY, prefix=name)


def test_many_are_put_read_pinned_and_located_with_an_outcome_for_each(world: World) -> None:
    keys = [key_of(name) for name in "abc"]
    stored = world.cache.put_many([(key, BLOCKS) for key in keys])
    assert [done.created for done in stored] == [True] * 3  # type: ignore[union-attr]
    got = world.cache.get_many([*keys, MISSING])
    contents = [list(map(bytes, each.data)) for each in got[:3]]  # type: ignore[union-attr]
    assert contents == [list(map(bytes, BLOCKS))] * 3
    assert isinstance(got[3], CallFailed)
    pinned = world.cache.pin_many([keys[0], MISSING])
    assert (type(pinned[0]), type(pinned[1])) == (a.Pinned, CallFailed)
    assert [type(each) for each in world.cache.locate_many([MISSING, keys[1]])] == [
        a.Missing,
        a.Route,
    ]


def test_a_group_is_read_into_a_buffer_of_the_callers(world: World) -> None:
    world.cache.put_cache(KEY, BLOCKS)
    whole = b"".join(map(bytes, BLOCKS))
    buffer = bytearray(len(whole) + 2)
    got = world.cache.get_into(KEY, buffer)
    assert buffer == whole + bytes(2)
    assert [bytes(view) for view in got.data] == [bytes(block) for block in BLOCKS]
    small = bytearray(len(whole) - 1)
    with pytest.raises(ValueError, match="the buffer"):
        world.cache.get_into(KEY, small)
    assert not any(small)
    with pytest.raises(ValueError, match="read-only"):
        world.cache.get_into(KEY, whole)
    again = bytearray(len(whole))
    (_, missing) = world.cache.get_into_many([(KEY, again), (MISSING, bytearray(9))])
    assert again == whole
    assert isinstance(missing, CallFailed)


def test_calls_that_nobody_waits_for_ring_a_bell_when_they_end(world: World) -> None:
    bell = world.cache.fileno()
    assert not select.select([bell], [], [], 0)[0]
    future = world.cache.submit_put(KEY, BLOCKS)
    assert select.select([bell], [], [], 5)[0]
    assert world.cache.ended() == [future]
    world.cache.get_cache(KEY)
    assert world.cache.ended() == [], "blocking calls are not reported"
    assert future.result().created
    assert not select.select([bell], [], [], 0)[0]
    buffer = bytearray(64)
    landed = world.cache.submit_get_into(KEY, buffer)
    assert bytes(landed.result().data[0]) == bytes(BLOCKS[0])
    assert world.cache.submit_get(KEY).result().group == landed.result().group


def test_a_callback_that_would_wait_for_its_own_thread_is_told(world: World) -> None:
    told = list[BaseException]()

    def ask(_: Future[Any]) -> None:
        with pytest.raises(MisuseError, match="must not block") as caught:
            world.cache.pin_cache(KEY, timeout_ms=100)
        told.append(caught.value)

    world.cache.submit_put(KEY, BLOCKS).add_done_callback(ask)
    until(lambda: told)
    assert len(world.cache.get_cache(KEY, timeout_ms=1_000).data) == len(BLOCKS)
    assert not world.cluster.holds


def test_a_cancelled_call_ends_when_nothing_reads_its_buffers_any_more(world: World) -> None:
    world.wire.silent = True
    future = world.cache.submit_put(KEY, BLOCKS)
    assert future.cancel()
    with pytest.raises(CancelledError):
        future.result(5)
    assert not world.cache._loop.machine.state.calls
    assert not future.cancel()


def test_many_that_are_interrupted_have_let_go_of_their_buffers(
    world: World, monkeypatch: pytest.MonkeyPatch
) -> None:
    asked, abandon = list[Any](), world.cache._loop.abandon_call

    def submit(*given: Any) -> list[Any]:
        asked.extend(
            world.cache._loop.submit_all([(request.op, None) for request in given[0]], given[1])
        )
        return asked

    def interrupted(*_: Any) -> None:
        raise KeyboardInterrupt

    world.wire.silent = True
    monkeypatch.setattr(world.cache, "_submit_requests", submit)
    monkeypatch.setattr(world.cache._loop, "wait", interrupted)
    monkeypatch.setattr(
        world.cache._loop, "abandon_call", lambda answer: Timer(0.05, abandon, (answer,)).start()
    )
    with pytest.raises(KeyboardInterrupt):
        world.cache.put_many([(key_of("a"), BLOCKS), (key_of("b"), BLOCKS)])
    assert [answer.done() for answer in asked] == [True, True]


def test_a_group_is_written_layer_by_layer(world: World) -> None:
    sizes = [len(bytes(block)) for block in BLOCKS]
    with world.cache.begin(KEY, sizes) as writer:
        assert writer.created
        with pytest.raises(ValueError, match="no block 7"):
            writer.write(7, BLOCKS[0])
        for index in reversed(range(len(BLOCKS))):
            with pytest.raises(ValueError, match="not written"):
                writer.seal()
            writer.write(index, BLOCKS[index])
        assert writer.seal().created
    assert [bytes(block) for block in world.cache.get_cache(KEY).data] == [
        bytes(block) for block in BLOCKS
    ]
    with world.cache.begin(KEY, sizes) as other:
        assert not other.created
        for index, block in enumerate(BLOCKS):
            other.write(index, block)
        assert not other.seal().created


def test_what_is_not_sealed_is_given_up(world: World) -> None:
    with world.cache.begin(KEY, len(bytes(BLOCKS[0]))) as writer:
        writer.write(0, BLOCKS[0])
    assert [record.over for record in world.cluster.copies.values()] == [True]
    world.cache.put_cache(KEY, BLOCKS)
    with (
        pytest.raises(ValueError, match="not written"),
        world.cache.begin(KEY, 5, keep_pin=True) as other,
    ):
        other.seal()
    until(lambda: not world.cluster.holds)
