"""`pinfold plan` on each log format, with engines' caches, and compared with `pinfold replay`."""

import json
import random
import sys

import pytest

from pinfold.cli.root import run
from pinfold.workloads.traces.prompts import PromptHasher
from pinfold.workloads.traces.reader import read_trace, sort_by_timestamp

SECRET = "secret "
TEXT = SECRET * 300
CHAT = [{"role": "user", "content": TEXT}]


def make_dynamo_event(hashes, received=0):
    replay = {
        "trace_block_size": 16,
        "input_length": 16 * len(hashes),
        "input_sequence_hashes": hashes,
    }
    request = {"request_received_ms": received, "replay": replay}
    return {"schema": "dynamo.request.trace.v1", "event_type": "request_end", "request": request}


def make_sessions(block_tokens):
    """Interleave 12 growing conversations that share their first block."""
    rng = random.Random(1)
    prompts = {}
    for time in range(100):
        session = rng.randrange(12)
        ids = prompts.setdefault(session, [0])
        ids += [rng.getrandbits(60) for _ in range(rng.randint(1, 4))]
        tokens = len(ids) * block_tokens
        yield {"timestamp": time, "session_id": session, "input_length": tokens, "hash_ids": [*ids]}


@pytest.mark.parametrize(
    "record",
    [
        {"prompt": TEXT},
        {"input": TEXT, "output": SECRET},
        {"prompt": list(range(520))},
        {"messages": CHAT},
        {"body": {"messages": [{"role": "user", "content": [{"type": "text", "text": TEXT}]}]}},
        {"event": make_dynamo_event(list(range(33)))},
        {
            "block_size": 256,
            "hash_id_scope": "global",
            "requests": [{"in": 520, "hash_ids": [1, 2]}],
        },
    ],
)
def test_repeated_request_hits_in_each_format(save, query, tmp_path, record):
    page = tmp_path / "plan.html"
    plan = query("plan", save(record, record), "--report", page)
    assert (plan["chunks"], plan["unbounded_hit_rate"]) == (4, 0.5)
    assert SECRET not in str(plan) + page.read_text()
    assert ("4 UTF-8 bytes" in page.read_text()) == (SECRET in str(record))


@pytest.mark.parametrize(
    "field", ["model", "cache_salt", "lora_path", "tools", "system", "system_prompt"]
)
def test_field_separates_equal_prompts(save, query, field):
    log = save(*({"messages": CHAT, field: value} for value in "abab"))
    assert query("plan", log)["unbounded_hit_rate"] == 0.5


@pytest.mark.parametrize(
    ("record", "name"),
    [
        ({"prompt": TEXT, "delay": 5}, "session_id"),
        ({"prompt": TEXT, "delay": -1, "session_id": 1}, "delay"),
        ({"hash_ids": [1], "wait_for": ["a"]}, "wait_for"),
        ({"hash_ids": [1], "block_size": 64}, "block_size"),
        ({"input": TEXT, "previous_response_id": "a"}, "previous_response_id"),
        ({"messages": [{"role": "user", "content": [{"type": "image_url"}]}]}, "image_url"),
        ({"prompt": TEXT, "history": [[TEXT, TEXT]]}, "history"),
        ({"input": TEXT, "chat_history": CHAT}, "chat_history"),
        ({"messages": [TEXT]}, "messages[0]"),
        (make_dynamo_event([]) | {"request": {}}, "input_sequence_hashes"),
        (TEXT, "JSON object"),
    ],
)
def test_refusal_names_line_and_field_but_no_text(save, capsys, record, name):
    assert run(["plan", save({"prompt": TEXT}, record)]) == 2
    message = capsys.readouterr().err.partition("log.jsonl:2: ")[2]
    assert name in message
    assert SECRET not in message


@pytest.mark.parametrize("field", ["images", "conversation", "history"])
def test_hashes_already_cover_the_prompts_other_parts(save, query, field):
    record = {"hash_ids": [1, 2], "input_length": 1024, field: ["a"]}
    assert query("plan", save(record, record))["unbounded_hit_rate"] == 0.5


