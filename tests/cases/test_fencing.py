"""Fencing of owners and writers that have been superseded without knowing it."""

import random

import pytest

from pinfold.backends.base import StoreFenced
from pinfold.backends.metadata.memory import MemoryStore
from pinfold.core import commands as commands
from pinfold.core import events, orders, reports, requests
from pinfold.core.answers import Created, Exists, Joined, SessionClosed
from pinfold.core.directory import Directory
from pinfold.core.directory.state import RECORD_TYPES, DirectoryConfig
from pinfold.core.driver import Driver
from pinfold.core.effects import ReleaseInstance, StoreBlocks
from pinfold.core.ids import CopyId, Peer, Role, SessionId, State, Tier
from tests.cases.helpers import (
    advance_and_complete_frees,
    confirm_all_pending_frees,
    expire_session,
    make_small_node,
    occupied_slots,
    send_heartbeats,
    used_slots,
)
from tests.support.directory_harness import (
    CLIENT,
    MANIFEST,
    N1,
    N2,
    DirectoryHarness,
    group_id_of,
    make_spec,
)
from tests.support.node_harness import (
    WRITER,
    NodeHarness,
    block_content,
    make_copy_id,
    make_read,
    make_write,
    manifest_of,
)
from tests.support.node_harness import make_spec as make_node_spec

C7 = make_copy_id(7)
C8 = make_copy_id(8)
C9 = make_copy_id(9)


def run_random_writers(seed: int) -> None:
    """Run random sessions, writes and late reports, and assert at most one writer per epoch."""
    rng = random.Random(seed)
    world = DirectoryHarness(N1, N2)
    sessions: list[SessionId] = [world.open_session() for _ in range(3)]
    writers: dict[int, CopyId] = {}
    grants: list[Created] = []
    for _ in range(60):
        session = rng.choice(sessions)
        action = rng.choice(("create", "create", "end session", "seal", "fail", "evict", "time"))
        if action == "create":
            response = world.execute(commands.Create(make_spec("G")), session)
            if isinstance(response, Created):
                assert response.epoch not in writers
                writers[response.epoch] = response.copy
                grants.append(response)
            elif isinstance(response, Exists):
                world.execute(commands.Unpin(response.hold), session)
        elif action == "end session" and len(sessions) > 1:
            sessions.remove(session)
            assert isinstance(
                world.send_request(commands.CloseSession(CLIENT, "x", session)), SessionClosed
            )
            sessions.append(world.open_session())
        elif grants and action in ("seal", "fail"):
            late = rng.choice(grants)
            target = (
                world.state.groups[group_id_of("G")].target
                if group_id_of("G") in world.state.groups
                else None
            )
            before = world.state.groups.get(group_id_of("G"))
            fact = (
                reports.Sealed(late.copy, MANIFEST)
                if action == "seal"
                else reports.CopyFailed(late.copy, reports.Reason.FAILED)
            )
            world.send_node_report(late.node, fact)
            after = world.state.groups.get(group_id_of("G"))
            if (
                before is not None
                and after is not None
                and late.copy != target
                and late.copy not in world.state.group_of
            ):
                assert after.state is before.state
        elif action == "evict":
            for hold in list(world.state.held.get(session, ())):
                world.execute(commands.Unpin(hold), session)
            world.execute(commands.Evict(group_id_of("G")), session)
        else:
            send_heartbeats(world)
            confirm_all_pending_frees(world)
            world.tick(100)


