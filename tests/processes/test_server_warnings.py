"""The check that fails a test whose servers warn (`tests/support/server_warnings.py`)."""

import pytest

from pinfold.core.commands import Status
from pinfold.transport.zmq import ClientWire
from tests.support.processes import make_small_cluster
from tests.support.waiting import wait_until


@pytest.mark.processes
@pytest.mark.parametrize("form", ["human", "json"])
def test_dropped_message_is_noticed_despite_a_later_fault(pytestconfig, form):
    plugin = pytestconfig.pluginmanager.get_plugin("server_warnings")
    with make_small_cluster("n1", logging__form=form) as cluster, ClientWire("client/a") as wire:
        node = cluster.nodes["n1"]
        assert plugin.take_warnings() == []

        def send_until_dropped():
            wire.send(node.endpoint, Status("client/a", "meant for a directory"))
            wire.poll(10)
            return "dropped a message" in node.log_file.read_text()

        wait_until(send_until_dropped, "the node drops the message")
        cluster.kill("n1")
    assert "not a node message" in plugin.take_warnings()[0]
