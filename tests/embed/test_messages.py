"""An embedded endpoint never advises a setting or a command of pinfold's servers."""

import ast
import re

import pytest

from pinfold import CallFailed
from pinfold.embed import DictStore, EndpointStopped, NodeEndpoint
from pinfold.embed.advice import adapt_advice
from tests.support.embed_hosts import ROOT, SteppedHost, make_key

OPERATOR_ADVICE = re.compile(r"`pinfold \w| --\w|\b(node|directory|client)\.[a-z_]{3,}")
NOT_REACHED = {
    "core/answers.py": "needs a shared store",
    "core/directory/handlers/retirement.py": "needs a shared store",
    "core/directory/records/capacity.py": "names the setting only for a node that has it",
    "pinfold/loops/client/reachability.py": "needs the built-in transport",
    "pinfold/loops/node/disk_size.py": "needs a disk of default size",
    "pinfold/loops/streams/pool.py": "needs the built-in transport",
}


def list_texts(file):
    nodes = list(ast.walk(ast.parse(file.read_text(encoding="utf-8"))))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    constants = [node for node in nodes if isinstance(node, ast.Constant)]
    return [str(node.value) for node in constants if node not in docstrings]


def test_state_machines_and_loops_have_no_advice_that_a_host_cannot_follow():
    found = {
        str(file.relative_to(ROOT))
        for folder in ("core", "pinfold/loops")
        for file in (ROOT / folder).rglob("*.py")
        if any(OPERATOR_ADVICE.search(adapt_advice(text)) for text in list_texts(file))
    }
    assert found == set(NOT_REACHED)


def test_node_without_a_directory_advises_its_host(caplog):
    now = 0
    node = NodeEndpoint("w1", bytearray(4_096), clock_ms=lambda: now)
    while now < 15_000:
        node.step()
        now += 500
    assert "the directory is not responding: check that it is being served" in caplog.text
    assert not OPERATOR_ADVICE.search(caplog.text)


def test_directory_on_an_old_store_advises_its_host(caplog):
    host = SteppedHost(store := DictStore())
    old = DictStore(store)
    host.put(make_key("new"), [b"x"])
    host.start_directory(old)
    with pytest.raises(EndpointStopped, match="empty it"):
        host.advance(60_000)
    assert "Empty the store" in caplog.text
    assert not OPERATOR_ADVICE.search(caplog.text)


def test_refusal_of_a_large_group_names_only_the_capacity():
    with pytest.raises(CallFailed, match=r"or raise the node's capacity$") as refused:
        SteppedHost().put(make_key("large"), [bytes(2 << 20)])
    assert refused.value.refusal.check == "group_slots"
