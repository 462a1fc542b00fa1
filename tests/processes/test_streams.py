"""Streams to a real node with access keys."""

import asyncio
import os
import signal
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, suppress

import pytest
from attrs import evolve

import pinfold
from pinfold.client import calls, chains
from pinfold.core.errors import PeerError
from pinfold.core.requests import STREAM_OWNER, Acquire, Let, Read
from pinfold.loops.node.streams import CLIENT_STREAMS_MAX
from pinfold.loops.streams.jobs import StreamJob
from pinfold.settings import keys
from pinfold.system import gil
from pinfold.transport.base import KIB, LIMITS, MIB
from pinfold.transport.resolver import Resolver
from pinfold.transport.streams import Batch, Done, Handshake, Response, connect_stream
from tests.support.processes import poll_purge
from tests.support.slabs import read_slab
from tests.support.streams import (
    WAIT_FOR_STALLED_WRITERS,
    Wiretap,
    begin_write,
    connect,
    find_address,
    make_key,
    open_stream,
    read_metric,
    start_cluster,
)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

SHORT_WRITE_MS = 1_000
"""The timeout of a write that is to expire."""

both_paths = pytest.mark.parametrize("is_remote", [False, True], ids=["same host", "encrypted"])


@pytest.fixture(scope="module")
def cluster():
    with ExitStack() as stack:
        yield start_cluster(stack)


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


@pytest.fixture
def wiretap(monkeypatch):
    """Frames have 1 MiB, however busy this process is."""
    monkeypatch.setattr(gil, "_SLOW_PIECES", float("inf"))
    monkeypatch.setattr(gil._Contention, "until_s", 0)
    with closing(Wiretap()) as tap:
        monkeypatch.setattr(Resolver, "current", tap)
        yield tap


@both_paths
@pytest.mark.parametrize(
    "sizes", [(MIB,), (MIB + 1, 1, 70 * KIB, 5), (700,) * 600], ids=["one", "uneven", "many"]
)
def test_callers_thread_moves_a_run(cluster, monkeypatch, is_remote, sizes):
    chain = [make_key(len(sizes)) for _ in range(3)]
    threads = set()
    run = StreamJob.run
    chunks = [list(map(os.urandom, sizes)) for _ in chain]
    size = sum(sizes)
    path = "received" if is_remote else "direct"
    with connect(cluster, is_remote=is_remote) as cache:
        cache.put_cache(make_key(), [bytes(MIB)])
        wait_until(lambda: cache._loop.machine.state.streamed, "a stream is open")
        monkeypatch.setattr(
            StreamJob,
            "run",
            lambda job, **options: threads.add(threading.get_ident()) or run(job, **options),
        )
        before = read_metric(cluster, "stream_bytes_total", path)
        assert all(done.created for done in cache.store_chain(chain, chunks, run=32))
        assert read_metric(cluster, "stream_bytes_total", path) - before == 3 * size
        buffers = [bytearray(size) for _ in chain]
        assert len(cache.load_prefix(chain, buffers)) == 3
    assert buffers == list(map(b"".join, chunks))
    assert threading.get_ident() in threads


def test_asyncio_writes_directly(cluster):
    async def store():
        path = keys.key_file_path(cluster.keys_folder, "client:a")
        async with pinfold.connect_async(cluster.endpoint, key=path) as cache:
            await cache.put_cache(make_key(), [block])

    block = os.urandom(MIB)
    before = read_metric(cluster, "stream_bytes_total", "direct")
    asyncio.run(store())
    assert read_metric(cluster, "stream_bytes_total", "direct") - before == MIB
    assert block in read_slab(cluster)


@both_paths
def test_concurrent_callers_on_a_full_cache_get_their_own_bytes(stack, is_remote):
    def store_and_load(_):
        chain = [make_key() for _ in range(6)]
        blocks = [os.urandom(KIB) * 600 for _ in chain]
        assert all(done.created for done in cache.store_chain(chain, [*zip(blocks)], run=32))
        return [bytes(got.data[0]) for got in cache.load_prefix(chain)] == blocks

    cache = stack.enter_context(connect(start_cluster(stack, ssd="512MiB"), is_remote=is_remote))
    with ThreadPoolExecutor(24) as pool:
        assert all(pool.map(store_and_load, range(48)))


def store_changed_chunks(cache, **options):
    """Store two chunks, of which the first changes after it was hashed."""
    chain = [make_key(), make_key()]
    block = bytearray(os.urandom(MIB))
    pairs, parents = chains.assign_keys_and_parents(chain, [[block], [bytes(MIB)]], 0)
    requests = chains.make_put_requests(pairs, parents, node="n1", **options)
    block[5] ^= 1
    return chain[0], cache._run_requests(requests, 0)[0]


