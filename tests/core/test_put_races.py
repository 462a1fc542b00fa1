"""Races among writer, node and directory during a put, when one link is slow or lossy."""

from pinfold.core.client.calls import BeginGroup, CancelCall, Do, Done, WriteBlocks
from pinfold.core.commands import Move
from pinfold.core.evolve import evolve
from pinfold.core.ids import NodeName
from pinfold.core.reports import Condition
from pinfold.embedded import DIRECTORY
from tests.cases.embedded_world import BLOCK, Cluster, make_put

NODE = "node/n1"


def test_multipart_write_can_be_retried_after_sealing() -> None:
    """All of the node's messages are lost: responses to the writer and reports to the directory."""
    cluster = Cluster("n1")
    writer = cluster.connect_client("b", write_chunk_bytes=BLOCK)
    for receiver in (writer, DIRECTORY):
        cluster.wire.partition_peers(NODE, receiver, one_way=True)
    cluster.start_call(writer, "put", make_put("G"))
    cluster.settle()
    assert [copy.condition for copy in cluster.node("n1").state.copies.values()] == [
        Condition.VERIFIED
    ]
    cluster.wire.heal_partition(NODE, writer)
    cluster.advance(2_000)
    cluster.wire.heal_all_partitions()
    cluster.advance(2_000)
    assert isinstance(cluster.reply_to(writer, "put"), Done)
    assert cluster.get("G") == ""
    cluster.run_to_quiescence_and_check_consistency()


def test_put_cancelled_before_node_reserves_space_blocks_no_other_put() -> None:
    """The writer gets its grant and cancels before the `Reserve` order reaches the node."""
    cluster = Cluster("n1")
    other = cluster.connect_client("b")
    cluster.put("first")  # opens the session
    cluster.wire.delay_messages(DIRECTORY, NODE, cluster.now + 50)
    cluster.start_call("client/a", "put", make_put("G"), timeout_ms=30_000)
    cluster.settle()
    cluster.tell("client/a", CancelCall("put"))
    begun = cluster.now
    cluster.put("G", other)
    assert cluster.now - begun < 1_000
    cluster.run_to_quiescence_and_check_consistency()


def test_streamed_put_of_a_moved_copy_does_not_fail_definitely() -> None:
    """The copy is sealed and leaves its node before the writer polls the directory for it."""
    cluster = Cluster("n1", "n2")
    writer = cluster.connect_client("b")
    put = make_put("G")
    cluster.start_call(writer, "begin", BeginGroup(put.spec, NodeName("n1")))
    cluster.settle()
    begun = cluster.reply_to(writer, "begin").value
    blocks = tuple(range(len(put.checksums)))
    cluster.start_call(writer, "write", WriteBlocks(begun, blocks, put.checksums, put.data))
    cluster.settle()
    cluster.start_call(writer, "put", evolve(put, begun=begun))
    cluster.settle()
    cluster.start_call(writer, "move", Do(Move(put.spec.group, NodeName("n2"))))
    cluster.advance(2_000)
    assert cluster.get("G") == ""
    reply = cluster.reply_to(writer, "put")
    assert isinstance(reply, Done) or not reply.definite
