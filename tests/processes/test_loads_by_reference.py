"""Which stalled readers can receive their slots' next owner, and what then happens (USE-1)."""

from contextlib import ExitStack

import pytest

import pinfold
from benchmarks.clusters import RemoteClientWire
from pinfold.backends.tiers.slab import Slab
from pinfold.core.requests import Read
from pinfold.loops.streams import jobs
from pinfold.processes.cluster import ClusterOptions, LocalCluster
from pinfold.settings import keys
from pinfold.transport.base import MIB
from pinfold.transport.streams import Batch, Response
from tests.support.processes import LONG_LEASE
from tests.support.streams import connect, find_address, make_key, open_stream, start_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes

OLD = b"a" * MIB
NEXT = b"b" * MIB
SHARED_NODE = {"node.tenant": "", "node.dram": "16MiB", "node.group": "2MiB"}


@pytest.fixture
def stack():
    with ExitStack() as opened:
        yield opened


def view_slots(cache, key):
    """Return the node's memory in which a group starts, through the mapping of `cache`."""
    group = cache.get_cache(key).route.group
    (memory,) = wait_until(lambda: cache._loop.shared_memory, "the memory is mapped").values()
    slab = Slab(memory)
    start, end = slab.find_entry(group).blocks[0][0]
    return slab.data[start:end]


def overwrite_slots(cache, views):
    """Store groups of the tenant b until they occupy this memory."""

    def store_and_check():
        cache.put_cache(make_key(tenant="b"), [NEXT])
        return all(b"b" in bytes(view) for view in views)

    wait_until(store_and_check, "the slots have their next owner")


def stall_in_read(stream, copy, *, unverified=True):
    """Begin a read, and return once the first bytes of its block wait in the socket."""
    read = Read("", f"{copy} {unverified}", copy, (0,), unverified=unverified)
    stream.send_message(Batch((read,)))
    assert stream.receive_message(Response).answer.sizes == (len(OLD),)
    wait_until(stream.has_input, "the block is under way")


@pytest.mark.parametrize("is_plain", [True, False])
def test_stalled_reader_gets_no_byte_of_another_tenant(stack, is_plain):
    """Only an admin's ordinary read on a plain stream does, which shows that the others could."""
    # A stream that occupies a buffer would otherwise be closed after a second.
    patience = {"pinfold.loops.node.stream_threads:NODE_STALL_S": 600}
    values = SHARED_NODE | {"keys.plain": str(is_plain).lower()}
    cluster = start_cluster(stack, node_constants=patience, values=values)
    admin = stack.enter_context(connect(cluster, "admin"))
    groups = {"xxh3": make_key(), "crc32": make_key()}
    copies = {name: admin.put_cache(key, [OLD], checksum=name).copy for name, key in groups.items()}
    slots = [view_slots(admin, key) for key in groups.values()]

    def begin_read(role, checksum="xxh3", *, unverified=True):
        cache = stack.enter_context(connect(cluster, role, is_remote=True))
        stream = stack.enter_context(open_stream(find_address(cluster, cache)))
        stall_in_read(stream, copies[checksum], unverified=unverified)
        return stream

    readers = {
        "tenant": begin_read("client:a"),
        "admin": begin_read("admin"),
        "admin with CRC-32": begin_read("admin", "crc32"),
        "admin's repeat": begin_read("admin", unverified=False),
    }
    for key in groups.values():
        admin.evict_cache(key)
    overwrite_slots(stack.enter_context(connect(cluster, "client:b")), slots)
    exposed = [name for name, stream in readers.items() if b"b" in stream.receive(len(OLD))]
    assert exposed == (["admin"] if is_plain else [])


@pytest.mark.server_warns("refused a request")
def test_open_stream_of_a_former_admin_gets_no_byte_of_another_tenant(stack):
    cluster = start_cluster(stack, values=SHARED_NODE | {"keys.plain": "true"})
    admin = stack.enter_context(connect(cluster, "admin"))
    copy = admin.put_cache(key := make_key(), [OLD]).copy
    slots = view_slots(admin, key)
    foreign = admin.put_cache(make_key(tenant="b"), [NEXT]).copy
    public = keys.load_client_key(keys.key_file_path(cluster.keys_folder, "client:a")).public

    def set_role(role):
        with keys.edit_allowlist(cluster.keys_folder / keys.ALLOWLIST_NAME) as roles:
            roles[public] = role

    def can_read_foreign_copy(stream):
        stream.send_message(Batch((Read("", "foreign", foreign, (0,)),)))
        sizes = getattr(stream.receive_message(Response).answer, "sizes", ())
        return bool(stream.receive(sum(sizes)))

    address = find_address(cluster, stack.enter_context(connect(cluster, is_remote=True)))
    set_role("admin")
    with open_stream(address) as probe:
        wait_until(lambda: can_read_foreign_copy(probe), "the node knows the first role")
    stream = stack.enter_context(open_stream(address))
    assert can_read_foreign_copy(stream)
    set_role("client:a")
    wait_until(lambda: not can_read_foreign_copy(stream), "the node knows the second role")
    stall_in_read(stream, copy)
    admin.evict_cache(key)
    overwrite_slots(admin, [slots])
    assert b"b" not in stream.receive(len(OLD))


def test_load_that_gets_the_next_owner_is_repeated_from_ssd(stack, monkeypatch):
    values = SHARED_NODE | {"node.ssd": "256MiB", "directory.node_lease": LONG_LEASE}
    cluster = stack.enter_context(LocalCluster(ClusterOptions(("n1",), values=values, stores=())))
    patient = {"timeout_ms": 60_000, "node_attempt_ms": 60_000}
    local = stack.enter_context(pinfold.connect(cluster.endpoint, **patient))
    remote = pinfold.connect(cluster.endpoint, make_wire=RemoteClientWire, **patient)
    stack.enter_context(remote)
    local.put_cache(key := make_key(), [OLD])
    slots = view_slots(local, key)
    wait_until(lambda: remote.get_cache(key) and remote._loop.machine.state.streamed, "it streams")
    read = jobs.StreamJob._read
    target = bytearray(len(OLD))
    has_next_owner = []

    def read_with_stall(job, stream, transfers, *, unverified):
        receive_message = stream.receive_message

        def receive_and_stall(kind):
            response = receive_message(kind)
            wait_until(stream.has_input, "the block is under way")
            overwrite_slots(local, [slots])
            return response

        with monkeypatch.context() as patch:
            if unverified:
                patch.setattr(stream, "receive_message", receive_and_stall)
            mismatched = read(job, stream, transfers, unverified=unverified)
        has_next_owner.append(b"b" in target)
        return mismatched

    monkeypatch.setattr(jobs.StreamJob, "_read", read_with_stall)
    remote.get_into(key, target)
    assert (has_next_owner, target) == ([True, False], OLD)