@pytest.mark.parametrize("first", ['7, 8], "timestamp": 5}', "[INFO] started", "Log, 2 March"])
def test_bad_first_line_is_reported_with_its_number(tmp_path, capsys, first):
    path = tmp_path / "log.jsonl"
    path.write_text(f"{first}\n{json.dumps({'prompt': TEXT})}\n")
    assert run(["plan", str(path)]) == 2
    assert "log.jsonl:1: not JSON" in capsys.readouterr().err


@pytest.mark.parametrize("start", [{}, {"timestamp": 7}])
def test_delays_interleave_sessions(save, start):
    log = save(
        {"session_id": "a", "hash_ids": [1], **start},
        {"session_id": "a", "hash_ids": [3], "delay": 10},
        {"session_id": "a", "hash_ids": [5], "delay_ms": 10},
        {"session_id": "b", "hash_ids": [2], **start},
        {"session_id": "b", "hash_ids": [4], "delay": 15},
    )
    assert [each.hash_ids[0] for each in sort_by_timestamp(read_trace(log))] == [1, 2, 3, 4, 5]


def test_message_metadata_is_not_part_of_the_prompt(save, query):
    log = save(*({"messages": [CHAT[0] | {"id": number}, *CHAT]} for number in range(2)))
    assert query("plan", log)["unbounded_hit_rate"] == 0.5


def test_qwen_turns_join_their_parents_session(save):
    parents = {1: -1, 2: -1, 3: 1, 4: 3}
    rows = [{"chat_id": n, "parent_chat_id": parents[n], "hash_ids": [n]} for n in parents]
    first, other, second, third = (each.session for each in read_trace(save(*rows)))
    assert first == second == third != other


def test_million_token_recording_is_read_by_arrival(save):
    long = make_dynamo_event([2**64 - n for n in range(62_500)], received=1)
    log = save(make_dynamo_event([1], received=2), long | {"event_type": "tool_start"}, long)
    assert [each.tokens for each in sort_by_timestamp(read_trace(log))] == [10**6, 16]


def test_tokenizer_and_its_chat_template_count_tokens(save, tmp_path):
    transformers = pytest.importorskip("transformers")
    tokenizers = pytest.importorskip("tokenizers")
    words = tokenizers.Tokenizer(tokenizers.models.WordLevel({"?": 0, "secret": 1}, "?"))
    words.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    template = "{% for each in messages %}{{ each.role }} {{ each.content }}{% endfor %} reply"
    tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, chat_template=template)
    tokenizer.save_pretrained(tmp_path)
    log = save({"prompt": TEXT}, {"messages": CHAT})
    assert [each.tokens for each in read_trace(log, hasher=PromptHasher(str(tmp_path)))] == [
        300,
        302,
    ]


