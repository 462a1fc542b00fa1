"""Races among writer, node and directory during a put, when one link is slow or lossy."""

from pinfold.core.client.calls import CancelCall, Done
from pinfold.core.reports import Condition
from pinfold.embedded import DIRECTORY
from tests.cases.embedded_world import BLOCK, Cluster, put_of

NODE = "node/n1"


def test_a_write_of_several_parts_is_repeated_after_its_end() -> None:
    """All of the node's messages are lost: responses to the writer and reports to the directory."""
    cluster = Cluster("n1")
    writer = cluster.client("b", write_chunk_bytes=BLOCK)
    for listener in (writer, DIRECTORY):
        cluster.wire.cut(NODE, listener, one_way=True)
    cluster.begin(writer, "put", put_of("G"))
    cluster.settle()
    assert [copy.condition for copy in cluster.node("n1").state.copies.values()] == [
        Condition.VERIFIED
    ]
    cluster.wire.heal(NODE, writer)
    cluster.advance(2_000)
    cluster.wire.heal_all()
    cluster.advance(2_000)
    assert isinstance(cluster.reply(writer, "put"), Done)
    assert cluster.get("G") == ""
    cluster.rest()


def test_a_put_that_is_cancelled_before_its_node_has_heard_of_it_is_in_nobodys_way() -> None:
    """The writer gets its grant and cancels before the `Reserve` order reaches the node."""
    cluster = Cluster("n1")
    other = cluster.client("b")
    cluster.put("first")  # opens the session
    cluster.wire.hold(DIRECTORY, NODE, cluster.now + 50)
    cluster.begin("client/a", "put", put_of("G"), timeout_ms=30_000)
    cluster.settle()
    cluster.tell("client/a", CancelCall("put"))
    begun = cluster.now
    cluster.put("G", other)
    assert cluster.now - begun < 1_000
    cluster.rest()
