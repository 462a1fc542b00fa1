"""The playground's Python side. `tests/project/test_play.py` drives its pages in a browser."""

import gc
import json
import logging
import random
import re
import sys
import weakref
from itertools import pairwise

import pytest

from pinfold.verify.checker.livelock import find_livelock
from pinfold.verify.checker.state_view import take_step
from pinfold.verify.checker.world import World
from pinfold.verify.mutants import planted
from pinfold.verify.playground import editor, page, terms
from pinfold.verify.playground.worlds import BUGS_BY_WORLD, OPENING, load_offered_world
from tests.support.editor_programs import COUNTER, PROGRAMS, run_check_command

GLOSSARY = {word for section in terms.GLOSSARY.values() for word in section}


def describe(world, steps, bug="", at=None):
    return json.loads(page.describe_position(world, bug, steps, len(steps) if at is None else at))


def search(world, bug, steps=()):
    return json.loads(page.find_counterexample(world, bug, steps, lambda count: True))


def follow(world, *texts, bug=""):
    steps = []
    for text in texts:
        steps.append([step["text"] for step in describe(world, steps, bug)["next"]].index(text))
    return describe(world, steps, bug)


def walk(world, seed):
    """Yield the steps and the page at each position of a random trace."""
    rng = random.Random(seed)
    steps = []
    while len(steps) < 30 and (shown := describe(world, steps))["next"]:
        yield steps, shown
        steps = [*steps, rng.choice([0, rng.randrange(len(shown["next"]))])]


@pytest.mark.parametrize("world", [OPENING, "move", "pipelined_commits"])
def test_position_is_the_same_in_a_new_process(world):
    """A world numbers its messages in the order in which it has met them."""
    *_, (steps, shown) = [position for seed in range(3) for position in walk(world, seed)]
    page._build_world.cache_clear()
    assert describe(world, steps) == shown


@pytest.mark.parametrize("world", BUGS_BY_WORLD)
def test_every_event_and_name_is_explained(world):
    for _, shown in (position for seed in range(3) for position in walk(world, seed)):
        assert shown["violation"] is None
        assert [step["text"] for step in shown["next"] if not step["about"]] == []
        explanations = [*(step["about"] for step in shown["next"]), *shown["names"].values()]
        assert [text for text in explanations if re.search("`[a-z]", text)] == []
        texts = [step["text"] for step in shown["next"]]
        for step in shown["trace"][-1:]:
            texts += step["changes"] + [each["kind"] for each in step["sent"] + step["answers"]]
            texts += [answer["reason"] for answer in step["answers"]]
        texts += [f"{refusal['ask']} {refusal['reason']}" for refusal in shown["refused"]]
        text = " ".join(texts)
        assert set(re.findall(r"\b[A-Z]\w+", text)) <= GLOSSARY | set(shown["names"])
        assert not re.search(r"\d\.\d|session \d|\btick\b|\bspeaks\b", text)


def test_menus_explain_each_verb_and_fault():
    worlds = {world["name"]: world for world in json.loads(page.list_worlds())["worlds"]}
    assert list(worlds[OPENING]["faults"]) == ["drop", "crash_node", "crash_directory"]
    assert list(worlds["move"]["verbs"]) == ["pin", "guard", "let", "unpin", "move", "|"]


def test_name_of_a_message_and_a_refusal_has_both_meanings():
    assert terms.explain_names(["a receives: Pinned, Final, Spec"])["Pinned"] == (
        "A copy was pinned. As a refusal: a copy is pinned."
    )
    assert terms.explain_names(["Refusal Unheard"]) == {}


def test_trace_lists_what_each_step_has_changed():
    shown = follow(
        OPENING,
        "a requests: create g n1 unpinned",
        "directory receives: Create",
        "n1 receives: Reserve",
        "n1 crashes",
        "time passes: the lease of n1 expires",
    )
    _, create, reserve, crash, expiry = (step["changes"] for step in shown["trace"])
    assert create == [
        "state of g: none → WRITING",
        "epoch of g: none → 4",
        "role of copy 1: none → INCOMING",
        "client a: waiting → ready",
    ]
    assert reserve == ["copy 1 on n1: none → RESERVED"]
    assert crash == ["n1: up → down", "copy 1 on n1: RESERVED → none"]
    assert "lease of n1: valid → ended" in expiry
    assert shown["before"]["directory"]["leases"] == {"n1": True, "n2": True}
    assert not shown["before"]["nodes"]["n1"]["up"]


def test_trace_shows_holds_refusals_and_deferred_evictions():
    pinned = ("a requests: pin g", "directory receives: Pin")
    refused = follow("held_group", *pinned, "b requests: evict g", "directory receives: Evict")
    assert "pin of a on g: none → held" in refused["trace"][1]["changes"]
    assert [answer["reason"] for answer in refused["trace"][3]["answers"]] == ["Pinned"]
    waits = follow("held_group", *pinned, "b requests: evict g wait", "directory receives: Evict")
    assert "eviction of g: none → deferred" in waits["trace"][3]["changes"]


