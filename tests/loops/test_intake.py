"""A read that waits in a busy node's queue is neither repeated nor given up."""

import pytest

from pinfold.core.answers import Route
from pinfold.core.client import Client
from pinfold.core.client.calls import Call, ReadRoute
from pinfold.core.client.state import ClientConfig
from pinfold.core.events import Tick
from pinfold.core.ids import Tier
from pinfold.core.node import Node
from pinfold.loops.intake import Intake
from pinfold.settings.sources import load
from tests.wiring import COPY, arrived, client_fixture, let_go, run, server_fixture, stat, wires_fixture  # noqa: F401


@pytest.mark.parametrize("wires", ["near"], indirect=True)
@pytest.mark.parametrize("disk_works", [True, False])
def test_a_client_waits_for_a_busy_node_but_not_for_a_hung_one(server, client, disk_works):
    intake = Intake(Node(load({"node.name": "n1"}).settings.node_config(server.address), "boot"), server, None)
    machine = Client(ClientConfig(client.name, ("directory",), "boot"))
    client.send(server.address, stat())
    run(client, server, until=arrived(1))
    route = Route(bytes(16), COPY, "n1", server.address, Tier.SSD, 1, bytes(16), 1, 4_096)
    events, sent, failed = [Call(1, ReadRoute(route))], 0, 0
    for now in range(0, 4_900, 250):
        for ready in [machine.step(event, now) for event in (*events, Tick())]:
            sent, failed = sent + len(ready.send), failed + len(ready.reply)
            for send in ready.send:
                intake.queue(client.name, send.message)
        intake.has_worked = disk_works
        intake.reassure(now)
        server.send(client.name, let_go(0))
        events = [each for _, each in run(server, client, until=lambda got: (server.address, let_go(0)) in got)]
    assert (sent, failed, intake.waiting) == ((1, 0, 1) if disk_works else (3, 1, 1))
