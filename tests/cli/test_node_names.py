"""Bare and qualified node names work alike in every command."""

import pytest

from pinfold.processes.probe import find_free_port
from tests.support.processes import make_cli_runner, make_small_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.processes


@pytest.fixture(name="cells", scope="module")
def cells_fixture():
    with make_small_cluster("twin") as first, make_small_cluster("twin", "n1") as second:
        yield [f"c1={first.endpoint}", f"c2={second.endpoint}"]


@pytest.mark.parametrize("name", ["n1", "c2/n1"])
@pytest.mark.parametrize("view", ["one cell", "two cells", "--cell"])
def test_commands_accept_either_name(cells, capfd, tmp_path, view, name):
    flags = ["--json", "--endpoints", cells[1] if view == "one cell" else ",".join(cells)]
    cli = make_cli_runner(capfd, [*flags, "--cell=c2"] if view == "--cell" else flags)
    shown = "n1" if view == "--cell" else "c2/n1"
    file = tmp_path / "file"
    file.write_text("kv")
    model = f"--model={view} {name}"

    def put(node, tenant):
        stored = cli("put", str(file), model, "--tenant", tenant, "--node", node).data
        return stored["groups"][0]["group"]

    placed = put(name, "a")
    moved = put("c2/twin", "b")
    replicated = put("c2/twin", "c")
    assert cli("explain", "move", moved, name).data["refusal"] is None
    assert cli("move", moved, name).data["outcome"] == "done"
    assert cli("replicate", replicated, name).data["outcome"] == "done"
    listed = cli("ls", model, "--node", name).data["groups"]
    assert {line["group"] for line in listed} == {placed, moved, replicated}
    assert placed in cli("watch", placed, "--node", name, "--changes=1", "--for=5s").out
    (route,) = cli("locate", replicated, "--near", name).data["routes"]
    assert route["node"] == shown
    assert route["copy"] in cli("pin", replicated, "--near", name, "--session=s").out
    assert cli("status", "--node", name).data["node"] == shown
    drain = "drain", name, "--wait", "--timeout=300ms"
    wait_until(lambda: ": 1 copy is left" in cli(*drain, code=None).err)
    cli("drain", name, "--off")
    cli("unpin", "--all", "--session=s")


def test_ambiguous_or_contradictory_name_is_refused(cells, capfd):
    cli = make_cli_runner(capfd, ["--endpoints", ",".join(cells)])
    assert "such as c1/twin" in cli("drain", "twin", code=2).err
    assert "such as c1/twin" in cli("status", "--node=twin", code=2).err
    assert "not in cell c1" in cli("drain", "c2/twin", "--cell=c1", code=2).err


def test_bare_name_is_not_guessed_while_a_cell_is_silent(cells, capfd):
    endpoints = f"c1=tcp://127.0.0.1:{find_free_port()},{cells[1]}"
    cli = make_cli_runner(capfd, ["--endpoints", endpoints, "--set=client.cell_wait=500ms"])
    assert "name the node with its cell" in cli("drain", "twin", code=2).err