def test_script_shows_refused_skipped_and_unanswered_lines():
    steps = [0] * 8 + [4]
    while (shown := describe(OPENING, steps))["cluster"]["clients"]["a"]["alive"]:
        steps.append(0)
    outcomes = shown["cluster"]["clients"]["a"]["outcomes"]
    assert [outcomes[line] for line in "0124"] == ["ok", "ok", "NotSealed", "skipped"]
    client = describe(OPENING, steps, at=8)["cluster"]["clients"]["a"]
    assert (client["outcomes"]["2"], client["response"]["kind"]) == ("no response", "WriteEnded")


def test_trace_shows_a_batch_until_its_commit():
    events = ("a requests: pin g", "directory receives: Pin", "directory commits its batch")
    _, pin, commit = (step["changes"] for step in follow("pipelined_commits", *events)["trace"])
    assert "batch: none → uncommitted" in pin
    assert "batch: uncommitted → none" in commit


@pytest.mark.parametrize(
    ("world", "bug"), [(world, bug) for world, bugs in BUGS_BY_WORLD.items() for bug in bugs]
)
def test_search_ends_at_a_position_that_shows_the_violation(world, bug):
    found = search(world, bug)[-1]
    shown = describe(world, found["steps"], bug)
    violation = shown["violation"]
    texts = [violation.get("what", ""), violation.get("last", ""), *violation.get("cycle", ())]
    assert terms.explain_names(texts).items() <= shown["names"].items()
    assert violation["outcome"] == found["outcome"]
    assert violation["invariant"] == found["invariant"]
    assert len(violation["stuck"]) == (found["outcome"] != "SAFETY")
    assert violation.get("distance", 0) == 0
    if found["outcome"] == "SAFETY":
        with pytest.raises(page.BadPosition, match="cannot happen"):
            describe(world, [*found["steps"], 0], bug)


def test_search_tries_faults_only_after_it_has_found_nothing():
    assert [each["outcome"] for each in search("lost_messages", "two_owners")] == ["SAFETY"]
    without_faults, with_faults = search("lost_messages", "")
    assert without_faults["complete"]
    assert with_faults["complete"]
    assert without_faults["states"] < with_faults["states"]


def test_report_is_named_after_its_fact():
    (found,) = search("lost_messages", "two_owners")
    assert found["last"] == "directory receives: CopyDone"


def test_stopped_search_leaves_the_world_usable():
    expected = search("lost_messages", "")
    page._build_world.cache_clear()
    counts = []
    with pytest.raises(page.SearchStopped):
        page.find_counterexample("lost_messages", "", [], lambda n: counts.append(n) or n < 100)
    assert counts == [0, 50, 100]
    assert search("lost_messages", "") == expected


def test_world_that_the_page_has_dropped_is_freed():
    describe(OPENING, [0])
    world = weakref.ref(page._build_world(OPENING, ""))
    page._build_world.cache_clear()
    describe("held_group", [])
    gc.collect()
    assert world() is None


def test_livelock_is_shown_from_the_step_that_makes_it_certain():
    world, bug = "lost_messages", "orders_are_not_repeated"
    steps = search(world, bug)[-1]["steps"]
    texts = [step["text"] for step in describe(world, steps, bug)["trace"]]
    lost = texts.index("lost on its way to n1: Free")
    assert describe(world, steps, bug, at=lost)["violation"] is None
    assert describe(world, steps, bug, at=0)["fatal_step"] == lost + 1
    assert describe(world, steps[:lost], bug)["fatal_step"] == 0
    assert (
        describe(world, steps, bug, at=lost + 1)["violation"]["distance"] == len(steps) - lost - 1
    )


@pytest.mark.parametrize(
    ("name", "bug"),
    [("lost_messages", "orders_are_not_repeated"), ("lapse_forgotten", "unknown_copies_stay")],
)
def test_livelock_has_real_steps_and_no_way_out(name, bug):
    steps = search(name, bug)[-1]["steps"]
    with planted(bug):
        world = World(load_offered_world(name))
        state = world.initial()
        for index in steps[:-3]:
            state = take_step(world, state, index)
        livelock = find_livelock(world, state, 1_000)

        def list_next(source):
            return {after for after, is_fault, _ in world.successors(source) if not is_fault}

        assert livelock.approach[0] == state
        assert livelock.approach[-1] == livelock.cycle[0] == livelock.cycle[-1]
        path = livelock.approach + livelock.cycle[1:]
        assert all(after in list_next(source) - {source} for source, after in pairwise(path))
        assert set().union(*map(list_next, livelock.recurring)) == set(livelock.recurring)
        assert all(map(world.why_not_quiescent, livelock.recurring))
        assert find_livelock(world, state, len(livelock.recurring)) is None


