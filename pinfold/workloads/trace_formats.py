"""Converts the records of each trace format to flat rows with Mooncake's field names."""

from __future__ import annotations

from typing import Any, Final

from pinfold.workloads.trace_file import BadRecord

Row = dict[str, Any]

_ALIASES: Final = {
    "timestamp": ("created_time", "timestamp_ms", "created_at", "created", "time", "ts"),
    "delay": ("delay_ms",),
    "input_length": ("input_tokens",),
    "output_length": ("output_tokens",),
    "session_id": ("conversation_id", "prompt_cache_key", "user"),
    "prompt": ("prompt_token_ids", "input_ids", "input", "text_input", "text"),
    "system": ("instructions", "system_prompt"),
    "tools": ("functions",),
}
_ENVELOPES: Final = ("request", "body", "payload", "extra_body")
"""The fields in which logs and batch files nest a request's fields, outermost first."""

_ORDER_FIELDS: Final = dict.fromkeys(
    ("wait_for", "dependencies", "tool_wait_ms", "not_before_ms"),
    "use the original recording, or replace it with a timestamp",
)
"""Fields that change the order of requests in a way that is not modeled, with the remedy."""

_PROMPT_FIELDS: Final = {
    **dict.fromkeys(
        (
            "previous_response_id",
            "conversation",
            "history",
            "chat_history",
            "truncate_prompt_tokens",
            "chat_template",
            "suffix",
        ),
        "log the whole prompt as the engine sees it",
    ),
    **dict.fromkeys(
        (
            "prompt_embeds",
            "multi_modal_data",
            "image",
            "images",
            "image_data",
            "audio_data",
            "video_data",
        ),
        "only text can be counted, so log block hashes",
    ),
}
"""Likewise for a request's prompt. Block hashes already include their effect."""


def list_rows(record: Row, line: int) -> list[Row]:
    """Return one row for each request in a record. Raises `BadRecord`."""
    event = record["event"] if isinstance(record.get("event"), dict) else record
    if str(event.get("schema")).startswith("dynamo.") or _is_dynamo_payload(event):
        rows = _convert_dynamo_event(event)
    elif isinstance(record.get("requests"), list):
        rows = _convert_session(record, line)
    else:
        rows = [record]
    return [each for row in rows for each in _split_batch(_normalize_row(row))]


def _normalize_row(row: Row) -> Row:
    for name in _ENVELOPES:
        if isinstance(row.get(name), dict):
            row = row | row[name]
    row = {name: value for name, value in row.items() if value is not None}
    unsupported = _ORDER_FIELDS if "hash_ids" in row else _ORDER_FIELDS | _PROMPT_FIELDS
    for name, remedy in unsupported.items():
        if row.get(name):
            raise BadRecord(f"the field {name} is not supported: {remedy}")
    for name, aliases in _ALIASES.items():
        for alias in aliases:
            if alias in row:
                row.setdefault(name, row[alias])
    return row


def _split_batch(row: Row) -> list[Row]:
    """Split a completion request that has several prompts."""
    prompts = row.get("prompt")
    if "hash_ids" in row or not prompts or not isinstance(prompts, list):
        return [row]
    if all(isinstance(prompt, str | list) for prompt in prompts):
        return [row | {"prompt": prompt} for prompt in prompts]
    return [row]


def _is_dynamo_payload(event: Row) -> bool:
    return event.get("event_type") == "request_payload"


def _convert_dynamo_event(event: Row) -> list[Row]:
    if "event_type" not in event:
        raise BadRecord(
            f"the schema {event['schema']!r:.40} is not supported: use the original recording"
        )
    if event["event_type"] != "request_end":
        return []
    request = _get_object(event, "request")
    replay = _get_object(request, "replay")
    if "input_sequence_hashes" not in replay:
        raise BadRecord("the field request.replay.input_sequence_hashes is missing")
    context = _get_object(event, "agent_context")
    row = {
        # Events are written when a request ends, but the cache sees it when it arrives.
        "timestamp": request.get("request_received_ms", event.get("event_time_unix_ms")),
        "session_id": context.get("trajectory_id") or context.get("session_id"),
        "hash_ids": replay["input_sequence_hashes"],
        "input_length": replay.get("input_length"),
        "block_size": replay.get("trace_block_size"),
    }
    return [request | row]


def _convert_session(session: Row, line: int) -> list[Row]:
    """Convert a session of kv-cache-tester, which lists its requests."""
    rows = []
    for request in session["requests"]:
        if not isinstance(request, dict) or "requests" in request:
            raise BadRecord("requests must be a flat list of objects: a subagent is not supported")
        row = {
            "timestamp": request.get("t"),
            "session_id": line,
            "input_length": request.get("in"),
            "output_length": request.get("out"),
            "block_size": session.get("block_size"),
            "hash_id_scope": session.get("hash_id_scope", "local"),
        }
        rows.append(row | request)
    return rows


def _get_object(record: Row, name: str) -> Row:
    value = record.get(name) or {}
    if not isinstance(value, dict):
        raise BadRecord(f"{name} must be an object")
    return value