@pytest.mark.parametrize("routing", ["sticky", "round-robin"])
def test_saving_equals_a_plain_simulation(save, query, routing):
    requests = list(make_sessions(128))
    sessions = list(dict.fromkeys(request["session_id"] for request in requests))
    engines = [[], [], []]
    shared = set()
    alone = 0
    together = 0
    for number, request in enumerate(requests):
        ids = request["hash_ids"]
        own = engines[
            (sessions.index(request["session_id"]) if routing == "sticky" else number) % 3
        ]
        hits = len(set(ids) & set(own))
        alone += 128 * hits
        together += max(128 * hits, len(set(ids) & shared) // 2 * 256)
        own[:] = list(dict.fromkeys(ids + own))[:32]
        shared.update(ids)
    flags = f"--engines 3 --engine-cache 512MiB --capacity 1TiB --routing {routing}".split()
    plan = query("plan", save(*requests), *flags)
    assert plan["engine_hit_tokens"] == alone
    assert plan["rows"][0]["saved_tokens"]["lru"] == together - alone > 0


def test_prefix_routing_spreads_prompts_and_finds_them(save, query):
    """Each engine holds one of the three prompts, which share a system prompt."""
    rows = [{"input_length": 4096, "hash_ids": [0, *[name] * 7]} for name in "abccbaab"]
    plan = query("plan", save(*rows), "--engines", 3, "--engine-cache", "512MiB")
    assert plan["engine_hit_tokens"] == 5 * 4096


def test_report_leads_with_the_smallest_capacity_that_saves_as_much(save, capsys):
    flags = ["--engines=1", "--engine-cache=512MiB"]
    flags += [f"--capacity={size}" for size in ("1GiB", "1TiB", "2TiB")]
    assert run(["plan", save(*make_sessions(512)), *flags]) == 0
    assert capsys.readouterr().out.startswith("With 1TiB ")


def test_report_leads_with_no_saving_and_shows_progress(save, capsys, monkeypatch):
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    assert run(["plan", save(*make_sessions(512)), "--engines=1", "--engine-cache=1TiB"]) == 0
    output = capsys.readouterr()
    assert "saves no prefill" in output.out.splitlines()[0]
    for label in ("Reading", "Simulating"):
        assert any(label in line and "100%" in line for line in output.err.splitlines())


@pytest.mark.parametrize(
    ("block_tokens", "flags"), [(512, "--model 70b --capacity 16GiB"), (128, "--capacity 2GiB")]
)
def test_replay_agrees_with_plan(save, query, block_tokens, flags):
    arguments = [save(*make_sessions(block_tokens)), *flags.split(), "--policy", "lru"]
    plan = query("plan", *arguments)
    replay = query("replay", "--embedded", "--no-bytes", "--trace", *arguments)
    assert replay["hit_rate"] == pytest.approx(plan["rows"][0]["hit_rates"]["lru"], abs=0.02)
    assert replay["hit_rate"] < plan["unbounded_hit_rate"] - 0.1


def test_replay_agrees_with_plan_on_long_prompts(save, query):
    """A running request holds its chunks, so a long prompt displaces more valuable ones."""
    popular = [range(start, start + 10) for start in range(0, 80, 10)]
    prompts = []
    for start in range(200, 1_400, 200):
        prompts += [*popular, *popular, range(start, start + 112)]
    log = save(*({"hash_ids": [*ids], "block_size": 256} for ids in prompts))
    arguments = [log, "--capacity", "4GiB", "--policy", "adaptive"]
    planned = query("plan", *arguments)["rows"][0]["hit_rates"]["adaptive"]
    replay = query("replay", "--embedded", "--no-bytes", "--trace", *arguments)
    assert replay["hit_rate"] == pytest.approx(planned, abs=0.02)


@pytest.mark.traces
def test_plan_is_near_dynamos_recorded_hit_rate(traces, query):
    recording = traces / "dynamo_request_trace.jsonl.gz"
    if not recording.exists():
        pytest.skip(f"{recording} is absent")
    assert query("plan", recording)["unbounded_hit_rate"] == pytest.approx(0.76, abs=0.06)


SHORTENED = f"{TEXT[:1024]}...{TEXT[-1024:]}"


@pytest.mark.parametrize(
    "record",
    [
        {"text": SHORTENED},
        {"text": ["whole", SHORTENED]},
        {"input_ids": [1] * 1024 + ["..."] + [2] * 1024},
        {"messages": [{"role": "user", "content": [{"type": "text", "text": SHORTENED}]}]},
    ],
)
def test_prompt_that_sglang_shortened_is_refused(save, capsys, record):
    assert run(["plan", str(save(record))]) == 2
    assert "--log-requests-level 3" in capsys.readouterr().err


def test_prompt_with_an_ellipsis_of_its_own_is_read(save):
    assert run(["plan", str(save({"text": f"{SHORTENED} "}, {"text": "..."}))]) == 0
