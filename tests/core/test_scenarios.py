"""Replay the transcripts in tests/scenarios and require identical output.

`--record` rewrites the transcripts.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from pinfold.core.errors import InvariantViolation
from pinfold.system.text_files import read_text
from pinfold.verify.checker.check import check_world
from pinfold.verify.checker.play import IMPOSSIBLE
from pinfold.verify.checker.world_file import load_world
from pinfold.verify.mutants import MUTANTS, planted
from tests.support.transcript import (
    VERBS,
    TranscriptBlock,
    TranscriptRunner,
    check_transcript,
    format_transcript,
    parse_transcript,
    replay_transcript,
)

FOLDER = Path(__file__).parents[1] / "scenarios"
COUNTEREXAMPLES = sorted((FOLDER / "explorer").glob("*.txt"))
"""The model checker's counterexamples, each named after the mutant that it exposes."""
FILES = [*sorted(FOLDER.glob("*.txt")), *COUNTEREXAMPLES]

REQUIRED_TRANSCRIPTS = {
    "move_happy",
    "move_aborts",
    "source_lost_before",
    "source_lost_after",
    "late_reports",
    "pin_during_move",
    "session_expiry_reader",
    "stale_route",
    "lapse_same_boot",
    "lapse_new_boot",
    "restart_in_move",
    "recreate_during_eviction",
}
"""The transcripts that must exist."""

CHECKER_VERBS = (
    "deliver",
    "deposed",
    "drop",
    "repeat",
    "finish",
    "fail",
    "rot",
    "due",
    "tick",
    "crash",
    "start",
    "end",
    "depose",
    "commit",
    "exit",
    "rest",
)
"""The keywords that can start a model checker's line."""


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
@pytest.mark.usefixtures("mutant")
def test_transcript_replays_unchanged(path: Path, record: bool) -> None:
    """With `--mutant NAME`, the mutant is applied first, and its transcript then fails here."""
    check_transcript(path, record)


@pytest.mark.parametrize("path", COUNTEREXAMPLES, ids=lambda path: path.stem)
def test_counterexample_fails_under_its_mutant(path: Path) -> None:
    """Replay each counterexample under its mutant, without a search, and expect a violation."""
    text = read_text(path)
    invariant = re.search(r"^# (?:SAFETY: ([A-Z]+-\d)|(?:DEADLOCK|LIVENESS): )", text, re.MULTILINE)
    assert invariant is not None, "the second line must name the violated property"
    with planted(path.stem), pytest.raises(InvariantViolation) as violation:
        replay_transcript(text)
    assert violation.value.invariant == (invariant[1] or "LIVE-1")


def test_every_mutant_has_a_counterexample() -> None:
    missing = {name for name, mutant in MUTANTS.items() if mutant.family != "loop"} - {
        path.stem for path in COUNTEREXAMPLES
    }
    assert not missing, (
        "pinfold check --world W --mutant M --scenario tests/scenarios/explorer/M.txt"
    )


@pytest.mark.parametrize(
    "mutant", ["two_owners", "exits_are_not_noticed", "orders_are_not_repeated"]
)
def test_model_checker_reproduces_stored_counterexample(mutant: str) -> None:
    """Search for an invariant violation, a deadlock and a livelock, and check each transcript.

    The transcript passes without the mutant, fails with it, and equals the stored file.
    """
    path = FOLDER / "explorer" / f"{mutant}.txt"
    stored = read_text(path)
    world = next(
        block.script[0].split()[1]
        for block in parse_transcript(stored)
        if block.script[0].startswith("explore ")
    )
    text = check_world(load_world(world), mutant=mutant).scenario
    assert format_transcript(replay_transcript(text)) == text
    with planted(mutant), pytest.raises(InvariantViolation):
        replay_transcript(text)
    assert text == stored


def test_impossible_scenario_step_is_reported_and_skipped() -> None:
    scenario = TranscriptRunner()
    for line in ("explore move", "deliver n1 Free", "b fly", "b move g n2 #1"):
        scenario.execute_line(line.split())
    assert scenario.take_output() == [
        IMPOSSIBLE,
        IMPOSSIBLE,
        "  send directory: Move(g, target=n2) #1",
    ]


