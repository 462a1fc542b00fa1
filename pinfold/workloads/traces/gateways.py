"""Reads what gateways and tracing tools record around a request: its kind, outcome and usage."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import suppress
from typing import Any, Final

from pinfold.workloads.traces.files import Row

_ENVELOPES: Final = (
    "model_parameters",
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
    r"|count_tokens|file|batch|get_|delete_|list_"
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
_TOTAL_FIELDS: Final = ("prompt_tokens", "promptTokens", "input_length")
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


def unwrap_request(record: Row) -> Row:
    """Return a record with the fields of its request at the top level, and without nulls."""
    row = {name: value for name, value in record.items() if value is not None}
    if row.get("type") == "GENERATION" and "input" in row:
        row["input"] = _decode_json(row["input"])
        if isinstance(row["input"], list) and not _has_responses_items(row["input"]):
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
    # The input of a tool or a chain can have any field.
    return row | {name: record[name] for name in ("type", "run_type") if record.get(name)}


def _has_responses_items(items: list[Any]) -> bool:
    return any(isinstance(item, dict) and "role" not in item for item in items)


def _decode_json(value: Any) -> Any:
    """Decode an object or a list that an export has stored as a string."""
    if isinstance(value, str) and value.lstrip().startswith(("{", "[")):
        with suppress(ValueError):
            return json.loads(value)
    return value


def is_model_call(row: Row, *, has_prompt: bool) -> bool:
    """Return whether a model generated text for this row, as far as the row shows."""
    if row.get("type") in _OTHER_OBSERVATIONS or row.get("run_type", "llm") != "llm":
        return False
    if "call_type" in row:
        is_gateway_hit = str(row.get("cache_hit")).lower() == "true"
        if is_gateway_hit or _OTHER_CALL.search(str(row["call_type"])):
            return False
    if row.get("method") in ("GET", "HEAD", "OPTIONS", "DELETE") or _has_failed(row):
        return False
    if "messages" not in row and "embed" in str(row.get("model")).lower():
        return False
    paths = [row[name].partition("?")[0] for name in _URL_FIELDS if isinstance(row.get(name), str)]
    if any(map(_OTHER_PATH.search, paths)):
        return False
    if has_prompt or not paths or "method" not in row:
        return True
    return any(map(_GENERATION_PATH.search, paths))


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
