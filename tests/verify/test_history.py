"""The history checker accepts valid histories, and rejects others with a minimal counterexample."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from attrs import evolve
from hypothesis import given, note, settings
from hypothesis import strategies as st

from pinfold.verify.history import (
    BadHistory,
    History,
    HistoryVerdict,
    Op,
    load_history,
    parse_history,
)
from pinfold.verify.history.check import RULES, check_history
from pinfold.verify.history.search import search_orderings

GROUP = "ab" * 16
OTHER_GROUP = "cd" * 16
HOLD = "h3.1.0"


def make_pin_op(interval: tuple[int, int], revision: int, epoch: int, **overrides: Any) -> Op:
    number = overrides.pop("number", revision)
    hold = overrides.pop("hold", f"h3.{number}.0")
    fields = {
        "op": "pin",
        "client": "a",
        "session": 3,
        "group": GROUP,
        "term": 1,
        "copy": f"c0.{epoch}.0",
        "manifest": "m",
        "outcome": "ok",
        "effect": True,
        "number": number,
        "hold": hold,
    } | overrides
    return Op(invoke=interval[0], returned=interval[1], revision=revision, epoch=epoch, **fields)


def make_release_op(interval: tuple[int, int], revision: int, hold: str, **overrides: Any) -> Op:
    fields = {
        "client": "a",
        "session": 3,
        "group": GROUP,
        "term": 1,
        "outcome": "ok",
        "effect": True,
        "number": revision,
    } | overrides
    return Op(
        op="unpin", invoke=interval[0], returned=interval[1], revision=revision, hold=hold, **fields
    )


def make_locate_op(interval: tuple[int, int], revision: int, epoch: int, **overrides: Any) -> Op:
    fields = {"client": "b", "group": GROUP, "term": 1, "copy": f"c0.{epoch}.0"} | overrides
    return Op(
        op="locate",
        invoke=interval[0],
        returned=interval[1],
        outcome="ok",
        revision=revision,
        epoch=epoch,
        **fields,
    )


def make_evict_op(interval: tuple[int, int], revision: int, **overrides: Any) -> Op:
    fields = {
        "client": "b",
        "session": 4,
        "group": GROUP,
        "term": 1,
        "effect": True,
        "number": revision,
        "epoch": revision,
    } | overrides
    return Op(
        op="evict",
        invoke=interval[0],
        returned=interval[1],
        outcome="ok",
        revision=revision,
        **fields,
    )


def check_history_of_ops(*ops: Op, **header: Any) -> HistoryVerdict:
    return check_history(
        History([evolve(op, line=index) for index, op in enumerate(ops, 2)], **header)
    )


def test_history_allows_unknown_hold_error_only_outside_owning_session() -> None:
    denied = make_release_op(
        (3, 4), 12, HOLD, outcome="refused", reason="UnknownHold", effect=False
    )
    acquire = make_pin_op((1, 2), 12, 7, hold=HOLD)
    assert check_history_of_ops(acquire, denied, complete=True).status == "violated"
    assert check_history_of_ops(acquire, evolve(denied, session=4), complete=True).status == "ok"


def test_history_of_pin_locate_and_release_is_valid() -> None:
    verdict = check_history_of_ops(
        make_pin_op((1, 4), 12, 7),
        make_locate_op((2, 5), 11, 7),
        make_locate_op((6, 7), 12, 7),
        make_release_op((8, 9), 13, "h3.12.0"),
        complete=True,
    )
    assert verdict.status == "ok"
    assert "ordered by revision" in verdict.bounds
    assert (verdict.ops, verdict.groups, verdict.sessions) == (4, 1, 1)


def test_overlapping_operations_may_be_in_either_order() -> None:
    assert (
        check_history_of_ops(
            make_pin_op((1, 9), 12, 7), make_locate_op((2, 8), 11, 7), make_locate_op((3, 7), 12, 7)
        ).status
        == "ok"
    )


def test_history_allows_release_retry_to_fail_if_first_had_no_response() -> None:
    acquire = make_pin_op((1, 2), 12, 7)
    lost = Op("a", "unpin", 3, session=3, number=13, group=GROUP, hold="h3.12.0")
    refused = make_release_op(
        (5, 6), 13, "h3.12.0", outcome="refused", reason="AlreadyDone", effect=False, number=14
    )
    assert check_history_of_ops(acquire, lost, refused, complete=True).status == "ok"
    assert check_history_of_ops(acquire, refused, complete=True).status == "violated"
    assert (
        check_history_of_ops(acquire, evolve(lost, invoke=7), refused, complete=True).status
        == "violated"
    )


def test_hold_lost_refusal_is_no_history_violation() -> None:
    refused = make_release_op(
        (5, 6), 13, "h3.12.0", outcome="refused", reason="HoldLost", effect=False
    )
    assert check_history_of_ops(make_pin_op((1, 2), 12, 7), refused, complete=True).status == "ok"


def test_history_allows_already_done_refusal_after_session_closes() -> None:
    close = Op("a", "close", 3, 4, "ok", session=3, term=1, revision=13)
    refused = make_release_op(
        (5, 6), 13, "h3.12.0", outcome="refused", reason="AlreadyDone", effect=False
    )
    assert (
        check_history_of_ops(make_pin_op((1, 2), 12, 7), close, refused, complete=True).status
        == "ok"
    )


def test_history_with_separate_clocks_is_checked_only_in_per_client_order() -> None:
    apart = make_locate_op((1, 2), 12, 7), make_locate_op((100, 101), 11, 7, client="c")
    assert check_history_of_ops(*apart).status == "violated"
    verdict = check_history_of_ops(*apart, clock="own")
    assert verdict.status == "ok"
    assert "not checked" in verdict.bounds
    assert (
        check_history_of_ops(
            make_locate_op((1, 2), 12, 7), make_locate_op((3, 4), 11, 7), clock="own"
        ).status
        == "violated"
    )


def test_history_allows_superseded_directory_to_answer_only_unaware_queries() -> None:
    """A superseded directory may answer a query, but only from a client that has not seen a newer
    term. It may never answer a command.
    """
    stale = make_locate_op((5, 6), 12, 7, client="c")
    assert check_history_of_ops(make_locate_op((1, 2), 14, 7, term=2), stale).status == "ok"
    assert (
        check_history_of_ops(
            make_locate_op((1, 2), 14, 7, term=2), evolve(stale, client="b")
        ).status
        == "violated"
    )
    assert (
        check_history_of_ops(make_locate_op((1, 2), 14, 7, term=2), evolve(stale, number=9)).status
        == "violated"
    )


VIOLATIONS: dict[str, tuple[str, list[Op], tuple[int, ...], dict[str, Any]]] = {
    "stale read": (
        "LIN-1",
        [make_pin_op((1, 2), 12, 7), make_pin_op((3, 4), 15, 15), make_locate_op((6, 7), 14, 7)],
        (3, 4),
        {},
    ),
    "stale epoch": (
        "LIN-1",
        [make_pin_op((1, 2), 15, 15), make_locate_op((1, 9), 16, 7)],
        (2, 3),
        {},
    ),
    "read your writes": (
        "LIN-1",
        [make_pin_op((1, 2), 12, 7), make_locate_op((3, 4), 11, 7, client="a")],
        (2, 3),
        {"clock": "own"},
    ),
    "monotonic reads": (
        "LIN-1",
        [make_locate_op((1, 2), 12, 7), make_locate_op((3, 4), 11, 7)],
        (2, 3),
        {"clock": "own"},
    ),
    "from the future": ("EPOCH-1", [make_locate_op((1, 2), 12, 13)], (2,), {}),
    "term went back": (
        "EPOCH-1",
        [make_locate_op((1, 9), 12, 7, term=2), make_locate_op((1, 9), 13, 7, client="c")],
        (2, 3),
        {},
    ),
    "two owners": (
        "OWN-1",
        [make_locate_op((1, 9), 12, 7, owner="n1"), make_locate_op((1, 9), 13, 7, owner="n2")],
        (2, 3),
        {},
    ),
    "two answers": (
        "ONCE-1",
        [make_pin_op((1, 2), 12, 7, number=5), make_pin_op((3, 4), 13, 7, number=5)],
        (2, 3),
        {},
    ),
    "double effect": (
        "ONCE-1",
        [make_pin_op((1, 9), 12, 7), make_pin_op((1, 9), 12, 7, number=13, hold="h3.13.0")],
        (2, 3),
        {},
    ),
    "hold taken twice": (
        "HOLD-1",
        [make_pin_op((1, 2), 12, 7, hold=HOLD), make_pin_op((3, 4), 13, 7, hold=HOLD)],
        (2, 3),
        {},
    ),
    "released twice": (
        "HOLD-1",
        [
            make_pin_op((1, 2), 12, 7, hold=HOLD),
            make_release_op((3, 4), 13, HOLD),
            make_release_op((5, 6), 14, HOLD),
        ],
        (3, 4),
        {},
    ),
    "lost hold": (
        "HOLD-1",
        [
            make_pin_op((1, 2), 12, 7, hold=HOLD),
            make_release_op(
                (3, 4), 12, HOLD, outcome="refused", reason="UnknownHold", effect=False
            ),
        ],
        (2, 3),
        {},
    ),
    "released, never taken": (
        "HOLD-1",
        [make_locate_op((1, 2), 12, 7), make_release_op((3, 4), 13, HOLD)],
        (3,),
        {"complete": True},
    ),
    "evicted under a hold": (
        "HOLD-1",
        [
            make_pin_op((1, 2), 12, 7, op="ref", hold=HOLD),
            make_evict_op((3, 4), 14),
            make_release_op((5, 6), 15, HOLD),
        ],
        (2, 3, 4),
        {},
    ),
    "copy of two groups": (
        "COPY-3",
        [make_locate_op((1, 9), 12, 7), make_locate_op((1, 9), 12, 7, group=OTHER_GROUP)],
        (2, 3),
        {},
    ),
    "two manifests": (
        "COPY-3",
        [make_locate_op((1, 9), 12, 7, manifest="m"), make_locate_op((1, 9), 12, 7, manifest="o")],
        (2, 3),
        {},
    ),
    "other bytes": (
        "BYTES-1",
        [
            make_locate_op((1, 9), 12, 7, content=content)
            for content in ({"0": 1}, {"0": 1, "1": 4}, {"1": 5})
        ],
        (3, 4),
        {},
    ),
}


@pytest.mark.parametrize("name", VIOLATIONS)
def test_history_violation_has_minimal_counterexample(name: str) -> None:
    rule, ops, lines, header = VIOLATIONS[name]
    verdict = check_history_of_ops(*ops, **header)
    assert verdict.status == "violated"
    found = next(violation for violation in verdict.violations if violation.rule == rule)
    assert tuple(sorted(op.line for op in found.ops)) == lines
    history = History(list(found.ops), header.get("clock", "common"), header.get("complete", False))
    assert check_history(history).status == "violated", (
        "the counterexample alone must violate the rule"
    )
    for op in found.ops:
        fewer = evolve(history, ops=[other for other in found.ops if other is not op])
        assert rule not in {other.rule for other in check_history(fewer).violations}, (
            "the counterexample is not minimal"
        )


def test_history_rejects_eviction_of_pinned_group_unless_pin_could_end() -> None:
    """A forced drain, or an operation missing from an incomplete history, may have ended the
    pin.
    """
    ops = [
        make_pin_op((1, 2), 12, 7),
        make_evict_op((3, 4), 14),
        make_release_op((5, 6), 15, "h3.12.0"),
    ]
    assert check_history_of_ops(*ops, complete=True).status == "violated"
    assert check_history_of_ops(*ops).status == "ok"
    drain = Op("b", "drain", 2, 3, "ok", session=4, number=1, term=1, revision=13, pinned_too=True)
    assert check_history_of_ops(*ops, drain, complete=True).status == "ok"


def test_ops_without_revision_are_checked_by_bounded_search_of_orderings() -> None:
    concurrent = [make_locate_op((1, 9), 0, epoch, client=f"c{epoch}") for epoch in range(5, 12)]
    verdict = check_history_of_ops(*concurrent)
    assert verdict.status == "ok"
    assert "all orders of 1 groups searched" in verdict.bounds
    backwards = [
        make_locate_op((epoch * 2, epoch * 2 + 1), 0, 20 - epoch, client=f"c{epoch}")
        for epoch in range(5, 12)
    ]
    verdict = check_history_of_ops(*backwards)
    assert verdict.status == "violated"
    assert len(verdict.violations[0].ops) == 2
    over_budget = check_history(History([*concurrent, *backwards]), budget=5)
    assert over_budget.status == "unknown"
    assert "1 reached the limit" in over_budget.bounds


ORDERING_RULE_NAMES = (
    "check_revisions_follow_real_time_order",
    "check_responses_have_newest_epoch",
    "check_unique_revisions",
    "check_hold_lifecycle",
    "check_held_not_evicted",
)
ORDERING_RULES = [rule for rule in RULES if rule.__name__ in ORDERING_RULE_NAMES]


@st.composite
def draw_small_history(draw: st.DrawFn) -> History:
    """Generate a valid history of up to eight operations on one group, then alter up to two
    fields.
    """
    ops: list[Op] = []
    revision = 5
    epoch = 5
    now = 0
    live: list[tuple[str, str]] = []
    for index in range(draw(st.integers(1, 8))):
        start = now + draw(st.integers(-3, 2))
        kind = draw(st.sampled_from(("look", "pin", "ref", "release", "evict", "again")))
        common: dict[str, Any] = {
            "client": f"c{index}",
            "session": 3,
            "number": index + 1,
            "group": GROUP,
            "term": 1,
        }
        now += draw(st.integers(1, 3))
        returned = max(start, now + draw(st.integers(0, 3)))
        if kind in ("pin", "ref"):
            revision += 1
            live.append((f"h3.{index + 1}.0", kind))
            acquire = Op(
                op=kind,
                invoke=start,
                returned=returned,
                outcome="ok",
                revision=revision,
                epoch=epoch,
                **common,
            )
            ops.append(evolve(acquire, hold=live[-1][0], effect=True))
        elif kind == "release" and live:
            revision += 1
            hold, taken = live.pop(draw(st.integers(0, len(live) - 1)))
            op_name = "unpin" if taken == "pin" else "unref"
            unknown = draw(st.integers(0, 4)) == 0
            ended: dict[str, Any] = (
                {}
                if unknown
                else {"returned": returned, "outcome": "ok", "effect": True, "revision": revision}
            )
            ops.append(Op(op=op_name, invoke=start, hold=hold, **ended, **common))
        elif kind == "evict" and not live:
            revision += 1
            epoch = revision
            eviction = Op(
                op="evict",
                invoke=start,
                returned=returned,
                outcome="ok",
                revision=revision,
                epoch=epoch,
                **common,
            )
            ops.append(evolve(eviction, effect=True))
        elif kind == "again" and live and draw(st.booleans()):
            refused = Op(
                op="unpin",
                invoke=start,
                returned=returned,
                outcome="refused",
                revision=revision,
                hold=live[0][0],
                **common,
            )
            ops.append(evolve(refused, reason="AlreadyDone"))
        else:
            ops.append(
                Op(
                    op="locate",
                    invoke=start,
                    returned=returned,
                    outcome="ok",
                    revision=revision,
                    epoch=epoch,
                    **common,
                )
            )
    for _ in range(draw(st.integers(0, 2))):
        index = draw(st.integers(0, len(ops) - 1))
        name = draw(st.sampled_from(("revision", "epoch", "invoke", "hold", "returned")))
        op = ops[index]
        if name == "hold" and op.hold:
            ops[index] = evolve(
                op, hold=draw(st.sampled_from([other.hold for other in ops if other.hold]))
            )
        elif name == "invoke":
            ops[index] = evolve(
                op, invoke=draw(st.integers(-3, op.invoke if op.returned is None else op.returned))
            )
        elif name == "returned" and op.returned is not None:
            ops[index] = evolve(op, returned=op.returned + draw(st.integers(0, 4)))
        elif getattr(op, name) and name in ("revision", "epoch"):
            ops[index] = evolve(op, **{name: max(1, getattr(op, name) + draw(st.integers(-3, 3)))})
    return History(ops, complete=draw(st.booleans()))


VERDICT_COUNTS = {"ok": 0, "violated": 0}


@settings(max_examples=500)
@given(history=draw_small_history())
def test_fast_ordering_rules_agree_with_exhaustive_search(history: History) -> None:
    for op in history.ops:
        note(str(op))
    sorting_status = (
        "violated" if any(True for rule in ORDERING_RULES for _ in rule(history)) else "ok"
    )
    result = search_orderings(history.ops, history)
    VERDICT_COUNTS[sorting_status] += 1
    assert result.status == sorting_status
    if result.status == "violated":
        assert search_orderings(result.smallest, history).status == "violated"


def test_generated_histories_cover_both_verdicts() -> None:
    """The random histories must include many valid ones and many invalid ones.

    The counts come from `test_fast_ordering_rules_agree_with_exhaustive_search`, which runs first.
    """
    if sum(VERDICT_COUNTS.values()):
        assert min(VERDICT_COUNTS.values()) > 50, VERDICT_COUNTS


def test_history_file_round_trips(tmp_path: Path) -> None:
    history = History(
        [make_pin_op((1, 4), 12, 7), Op("a", "unpin", 5, session=3, number=13, hold="h3.12.0")],
        "own",
        True,
    )
    history.save(tmp_path / "h.jsonl")
    loaded = load_history(tmp_path / "h.jsonl")
    assert (loaded.clock, loaded.complete) == ("own", True)
    assert [evolve(op, line=0) for op in loaded.ops] == history.ops
    assert [op.line for op in loaded.ops] == [2, 3]


@pytest.mark.parametrize(
    ("lines", "message"),
    [
        ([], "the version header is missing"),
        (["{"], "history:1: invalid JSON"),
        (["[]"], "history:1: each line must be a JSON object"),
        (['{"history": 9}'], 'must have "history": 1'),
        (['{"history": 1, "clock": "sun"}'], "clock must be one of common, own"),
        (['{"history": 1}', '{"op": "pin"}'], "history:2: missing fields: client, invoke"),
        (
            ['{"history": 1}', '{"client": "a", "op": "pin", "invoke": 1, "colour": 3}'],
            "unknown field 'colour'",
        ),
        (
            ['{"history": 1}', '{"client": "a", "op": "pin", "invoke": "1"}'],
            "invoke must be of type int",
        ),
        (
            ['{"history": 1}', '{"client": "a", "op": "pin", "invoke": 1, "return": 2.0}'],
            "return must be an integer or null",
        ),
        (
            [
                '{"history": 1}',
                '{"client": "a", "op": "pin", "invoke": 1, "return": 2, "outcome": "x"}',
            ],
            "outcome must be one of",
        ),
        (
            ['{"history": 1}', '{"client": "a", "op": "pin", "invoke": 1, "return": 2}'],
            "unknown if and only if return is null",
        ),
        (
            [
                '{"history": 1}',
                '{"client": "a", "op": "pin", "invoke": 3, "return": 2, "outcome": "ok"}',
            ],
            "return precedes invoke",
        ),
    ],
)
def test_malformed_history_gives_specific_error(lines: list[str], message: str) -> None:
    with pytest.raises(BadHistory) as raised:
        parse_history(lines)
    assert message in str(raised.value)


def test_missing_history_file_gives_specific_error(tmp_path: Path) -> None:
    with pytest.raises(BadHistory, match="cannot read the history"):
        load_history(tmp_path / "none.jsonl")


@pytest.mark.parametrize(("name", "code"), [("ok", 0), ("stale read", 12)])
def test_history_command_reports_text_json_and_exit_code(
    name: str, code: int, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    from pinfold.cli import main

    ops = VIOLATIONS[name][1] if name in VIOLATIONS else [make_pin_op((1, 4), 12, 7)]
    History(ops).save(tmp_path / "h.jsonl")
    assert main(["history", "check", str(tmp_path / "h.jsonl")]) == code
    output = capsys.readouterr().out
    assert ("stale read" in output) == (code == 12)
    assert main(["history", "check", "--json", str(tmp_path / "h.jsonl")]) == code
    (document,) = json.loads(capsys.readouterr().out)
    assert document["verdict"] == ("ok" if code == 0 else "violated")
    if code:
        assert [op["line"] for op in document["violations"][0]["ops"]] == [3, 4]


def test_large_history_is_checked_in_seconds() -> None:
    ops = [
        make_pin_op(
            (index * 2, index * 2 + 5), index + 10, 7, client=f"c{index % 50}", number=index + 1
        )
        for index in range(60_000)
    ]
    verdict = check_history(History(ops))
    assert verdict.status == "ok"
    assert verdict.seconds < 30