@pytest.mark.server_warns("storage I/O failed")
def test_only_a_run_with_one_copy_skips_the_hash_and_every_use_verifies(stack):
    cluster = start_cluster(stack, ("n1", "n2"), "256MiB")
    cache = stack.enter_context(connect(cluster, "admin"))
    remote = stack.enter_context(connect(cluster, is_remote=True))
    for options in ({"run": 1}, {"run": 2, "copies": 2}, {"run": 2, "tier": pinfold.Tier.SSD}):
        assert store_changed_chunks(cache, **options)[1].refusal.reason == "ManifestMismatch"

    def read(reader, key):
        with pytest.raises(pinfold.CallFailed, match="Corrupt"):
            reader.get_cache(key)

    def demote(key):
        def has_left_memory_after_a_put():
            cache.put_cache(make_key(), [bytes(8 * MIB)], node="n1")
            routes = cache.locate([key], touch=False).routes
            return all(route.tier != pinfold.Tier.DRAM for route in routes)

        wait_until(has_left_memory_after_a_put, "the copy is demoted or dropped")

    for use in (
        lambda key: read(cache, key),
        lambda key: read(remote, key),
        lambda key: cache.move_cache(key, "n2"),
        demote,
    ):
        key, done = store_changed_chunks(cache, run=2)
        assert done.created
        use(key)
        wait_until(lambda key=key: not cache.locate([key]).routes, "the copy is dropped")


def test_late_direct_writer_reaches_only_its_own_slots_and_delays_the_purge(cluster):
    key = make_key(model="late")
    late = b"too-late" * MIB
    with connect(cluster) as cache, connect(cluster, "admin") as admin:
        with begin_write(cluster, cache, key, late, SHORT_WRITE_MS) as (stream, grant):
            wait_until(lambda: read_metric(cluster, "stalled_write_bytes") == len(late), "failed")
            purge = admin.purge("a", "late").purge
            others = [make_key() for _ in range(20)]
            for other in others:  # replaces all other memory
                cache.put_cache(other, [b"n" * 4 * MIB], timeout_ms=10_000)
            cached = cache.locate(others, prefix=False).routes
            for start, end in grant.ranges:
                stream.write_to_slab([late[: end - start]], start)
            assert [cache.get_cache(each.group).data[0] for each in cached] == [
                b"n" * 4 * MIB
            ] * len(cached)
            assert len(cached) >= 10
            assert poll_purge(admin, purge) == "timeout"
            assert b"too-late" in read_slab(cluster)
        assert admin.await_purged(purge).outcome == "purged"
    assert b"too-late" not in read_slab(cluster)
    assert read_metric(cluster, "stalled_write_bytes") == 0


def test_stalled_writer_shelters_no_purged_bytes(stack):
    cluster = start_cluster(stack)
    cache = stack.enter_context(connect(cluster, "admin"))
    old = make_key(model="old")
    cache.put_cache(old, [b"purge-me" * MIB])
    cache.evict_cache(old)
    cache.await_gone(old)
    with begin_write(cluster, cache, make_key(), bytes(8 * MIB), 2 * SHORT_WRITE_MS) as (_, grant):
        assert b"purge-me" in read_slab(cluster)[slice(*grant.ranges[0])]
        assert cache.await_purged(cache.purge("a", "old").purge).outcome == "purged"
        assert b"purge-me" not in read_slab(cluster)


def test_direct_writers_occupy_at_most_a_quarter_of_the_memory(cluster, stack):
    cache = stack.enter_context(connect(cluster))
    block = bytes(8 * MIB)
    writes = [stack.enter_context(begin_write(cluster, cache, make_key(), block)) for _ in range(3)]
    assert [bool(grant.ranges) for _, grant in writes] == [True, True, False]
    assert cache.put_cache(make_key(), [block]).created


def test_deadline_cuts_a_remote_writer_off_and_frees_its_slots(cluster):
    key = make_key()
    with (
        connect(cluster, is_remote=True) as cache,
        begin_write(cluster, cache, key, bytes(8 * MIB), SHORT_WRITE_MS) as (stream, _),
    ):
        stream.send([bytes(MIB)])
        assert cache.await_gone(key, timeout_ms=10_000).outcome == "gone"
        assert stream.has_input()


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_forked_child_does_not_keep_a_writers_slots(cluster, stack):
    cache = stack.enter_context(connect(cluster))
    key = make_key()
    with begin_write(cluster, cache, key, bytes(MIB), SHORT_WRITE_MS):
        if not (child := os.fork()):
            signal.pause()
        stack.callback(os.waitpid, child, 0)
        stack.callback(os.kill, child, signal.SIGKILL)
    assert cache.await_gone(key, timeout_ms=10_000).outcome == "gone"


