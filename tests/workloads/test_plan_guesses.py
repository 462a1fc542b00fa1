"""The report of `pinfold plan` shows what it guessed, and no guess silently inflates the saving."""

import json
from itertools import product

import pytest

from pinfold.cli.root import run

CHATS = 21  # not a multiple of the engines, or round-robin routing would be sticky
TURNS = 5
FLEET = ("--engines=8", "--engine-cache=1GiB", "--capacity=64GiB", "--policy=lru")
PROMPT = {"prompt": "word" * 1_000}


def make_chats(identify):
    """Interleave conversations that fit into the caches of eight engines, but not of three."""
    for turn, chat in product(range(1, TURNS + 1), range(CHATS)):
        hash_ids = [100 * chat + block for block in range(2 * turn)]
        yield {"hash_ids": hash_ids, "block_size": 256} | identify(chat, turn)


def count_saved_tokens(plan):
    return plan["rows"][0]["saved_tokens"]["lru"]


def list_warnings(plan):
    return [note for note in plan["notes"] if note.startswith("Warning")]


@pytest.mark.parametrize(
    ("identify", "sessions", "note"),
    [
        (lambda chat, turn: {}, 0, "Sessions found: 0"),
        (lambda chat, turn: {"session_id": " "}, 0, "Sessions found: 0"),
        (lambda chat, turn: {"chat_id": ""}, 0, "Sessions found: 0"),
        (lambda chat, turn: {"session_id": chat}, CHATS, "21, by session_id"),
        (lambda chat, turn: {"session_id": "", "user": chat}, CHATS, "21, by user"),
        (lambda chat, turn: {"metadata": {"user_id": chat}}, CHATS, "21, by metadata.user_id"),
        (lambda chat, turn: {"user": "bot"}, 0, "Dominant values of user"),
        (lambda chat, turn: {"prompt_cache_key": chat % 3}, 0, "3, with 100.0% of the requests"),
        (lambda chat, turn: {"session_id": max(chat, 7)}, 13, "routed by prefix: 40"),
        (lambda chat, turn: {"session_id": f"{chat}.{turn}"}, 0, "occur once"),
    ],
)
def test_identifier_does_not_inflate_the_saving(save, query, identify, sessions, note):
    plan = query("plan", save(*make_chats(identify)), *FLEET)
    assert count_saved_tokens(plan) == 0
    assert plan["sessions"] == sessions
    assert note in " ".join(plan["notes"])
    assert plan["busiest_engine_share"] < 0.2
    assert not list_warnings(plan)


def test_sticky_routing_does_not_follow_a_constant(save, query):
    log = save(*make_chats(lambda chat, turn: {"user": "bot"}))
    assert count_saved_tokens(query("plan", log, *FLEET, "--routing=sticky")) == 0
    assert count_saved_tokens(query("plan", log, *FLEET, "--engines=3")) > 0


def test_long_conversations_stay_sessions_and_uneven_load_gets_a_warning(save, query):
    turns = product(range(1, 21), "abc")
    rows = [{"session_id": name, "prompt": name * 1_024 * turn} for turn, name in turns]
    plan = query("plan", save(*rows), *FLEET)
    assert (plan["sessions"], plan["engines"]["routing"]) == (3, "sticky")
    assert plan["busiest_engine_share"] == pytest.approx(1 / 3)
    assert ["busiest engine gets 33.3%" in each for each in list_warnings(plan)] == [True]


@pytest.mark.parametrize(
    "state",
    [
        lambda n: {"prompt_tokens": n},
        lambda n: {"input_tokens": str(n)},
        lambda n: {"input_length": n},
        lambda n: {"usage": {"prompt_tokens": n, "cache_read_input_tokens": 900}},
        lambda n: {"response": {"body": {"usage": {"input_tokens": n}}}},
        lambda n: {"response": json.dumps({"usage": {"prompt_tokens": n}})},
        lambda n: {"usage": {"input_tokens": 4, "cache_read_input_tokens": n - 4}},
        lambda n: {"usage_details": {"input": n - 9, "input_cached_tokens": 9, "output": 50}},
        lambda n: {"response": {"body_raw": f'data: {{"usage": {{"input_tokens": {n}}}}}\n\ndata'}},
    ],
)
@pytest.mark.parametrize(
    ("stated", "warnings"), [((1_100, 950), 0), ((3_000, 3_000), 1), ((500, 1_500), 1)]
)
def test_count_is_compared_with_the_stated_tokens(save, query, state, stated, warnings):
    plan = query("plan", save(PROMPT, *(PROMPT | state(n) for n in stated)), "--capacity=1GiB")
    assert f"state {sum(stated):,} prompt tokens, and 2,000 were counted" in " ".join(plan["notes"])
    assert len(list_warnings(plan)) == warnings


def test_stated_tokens_cover_all_prompts_of_a_batch(save, query):
    log = save({"prompt": [PROMPT["prompt"]] * 3, "usage": {"prompt_tokens": 3_000}})
    assert query("plan", log)["trace"]["differing_tokens"] == 0


def test_stated_tokens_expose_a_wrong_block_size(save, query):
    log = save({"hash_ids": [1, 2, 3, 4], "usage": {"prompt_tokens": 64}})
    assert len(list_warnings(query("plan", log, "--block-tokens=512"))) == 1


@pytest.mark.parametrize("flags", [[], ["--json"]])
def test_report_has_the_guesses_but_nothing_from_the_log(save, capsys, tmp_path, flags):
    request = {"prompt": "secret " * 300, "model": "secret", "user": "secret", "prompt_tokens": 9}
    rows = [request] * 5 + [request | {"user": "secret2"}] * 2
    rows += [request | {"timestamp": "secret"}, {"call_type": "secret_embedding"}]
    rows += [{"input": [{"type": "secret"}]}]
    page = tmp_path / "plan.html"
    log = save(*rows, name="secret.jsonl")
    assert run(["plan", log, *FLEET, "--skip-unreadable", f"--report={page}", *flags]) == 0
    for report in (capsys.readouterr().out, page.read_text()):
        assert "secret" not in report
        for guess in ("7 as prompt text", "skipped: 2", "calls: 1", "found: 1", "busiest", "8b"):
            assert guess in report
