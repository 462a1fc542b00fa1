"""Steps endpoints without asyncio, records a history and audits the cluster."""

from pathlib import Path

from pinfold.core.audit import audit_cluster
from pinfold.core.client.calls import Ask
from pinfold.core.commands import Status
from pinfold.embed import ClientEndpoint, DirectoryEndpoint, NodeEndpoint
from pinfold.verify.history.record import Recorder

directory = DirectoryEndpoint()
node = NodeEndpoint("w1", bytearray(1 << 20))
client = ClientEndpoint()
endpoints = {endpoint.address: endpoint for endpoint in (directory, node, client)}


def run_until_idle():
    while due := [endpoint for endpoint in endpoints.values() if endpoint.wait_ms == 0]:
        for address, data in due[0].step():
            endpoints[address].receive(data)


recorder = Recorder()
recorder.start_recording_client(client.address, client.driver)
run_until_idle()
status = client.submit(Ask(Status("", "")))
run_until_idle()
assert status.result(timeout=0).nodes[0].node == "w1"

recorder.history().save(Path("history.jsonl"))  # for `pinfold history check history.jsonl`
machine = directory.driver.machine
inventories = {"w1": node.driver.machine.inventory()}
assert audit_cluster(machine.state, inventories, machine.config) == []
