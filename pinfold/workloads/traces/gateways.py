"""Reads what gateways and tracing tools record around a request: its kind, outcome and usage."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from enum import Enum
from typing import Any, Final

from pinfold.workloads.traces.files import BadRecord, Row


class Gateway(Enum):
    LITELLM = "LiteLLM"
    LANGFUSE = "Langfuse"


_MODEL_FIELDS: Final = (
    "provided_model_name",
    "providedModelName",
    "model",
    "model_id",
    "modelId",
    "internalModelId",
)
"""A gateway's name for the model that answered, or else its ID. Langfuse's differ by export."""
_LANGFUSE_TRACE_FIELDS: Final = frozenset({"bookmarked", "htmlPath"})
_OBSERVATION_FIELDS: Final = frozenset(
    {"parentObservationId", "parent_observation_id", "providedModelName", "provided_model_name"}
)
_REQUEST_TEXT_FIELDS: Final = (
    "messages",
    "prompt",
    "input",
    "system",
    "system_prompt",
    "instructions",
    "tools",
    "functions",
    "documents",
    "response_format",
    "text",
    "stop",
    "metadata",
    "extra_body",
    "extra_headers",
)
"""The fields of the known APIs that can have sentences."""
_PROVIDER: Final = re.compile(r"[a-z-]{2,20}(\.[a-z-]{2,20})+")
"""Langfuse's model parameter `system` can be a name such as openai.chat, which is no prompt."""
_SENTENCE: Final = re.compile(r"\w \w+ \w|[^\x00-\x7f]{8}")

_ENVELOPES: Final = (
    "model_parameters",
    "modelParameters",
    "proxy_server_request",
    "request",
    "request_body",
    "body",
    "payload",
    "inputs",
    "input",
    "extra_body",
)
"""The fields in which logs and batch files nest a request's fields, outermost first."""
_TEXT_ENVELOPES: Final = ("input", "inputs")
"""These are prompts if they are strings, even if they look like JSON."""

_URL_FIELDS: Final = ("url", "path", "endpoint", "request_path", "target_url")
_GENERATION_PATH: Final = re.compile(r"(completions|messages|responses|generate|chat)/?$")
_OTHER_PATH: Final = re.compile(
    r"(^|/)(embed(dings)?|rerank|score|classify|pooling|moderations|(count|input)_tokens"
    r"|(de)?tokenize|(images|audio)/\w+)/?$"
)
_OTHER_CALL: Final = re.compile(
    r"embed|rerank|moderation|image|video|speech|transcription|ocr|search|vector_store|mcp|tool"
    r"|count_tokens|file|batch|get_|delete_|list_|cancel_|fine_tuning|container|sandbox|skill"
    r"|assistant|create_thread|add_message|client_secret|ingest|run_code"
)
"""Matches LiteLLM's `call_type` of calls that generate no text."""
_OTHER_OBSERVATIONS: Final = (
    "SPAN",
    "EVENT",
    "AGENT",
    "TOOL",
    "CHAIN",
    "RETRIEVER",
    "EVALUATOR",
    "EMBEDDING",
    "GUARDRAIL",
)
"""Langfuse's values of `type`, other than GENERATION. They often repeat a model call's input."""
_STATUS_FIELDS: Final = ("status", "status_code", "response_status")
_FAILURE: Final = re.compile(r"[45]\d\d|failure|failed|error")

_USAGE_HOLDERS: Final = (
    "usage",
    "usage_details",
    "usageDetails",
    "response",
    "response_body",
    "body",
    "body_raw",
)
_STREAMED_USAGE: Final = re.compile(r'"usage":\s*(?=\{)')
_TOTAL_FIELDS: Final = ("prompt_tokens", "promptTokens", "inputUsage", "input_length")
_PARTIAL_FIELDS: Final = (
    "input_tokens",
    "input",
    "input_cached_tokens",
    "input_cache_read",
    "input_cache_creation",
    "cache_read_input_tokens",
    "cache_creation_input_tokens",
)
"""The Messages API and Langfuse count cached tokens apart from the rest of the prompt."""


