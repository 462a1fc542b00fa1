"""A stand-in for a command's connection, with scripted responses and virtual time."""

from copy import copy
from types import SimpleNamespace
from typing import Any, NamedTuple

import pytest

from pinfold.cli import drain, moves, waits
from pinfold.cli.calls import make_refusal
from pinfold.core.answers import Awaited, NodeLine, StatusReport
from pinfold.core.commands import Status
from pinfold.core.ids import Reason
from tests.support.processes import make_cli_runner

CALL_MS = 30_000
REQUESTS_MAX = 2_000


def make_awaited(outcome, **fields):
    return Awaited(b"", outcome, -1, 0, Reason.NONE, **fields)


def make_line(node, *, alive=True, draining=False, store=False, copies=0, stuck=()):
    return NodeLine(node, "", 1, alive, alive, draining, store, 9, 0, 0, copies, (), stuck)


def make_report(*lines):
    return StatusReport(lines, 0, 0, 0, 0, "s", ())


class Request(NamedTuple):
    message: Any
    at_ms: int
    timeout_ms: int


class ScriptedDirectory:
    """Gives the responses in `script` for each type of request, and then repeats the last.

    A string is the reason of a refusal. Only sleeps and timeouts take time.
    """

    cells = unresponsive_cells = ()

    def __init__(self, capfd):
        self.run = make_cli_runner(capfd, [f"--set=client.timeout={CALL_MS}ms"])
        self.script = {Status: [make_report()]}
        self.requests = []
        self.now_ms = 0

    def connect(self, cli):
        self.config = cli.config.settings.client_config("client/a", "token")
        return self

    def __enter__(self):
        return self

    def __exit__(self, *_):
        pass

    def sleep(self, seconds):
        self.now_ms += round(seconds * 1_000)

    def send_query(self, message, timeout_ms=0):
        assert len(self.requests) < REQUESTS_MAX, "the command floods the directory"
        self.requests.append(Request(copy(message), self.now_ms, timeout_ms))
        responses = self.script[type(message)]
        response = responses.pop(0) if len(responses) > 1 else responses[0]
        if getattr(response, "outcome", response) in ("timeout", "DeadlineReached"):
            self.now_ms += timeout_ms or self.config.timeout_ms
        if isinstance(response, str):
            raise make_refusal(response, "the detail")
        return response

    send_command = send_query

    def fetch_status(self, timeout_ms=0):
        return self.send_query(Status("", ""), timeout_ms)

    def list_requests(self, kind):
        return [each for each in self.requests if type(each.message) is kind]


@pytest.fixture(name="directory")
def scripted_directory_fixture(capfd, monkeypatch):
    directory = ScriptedDirectory(capfd)
    for module in (drain, moves):
        monkeypatch.setattr(module, "CliConnection", directory.connect)
    for module in (drain, moves, waits):
        monkeypatch.setattr(module, "monotonic_ms", lambda: directory.now_ms)
        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=directory.sleep))
    return directory