def test_c49_node_refuses_write_to_a_replaced_copy() -> None:
    """etcd #11456 (the Jepsen report on 3.4.3).

    A client's lease expired while it waited for a lock, and the lock was still granted. No check at
    the time of the grant can protect against a sufficiently delayed reply.

    In pinfold, waiting grants nothing: the client sends its command again, and an expired session
    is refused. A grant is a copy ID, and the node refuses writes to a copy that has been replaced.

    Source: etcd-io/etcd issue #11456 (Jepsen etcd 3.4.3 report). Checks: OWN-1, FENCE-1, HOLD-2;
    Holds; Writes; Fencing.
    """
    world = DirectoryHarness(N1, N2)
    first, second = world.session, world.open_session(lease_ms=1_000)
    owned = world.create("G")
    assert isinstance(world.execute(commands.Create(make_spec("G")), second), Joined)
    world.step(commands.Await(CLIENT, "wait", "readable", group_id_of("G"), timeout_ms=20_000))
    expire_session(world, second, first)
    # The first writer closes its session, which aborts its write.
    world.send_request(commands.CloseSession(CLIENT, "bye", first))
    world.expect_refusal(commands.Create(make_spec("G")), "SessionEnded", second)
    third = world.open_session()
    granted = world.execute(commands.Create(make_spec("G")), third)
    assert isinstance(granted, Created)
    assert granted.copy > owned.copy
    assert granted.epoch > owned.epoch
    world.send_node_report(owned.node, reports.Sealed(owned.copy, MANIFEST))
    assert world.is_in_state("G", State.WRITING)
    for seed in range(12):
        run_random_writers(seed)

    node = make_small_node(8)
    node.reserve(C8, "G")
    node.send_order(orders.Free(C8))  # freed before its writer has received the `Created` response
    node.reserve(C9, "G")
    node.complete_all_io()
    node.expect_refusal(make_write(C8, "G"), "StaleCopy")
    node.step_and_complete_io(make_write(C9, "G"))
    node.expect_refusal(requests.EndWrite(WRITER, "late", C8, manifest_of("G")), "StaleCopy")
    node.step_and_complete_io(requests.EndWrite(WRITER, "end", C9, manifest_of("G")))
    assert node.read(C9).data == (block_content("G", 0), block_content("G", 1))


def test_c50_stale_orders_are_fenced_across_restarts() -> None:
    """etcd #10811 and #11788.

    A paused holder keeps writing after its lease expires, and only the resource can stop it. The
    shipped example compared tokens with the first writer that it ever saw, and so refused every
    valid later writer too.

    In pinfold, a node accepts an order only with a higher (term, number) and its current
    incarnation. The metadata store accepts commits only from the newest term. Both checks survive a
    restart: the node gets a new incarnation, and the store persists its term.

    Source: etcd-io/etcd issue #10811 and #11788. Checks: FENCE-1, EPOCH-1, DUR-1; Fencing;
    Directory restart and restore.
    """
    node = make_small_node(8)
    node.reserve(C7, "G")
    node.step(make_write(C7, "G"))
    paused = node.oldest_operation(StoreBlocks)
    node.send_order(orders.Free(C7))
    node.reserve(C8, "G")
    node.step_and_complete_io(make_write(C8, "G"))
    node.step_and_complete_io(requests.EndWrite(WRITER, "end", C8, manifest_of("G")))
    node.complete_io(paused)  # the old writer resumes
    node.complete_all_io()
    node.expect_refusal(make_write(C7, "G"), "StaleCopy")
    assert node.read(C8).data == (block_content("G", 0), block_content("G", 1))

    def make_order(term: int, number: int, incarnation: int = 1) -> orders.Order:
        return orders.Order(0, term, incarnation, number, orders.Free(make_copy_id(99)))

    node.step(make_order(1, 50))
    for stale in (
        make_order(1, 50),
        make_order(1, 49),
        make_order(0, 99),
        make_order(1, 51, 0),
        make_order(1, 51, 2),
    ):
        node.expect_no_change(stale)
    for newer in (make_order(1, 51), make_order(2, 1), make_order(5, 3)):
        before = len(node.items_reported_to_directory())
        node.step(newer)
        assert len(node.items_reported_to_directory()) == before + 1
    node.expect_no_change(make_order(4, 1_000))

    # After a restart, the node ignores orders for its previous incarnation.
    restarted = NodeHarness(boot="b2")
    restarted.incarnation = 2
    restarted.term = 5
    restarted.register()
    restarted.expect_no_change(make_order(5, 1_000, incarnation=1))
    restarted.send_order(orders.Free(make_copy_id(99)))
    assert restarted.items_reported_to_directory() == [reports.Freed(make_copy_id(99))]

    store = MemoryStore(RECORD_TYPES, store_id="x")
    superseded = Directory(DirectoryConfig(), Directory.blank("x"))
    store.commit(superseded.start(0).persist)
    store.fence(superseded.state.meta.term)
    rival = store.rival()
    rival.fence(superseded.state.meta.term + 1)
    sent: list[object] = []
    driver = Driver(superseded, store=store, wire=RecordingWire(sent))
    driver.handle(commands.OpenSession(CLIENT, "t"), 1)
    with pytest.raises(StoreFenced):
        driver.flush()
    assert sent == []


