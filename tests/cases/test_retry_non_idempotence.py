"""Retried commands and duplicate reports."""

from pinfold.core import commands as commands
from pinfold.core import events, orders, reports
from pinfold.core.answers import MoveAccepted
from pinfold.core.effects import StoreBlocks, VerifyInstance
from pinfold.core.ids import Reason, Role, State
from tests.cases.helpers import (
    advance_and_complete_frees,
    count_freed_reports,
    make_fetch_response,
    make_small_node,
)
from tests.support.directory_harness import (
    N1,
    N2,
    N3,
    OTHER_MANIFEST,
    DirectoryHarness,
    group_id_of,
)
from tests.support.node_harness import block_content, make_copy_id, make_fetch, manifest_of

C1, C2 = make_copy_id(1), make_copy_id(2)


def test_c40_retried_move_has_no_second_effect() -> None:
    """Redis #5708.

    A retried key migration found its own earlier result at the target, or another writer's newer
    value. The tool now compares the values: it finishes the move if they are equal, and stops
    otherwise.

    In pinfold, a retry has the same sequence number and gets the same response. The target copy has
    its own ID, so a repeated order finds its earlier result. Another writer's data has a different
    copy ID, epoch and manifest.

    Source: redis/redis PR #5708. Checks: ONCE-1, COPY-3; Exactly-once, ordered commands; Migration.
    """
    world = DirectoryHarness(N1, N2, N3)
    world.put("G")
    first_epoch = world.get_group("G").epoch
    command = world.next_command(commands.Move(group_id_of("G"), N2))
    first_response = world.send_command(command)
    revision = world.state.meta.revision
    assert world.send_command(command) == first_response  # a retry, as after a lost response
    assert world.state.meta.revision == revision
    world.sequences[world.session] = command.sequence
    assert isinstance(first_response.answer, MoveAccepted)
    move = first_response.answer.move
    world.report_copy_done(move)
    epoch = world.get_group("G").epoch
    for _ in range(2):
        world.report_copy_done(move)
    assert world.get_group("G").epoch == epoch
    assert world.get_counter("moves_committed") == 1

    advance_and_complete_frees(world)
    world.expect_refusal(
        commands.Move(group_id_of("G"), N1, expected_epoch=first_epoch), "StaleEpoch"
    )
    world.execute(commands.Evict(group_id_of("G")))
    advance_and_complete_frees(world)
    newer = world.put("G", N2)  # a later write of the same group
    world.send_node_report(N2, reports.CopyDone(move, b"m" * 16))
    assert world.role_of(newer) is Role.AUTHORITATIVE
    assert world.role_of(move) is None
    onward = world.start_move("G", N1)
    world.report_copy_done(onward, OTHER_MANIFEST)
    assert world.role_of(newer) is Role.AUTHORITATIVE
    assert world.is_in_state("G", State.LOCAL)

    node = make_small_node(4)
    for stage in range(4):  # repeat the order while fetching, writing, verifying and done
        node.send_order(make_fetch("G", C1))
        assert node.used_slots() == 2
        if stage == 0:
            node.step(make_fetch_response(node, "G"))
        elif stage == 1:
            node.complete_io(node.oldest_operation(StoreBlocks))
        elif stage == 2:
            node.complete_io(node.oldest_operation(VerifyInstance))
    assert node.items_reported_to_directory() == [reports.CopyDone(C1, manifest_of("G"))] * 2
    assert node.read(C1).data == (block_content("G", 0), block_content("G", 1))
    node.send_order(make_fetch("H", C2, deadline_ms=1))
    node.tick(1)
    node.send_order(make_fetch("H", C2))  # repeating a failed order repeats its failure report
    assert node.items_reported_to_directory()[-2:] == [reports.CopyFailed(C2, Reason.DEADLINE)] * 2


def test_c77_duplicate_completion_is_counted_and_ignored() -> None:
    """vLLM #51786 (also #53079).

    Two backends reported the completion of one load in different steps, and the second report hit
    an assertion that crashed the engine. A maintainer argued that a duplicate is a bug and should
    not be hidden.

    In pinfold, a duplicate is discarded as stale and counted. The counter stays zero in a run
    without faults.

    Source: vllm-project/vllm issue #51786 (also PR #53079). Checks: ONCE-1, FENCE-1; Fencing.
    """
    world = DirectoryHarness(N1, N2)
    copy = world.put("G")
    move = world.move_and_commit("G")
    advance_and_complete_frees(world)
    assert world.get_counter("stale_facts") == 0
    before = world.state.copies[group_id_of("G")]
    world.report_copy_done(move)
    world.send_node_report(N1, reports.CopyDone(move, b"m" * 16))  # a duplicate from another node
    world.send_node_report(N2, reports.CopyFailed(move, Reason.FAILED))
    assert world.get_counter("stale_facts") == 3
    assert world.state.copies[group_id_of("G")] == before
    assert not world.sent_orders(orders.Free, N2)
    # A late report about the move's source copy, which has already been freed.
    world.send_node_report(N1, reports.Sealed(copy, b"m" * 16))
    assert world.get_counter("stale_facts") == 4
    assert world.state.copies[group_id_of("G")] == before

    node = make_small_node(4)
    node.send_order(make_fetch("G", C1))
    node.step(make_fetch_response(node, "G"))
    store = node.oldest_operation(StoreBlocks)
    node.complete_io(store)
    node.expect_no_change(events.BlocksStored(store.job, C1))
    verify = node.oldest_operation(VerifyInstance)
    # The completion's type does not match the running operation.
    node.expect_no_change(events.BlocksStored(verify.job, C1))
    node.expect_no_change(events.InstanceVerified(verify.job, C2, b""))  # names the wrong copy
    node.complete_io(verify)
    node.expect_no_change(events.InstanceVerified(verify.job, C1, manifest_of("G")))
    node.expect_no_change(events.WorkFailed(verify.job, C1, Reason.FAILED))
    node.expect_no_change(events.InstanceVerified(999, C1, manifest_of("G")))
    node.send_order(orders.Free(C1))
    node.complete_all_io()
    assert (count_freed_reports(node, C1), node.used_slots()) == (1, 0)