@pytest.mark.server_warns("refused a message", "refused a request")
def test_revocation_ends_streams_and_fails_a_direct_write(stack):
    cluster = start_cluster(stack)
    key = make_key()
    cache, admin = (stack.enter_context(connect(cluster, role)) for role in ("client:a", "admin"))
    stack.callback(cache.close, timeout_ms=1)
    idle = stack.enter_context(open_stream(address := find_address(cluster, cache)))
    writer, _ = stack.enter_context(begin_write(cluster, cache, key, bytes(MIB)))
    roles = keys.read_allowlist(allowed := cluster.keys_folder / "allowed")
    keys.write_allowlist(allowed, {k: r for k, r in roles.items() if r != "client:a"})
    wait_until(idle.has_input, "the idle stream is closed", 10)
    with pytest.raises(ConnectionError):
        open_stream(address)
    assert (read_metric(cluster, "stalled_write_bytes"), writer.has_input()) == (MIB, False)
    writer.send_message(Done())
    assert admin.await_gone(key).outcome == "gone"


@pytest.mark.server_warns("refused a request")
def test_another_tenants_stream_gets_neither_the_slab_nor_the_blocks(cluster):
    with connect(cluster) as owner, connect(cluster, "client:b") as other:
        copy = owner.put_cache(make_key(), [bytes(MIB)]).copy
        with open_stream(find_address(cluster, other)) as stream:
            stream.send_message(Batch((Read(owner.config.client, "t", copy, (0,), False, True),)))
            assert stream.receive_message(Response).answer.refusal.reason == "StaleCopy"
            assert stream.slab == -1


@both_paths
@pytest.mark.server_warns("refused a message")
def test_ticket_without_its_secret_opens_no_stream(cluster, monkeypatch, is_remote):
    with connect(cluster, is_remote=is_remote) as cache:
        address = find_address(cluster, cache)
        guessed = evolve(address, offer=evolve(address.offer, secret=bytes(32)))
        with pytest.raises(PeerError, match="secret"):
            open_stream(guessed)
        monkeypatch.setattr(Handshake, "check_proof", lambda *_: None)
        with closing(connect_stream(guessed, 10)) as stream:
            with suppress(ConnectionError):
                stream.authenticate_to_node(guessed.offer)
            assert stream.slab == -1
            wait_until(stream.has_input, "the node has closed the stream")


@pytest.mark.server_warns("refused a message")
def test_encrypting_node_takes_no_plain_messages_on_its_stream_port(cluster):
    with connect(cluster, is_remote=True) as cache:
        address = find_address(cluster, cache)
        with closing(connect_stream(address, 10)) as stream:
            routing_id = cache._loop._wire._derive_routing_id(cluster.nodes["n1"].endpoint)
            stream.send([len(routing_id).to_bytes(4), routing_id])
            cache.stat(cluster.nodes["n1"].endpoint)
            with pytest.raises(ConnectionError):
                stream.receive(1)