class RecordingWire:
    """A fake transport that records the messages sent."""

    def __init__(self, sent: list[object]) -> None:
        self.sent = sent

    def send(self, target: str, message: object) -> None:
        self.sent.append(message)


def test_c60_expired_writer_is_replaced_before_its_slots_are_reused() -> None:
    """Mooncake #974 and RFC #975 (fixed by #993).

    A writer died in the middle of a write, and its key could not be read, removed or written. With
    the fix, a new writer may take over after a timeout, and the old writer's commit is refused. The
    old writer's space is not reused while it may still write there.

    In pinfold, other writers get `Joined` until the writer's session or deadline expires, and the
    next one then gets a new copy. The old copy counts as used until its node reports that no writer
    remains. If the node cannot be sure, it quarantines the slots.

    Source: kvcache-ai/Mooncake issue #974, RFC #975 (fix PR #993). Checks: OWN-1, USE-1, CAP-1;
    Writes; Guards.
    """
    for expiry in ("session", "deadline"):
        world = DirectoryHarness(N1, N2, write_ms=4_000)
        other = world.open_session()
        old = world.execute(commands.Create(make_spec("G"), N1), world.session)
        assert isinstance(world.execute(commands.Create(make_spec("G"), N1), other), Joined)
        world.expect_refusal(commands.Pin(group_id_of("G")), "NotSealed", other)
        if expiry == "session":
            world.send_request(commands.CloseSession(CLIENT, "dies", world.session))
        else:
            world.advance(4_500)
        world.expect_refusal(commands.Pin(group_id_of("G")), "Unreadable", other)
        assert world.role_of(old.copy) is Role.FREEING
        new = world.execute(commands.Create(make_spec("G"), N1), other)
        assert isinstance(new, Created)
        assert used_slots(world, N1) == 2
        world.send_node_report(N1, reports.Sealed(old.copy, MANIFEST))
        world.send_node_report(N1, reports.CopyFailed(old.copy, reports.Reason.FAILED))
        assert world.get_group("G").target == new.copy
        world.report_write_verified(new.copy)
        assert world.is_in_state("G", State.LOCAL)
        confirm_all_pending_frees(world)
        assert used_slots(world, N1) == 1

    abandoned = DirectoryHarness(N1)
    abandoned.create("G")
    abandoned.send_request(commands.CloseSession(CLIENT, "dies", abandoned.session))
    advance_and_complete_frees(abandoned)
    assert abandoned.state.groups == {}
    assert abandoned.state.used == {}

    other_client = Peer("client/stranger")
    node = make_small_node(4)
    node.reserve(C7, "G")
    node.step(requests.Acquire(WRITER, "w", "process:7/1", C7, write=True))
    old_slots = occupied_slots(node, C7)
    node.step(events.WriterUncertain(C7))
    node.send_order(orders.Free(C7))
    assert not node.pending_operations(ReleaseInstance)
    node.reserve(C8, "G")
    assert not occupied_slots(node, C8) & old_slots
    node.expect_refusal(requests.EndWrite(WRITER, "late", C7, manifest_of("G")), "Freeing")
    node.expect_refusal(requests.EndWrite(other_client, "x", C8, manifest_of("G")), "BadRequest")
    node.expect_refusal(requests.AbortWrite(other_client, "x", C8), "BadRequest")
    node.step_and_complete_io(make_write(C8, "G"))
    node.step_and_complete_io(requests.EndWrite(WRITER, "end", C8, manifest_of("G")))
    node.step(events.ProcessExited("process:7/1"))
    node.complete_all_io()
    assert node.node.state.slots[Tier.DRAM].quarantined == 2
    node.reserve(C9, "more")
    assert node.items_reported_to_directory()[-1] == reports.CopyFailed(C9, reports.Reason.NO_SPACE)
    node.step(events.QuarantineLifted(C7))
    assert (node.used_slots(), node.node.state.slots[Tier.DRAM].quarantined) == (2, 0)
    node.send_order(orders.Reserve(make_copy_id(10), make_node_spec("more"), Tier.DRAM, WRITER))
    assert len(occupied_slots(node, make_copy_id(10))) == 2
    assert node.read(C8).data == (block_content("G", 0), block_content("G", 1))
    node.step(make_read(C7))
    assert node.sent_responses(requests.NodeRefused)[-1].refusal.reason == "StaleCopy"
