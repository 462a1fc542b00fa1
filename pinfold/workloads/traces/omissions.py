"""Refuses a prompt that a logger has truncated, masked or left out, and names the cause."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from typing import Any, Final

from pinfold.workloads.traces.chats import convert_to_chat, detect_chat_api
from pinfold.workloads.traces.files import BadRecord, Row
from pinfold.workloads.traces.gateways import Gateway

TEMPLATE_TOKENS_MAX: Final = 256
"""The tokens that a chat template may add to a prompt."""
SGLANG_KEPT: Final = 1_024
"""The characters or tokens that SGLang's default log level keeps at each end of a long value."""

_RENDERED_FIELDS: Final = ("messages", "prompt", "system", "tools", "documents")
_LEFT_OUT: Final = {
    Gateway.LITELLM: (
        "LiteLLM left out the prompt: set store_prompts_in_spend_logs and export the column "
        "proxy_server_request, or use the payloads of a logging callback"
    ),
    Gateway.LANGFUSE: (
        "Langfuse left out the prompt: export the field group io, and let the application record "
        "its input (capture_input)"
    ),
}
_MARKERS: Final = {
    r"\(litellm_truncated (skipped )?\d": (
        "LiteLLM truncated the prompt: raise MAX_STRING_LENGTH_PROMPT_IN_DB"
    ),
    r"(?s)\A.{1000}\.\.\. \(truncated \d+ chars\)\Z": (
        "LiteLLM truncated the prompt: upgrade it, and raise MAX_STRING_LENGTH_PROMPT_IN_DB"
    ),
    r"\.\.\.truncated by litellm, [a-z ]+\Z": (
        "LiteLLM truncated the prompt for this logger: use a callback that keeps whole payloads"
    ),
    r"\[base64_data truncated: \d": (
        "LiteLLM truncated base64 data: set MAX_BASE64_LENGTH_FOR_LOGGING to 0, unless it is an "
        "image or audio, which cannot be counted"
    ),
    r"\Aredacted(-by-litellm\Z| by litellm\.)": (
        "LiteLLM redacted the prompt: unset turn_off_message_logging and mask_input"
    ),
    r"\Adefault-message-value\Z": "LiteLLM left out the prompt, as it does for this type of call",
    r"\A<truncated due to size exceeding limit>\Z": (
        "Langfuse's SDK truncated the prompt: raise LANGFUSE_MAX_EVENT_SIZE_BYTES"
    ),
    r"\[TRUNCATED: Field exceeded size limit\]\Z": (
        "Langfuse truncated the prompt, which was too large for its database"
    ),
    r"\A@@@langfuseMedia:\S*source=field_size_limit": (
        "Langfuse left out the prompt, and kept it as a media file: raise "
        "LANGFUSE_OBSERVATION_FIELD_SIZE_LIMIT_BYTES"
    ),
    r"@@@langfuseMedia:type=\w": (
        "Langfuse left out an image or another media file, and only text can be counted"
    ),
    r"\A<fully masked due to": "Langfuse masked the prompt: repair the SDK's mask function",
    r'\A"?<not serializable ': "Langfuse left out a prompt that its SDK could not serialize",
}
"""What gateways write in place of text. A prompt that only mentions a marker should not match."""
_LANGFUSE_TEXTS: Final = {
    r"\.\.\.\[truncated\]\Z": (
        "Langfuse truncated the prompt to a preview: use an export, or raise "
        "LANGFUSE_SERVER_SIDE_IO_CHAR_LIMIT"
    ),
    r"""\A\s*(\[\s*)*\{\s*["']""": (
        "the input is truncated or invalid JSON: record JSON, and check limits such as "
        "OTEL_ATTRIBUTE_VALUE_LENGTH_LIMIT"
    ),
    r"(?i)\A[\W_]*(redacted|masked|\*\*\*)[\W_]*\Z": (
        "the prompt was masked: remove the mask function of Langfuse's SDK"
    ),
}
"""These apply only to a whole input. Inside a message, a tool may have written the same."""


def check_prompt_is_whole(row: Row, gateway: Gateway | None, stated_tokens: int) -> None:
    """Raise `BadRecord` if a row shows that it lacks some of the text that the model got."""
    rendered = [row[name] for name in _RENDERED_FIELDS if name in row]
    if _is_shortened_by_sglang([*rendered, row.get("prompt_token_ids")]):
        raise BadRecord(
            f"SGLang shortened the prompt to {2 * SGLANG_KEPT:,} characters or tokens: "
            "log with --log-requests-level 3"
        )
    for text in dict.fromkeys(_list_strings(rendered)):
        _refuse_markers(text, _MARKERS)
    if gateway is None:
        return
    prompt = row.get("messages", row.get("prompt"))
    if _is_empty(prompt):
        raise BadRecord(_LEFT_OUT[gateway])
    if gateway is Gateway.LANGFUSE and isinstance(prompt, str):
        _refuse_markers(prompt, _LANGFUSE_TEXTS)
    # No tokenizer makes more tokens than bytes.
    size = len(json.dumps(rendered, ensure_ascii=False).encode(errors="replace"))
    if stated_tokens > size + TEMPLATE_TOKENS_MAX:
        if detect_chat_api(row):
            convert_to_chat(row)  # which may raise a more exact cause
        raise BadRecord(
            f"{gateway.value} states {stated_tokens:,} prompt tokens, but has only {size:,} bytes: "
            "text was truncated or masked, or instructions, earlier turns or images were left out"
        )


def _is_shortened_by_sglang(value: Any) -> bool:
    if isinstance(value, dict):
        return any(map(_is_shortened_by_sglang, value.values()))
    if not isinstance(value, str | list):
        return False
    if value[SGLANG_KEPT:-SGLANG_KEPT] in ("...", ["..."]):
        return True
    return isinstance(value, list) and any(
        _is_shortened_by_sglang(item) for item in value if type(item) is not int
    )


def _refuse_markers(text: str, markers: dict[str, str]) -> None:
    for pattern, cause in markers.items():
        if re.search(pattern, text):
            raise BadRecord(cause)


def _list_strings(values: list[Any]) -> Iterator[str]:
    for value in values:
        if isinstance(value, str):
            yield value
        elif isinstance(value, dict):
            yield from _list_strings(list(value.values()))
        elif isinstance(value, list):
            yield from _list_strings(value)


def _is_empty(prompt: Any) -> bool:
    """Return whether a prompt has nothing but the roles and types of its messages."""
    if isinstance(prompt, dict):
        return _is_empty([value for name, value in prompt.items() if name not in ("role", "type")])
    if isinstance(prompt, list):
        return all(map(_is_empty, prompt))
    return prompt in (None, "")
