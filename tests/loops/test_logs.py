"""Tests of structured logging: one event per line on stderr, with the IDs that it concerns."""

import errno
import io
import json

import pytest

from pinfold.core import answers, requests
from pinfold.core.commands import Command, Pin
from pinfold.core.errors import Refusal
from pinfold.core.ids import CopyId, GroupId, HoldId, NodeName, Peer, SessionId, Tier
from pinfold.loops.logs import (
    COMMON_FIELDS,
    RATE_LIMIT_COUNT,
    VALUE_CHARS_MAX,
    Log,
    extract_log_fields,
    make_log,
)

GROUP = GroupId(bytes(range(16)))
COPY = CopyId(0, 7, 1)


def make_captured_log(form: str, level: str = "debug") -> tuple[io.StringIO, Log]:
    stream = io.StringIO()
    log = make_log("node", level=level, form=form, node="n1")
    log.stream = stream
    return stream, log


def test_json_log_has_bound_fields_and_readable_ids() -> None:
    stream, log = make_captured_log("json")
    log.bind(term=3).info(
        "copied", copy=COPY, group=GROUP, device="SSD", note=None, hold=HoldId(1, 2, 3)
    )
    record = json.loads(stream.getvalue())
    assert record.pop("time").endswith("Z")
    assert record == {
        "level": "info",
        "process": "node",
        "event": "copied",
        "node": "n1",
        "copy": "c0.7.1",
        "group": GROUP.hex(),
        "device": "SSD",
        "term": 3,
        "hold": "h1.2.3",
    }


def test_human_log_quotes_values_with_spaces() -> None:
    stream, log = make_captured_log("human")
    log.warning("cannot go on", reason="the disk is full", node="n2")
    assert stream.getvalue().endswith(
        'warning node: cannot go on  node=n2 reason="the disk is full"\n'
    )


def test_log_filters_by_level_and_truncates_long_values() -> None:
    stream, log = make_captured_log("json", "warning")
    log.info("quiet")
    assert stream.getvalue() == ""
    log.error("loud", detail="x" * 10_000)
    assert len(json.loads(stream.getvalue())["detail"]) == VALUE_CHARS_MAX + 3


def test_logging_to_closed_stream_does_not_raise() -> None:
    stream, log = make_captured_log("json")
    stream.close()
    log.info("dropped")
    log.info("also dropped")


def test_logging_resumes_after_full_disk() -> None:
    class FullDiskStream(io.StringIO):
        full = True

        def write(self, text: str) -> int:
            if self.full:
                raise OSError(errno.ENOSPC, "No space left on device")
            return super().write(text)

    log = make_log("node")
    log.stream = stream = FullDiskStream()
    log.info("dropped")
    stream.full = False
    log.info("written again")
    assert stream.getvalue().endswith("written again\n")
    assert "dropped" not in stream.getvalue()


def test_peer_triggered_warnings_are_rate_limited() -> None:
    stream, log = make_captured_log("json")
    for number in range(1_000):
        log.warn_rate_limited("BadBytes", "refused a message", number=number)
        log.bind(term=2).warn_rate_limited("BadBytes", "refused a message", number=number)
    log.warn_rate_limited("Oversize", "refused a message")
    records = [json.loads(line) for line in stream.getvalue().splitlines()]
    assert len(records) == RATE_LIMIT_COUNT + 1
    assert records[-1]["kind"] == "Oversize"


def test_log_goes_to_stderr_not_stdout(capsys: pytest.CaptureFixture[str]) -> None:
    make_log("node", form="json").error("here")
    output = capsys.readouterr()
    assert output.out == ""
    assert json.loads(output.err)["event"] == "here"


def test_log_fields_are_extracted_from_any_message() -> None:
    command = Command(Peer("client/a"), SessionId(4), 9, 8, Pin(GROUP, COPY, request="r1"))
    assert extract_log_fields(command) == {
        "kind": "Command",
        "body": "Pin",
        "peer": "client/a",
        "session": 4,
        "sequence": 9,
        "group": GROUP,
        "copy": COPY,
        "request": "r1",
    }
    refused = answers.Answered(0, 2, SessionId(4), 9, answers.Refused(Refusal("Pinned"), 17))
    assert extract_log_fields(refused) | {"body": ""} == {
        "kind": "Answered",
        "body": "",
        "term": 2,
        "session": 4,
        "sequence": 9,
        "revision": 17,
        "reason": "Pinned",
    }
    blocks = requests.Blocks(NodeName("n1"), "t", COPY, (0, 1), (4, 4), "crc32", (5, 6), Tier.SSD)
    assert extract_log_fields(blocks) == {
        "kind": "Blocks",
        "node": "n1",
        "copy": COPY,
        "block": (0, 1),
        "device": "SSD",
    }


def test_common_log_fields_include_the_required_ones() -> None:
    required = {
        "request",
        "session",
        "group",
        "copy",
        "block",
        "model",
        "node",
        "device",
        "epoch",
        "revision",
    }
    assert required <= set(COMMON_FIELDS)