@pytest.mark.parametrize(
    ("position", "cause"),
    [
        (("nowhere", "", [], 0), "no world 'nowhere'"),
        (("move", "evicts_ignore_pins", [], 0), "no bug 'evicts_ignore_pins'"),
        (("move", "", [0, -1], 2), "step 2"),
        ((OPENING, "", [6], 1), "step 1"),
        (("move", "", [0], 2), "no position 2"),
        (("move", "", [0], -1), "no position -1"),
    ],
)
def test_bad_position_is_refused(position, cause):
    with pytest.raises(page.BadPosition, match=cause):
        page.describe_position(*position)


@pytest.fixture(name="check")
def editor_check_fixture(tmp_path, monkeypatch):
    """Check code as the editor does, and return the result with all that was reported."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", list(sys.path))

    def check(code):
        reports = []
        result = json.loads(
            editor.check_source(code, lambda text: reports.append(json.loads(text)))
        )
        for stream in ("stdout", "stderr"):
            result[stream] = "".join(report.get(stream, "") for report in reports)
        return result | {"states": [each["states"] for each in reports if "states" in each]}

    return check


@pytest.mark.parametrize("title", PROGRAMS)
def test_editor_prints_what_the_command_prints(check, tmp_path, title):
    name, code = PROGRAMS[title]
    result = check(code)
    assert result["command"] == f"pinfold check lock.py:{name}"
    result["stderr" if result["outcome"] == "ERROR" else "stdout"] += result["text"] + "\n"
    expected = run_check_command(tmp_path, code, name)
    assert {stream: result[stream] for stream in expected} == expected


def test_editor_quotes_only_the_current_code_in_a_traceback(check):
    check("a = 1 / 0")
    result = check("b = 2 / 0")
    assert result["command"] == ""
    assert re.findall(r'File "(.*)"', result["text"]) == ["lock.py"]
    assert "b = 2 / 0" in result["text"]


def test_editor_quotes_an_edit_that_keeps_the_files_size_and_time(check):
    keep_time = "import os\nos.utime('lock.py', (0, 0))\n"
    check(keep_time + "1 / 0")
    assert "2 / 0" in check(keep_time + "2 / 0")["text"]


def test_editor_checks_the_model_that_is_named_machine(check):
    result = check(
        "from transitions import Machine\n"
        "class Door: pass\n"
        "initial = 'a'\n"
        "machine = Door()\n"
        "Machine(machine, states=['a', 'b'], initial=initial, transitions=[['go', 'a', 'b']])\n"
        "invariants = [bool]\n"
    )
    assert (result["command"], result["outcome"]) == ("pinfold check lock.py:machine", "FINE")


def test_editor_limits_the_output(check):
    printed = check("for _ in range(50_000): print('four')")["stdout"]
    assert printed == "four\n" * 4_000 + "\n[further output is omitted]\n"


def test_editor_reports_progress_once_per_interval(check, monkeypatch):
    monkeypatch.setattr(editor, "PROGRESS_INTERVAL_S", 0)
    assert check(COUNTER)["states"] == [1, 3, 4, 4]  # before each of the four states
    monkeypatch.setattr(editor, "PROGRESS_INTERVAL_S", 1_000)
    assert check(COUNTER)["states"] == [1]


def test_editor_logs_to_the_streams_of_each_check(check):
    code = (
        "import logging\n"
        "log = logging.getLogger('student')\n"
        "log.addHandler(logging.StreamHandler())\n"
        "log.warning('once')"
    )
    assert [check(code)["stderr"] for _ in range(2)] == ["once\n"] * 2
    assert logging.getLogger("student").handlers == []


def test_editor_restores_logging_but_keeps_a_library_silent(check, monkeypatch):
    log = logging.getLogger("library")
    earlier = logging.StreamHandler()
    monkeypatch.setattr(log, "handlers", [earlier])
    level = logging.root.level
    check(
        "import logging\n"
        f"logging.root.setLevel({level + 1})\n"
        "logging.getLogger('library').addHandler(logging.NullHandler())"
    )
    assert logging.root.level == level
    assert list(map(type, log.handlers)) == [logging.StreamHandler, logging.NullHandler]


def test_position_shows_the_cluster_before_its_last_step():
    pages = [describe(OPENING, [0, 0, 0], at=at) for at in range(4)]
    start, first, second, _ = (shown["cluster"] for shown in pages)
    assert [shown["before"] for shown in pages] == [start, start, first, second]


def test_refused_move_of_a_pinned_group_names_its_option():
    refused = follow("move", "a requests: pin g", "directory receives: Pin")["refused"]
    advised = {each["check"] for each in refused if "A move with `pinned`" in each["why"]}
    assert advised == {"unpinned_or_allowed"}