def test_required_transcripts_exist() -> None:
    assert {path.stem for path in FILES} >= REQUIRED_TRANSCRIPTS


@pytest.mark.parametrize("path", FILES, ids=lambda path: path.stem)
def test_transcript_has_title_and_ends_quiescent(path: Path) -> None:
    text = read_text(path)
    assert text.startswith("# ")
    blocks = parse_transcript(text)
    assert blocks[-1].script[-1] == "rest"
    assert blocks[-1].output[-1] == "at rest"


SMALL_TRANSCRIPT = """\
# A little one.

world n1=4
put A n1
show A
----
A LOCAL e4 [A.1 AUTHORITATIVE at n1]
"""


def test_transcript_parsing_round_trips() -> None:
    assert format_transcript(parse_transcript(SMALL_TRANSCRIPT)) == SMALL_TRANSCRIPT
    assert parse_transcript(SMALL_TRANSCRIPT)[1] == TranscriptBlock(
        ["world n1=4", "put A n1", "show A"], ["A LOCAL e4 [A.1 AUTHORITATIVE at n1]"]
    )


def test_changed_transcript_fails_until_rerecorded(tmp_path: Path) -> None:
    path = tmp_path / "little.txt"
    path.write_text(SMALL_TRANSCRIPT.replace("AUTHORITATIVE", "REPLICA"))
    with pytest.raises(AssertionError, match=r"little\.txt: if the change is meant"):
        check_transcript(path, record=False)
    check_transcript(path, record=True)
    assert path.read_text() == SMALL_TRANSCRIPT
    check_transcript(path, record=False)


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("line_end", ["  \n", "\r\n"])
def test_transcript_may_come_from_any_editor(tmp_path: Path, encoding: str, line_end: str) -> None:
    path = tmp_path / "little.txt"
    path.write_bytes(SMALL_TRANSCRIPT.replace("\n", line_end).encode(encoding))
    check_transcript(path, record=False)
    assert parse_transcript(read_text(path)) == parse_transcript(SMALL_TRANSCRIPT)


def test_transcript_without_a_world_is_refused() -> None:
    with pytest.raises(ValueError, match="starts with one of world"):
        replay_transcript("put A n1\n")


def test_transcript_replay_is_deterministic() -> None:
    text = (FOLDER / "drain.txt").read_text(encoding="utf-8")
    assert format_transcript(replay_transcript(text)) == format_transcript(replay_transcript(text))


def test_scenario_step_raises_if_no_pending_message_or_io_matches() -> None:
    scenario = TranscriptRunner()
    scenario.execute_line(["world", "n1=4"])
    for args in (
        ["deliver", "Fetch"],
        ["finish", "n1", "LoadBlocks"],
        ["drop", "Free"],
        ["repeat", "CopyDone"],
    ):
        with pytest.raises(AssertionError, match=r"no message in flight|no such work"):
            scenario.execute_line(args)


def test_invariant_violation_stops_scenario() -> None:
    scenario = TranscriptRunner()
    for line in ("world n1=4 n2=4", "put A n1"):
        scenario.execute_line(line.split())
    state = scenario.world.directory.state
    state.used["n1"] = 3
    with pytest.raises(InvariantViolation, match="CAP-1"):
        scenario.execute_line(["a", "Pin", "A"])


def test_corrupt_data_is_refused_in_scenario() -> None:
    """BYTES-1 with real data: the read detects the corruption, and the copy is reported lost."""
    scenario = TranscriptRunner()
    for line in ("world n1=4", "put A n1", "damage n1", "b read A.1", "run", "show A"):
        scenario.execute_line(line.split())
    output = scenario.take_output()
    assert any("CopyLost copy=A.1 reason=CORRUPT" in line for line in output)
    assert any("refused Corrupt" in line for line in output)
    assert not any(line.startswith("  reply b: Blocks") for line in output)


def test_every_scenario_verb_is_documented() -> None:
    manual = (FOLDER.parent / "support" / "transcript.py").read_text(encoding="utf-8")
    manual = manual.split('"""')[1]
    assert {verb for verb in (*VERBS, *CHECKER_VERBS) if f"`{verb}" not in manual} == set()