def detect_gateway(record: Row) -> Gateway | None:
    if str(record.get("type")).strip().upper() == "GENERATION":
        return Gateway.LANGFUSE
    if "call_type" in record or "proxy_server_request" in record:
        return Gateway.LITELLM
    return None


def unwrap_request(record: Row) -> Row:
    """Return a record with the fields of its request at the top level, and without nulls."""
    gateway = detect_gateway(record)
    row = {name: value for name, value in record.items() if value is not None}
    if gateway is Gateway.LANGFUSE and "input" in row:
        row["input"] = _decode_input(row["input"])
        if isinstance(row["input"], list):
            row["messages"] = row.pop("input")
    for name in _ENVELOPES:
        inner = row.get(name) if name in _TEXT_ENVELOPES else _decode_json(row.get(name))
        if isinstance(inner, dict):
            del row[name]
            row |= {key: value for key, value in inner.items() if value is not None}
    if "messages" in row:
        row["messages"] = _decode_json(row["messages"])
        if row["messages"] == {}:  # LiteLLM's value for a column that it did not fill
            del row["messages"]
    if gateway is not None:
        _restore_request(row)
        # The request may name an alias that stands for several models.
        if models := [record[name] for name in _MODEL_FIELDS if record.get(name)]:
            row["model"] = models[0]
    # The input of a tool or a chain can have any field.
    return row | {name: record[name] for name in ("type", "run_type", "level") if record.get(name)}


def _decode_input(value: Any) -> Any:
    """Decode Langfuse's input, which both its SDK and its export may have encoded."""
    if isinstance(value, str) and (value.startswith('"') or value == "null"):
        with suppress(ValueError):
            value = json.loads(value)
    return _decode_json(value)


def _restore_request(row: Row) -> None:
    """Give a gateway's row the fields that its request had in its own API."""
    if isinstance(row.get("system"), str) and _PROVIDER.fullmatch(row["system"]):
        del row["system"]
    if "tools" in row:
        row["tools"] = _decode_json(row["tools"])
    if str(row.get("call_type")).endswith("anthropic_messages"):
        row.setdefault("system", [])  # identifies the Messages API
    messages = row.get("messages")
    if isinstance(messages, str) and not messages.startswith("[{"):  # else a list that was cut
        row.setdefault("input", row.pop("messages"))
    if not isinstance(messages, list):
        return
    if tools := [each["content"] for each in messages if _is_tool_definition(each)]:
        row["tools"] = tools
        row["messages"] = [each for each in messages if not _is_tool_definition(each)]
    if any(isinstance(each, dict) and "role" not in each for each in messages):
        row["input"] = row.pop("messages")  # items of the Responses API


def _is_tool_definition(message: Any) -> bool:
    """Langfuse's SDK can append each tool as a message that answers no call."""
    if not isinstance(message, dict) or message.get("role") != "tool" or "tool_call_id" in message:
        return False
    tool = message.get("content")
    return isinstance(tool, dict) and bool(tool.keys() & {"function", "input_schema", "parameters"})


def check_form_is_known(record: Row) -> None:
    """Raise `BadRecord` for a gateway's row of which only a part would be read."""
    if "input" in record and "type" not in record and record.keys() & _LANGFUSE_TRACE_FIELDS:
        raise BadRecord("a trace of Langfuse lacks the model's prompts: export the observations")
    if "generate_content" in str(record.get("call_type")):
        raise BadRecord("unknown format: LiteLLM's calls of generate_content cannot be counted")
    if detect_gateway(record) is not Gateway.LANGFUSE:
        if record.keys() & _OBSERVATION_FIELDS:
            raise BadRecord("an observation of Langfuse needs a known type, such as GENERATION")
        return
    request = _decode_input(record.get("input"))
    if not isinstance(request, dict):
        return
    unread = [name for name in request if name not in _REQUEST_TEXT_FIELDS]
    if request.keys() & {"messages", "prompt", "input", "text"}:
        unread = [name for name in unread if _SENTENCE.search(str(request[name]))]
    if unread:
        raise BadRecord(
            f"unknown format: the input has the fields {unread!r:.80}; record the request as "
            "Chat Completions, Messages or Responses"
        )