def test_streams_are_bounded_and_idle_ones_give_way(stack):
    cluster = start_cluster(stack, node_constants=WAIT_FOR_STALLED_WRITERS)
    cache = stack.enter_context(connect(cluster))
    block = os.urandom(MIB)
    idle = stack.enter_context(open_stream(find_address(cluster, cache)))
    for _ in range(LIMITS.streams_max // CLIENT_STREAMS_MAX):
        writer = stack.enter_context(connect(cluster, is_remote=True, node_attempt_ms=5_000))
        for _ in range(CLIENT_STREAMS_MAX):
            stack.enter_context(begin_write(cluster, writer, make_key(), b"x", 600_000))
        with pytest.raises(ConnectionError):  # one client cannot take them all
            stack.enter_context(begin_write(cluster, writer, make_key(), b"x"))
    assert idle.has_input()
    cache.put_cache(key := make_key(), [block])
    assert cache.get_cache(key).data[0] == block
    assert read_metric(cluster, "streams") == LIMITS.streams_max
    assert read_metric(cluster, "refused_streams_total") > LIMITS.streams_max // CLIENT_STREAMS_MAX
    stack.enter_context(connect(cluster, "admin")).put_cache(make_key(), [block])
    assert read_metric(cluster, "stream_bytes_total", "direct") == MIB, "nor can one key"


def test_read_limit_applies_to_streams(stack):
    cluster = start_cluster(stack)
    chain = [make_key() for _ in range(4)]
    cache = stack.enter_context(connect(cluster, is_remote=True))
    cache.store_chain(chain, [[bytes(MIB)]] * 4, run=4)
    stack.enter_context(connect(cluster, "admin")).set_limits("a", read_bytes_per_s=KIB)

    def is_limited():
        last = cache.get_many(chain, timeout_ms=1_000)[-1]
        return isinstance(last, pinfold.CallFailed) and last.refusal.reason == "RateLimited"

    wait_until(is_limited, "the node has learned the limit")


def test_blocked_stream_port_leaves_messages(cluster, wiretap, caplog):
    key = make_key()
    block = os.urandom(3 * MIB)
    wiretap.listener.shutdown(2)
    with connect(cluster) as cache:
        cache.put_cache(key, [block])
        assert (cache.get_cache(key).data[0], wiretap.frames) == (block, [])
        wait_until(lambda: cache.get_cache(key) and "no stream to" in caplog.text, "it has warned")


def test_equal_bytes_never_give_equal_frames(cluster, wiretap):
    with connect(cluster) as cache:
        for _ in range(2):
            cache.put_cache(key := make_key(), [bytes(4 * MIB)])
            assert cache.get_cache(key).data[0] == bytes(4 * MIB)
            wait_until(lambda: not cache._loop._streams.pool.jobs, "the stream is idle")
            for stream in next(iter(cache._loop._streams.pool._nodes.values())).idle:
                stream.abort()
    large = [frame[:64] for frame in wiretap.frames if len(frame) > MIB]
    assert len(set(large)) == len(large) == 16
    assert not any(bytes(32) in frame for frame in wiretap.frames)


CHANGES = {
    "changed": lambda a, b: [a[:99] + bytes([a[99] ^ 1]) + a[100:], b],
    "replayed": lambda a, b: [a, a],
    "reordered": lambda a, b: [b, a],
    "shortened": lambda a, b: [a[:-1], b],
}


@pytest.mark.parametrize("call", ["get", "put"])
@pytest.mark.parametrize("change", CHANGES)
@pytest.mark.server_warns("refused a message")
def test_tampered_frame_fails_the_call(cluster, wiretap, change, call):
    def tamper(frames):
        for frame in frames:
            is_data = len(frame) > MIB
            yield from CHANGES[change](frame, next(frames)) if is_data else [frame]

    # All frames have the same text, so no checksum notices a replayed or reordered one.
    old = make_key()
    new = make_key()
    block = bytes(2 * MIB)
    with connect(cluster) as cache:
        cache.put_cache(old, [block])
    wiretap.change = tamper
    request = calls.make_get_request(old) if call == "get" else calls.make_put_request(new, [block])
    with connect(cluster, node_attempt_ms=300, put_attempts=1, route_attempts=1) as cache:
        with pytest.raises(pinfold.CallFailed, match="Corrupt"):
            cache._run_request(request, 0)
        assert cache.find_prefix([old, new]) == 1


@pytest.mark.parametrize("run", [1, 32])
def test_tampered_frame_spares_the_rest_of_a_batch(cluster, wiretap, run):
    def damage_long_frames(frames):
        for frame in frames:
            yield frame[:-1] + bytes([frame[-1] ^ 1]) if len(frame) > MIB else frame

    small = make_key()
    chain = [make_key(), make_key()]
    with connect(cluster) as cache:
        cache.put_cache(small, [bytes(200 * KIB)])
        cache.store_chain(chain, [[bytes(2 * MIB)]] * 2, run=run)
    wiretap.change = damage_long_frames
    with connect(cluster, route_attempts=1) as cache:
        intact, missing, *damaged = cache.get_many([small, make_key(), *chain])
        assert missing.refusal.reason == "UnknownGroup"
        assert intact.data == (bytes(200 * KIB),)
        assert all("Corrupt" in str(each.refusal) for each in damaged)
        assert cache.find_prefix(chain) == 2


@pytest.mark.server_warns("dropped a message")
def test_client_can_neither_take_nor_release_a_streams_guard(cluster):
    node = cluster.nodes["n1"].endpoint
    with connect(cluster, "admin") as cache, begin_write(cluster, cache, make_key(), bytes(MIB)):
        copy = cache.put_cache(make_key(), [b"x"]).copy
        name = cache.config.client
        guards = [line for line in cache.stat(node).guards if name in line]
        cache._loop._wire.post(node, Let(name, "let", int(guards[0].split()[1])))
        cache._loop._wire.post(node, Acquire(name, "take", f"{STREAM_OWNER}{name}", copy))
        cache.stat(node)
        assert [line for line in cache.stat(node).guards if name in line] == guards
