"""What `pinfold drain` sends, how long it waits and what it reports, in virtual time."""

import pytest

from pinfold.cli.waits import POLL_MS, SILENCE_MS
from pinfold.core.answers import DrainAccepted
from pinfold.core.commands import Await, Drain, Status
from tests.support.scripted_directory import (
    CALL_MS,
    make_awaited,
    make_line,
    make_report,
    scripted_directory_fixture,  # noqa: F401
)

ACCEPTED = DrainAccepted("n1", 5, 1)
DRAINED = make_awaited("drained")
TIMEOUT = make_awaited("timeout", copies_left=5)
PINNED = make_awaited("timeout", copies_left=5, waiting_for="a pin")
DRAINING = make_line("n1", draining=True, copies=5)
DOWN = make_line("n1", alive=False, draining=True, copies=5)
EPHEMERAL = "--set=node.ephemeral=true"
WAITS = ["n1 --wait", "n1 --wait --stall=10s"]


@pytest.fixture
def drain(directory):
    directory.script |= {Drain: [ACCEPTED], Await: [DRAINED]}
    return lambda arguments, code=0: directory.run("drain", *arguments.split(), code=code)


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("", "no node given"),
        ("n1 --off --forget", "either --off or --forget"),
        ("n1 --stall=1s", "--stall needs --wait"),
        ("n1 --stall=1s --wait --off", "--stall needs --wait"),
        ("n1 --stall=1s --wait --forget", "--stall needs --wait"),
    ],
)
def test_contradictory_arguments_send_nothing(directory, drain, arguments, message):
    assert message in drain(arguments, code=2).err
    assert directory.requests == []


@pytest.mark.parametrize(
    ("arguments", "command", "waits", "outcome"),
    [
        ("n1", Drain("n1", needs_target=True), False, "draining"),
        ("--set=node.name=n1", Drain("n1", needs_target=True), False, "draining"),
        (f"n1 {EPHEMERAL}", Drain("n1"), False, "draining"),
        ("n1 --wait", Drain("n1", needs_target=True), True, "drained"),
        ("n1 --off", Drain("n1", on=False), False, "used again"),
        ("n1 --off --wait", Drain("n1", on=False), False, "used again"),
        ("n1 --forget", Drain("n1", forget=True), False, "forgotten"),
        ("n1 --forget --wait", Drain("n1", forget=True), True, "forgotten"),
    ],
)
def test_flags_select_the_command_and_the_wait(
    directory, drain, arguments, command, waits, outcome
):
    assert drain(arguments).out == f"n1 {outcome}, 5 copies at the start\n"
    assert [each.message for each in directory.list_requests(Drain)] == [command]
    assert bool(directory.list_requests(Await)) is waits


@pytest.mark.parametrize("is_complete", [True, False])
def test_result_counts_the_evicted_groups(directory, drain, is_complete):
    result = make_awaited("drained", evicted_groups=3, is_count_complete=is_complete)
    directory.script[Await] = [result]
    summary = drain("n1 --wait").out
    assert "3 groups evicted" in summary
    assert ("incomplete" in summary) is not is_complete
    document = drain("n1 --wait --json").data
    assert (document["evicted_groups"], document["is_count_complete"]) == (3, is_complete)


@pytest.mark.parametrize(
    ("lines", "warning"),
    [
        ([DRAINING, make_line("n2")], ""),
        ([DRAINING], "was the last node in service: the drain evicts"),
        ([DRAINING, make_line("s", store=True)], "was the last node in service: the drain evicts"),
        ([DRAINING, make_line("n2", alive=False)], "was the last node in service: unless n2 "),
        ([DRAINING, make_line("n2", alive=False), make_line("n3")], ""),
        ([DOWN, make_line("n2")], "is down, so its copies cannot move"),
        ([make_line("n1", alive=False, draining=True)], ""),
    ],
)
def test_drain_warns_if_its_groups_cannot_move(directory, drain, lines, warning):
    directory.script[Status] = [make_report(*lines)]
    printed = drain("n1").err
    assert printed.startswith(f"warning: n1 {warning}") if warning else printed == ""


@pytest.mark.parametrize("flag", ["--off", "--forget"])
def test_only_a_drain_warns(directory, drain, flag):
    directory.script[Status] = [make_report(DOWN)]
    assert drain(f"n1 {flag}").err == ""


def test_refusal_of_the_last_node_names_the_remedy(directory, drain):
    directory.script[Drain] = ["LastReadable"]
    assert "the detail: start or add a node first" in drain("n1", code=1).err


def test_return_to_service_waits_for_the_registration(directory, drain):
    directory.script[Drain] = ["UnknownNode", "UnknownNode", ACCEPTED]
    drain("n1 --off --wait")
    assert directory.now_ms == 2 * POLL_MS


def test_wait_for_the_registration_ends_at_the_timeout(directory, drain):
    directory.script[Drain] = ["UnknownNode"]
    assert "timed out waiting for n1 to register" in drain("n1 --off --wait", code=6).err
    assert directory.now_ms == CALL_MS


@pytest.mark.parametrize(
    ("arguments", "reason", "code"),
    [
        ("n1 --off", "UnknownNode", 6),
        ("n1 --wait", "UnknownNode", 6),
        ("n1 --off --wait", "Forbidden", 1),
    ],
)
def test_other_refusals_are_not_retried(directory, drain, arguments, reason, code):
    directory.script[Drain] = [reason, ACCEPTED]
    assert "the detail" in drain(arguments, code).err


