"""Turns the prompts and chat requests of a log into block hashes. No text is kept."""

from __future__ import annotations

import json
from collections.abc import Sequence
from contextlib import suppress
from hashlib import blake2b
from itertools import pairwise
from pathlib import Path
from typing import Any, Final, NamedTuple

from pinfold.workloads.trace_file import NO_PROMPT, BadRecord, TraceError
from pinfold.workloads.trace_formats import Row

CHARS_PER_TOKEN: Final = 4.0
PROMPT_BLOCK_TOKENS: Final = 16
"""Tokens per hash of a prompt, as in vLLM's own cache."""

_TEXT_PARTS: Final = ("text", "input_text", "output_text")
_MESSAGE_FIELDS: Final = ("name", "tool_calls", "function_call", "reasoning_content", "reasoning")
"""The fields besides role and content that templates render. Others are a log's own metadata."""
_TEMPLATE_FIELDS: Final[tuple[str, ...]] = (
    "tools",
    "documents",
    "reasoning_effort",
    "add_generation_prompt",
    "continue_final_message",
)


class HashedPrompt(NamedTuple):
    """A prompt's length, and the chained hashes of its whole blocks."""

    tokens: int
    hash_ids: tuple[int, ...]


def hash_to_id(value: object) -> int:
    return int.from_bytes(blake2b(ascii(value).encode(), digest_size=8).digest()) >> 1


class PromptHasher:
    """Counts tokens with `tokenizer` (a folder, file or model name), or estimates them."""

    def __init__(self, tokenizer: str = "", chars_per_token: float = CHARS_PER_TOKEN) -> None:
        self._tokenizer = _load_tokenizer(tokenizer) if tokenizer else None
        self.chars_per_token = chars_per_token
        self.has_estimated = False

    def hash_prompt(self, row: Row, block_tokens: int) -> HashedPrompt:
        """Hash a row's text, messages or token IDs. Raises `BadRecord`."""
        prompt = self._encode_prompt(row)
        items_per_token = 1.0
        if isinstance(prompt, str):
            self.has_estimated = True
            items_per_token = self.chars_per_token
        tokens = int(len(prompt) / items_per_token)
        bounds = [int(token * items_per_token) for token in range(0, tokens + 1, block_tokens)]
        hash_ids = []
        parent = 0
        for start, end in pairwise(bounds):
            parent = hash_to_id((parent, prompt[start:end]))
            hash_ids.append(parent)
        return HashedPrompt(tokens, tuple(hash_ids))

    def _encode_prompt(self, row: Row) -> str | Sequence[int]:
        """Return the prompt's token IDs, or its text if there is no tokenizer."""
        prompt = row.get("prompt_token_ids") or row.get("messages", row.get("prompt"))
        if prompt is None:
            raise BadRecord(NO_PROMPT)
        if isinstance(prompt, list) and all(type(token) is int for token in prompt):
            return prompt
        if not isinstance(prompt, str) or "messages" in row:
            return self._tokenize(self._render_chat(prompt, row), add_special_tokens=False)
        if row.get("system") or row.get("tools"):
            return self._encode_prompt(row | {"messages": [{"role": "user", "content": prompt}]})
        return self._tokenize(prompt, bool(row.get("add_special_tokens", True)))

    def _tokenize(self, text: str, add_special_tokens: bool) -> str | Sequence[int]:
        if self._tokenizer is None:
            return text
        # A log that cuts an emoji in half has a lone surrogate, which tokenizers reject.
        text = text.encode("utf-8", "replace").decode()
        return list(
            self._tokenizer.encode(text, add_special_tokens=add_special_tokens, verbose=False)
        )

    def _render_chat(self, messages: Any, row: Row) -> str:
        if not isinstance(messages, list):
            raise BadRecord("prompt must be text or token IDs, and messages must be a list")
        chat = [_normalize_message(each, f"messages[{n}]") for n, each in enumerate(messages)]
        if row.get("system"):
            chat.insert(0, {"role": "system", "content": _join_text(row["system"], "system")})
        options = row.get("chat_template_kwargs", {})
        if not isinstance(options, dict):
            raise BadRecord("chat_template_kwargs must be an object")
        options = {name: row[name] for name in _TEMPLATE_FIELDS if name in row} | options
        if self._tokenizer is None:
            return _render_generic_chat(chat, options)
        if "chat_template" in options:
            raise BadRecord("the field chat_template_kwargs.chat_template is not supported")
        if not self._tokenizer.chat_template:
            raise BadRecord("messages need a chat template, and the tokenizer has none")
        options.setdefault("add_generation_prompt", not options.get("continue_final_message"))
        try:
            return str(self._tokenizer.apply_chat_template(chat, tokenize=False, **options))
        except Exception as error:  # noqa: BLE001 - its message may quote the prompt
            raise BadRecord(
                f"the chat template rejects messages ({type(error).__name__})"
            ) from None


def _render_generic_chat(chat: list[Row], options: Row) -> str:
    """Lay out a chat as most templates do: the tools, and then the messages in order."""
    parts = [_format_fields(options)]
    for message in chat:
        rest = {name: value for name, value in message.items() if name in _MESSAGE_FIELDS}
        parts.append(f"<{message['role']}>\n{message['content']}{_format_fields(rest)}\n")
    return "".join(parts)


def _format_fields(fields: Row) -> str:
    given = {name: value for name, value in fields.items() if value not in (None, [])}
    return json.dumps(given, ensure_ascii=False, sort_keys=True) if given else ""


def _normalize_message(message: Any, name: str) -> Row:
    if not isinstance(message, dict) or not isinstance(message.get("role"), str):
        raise BadRecord(f"{name} must be an object with a role")
    if message.get("images") or message.get("audio"):
        raise BadRecord(f"{name} has images or audio, but only text can be counted")
    # The API has a call's arguments as a JSON string, and chat templates expect an object.
    with suppress(KeyError, TypeError, ValueError):
        for call in message["tool_calls"]:
            call["function"]["arguments"] = json.loads(call["function"]["arguments"])
    return message | {"content": _join_text(message.get("content") or "", f"{name}.content")}


def _join_text(content: Any, name: str) -> str:
    if isinstance(content, str):
        return content
    if not isinstance(content, list) or not all(isinstance(part, dict) for part in content):
        raise BadRecord(f"{name} must be text or a list of parts")
    for part in content:
        if part.get("type") not in _TEXT_PARTS or not isinstance(part.get("text"), str):
            raise BadRecord(
                f"{name} has a part of type {part.get('type')!r:.24} without text: only text can "
                "be counted, so log block hashes"
            )
    return "\n".join(part["text"] for part in content)


def _load_tokenizer(name: str) -> Any:
    try:
        import transformers
    except ImportError:
        raise TraceError(name, 0, "a tokenizer needs: pip install transformers jinja2") from None
    library: Any = transformers  # untyped, because it exports its names lazily
    path = Path(name)
    try:
        if path.is_file() and not path.with_name("tokenizer_config.json").exists():
            tokenizer = library.PreTrainedTokenizerFast(tokenizer_file=name)
        else:
            source = path.parent if path.is_file() else name
            tokenizer = library.AutoTokenizer.from_pretrained(source, trust_remote_code=False)
    except Exception as error:
        reason = " ".join(str(error).split())
        raise TraceError(name, 0, f"cannot be loaded as a tokenizer: {reason}") from error
    # A folder with only config.json loads as a tokenizer without a vocabulary.
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise TraceError(name, 0, "has no vocabulary: pass a folder with tokenizer.json")
    return tokenizer
