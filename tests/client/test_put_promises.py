"""Puts that once lost keys, copies or options, with real connections on virtual time."""

import pytest

from pinfold import CallFailed, Key, Layout
from pinfold.core.client.calls import Do
from pinfold.core.commands import Evict
from pinfold.core.ids import group_id
from pinfold.verify.simulator.calls.callers import list_places
from pinfold.verify.simulator.calls.cluster import NODE_ADDRESSES, VirtualCluster
from pinfold.verify.simulator.config import Rng

*DOCUMENT, QUESTION = [Key("t", "m", "1", Layout(), str(number), 1) for number in range(9)]
CHUNK = [b"kv"]


@pytest.fixture
def cluster():
    return VirtualCluster(Rng(0))


@pytest.fixture
def cache(connection_type, cluster):
    return connection_type.connect_virtual(cluster, "a")


def store(cache, keys, **options):
    results = cache.store_chain(keys, [CHUNK] * len(keys), **options)
    assert not any(isinstance(each, CallFailed) for each in results)


def cut_off_document(cluster, cache):
    """Leave the document's nodes only their link to the directory, until the client notices."""
    for node in list_places(cache.describe(DOCUMENT[0])):
        for peer in (cache.config.client, *NODE_ADDRESSES):
            cluster.wire.partition_peers(f"node/{node}", peer)
    assert cache.load_prefix(DOCUMENT) == []
    assert cache.find_prefix(DOCUMENT) == 0


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("run", [1, 32])
@pytest.mark.parametrize("prompt", [DOCUMENT, [*DOCUMENT[:5], QUESTION]])
def test_cut_off_put_keeps_all_keys_and_copies(cluster, cache, prompt, run, copies):
    store(cache, DOCUMENT, run=run, copies=copies)
    cut_off_document(cluster, cache)
    store(cache, prompt, run=run)
    cluster.recover(Rng(0))
    assert len(cache.load_prefix(prompt)) == len(prompt)
    assert all(len(list_places(cache.describe(key))) >= copies for key in DOCUMENT)


@pytest.mark.parametrize("options", [{"run": 32}, {"copies": 2}])
def test_directory_refuses_a_rewrite_that_would_lose_data(cache, options):
    store(cache, DOCUMENT, **options)
    with pytest.raises(CallFailed, match="LastReadable"):
        cache.run(Do(Evict(group_id(DOCUMENT[0]), for_rewrite=True)))


def test_cut_off_seal_keeps_the_key_that_it_cannot_write(cluster, cache):
    store(cache, DOCUMENT)
    cut_off_document(cluster, cache)
    with cache.begin(DOCUMENT[0], 2) as writer:
        writer.write(0, *CHUNK)
        assert not writer.seal().created
    cluster.recover(Rng(0))
    assert len(cache.load_prefix(DOCUMENT)) == len(DOCUMENT)


@pytest.mark.parametrize("copies", [1, 2])
@pytest.mark.parametrize("run", [1, 32])
def test_client_reads_its_put_while_an_evicted_copy_remains(cluster, cache, run, copies):
    other = cluster.connect("b")
    other.store_chain(DOCUMENT, [[b"xx"]] * len(DOCUMENT), node="n3")
    assert len(cache.load_prefix(DOCUMENT)) == len(DOCUMENT)
    cluster.wire.partition_peers("node/n3", "directory/0")
    for key in DOCUMENT:
        other.run(Do(Evict(group_id(key))))
    store(cache, DOCUMENT, run=run, copies=copies, node="n1")
    assert [list(cache.get_cache(key).data) for key in DOCUMENT] == [CHUNK] * len(DOCUMENT)


def test_directory_completes_the_copies_of_a_head(cluster, cache):
    store(cache, DOCUMENT, run=32, copies=2)
    for node in NODE_ADDRESSES:
        for other in NODE_ADDRESSES:
            cluster.wire.partition_peers(node, other)
    cache.find_prefix([*DOCUMENT[:2], QUESTION])
    cluster.advance(60_000)  # the client gives up, and its transfer expires
    assert cache.status().under_replicated == 1
    cache.evict_cache(DOCUMENT[-1])
    cluster.recover(Rng(0))
    assert len(list_places(cache.describe(DOCUMENT[0]))) == 2


def test_promise_for_a_run_reaches_its_head(cluster, cache):
    store(cache, DOCUMENT, run=32)
    cache.find_prefix([*DOCUMENT[:2], QUESTION])
    cluster.settle()
    cache.put_cache(DOCUMENT[-1], CHUNK, copies=2)
    cluster.recover(Rng(0))
    head = cache.describe(DOCUMENT[0])
    assert (len(head.spec.chunks), len(list_places(head))) == (2, 2)


def test_seals_take_no_time_and_keep_their_request(cluster, cache):
    writers = [cache.begin(QUESTION, 2, keep_pin=True, request="r") for _ in range(2)]
    for writer in writers:
        writer.write(0, *CHUNK)
        writer.seal()
    assert cluster.now == 0
    assert cache.release_request("r").released == 2


def test_evicted_key_can_be_stored_with_another_size(cache):
    cache.put_cache(QUESTION, CHUNK)
    cache.evict_cache(QUESTION)
    assert cache.put_cache(QUESTION, [b"longer"]).created


LEASE_MS = 3_000


def count_sessions_after_two_leases(cluster):
    cluster.advance(2 * LEASE_MS)
    return len(cluster.directory.state.sessions)


def test_streaming_write_outlasts_the_lease_of_an_idle_client(connection_type, cluster):
    cache = connection_type.connect_virtual(cluster, "a", lease_ms=LEASE_MS)
    with cache.begin(QUESTION, 2, timeout_ms=10 * LEASE_MS) as writer:
        cluster.advance(3 * LEASE_MS)
        writer.write(0, b"kv")
        assert writer.seal().created
    assert cache.get_cache(QUESTION).data[0] == b"kv"


@pytest.mark.parametrize("end", ["seal", "abort", "timeout"])
def test_ended_streaming_write_keeps_no_session(connection_type, cluster, end):
    cache = connection_type.connect_virtual(cluster, "a", lease_ms=LEASE_MS)
    writer = cache.begin(QUESTION, 2, timeout_ms=5 * LEASE_MS)
    writer.write(0, b"kv")
    assert count_sessions_after_two_leases(cluster) == 1
    if end == "timeout":
        cluster.advance(3 * LEASE_MS)
    else:
        getattr(writer, end)()
    assert count_sessions_after_two_leases(cluster) == 0