@pytest.mark.parametrize(
    ("status", "last", "progress"),
    [
        (make_report(DRAINING), TIMEOUT, ": 5 copies are left"),
        (make_report(DRAINING), PINNED, ": 5 copies are left. It waits for the release of a pin"),
        (make_report(), TIMEOUT, ": 0 copies are left"),
        (
            make_report(make_line("n1")),
            TIMEOUT,
            ": it has yet to report that its files are deleted",
        ),
        (
            make_report(make_line("n1"), DOWN),
            TIMEOUT,
            ": 5 copies are left. It is unreachable: start it, or pass --forget",
        ),
        ("Forbidden", TIMEOUT, ""),
        ("Forbidden", PINNED, ", and waits for the release of a pin"),
    ],
)
def test_wait_prints_its_progress(directory, drain, status, last, progress):
    directory.script |= {Status: [make_report(), status], Await: [last, DRAINED]}
    assert drain("n1 --wait").err == f"n1 is still draining{progress}\n"


def test_failed_status_query_is_not_taken_for_progress(directory, drain):
    directory.script |= {Status: ["Overloaded"], Await: [TIMEOUT, DRAINED]}
    assert "Overloaded" in drain("n1 --wait", code=1).err


@pytest.mark.parametrize("arguments", WAITS)
def test_wait_fails_if_the_directory_has_forgotten_the_drain(directory, drain, arguments):
    directory.script[Await] = ["UnknownNode"]
    assert "the directory has forgotten n1 and its drain" in drain(arguments, code=1).err


def test_unknown_node_ends_the_wait_until_it_is_forgotten(directory, drain):
    directory.script[Await] = [TIMEOUT, "UnknownNode"]
    assert drain("n1 --forget --wait").err == "n1 still has copies on record\n"


@pytest.mark.parametrize("arguments", [*WAITS, "n1 --forget --wait"])
def test_refused_wait_fails_at_once(directory, drain, arguments):
    directory.script[Await] = ["Forbidden", DRAINED]
    assert "Forbidden" in drain(arguments, code=1).err


@pytest.mark.parametrize("arguments", WAITS)
def test_wait_pauses_quietly_while_the_directory_is_unreachable(directory, drain, arguments):
    directory.script[Await] = ["Unreachable", "BreakerOpen", DRAINED]
    assert drain(arguments).err == ""
    assert directory.now_ms == 2 * POLL_MS


def test_wait_without_a_timeout_ends_after_a_minute_of_silence(directory, drain):
    directory.script[Await] = [TIMEOUT, *["DeadlineReached"] * 7, DRAINED]
    printed = drain("n1 --wait", code=3).err
    assert "waiting for the directory" in printed
    assert "the drain was accepted, but the directory did not report its outcome" in printed
    assert 10_000 + SILENCE_MS <= directory.now_ms < 20_000 + SILENCE_MS


def test_wait_ends_at_the_timeout_flag(directory, drain):
    directory.script[Await] = [TIMEOUT]
    assert "NodeNotReady; n1 is still draining" in drain("n1 --wait --timeout=25s", code=1).err
    assert [each.timeout_ms for each in directory.list_requests(Await)] == [10_000, 10_000, 5_000]


@pytest.mark.parametrize(
    ("flags", "times_left_ms"),
    [
        ("--timeout=25s", [0, 0]),
        ("--stall=10s", [0, 0]),
        (EPHEMERAL, [0, 0]),
        (f"{EPHEMERAL} --timeout=25s", [25_000, 15_000]),
        (f"{EPHEMERAL} --stall=10s", [10_000, 8_000]),
    ],
)
def test_only_an_ephemeral_node_asks_to_evict_in_time(directory, drain, flags, times_left_ms):
    directory.script[Await] = [TIMEOUT, DRAINED]
    drain(f"n1 --wait {flags}")
    assert [each.message.left_ms for each in directory.list_requests(Await)] == times_left_ms


@pytest.mark.parametrize(
    ("responses", "flags", "ends_ms", "progress"),
    [
        ([TIMEOUT], "", 10_000, "5 copies are left\n"),
        ([PINNED], "", 10_000, "5 copies are left. It waits for the release of a pin\n"),
        ([TIMEOUT, make_awaited("timeout", copies_left=4)], "", 14_000, "4 copies are left\n"),
        ([TIMEOUT], "--timeout=4s", 4_000, "5 copies are left\n"),
        (["Unreachable"], "", 10_000, "5 copies are left\n"),
    ],
)
def test_stalled_drain_fails(directory, drain, responses, flags, ends_ms, progress):
    directory.script[Await] = list(responses)
    assert drain(f"n1 --wait --stall=10s {flags}", code=1).err.endswith(progress)
    assert directory.now_ms == ends_ms


def test_stall_also_limits_the_command(directory, drain):
    directory.script[Drain] = ["DeadlineReached"]
    drain("n1 --wait --stall=10s", code=4)
    assert directory.now_ms == 10_000


@pytest.mark.parametrize(
    ("status", "is_store"),
    [
        (make_report(make_line("n1", alive=False, store=True)), True),
        (make_report(DOWN, make_line("s", store=True)), False),
        ("Forbidden", False),
    ],
)
def test_only_a_forgotten_store_leaves_objects_to_delete(directory, drain, status, is_store):
    directory.script[Status] = [status]
    assert ("objects remain" in drain("n1 --forget").out) is is_store
    assert ("objects remain" in drain("n1 --forget --json").data.get("next", "")) is is_store


def test_nothing_is_forgotten_if_the_status_query_fails(directory, drain):
    directory.script[Status] = ["Overloaded"]
    assert "Overloaded" in drain("n1 --forget", code=1).err
    assert directory.list_requests(Drain) == []
