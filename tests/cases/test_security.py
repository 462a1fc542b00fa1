"""Untrusted data from the network."""

import ast
import pickle
import socket
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import attrs
import pytest

from pinfold.core import requests
from pinfold.core.errors import PeerError
from pinfold.core.ids import CopyId, Peer
from pinfold.settings import DirectorySettings, NodeSettings
from pinfold.transport.base import MIB
from pinfold.transport.codec import decode_message, encode_message
from pinfold.transport.envelope import Hello
from pinfold.transport.releases import RELEASE
from pinfold.transport.zmq import ClientWire, ServerWire
from tests.cases import zmq_world
from tests.support.zmq_harness import LONG_TIMEOUTS, connect_raw_dealer, make_node_stat_request

ROOT = Path(__file__).resolve().parent.parent.parent

SUSPICIOUS_SUBSTRINGS = (
    "pickle",
    "marshal",
    "shelve",
    "dill",
    "yaml",
    "joblib",
    "load",
    "eval",
    "exec",
    "compile",
    "__import__",
)
CODE_EXECUTING_NAMES = {
    "pickle",
    "marshal",
    "shelve",
    "dill",
    "cloudpickle",
    "jsonpickle",
    "yaml",
    "joblib",
    "torch.load",
    "numpy.load",
    "eval",
    "exec",
    "compile",
    "__import__",
}


class PickleProbe:
    """An object that creates a file when it is unpickled."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def __reduce__(self) -> Any:
        return (Path.touch, (self.path,))


def make_hostile_messages(marker: Path) -> list[list[bytes]]:
    """Return malformed and malicious messages, all of which must be rejected."""
    write = encode_message(
        requests.Write(Peer("x"), "t", CopyId(0, 1, 0), (0,), (0,), (b"abc",)), "client/x"
    )
    head = bytes(encode_message(make_node_stat_request(1), "client/x")[0])
    return [
        [pickle.dumps(PickleProbe(marker))],
        [b"PF\x01\x00" + pickle.dumps(PickleProbe(marker))],
        [b""],
        [b"\x00" * 1_000],
        [head[:-3]],
        [head, b"more"],
        [head] * 6,
        [b"PF\x01\x00" + b"\x91" * 100_000],
        [b"PF\x01\x00" + b"\xdd\xff\xff\xff\xff"],
        [b"PF\x01\x00" + b"\xc6\xff\xff\xff\xff"],
        [bytes(write[0]).replace(b"abc", b"ab")],
        [head.replace(b"NodeStat", b"NodeStot")],
    ]


def test_c103_hostile_messages_are_dropped_unexecuted(tmp_path: Path) -> None:
    """vLLM #17192.

    A transfer socket listened on every interface and unpickled its input, so any host that reached
    the port could run code. Several other serving projects had the same flaw.

    In pinfold, a closed schema decodes messages, and invalid ones are counted and dropped. An
    oversized frame closes its connection. Servers listen only on loopback by default, unidentified
    peers leave no state behind, and no code path can execute its input.

    Source: vllm-project/vllm PR #17192. Checks: REFUSE-1; Limits.
    """
    marker = tmp_path / "marker"
    limits = attrs.evolve(LONG_TIMEOUTS, frame_bytes_max=2 * MIB, head_bytes_max=MIB)
    with ExitStack() as stack:
        server = stack.enter_context(ServerWire(limits=limits, store_id="ours"))
        client = stack.enter_context(ClientWire("client/a", limits=LONG_TIMEOUTS))
        dealer = connect_raw_dealer(stack, server.address)
        messages = make_hostile_messages(marker)
        for frames in messages:
            dealer.send_multipart(frames)
        zmq_world.poll_transports_until_condition(
            server, until=lambda _: sum(server.counters.problems.values()) >= len(messages)
        )
        assert not marker.exists()
        assert len(server._inbound.list_links()) == 0
        foreign_peer = connect_raw_dealer(stack, server.address)
        foreign_peer.send(
            encode_message(Hello("client/s", "1", RELEASE), "client/s", store="another store")[0]
        )
        zmq_world.poll_transports_until_condition(
            server, until=lambda _: server.counters.problems.get("WrongStore")
        )
        assert len(server._inbound.list_links()) == 0
        oversized_sender = connect_raw_dealer(stack, server.address)
        oversized_sender.send(bytes(3 * MIB))
        host, port = server.address.removeprefix("tcp://").split(":")
        http_client = stack.enter_context(socket.create_connection((host, int(port))))
        http_client.sendall(b"GET / HTTP/1.1\r\n\r\n" * 50)
        client.send(server.address, make_node_stat_request(7))
        assert zmq_world.poll_transports_until_condition(
            server, client, until=lambda received: received
        ) == [("client/a", make_node_stat_request(7))]
        assert server.counters.bytes_received < 2 * MIB
        assert server._assembler._partials == {}
        assert host == "127.0.0.1"

    for settings in (DirectorySettings(), NodeSettings()):
        assert settings.bind.startswith("tcp://127.0.0.1:")
    for frames in make_hostile_messages(marker):
        with pytest.raises(PeerError):
            decode_message(frames)
    assert not marker.exists()


def find_imports_and_calls(tree: ast.AST) -> list[str]:
    """Return the names that a module imports or calls directly."""
    names: list[str] = []
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            if ast.unparse(node) != "from marshal import dumps":  # which cannot deserialize
                names.append(node.module or "")
        elif isinstance(node, ast.Call) and isinstance(node.func, ast.Name):
            names.append(node.func.id)
        elif (
            isinstance(node, ast.Call)
            and isinstance(node.func, ast.Attribute)
            and isinstance(node.func.value, ast.Name)
        ):
            names.append(f"{node.func.value.id}.{node.func.attr}")
    return names


def test_c103_source_has_no_unsafe_deserializer() -> None:
    """Check statically that no package on the data path imports or calls a code-executing
    function.
    """
    violations = []
    for folder in ("core", "backends", "transport", "pinfold"):
        for path in sorted((ROOT / folder).rglob("*.py")):
            text = path.read_text()
            if any(substring in text for substring in SUSPICIOUS_SUBSTRINGS):
                found = CODE_EXECUTING_NAMES & {*find_imports_and_calls(ast.parse(text))}
                violations += [f"{path.relative_to(ROOT)}: {name}" for name in found]
    # The packer compiles pinfold's own field names, never input. A world file is a program that
    # its author passes to `pinfold check`, and no server or client loads one.
    assert set(violations) == {
        "pinfold/packing/packer.py: exec",
        "pinfold/verify/checker/expressions.py: eval",
        "pinfold/verify/checker/expressions.py: compile",
    }
