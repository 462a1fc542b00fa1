"""The checks of `pinfold doctor` that reach the directories and the nodes."""

from __future__ import annotations

from collections.abc import Mapping

from attrs import evolve

from pinfold.cli.doctor.findings import FAIL, OK, WARN, Finding
from pinfold.cli.doctor.roles import read_role
from pinfold.core.answers import NodeLine
from pinfold.core.commands import Status
from pinfold.core.errors import WorldError
from pinfold.loops.node_problems import list_node_problems
from pinfold.loops.roles import CLIENT, NODE
from pinfold.processes.site import is_on_this_host
from pinfold.processes.wildcards import widen_wildcards
from pinfold.settings import Settings
from pinfold.settings.cells import does_endpoint_list_name_cells, parse_cell_endpoints
from pinfold.settings.keys import load_client_key
from pinfold.transport.keys import DIRECTORY, strip_public_key


def diagnose_cluster(
    settings: Settings,
    origins: Mapping[str, str],
    timeout_ms: int,
    running: set[str],
    node_addresses: set[str] | None = None,
) -> list[Finding]:
    """Check the directory and each node, as far as the access key allows.

    Add a responding cell's addresses to `running`, and those of its nodes to `node_addresses`.
    """
    from pinfold.processes import probe

    if does_endpoint_list_name_cells(settings.client.endpoints):
        try:
            cells = parse_cell_endpoints(settings.client.endpoints)
        except ValueError as error:
            return [Finding("cells", FAIL, str(error))]
        cell_settings = {
            name: evolve(settings, client=evolve(settings.client, endpoints=cells[name]))
            for name in cells
        }
        return [
            evolve(finding, sentence=f"cell {name}: {finding.sentence}")
            for name, cell in cell_settings.items()
            for finding in diagnose_cluster(cell, origins, timeout_ms, running, node_addresses)
        ]
    endpoint = settings.client.endpoints[0]
    kind = read_role(settings.keys.file).partition(":")[0]
    if kind == DIRECTORY:
        return _diagnose_directory_ports(settings, running)
    try:
        if kind == NODE:
            # The query is refused, but only after the directory has accepted the key.
            key = load_client_key(settings.keys.file)
            probe.query_directory(",".join(settings.client.endpoints), Status, timeout_ms, key)
            running.update(settings.client.endpoints)
            return [Finding("directory", OK, f"{endpoint} is reachable and accepts the node's key")]
        report = probe.fetch_status(
            ",".join(settings.client.endpoints), timeout_ms, load_client_key(settings.keys.file)
        )
    except WorldError as error:
        verdict = FAIL if origins["client.endpoints"] != "default" else WARN
        if getattr(error, "cause", "").startswith("the standby"):
            running.update(settings.client.endpoints)
            return [Finding("directory", verdict, str(error))]
        problem = (
            probe.describe_connect_failure(endpoint)
            or "the port is open: check that it is a directory and that #KEY is correct"
        )
        return [Finding("directory", verdict, f"{error}; {problem}")]
    running.update(settings.client.endpoints)
    nodes = [line for line in report.nodes if not line.store]
    if node_addresses is not None:
        node_addresses.update(line.address for line in nodes)
    nodes = [line for line in nodes if not line.stopped]
    missing = [line.node for line in nodes if not (line.alive and line.ready)]
    verdict = OK if nodes and not missing else WARN
    summary = (
        f"{endpoint} is reachable; {len(nodes) - len(missing)} of {len(nodes)} nodes are ready"
    )
    findings = [
        Finding(
            "directory", verdict, summary + (f", but not {', '.join(missing)}" if missing else "")
        )
    ]
    findings += (standbys := _diagnose_standbys(dict(report.counters)))
    if report.trouble:
        findings.append(Finding("groups", FAIL, f"new groups are refused: {report.trouble}"))
    for line in nodes:
        if any(fill.short for fill in line.tiers):
            findings.append(
                Finding(
                    "node",
                    WARN,
                    f"the disk of {line.node} has less space than configured (`pinfold status`)",
                )
            )
        if line.stuck:
            findings.append(
                Finding("node", WARN, f"{line.node} is stuck: {line.stuck[0]} (`pinfold status`)")
            )
        problem = probe.describe_connect_failure(line.address) if line.alive else ""
        findings += [
            Finding("node", FAIL, f"{line.node}: {symptom.detail}") for symptom in line.symptoms
        ]
        if line.alive and not problem:
            try:
                status = probe.fetch_node_status(
                    line.address, 2 * timeout_ms, load_client_key(settings.keys.file)
                )
                # A client key gets no counters.
                problems = list_node_problems(dict(status.counters))
                findings += [Finding("node", FAIL, f"{line.node}: {each}") for each in problems]
                if (
                    standbys
                    and kind != CLIENT
                    and "process.learns_standbys" not in dict(status.counters)
                ):
                    advice = "is too old to learn the standbys: make sure that it has --standbys"
                    findings.append(Finding("node", WARN, f"{line.node} {advice}"))
            except WorldError:
                problem = "the port is open, but the node does not respond"
        if problem:
            problem_message = (
                f"{line.node} is unreachable from this host at {line.address}: {problem}. Check "
                "the firewall and node.advertise"
            )
            findings.append(Finding("node", FAIL, problem_message))
        elif line.alive:
            findings += _diagnose_streams(line, settings, 2 * timeout_ms)
    return findings