def list_missing_fields(row: Row, gateway: Gateway | None) -> list[str]:
    """Return the fields that an export omits, although they tell models and failed calls apart."""
    if gateway is None:
        return []
    outcome = "level" if gateway is Gateway.LANGFUSE else "status"
    return [name for name in ("model", outcome) if not row.get(name)]


def _decode_json(value: Any) -> Any:
    """Decode an object or a list that an export has stored as a string."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        with suppress(ValueError):
            return json.loads(value)
    return value


def is_model_call(row: Row, gateway: Gateway | None, *, has_prompt: bool) -> bool:
    """Return whether a model generated text for this row, as far as the row shows."""
    if row.get("type") in _OTHER_OBSERVATIONS or row.get("run_type", "llm") != "llm":
        return False
    if _OTHER_CALL.search(str(row.get("call_type", ""))):
        return False
    if gateway is not None and _is_gateway_hit(row):
        return False
    if gateway is Gateway.LANGFUSE and str(row.get("level")).strip().upper() == "ERROR":
        return False
    if row.get("method") in ("GET", "HEAD", "OPTIONS", "DELETE") or _has_failed(row):
        return False
    is_chat = "messages" in row and gateway is not Gateway.LANGFUSE  # which has any list there
    if not is_chat and "embed" in str(row.get("model")).lower():
        return False
    paths = [row[name].partition("?")[0] for name in _URL_FIELDS if isinstance(row.get(name), str)]
    if any(map(_OTHER_PATH.search, paths)):
        return False
    if has_prompt or not paths or "method" not in row:
        return True
    return any(map(_GENERATION_PATH.search, paths))


def _is_gateway_hit(row: Row) -> bool:
    """Return whether LiteLLM answered from its own cache. It tells Langfuse in `metadata`."""
    metadata = _decode_json(row.get("metadata"))
    holders = [row, metadata] if isinstance(metadata, dict) else [row]
    return any(str(holder.get("cache_hit")).lower() == "true" for holder in holders)


def _has_failed(row: Row) -> bool:
    """The retry of a failed call would otherwise count as a hit."""
    response = row.get("response")
    statuses = [row.get(name) for name in _STATUS_FIELDS]
    if isinstance(response, dict):
        statuses += [response.get(name) for name in _STATUS_FIELDS]
    return any(_FAILURE.fullmatch(str(status).lower()) for status in statuses)


def find_stated_tokens(row: Row) -> int:
    """Return the number of prompt tokens that a row states, or 0."""
    for usage in _list_usages(row):
        for name in _TOTAL_FIELDS:
            if tokens := _parse_count(usage.get(name)):
                return tokens
        # At the top level, `input` is the prompt.
        names = [name for name in _PARTIAL_FIELDS if name != "input" or usage is not row]
        if tokens := sum(_parse_count(usage.get(name)) for name in names):
            return tokens
    return 0


def _list_usages(holder: Row) -> Iterator[Row]:
    """Yield the objects that may have token counts, the most detailed first."""
    for name in _USAGE_HOLDERS:
        inner = _decode_json(holder.get(name))
        if isinstance(inner, dict):
            yield from _list_usages(inner)
        elif isinstance(inner, str) and (match := _STREAMED_USAGE.search(inner)):
            with suppress(ValueError):
                yield json.JSONDecoder().raw_decode(inner, match.end())[0]
    yield holder


def _parse_count(value: Any) -> int:
    if type(value) in (int, float, str):
        with suppress(ValueError, OverflowError):
            return max(0, min(int(float(value)), 2**63))
    return 0
