"""`pinfold plan` on rows with the fields and markers of LiteLLM 1.115 and of Langfuse's exports."""

import json

import pytest

from pinfold.cli.root import run
from pinfold.workloads.traces.reader import read_trace

TEXT = "secret " * 300
TOOL = {"type": "function", "function": {"name": "read", "parameters": {"type": "object"}}}
CALLS = {"tool_calls": [{"id": "1", "function": {"name": "read", "arguments": TEXT}}]}
REPLY = {"role": "assistant", "content": ""}
SYSTEM = [{"type": "text", "text": text} for text in ("x-anthropic-billing-header: 1", TEXT)]


def chat(text=TEXT):
    return [{"role": "user", "content": text}]


ITEMS = [*chat(), {"type": "function_call_output", "call_id": "1", "output": TEXT}]


def observation(value, **fields):
    return {"type": "GENERATION", "level": "DEFAULT", "input": value} | fields


def callback(messages, **fields):
    return {"call_type": "acompletion", "status": "success", "messages": messages} | fields


def spend_row(request, **fields):
    return callback("{}", proxy_server_request=json.dumps(request), **fields)


ALIASED = {"model": "alias", "messages": chat()}
MODEL_FIELDS = ["model", "provided_model_name", "providedModelName", "internalModelId"]


@pytest.mark.parametrize(
    ("row", "field"),
    [(spend_row(ALIASED), "model"), *[(observation(ALIASED), name) for name in MODEL_FIELDS]],
)
def test_models_share_no_prefix(save, query, row, field):
    plan = query("plan", save(*(row | {field: model} for model in "abab")))
    assert plan["unbounded_hit_rate"] == 0.5
    assert not plan["trace"]["missing_fields"]


@pytest.mark.parametrize(
    "other",
    [
        observation(chat(), level="ERROR"),
        observation(None, level="ERROR"),
        observation(chat(), metadata={"cache_hit": "true"}),
        observation([TEXT], provided_model_name="text-embedding-3-small"),
        spend_row({}, status="failure", call_type=""),
        spend_row({}, call_type="acancel_responses"),
    ],
)
def test_only_calls_that_a_model_answered_count(save, other):
    assert len(list(read_trace(save(other, observation(chat(), level="WARNING"))))) == 1


@pytest.mark.parametrize(
    ("row", "request_"),
    [
        (observation(json.dumps(json.dumps(chat()))), {"messages": chat()}),
        (observation(json.dumps(TEXT)), {"prompt": TEXT}),
        (observation(TEXT, modelParameters={"system": "openai.chat"}), {"prompt": TEXT}),
        (observation({"input": ITEMS, "tool_choice": "auto"}), {"input": ITEMS}),
        (
            observation([*chat(), {"role": "tool", "content": TOOL}]),
            {"messages": chat(), "tools": [TOOL]},
        ),
        (
            observation(chat(), modelParameters={"tools": json.dumps([TOOL])}),
            {"messages": chat(), "tools": [TOOL]},
        ),
        (observation([REPLY | {"additional_kwargs": CALLS}]), {"messages": [REPLY | CALLS]}),
        (callback(TEXT), {"prompt": TEXT}),
        (callback(ITEMS, call_type="aresponses"), {"input": ITEMS}),
        (
            callback([{"role": "system", "content": SYSTEM}], call_type="anthropic_messages"),
            {"system": SYSTEM, "messages": []},
        ),
    ],
)
def test_exported_row_equals_its_request(save, row, request_):
    exported, plain = read_trace(save(row, request_))
    assert exported == plain


CUT = f"{TEXT}... (litellm_truncated skipped 99 chars. A note.) ...{TEXT}"
PARTS = [{"role": "user", "parts": [{"type": "text", "content": TEXT}]}]
MEDIA = "@@@langfuseMedia:type=text/plain|id=1|source={}@@@"


@pytest.mark.parametrize(
    ("row", "cause"),
    [
        (spend_row({}), "store_prompts_in_spend_logs"),
        (spend_row({"messages": chat(CUT)}), "MAX_STRING_LENGTH_PROMPT_IN_DB"),
        ({"messages": chat(), "tools": [{"description": CUT}]}, "MAX_STRING_LENGTH_PROMPT_IN_DB"),
        (spend_row({"prompt": f"{TEXT[:1000]}... (truncated 5 chars)"}), "upgrade"),
        (callback(f"{chat()}...truncated by litellm, this logger"), "for this logger"),
        (callback(chat("[base64_data truncated: 2KB]")), "MAX_BASE64_LENGTH_FOR_LOGGING"),
        (callback(chat("redacted-by-litellm")), "turn_off_message_logging"),
        (callback(chat("default-message-value")), "this type of call"),
        (callback(chat(), call_type="agenerate_content"), "generate_content"),
        *[(observation(empty), "group io") for empty in (None, "", "null", "[]", {}, chat(""))],
        (observation("<truncated due to size exceeding limit>"), "LANGFUSE_MAX_EVENT_SIZE_BYTES"),
        (observation(f"{TEXT}[TRUNCATED: Field exceeded size limit]"), "database"),
        (observation(f"{TEXT}...[truncated]"), "LANGFUSE_SERVER_SIDE_IO_CHAR_LIMIT"),
        (observation(MEDIA.format("field_size_limit")), "FIELD_SIZE_LIMIT_BYTES"),
        (observation(chat(MEDIA.format("bytes"))), "media file"),
        (observation("<fully masked due to failed mask function>"), "mask function"),
        (observation("[REDACTED]"), "mask function"),
        (observation('"<not serializable object of type: A>"'), "serialize"),
        (observation(json.dumps(chat())[:500]), "truncated or invalid JSON"),
        (observation(chat(), usage_details={"input": 9_000}), "states 9,000 prompt tokens"),
        (observation(PARTS, inputUsage=9_000), "has parts"),
        ({"messages": [*chat(), {"role": "user", "text": TEXT}]}, "[1] has no content"),
        ({"messages": [*chat(), {"role": "assistant", "blocks": [TEXT]}]}, "[1] has no content"),
        (observation({"contents": "Hi"}), "contents"),
        (observation({"input": "Why?", "context": TEXT}), "context"),
        ({"provided_model_name": "a", "input": TEXT}, "known type"),
        ({"bookmarked": False, "input": TEXT}, "export the observations"),
    ],
)
def test_incomplete_prompt_is_refused_with_its_cause(save, capsys, row, cause):
    assert run(["plan", save(observation(chat()), row)]) == 2
    message = capsys.readouterr().err.partition("log.jsonl:2: ")[2]
    assert cause in message
    assert "secret" not in message


@pytest.mark.parametrize(
    "text",
    [
        "Why do I see litellm_truncated and redacted-by-litellm?",
        "A tool's output...[truncated]",
        "A tool's output... (truncated 5 chars)",
        "\u9f98" * 1_000,
    ],
    ids=range(4),
)
def test_whole_prompt_is_not_mistaken_for_a_cut_one(save, text):
    (request,) = read_trace(save(observation(chat(text), inputUsage=len(text.encode()))))
    assert request.tokens >= len(text) // 4


def test_export_without_models_or_outcomes_gets_a_warning(save, query):
    notes = " ".join(query("plan", save({"type": "GENERATION", "input": chat()}))["notes"])
    assert "rows have no model" in notes
    assert "rows have no level" in notes