def _diagnose_streams(node: NodeLine, settings: Settings, timeout_ms: int) -> list[Finding]:
    from pinfold.processes.probe import describe_stream_failure

    problem = describe_stream_failure(node.address, timeout_ms, load_client_key(settings.keys.file))
    if not problem:
        return []
    # The cluster still works, so only a port that the operator has chosen makes this a failure.
    verdict = FAIL if settings.node.stream_port else WARN
    message = f"no streams to {node.node}, so remote transfers are slow: {problem}"
    return [Finding("streams", verdict, message)]


def _diagnose_directory_ports(settings: Settings, running: set[str]) -> list[Finding]:
    """Check a cell's addresses without a query, which a directory's key may not send."""
    from pinfold.processes.probe import describe_connect_failure

    addresses = map(strip_public_key, settings.client.endpoints)
    problems = {address: describe_connect_failure(address) for address in addresses}
    running.update(address for address in problems if not problems[address])
    verdict = FAIL if all(problems.values()) else WARN
    return [
        Finding(
            "directory", verdict if problem else OK, f"{address}: {problem or 'the port is open'}"
        )
        for address, problem in problems.items()
    ]


def diagnose_port(settings: Settings, running: set[str]) -> Finding:
    from pinfold.processes.probe import can_bind

    bind = widen_wildcards(settings).directory.bind
    if not bind.startswith("tcp://"):
        return Finding("port", OK, f"{bind} needs no port")
    host, _, port = bind.removeprefix("tcp://").rpartition(":")
    host = "0.0.0.0" if host == "*" else host.strip("[]")
    own = strip_public_key(settings.directory.advertise or bind)
    if any(
        each == own or (each.endswith(f":{port}") and is_on_this_host(each))
        for each in map(strip_public_key, running)
    ):
        return Finding("port", OK, f"{bind} is in use by the running directory")
    if can_bind(host, int(port)):
        return Finding("port", OK, f"{bind} is free")
    return Finding("port", FAIL, f"{bind} is in use, or is not an address of this host")


def _diagnose_standbys(counters: Mapping[str, int]) -> list[Finding]:
    from pinfold.processes.probe import describe_connect_failure

    findings = []
    for key, lag_ms in counters.items():
        if (name := key.removeprefix("etcd.lag_ms.")) != key:
            problem = describe_connect_failure(f"tcp://{name}")
            summary = f"{name} is {lag_ms} ms behind" + (
                problem and f", but unreachable from this host: {problem}"
            )
            findings.append(Finding("standby", WARN if problem or lag_ms > 10_000 else OK, summary))
    if not findings and any(key.startswith("etcd.leader.") for key in counters):
        return [Finding("standby", WARN, "no standby is ready: start another directory")]
    return findings
